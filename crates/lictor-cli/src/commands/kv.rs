//! Implements the `kv` subcommands. Output, messages and exit codes match those observed from Consul 1.20.6.

mod delete;
mod get;
mod import_export;
mod put;
#[cfg(test)]
mod tests;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;

use super::{CommandError, CommandResult, Ui};
use crate::args::kv::KvCommand;
pub(crate) use import_export::progress_bar;

pub(crate) async fn run(command: KvCommand, ui: &mut Ui<'_>) -> CommandResult {
    match command {
        KvCommand::Get(args) => get::run(args, ui).await,
        KvCommand::Put(args) => put::run(args, ui).await,
        KvCommand::Delete(args) => delete::run(args, ui).await,
        KvCommand::Export(args) => import_export::export(args, ui).await,
        KvCommand::Import(args) => import_export::import(args, ui).await,
    }
}

/// A KV entry as returned by the HTTP API.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct KvEntry {
    pub(crate) key: String,
    #[serde(default)]
    pub(crate) value: Option<String>,
    pub(crate) flags: u64,
    pub(crate) lock_index: u64,
    pub(crate) create_index: u64,
    pub(crate) modify_index: u64,
    #[serde(default)]
    pub(crate) session: String,
}

impl KvEntry {
    /// Decodes the Base64 value into bytes.
    pub(crate) fn bytes(&self) -> Result<Vec<u8>, CommandError> {
        STANDARD
            .decode(self.value.as_deref().unwrap_or_default())
            .map_err(|error| CommandError(format!("Error decoding the value of {}: {error}", self.key)))
    }

    /// Returns the value in Base64, as received from the server.
    fn base64(&self) -> &str {
        self.value.as_deref().unwrap_or_default()
    }
}

fn parse_entries(body: &[u8]) -> Result<Vec<KvEntry>, CommandError> {
    serde_json::from_slice(body)
        .map_err(|error| CommandError(format!("Error querying Consul agent: {error}")))
}

/// Returns the single optional argument, or Consul's error message if there is more than one.
fn optional_argument(arguments: &[String]) -> Result<Option<&str>, CommandError> {
    match arguments {
        [] => Ok(None),
        [argument] => Ok(Some(argument)),
        more => Err(CommandError(format!(
            "Too many arguments (expected 1, got {})",
            more.len()
        ))),
    }
}

/// Strips one leading slash. Keys cannot start with a slash, but users often write them like absolute paths.
pub(super) fn strip_leading_slash(key: &str) -> &str {
    key.strip_prefix('/').unwrap_or(key)
}

/// Normalizes a key prefix like a file path: resolves `.` and `..`, removes repeated slashes, and ends each
/// segment with a slash. Do not use it on keys, where these characters can be part of the name.
pub(super) fn normalize_prefix(prefix: &str) -> String {
    let mut segments = Vec::new();
    for segment in prefix.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }
    segments.into_iter().flat_map(|segment| [segment, "/"]).collect()
}

fn missing_key() -> CommandError {
    CommandError::error("Missing KEY argument")
}
