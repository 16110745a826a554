//! Fetches and formats the records of `GET /v1/session/ended`, with the reason for each ending.

use lictor_client::{Client, Destroyer, SessionEnding};
use serde::Deserialize as _;
use serde_json::Value;

use super::{SUMMARY_FIELDS, format_field};
use crate::commands::kv::printable;

/// Fetches the reason why a session ended. Returns `None` if the request fails or the server has no record.
pub(in crate::commands) async fn find_reason(client: &Client, id: &str) -> Option<String> {
    let ending = client.session_ending(id).await.ok()??;
    Some(printable(&ending.to_string()).into_owned())
}

/// Explains an ending in one clause.
pub(in crate::commands) fn explain(ending: &Value) -> String {
    let text =
        SessionEnding::deserialize(ending).map_or_else(|_| ending.to_string(), |ending| ending.to_string());
    printable(&text).into_owned()
}

/// Returns one row for each field of an ending.
pub(super) fn details(ending: &Value) -> Vec<[String; 2]> {
    let names = SUMMARY_FIELDS
        .into_iter()
        .chain(["EndTime", "EndIndex", "Reason", "Detail"]);
    let names = names.chain(ending.get("CheckOutput").map(|_| "CheckOutput"));
    let mut rows: Vec<_> = names
        .map(|name| [name.to_owned(), format_field(ending, name)])
        .collect();
    rows.extend(destroyer(ending).map(|destroyer| ["DestroyedBy".to_owned(), destroyer]));
    rows.push(["Locks".to_owned(), locks(ending)]);
    rows
}

pub(super) fn table(endings: &[Value]) -> Vec<Vec<String>> {
    let row = |ending: &Value| {
        let mut row = ["EndTime", "ID", "Name", "Node", "Reason"]
            .map(|name| format_field(ending, name))
            .to_vec();
        let detail = match destroyer(ending).filter(|_| ending["Reason"] == "destroyed") {
            Some(destroyer) => format!("destroyed by {destroyer}"),
            None => format_field(ending, "Detail"),
        };
        row.extend([locks(ending), detail]);
        row
    };
    let header = ["EndTime", "ID", "Name", "Node", "Reason", "Locks", "Detail"].map(str::to_owned);
    std::iter::once(header.to_vec())
        .chain(endings.iter().map(row))
        .collect()
}

/// Describes the client that destroyed the session, if the token may know it.
fn destroyer(ending: &Value) -> Option<String> {
    let client = Destroyer::deserialize(ending.get("DestroyedBy")?).ok()?;
    Some(printable(&client.to_string()).into_owned())
}

fn locks(ending: &Value) -> String {
    let keys = ending["Locks"].as_array().into_iter().flatten();
    let mut keys: Vec<_> = keys.filter_map(Value::as_str).map(printable).collect();
    keys.extend((ending["LocksOmitted"] == true).then(|| "(some not shown)".into()));
    if keys.is_empty() {
        "-".to_owned()
    } else {
        keys.join(", ")
    }
}
