//! Implements `kv history`, and the reads of earlier states that `kv get -at` and `kv rollback` share with it.

use std::io::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::StatusCode;
use lictor_client::{ApiRequest, ApiResponse, Client, ClientError};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{
    CommandError, CommandResult, Ui, count, missing_key, optional_argument, printable, strip_leading_slash,
};
use crate::args::OutputFormat;
use crate::args::kv::HistoryArgs;
use crate::commands::table_output::print_table;
use crate::commands::{decode, print_json, query_failed};

/// Number of entries in a page with values. A page is held in memory, and each value may have up to 2 MiB.
pub(super) const VALUE_PAGE_ENTRIES: usize = 64;
/// Number of entries in a page of deleted keys.
const KEY_PAGE_ENTRIES: usize = 10_000;
/// Maximum number of characters that `kv history` prints of a value.
const PREVIEW_CHARS: usize = 48;

/// An element of a `?history` or `?deleted` response: a KV entry, or the deletion of a key.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Version {
    key: String,
    deleted: bool,
    value: Option<String>,
    flags: u64,
    modify_index: u64,
    modified_at: Option<String>,
    modified_by: Option<String>,
    modified_by_description: Option<String>,
}

pub(super) async fn run(args: HistoryArgs, ui: &mut Ui<'_>) -> CommandResult {
    let key = strip_leading_slash(optional_argument(&args.key)?.unwrap_or_default());
    let limit = if args.limit == 0 { usize::MAX } else { args.limit };
    let lists_deleted = args.deleted.unwrap_or(false);
    if key.is_empty() && !lists_deleted {
        return Err(missing_key());
    }
    let client = ui.client(&args.client)?;
    if lists_deleted {
        print_deleted_keys(&client, key, limit, args.format, ui).await
    } else {
        print_versions(&client, key, limit, args.format, ui).await
    }
}

/// Sends a request with `?at`, `?history` or `?deleted`.
///
/// # Errors
///
/// Fails if the server does not support history. Such a server ignores the parameter and returns the current
/// state, which must not pass for an earlier one.
pub(super) async fn read(client: &Client, request: ApiRequest) -> Result<ApiResponse, CommandError> {
    match client.send(request).await {
        Ok(response) if response.history_floor.is_some() => Ok(response),
        Ok(_) => Err(CommandError::error(
            "The server does not support the history of keys",
        )),
        Err(ClientError::Status {
            status: StatusCode::GONE | StatusCode::BAD_REQUEST,
            body,
        }) => Err(CommandError::error(body)),
        Err(error) => Err(query_failed(error)),
    }
}

/// Returns the elements of a list. A 404 response is an empty list.
pub(super) fn elements<T: DeserializeOwned>(response: &ApiResponse) -> Result<Vec<T>, CommandError> {
    if response.status == StatusCode::NOT_FOUND {
        return Ok(Vec::new());
    }
    response.json().map_err(query_failed)
}

async fn print_versions(
    client: &Client,
    key: &str,
    limit: usize,
    format: OutputFormat,
    ui: &mut Ui<'_>,
) -> CommandResult {
    let path = format!("kv/{key}");
    let mut rows = vec![["Index", "Time", "Author", "Flags", "Value"].map(str::to_owned)];
    let (mut versions, mut after) = (0, None);
    loop {
        let page_entries = VALUE_PAGE_ENTRIES.min(limit - versions);
        let request = ApiRequest::get(&path)
            .with("history", "")
            .page(page_entries, after);
        let response = read(client, request).await?;
        for version in elements::<Value>(&response)? {
            match format {
                // Each version is printed at once, because all values together may not fit in memory.
                OutputFormat::Json => {
                    write!(ui.out, "{}\n    {version}", if versions == 0 { '[' } else { ',' })?;
                }
                OutputFormat::Pretty => rows.push(version_row(decode(&version)?)),
            }
            versions += 1;
        }
        after = response.next_page;
        if after.is_none() || versions >= limit {
            break;
        }
    }
    if versions == 0 {
        return Err(CommandError::error(format_args!(
            "No versions are retained for key {key}. To list the deleted keys with a prefix, use -deleted."
        )));
    }
    match format {
        OutputFormat::Json => ui.line("\n]")?,
        OutputFormat::Pretty => print_table(ui, &rows)?,
    }
    if after.is_some() {
        ui.warn("Older versions are not shown. Use -limit=0 to print all of them.")?;
    }
    Ok(())
}

fn version_row(version: Version) -> [String; 5] {
    let or_dash = |text: Option<String>| text.map_or("-".to_owned(), |text| printable(&text).into_owned());
    let (flags, value) = if version.deleted {
        ("-".to_owned(), "(deleted)".to_owned())
    } else {
        (
            version.flags.to_string(),
            preview(&version.value.unwrap_or_default()),
        )
    };
    [
        version.modify_index.to_string(),
        or_dash(version.modified_at),
        or_dash(version.modified_by_description.or(version.modified_by)),
        flags,
        value,
    ]
}

/// Formats the start of a Base64-encoded value as one line.
fn preview(base64: &str) -> String {
    let bytes = STANDARD.decode(base64).unwrap_or_default();
    let size = count(bytes.len(), "byte");
    let Ok(text) = str::from_utf8(&bytes) else {
        return format!("(binary, {size})");
    };
    match text.char_indices().nth(PREVIEW_CHARS) {
        Some((end, _)) => format!("{}... ({size})", printable(&text[..end])),
        None if text.is_empty() => "(empty)".to_owned(),
        None => printable(text).into_owned(),
    }
}

/// Prints the first `limit` deleted keys. Reads all of them, to find the most recent deletion.
async fn print_deleted_keys(
    client: &Client,
    prefix: &str,
    limit: usize,
    format: OutputFormat,
    ui: &mut Ui<'_>,
) -> CommandResult {
    let path = format!("kv/{prefix}");
    let (mut shown, mut after) = (Vec::new(), None);
    let (mut total, mut latest_index, mut latest_keys, mut is_filtered) = (0, 0, 0, false);
    loop {
        let request = ApiRequest::get(&path)
            .with("deleted", "")
            .page(KEY_PAGE_ENTRIES, after);
        let response = read(client, request).await?;
        for deletion in elements::<Version>(&response)? {
            total += 1;
            if deletion.modify_index > latest_index {
                (latest_index, latest_keys) = (deletion.modify_index, 0);
            }
            latest_keys += usize::from(deletion.modify_index == latest_index);
            if shown.len() < limit {
                shown.push((deletion.modify_index, deletion.key));
            }
        }
        is_filtered |= response.is_filtered;
        after = response.next_page;
        if after.is_none() {
            break;
        }
    }
    if is_filtered {
        ui.warn("Warning: ACLs hide some keys with this prefix from the token.")?;
    }
    if format == OutputFormat::Json {
        let deletions = shown
            .iter()
            .map(|(index, key)| json!({"Key": key, "Deleted": true, "ModifyIndex": index}));
        print_json(ui, &deletions.collect::<Value>())?;
    } else if total > 0 {
        let mut rows = vec![["Index", "Key"].map(str::to_owned)];
        rows.extend(
            shown
                .iter()
                .map(|(index, key)| [index.to_string(), printable(key).into_owned()]),
        );
        print_table(ui, &rows)?;
    }
    if total == 0 {
        return Ok(ui.warn("No deleted keys are retained with this prefix.")?);
    }
    if total > limit {
        ui.warn(format_args!(
            "Only {limit} of {total} deleted keys are shown. Use -limit=0 to print all of them."
        ))?;
    }
    Ok(ui.warn(format_args!(
        "The latest delete removed {} at index {latest_index}. To undo it, roll back with -to={}.",
        count(latest_keys, "key"),
        latest_index.saturating_sub(1)
    ))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preview_is_one_short_line_without_control_characters() {
        let long = "ä".repeat(PREVIEW_CHARS + 1);
        let shortened = format!("{}... (98 bytes)", "ä".repeat(PREVIEW_CHARS));
        for (value, expected) in [
            (&b"blue"[..], "blue"),
            (b"", "(empty)"),
            (b"\xff\x00", "(binary, 2 bytes)"),
            (b"a\n\x1b[2J", r#""a\n\x1b[2J""#),
            (long.as_bytes(), &shortened),
        ] {
            assert_eq!(preview(&STANDARD.encode(value)), expected);
        }
    }
}
