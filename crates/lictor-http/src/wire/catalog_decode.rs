//! Decodes catalog rows from the JSON of registrations and transactions. The rows preserve the difference
//! between `null` and empty collections.

use std::collections::BTreeMap;

use lictor_agent::service_definition;
use lictor_proto::{go_compat, v1};
use serde_json::{Map, Value};

use crate::wire::{check_definition, json_decode};

/// Formats Go's error message for an unknown field.
pub(crate) fn unknown_field(name: &str) -> String {
    format!("json: unknown field {}", go_compat::quote(name.as_bytes()))
}

/// Decodes a node.
///
/// # Errors
///
/// Returns Go's error message for an unknown field or a value of the wrong type.
pub(crate) fn node_row(fields: Map<String, Value>) -> Result<v1::NodeRow, String> {
    let mut row = v1::NodeRow {
        tagged_addresses_null: true,
        meta_null: true,
        ..v1::NodeRow::default()
    };
    for (name, value) in fields {
        match name.to_ascii_lowercase().as_str() {
            "id" => row.id = json_decode::string(value, &name)?,
            "node" => row.node = json_decode::string(value, &name)?,
            "address" => row.address = json_decode::string(value, &name)?,
            "datacenter" => row.datacenter = json_decode::string(value, &name)?,
            "taggedaddresses" => {
                (row.tagged_addresses, row.tagged_addresses_null) = string_map(value, &name)?;
            }
            "meta" => (row.meta, row.meta_null) = string_map(value, &name)?,
            "modifyindex" => row.modify_index = number(&value, &name)?,
            "partition" => drop(json_decode::string(value, &name)?),
            "createindex" | "peername" | "locality" => {}
            _ => return Err(unknown_field(&name)),
        }
    }
    Ok(row)
}

/// Decodes a service instance. The node name is left empty.
///
/// # Errors
///
/// Returns Go's error message for an unknown field or a value of the wrong type.
pub(crate) fn service_row(fields: Map<String, Value>) -> Result<v1::ServiceRow, String> {
    let mut row = v1::ServiceRow {
        weight_passing: 1,
        weight_warning: 1,
        tags_null: true,
        meta_null: true,
        tagged_addresses_null: true,
        ..v1::ServiceRow::default()
    };
    let mut ports = None;
    for (name, value) in fields {
        match name.to_ascii_lowercase().as_str() {
            "kind" => row.kind = json_decode::string(value, &name)?,
            "id" => row.id = json_decode::string(value, &name)?,
            "service" => row.service = json_decode::string(value, &name)?,
            "tags" => {
                let tags = json_decode::strings(value, &name)?;
                row.tags_null = tags.is_none();
                row.tags = tags.unwrap_or_default();
            }
            "meta" => (row.meta, row.meta_null) = string_map(value, &name)?,
            "port" => row.port = number(&value, &name)?,
            "address" => row.address = json_decode::string(value, &name)?,
            "socketpath" => row.socket_path = json_decode::string(value, &name)?,
            "taggedaddresses" => set_tagged_addresses(&mut row, value, &name)?,
            "weights" => set_weights(&mut row, value, &name)?,
            "enabletagoverride" => row.enable_tag_override = flag(&value, &name)?,
            "modifyindex" => row.modify_index = number(&value, &name)?,
            "proxy" => row.proxy_json = to_raw_json(&value),
            "connect" => row.connect_json = to_raw_json(&value),
            "ports" => ports = Some(value),
            "ai" => row.ai_json = to_raw_json(&value),
            "locality" => row.locality_json = to_raw_json(&value),
            "namespace" | "partition" => drop(json_decode::string(value, &name)?),
            "createindex" | "contenthash" | "peername" | "datacenter" => {}
            _ => return Err(unknown_field(&name)),
        }
    }
    if let Some(ports) = ports {
        row.port = service_definition::default_port(row.port, &ports);
        row.ports_json = to_raw_json(&ports);
    }
    Ok(row)
}

/// A validation error in a decoded service. The messages match Consul's.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidService {
    /// The service address is a wildcard address.
    #[error("Invalid service address")]
    Address,
    /// The service metadata exceeds a limit or has an invalid key.
    #[error("Invalid Service Meta for node {node} and serviceID {id}: {reason}")]
    Meta {
        node: String,
        id: String,
        reason: service_definition::MetaError,
    },
}

/// Validates a service that is to be registered on `node`. Returns the first error, if any.
pub(crate) fn service_error(service: &v1::ServiceRow, node: &str) -> Option<InvalidService> {
    if service_definition::is_wildcard_address(&service.address) {
        return Some(InvalidService::Address);
    }
    let reason = service_definition::validate_meta(&service.meta).err()?;
    Some(InvalidService::Meta {
        node: node.to_owned(),
        id: service.id.clone(),
        reason,
    })
}

/// Returns Go's error message if `id` is not a valid UUID. An empty ID is accepted.
pub(crate) fn node_id_error(id: &str) -> Option<String> {
    const DASHES: [usize; 4] = [8, 13, 18, 23];
    match id.len() {
        0 => return None,
        36 => {}
        _ => return Some("uuid string is wrong length".to_owned()),
    }
    if DASHES.iter().any(|at| id.as_bytes()[*at] != b'-') {
        return Some("uuid is improperly formatted".to_owned());
    }
    let mut digits = id.bytes().enumerate().filter(|(at, _)| !DASHES.contains(at));
    let (_, wrong) = digits.find(|(_, digit)| !digit.is_ascii_hexdigit())?;
    let quoted = match char::from(wrong) {
        c if c.is_ascii_graphic() || c == ' ' || wrong >= 0xa1 => format!(" '{c}'"),
        _ => String::new(),
    };
    Some(format!("encoding/hex: invalid byte: U+{wrong:04X}{quoted}"))
}

/// Decodes a check.
///
/// # Errors
///
/// Returns Go's error message for an unknown field or a value of the wrong type.
pub(crate) fn check_row(fields: Map<String, Value>) -> Result<v1::CheckRow, String> {
    let mut row = v1::CheckRow::default();
    for (name, value) in fields {
        match name.to_ascii_lowercase().as_str() {
            "node" => row.node = json_decode::string(value, &name)?,
            "checkid" => row.check_id = json_decode::string(value, &name)?,
            "name" => row.name = json_decode::string(value, &name)?,
            "status" => row.status = json_decode::string(value, &name)?,
            "notes" => row.notes = json_decode::string(value, &name)?,
            "output" => row.output = json_decode::string(value, &name)?,
            "serviceid" => row.service_id = json_decode::string(value, &name)?,
            "servicename" => row.service_name = json_decode::string(value, &name)?,
            "servicetags" => row.service_tags = json_decode::strings(value, &name)?.unwrap_or_default(),
            "type" => row.r#type = json_decode::string(value, &name)?,
            "interval" => row.interval = json_decode::string(value, &name)?,
            "timeout" => row.timeout = json_decode::string(value, &name)?,
            "exposedport" => row.exposed_port = number(&value, &name)?,
            "definition" => row.definition_json = check_definition::normalize(object(value, &name)?)?,
            "modifyindex" => row.modify_index = number(&value, &name)?,
            "namespace" | "partition" => drop(json_decode::string(value, &name)?),
            "createindex" | "peername" => {}
            _ => return Err(unknown_field(&name)),
        }
    }
    Ok(row)
}

fn set_tagged_addresses(row: &mut v1::ServiceRow, value: Value, field: &str) -> Result<(), String> {
    row.tagged_addresses_null = value.is_null();
    for (tag, address) in object(value, field)? {
        let mut parsed = v1::ServiceAddress::default();
        for (name, value) in object(address, field)? {
            match name.to_ascii_lowercase().as_str() {
                "address" => parsed.address = json_decode::string(value, &name)?,
                "port" => parsed.port = number(&value, &name)?,
                _ => return Err(unknown_field(&name)),
            }
        }
        row.tagged_addresses.insert(tag, parsed);
    }
    Ok(())
}

fn set_weights(row: &mut v1::ServiceRow, value: Value, field: &str) -> Result<(), String> {
    if value.is_null() {
        return Ok(());
    }
    (row.weight_passing, row.weight_warning) = (0, 0);
    for (name, value) in object(value, field)? {
        match name.to_ascii_lowercase().as_str() {
            "passing" => row.weight_passing = number(&value, &name)?,
            "warning" => row.weight_warning = number(&value, &name)?,
            _ => return Err(unknown_field(&name)),
        }
    }
    if (row.weight_passing, row.weight_warning) == (0, 0) {
        // Consul's Go client sends zeros when the weights are not set.
        (row.weight_passing, row.weight_warning) = (1, 1);
    }
    Ok(())
}

/// Returns the fields of an object. `null` is treated as an empty object.
///
/// # Errors
///
/// Returns Go's type error message for any other value.
pub(crate) fn object(value: Value, field: &str) -> Result<Map<String, Value>, String> {
    match value {
        Value::Null => Ok(Map::new()),
        Value::Object(fields) => Ok(fields),
        other => Err(json_decode::type_error(&other, field, "object")),
    }
}

/// Decodes a map of strings. Also returns whether the value was `null`.
///
/// # Errors
///
/// Returns Go's type error message if the value is not a map of strings.
pub(crate) fn string_map(value: Value, field: &str) -> Result<(BTreeMap<String, String>, bool), String> {
    let is_null = value.is_null();
    let fields = object(value, field)?.into_iter();
    let map = fields
        .map(|(key, value)| Ok((key, json_decode::string(value, field)?)))
        .collect::<Result<_, String>>()?;
    Ok((map, is_null))
}

/// Decodes an integer. `null` becomes 0.
///
/// # Errors
///
/// Returns Go's type error message if the value is not an integer in range for `N`.
pub(crate) fn number<N: TryFrom<i128> + Default>(value: &Value, field: &str) -> Result<N, String> {
    if value.is_null() {
        return Ok(N::default());
    }
    let integer = value
        .as_u64()
        .map(i128::from)
        .or_else(|| value.as_i64().map(i128::from));
    integer
        .and_then(|n| N::try_from(n).ok())
        .ok_or_else(|| json_decode::type_error(value, field, "int"))
}

/// Decodes a boolean. `null` becomes `false`.
///
/// # Errors
///
/// Returns Go's type error message for any other value.
pub(crate) fn flag(value: &Value, field: &str) -> Result<bool, String> {
    match value {
        Value::Null => Ok(false),
        Value::Bool(flag) => Ok(*flag),
        other => Err(json_decode::type_error(other, field, "bool")),
    }
}

/// Serializes a field for storage as raw JSON. Anything other than a non-empty object or array becomes an
/// empty string.
fn to_raw_json(value: &Value) -> String {
    match value {
        Value::Object(fields) if !fields.is_empty() => value.to_string(),
        Value::Array(items) if !items.is_empty() => value.to_string(),
        _ => String::new(),
    }
}
