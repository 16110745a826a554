//! Handler for `GET /v1/operator/usage`, which counts the nodes and services in the catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lictor_node::{ReadMeta, Topic};
use lictor_state::{State, WatchScope};
use serde::Serialize;

use crate::request::acl::{Access, Resource};
use crate::request::context::RequestContext;
use crate::request::read_options::ReadOptions;
use crate::response::error::ApiError;
use crate::response::reply::Reply;
use crate::routes::blocking_query::{self, View};
use crate::routes::query_meta::QueryMeta;

/// The service mesh categories in the report: the proxy and gateway kinds, and Connect-native instances.
const MESH_KINDS: [&str; 6] = [
    "api-gateway",
    NATIVE,
    "connect-proxy",
    "ingress-gateway",
    "mesh-gateway",
    "terminating-gateway",
];
const NATIVE: &str = "connect-native";
/// Name of the service under which servers are registered.
const SERVER_SERVICE_NAME: &str = "consul";

/// The usage counts of one datacenter, with fields in Consul's order.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Usage {
    services: usize,
    service_instances: usize,
    connect_service_instances: BTreeMap<&'static str, usize>,
    billable_service_instances: usize,
    nodes: usize,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct UsageResponse<'a> {
    usage: BTreeMap<&'a str, Usage>,
    #[serde(flatten)]
    read: QueryMeta,
}

/// Handles `GET /v1/operator/usage`. Counts only one datacenter, so `?global` has no effect.
pub(crate) async fn usage(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.reject_enterprise_params()?;
    let options = ctx.read_options()?;
    ctx.authorize(Resource::Operator, Access::Read)?;
    let view = UsageView {
        datacenter: &ctx.api.node.identity().datacenter,
        options,
    };
    let topics = [
        Topic::Row(WatchScope::Nodes, b""),
        Topic::Row(WatchScope::Services, b""),
    ];
    let reply = blocking_query::read(&ctx, options, &topics, &view).await?;
    Ok(reply.with_effective_consistency(options.effective_consistency()))
}

struct UsageView<'a> {
    datacenter: &'a str,
    options: ReadOptions,
}

impl View for UsageView<'_> {
    fn index(&self, state: &State) -> u64 {
        let areas = [WatchScope::Nodes, WatchScope::Services].map(|area| state.scope_index(area).0);
        areas.into_iter().max().unwrap_or_default()
    }

    fn render(&self, state: &Arc<State>) -> Reply {
        let read = ReadMeta {
            known_leader: true,
            last_contact_ms: 0,
        };
        self.response(state, read)
    }

    fn render_for(&self, state: &State, read: ReadMeta) -> Option<Reply> {
        Some(self.response(state, read))
    }
}

impl UsageView<'_> {
    fn response(&self, state: &State, read: ReadMeta) -> Reply {
        Reply::json(&UsageResponse {
            usage: [(self.datacenter, count(state))].into(),
            read: QueryMeta::new(self.index(state).max(1), self.options, read),
        })
    }
}

fn count(state: &State) -> Usage {
    let mut usage = Usage {
        nodes: state.nodes().count(),
        connect_service_instances: MESH_KINDS.map(|kind| (kind, 0)).into(),
        ..Usage::default()
    };
    let mut names = BTreeSet::new();
    for service in state.services() {
        names.insert(service.service.as_str());
        usage.service_instances += 1;
        let mesh = &mut usage.connect_service_instances;
        if let Some(count) = mesh.get_mut(service.kind.as_str()) {
            *count += 1;
        }
        if is_native(&service.connect_json)
            && let Some(count) = mesh.get_mut(NATIVE)
        {
            *count += 1;
        }
        if service.kind.is_empty() && service.service != SERVER_SERVICE_NAME {
            usage.billable_service_instances += 1;
        }
    }
    usage.services = names.len();
    usage
}

fn is_native(connect_json: &str) -> bool {
    #[derive(serde::Deserialize)]
    struct Connect {
        #[serde(rename = "Native", default)]
        native: bool,
    }
    // The JSON is stored as the client sent it and may have any shape.
    serde_json::from_str::<Connect>(connect_json).is_ok_and(|connect| connect.native)
}

#[cfg(test)]
mod tests {
    use lictor_proto::{Command, LogIndex, Term, v1};
    use lictor_state::Effects;

    use super::*;

    /// The expected counts are those that Consul reports for the same registrations.
    #[test]
    fn services_are_counted_by_name_and_by_kind() {
        let mut state = State::default();
        let service = |id: &str, name: &str, kind: &str, connect: &str| v1::ServiceRow {
            node: "n".into(),
            id: id.into(),
            service: name.into(),
            kind: kind.into(),
            connect_json: connect.into(),
            ..v1::ServiceRow::default()
        };
        let services = [
            service("consul", "consul", "", ""),
            service("redis1", "redis", "", ""),
            service("redis2", "redis", "", ""),
            service("proxy1", "proxy", "connect-proxy", ""),
            service("web-native", "web", "", r#"{"Native":true}"#),
        ];
        for (service, at) in services.into_iter().zip(1..) {
            let command = Command::Register(Box::new(v1::Register {
                node: Some(v1::NodeRow {
                    node: "n".into(),
                    address: "192.0.2.1".into(),
                    ..v1::NodeRow::default()
                }),
                service: Some(service),
                ..v1::Register::default()
            }));
            state.apply(LogIndex(at), Term(1), &command, &mut Effects::default());
        }

        let usage = count(&state);

        assert_eq!((usage.nodes, usage.services, usage.service_instances), (1, 4, 5));
        assert_eq!(usage.billable_service_instances, 4 - 1);
        let mesh: Vec<_> = usage.connect_service_instances.values().copied().collect();
        assert_eq!(mesh, [0, 1, 1, 0, 0, 0]);
    }
}
