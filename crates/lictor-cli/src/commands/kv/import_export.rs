//! Implements `kv export` and `kv import`. The format is Consul's JSON array with one object per key, so
//! files are interchangeable between Consul and Lictor.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use lictor_client::ApiRequest;
use lictor_proto::go_compat;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{CommandError, CommandResult, Ui, optional_argument, parse_entries, strip_leading_slash};
use crate::args::kv::{ExportArgs, ImportArgs};
use crate::commands::query_failed;

/// One entry of an export file. Deserialization also accepts the HTTP API's listing format: field names are
/// case-insensitive, and a `null` field is treated as absent.
#[derive(Debug, Serialize, Deserialize)]
#[serde(try_from = "Map<String, Value>")]
struct ExportedEntry {
    key: String,
    flags: u64,
    value: Option<String>,
}

impl TryFrom<Map<String, Value>> for ExportedEntry {
    type Error = serde_json::Error;

    fn try_from(map: Map<String, Value>) -> Result<Self, Self::Error> {
        let mut exported = Self {
            key: String::new(),
            flags: 0,
            value: None,
        };
        for (name, value) in map.into_iter().filter(|(_, value)| !value.is_null()) {
            match &*name.to_ascii_lowercase() {
                "key" => exported.key = serde_json::from_value(value)?,
                "flags" => exported.flags = serde_json::from_value(value)?,
                "value" => exported.value = serde_json::from_value(value)?,
                _ => {}
            }
        }
        Ok(exported)
    }
}

pub(super) async fn export(args: ExportArgs, ui: &mut Ui<'_>) -> CommandResult {
    let prefix = strip_leading_slash(optional_argument(&args.prefix)?.unwrap_or_default());
    let mut client = ui.client(&args.client)?;
    let spinner = progress_bar(ui, None, "waiting for the server to send the keys to export");
    let path = format!("kv/{prefix}");
    let response = client
        .send(ApiRequest::get(&path).with("recurse", ""))
        .await
        .map_err(query_failed)?;
    spinner.finish_and_clear();
    let found = if response.status.is_success() {
        parse_entries(&response.body)?
    } else {
        Vec::new()
    };
    let exported: Vec<ExportedEntry> = found
        .into_iter()
        .map(|entry| ExportedEntry {
            value: Some(entry.value.unwrap_or_default()),
            key: entry.key,
            flags: entry.flags,
        })
        .collect();
    let tabs = serde_json::ser::PrettyFormatter::with_indent(b"\t");
    exported
        .serialize(&mut serde_json::Serializer::with_formatter(&mut ui.out, tabs))
        .map_err(|error| CommandError::error(format_args!("Failed to write the output: {error}")))?;
    ui.line("")?;
    Ok(())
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
    let data = ui.read_data_arg(&data)?;
    let imported: Option<Vec<ExportedEntry>> = serde_json::from_slice(&data)
        .map_err(|error| CommandError(format!("Cannot unmarshal data: {error}")))?;
    let imported = imported.unwrap_or_default();
    let mut client = ui.client(&args.client)?;
    let bar = progress_bar(ui, Some(imported.len()), "keys");
    for entry in imported {
        let key = join_prefix(&args.prefix, &entry.key);
        let value = go_compat::decode_base64(&entry.value.unwrap_or_default(), |text| STANDARD.decode(text))
            .map_err(|error| CommandError(format!("Error base 64 decoding value for key {key}: {error}")))?;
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

/// Creates a progress bar, or a spinner if `total` is `None`. It is drawn only on a terminal and only to
/// standard error, so it never mixes with the command's output.
pub(crate) fn progress_bar(ui: &Ui<'_>, total: Option<usize>, label: &'static str) -> ProgressBar {
    if !ui.interactive {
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
