//! Converts nodes, services and checks to and from Consul's `Register` records. Each record holds a node and
//! at most one of its services or checks.

use std::collections::BTreeMap;
use std::sync::Arc;

use lictor_proto::go_compat;
use lictor_proto::v1::{CheckRow, NodeRow, ServiceAddress, ServiceRow};
use lictor_state::{State, TableRow, fold_name};

use serde_json::Value as Json;

use super::field_mapping::{Codec, FieldValue, FieldVisitor, Message};
use crate::msgpack::Value;

/// Catalog rows collected during an import. Nodes are deduplicated by name, because every `Register` record
/// repeats its node.
#[derive(Default)]
pub(super) struct CatalogImporter {
    nodes: BTreeMap<Vec<u8>, NodeRow>,
    services: Vec<ServiceRow>,
    checks: Vec<CheckRow>,
}

impl CatalogImporter {
    /// Adds a `Register` record, skipping nodes imported through cluster peering. Returns `None` if the
    /// record is malformed.
    pub(super) fn add_registration(&mut self, value: &Value) -> Option<()> {
        if !value.field("PeerName").text()?.is_empty() {
            return Some(());
        }
        let node = NodeRow::read(value)?;
        if node.node.is_empty() {
            return None;
        }
        let service = Option::<ServiceRow>::read(value.field("Service"))?;
        let check = Option::<CheckRow>::read(value.field("Check"))?;
        self.services.extend(service.map(|row| ServiceRow {
            node: node.node.clone(),
            ..row
        }));
        self.checks.extend(check.map(|row| CheckRow {
            node: node.node.clone(),
            ..row
        }));
        self.nodes.insert(fold_name(&node.node).to_vec(), node);
        Some(())
    }

    pub(super) fn into_rows(self) -> impl Iterator<Item = TableRow> {
        let nodes = self.nodes.into_values().map(|row| TableRow::Node(Arc::new(row)));
        let services = self
            .services
            .into_iter()
            .map(|row| TableRow::Service(Arc::new(row)));
        let checks = self.checks.into_iter().map(|row| TableRow::Check(Arc::new(row)));
        nodes.chain(services).chain(checks)
    }
}

/// Returns the catalog as `Register` records: each node, followed by its services and checks.
pub(super) fn registrations(state: &State) -> impl Iterator<Item = Value> + '_ {
    state.nodes().flat_map(|node| {
        let with = |name: &str, value| match node.write() {
            Value::Map(mut fields) => {
                fields.push((Value::from(name), value));
                Value::Map(fields)
            }
            other => other,
        };
        let services = state.services_of_node(&node.node);
        let checks = state.checks_of_node(&node.node);
        std::iter::once(node.write())
            .chain(services.map(move |row| with("Service", row.write())))
            .chain(checks.map(move |row| with("Check", row.write())))
    })
}

impl Message for NodeRow {
    fn fields(&mut self, fields: &mut FieldVisitor<'_>) -> Option<()> {
        fields.field("ID", &mut self.id)?;
        fields.field("Node", &mut self.node)?;
        fields.field("Address", &mut self.address)?;
        fields.field("Datacenter", &mut self.datacenter)?;
        fields.nullable(
            "TaggedAddresses",
            &mut self.tagged_addresses,
            &mut self.tagged_addresses_null,
        )?;
        fields.nullable("NodeMeta", &mut self.meta, &mut self.meta_null)?;
        fields.field("CreateIndex", &mut self.create_index)?;
        fields.field("ModifyIndex", &mut self.modify_index)
    }
}

/// Converts the catalog fields of a service. Service mesh fields are skipped.
impl Message for ServiceRow {
    fn fields(&mut self, fields: &mut FieldVisitor<'_>) -> Option<()> {
        fields.field("Kind", &mut self.kind)?;
        fields.field("ID", &mut self.id)?;
        fields.field("Service", &mut self.service)?;
        fields.nullable("Tags", &mut self.tags, &mut self.tags_null)?;
        fields.field("Address", &mut self.address)?;
        fields.nullable(
            "TaggedAddresses",
            &mut self.tagged_addresses,
            &mut self.tagged_addresses_null,
        )?;
        fields.nullable("Meta", &mut self.meta, &mut self.meta_null)?;
        fields.field("Port", &mut self.port)?;
        fields.field("SocketPath", &mut self.socket_path)?;
        let mut weights = Some(Weights {
            passing: self.weight_passing,
            warning: self.weight_warning,
        });
        fields.field("Weights", &mut weights)?;
        (self.weight_passing, self.weight_warning) =
            weights.map_or((1, 1), |weights| (weights.passing, weights.warning));
        fields.field("EnableTagOverride", &mut self.enable_tag_override)?;
        fields.field("CreateIndex", &mut self.create_index)?;
        fields.field("ModifyIndex", &mut self.modify_index)
    }
}

#[derive(Clone, Default)]
struct Weights {
    passing: i64,
    warning: i64,
}

impl Message for Weights {
    fn fields(&mut self, fields: &mut FieldVisitor<'_>) -> Option<()> {
        fields.field("Passing", &mut self.passing)?;
        fields.field("Warning", &mut self.warning)
    }
}

impl Message for ServiceAddress {
    fn fields(&mut self, fields: &mut FieldVisitor<'_>) -> Option<()> {
        fields.field("Address", &mut self.address)?;
        fields.field("Port", &mut self.port)
    }
}

impl Message for CheckRow {
    fn fields(&mut self, fields: &mut FieldVisitor<'_>) -> Option<()> {
        fields.field("Node", &mut self.node)?;
        fields.field("CheckID", &mut self.check_id)?;
        fields.field("Name", &mut self.name)?;
        fields.field("Status", &mut self.status)?;
        fields.field("Notes", &mut self.notes)?;
        fields.field("Output", &mut self.output)?;
        fields.field("ServiceID", &mut self.service_id)?;
        fields.field("ServiceName", &mut self.service_name)?;
        let mut is_null = self.service_tags.is_empty() && !self.service_tags_empty;
        fields.nullable("ServiceTags", &mut self.service_tags, &mut is_null)?;
        self.service_tags_empty = self.service_tags.is_empty() && !is_null;
        fields.field("Type", &mut self.r#type)?;
        fields.field("Interval", &mut self.interval)?;
        fields.field("Timeout", &mut self.timeout)?;
        fields.field("ExposedPort", &mut self.exposed_port)?;
        fields.field_with("Definition", &mut self.definition_json, CHECK_DEFINITION_CODEC)?;
        fields.field("CreateIndex", &mut self.create_index)?;
        fields.field("ModifyIndex", &mut self.modify_index)
    }
}

/// Codec for the definition of a check that an external tool such as `consul-esm` runs. Lictor stores the
/// definition as JSON and omits unset fields.
const CHECK_DEFINITION_CODEC: Codec<String> = (read_definition, |json| write_definition(json));
/// Check definition fields that Lictor stores as duration strings and Consul stores as nanoseconds.
const DURATION_FIELDS: [&str; 3] = ["Interval", "Timeout", "DeregisterCriticalServiceAfter"];

fn read_definition(value: &Value) -> Option<String> {
    let Value::Map(fields) = value else {
        return value.is_nil().then(String::new);
    };
    let mut definition = serde_json::Map::new();
    for (name, value) in fields {
        let name = name.text()?;
        let json = match value {
            Value::Nil | Value::Bool(false) | Value::Uint(0) => continue,
            Value::Bytes(text) if text.is_empty() => continue,
            value if DURATION_FIELDS.contains(&name) => go_compat::format_duration(value.int()?).into(),
            value => value.to_json()?,
        };
        definition.insert(name.to_owned(), json);
    }
    Some(if definition.is_empty() {
        String::new()
    } else {
        Json::Object(definition).to_string()
    })
}

fn write_definition(text: &str) -> Value {
    let Ok(Json::Object(definition)) = serde_json::from_str(text) else {
        return Value::Nil;
    };
    let field = |(name, json): (&String, &Json)| {
        let value = match json {
            Json::String(text) if name == "TTL" || DURATION_FIELDS.contains(&name.as_str()) => {
                Value::Int(go_compat::parse_duration(text).ok()?)
            }
            json => is_valid_consul_field(name, json).then(|| Value::from_json(json))?,
        };
        Some((Value::from(name.as_str()), value))
    };
    Value::Map(definition.iter().filter_map(field).collect())
}

/// Returns `true` if Consul knows the check definition field and the value has the expected type.
///
/// Lictor accepts arbitrary definitions from clients, but one value of the wrong type makes Consul reject the
/// whole snapshot.
fn is_valid_consul_field(name: &str, json: &Json) -> bool {
    let is_string_array = |json: &Json| {
        json.as_array()
            .is_some_and(|items| items.iter().all(Json::is_string))
    };
    match name {
        "HTTP" | "TLSServerName" | "Method" | "Body" | "TCP" | "UDP" | "H2PING" | "OSService" | "GRPC"
        | "DockerContainerID" | "Shell" | "AliasNode" | "AliasService" => json.is_string(),
        "TLSSkipVerify" | "DisableRedirects" | "H2PingUseTLS" | "GRPCUseTLS" => json.is_boolean(),
        "OutputMaxSize" => json.is_u64(),
        "TTL" => json.is_i64(),
        "ScriptArgs" => is_string_array(json),
        "Header" => json
            .as_object()
            .is_some_and(|lists| lists.values().all(is_string_array)),
        _ => false,
    }
}
