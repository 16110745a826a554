//! Collects the security settings of all members, through any one server.
//!
//! Each member enforces its own configuration, so one that differs can open the whole cluster. Client agents send
//! their settings with each heartbeat, and a server asks the other servers when it needs theirs.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use lictor_proto::RaftId;
use lictor_proto::v1::{
    AgentSettings, MemberSettings, MemberSettingsReply, MemberSettingsRequest, ServerRow,
};
use prost::Message as _;

use crate::federation::Federation;
use crate::published_state::Replica;
use crate::transport::{Transport, rpc_kind};

/// Timeout for the request to one server.
const RPC_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which a server with ACLs disabled checks whether other servers have them enabled.
const ACL_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Delay before the first such check, and after one that no server responded to.
const ACL_CHECK_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The security settings of one member.
#[derive(Debug, Clone)]
pub struct MemberReport {
    /// The node name.
    pub node: String,
    /// Whether the member is a server and not a client agent.
    pub is_server: bool,
    /// `None` if the member is unreachable.
    pub settings: Option<MemberSettings>,
}

/// Knows the settings of this server's client agents, and fetches those of the other members.
#[derive(Debug)]
pub(crate) struct SettingsCollector {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    federation: Arc<Federation>,
}

impl SettingsCollector {
    pub(crate) fn new(
        replica: &Arc<Replica>,
        transport: &Arc<Transport>,
        federation: &Arc<Federation>,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            federation: Arc::clone(federation),
        })
    }

    /// Handles [`rpc_kind::MEMBER_SETTINGS`].
    pub(crate) fn handle_request(&self, request: MemberSettingsRequest) -> Bytes {
        self.local_reply(request).encode_to_vec().into()
    }

    /// Returns the settings of all servers, followed by those of the client agents named in `agents`.
    pub(crate) async fn collect(&self, agents: Vec<String>) -> Vec<MemberReport> {
        let request = MemberSettingsRequest {
            include_agents: !agents.is_empty(),
        };
        let membership = self.replica.membership();
        let replies = join_all(membership.servers().map(|server| self.fetch(server, request))).await;
        let (mut reports, mut known) = (Vec::new(), BTreeMap::new());
        for (server, reply) in membership.servers().zip(replies) {
            let reply = reply.unwrap_or_default();
            known.extend(reply.agents.into_iter().map(|agent| (agent.node, agent.settings)));
            reports.push(MemberReport {
                node: server.name.clone(),
                is_server: true,
                settings: reply.server,
            });
        }
        reports.sort_by(|a, b| a.node.cmp(&b.node));
        reports.extend(agents.into_iter().map(|node| MemberReport {
            settings: known.remove(&node).flatten(),
            node,
            is_server: false,
        }));
        reports
    }

    async fn fetch(&self, server: &ServerRow, request: MemberSettingsRequest) -> Option<MemberSettingsReply> {
        let id = RaftId(server.raft_id);
        if id == self.replica.me {
            return Some(self.local_reply(request));
        }
        let (body, deadline) = (request.encode_to_vec().into(), Instant::now() + RPC_TIMEOUT);
        let response = self
            .transport
            .peers()?
            .call(id, rpc_kind::MEMBER_SETTINGS, body, deadline);
        MemberSettingsReply::decode(response.await.ok()?).ok()
    }

    fn local_reply(&self, request: MemberSettingsRequest) -> MemberSettingsReply {
        let agents = request
            .include_agents
            .then(|| self.replica.connected_agents.settings());
        let requested = agents
            .into_iter()
            .flatten()
            .map(|(node, settings)| AgentSettings {
                node,
                settings: Some(settings),
            });
        MemberSettingsReply {
            server: self.replica.settings.get().map(|settings| MemberSettings {
                datacenters: self.federation.contacts(),
                wan_join_failures: self.federation.join_failures(),
                acl_primary: self.replica.acl_primary.get().cloned().unwrap_or_default(),
                ..settings
            }),
            agents: requested.collect(),
        }
    }
}

/// Logs an error at intervals while this server has ACLs disabled and another server has them enabled, or once
/// if only the data shows that they were enabled. Returns if this server has them enabled, or when the node is
/// dropped.
pub(crate) async fn run_acl_mismatch_checks(collector: Weak<SettingsCollector>) {
    let (mut delay, mut has_logged) = (ACL_CHECK_RETRY_DELAY, false);
    loop {
        tokio::time::sleep(delay).await;
        let Some(collector) = collector.upgrade() else {
            return;
        };
        match collector.replica.settings.get() {
            Some(own) if own.acl_enabled => return,
            Some(_) => {}
            None => continue,
        }
        let reports = collector.collect(Vec::new()).await;
        let responded = reports
            .iter()
            .filter_map(|report| Some((&*report.node, report.settings.as_ref()?)));
        let has_peer_responded = responded.clone().count() > 1;
        delay = if has_peer_responded {
            ACL_CHECK_INTERVAL
        } else {
            ACL_CHECK_RETRY_DELAY
        };
        let enabled = responded.filter(|(_, settings)| settings.acl_enabled);
        let enabled: Vec<_> = enabled.map(|(node, _)| node).collect();
        if !enabled.is_empty() {
            tracing::error!(
                enabled_on = enabled.join(", "),
                "ACLs are disabled on this server but enabled on others, so its API gives every caller full \
                 access; add the cluster's acl block to its configuration and restart it"
            );
        } else if !has_logged && collector.replica.view().acl_bootstrap_index() != 0 {
            has_logged = true;
            tracing::error!(
                "ACLs are disabled on this server but were enabled in this cluster before, so its API gives \
                 every caller full access; unless that is intended, restore the acl block and restart it"
            );
        }
    }
}
