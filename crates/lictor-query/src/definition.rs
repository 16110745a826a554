//! The definition of a prepared query, which is stored as JSON.

use std::collections::BTreeMap;

use lictor_proto::v1::PreparedQueryRow;
use serde::{Deserialize, Serialize};

/// A prepared query without its ID, name and session. Fields are in Consul's order; `None` means `null` or
/// absent.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Definition {
    /// The ACL token used to execute the query. If empty, the caller's token is used.
    pub token: String,
    /// How names are matched, if the query is a template.
    pub template: Template,
    /// The instances that the query selects.
    pub service: Service,
    /// Settings for lookups over DNS.
    #[serde(rename = "DNS")]
    pub dns: Dns,
}

/// The settings that make a prepared query a template.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Template {
    /// The template type, or empty if the query is not a template.
    pub r#type: String,
    /// A regular expression whose capture groups `${match(N)}` inserts.
    pub regexp: String,
    /// Whether tags that are empty after interpolation are dropped.
    pub remove_empty_tags: bool,
}

/// The criteria by which a prepared query selects service instances.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Service {
    /// The name of the service.
    pub service: String,
    /// Stored and returned, but not used.
    pub sameness_group: String,
    /// The datacenters in which to look if this one has no healthy instance.
    pub failover: Failover,
    /// Whether a check in the warning state excludes an instance.
    pub only_passing: bool,
    /// Checks whose status does not matter.
    #[serde(rename = "IgnoreCheckIDs")]
    pub ignore_check_ids: Option<Vec<String>>,
    /// The node whose instance comes first: a node name, `_agent` or `_ip`.
    pub near: String,
    /// Required tags. A tag with the prefix `!` must be absent.
    pub tags: Option<Vec<String>>,
    /// Required metadata of the node.
    pub node_meta: Option<BTreeMap<String, String>>,
    /// Required metadata of the instance.
    pub service_meta: Option<BTreeMap<String, String>>,
    /// Whether only instances in the service mesh match.
    pub connect: bool,
    /// Stored and returned, but not used.
    pub peer: String,
}

/// The places in which a query looks if the local datacenter has no healthy instance.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Failover {
    /// The number of nearest datacenters to try.
    pub nearest_n: i64,
    /// The datacenters to try.
    pub datacenters: Option<Vec<String>>,
    /// The datacenters and peers to try.
    pub targets: Option<Vec<Target>>,
}

/// A failover target.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Target {
    /// The name of a cluster peer.
    pub peer: String,
    /// The name of a datacenter.
    pub datacenter: String,
}

/// The DNS settings of a prepared query.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Dns {
    /// The TTL of the records in Go's duration syntax, or empty to use `dns_config.service_ttl`.
    #[serde(rename = "TTL")]
    pub ttl: String,
}

impl Service {
    /// Decodes the criteria that another datacenter has sent for a failover. Returns `None` if the JSON is invalid.
    pub fn from_json(json: &str) -> Option<Self> {
        serde_json::from_str(json).ok()
    }
}

impl Definition {
    /// Decodes the definition of a stored query. Invalid JSON, which Lictor never writes, yields the empty
    /// definition.
    pub fn from_row(row: &PreparedQueryRow) -> Self {
        serde_json::from_str(&row.definition_json).unwrap_or_default()
    }

    /// Returns whether the query matches every name that starts with its own.
    pub fn is_template(&self) -> bool {
        !self.template.r#type.is_empty()
    }
}
