//! Decodes JSON request bodies like Go's `encoding/json`: field names are case-insensitive, `null` counts as
//! absent, and data after the first value is ignored. The parser limits nesting to 128 levels, so deeply
//! nested bodies are cheap to reject.

use std::borrow::Cow;
use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, Visitor};
use serde_json::Value;

use self::duplicate_keys::MergedValue;

mod duplicate_keys;
mod surrogates;

/// Converts a body to a string. As in Go, invalid UTF-8 and unpaired surrogate escapes become U+FFFD.
pub(crate) fn text(body: &[u8]) -> Cow<'_, str> {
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
pub(crate) fn first<'de, T: Deserialize<'de>>(text: &'de str) -> Result<T, String> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<T>();
    match values.next() {
        None => Err("EOF".to_owned()),
        Some(Ok(value)) => Ok(value),
        Some(Err(error)) => Err(error_message(&error)),
    }
}

/// Decodes the first JSON value as a tree, merging duplicate keys as Go does.
///
/// # Errors
///
/// Returns the decoder's message, in Go's wording for an empty or truncated body.
pub(crate) fn value(text: &str) -> Result<Value, String> {
    first::<MergedValue>(text).map(|MergedValue(value)| value)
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

/// Formats Go's error message for a field with the wrong JSON type.
pub(crate) fn type_error(value: &Value, field: &str, expected: &str) -> String {
    let found = lictor_agent::json_decode::type_name(value);
    format!("json: cannot unmarshal {found} into Go struct field {field} of type {expected}")
}

/// Decodes a string. `null` becomes an empty string.
///
/// # Errors
///
/// Returns Go's type error message for any other value.
pub(crate) fn string(value: Value, field: &str) -> Result<String, String> {
    match value {
        Value::Null => Ok(String::new()),
        Value::String(text) => Ok(text),
        other => Err(type_error(&other, field, "string")),
    }
}

/// Decodes a list of strings. Returns `None` for `null`.
///
/// # Errors
///
/// Returns Go's type error message for any other value.
pub(crate) fn strings(value: Value, field: &str) -> Result<Option<Vec<String>>, String> {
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

/// A string that borrows from the request body unless it contains escapes. `null` becomes an empty string.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Text<'a>(pub(crate) Cow<'a, str>);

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
