//! The catalog fields that filter expressions can select. They follow the "Filtering" table in Consul's
//! documentation of each list endpoint.

use std::sync::Arc;

use lictor_proto::v1::{CheckRow, NodeRow, ServiceAddress, ServiceRow};

use crate::{Field, FieldType, Row, Value};

/// Fields of a node in `/v1/catalog/nodes`.
pub const NODE: &[Field] = &[
    Field::new("ID", FieldType::Text),
    Field::new("Node", FieldType::Text),
    Field::new("Address", FieldType::Text),
    Field::new("Datacenter", FieldType::Text),
    Field::new("TaggedAddresses", FieldType::Map),
    Field::new("Meta", FieldType::Map),
    Field::new("PeerName", FieldType::Text),
];

/// Fields of a check in `/v1/health` and `/v1/agent/checks`.
pub const CHECK: &[Field] = &[
    Field::new("Node", FieldType::Text),
    Field::new("CheckID", FieldType::Text),
    Field::new("Name", FieldType::Text),
    Field::new("Status", FieldType::Text),
    Field::new("Notes", FieldType::Text),
    Field::new("Output", FieldType::Text),
    Field::new("ServiceID", FieldType::Text),
    Field::new("ServiceName", FieldType::Text),
    Field::new("ServiceTags", FieldType::List),
    Field::new("Type", FieldType::Text),
    Field::new("Interval", FieldType::Text),
    Field::new("Timeout", FieldType::Text),
    Field::new("ExposedPort", FieldType::Number),
    Field::new("PeerName", FieldType::Text),
];

/// Fields of a service in `/v1/agent/services` and `/v1/catalog/node`.
pub const SERVICE: &[Field] = &[
    Field::new("Kind", FieldType::Text),
    Field::new("ID", FieldType::Text),
    Field::new("Service", FieldType::Text),
    Field::new("Tags", FieldType::List),
    Field::new("Address", FieldType::Text),
    Field::new("TaggedAddresses", FieldType::RowMap(ADDRESS)),
    Field::new("Meta", FieldType::Map),
    Field::new("Port", FieldType::Number),
    Field::new("SocketPath", FieldType::Text),
    Field::new("Weights", FieldType::Row(WEIGHTS)),
    Field::new("EnableTagOverride", FieldType::Bool),
    Field::new("Proxy", FieldType::Row(PROXY)),
    Field::new("Connect", FieldType::Row(CONNECT)),
    Field::new("PeerName", FieldType::Text),
];

/// Fields of a service instance in `/v1/catalog/service` and `/v1/catalog/services`.
pub const CATALOG_SERVICE: &[Field] = &[
    Field::new("ID", FieldType::Text),
    Field::new("Node", FieldType::Text),
    Field::new("Address", FieldType::Text),
    Field::new("Datacenter", FieldType::Text),
    Field::new("TaggedAddresses", FieldType::Map),
    Field::new("NodeMeta", FieldType::Map),
    Field::new("ServiceKind", FieldType::Text),
    Field::new("ServiceID", FieldType::Text),
    Field::new("ServiceName", FieldType::Text),
    Field::new("ServiceTags", FieldType::List),
    Field::new("ServiceAddress", FieldType::Text),
    Field::new("ServiceTaggedAddresses", FieldType::RowMap(ADDRESS)),
    Field::new("ServiceWeights", FieldType::Row(WEIGHTS)),
    Field::new("ServiceMeta", FieldType::Map),
    Field::new("ServicePort", FieldType::Number),
    Field::new("ServiceSocketPath", FieldType::Text),
    Field::new("ServiceEnableTagOverride", FieldType::Bool),
    Field::new("ServiceProxy", FieldType::Row(PROXY)),
    Field::new("ServiceConnect", FieldType::Row(CONNECT)),
];

/// Fields of a service instance with its checks in `/v1/health/service`.
pub const SERVICE_HEALTH: &[Field] = &[
    Field::new("Node", FieldType::Row(NODE)),
    Field::new("Service", FieldType::Row(SERVICE)),
    Field::new("Checks", FieldType::Rows(CHECK)),
];

const ADDRESS: &[Field] = &[
    Field::new("Address", FieldType::Text),
    Field::new("Port", FieldType::Number),
];
const WEIGHTS: &[Field] = &[
    Field::new("Passing", FieldType::Number),
    Field::new("Warning", FieldType::Number),
];
const CONNECT: &[Field] = &[Field::new("Native", FieldType::Bool)];
const PROXY: &[Field] = &[
    Field::new("DestinationServiceName", FieldType::Text),
    Field::new("DestinationServiceID", FieldType::Text),
    Field::new("LocalServiceAddress", FieldType::Text),
    Field::new("LocalServicePort", FieldType::Number),
    Field::new("LocalServiceSocketPath", FieldType::Text),
    Field::new("Mode", FieldType::Text),
    Field::new("Upstreams", FieldType::Rows(UPSTREAM)),
    Field::new("MeshGateway", FieldType::Row(MESH_GATEWAY)),
    Field::new("TransparentProxy", FieldType::Row(TRANSPARENT_PROXY)),
];
const UPSTREAM: &[Field] = &[
    Field::new("DestinationType", FieldType::Text),
    Field::new("DestinationNamespace", FieldType::Text),
    Field::new("DestinationPartition", FieldType::Text),
    Field::new("DestinationPeer", FieldType::Text),
    Field::new("DestinationName", FieldType::Text),
    Field::new("Datacenter", FieldType::Text),
    Field::new("LocalBindAddress", FieldType::Text),
    Field::new("LocalBindPort", FieldType::Number),
    Field::new("LocalBindSocketPath", FieldType::Text),
    Field::new("LocalBindSocketMode", FieldType::Text),
    Field::new("MeshGateway", FieldType::Row(MESH_GATEWAY)),
];
const MESH_GATEWAY: &[Field] = &[Field::new("Mode", FieldType::Text)];
const TRANSPARENT_PROXY: &[Field] = &[
    Field::new("OutboundListenerPort", FieldType::Number),
    Field::new("DialedDirectly", FieldType::Bool),
];

/// A service instance with its node.
pub struct CatalogService<'a> {
    /// The node that the instance runs on.
    pub node: &'a NodeRow,
    /// The service instance.
    pub service: &'a ServiceRow,
}

/// A service instance with its node and checks.
pub struct ServiceHealth<'a> {
    /// The node that the instance runs on.
    pub node: &'a NodeRow,
    /// The service instance.
    pub service: &'a ServiceRow,
    /// The checks of the instance and of its node.
    pub checks: &'a [Arc<CheckRow>],
}

impl Row for NodeRow {
    fn field(&self, name: &str) -> Option<Value<'_>> {
        Some(match name {
            "ID" => Value::Text(&self.id),
            "Node" => Value::Text(&self.node),
            "Address" => Value::Text(&self.address),
            "Datacenter" => Value::Text(&self.datacenter),
            "TaggedAddresses" => Value::Map(&self.tagged_addresses),
            "Meta" => Value::Map(&self.meta),
            "PeerName" => Value::Text(""),
            _ => return None,
        })
    }
}

impl Row for CheckRow {
    fn field(&self, name: &str) -> Option<Value<'_>> {
        Some(match name {
            "Node" => Value::Text(&self.node),
            "CheckID" => Value::Text(&self.check_id),
            "Name" => Value::Text(&self.name),
            "Status" => Value::Text(&self.status),
            "Notes" => Value::Text(&self.notes),
            "Output" => Value::Text(&self.output),
            "ServiceID" => Value::Text(&self.service_id),
            "ServiceName" => Value::Text(&self.service_name),
            "ServiceTags" => Value::List(&self.service_tags),
            "Type" => Value::Text(&self.r#type),
            "Interval" => Value::Text(&self.interval),
            "Timeout" => Value::Text(&self.timeout),
            "ExposedPort" => Value::Number(self.exposed_port.into()),
            "PeerName" => Value::Text(""),
            _ => return None,
        })
    }
}

impl Row for ServiceAddress {
    fn field(&self, name: &str) -> Option<Value<'_>> {
        match name {
            "Address" => Some(Value::Text(&self.address)),
            "Port" => Some(Value::Number(self.port.into())),
            _ => None,
        }
    }
}

impl Row for ServiceRow {
    fn field(&self, name: &str) -> Option<Value<'_>> {
        Some(match name {
            "Kind" => Value::Text(&self.kind),
            "ID" => Value::Text(&self.id),
            "Service" => Value::Text(&self.service),
            "Tags" => Value::List(&self.tags),
            "Address" => Value::Text(&self.address),
            "TaggedAddresses" => {
                let entries = self.tagged_addresses.iter();
                Value::RowMap(
                    entries
                        .map(|(tag, address)| (tag.as_str(), address as &dyn Row))
                        .collect(),
                )
            }
            "Meta" => Value::Map(&self.meta),
            "Port" => Value::Number(self.port.into()),
            "SocketPath" => Value::Text(&self.socket_path),
            "EnableTagOverride" => Value::Bool(self.enable_tag_override),
            "Proxy" => Value::Json(&self.proxy_json),
            "Connect" => Value::Json(&self.connect_json),
            // A selector such as `Weights.Passing` looks `Passing` up in the value returned here. The weights
            // have no struct of their own, so return the service itself.
            "Weights" => Value::Row(self),
            "Passing" => Value::Number(self.weight_passing),
            "Warning" => Value::Number(self.weight_warning),
            "PeerName" => Value::Text(""),
            _ => return None,
        })
    }
}

impl Row for CatalogService<'_> {
    fn field(&self, name: &str) -> Option<Value<'_>> {
        match name {
            "NodeMeta" => self.node.field("Meta"),
            "ServiceName" => self.service.field("Service"),
            _ => match name.strip_prefix("Service") {
                Some(service_field) => self.service.field(service_field),
                None => self.node.field(name),
            },
        }
    }
}

impl Row for ServiceHealth<'_> {
    fn field(&self, name: &str) -> Option<Value<'_>> {
        match name {
            "Node" => Some(Value::Row(self.node)),
            "Service" => Some(Value::Row(self.service)),
            "Checks" => Some(Value::Rows(
                self.checks.iter().map(|check| &**check as &dyn Row).collect(),
            )),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asserts that `row` provides every declared field with a value of the declared type.
    fn assert_has_fields(row: &dyn Row, fields: &[Field]) {
        for field in fields {
            let value = row
                .field(field.name)
                .unwrap_or_else(|| panic!("{} is missing", field.name));
            match (field.kind, value) {
                (FieldType::Row(fields), Value::Row(row)) => assert_has_fields(row, fields),
                (FieldType::Rows(fields), Value::Rows(rows)) => {
                    for row in rows {
                        assert_has_fields(row, fields);
                    }
                }
                (FieldType::RowMap(fields), Value::RowMap(rows)) => {
                    for (_, row) in rows {
                        assert_has_fields(row, fields);
                    }
                }
                (FieldType::Text, Value::Text(_))
                | (FieldType::Row(_), Value::Json(_))
                | (FieldType::Number, Value::Number(_))
                | (FieldType::Bool, Value::Bool(_))
                | (FieldType::List, Value::List(_))
                | (FieldType::Map, Value::Map(_)) => {}
                _ => panic!("{} has the wrong type", field.name),
            }
        }
    }

    #[test]
    fn rows_provide_all_declared_fields() {
        let address = ServiceAddress {
            address: "192.0.2.1".into(),
            port: 80,
        };
        let tagged_addresses = [("lan".to_owned(), address)].into();
        let (node, check) = (NodeRow::default(), Arc::<CheckRow>::default());
        let service = ServiceRow {
            tagged_addresses,
            ..ServiceRow::default()
        };

        assert_has_fields(&node, NODE);
        assert_has_fields(&*check, CHECK);
        assert_has_fields(&service, SERVICE);
        assert_has_fields(
            &CatalogService {
                node: &node,
                service: &service,
            },
            CATALOG_SERVICE,
        );
        assert_has_fields(
            &ServiceHealth {
                node: &node,
                service: &service,
                checks: &[Arc::clone(&check)],
            },
            SERVICE_HEALTH,
        );
    }
}
