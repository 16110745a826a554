//! Decodes catalog rows from the JSON of registrations and transactions. The rows preserve the difference
//! between `null` and empty collections.

use lictor_agent::service_definition;
use lictor_proto::go_json::{self, flag, number, object, string_map, unknown_field};
use lictor_proto::v1;
use serde_json::{Map, Value};

use crate::wire::check_definition;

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
            "id" => row.id = go_json::string(value, &name)?,
            "node" => row.node = go_json::string(value, &name)?,
            "address" => row.address = go_json::string(value, &name)?,
            "datacenter" => row.datacenter = go_json::string(value, &name)?,
            "taggedaddresses" => {
                (row.tagged_addresses, row.tagged_addresses_null) = string_map(value, &name)?;
            }
            "meta" => (row.meta, row.meta_null) = string_map(value, &name)?,
            "modifyindex" => row.modify_index = number(&value, &name)?,
            "partition" => drop(go_json::string(value, &name)?),
            "peername" => reject_peer(value, &name)?,
            "createindex" | "locality" => {}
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
            "kind" => row.kind = go_json::string(value, &name)?,
            "id" => row.id = go_json::string(value, &name)?,
            "service" => row.service = go_json::string(value, &name)?,
            "tags" => {
                let tags = go_json::strings(value, &name)?;
                row.tags_null = tags.is_none();
                row.tags = tags.unwrap_or_default();
            }
            "meta" => (row.meta, row.meta_null) = string_map(value, &name)?,
            "port" => row.port = number(&value, &name)?,
            "address" => row.address = go_json::string(value, &name)?,
            "socketpath" => row.socket_path = go_json::string(value, &name)?,
            "taggedaddresses" => set_tagged_addresses(&mut row, value, &name)?,
            "weights" => set_weights(&mut row, value, &name)?,
            "enabletagoverride" => row.enable_tag_override = flag(&value, &name)?,
            "modifyindex" => row.modify_index = number(&value, &name)?,
            "proxy" => row.proxy_json = to_raw_json(&value),
            "connect" => row.connect_json = to_raw_json(&value),
            "ports" => ports = Some(value),
            "ai" => row.ai_json = to_raw_json(&value),
            "locality" => row.locality_json = to_raw_json(&value),
            "namespace" | "partition" => drop(go_json::string(value, &name)?),
            "peername" => reject_peer(value, &name)?,
            "createindex" | "contenthash" | "datacenter" => {}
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
            "node" => row.node = go_json::string(value, &name)?,
            "checkid" => row.check_id = go_json::string(value, &name)?,
            "name" => row.name = go_json::string(value, &name)?,
            "status" => row.status = go_json::string(value, &name)?,
            "notes" => row.notes = go_json::string(value, &name)?,
            "output" => row.output = go_json::string(value, &name)?,
            "serviceid" => row.service_id = go_json::string(value, &name)?,
            "servicename" => row.service_name = go_json::string(value, &name)?,
            "servicetags" => row.service_tags = go_json::strings(value, &name)?.unwrap_or_default(),
            "type" => row.r#type = go_json::string(value, &name)?,
            "interval" => row.interval = go_json::string(value, &name)?,
            "timeout" => row.timeout = go_json::string(value, &name)?,
            "exposedport" => row.exposed_port = number(&value, &name)?,
            "definition" => row.definition_json = check_definition::normalize(object(value, &name)?)?,
            "modifyindex" => row.modify_index = number(&value, &name)?,
            "namespace" | "partition" => drop(go_json::string(value, &name)?),
            "peername" => reject_peer(value, &name)?,
            "createindex" => {}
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
                "address" => parsed.address = go_json::string(value, &name)?,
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

/// Serializes a field for storage as raw JSON. Anything other than a non-empty object or array becomes an
/// empty string.
fn to_raw_json(value: &Value) -> String {
    match value {
        Value::Object(fields) if !fields.is_empty() => value.to_string(),
        Value::Array(items) if !items.is_empty() => value.to_string(),
        _ => String::new(),
    }
}

/// Rejects a request that names a peer cluster (Consul's cluster peering), which Lictor does not support. If the name
/// were ignored, the request would change the local row with the same name.
pub(crate) fn reject_peer(value: Value, field: &str) -> Result<(), String> {
    if go_json::string(value, field)?.is_empty() {
        return Ok(());
    }
    Err("PeerName must be empty, because cluster peering is not supported".to_owned())
}
