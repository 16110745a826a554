//! Implements the `snapshot` subcommands, which save, inspect and restore snapshots of the cluster's state.

mod agent;
mod backup_log;
mod inspect_output;
mod point_in_time;
pub(crate) mod s3;
mod settings;
mod storage;

use std::fs::{self, File};
use std::io::{BufWriter, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use lictor_archive::{ConsulExport, KvBreakdownOptions, SnapshotStats};
use lictor_client::RequestBody;
use lictor_client::{ApiRequest, Client, os_error};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{CommandError, CommandResult, Ui};
use crate::args::s3::StoreArgs;
use crate::args::snapshot::{InspectArgs, RestoreArgs, SaveArgs, SnapshotCommand, SnapshotFormat};
use crate::commands::version::CONSUL_VERSION;

/// URL scheme of snapshot locations in an S3-compatible object store.
const S3_SCHEME: &str = "s3://";
/// Maximum number of downloaded chunks that wait for the verification thread.
const VERIFY_QUEUE_CAPACITY: usize = 64;
/// Silence after which a download fails. A server that works on a snapshot sends data every few seconds.
const DOWNLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn run(command: SnapshotCommand, ui: &mut Ui<'_>) -> CommandResult {
    match command {
        SnapshotCommand::Agent(args) => Box::pin(agent::run(*args, ui)).await,
        SnapshotCommand::Save(args) => save(args, ui).await,
        SnapshotCommand::Restore(args) => restore(args, ui).await,
        SnapshotCommand::Inspect(args) => inspect(args, ui).await,
    }
}

async fn save(args: SaveArgs, ui: &mut Ui<'_>) -> CommandResult {
    let file = file_argument(&args.file)?;
    let client = ui.client(&args.client)?;
    let failed = |error| CommandError(format!("Error saving snapshot: {error}"));
    let named = args.client.datacenter.clone().filter(|name| !name.is_empty());
    let datacenter = if named.is_none() && args.append_filename.contains("dc") {
        let response = client.send(ApiRequest::get("agent/self")).await.map_err(failed)?;
        datacenter(&response.body)
    } else {
        named
    };
    let file = append_to_filename(file, &args.append_filename, datacenter.as_deref());
    let (temp_file, index) = download(&client, &file, ui).await?;
    if args.format == Some(SnapshotFormat::Consul) {
        convert_to_consul_format(&temp_file, ui)?;
    }
    temp_file.persist(&file)?;
    ui.line(format_args!("Saved and verified snapshot to index {index}"))?;
    Ok(())
}

/// Saves a snapshot to `file` and returns its index. The file appears under that name only after it has been
/// verified.
async fn save_to(client: &Client, file: &str, ui: &Ui<'_>) -> Result<u64, CommandError> {
    let (temp_file, index) = download(client, file, ui).await?;
    temp_file.persist(file)?;
    Ok(index)
}

/// Downloads a snapshot into a temporary file next to `file`, verifying it as it streams. Returns the
/// temporary file and the snapshot's index.
async fn download(client: &Client, file: &str, ui: &Ui<'_>) -> Result<(TempSnapshot, u64), CommandError> {
    let failed = |error| CommandError(format!("Error saving snapshot: {error}"));
    let unverified = format!("{file}.unverified.tmp{}", std::process::id());
    let write_failed = |error: &std::io::Error| {
        let reason = os_error(error);
        CommandError(format!(
            "Error writing unverified snapshot file: open {unverified}: {reason}"
        ))
    };
    let mut stream = client.stream(ApiRequest::get("snapshot")).await.map_err(failed)?;
    let bar = progress_bar(ui, None);
    let mut options = tokio::fs::File::options();
    // A snapshot contains every token secret.
    let out = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&unverified)
        .await;
    let mut out = out.map_err(|error| write_failed(&error))?;
    let temp_file = TempSnapshot(unverified.clone());
    let (chunk_tx, chunk_rx) = mpsc::channel(VERIFY_QUEUE_CAPACITY);
    let verified = tokio::task::spawn_blocking(|| verify(ChunkReader(chunk_rx, Bytes::new())));
    let stalled = |_| CommandError("Error saving snapshot: the server has stopped sending it".to_owned());
    while let Some(chunk) = timeout(DOWNLOAD_IDLE_TIMEOUT, stream.next())
        .await
        .map_err(stalled)?
        .map_err(failed)?
    {
        out.write_all(&chunk)
            .await
            .map_err(|error| write_failed(&error))?;
        bar.inc(chunk.len() as u64);
        if chunk_tx.send(chunk).await.is_err() {
            // The thread that verifies the snapshot has failed and closed the channel. Its error is returned
            // below.
            break;
        }
    }
    drop(chunk_tx);
    // Tokio writes files in the background, so only a flush reports the result of the last write.
    out.flush().await.map_err(|error| write_failed(&error))?;
    out.sync_all().await.map_err(|error| write_failed(&error))?;
    bar.finish_and_clear();
    Ok((temp_file, verified.await.map_err(CommandError::error)??))
}

/// Verifies a complete snapshot file and returns its index.
fn verify(snapshot: impl Read) -> Result<u64, CommandError> {
    let stats = lictor_archive::inspect(snapshot, None);
    let stats = stats.map_err(|error| CommandError(format!("Error verifying snapshot file: {error}")))?;
    Ok(stats.meta.index)
}

/// A blocking reader over a channel of chunks. The second field is the unread part of the current chunk.
struct ChunkReader(mpsc::Receiver<Bytes>, Bytes);

impl Read for ChunkReader {
    /// Fills the whole buffer unless the stream ends, as a read from a file does.
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let mut filled = 0;
        loop {
            filled += (&mut self.1).reader().read(&mut buffer[filled..])?;
            match (filled < buffer.len()).then(|| self.0.blocking_recv()).flatten() {
                Some(chunk) => self.1 = chunk,
                None => return Ok(filled),
            }
        }
    }
}

/// Converts the downloaded snapshot to Consul's format in place, and warns about data that the conversion
/// omits. A snapshot that is already in Consul's format is left unchanged.
fn convert_to_consul_format(temp_file: &TempSnapshot, ui: &mut Ui<'_>) -> CommandResult {
    let failed = |error: &dyn std::fmt::Display| CommandError(format!("Error converting snapshot: {error}"));
    let file = File::open(&temp_file.0).map_err(|error| failed(&error))?;
    // Keep large values next to the snapshot, because the directory for temporary files may be in memory.
    let dir = Path::new(&temp_file.0)
        .parent()
        .filter(|dir| !dir.as_os_str().is_empty());
    let spill = tempfile::tempfile_in(dir.unwrap_or(Path::new("."))).map_err(|error| failed(&error))?;
    let contents = lictor_archive::read_with(file, &lictor_archive::spill_to(spill), u64::MAX);
    let contents = contents.map_err(|error| failed(&error))?;
    if contents.is_consul_format {
        return Ok(());
    }
    let export = ConsulExport::new(contents).map_err(|error| failed(&error))?;
    let skipped: Vec<_> = export
        .skipped()
        .iter()
        .map(|(label, count)| format!("{label} ({count})"))
        .collect();
    if !skipped.is_empty() {
        ui.warn(format_args!(
            "Omitted these kinds of data from the converted snapshot because Consul does not support \
             them: {}",
            skipped.join(", ")
        ))?;
    }
    let out = File::create(&temp_file.0).map_err(|error| failed(&error))?;
    export
        .write_to(BufWriter::new(&out))
        .and_then(|()| out.sync_all())
        .map_err(|error| failed(&error))?;
    verify(File::open(&temp_file.0).map_err(|error| failed(&error))?).map(drop)
}

/// Path of a temporary snapshot file. The file is deleted on drop unless it has been persisted.
struct TempSnapshot(String);

impl TempSnapshot {
    /// Durably renames the temporary file to its final name.
    fn persist(self, file: &str) -> Result<(), CommandError> {
        let unverified = &self.0;
        let persisted = File::open(unverified)
            .and_then(|temp| lictor_fs::persist_user_file(&temp, unverified.as_ref(), file.as_ref()));
        persisted.map_err(|error| {
            let reason = os_error(&error);
            CommandError(format!("Error renaming {unverified:?} to {file:?}: {reason}"))
        })?;
        std::mem::forget(self);
        Ok(())
    }
}

impl Drop for TempSnapshot {
    fn drop(&mut self) {
        // Best-effort cleanup. The error that interrupted the save is reported separately.
        let _ = fs::remove_file(&self.0);
    }
}

/// Applies `-append-filename`. For example, `backup.snap` with `version,dc` becomes `backup-1.20.6-dc1.snap`.
fn append_to_filename(file: &str, names: &str, datacenter: Option<&str>) -> String {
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
    let dir_len = file.rfind('/').map_or(0, |at| at + 1);
    let dot = file[dir_len..].rfind('.').map_or(file.len(), |at| dir_len + at);
    format!("{}{appended}{}", &file[..dot], &file[dot..])
}

fn datacenter(agent_self: &[u8]) -> Option<String> {
    let agent_self: serde_json::Value = serde_json::from_slice(agent_self).ok()?;
    Some(agent_self.get("Config")?.get("Datacenter")?.as_str()?.to_owned())
}

async fn restore(args: RestoreArgs, ui: &mut Ui<'_>) -> CommandResult {
    let file = match &args.at {
        None => open(&args.file, args.store, ui).await?,
        Some(at) => point_in_time::build_snapshot(at, file_argument(&args.file)?, args.store, ui).await?,
    };
    let client = ui.client(&args.client)?;
    let failed = |error: &dyn std::fmt::Display| CommandError(format!("Error restoring snapshot: {error}"));
    let len_bytes = file.metadata().map_err(|error| failed(&error))?.len();
    let bar = progress_bar(ui, Some(len_bytes));
    let body = file_body(Arc::new(file), 0..len_bytes, bar.clone());
    let restored = client.send(ApiRequest::put("snapshot", body)).await;
    bar.finish_and_clear();
    restored.map_err(|error| failed(&error))?;
    ui.line("Restored snapshot")?;
    Ok(())
}

/// Returns a body that streams a byte range of a file, and shows its position on `bar`.
fn file_body(file: Arc<File>, range: Range<u64>, bar: indicatif::ProgressBar) -> RequestBody {
    RequestBody::streamed(range, move |chunk, offset| {
        // Other tasks, such as the renewal of a session, must keep running if the disk stalls.
        tokio::task::block_in_place(|| file.read_exact_at(chunk, offset))?;
        bar.set_position(offset + chunk.len() as u64);
        Ok(())
    })
}

async fn inspect(args: InspectArgs, ui: &mut Ui<'_>) -> CommandResult {
    let file = open(&args.file, args.store, ui).await?;
    let keys = KvBreakdownOptions {
        depth: args.kvdepth,
        filter: args.kvfilter.clone(),
    };
    let with_keys = args.kvdetails == Some(true);
    let stats = lictor_archive::inspect(file, with_keys.then_some(&keys))
        .map_err(|error| CommandError(format!("Error reading snapshot: {error}")))?;
    match args.format.as_str() {
        "pretty" => print_pretty(&stats, with_keys, ui)?,
        "json" => ui.line(inspect_output::json(&stats, with_keys)?)?,
        other => {
            let text = format!("Error outputting enhanced snapshot data: Unknown format: {other}");
            return Err(CommandError(text));
        }
    }
    Ok(())
}

fn print_pretty(stats: &SnapshotStats, with_keys: bool, ui: &mut Ui<'_>) -> CommandResult {
    for line in inspect_output::pretty(stats, with_keys) {
        ui.line(line)?;
    }
    Ok(())
}

fn file_argument(files: &[String]) -> Result<&str, CommandError> {
    match files {
        [] => Err(CommandError("Missing FILE argument".to_owned())),
        [file] => Ok(file),
        more => {
            let text = format!("Too many arguments (expected 1, got {})", more.len());
            Err(CommandError(text))
        }
    }
}

/// Opens a local snapshot file, or downloads one from an `s3://` URL.
async fn open(files: &[String], store: StoreArgs, ui: &Ui<'_>) -> Result<File, CommandError> {
    let name = file_argument(files)?;
    if !name.starts_with(S3_SCHEME) {
        let failed =
            |reason: &str| CommandError(format!("Error opening snapshot file: open {name}: {reason}"));
        if std::path::Path::new(name).is_dir() {
            return Err(failed(
                "is a directory; name a snapshot file in it, or restore with -at",
            ));
        }
        return File::open(name).map_err(|error| failed(&os_error(&error)));
    }
    match name.rsplit_once('/') {
        Some((dir, file)) if dir.len() > S3_SCHEME.len() && !file.is_empty() => {
            settings::parse_location(dir, store, ui.env)?.fetch(file).await
        }
        _ => Err(CommandError(format!(
            "Error opening {name}: expected a URL of the form s3://BUCKET/KEY"
        ))),
    }
}

/// Creates a progress bar for a transfer, or a spinner if the size is unknown. It is drawn only on a
/// terminal, to standard error.
fn progress_bar(ui: &Ui<'_>, total_bytes: Option<u64>) -> ProgressBar {
    if !ui.shows_progress {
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
    fn appended_fields_precede_the_file_extension() {
        for (file, names, expected) in [
            ("backup.snap", "", "backup.snap"),
            ("backup.snap", "version,dc", "backup-1.20.6-dc1.snap"),
            ("backup", "dc", "backup-dc1"),
            ("a.b/backup", "dc", "a.b/backup-dc1"),
            ("backup", "other", "backup"),
        ] {
            assert_eq!(append_to_filename(file, names, Some("dc1")), expected);
        }
    }

    #[test]
    fn invalid_arguments_produce_expected_errors() {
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
                "lictor snapshot restore /",
                "Error opening snapshot file: open /: is a directory; name a snapshot file in it, or restore with -at",
            ),
            (
                "lictor snapshot restore s3://bucket",
                "Error opening s3://bucket: expected a URL of the form s3://BUCKET/KEY",
            ),
        ] {
            assert_eq!(
                run_line(line, "", &[]).failure.as_deref(),
                Some(expected),
                "{line}"
            );
        }
    }

    #[test]
    fn invalid_snapshot_is_not_saved() {
        let dir = tempfile::tempdir().expect("failed to create temporary directory");
        let file = dir.path().join("backup.snap");
        let line = format!("lictor snapshot save {}", file.display());

        let result = run_line(&line, "", &[(200, "junk")]);

        assert_eq!(result.requests, ["GET /v1/snapshot"]);
        assert_eq!(
            result.failure.as_deref(),
            Some("Error verifying snapshot file: failed to decompress snapshot: unexpected EOF")
        );
        assert_eq!(
            fs::read_dir(dir.path())
                .expect("failed to list temporary directory")
                .count(),
            0
        );
    }

    #[test]
    fn restore_sends_the_whole_file() {
        let dir = tempfile::tempdir().expect("failed to create temporary directory");
        let file = dir.path().join("backup.snap");
        fs::write(&file, "x".repeat(300_000)).expect("failed to write snapshot file");
        let line = format!("lictor snapshot restore {}", file.display());

        let result = run_line(&line, "", &[(200, "")]);
        let rejected = run_line(&line, "", &[(500, "no good")]);

        assert_eq!(
            result.requests,
            [format!("PUT /v1/snapshot {}", "x".repeat(300_000))]
        );
        assert_eq!(
            (result.out.as_str(), result.failure),
            ("Restored snapshot\n", None)
        );
        let expected = "Error restoring snapshot: Unexpected response code: 500 (no good)";
        assert_eq!(rejected.failure.as_deref(), Some(expected));
    }
}
