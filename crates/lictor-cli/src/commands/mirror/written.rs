//! Tracks the keys that clients write through the proxy, so that the mirror can copy them without scanning
//! the source.

use std::collections::BTreeSet;

use http::request::Parts;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use serde_json::Value;
use tokio::sync::Notify;

/// Maximum number of tracked scopes. Beyond this limit they collapse into the empty prefix, which causes a
/// full comparison.
const PLACES_MAX: usize = 10_000;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    Key(String),
    /// All keys with this prefix.
    Below(String),
}

#[derive(Debug, Default)]
pub(super) struct Written {
    places: Mutex<BTreeSet<Place>>,
    pub(super) news: Notify,
}

impl Written {
    /// Records the keys that a write request may have modified. Called even if the request failed, because
    /// its outcome may be unknown.
    pub(super) fn note(&self, head: &Parts, body: &[u8]) {
        self.add(places(
            head.uri.path(),
            head.uri.query().unwrap_or_default(),
            body,
        ));
    }

    pub(super) fn add(&self, more: impl IntoIterator<Item = Place>) {
        let mut places = self.places.lock();
        places.extend(more);
        if places.len() > PLACES_MAX {
            *places = BTreeSet::from([Place::Below(String::new())]);
        }
        if !places.is_empty() {
            self.news.notify_one();
        }
    }

    /// Returns and clears the scopes recorded since the last call.
    pub(super) fn take(&self) -> BTreeSet<Place> {
        std::mem::take(&mut *self.places.lock())
    }
}

fn places(path: &str, query: &str, body: &[u8]) -> Vec<Place> {
    let path = percent_decode_str(path).decode_utf8_lossy();
    if let Some(key) = path.strip_prefix("/v1/kv/") {
        let is_tree = query
            .split('&')
            .any(|part| part.split('=').next() == Some("recurse"));
        let place = if is_tree { Place::Below } else { Place::Key };
        return vec![place(key.to_owned())];
    }
    if path != "/v1/txn" {
        return Vec::new();
    }
    match serde_json::from_slice(body) {
        Ok(Value::Array(ops)) => ops.iter().filter_map(place).collect(),
        // The server may accept a body that this parser rejects, so assume that any key was written.
        _ => vec![Place::Below(String::new())],
    }
}

/// Returns the keys that a transaction operation writes, or `None` if it writes no KV data. Field names are
/// case-insensitive.
fn place(op: &Value) -> Option<Place> {
    let field = |row: &Value, name: &str| {
        let mut fields = row.as_object()?.iter();
        fields
            .find(|(known, _)| known.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.clone())
    };
    let kv = field(op, "KV")?;
    let text = |name: &str| field(&kv, name).and_then(|value| Some(value.as_str()?.to_owned()));
    let (verb, key) = (text("Verb").unwrap_or_default(), text("Key").unwrap_or_default());
    match verb.as_str() {
        "get" | "get-tree" | "get-or-empty" | "check-index" | "check-session" | "check-not-exists" => None,
        "delete-tree" => Some(Place::Below(key)),
        _ => Some(Place::Key(key)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_tells_what_it_writes() {
        let key = |name: &str| Place::Key(name.to_owned());
        let below = |name: &str| Place::Below(name.to_owned());
        let ops = br#"[{"KV": {"Verb": "set", "Key": "a"}}, {"kv": {"verb": "delete-tree", "key": "b/"}},
            {"KV": {"Verb": "get", "Key": "c"}}, {"Node": {"Verb": "set"}}]"#;

        assert_eq!(places("/v1/kv/a%20b/c", "cas=1", b"x"), [key("a b/c")]);
        assert_eq!(places("/v1/kv/a", "dc=dc1&recurse", b""), [below("a")]);
        assert_eq!(places("/v1/txn", "", ops), [key("a"), below("b/")]);
        assert_eq!(places("/v1/txn", "", b"what"), [below("")]);
        assert_eq!(places("/v1/session/create", "", b"{}"), []);
    }
}
