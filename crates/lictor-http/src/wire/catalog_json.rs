//! JSON representations of catalog rows. They match Consul's field order, omitted fields, and use of `null`
//! versus `{}` and `[]`.
//!
//! These types are separate from the stored rows, so that a change to a row cannot alter the API by accident.

use std::collections::BTreeMap;

use lictor_proto::v1;
use serde::Serialize;
use serde_json::{Value, json};

/// A node in catalog lists, health responses and transaction results.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
#[expect(
    clippy::struct_field_names,
    reason = "the field names are defined by Consul's API"
)]
pub(crate) struct Node<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    node: &'a str,
    address: &'a str,
    datacenter: &'a str,
    tagged_addresses: Option<&'a BTreeMap<String, String>>,
    meta: Option<&'a BTreeMap<String, String>>,
    create_index: u64,
    modify_index: u64,
}

impl<'a> Node<'a> {
    pub(crate) fn from_row(row: &'a v1::NodeRow) -> Self {
        Self {
            id: &row.id,
            node: &row.node,
            address: &row.address,
            datacenter: &row.datacenter,
            tagged_addresses: (!row.tagged_addresses_null).then_some(&row.tagged_addresses),
            meta: (!row.meta_null).then_some(&row.meta),
            create_index: row.create_index,
            modify_index: row.modify_index,
        }
    }
}

/// A service's DNS weights for the passing and warning states.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Weights {
    passing: i64,
    warning: i64,
}

impl Weights {
    pub(super) fn from_row(row: &v1::ServiceRow) -> Self {
        Self {
            passing: row.weight_passing,
            warning: row.weight_warning,
        }
    }
}

/// A tagged address of a service.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ServiceAddress<'a> {
    address: &'a str,
    port: i32,
}

pub(super) fn tagged_addresses(row: &v1::ServiceRow) -> BTreeMap<&str, ServiceAddress<'_>> {
    let entries = row.tagged_addresses.iter();
    let converted = entries.map(|(tag, tagged)| {
        let v1::ServiceAddress { address, port } = tagged;
        (tag.as_str(), ServiceAddress { address, port: *port })
    });
    converted.collect()
}

/// A service instance in health responses and transaction results.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
#[expect(
    clippy::struct_field_names,
    reason = "the field names are defined by Consul's API"
)]
pub(crate) struct Service<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    kind: &'a str,
    #[serde(rename = "ID")]
    id: &'a str,
    service: &'a str,
    tags: Option<&'a [String]>,
    address: &'a str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    tagged_addresses: BTreeMap<&'a str, ServiceAddress<'a>>,
    meta: Option<&'a BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "is_zero")]
    port: i32,
    #[serde(skip_serializing_if = "Value::is_null")]
    ports: Value,
    #[serde(skip_serializing_if = "str::is_empty")]
    socket_path: &'a str,
    weights: Weights,
    enable_tag_override: bool,
    #[serde(skip_serializing_if = "Value::is_null")]
    locality: Value,
    #[serde(rename = "AI", skip_serializing_if = "Value::is_null")]
    ai: Value,
    proxy: Value,
    connect: Value,
    peer_name: &'a str,
    create_index: u64,
    modify_index: u64,
}

impl<'a> Service<'a> {
    /// Converts a row for list responses, which encode missing tags as `[]`.
    pub(crate) fn for_list(row: &'a v1::ServiceRow) -> Self {
        Self {
            tags: Some(&row.tags),
            ..Self::from_row(row)
        }
    }

    /// Converts a row for transaction results, which encode missing tags as `null`.
    pub(crate) fn from_row(row: &'a v1::ServiceRow) -> Self {
        Self {
            kind: &row.kind,
            id: &row.id,
            service: &row.service,
            tags: (!row.tags_null).then_some(&row.tags),
            address: &row.address,
            tagged_addresses: tagged_addresses(row),
            meta: (!row.meta_null).then_some(&row.meta),
            port: row.port,
            ports: parse_raw_json(&row.ports_json, || Value::Null),
            socket_path: &row.socket_path,
            weights: Weights::from_row(row),
            enable_tag_override: row.enable_tag_override,
            locality: parse_raw_json(&row.locality_json, || Value::Null),
            ai: parse_raw_json(&row.ai_json, || Value::Null),
            proxy: parse_raw_json(
                &row.proxy_json,
                || json!({"Mode": "", "MeshGateway": {}, "Expose": {}}),
            ),
            connect: parse_raw_json(&row.connect_json, || json!({})),
            peer_name: "",
            create_index: row.create_index,
            modify_index: row.modify_index,
        }
    }
}

/// A check in health responses and transaction results.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
#[expect(
    clippy::struct_field_names,
    reason = "the field names are defined by Consul's API"
)]
pub(crate) struct Check<'a> {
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
    kind: &'a str,
    interval: &'a str,
    timeout: &'a str,
    exposed_port: u32,
    definition: Value,
    create_index: u64,
    modify_index: u64,
}

impl<'a> Check<'a> {
    /// Converts a row for list responses, which encode missing service tags as `[]`.
    pub(crate) fn for_list(row: &'a v1::CheckRow) -> Self {
        Self {
            service_tags: Some(&row.service_tags),
            ..Self::from_row(row)
        }
    }

    /// Converts a row for transaction results, which encode missing service tags as `null`.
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
            service_tags: (row.service_tags_empty || !row.service_tags.is_empty())
                .then_some(&row.service_tags),
            kind: &row.r#type,
            interval: &row.interval,
            timeout: &row.timeout,
            exposed_port: row.exposed_port,
            definition: parse_raw_json(&row.definition_json, || json!({})),
            create_index: row.create_index,
            modify_index: row.modify_index,
        }
    }
}

/// A service instance in `/v1/catalog/service` responses.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CatalogService<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    node: &'a str,
    address: &'a str,
    datacenter: &'a str,
    tagged_addresses: Option<&'a BTreeMap<String, String>>,
    node_meta: Option<&'a BTreeMap<String, String>>,
    service_kind: &'a str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: &'a [String],
    service_address: &'a str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    service_tagged_addresses: BTreeMap<&'a str, ServiceAddress<'a>>,
    service_weights: Weights,
    service_meta: &'a BTreeMap<String, String>,
    service_port: i32,
    #[serde(skip_serializing_if = "Value::is_null")]
    service_ports: Value,
    service_socket_path: &'a str,
    service_enable_tag_override: bool,
    service_proxy: Value,
    service_connect: Value,
    service_locality: Value,
    create_index: u64,
    modify_index: u64,
}

impl<'a> CatalogService<'a> {
    pub(crate) fn from_rows(node: &'a v1::NodeRow, service: &'a v1::ServiceRow) -> Self {
        Self {
            id: &node.id,
            node: &node.node,
            address: &node.address,
            datacenter: &node.datacenter,
            tagged_addresses: (!node.tagged_addresses_null).then_some(&node.tagged_addresses),
            node_meta: (!node.meta_null).then_some(&node.meta),
            service_kind: &service.kind,
            service_id: &service.id,
            service_name: &service.service,
            service_tags: &service.tags,
            service_address: &service.address,
            service_tagged_addresses: tagged_addresses(service),
            service_weights: Weights::from_row(service),
            service_meta: &service.meta,
            service_port: service.port,
            service_ports: parse_raw_json(&service.ports_json, || Value::Null),
            service_socket_path: &service.socket_path,
            service_enable_tag_override: service.enable_tag_override,
            service_proxy: parse_raw_json(
                &service.proxy_json,
                || json!({"Mode": "", "MeshGateway": {}, "Expose": {}}),
            ),
            service_connect: parse_raw_json(&service.connect_json, || json!({})),
            service_locality: parse_raw_json(&service.locality_json, || Value::Null),
            create_index: service.create_index,
            modify_index: service.modify_index,
        }
    }
}

/// A service instance with its node and checks, in `/v1/health/service` responses.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ServiceHealth<'a> {
    pub(crate) node: Node<'a>,
    pub(crate) service: Service<'a>,
    pub(crate) checks: Vec<Check<'a>>,
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes the field by reference"
)]
fn is_zero(number: &i32) -> bool {
    *number == 0
}

/// Parses a field that is stored as raw JSON. Returns `default()` if it is empty or invalid.
pub(super) fn parse_raw_json(text: &str, default: impl FnOnce() -> Value) -> Value {
    if text.is_empty() {
        default()
    } else {
        serde_json::from_str(text).unwrap_or_else(|_| default())
    }
}
