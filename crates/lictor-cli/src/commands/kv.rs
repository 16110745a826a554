//! Implements the `kv` subcommands. Output, messages and exit codes match those observed from Consul 1.20.6.

mod delete;
mod dry_run_output;
mod du;
mod get;
mod history;
mod import_export;
mod plan;
mod put;
mod retention;
mod rollback;
mod sync;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

use lictor_client::{KvEntry, strip_leading_slash};
use lictor_proto::go_compat;

use super::{CommandError, CommandResult, ExitCodeResult, Ui};
use crate::args::kv::KvCommand;
pub(crate) use import_export::progress_bar;

pub(crate) async fn run(command: KvCommand, ui: &mut Ui<'_>) -> ExitCodeResult {
    match command {
        KvCommand::Get(args) => get::run(args, ui).await,
        KvCommand::Put(args) => put::run(args, ui).await,
        KvCommand::Delete(args) => delete::run(args, ui).await,
        KvCommand::Du(args) => du::run(&args, ui).await,
        KvCommand::Export(args) => import_export::export(args, ui).await,
        KvCommand::Import(args) => import_export::import(args, ui).await,
        KvCommand::Sync(args) => return sync::run(args, ui).await,
        KvCommand::History(args) => history::run(args, ui).await,
        KvCommand::Rollback(args) => rollback::run(args, ui).await,
        KvCommand::Retention(command) => retention::run(command, ui).await,
    }
    .map(|()| 0)
}

impl From<lictor_kv_diff::UnsortedError> for CommandError {
    fn from(error: lictor_kv_diff::UnsortedError) -> Self {
        Self::error(error)
    }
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

/// Returns `text`, quoted and escaped if it has characters that a terminal would not print as they are.
pub(super) fn printable(text: &str) -> Cow<'_, str> {
    if text.chars().all(go_compat::is_print) {
        Cow::Borrowed(text)
    } else {
        Cow::Owned(go_compat::quote(text.as_bytes()))
    }
}

/// Formats a number with its noun, such as `1 key` or `3 keys`.
pub(super) fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
