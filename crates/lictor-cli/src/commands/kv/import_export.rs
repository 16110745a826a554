//! Implements `kv export` and `kv import`. The format is Consul's JSON array with one object per key, so
//! files are interchangeable between Consul and Lictor. Both commands hold only one entry in memory.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Cursor, Read, Seek};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use lictor_client::{ApiRequest, os_error};
use lictor_kv_diff::{ENTRY_MAX_BYTES, EntryStream, StreamedEntry};
use lictor_proto::{JsonArraySplitter, go_compat};
use serde::ser::SerializeSeq as _;
use serde::{Deserialize, Serialize, Serializer as _};
use serde_json::{Map, Value};

use super::{CommandError, CommandResult, Ui, count, optional_argument, strip_leading_slash};
use crate::args::kv::{ExportArgs, ImportArgs};
use crate::commands::incomplete_results::{AclHeaders, warn_about_acls};
use crate::commands::query_failed;

/// Data from a pipe stays in memory up to this size.
pub(super) const SPOOL_MEMORY_MAX_BYTES: usize = 16 << 20;

/// One entry of an export file. Deserialization also accepts the HTTP API's listing format: field names are
/// case-insensitive, and a `null` field is treated as absent.
#[derive(Debug, Serialize, Deserialize)]
#[serde(try_from = "Map<String, Value>")]
pub(super) struct ExportedEntry {
    pub(super) key: String,
    pub(super) flags: u64,
    /// The value in Base64.
    value: Option<String>,
    /// The name of an unexpected field in the entry: one that neither `kv export` nor the KV API writes.
    #[serde(skip)]
    pub(super) unknown_field: Option<String>,
}

impl ExportedEntry {
    /// Decodes the value. An error names `key`.
    pub(super) fn decode_value(&self, key: &str) -> Result<Vec<u8>, CommandError> {
        go_compat::decode_base64(self.value.as_deref().unwrap_or_default(), |text| {
            STANDARD.decode(text)
        })
        .map_err(|error| CommandError(format!("Error base 64 decoding value for key {key}: {error}")))
    }
}

impl TryFrom<Map<String, Value>> for ExportedEntry {
    type Error = serde_json::Error;

    fn try_from(map: Map<String, Value>) -> Result<Self, Self::Error> {
        let mut exported = Self {
            key: String::new(),
            flags: 0,
            value: None,
            unknown_field: None,
        };
        for (name, value) in map.into_iter().filter(|(_, value)| !value.is_null()) {
            match &*name.to_ascii_lowercase() {
                "key" => exported.key = serde_json::from_value(value)?,
                "flags" => exported.flags = serde_json::from_value(value)?,
                "value" => exported.value = serde_json::from_value(value)?,
                "createindex" | "modifyindex" | "lockindex" | "session" => {}
                _ => exported.unknown_field = Some(name),
            }
        }
        Ok(exported)
    }
}

pub(super) async fn export(args: ExportArgs, ui: &mut Ui<'_>) -> CommandResult {
    let prefix = strip_leading_slash(optional_argument(&args.prefix)?.unwrap_or_default());
    let client = ui.client(&args.client)?;
    let spinner = progress_bar(ui, None, "waiting for the server to send the keys to export");
    let path = format!("kv/{prefix}");
    let stream = client
        .stream_keys(ApiRequest::get(&path).with("recurse", "").with("explain", ""))
        .await;
    let stream = stream.map_err(query_failed)?;
    let acl_headers = AclHeaders::from(&stream);
    // From here on, each key redraws the spinner.
    spinner.disable_steady_tick();
    if ui.out_is_terminal {
        // The exported keys show the progress, and the spinner would overwrite them.
        spinner.finish_and_clear();
    }
    let (mut exported_count, mut expiring_count, mut first_expiring) = (0, 0, None);
    let write_failed = |error| CommandError::error(format_args!("Failed to write the output: {error}"));
    let tabs = serde_json::ser::PrettyFormatter::with_indent(b"\t");
    let mut json = serde_json::Serializer::with_formatter(&mut ui.out, tabs);
    // An error leaves the array unclosed, so that a partial export cannot be imported.
    let mut array = json.serialize_seq(None).map_err(write_failed)?;
    let mut entries = EntryStream::new(stream);
    while let Some(StreamedEntry { entry, .. }) = entries.next().await.map_err(query_failed)? {
        if entry.ttl.is_some() {
            expiring_count += 1;
            first_expiring.get_or_insert_with(|| entry.key.clone());
        }
        let exported = ExportedEntry {
            value: Some(entry.base64()),
            key: entry.key,
            flags: entry.flags,
            unknown_field: None,
        };
        array.serialize_element(&exported).map_err(write_failed)?;
        exported_count += 1;
        if !spinner.is_hidden() && !spinner.is_finished() {
            spinner.set_message(format!("exported {}", count(exported_count, "key")));
        }
    }
    spinner.finish_and_clear();
    array.end().map_err(write_failed)?;
    ui.line("")?;
    if let Some(key) = first_expiring {
        ui.warn(format_args!(
            "Warning: the export has {} with a TTL, such as {key:?}. Its format has no TTLs, so an import makes such keys \
             permanent. A snapshot keeps the TTLs.",
            count(expiring_count, "key")
        ))?;
    }
    warn_about_acls(&client, acl_headers, ui).await
}

/// The data to import. It is read twice, so that nothing is imported from a malformed or truncated file.
pub(super) trait ImportData: Read + Seek {}

impl<T: Read + Seek> ImportData for T {}

/// Opens a data argument that is a literal, `@FILE`, or `-` for standard input. Data that cannot be read twice is
/// copied, to an unlinked temporary file if it is large.
pub(super) fn open_data(argument: &str, ui: &mut Ui<'_>) -> Result<Box<dyn ImportData>, CommandError> {
    let spool = |source: &mut dyn Read| {
        let mut copy = tempfile::spooled_tempfile(SPOOL_MEMORY_MAX_BYTES);
        io::copy(source, &mut copy)?;
        io::Result::<Box<dyn ImportData>>::Ok(Box::new(copy))
    };
    match argument.strip_prefix('@') {
        Some(name) => {
            let opened = File::open(name).and_then(|mut file| {
                if file.metadata()?.is_file() {
                    return Ok(Box::new(file) as Box<dyn ImportData>);
                }
                spool(&mut file)
            });
            opened.map_err(|error| {
                CommandError::error(format_args!(
                    "Failed to read file: open {name}: {}",
                    os_error(&error)
                ))
            })
        }
        None if argument == "-" => spool(ui.input)
            .map_err(|error| CommandError::error(format_args!("Failed to read stdin: {error}"))),
        None => Ok(Box::new(Cursor::new(argument.to_owned()))),
    }
}

/// Reads the entries of an export file one at a time.
pub(super) struct EntryReader<'a> {
    data: BufReader<&'a mut dyn ImportData>,
    objects: JsonArraySplitter,
    /// Number of entries read so far.
    count: usize,
}

impl<'a> EntryReader<'a> {
    /// Starts at the beginning of `data`.
    pub(super) fn new(data: &'a mut dyn ImportData) -> io::Result<Self> {
        data.rewind()?;
        Ok(Self {
            data: BufReader::new(data),
            objects: JsonArraySplitter::new(ENTRY_MAX_BYTES),
            count: 0,
        })
    }

    pub(super) fn next(&mut self) -> Result<Option<ExportedEntry>, CommandError> {
        let invalid = |error: &dyn Display| CommandError(format!("Cannot unmarshal data: {error}"));
        loop {
            let mut rest = self.data.fill_buf()?;
            let len = rest.len();
            if len == 0 {
                return self
                    .objects
                    .finish()
                    .map(|()| None)
                    .map_err(|error| invalid(&error));
            }
            let object = self.objects.next(&mut rest).map_err(|error| invalid(&error))?;
            let consumed = len - rest.len();
            self.data.consume(consumed);
            if let Some(object) = object {
                self.count += 1;
                let entry = serde_json::from_slice(&object).map(Some);
                return entry.map_err(|error| invalid(&format_args!("entry {}: {error}", self.count)));
            }
        }
    }
}

pub(super) async fn import(args: ImportArgs, ui: &mut Ui<'_>) -> CommandResult {
    let data = match args.data.as_slice() {
        [] => return Err(CommandError::error("Missing DATA argument")),
        [data] => data.clone(),
        more => {
            return Err(CommandError(format!(
                "Too many arguments (expected 1, got {})",
                more.len()
            )));
        }
    };
    let mut data = open_data(&data, ui)?;
    data.rewind()?;
    if serde_json::from_reader::<_, ()>(BufReader::new(&mut data)).is_ok() {
        // Consul accepts `null` as an empty list.
        return Ok(());
    }
    let mut entries = EntryReader::new(&mut *data)?;
    while entries.next()?.is_some() {}
    let client = ui.client(&args.client)?;
    let bar = progress_bar(ui, Some(entries.count), "keys");
    let mut entries = EntryReader::new(&mut *data)?;
    while let Some(entry) = entries.next()? {
        let key = join_prefix(&args.prefix, &entry.key);
        let value = entry.decode_value(&key)?;
        let failed =
            |reason: String| CommandError::error(format_args!("Failed writing data for key {key}: {reason}"));
        if key.starts_with('/') {
            return Err(failed(format!(
                "Invalid key. Key must not begin with a '/': {key}"
            )));
        }
        let path = format!("kv/{key}");
        let mut request = ApiRequest::put(&path, value);
        if entry.flags != 0 {
            request = request.with("flags", entry.flags.to_string());
        }
        let response = client
            .send(request)
            .await
            .map_err(|error| failed(error.to_string()))?;
        if !response.is_true() {
            return Err(failed(String::from_utf8_lossy(&response.body).into_owned()));
        }
        bar.inc(1);
        bar.suspend(|| ui.line(format_args!("Imported: {key}")))?;
    }
    bar.finish_and_clear();
    Ok(())
}

/// Joins a prefix and a key with exactly one slash between them.
fn join_prefix(prefix: &str, key: &str) -> String {
    if prefix.is_empty() {
        return key.to_owned();
    }
    super::normalize_prefix(prefix) + strip_leading_slash(key)
}

/// Creates a progress bar, or a spinner if `total` is `None`. It is drawn on standard error, if at all.
pub(crate) fn progress_bar(ui: &Ui<'_>, total: Option<usize>, label: &'static str) -> ProgressBar {
    if !ui.shows_progress {
        return ProgressBar::hidden();
    }
    let (bar, template) = match total {
        Some(total) => (
            ProgressBar::new(total.try_into().unwrap_or(u64::MAX)),
            "{bar:40} {pos}/{len} {msg} ({per_sec}, {eta})",
        ),
        None => (ProgressBar::new_spinner(), "{spinner} {msg} {elapsed}"),
    };
    bar.set_draw_target(ProgressDrawTarget::stderr());
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar.set_message(label);
    bar.enable_steady_tick(Duration::from_millis(100));
    bar
}
