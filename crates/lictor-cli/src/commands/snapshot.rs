//! Implements the `snapshot` subcommands, which save, inspect and restore snapshots of the cluster's state.

mod agent;
mod log;
mod past;
mod settings;
mod table;
mod target;

use std::fs::{self, File};
use std::io::{BufWriter, Read};

use bytes::{Buf as _, Bytes};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use lictor_archive::{ForConsul, Inspection, KvSizes};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;

use super::{Failure, Outcome, Ui};
use crate::args::s3::StoreArgs;
use crate::args::snapshot::{Format, InspectArgs, RestoreArgs, SaveArgs, SnapshotCommand};
use crate::client::transfer::Sent;
use crate::client::{Call, Client, os_error};
use crate::commands::version::CONSUL_VERSION;

/// URL scheme of snapshot locations in an S3-compatible object store.
const IN_STORE: &str = "s3://";
/// Maximum number of downloaded chunks that wait for the verification thread.
const PIECES_MAX: usize = 64;

pub(crate) async fn run(command: SnapshotCommand, ui: &mut Ui<'_>) -> Outcome {
    match command {
        SnapshotCommand::Agent(args) => Box::pin(agent::run(*args, ui)).await,
        SnapshotCommand::Save(args) => save(args, ui).await,
        SnapshotCommand::Restore(args) => restore(args, ui).await,
        SnapshotCommand::Inspect(args) => inspect(args, ui).await,
    }
}

async fn save(args: SaveArgs, ui: &mut Ui<'_>) -> Outcome {
    let file = one(&args.file)?;
    let mut client = ui.client(&args.client)?;
    let failed = |error| Failure(format!("Error saving snapshot: {error}"));
    let datacenter = if args.append_filename.contains("dc") {
        let answer = client.send(Call::get("agent/self")).await.map_err(failed)?;
        datacenter(&answer.body)
    } else {
        None
    };
    let file = with_names(file, &args.append_filename, datacenter.as_deref());
    let (half, index) = fetch(&mut client, &file, ui).await?;
    if args.format == Some(Format::Consul) {
        make_consuls(&half, ui)?;
    }
    half.keep(&file)?;
    ui.line(format_args!("Saved and verified snapshot to index {index}"))?;
    Ok(())
}

/// Saves a snapshot to `file` and returns its index. The file appears under that name only after it has been
/// verified.
async fn save_to(client: &mut Client, file: &str, ui: &Ui<'_>) -> Result<u64, Failure> {
    let (half, index) = fetch(client, file, ui).await?;
    half.keep(file)?;
    Ok(index)
}

/// Downloads a snapshot into a temporary file next to `file`, verifying it as it streams. Returns the
/// temporary file and the snapshot's index.
async fn fetch(client: &mut Client, file: &str, ui: &Ui<'_>) -> Result<(Half, u64), Failure> {
    let failed = |error| Failure(format!("Error saving snapshot: {error}"));
    let unverified = format!("{file}.unverified.tmp{}", std::process::id());
    let unwritten = |error: &std::io::Error| {
        let reason = os_error(error);
        Failure(format!(
            "Error writing unverified snapshot file: open {unverified}: {reason}"
        ))
    };
    let mut stream = client.stream(Call::get("snapshot")).await.map_err(failed)?;
    let bar = progress(ui, None);
    let mut options = tokio::fs::File::options();
    let out = options.write(true).create_new(true).open(&unverified).await;
    let mut out = out.map_err(|error| unwritten(&error))?;
    let half = Half(unverified.clone());
    let (passed, pieces) = mpsc::channel(PIECES_MAX);
    let verified = tokio::task::spawn_blocking(|| verify(Pieces(pieces, Bytes::new())));
    while let Some(piece) = stream.next().await.map_err(failed)? {
        out.write_all(&piece).await.map_err(|error| unwritten(&error))?;
        bar.inc(piece.len() as u64);
        if passed.send(piece).await.is_err() {
            // The verifier has stopped on an error, which is returned below.
            break;
        }
    }
    drop(passed);
    // Tokio writes files in the background, so only a flush reports the result of the last write.
    out.flush().await.map_err(|error| unwritten(&error))?;
    out.sync_all().await.map_err(|error| unwritten(&error))?;
    bar.finish_and_clear();
    Ok((half, verified.await.map_err(Failure::error)??))
}

/// Verifies a complete snapshot file and returns its index.
fn verify(archive: impl Read) -> Result<u64, Failure> {
    let found = lictor_archive::inspect(archive, None);
    let found = found.map_err(|error| Failure(format!("Error verifying snapshot file: {error}")))?;
    Ok(found.meta.index)
}

/// A blocking reader over a channel of chunks. The second field is the unread part of the current chunk.
struct Pieces(mpsc::Receiver<Bytes>, Bytes);

impl Read for Pieces {
    /// Fills the whole buffer unless the stream ends, as a read from a file does.
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let mut filled = 0;
        loop {
            filled += (&mut self.1).reader().read(&mut buffer[filled..])?;
            match (filled < buffer.len()).then(|| self.0.blocking_recv()).flatten() {
                Some(piece) => self.1 = piece,
                None => return Ok(filled),
            }
        }
    }
}

/// Converts the downloaded snapshot to Consul's format in place, and warns about data that the conversion
/// omits. A snapshot that is already in Consul's format is left unchanged.
fn make_consuls(half: &Half, ui: &mut Ui<'_>) -> Outcome {
    let failed = |error: &dyn std::fmt::Display| Failure(format!("Error converting snapshot: {error}"));
    let file = File::open(&half.0).map_err(|error| failed(&error))?;
    let contents = lictor_archive::read(file).map_err(|error| failed(&error))?;
    if contents.is_consuls {
        return Ok(());
    }
    let archive = ForConsul::new(contents).map_err(|error| failed(&error))?;
    let left_out: Vec<_> = archive
        .left_out()
        .iter()
        .map(|(what, count)| format!("{what} ({count})"))
        .collect();
    if !left_out.is_empty() {
        ui.warn(format_args!(
            "Omitted from the snapshot because Consul does not support them: {}",
            left_out.join(", ")
        ))?;
    }
    let out = File::create(&half.0).map_err(|error| failed(&error))?;
    archive
        .send(BufWriter::new(&out))
        .and_then(|()| out.sync_all())
        .map_err(|error| failed(&error))?;
    verify(File::open(&half.0).map_err(|error| failed(&error))?).map(drop)
}

/// Path of a temporary snapshot file. The file is deleted on drop unless it has been persisted.
struct Half(String);

impl Half {
    /// Renames the temporary file to its final name.
    fn keep(self, file: &str) -> Result<(), Failure> {
        let unverified = &self.0;
        fs::rename(unverified, file).map_err(|error| {
            let reason = os_error(&error);
            Failure(format!("Error renaming {unverified:?} to {file:?}: {reason}"))
        })?;
        std::mem::forget(self);
        Ok(())
    }
}

impl Drop for Half {
    fn drop(&mut self) {
        // Best-effort cleanup. The error that interrupted the save is reported separately.
        let _ = fs::remove_file(&self.0);
    }
}

/// Applies `-append-filename`. For example, `backup.snap` with `version,dc` becomes `backup-1.20.6-dc1.snap`.
fn with_names(file: &str, names: &str, datacenter: Option<&str>) -> String {
    let mut appended = String::new();
    for name in names.split(',') {
        let text = match name.trim() {
            "version" => Some(CONSUL_VERSION),
            "dc" => datacenter,
            _ => None,
        };
        if let Some(text) = text {
            appended.push('-');
            appended.push_str(text);
        }
    }
    let folder_len = file.rfind('/').map_or(0, |at| at + 1);
    let dot = file[folder_len..]
        .rfind('.')
        .map_or(file.len(), |at| folder_len + at);
    format!("{}{appended}{}", &file[..dot], &file[dot..])
}

fn datacenter(about: &[u8]) -> Option<String> {
    let about: serde_json::Value = serde_json::from_slice(about).ok()?;
    Some(about.get("Config")?.get("Datacenter")?.as_str()?.to_owned())
}

async fn restore(args: RestoreArgs, ui: &mut Ui<'_>) -> Outcome {
    let file = match &args.at {
        None => open(&args.file, args.store, ui).await?,
        Some(at) => {
            let mut place = settings::place(one(&args.file)?, args.store, ui.env)?;
            past::archive(at, &mut place, ui).await?
        }
    };
    let mut client = ui.client(&args.client)?;
    let failed = |error: &dyn std::fmt::Display| Failure(format!("Error restoring snapshot: {error}"));
    let len_bytes = file.metadata().map_err(|error| failed(&error))?.len();
    let bar = progress(ui, Some(len_bytes));
    let body = Sent::file(file, bar.clone()).map_err(|error| failed(&error))?;
    let restored = client
        .send(Call {
            body,
            ..Call::put("snapshot", "")
        })
        .await;
    bar.finish_and_clear();
    restored.map_err(|error| failed(&error))?;
    ui.line("Restored snapshot")?;
    Ok(())
}

async fn inspect(args: InspectArgs, ui: &mut Ui<'_>) -> Outcome {
    let file = open(&args.file, args.store, ui).await?;
    let keys = KvSizes {
        depth: args.kvdepth,
        filter: args.kvfilter.clone(),
    };
    let with_keys = args.kvdetails == Some(true);
    let found = lictor_archive::inspect(file, with_keys.then_some(&keys))
        .map_err(|error| Failure(format!("Error reading snapshot: {error}")))?;
    match args.format.as_str() {
        "pretty" => pretty(&found, with_keys, ui)?,
        "json" => ui.line(table::json(&found, with_keys)?)?,
        other => {
            let text = format!("Error outputting enhanced snapshot data: Unknown format: {other}");
            return Err(Failure(text));
        }
    }
    Ok(())
}

fn pretty(found: &Inspection, with_keys: bool, ui: &mut Ui<'_>) -> Outcome {
    for line in table::pretty(found, with_keys) {
        ui.line(line)?;
    }
    Ok(())
}

fn one(files: &[String]) -> Result<&str, Failure> {
    match files {
        [] => Err(Failure("Missing FILE argument".to_owned())),
        [file] => Ok(file),
        more => {
            let text = format!("Too many arguments (expected 1, got {})", more.len());
            Err(Failure(text))
        }
    }
}

/// Opens a local snapshot file, or downloads one from an `s3://` URL.
async fn open(files: &[String], store: StoreArgs, ui: &Ui<'_>) -> Result<File, Failure> {
    let name = one(files)?;
    if !name.starts_with(IN_STORE) {
        return File::open(name).map_err(|error| {
            let reason = os_error(&error);
            Failure(format!("Error opening snapshot file: open {name}: {reason}"))
        });
    }
    match name.rsplit_once('/') {
        Some((folder, file)) if folder.len() > IN_STORE.len() && !file.is_empty() => {
            settings::place(folder, store, ui.env)?.fetch(file).await
        }
        _ => Err(Failure(format!(
            "Error opening {name}: expected a URL of the form s3://BUCKET/KEY"
        ))),
    }
}

/// Creates a progress bar for a transfer, or a spinner if the size is unknown. It is drawn only on a
/// terminal, to standard error.
fn progress(ui: &Ui<'_>, total_bytes: Option<u64>) -> ProgressBar {
    if !ui.interactive {
        return ProgressBar::hidden();
    }
    let (bar, template) = match total_bytes {
        Some(total) => (
            ProgressBar::new(total),
            "{bar:40} {bytes}/{total_bytes} ({bytes_per_sec}, {eta})",
        ),
        None => (
            ProgressBar::new_spinner(),
            "{spinner} {bytes} ({bytes_per_sec}) {elapsed}",
        ),
    };
    bar.set_draw_target(ProgressDrawTarget::stderr());
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::run as run_line;

    #[test]
    fn names_go_before_the_end_of_the_file_name() {
        for (file, names, expected) in [
            ("backup.snap", "", "backup.snap"),
            ("backup.snap", "version,dc", "backup-1.20.6-dc1.snap"),
            ("backup", "dc", "backup-dc1"),
            ("a.b/backup", "dc", "a.b/backup-dc1"),
            ("backup", "other", "backup"),
        ] {
            assert_eq!(with_names(file, names, Some("dc1")), expected);
        }
    }

    #[test]
    fn wrong_arguments_are_told_in_consuls_words() {
        for (line, expected) in [
            ("lictor snapshot save", "Missing FILE argument"),
            (
                "lictor snapshot restore a b",
                "Too many arguments (expected 1, got 2)",
            ),
            (
                "lictor snapshot restore /no/such/file",
                "Error opening snapshot file: open /no/such/file: no such file or directory",
            ),
            (
                "lictor snapshot inspect /no/such/file",
                "Error opening snapshot file: open /no/such/file: no such file or directory",
            ),
            (
                "lictor snapshot restore s3://bucket",
                "Error opening s3://bucket: expected a URL of the form s3://BUCKET/KEY",
            ),
        ] {
            assert_eq!(
                run_line(line, "", &[]).failed.as_deref(),
                Some(expected),
                "{line}"
            );
        }
    }

    #[test]
    fn a_snapshot_that_is_none_is_not_kept() {
        let folder = tempfile::tempdir().expect("failed to create temporary directory");
        let file = folder.path().join("backup.snap");
        let line = format!("lictor snapshot save {}", file.display());

        let ran = run_line(&line, "", &[(200, "junk")]);

        assert_eq!(ran.asked, ["GET /v1/snapshot"]);
        assert_eq!(
            ran.failed.as_deref(),
            Some("Error verifying snapshot file: failed to decompress snapshot: unexpected EOF")
        );
        assert_eq!(
            fs::read_dir(folder.path())
                .expect("failed to list temporary directory")
                .count(),
            0
        );
    }

    #[test]
    fn restore_sends_the_whole_file() {
        let folder = tempfile::tempdir().expect("failed to create temporary directory");
        let file = folder.path().join("backup.snap");
        fs::write(&file, "x".repeat(300_000)).expect("failed to write snapshot file");
        let line = format!("lictor snapshot restore {}", file.display());

        let ran = run_line(&line, "", &[(200, "")]);
        let refused = run_line(&line, "", &[(500, "no good")]);

        assert_eq!(ran.asked, [format!("PUT /v1/snapshot {}", "x".repeat(300_000))]);
        assert_eq!((ran.out.as_str(), ran.failed), ("Restored snapshot\n", None));
        let expected = "Error restoring snapshot: Unexpected response code: 500 (no good)";
        assert_eq!(refused.failed.as_deref(), Some(expected));
    }
}
