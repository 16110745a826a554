//! JSON representations of local services, checks and members in `/v1/agent` responses.

use std::collections::BTreeMap;

use lictor_proto::v1;
use serde::Serialize;
use serde_json::{Value, json};

use super::catalog_json::{ServiceAddress, Weights, parse_raw_json, tagged_addresses};

/// A service registered with the local agent.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct AgentService<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    kind: &'a str,
    #[serde(rename = "ID")]
    id: &'a str,
    service: &'a str,
    tags: &'a [String],
    meta: &'a BTreeMap<String, String>,
    port: i32,
    address: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    socket_path: &'a str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    tagged_addresses: BTreeMap<&'a str, ServiceAddress<'a>>,
    weights: Weights,
    enable_tag_override: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_hash: Option<&'a str>,
    #[serde(skip_serializing_if = "Value::is_null")]
    proxy: Value,
    #[serde(skip_serializing_if = "Value::is_null")]
    connect: Value,
    #[serde(skip_serializing_if = "Value::is_null")]
    ports: Value,
    datacenter: &'a str,
    #[serde(skip_serializing_if = "Value::is_null")]
    locality: Value,
    #[serde(rename = "AI", skip_serializing_if = "Value::is_null")]
    ai: Value,
}

impl<'a> AgentService<'a> {
    pub(crate) fn from_row(row: &'a v1::ServiceRow, datacenter: &'a str) -> Self {
        Self {
            kind: &row.kind,
            id: &row.id,
            service: &row.service,
            tags: &row.tags,
            meta: &row.meta,
            port: row.port,
            address: &row.address,
            socket_path: &row.socket_path,
            tagged_addresses: tagged_addresses(row),
            weights: Weights::from_row(row),
            enable_tag_override: row.enable_tag_override,
            content_hash: None,
            proxy: match &*row.kind {
                "" => Value::Null,
                _ => parse_raw_json(&row.proxy_json, || Value::Null),
            },
            connect: connect_field(&row.connect_json),
            ports: parse_raw_json(&row.ports_json, || Value::Null),
            datacenter,
            locality: parse_raw_json(&row.locality_json, || Value::Null),
            ai: parse_raw_json(&row.ai_json, || Value::Null),
        }
    }

    /// Adds the `ContentHash` field.
    pub(crate) fn with_hash(mut self, hash: &'a str) -> Self {
        self.content_hash = Some(hash);
        self
    }
}

/// Returns a service's `Connect` field for `/v1/agent` responses, which report only whether the service is
/// Connect-native.
fn connect_field(connect_json: &str) -> Value {
    let connect = parse_raw_json(connect_json, || Value::Null);
    let is_native = |(name, value): (&String, &Value)| name.eq_ignore_ascii_case("native") && *value == true;
    if connect
        .as_object()
        .is_some_and(|members| members.iter().any(is_native))
    {
        json!({"Native": true})
    } else {
        Value::Null
    }
}

/// A check in `/v1/agent/health` responses, which use different fields than the other endpoints.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct HealthCheck<'a> {
    node: &'a str,
    #[serde(rename = "CheckID")]
    check_id: &'a str,
    name: &'a str,
    status: &'a str,
    notes: &'a str,
    output: &'a str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: Option<&'a [String]>,
    #[serde(rename = "Type")]
    kind: &'static str,
    exposed_port: u32,
    definition: Value,
    create_index: u64,
    modify_index: u64,
}

impl<'a> HealthCheck<'a> {
    pub(crate) fn from_row(row: &'a v1::CheckRow) -> Self {
        Self {
            node: &row.node,
            check_id: &row.check_id,
            name: &row.name,
            status: &row.status,
            notes: &row.notes,
            output: &row.output,
            service_id: &row.service_id,
            service_name: &row.service_name,
            // `null` for node checks and for checks of services without tags.
            service_tags: (!row.service_tags.is_empty()).then_some(&row.service_tags),
            // On this endpoint, Consul leaves the type and the definition empty for every check.
            kind: "",
            exposed_port: row.exposed_port,
            definition: json!({
                "Interval": "0s", "Timeout": "0s", "DeregisterCriticalServiceAfter": "0s", "HTTP": "",
                "Header": null, "Method": "", "Body": "", "TLSServerName": "", "TLSSkipVerify": false,
                "TCP": "", "TCPUseTLS": false, "UDP": "", "GRPC": "", "OSService": "", "GRPCUseTLS": false,
            }),
            create_index: row.create_index,
            modify_index: row.modify_index,
        }
    }
}

/// A service with its aggregated status, in `/v1/agent/health` responses.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ServiceStatus<'a> {
    pub(crate) aggregated_status: &'a str,
    pub(crate) service: Option<AgentService<'a>>,
    pub(crate) checks: Option<Vec<HealthCheck<'a>>>,
}

/// A cluster member, in the format of Consul's `/v1/agent/members`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) addr: String,
    pub(crate) port: u16,
    pub(crate) tags: BTreeMap<String, String>,
    pub(crate) status: u8,
    pub(crate) protocol_min: u8,
    pub(crate) protocol_max: u8,
    pub(crate) protocol_cur: u8,
    pub(crate) delegate_min: u8,
    pub(crate) delegate_max: u8,
    pub(crate) delegate_cur: u8,
}

impl Member {
    pub(crate) fn set_tag(&mut self, name: &str, value: impl Into<String>) {
        self.tags.insert(name.to_owned(), value.into());
    }
}
