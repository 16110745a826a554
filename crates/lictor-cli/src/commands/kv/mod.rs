//! Implements the `kv` subcommands. Output, messages and exit codes match those observed from Consul 1.20.6.

mod delete;
mod get;
mod put;
#[cfg(test)]
mod tests;
mod transfer;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;

use super::{Failure, Outcome, Ui};
use crate::args::kv::KvCommand;
pub(crate) use transfer::progress;

pub(crate) async fn run(command: KvCommand, ui: &mut Ui<'_>) -> Outcome {
    match command {
        KvCommand::Get(args) => get::run(args, ui).await,
        KvCommand::Put(args) => put::run(args, ui).await,
        KvCommand::Delete(args) => delete::run(args, ui).await,
        KvCommand::Export(args) => transfer::export(args, ui).await,
        KvCommand::Import(args) => transfer::import(args, ui).await,
    }
}

/// A KV entry as returned by the HTTP API.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Entry {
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

impl Entry {
    /// Decodes the Base64 value into bytes.
    pub(crate) fn bytes(&self) -> Result<Vec<u8>, Failure> {
        STANDARD
            .decode(self.value.as_deref().unwrap_or_default())
            .map_err(|error| Failure(format!("Error decoding the value of {}: {error}", self.key)))
    }

    /// Returns the value in Base64, as received from the server.
    fn base64(&self) -> &str {
        self.value.as_deref().unwrap_or_default()
    }
}

fn entries(body: &[u8]) -> Result<Vec<Entry>, Failure> {
    serde_json::from_slice(body).map_err(|error| Failure(format!("Error querying Consul agent: {error}")))
}

/// Returns the single optional argument, or Consul's error message if there is more than one.
fn one(arguments: &[String]) -> Result<Option<&str>, Failure> {
    match arguments {
        [] => Ok(None),
        [argument] => Ok(Some(argument)),
        more => Err(Failure(format!(
            "Too many arguments (expected 1, got {})",
            more.len()
        ))),
    }
}

/// Strips one leading slash. Keys cannot start with a slash, but users often write them like absolute paths.
pub(super) fn without_slash(key: &str) -> &str {
    key.strip_prefix('/').unwrap_or(key)
}

/// Normalizes a key prefix like a file path: resolves `.` and `..`, removes repeated slashes, and ends each
/// segment with a slash. Do not use it on keys, where these characters can be part of the name.
pub(super) fn clean_folder(folder: &str) -> String {
    let mut names = Vec::new();
    for name in folder.split('/') {
        match name {
            "" | "." => {}
            ".." => drop(names.pop()),
            _ => names.push(name),
        }
    }
    names.into_iter().flat_map(|name| [name, "/"]).collect()
}

fn missing_key() -> Failure {
    Failure::error("Missing KEY argument")
}
