//! Implements `kv export` and `kv import`. The format is Consul's JSON array with one object per key, so
//! files are interchangeable between Consul and Lictor.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use lictor_proto::go;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{Failure, Outcome, Ui, entries, one, without_slash};
use crate::args::kv::{ExportArgs, ImportArgs};
use crate::client::Call;
use crate::commands::query_failed;

/// One entry of an export file. Deserialization also accepts the HTTP API's listing format: field names are
/// case-insensitive, and a `null` field is treated as absent.
#[derive(Debug, Serialize, Deserialize)]
#[serde(try_from = "Map<String, Value>")]
struct Exported {
    key: String,
    flags: u64,
    value: Option<String>,
}

impl TryFrom<Map<String, Value>> for Exported {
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

pub(super) async fn export(args: ExportArgs, ui: &mut Ui<'_>) -> Outcome {
    let prefix = without_slash(one(&args.prefix)?.unwrap_or_default());
    let mut client = ui.client(&args.client)?;
    let spinner = progress(ui, None, "waiting for the server");
    let path = format!("kv/{prefix}");
    let answer = client
        .send(Call::get(&path).with("recurse", ""))
        .await
        .map_err(query_failed)?;
    spinner.finish_and_clear();
    let found = if answer.status.is_success() {
        entries(&answer.body)?
    } else {
        Vec::new()
    };
    let exported: Vec<Exported> = found
        .into_iter()
        .map(|entry| Exported {
            value: Some(entry.value.unwrap_or_default()),
            key: entry.key,
            flags: entry.flags,
        })
        .collect();
    let tabs = serde_json::ser::PrettyFormatter::with_indent(b"\t");
    exported
        .serialize(&mut serde_json::Serializer::with_formatter(&mut ui.out, tabs))
        .map_err(|error| Failure::error(format_args!("Failed to write the output: {error}")))?;
    ui.line("")?;
    Ok(())
}

pub(super) async fn import(args: ImportArgs, ui: &mut Ui<'_>) -> Outcome {
    let data = match args.data.as_slice() {
        [] => return Err(Failure::error("Missing DATA argument")),
        [data] => data.clone(),
        more => {
            return Err(Failure(format!(
                "Too many arguments (expected 1, got {})",
                more.len()
            )));
        }
    };
    let data = ui.data(&data)?;
    let all: Option<Vec<Exported>> =
        serde_json::from_slice(&data).map_err(|error| Failure(format!("Cannot unmarshal data: {error}")))?;
    let all = all.unwrap_or_default();
    let mut client = ui.client(&args.client)?;
    let bar = progress(ui, Some(all.len()), "keys");
    for entry in all {
        let key = below(&args.prefix, &entry.key);
        let value = go::decode_base64(&entry.value.unwrap_or_default(), |text| STANDARD.decode(text))
            .map_err(|error| Failure(format!("Error base 64 decoding value for key {key}: {error}")))?;
        let failed =
            |reason: String| Failure::error(format_args!("Failed writing data for key {key}: {reason}"));
        if key.starts_with('/') {
            return Err(failed(format!(
                "Invalid key. Key must not begin with a '/': {key}"
            )));
        }
        let path = format!("kv/{key}");
        let mut call = Call::put(&path, value);
        if entry.flags != 0 {
            call = call.with("flags", entry.flags.to_string());
        }
        let answer = client
            .send(call)
            .await
            .map_err(|error| failed(error.to_string()))?;
        if !answer.is_true() {
            return Err(failed(String::from_utf8_lossy(&answer.body).into_owned()));
        }
        bar.inc(1);
        bar.suspend(|| ui.line(format_args!("Imported: {key}")))?;
    }
    bar.finish_and_clear();
    Ok(())
}

/// Joins a prefix and a key with exactly one slash between them.
fn below(folder: &str, key: &str) -> String {
    if folder.is_empty() {
        return key.to_owned();
    }
    super::clean_folder(folder) + without_slash(key)
}

/// Creates a progress bar, or a spinner if `total` is `None`. It is drawn only on a terminal and only to
/// standard error, so it never mixes with the command's output.
pub(crate) fn progress(ui: &Ui<'_>, total: Option<usize>, what: &'static str) -> ProgressBar {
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
    bar.set_message(what);
    bar.enable_steady_tick(Duration::from_millis(100));
    bar
}
