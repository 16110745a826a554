//! Implements the `kv` subcommands. Output, messages and exit codes match those observed from Consul 1.20.6.

mod delete;
mod get;
mod import_export;
mod put;
#[cfg(test)]
mod tests;

use lictor_client::{KvEntry, strip_leading_slash};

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
