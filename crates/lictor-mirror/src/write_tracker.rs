//! Tracks the keys that API clients write through the mirror's proxy, so that the mirror can copy them
//! without scanning the source cluster.

use std::collections::BTreeSet;

use http::request::Parts;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use serde_json::Value;
use tokio::sync::Notify;

/// Maximum number of written keys and prefixes to track. Beyond this limit they are replaced by the empty
/// prefix, which makes the mirror compare all keys.
const SCOPES_MAX: usize = 10_000;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WriteScope {
    Key(String),
    /// All keys with this prefix.
    Prefix(String),
}

#[derive(Debug, Default)]
pub(crate) struct WriteTracker {
    scopes: Mutex<BTreeSet<WriteScope>>,
    pub(crate) changed: Notify,
}

impl WriteTracker {
    /// Records the keys that a write request may have modified. Called even if the request failed, because
    /// its outcome may be unknown.
    pub(crate) fn record_request(&self, head: &Parts, body: &[u8]) {
        self.add(request_scopes(
            head.uri.path(),
            head.uri.query().unwrap_or_default(),
            body,
        ));
    }

    pub(crate) fn add(&self, new_scopes: impl IntoIterator<Item = WriteScope>) {
        let mut scopes = self.scopes.lock();
        scopes.extend(new_scopes);
        if scopes.len() > SCOPES_MAX {
            *scopes = BTreeSet::from([WriteScope::Prefix(String::new())]);
        }
        if !scopes.is_empty() {
            self.changed.notify_one();
        }
    }

    /// Returns and clears the keys and prefixes written since the last call.
    pub(crate) fn take(&self) -> BTreeSet<WriteScope> {
        std::mem::take(&mut *self.scopes.lock())
    }
}

fn request_scopes(path: &str, query: &str, body: &[u8]) -> Vec<WriteScope> {
    let path = percent_decode_str(path).decode_utf8_lossy();
    if let Some(key) = path.strip_prefix("/v1/kv/") {
        let is_recursive = query
            .split('&')
            .any(|part| part.split('=').next() == Some("recurse"));
        let scope = if is_recursive {
            WriteScope::Prefix
        } else {
            WriteScope::Key
        };
        return vec![scope(key.to_owned())];
    }
    if path != "/v1/txn" {
        return Vec::new();
    }
    match serde_json::from_slice(body) {
        Ok(Value::Array(ops)) => ops.iter().filter_map(txn_op_scope).collect(),
        // The server may accept a body that this parser rejects, so assume that any key was written.
        _ => vec![WriteScope::Prefix(String::new())],
    }
}

/// Returns the keys that a transaction operation writes, or `None` if it writes no KV data. Field names are
/// case-insensitive.
fn txn_op_scope(op: &Value) -> Option<WriteScope> {
    let field = |row: &Value, name: &str| {
        let mut fields = row.as_object()?.iter();
        fields
            .find(|(candidate, _)| candidate.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.clone())
    };
    let kv = field(op, "KV")?;
    let text = |name: &str| field(&kv, name).and_then(|value| Some(value.as_str()?.to_owned()));
    let (verb, key) = (text("Verb").unwrap_or_default(), text("Key").unwrap_or_default());
    match verb.as_str() {
        "get" | "get-tree" | "get-or-empty" | "check-index" | "check-session" | "check-not-exists" => None,
        "delete-tree" => Some(WriteScope::Prefix(key)),
        _ => Some(WriteScope::Key(key)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_scopes_are_derived_from_requests() {
        let key = |name: &str| WriteScope::Key(name.to_owned());
        let prefix = |name: &str| WriteScope::Prefix(name.to_owned());
        let ops = br#"[{"KV": {"Verb": "set", "Key": "a"}}, {"kv": {"verb": "delete-tree", "key": "b/"}},
            {"KV": {"Verb": "get", "Key": "c"}}, {"Node": {"Verb": "set"}}]"#;

        assert_eq!(request_scopes("/v1/kv/a%20b/c", "cas=1", b"x"), [key("a b/c")]);
        assert_eq!(request_scopes("/v1/kv/a", "dc=dc1&recurse", b""), [prefix("a")]);
        assert_eq!(request_scopes("/v1/txn", "", ops), [key("a"), prefix("b/")]);
        assert_eq!(request_scopes("/v1/txn", "", b"what"), [prefix("")]);
        assert_eq!(request_scopes("/v1/session/create", "", b"{}"), []);
    }
}
