//! Lenient decoding of the JSON objects that Consul clients and configuration files contain.
//!
//! Field names are matched ignoring case and underscores, `null` counts as absent, and durations are Go
//! duration strings or nanoseconds. Unknown fields are errors.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{DecodeError, flag, list, number, object, string, strings, type_error};
use crate::go_compat;

/// A JSON object whose fields are consumed one at a time.
#[derive(Debug)]
pub struct Object {
    /// The remaining fields as `(normalized name, original name, value)`.
    fields: Vec<(String, String, Value)>,
}

impl Object {
    /// Wraps a JSON object. `null` is treated as an empty object.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::WrongType`] for any other value, with `field` as the field name.
    pub fn new(value: Value, field: &str) -> Result<Self, DecodeError> {
        Ok(Self {
            fields: object(value, field)?
                .into_iter()
                .map(|(name, value)| (normalize(&name), name, value))
                .collect(),
        })
    }

    /// Removes a field and returns its value, or `None` if it is absent or `null`. If several spellings of
    /// the name are present, the last one wins.
    pub fn take(&mut self, name: &str) -> Option<Value> {
        let mut found = None;
        self.fields.retain_mut(|(normalized, _, value)| {
            let hit = matches_normalized(normalized, name);
            if hit {
                found = Some(value.take());
            }
            !hit
        });
        found.filter(|value| !value.is_null())
    }

    /// Takes a string field. Returns an empty string if it is absent.
    pub fn string(&mut self, name: &str) -> Result<String, DecodeError> {
        string(self.take(name).unwrap_or_default(), name)
    }

    /// Takes a string field that has several alias names. Returns the first non-empty value.
    pub fn first_string(&mut self, names: &[&str]) -> Result<String, DecodeError> {
        let mut first = String::new();
        for name in names {
            let text = self.string(name)?;
            if first.is_empty() {
                first = text;
            }
        }
        Ok(first)
    }

    /// Takes a boolean field. Returns `false` if it is absent.
    pub fn flag(&mut self, name: &str) -> Result<bool, DecodeError> {
        flag(&self.take(name).unwrap_or_default(), name)
    }

    /// Takes an integer field. Returns 0 if it is absent.
    pub fn number<N: TryFrom<i128> + Default>(&mut self, name: &str) -> Result<N, DecodeError> {
        number(&self.take(name).unwrap_or_default(), name)
    }

    /// Takes a duration field, given as a Go duration string or as a number of nanoseconds. Returns
    /// nanoseconds, or 0 if it is absent.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::Duration`] for an invalid string, or [`DecodeError::WrongType`] if the value is
    /// neither a string nor a number.
    pub fn duration(&mut self, name: &str) -> Result<i64, DecodeError> {
        match self.take(name) {
            None => Ok(0),
            Some(Value::String(text)) if text.is_empty() => Ok(0),
            Some(Value::String(text)) => go_compat::parse_duration(&text).map_err(DecodeError::Duration),
            #[expect(
                clippy::cast_possible_truncation,
                reason = "fractions of a nanosecond are truncated on purpose"
            )]
            Some(Value::Number(number)) => Ok(number
                .as_i64()
                .unwrap_or_else(|| number.as_f64().unwrap_or_default() as i64)),
            Some(other) => Err(type_error(&other, name, "duration")),
        }
    }

    /// Takes a list of strings. Returns `None` if the field is absent.
    pub fn strings(&mut self, name: &str) -> Result<Option<Vec<String>>, DecodeError> {
        strings(self.take(name).unwrap_or_default(), name)
    }

    /// Takes a map of strings. Returns `None` if the field is absent.
    pub fn string_map(&mut self, name: &str) -> Result<Option<BTreeMap<String, String>>, DecodeError> {
        self.map(name, string)
    }

    /// Takes a map and decodes its values with `decode_value`. Keys are not normalized. Returns `None` if the
    /// field is absent.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::WrongType`] if the value is not an object, or the first error from
    /// `decode_value`.
    pub fn map<T>(
        &mut self,
        name: &str,
        decode_value: impl Fn(Value, &str) -> Result<T, DecodeError>,
    ) -> Result<Option<BTreeMap<String, T>>, DecodeError> {
        let Some(value) = self.take(name) else {
            return Ok(None);
        };
        let entries = object(value, name)?.into_iter();
        let map = entries.map(|(key, value)| Ok((key, decode_value(value, name)?)));
        map.collect::<Result<_, _>>().map(Some)
    }

    /// Takes a list of objects, skipping `null` entries. Returns an empty list if the field is absent.
    pub fn objects(&mut self, name: &str) -> Result<Vec<Self>, DecodeError> {
        let items = list(self.take(name).unwrap_or_default(), name)?;
        items.into_iter().map(|item| Self::new(item, name)).collect()
    }

    /// Discards fields that are accepted for compatibility but ignored.
    pub fn skip(&mut self, names: &[&str]) {
        for name in names {
            self.take(name);
        }
    }

    /// Returns `true` if no non-null field remains.
    pub fn is_empty(&self) -> bool {
        self.fields.iter().all(|(_, _, value)| value.is_null())
    }

    /// Checks that every field has been consumed.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::UnknownField`] for the first remaining field.
    pub fn finish(self) -> Result<(), DecodeError> {
        match self.fields.into_iter().next() {
            None => Ok(()),
            Some((_, original_name, _)) => Err(DecodeError::UnknownField(original_name)),
        }
    }
}

fn normalize(name: &str) -> String {
    name.chars()
        .filter(|c| *c != '_')
        .flat_map(char::to_lowercase)
        .collect()
}

/// Returns `true` if `normalized` equals [`normalize`] applied to `name`, without allocating. `name` must be
/// ASCII.
fn matches_normalized(normalized: &str, name: &str) -> bool {
    let wanted = name.bytes().filter(|byte| *byte != b'_');
    normalized
        .bytes()
        .eq(wanted.map(|byte| byte.to_ascii_lowercase()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn object(value: Value) -> Object {
        Object::new(value, "Thing").unwrap()
    }

    #[test]
    fn field_names_ignore_case_and_underscores() {
        let mut fields = object(json!({"lockdelay": "1s", "Enable_Tag_Override": true, "ID": null}));

        assert_eq!(fields.duration("LockDelay"), Ok(1_000_000_000));
        assert_eq!(fields.flag("EnableTagOverride"), Ok(true));
        assert_eq!(fields.string("ID"), Ok(String::new()));
        assert_eq!(fields.finish(), Ok(()));
    }

    #[test]
    fn unknown_field_is_reported_with_its_original_name() {
        let mut fields = object(json!({"a": 1, "Foo_Bar": 1}));
        fields.skip(&["A"]);

        assert_eq!(
            fields.finish().unwrap_err().to_string(),
            "json: unknown field \"Foo_Bar\""
        );
    }

    #[test]
    fn durations_are_strings_or_nanoseconds() {
        let mut fields = object(json!({"a": 5, "b": 1.9, "c": "", "d": "x"}));

        assert_eq!(fields.duration("a"), Ok(5));
        assert_eq!(fields.duration("b"), Ok(1));
        assert_eq!(fields.duration("c"), Ok(0));
        assert_eq!(
            fields.duration("d").unwrap_err().to_string(),
            "time: invalid duration \"x\""
        );
    }

    #[test]
    fn values_of_wrong_type_are_rejected() {
        let mut fields = object(json!({"a": "x", "b": 1.5, "c": {}, "d": [1], "e": {"k": 1}, "f": -1}));

        assert!(fields.number::<i64>("a").is_err());
        assert!(fields.number::<i64>("b").is_err());
        assert!(fields.string("c").is_err());
        assert!(fields.strings("d").is_err());
        assert!(fields.string_map("e").is_err());
        assert!(fields.number::<u16>("f").is_err());
        assert!(Object::new(json!([]), "Thing").is_err());
        assert!(Object::new(Value::Null, "Thing").is_ok());
    }
}
