//! Decodes JSON like Go's `encoding/json`: `null` counts as absent, and data after the first value is ignored.
//!
//! ```text
//! request body ──parse──> Value ─┬─> Object, which takes fields by name
//! configuration file ───> Value ─┴─> string, number, list and so on, which decode one value
//! ```
//!
//! The parser limits nesting to 128 levels, so deeply nested bodies are cheap to reject.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, Visitor};
use serde_json::{Map, Value};

use self::duplicate_keys::MergedValue;
pub use self::object::Object;
use crate::go_compat::{self, ParseDurationError};

mod duplicate_keys;
mod object;
mod surrogates;

/// An error decoding a JSON value. The messages follow Go's `encoding/json`, because clients display them.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// An object has a field that the target type does not define.
    #[error("json: unknown field {}", go_compat::quote(.0.as_bytes()))]
    UnknownField(String),
    /// A field has the wrong JSON type.
    #[error("json: cannot unmarshal {found} into Go struct field {field} of type {expected}")]
    WrongType {
        /// The JSON type that was found.
        found: &'static str,
        /// The name of the field.
        field: String,
        /// The expected Go type.
        expected: &'static str,
    },
    /// A string is not a valid duration.
    #[error(transparent)]
    Duration(ParseDurationError),
}

impl From<DecodeError> for String {
    fn from(error: DecodeError) -> Self {
        error.to_string()
    }
}

/// Converts a body to a string. As in Go, invalid UTF-8 and unpaired surrogate escapes become U+FFFD.
pub fn text(body: &[u8]) -> Cow<'_, str> {
    let text = String::from_utf8_lossy(body);
    match surrogates::replace_unpaired(&text) {
        Some(replaced) => Cow::Owned(replaced),
        None => text,
    }
}

/// Decodes the first JSON value of a body.
///
/// # Errors
///
/// Returns the decoder's message, in Go's wording for an empty or truncated body.
pub fn first<'de, T: Deserialize<'de>>(text: &'de str) -> Result<T, String> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<T>();
    match values.next() {
        None => Err("EOF".to_owned()),
        Some(Ok(value)) => Ok(value),
        Some(Err(error)) => Err(error_message(&error)),
    }
}

/// Parses the first JSON value of a body, merging duplicate keys as Go does.
///
/// # Errors
///
/// Returns the decoder's message, in Go's wording for an empty or truncated body.
pub fn parse(body: &[u8]) -> Result<Value, String> {
    first::<MergedValue>(&text(body)).map(|MergedValue(value)| value)
}

/// Formats a decode error without serde's line and column, because clients match on Go's messages.
fn error_message(error: &serde_json::Error) -> String {
    let text = error.to_string();
    if text.starts_with("EOF while parsing") {
        return "unexpected EOF".to_owned();
    }
    match text.rfind(" at line ") {
        Some(at) => text[..at].to_owned(),
        None => text,
    }
}

/// Returns the name that Go's JSON decoder uses for the value's type.
pub fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Returns the error for a `field` that holds `value` instead of the Go type `expected`.
pub fn type_error(value: &Value, field: &str, expected: &'static str) -> DecodeError {
    DecodeError::WrongType {
        found: type_name(value),
        field: field.to_owned(),
        expected,
    }
}

/// Returns the message for a field that the target type does not define.
pub fn unknown_field(name: &str) -> String {
    DecodeError::UnknownField(name.to_owned()).into()
}

/// Decodes a string. `null` becomes an empty string.
pub fn string(value: Value, field: &str) -> Result<String, DecodeError> {
    match value {
        Value::Null => Ok(String::new()),
        Value::String(text) => Ok(text),
        other => Err(type_error(&other, field, "string")),
    }
}

/// Decodes a boolean. `null` becomes `false`.
pub fn flag(value: &Value, field: &str) -> Result<bool, DecodeError> {
    match value {
        Value::Null => Ok(false),
        Value::Bool(flag) => Ok(*flag),
        other => Err(type_error(other, field, "bool")),
    }
}

/// Decodes an integer. `null` becomes 0.
pub fn number<N: TryFrom<i128> + Default>(value: &Value, field: &str) -> Result<N, DecodeError> {
    if value.is_null() {
        return Ok(N::default());
    }
    let integer = value.as_number().and_then(serde_json::Number::as_i128);
    integer
        .and_then(|integer| N::try_from(integer).ok())
        .ok_or_else(|| type_error(value, field, "int"))
}

/// Decodes a list of strings. Returns `None` for `null`.
pub fn strings(value: Value, field: &str) -> Result<Option<Vec<String>>, DecodeError> {
    match value {
        Value::Null => Ok(None),
        Value::Array(items) => items
            .into_iter()
            .map(|item| string(item, field))
            .collect::<Result<_, _>>()
            .map(Some),
        other => Err(type_error(&other, field, "[]string")),
    }
}

/// Returns the items of a list of objects, without those that are `null`. `null` is treated as an empty list.
pub fn list(value: Value, field: &str) -> Result<Vec<Value>, DecodeError> {
    match value {
        Value::Null => Ok(Vec::new()),
        Value::Array(items) => Ok(items.into_iter().filter(|item| !item.is_null()).collect()),
        other => Err(type_error(&other, field, "[]object")),
    }
}

/// Returns the fields of an object, in their original order. `null` is treated as an empty object.
pub fn object(value: Value, field: &str) -> Result<Map<String, Value>, DecodeError> {
    match value {
        Value::Null => Ok(Map::new()),
        Value::Object(fields) => Ok(fields),
        other => Err(type_error(&other, field, "object")),
    }
}

/// Decodes a map of strings. Also returns whether the value was `null`.
pub fn string_map(value: Value, field: &str) -> Result<(BTreeMap<String, String>, bool), DecodeError> {
    let is_null = value.is_null();
    let entries = object(value, field)?.into_iter();
    let map = entries.map(|(key, value)| Ok((key, string(value, field)?)));
    Ok((map.collect::<Result<_, DecodeError>>()?, is_null))
}

/// A string that borrows from the request body unless it contains escapes. `null` becomes an empty string.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Text<'a>(pub Cow<'a, str>);

impl<'de> Deserialize<'de> for Text<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct TextVisitor;

        impl<'de> Visitor<'de> for TextVisitor {
            type Value = Text<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }

            fn visit_borrowed_str<E: Error>(self, text: &'de str) -> Result<Text<'de>, E> {
                Ok(Text(Cow::Borrowed(text)))
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Text<'de>, E> {
                Ok(Text(Cow::Owned(text.to_owned())))
            }

            fn visit_unit<E: Error>(self) -> Result<Text<'de>, E> {
                Ok(Text::default())
            }
        }

        deserializer.deserialize_any(TextVisitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trailing_data_is_ignored() {
        assert_eq!(
            first::<Value>("{\"a\":1} trailing"),
            Ok(serde_json::json!({"a": 1}))
        );
        assert_eq!(first::<Value>("  "), Err("EOF".to_owned()));
        assert!(first::<Value>("{").is_err());
    }

    #[test]
    fn deeply_nested_bodies_are_rejected() {
        let deep = "[".repeat(100_000);

        assert!(first::<Value>(&deep).is_err());
    }

    #[test]
    fn strings_are_borrowed_unless_escaped() {
        assert!(matches!(
            first::<Text<'_>>("\"a/b\"").unwrap().0,
            Cow::Borrowed("a/b")
        ));
        assert_eq!(first::<Text<'_>>("\"a\\nb\"").unwrap().0, "a\nb");
        assert_eq!(first::<Text<'_>>("null").unwrap().0, "");
        assert!(first::<Text<'_>>("1").is_err());
    }
}
