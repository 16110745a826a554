//! Normalizes the `Definition` of a catalog check, which tools such as `consul-esm` use to run the check.
//!
//! Consul decodes the definition into typed fields. Its responses therefore have canonical names and
//! durations and omit unset fields, and two spellings of one definition compare as equal.

use lictor_proto::go_compat;
use serde_json::{Map, Value};

/// The fields that hold a duration, other than `TTL`.
const DURATIONS: [&str; 3] = ["Interval", "Timeout", "DeregisterCriticalServiceAfter"];
const OTHER_FIELDS: [&str; 22] = [
    "HTTP",
    "TLSServerName",
    "TLSSkipVerify",
    "Header",
    "Method",
    "Body",
    "DisableRedirects",
    "TCP",
    "TCPUseTLS",
    "UDP",
    "H2PING",
    "H2PingUseTLS",
    "OSService",
    "OutputMaxSize",
    "ScriptArgs",
    "DockerContainerID",
    "Shell",
    "GRPC",
    "GRPCUseTLS",
    "AliasNode",
    "AliasService",
    "TTL",
];

/// Returns the definition as JSON for storage, or an empty string if no field is set.
///
/// # Errors
///
/// Returns Go's error message for an invalid duration.
pub(super) fn normalize(fields: Map<String, Value>) -> Result<String, String> {
    let mut definition = Map::new();
    for (name, value) in fields {
        // Consul's Go client also sends each duration as a number, in a field such as `IntervalDuration`.
        let alias = name
            .strip_suffix("Duration")
            .filter(|name| DURATIONS.contains(name));
        let mut known = DURATIONS.into_iter().chain(OTHER_FIELDS);
        let Some(name) = known.find(|known| known.eq_ignore_ascii_case(alias.unwrap_or(&name))) else {
            continue;
        };
        let value = match name {
            // `TTL` is the only duration that Consul returns as a number.
            "TTL" => nanos(&value)?.into(),
            _ if DURATIONS.contains(&name) => match nanos(&value)? {
                0 => continue,
                nanos => go_compat::format_duration(nanos).into(),
            },
            _ => value,
        };
        if is_set(&value) && !(alias.is_some() && definition.contains_key(name)) {
            definition.insert(name.to_owned(), value);
        }
    }
    Ok(if definition.is_empty() {
        String::new()
    } else {
        Value::Object(definition).to_string()
    })
}

/// Decodes a Go duration string or a number of nanoseconds. Any other type yields 0.
fn nanos(value: &Value) -> Result<i64, String> {
    match value {
        Value::String(text) if !text.is_empty() => {
            go_compat::parse_duration(text).map_err(|error| error.to_string())
        }
        other => Ok(other.as_i64().unwrap_or(0)),
    }
}

fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(flag) => *flag,
        Value::Number(number) => number.as_i64() != Some(0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
    }
}
