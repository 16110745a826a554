//! The parts of a query that concern other datacenters: the order of a failover, and WAN addresses.

use std::borrow::Cow;
use std::sync::Arc;

use lictor_proto::v1::dns_lookup::Subject;
use lictor_proto::v1::{CheckRow, DnsLookup, DnsLookupReply, NodeRow, ServiceRow};

use crate::definition::{Failover, Service};
use crate::instances::Instance;

/// The keys in `TaggedAddresses` that can hold a WAN address, in the order of preference.
const WAN_TAGS: [&str; 3] = ["wan", "wan_ipv4", "wan_ipv6"];

/// An instance from another datacenter, with its node and checks.
type Rows = (Arc<NodeRow>, Arc<ServiceRow>, Vec<CheckRow>);

/// The result of [`fail_over`].
#[derive(Debug, Default)]
pub struct FailoverResult {
    /// The last datacenter that has responded, if any.
    pub datacenter: Option<String>,
    /// The number of datacenters that were tried, including those that failed.
    pub attempts: u32,
    rows: Vec<Rows>,
}

impl FailoverResult {
    /// Returns the instances of [`Self::datacenter`].
    pub fn instances(&self) -> impl Iterator<Item = Instance<'_>> {
        self.rows.iter().map(|(node, service, checks)| Instance {
            node,
            service,
            checks: checks.iter().collect(),
        })
    }
}

/// Executes `query` in its failover datacenters, one after the other, until one has an instance. A datacenter that returns an
/// error is skipped.
///
/// `others` has the names of the other datacenters, nearest first, and `ask` sends a lookup to the datacenter at the given
/// position in `others`. `lookup` supplies the token and the consistency mode.
pub async fn fail_over<F: Future<Output = Result<DnsLookupReply, String>>>(
    query: &Service,
    mut lookup: DnsLookup,
    others: &[&str],
    ask: impl Fn(usize, DnsLookup) -> F,
) -> FailoverResult {
    let mut result = FailoverResult::default();
    lookup.subject = serde_json::to_string(query).ok().map(Subject::ServiceQuery);
    for at in query.failover.order(others) {
        result.attempts += 1;
        let Some(reply) = ask(at, lookup.clone()).await.ok().filter(|reply| reply.succeeded) else {
            continue;
        };
        let rows = (reply.instances.into_iter()).filter_map(|instance| {
            Some((
                Arc::new(instance.node?),
                Arc::new(instance.service?),
                instance.checks,
            ))
        });
        (result.datacenter, result.rows) = (Some(others[at].to_owned()), rows.collect());
        if !result.rows.is_empty() {
            break;
        }
    }
    result
}

impl Failover {
    /// Returns the datacenters to try, in order, as positions in `others`. That list has the names of the other datacenters,
    /// nearest first. Unknown names and cluster peers are skipped, and no datacenter appears twice.
    fn order(&self, others: &[&str]) -> Vec<usize> {
        let nearest = 0..usize::try_from(self.nearest_n).unwrap_or(0).min(others.len());
        let targets = self
            .targets
            .iter()
            .flatten()
            .filter(|target| target.peer.is_empty());
        let names = (self.datacenters.iter().flatten()).chain(targets.map(|target| &target.datacenter));
        let named = names.filter_map(|name| others.iter().position(|other| other == name));
        let mut order = Vec::new();
        for at in nearest.chain(named) {
            if !order.contains(&at) {
                order.push(at);
            }
        }
        order
    }
}

/// Returns `node`, with its tagged WAN address as its address if `is_translated` and it has one.
pub fn node_for_wan(node: &NodeRow, is_translated: bool) -> Cow<'_, NodeRow> {
    let tags = WAN_TAGS.iter().filter(|_| is_translated);
    match tags
        .filter_map(|tag| node.tagged_addresses.get(*tag))
        .find(|address| !address.is_empty())
    {
        Some(address) => Cow::Owned(NodeRow {
            address: address.clone(),
            ..node.clone()
        }),
        None => Cow::Borrowed(node),
    }
}

/// Returns `service`, with its tagged WAN address and port as its own if `is_translated` and it has them.
pub fn service_for_wan(service: &ServiceRow, is_translated: bool) -> Cow<'_, ServiceRow> {
    let mut tags = WAN_TAGS.iter().filter(|_| is_translated);
    let Some(tagged) = tags.find_map(|tag| service.tagged_addresses.get(*tag)) else {
        return Cow::Borrowed(service);
    };
    let mut service = service.clone();
    if !tagged.address.is_empty() {
        service.address.clone_from(&tagged.address);
    }
    if tagged.port != 0 {
        service.port = tagged.port;
    }
    Cow::Owned(service)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definition::Target;

    #[test]
    fn failover_tries_the_nearest_and_then_the_named_datacenters_once_each() {
        let failover = Failover {
            nearest_n: 2,
            datacenters: Some(["unknown", "d", "a", "own", "c"].map(str::to_owned).to_vec()),
            targets: None,
        };
        assert_eq!(failover.order(&["a", "b", "c", "d"]), [0, 1, 3, 2]);
        assert_eq!(failover.order(&["b"]), [0]);
    }

    #[test]
    fn failover_skips_cluster_peers_and_a_negative_count() {
        let target = |peer: &str, datacenter: &str| Target {
            peer: peer.to_owned(),
            datacenter: datacenter.to_owned(),
        };
        let failover = Failover {
            nearest_n: -1,
            datacenters: None,
            targets: Some(vec![target("p", "a"), target("", "b")]),
        };
        assert_eq!(failover.order(&["a", "b"]), [1]);
    }
}
