//! Parses HCL and JSON text into values with source positions, and converts between those values and plain
//! JSON.

use lictor_hcl::{Kind, Position, Setting, Value};
use serde_json::{Map, Value as Json};

use crate::ConfigFormat;

/// Parses configuration text in the given format.
///
/// # Errors
///
/// Returns the position of the first syntax error, and a message with the expected and the actual token.
pub(crate) fn parse(text: &str, format: ConfigFormat) -> Result<Value, (Position, String)> {
    let settings = lictor_hcl::parse(text).map_err(|error| {
        // Describe the unexpected text instead of quoting it. It may be a secret, and this message is logged.
        let found = match error.found.chars().next() {
            Some('"') if error.found.len() > 1 => "a string",
            Some(first) if first.is_alphanumeric() && !error.found.contains(' ') => "an unquoted word",
            _ => &error.found,
        };
        let message = format!("expected {}, found {found}", error.expected);
        (error.at, message)
    })?;
    // The HCL parser accepts more than strict JSON, so validate JSON separately.
    if format == ConfigFormat::Json
        && let Err(error) = serde_json::from_str::<serde::de::IgnoredAny>(text)
    {
        let to_u32 = |number| u32::try_from(number).unwrap_or(u32::MAX);
        let at = Position {
            line: to_u32(error.line()),
            column: to_u32(error.column()),
        };
        let message = error.to_string();
        return Err((
            at,
            message.split(" at line ").next().unwrap_or_default().to_owned(),
        ));
    }
    Ok(Value {
        at: Position { line: 1, column: 1 },
        kind: Kind::Object(settings),
    })
}

/// Converts JSON that was not parsed from text, such as flag values, into a value without source positions.
pub(crate) fn from_json(json: Json) -> Value {
    let at = Position { line: 0, column: 0 };
    let kind = match json {
        Json::Null => Kind::Null,
        Json::Bool(value) => Kind::Bool(value),
        Json::Number(number) => match number.as_i64() {
            Some(number) => Kind::Integer(number),
            None => Kind::Float(number.as_f64().unwrap_or_default()),
        },
        Json::String(text) => Kind::Text(text),
        Json::Array(items) => Kind::List(items.into_iter().map(from_json).collect()),
        Json::Object(map) => {
            let settings = map.into_iter().map(|(name, value)| Setting {
                name,
                at,
                value: from_json(value),
            });
            Kind::Object(settings.collect())
        }
    };
    Value { at, kind }
}

/// Converts an untyped value to JSON by Consul's rules: a one-element list becomes its element, repeated
/// blocks and lists are concatenated, and the last of repeated scalars wins.
pub(crate) fn json(kind: Kind) -> Json {
    match kind {
        Kind::Null => Json::Null,
        Kind::Bool(value) => Json::from(value),
        Kind::Integer(value) => Json::from(value),
        Kind::Float(value) => Json::from(value),
        Kind::Text(value) => Json::from(value),
        Kind::List(mut values) if values.len() == 1 => json(values.remove(0).kind),
        Kind::List(values) => values.into_iter().map(|value| json(value.kind)).collect(),
        Kind::Object(settings) => {
            let mut map = Map::new();
            for Setting { name, value, .. } in settings {
                let new = json(value.kind);
                match map.get_mut(&name) {
                    Some(old) if !is_scalar(old) || !is_scalar(&new) => {
                        let all = items(old.take()).into_iter().chain(items(new));
                        *old = Json::Array(all.collect());
                    }
                    _ => drop(map.insert(name, new)),
                }
            }
            Json::Object(map)
        }
    }
}

fn is_scalar(value: &Json) -> bool {
    !value.is_object() && !value.is_array()
}

fn items(value: Json) -> Vec<Json> {
    match value {
        Json::Array(items) => items,
        one => vec![one],
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(text: &str, format: ConfigFormat) -> Result<Json, String> {
        let read = parse(text, format).map(|value| super::json(value.kind));
        read.map_err(|(at, message)| format!("{}:{}: {message}", at.line, at.column))
    }

    #[test]
    fn repeated_keys_are_merged_and_single_item_lists_unwrapped() {
        for (text, expected) in [
            (
                r#"service "web" { port = 80 } service "x" { port = 1 }"#,
                json!({"service": [{"web": {"port": 80}}, {"x": {"port": 1}}]}),
            ),
            ("a = [1] a = [2, 3] a = [[4]]", json!({"a": [1, 2, 3, 4]})),
            ("a = 1\na = 2\n", json!({"a": 2})),
            (
                r#"args = ["curl -w %{code} ${x("y")}"]"#,
                json!({"args": "curl -w %{code} ${x(\"y\")}"}),
            ),
        ] {
            assert_eq!(read(text, ConfigFormat::Hcl), Ok(expected), "{text}");
        }
    }

    #[test]
    fn syntax_errors_include_position() {
        for (format, text, expected) in [
            (
                ConfigFormat::Hcl,
                "a = 1\n  b = web\n",
                "2:7: expected a value (a double-quoted string, a number, true, false, a list or an object), found an unquoted word",
            ),
            (
                ConfigFormat::Hcl,
                "datacenter \"a\"\nserver = true\n",
                "1:12: expected \"=\" or \"{\", found a string",
            ),
            (
                ConfigFormat::Hcl,
                "a = 1\n/* open",
                "2:1: expected \"*/\" to close this comment, found /*",
            ),
            (
                ConfigFormat::Json,
                "{\n\"server\": tru\n}",
                "2:11: expected a value (a double-quoted string, a number, true, false, a list or an object), found an unquoted word",
            ),
            (
                ConfigFormat::Json,
                "{\"a\" 1}",
                "1:6: expected \":\", found an unquoted word",
            ),
            (ConfigFormat::Json, "{\"a\": [1,]}", "1:10: expected value"),
        ] {
            assert_eq!(read(text, format), Err(expected.to_owned()), "{text}");
        }
    }
}
