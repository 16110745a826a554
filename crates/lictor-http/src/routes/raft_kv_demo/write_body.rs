//! Parses the body of a write in the Raft-KV-Demo compatibility API: `{"key": "K", "value": "V"}`.

use std::fmt;

use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

/// The key and value to write.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) key: String,
    pub(super) value: String,
}

impl Entry {
    /// Parses the first JSON value of a body as Go's decoder does. Field names are case-insensitive, unknown
    /// fields are ignored, absent or `null` fields are empty, and the last of repeated fields wins. Returns
    /// `None` for an invalid body.
    pub(super) fn read(body: &[u8]) -> Option<Self> {
        let mut json = serde_json::Deserializer::from_slice(body);
        Self::deserialize(&mut json).ok()
    }
}

impl<'de> Deserialize<'de> for Entry {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(EntryVisitor)
    }
}

struct EntryVisitor;

impl<'de> Visitor<'de> for EntryVisitor {
    type Value = Entry;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with a key and a value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Entry, A::Error> {
        let mut entry = Entry::default();
        while let Some(name) = fields.next_key::<String>()? {
            let target = if name.eq_ignore_ascii_case("key") {
                &mut entry.key
            } else if name.eq_ignore_ascii_case("value") {
                &mut entry.value
            } else {
                fields.next_value::<IgnoredAny>()?;
                continue;
            };
            if let Some(text) = fields.next_value::<Option<String>>()? {
                *target = text;
            }
        }
        Ok(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(body: &str) -> Option<(String, String)> {
        Entry::read(body.as_bytes()).map(|entry| (entry.key, entry.value))
    }

    fn entry(key: &str, value: &str) -> (String, String) {
        (key.to_owned(), value.to_owned())
    }

    #[test]
    fn field_names_are_case_insensitive_and_unknown_fields_are_ignored() {
        assert_eq!(
            read(r#"{"key":"raft","value":"paxos"}"#),
            Some(entry("raft", "paxos"))
        );
        assert_eq!(
            read(r#" {"KEY":"k","x":[{"key":1}],"Value":"v"}"#),
            Some(entry("k", "v"))
        );
        assert_eq!(
            read(r#"{"key":"\u00e9\n","value":""}"#),
            Some(entry("\u{e9}\n", ""))
        );
    }

    #[test]
    fn only_first_json_value_is_parsed() {
        assert_eq!(
            read(r#"{"key":"a","value":"b"} {"key":1}"#),
            Some(entry("a", "b"))
        );
        assert_eq!(read(r#"{"key":"a","value":"b"}}"#), Some(entry("a", "b")));
    }

    #[test]
    fn absent_or_null_fields_are_empty() {
        assert_eq!(read("{}"), Some(entry("", "")));
        assert_eq!(read(r#"{"key":"a"}"#), Some(entry("a", "")));
        assert_eq!(read(r#"{"key":"a","value":null}"#), Some(entry("a", "")));
    }

    #[test]
    fn last_repeated_field_wins() {
        assert_eq!(
            read(r#"{"key":"a","Key":"b","value":"1","value":"2"}"#),
            Some(entry("b", "2"))
        );
    }

    #[test]
    fn invalid_bodies_are_rejected() {
        for body in [
            "",
            " ",
            "{",
            "[]",
            "null",
            "1",
            r#""x""#,
            "key=k&value=v",
            r#"{"key":1,"value":"x"}"#,
            r#"{"key":"k","value":{}}"#,
            r#"{"key":"k","value":["x"]}"#,
            r#"{"key":"k""#,
        ] {
            assert_eq!(read(body), None, "{body}");
        }
        assert!(
            Entry::read(b"{\"key\":\"\xff\"}").is_none(),
            "invalid UTF-8 should be rejected"
        );
    }

    /// The JSON parser skips unknown fields without recursion, so deep nesting in one cannot overflow the
    /// stack.
    #[test]
    fn deeply_nested_unknown_field_does_not_overflow_stack() {
        let deep = format!(
            "{{\"x\":{}{},\"key\":\"k\"}}",
            "[".repeat(100_000),
            "]".repeat(100_000)
        );
        assert_eq!(read(&deep), Some(entry("k", "")));
    }
}
