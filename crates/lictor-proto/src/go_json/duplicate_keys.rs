//! Handles duplicate keys in JSON objects as Go's decoder does, which decodes the later value into the
//! earlier one. Objects are merged, `null` leaves a scalar unchanged, and any other value replaces the
//! earlier one.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value};

/// A JSON value whose duplicate keys have been merged.
pub(super) struct MergedValue(pub(super) Value);

fn merge(existing: &mut Value, value: Value) {
    match (existing, value) {
        (Value::Object(fields), Value::Object(more)) => more
            .into_iter()
            .for_each(|(name, value)| put(fields, name, value)),
        (Value::Bool(_) | Value::Number(_) | Value::String(_), Value::Null) => {}
        (existing, value) => *existing = value,
    }
}

fn put(fields: &mut Map<String, Value>, name: String, value: Value) {
    match fields.get_mut(&name) {
        Some(existing) => merge(existing, value),
        None => {
            fields.insert(name, value);
        }
    }
}

impl<'de> Deserialize<'de> for MergedValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ValueVisitor).map(Self)
    }
}

struct ValueVisitor;

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E: Error>(self, flag: bool) -> Result<Value, E> {
        Ok(flag.into())
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<Value, E> {
        Ok(Number::from_f64(number).map_or(Value::Null, Value::Number))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Value, E> {
        Ok(text.into())
    }

    fn visit_string<E: Error>(self, text: String) -> Result<Value, E> {
        Ok(text.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(MergedValue(item)) = list.next_element()? {
            items.push(item);
        }
        Ok(Value::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some((name, MergedValue(value))) = map.next_entry::<String, MergedValue>()? {
            put(&mut fields, name, value);
        }
        Ok(Value::Object(fields))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::parse;

    /// The expected results were observed by sending registrations to Consul agents.
    #[test]
    fn duplicate_keys_are_merged_as_in_go() {
        for (json, expected) in [
            (r#"{"a":1,"a":2}"#, json!({"a": 2})),
            (r#"{"a":1,"a":null}"#, json!({"a": 1})),
            (r#"{"a":null,"a":"x"}"#, json!({"a": "x"})),
            (r#"{"a":["x"],"a":null}"#, json!({"a": null})),
            (r#"{"a":{"b":1},"a":null}"#, json!({"a": null})),
            (
                r#"{"a":{"b":1,"c":2},"a":{"b":3,"d":4}}"#,
                json!({"a": {"b": 3, "c": 2, "d": 4}}),
            ),
            (
                r#"{"a":{"b":{"c":1}},"a":{"b":{"d":2}}}"#,
                json!({"a": {"b": {"c": 1, "d": 2}}}),
            ),
            (r#"{"a":["x","y"],"a":["z"]}"#, json!({"a": ["z"]})),
        ] {
            assert_eq!(parse(json.as_bytes()), Ok(expected), "{json}");
        }
    }

    #[test]
    fn json_without_duplicates_is_unchanged() {
        let json = r#"[null,true,-1,18446744073709551615,1.5,"a\n",[],{"b":{}}]"#;

        assert_eq!(parse(json.as_bytes()), Ok(serde_json::from_str(json).unwrap()));
    }
}
