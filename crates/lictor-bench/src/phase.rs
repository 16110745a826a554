//! The groups in which the scenarios run.

use std::time::Duration;

/// A group of scenarios that share servers and data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Scenarios on 10,000 keys. One server of each product keeps running. They are measured alternately,
    /// scenario by scenario.
    Small,
    /// Scenarios on 100,000 keys under 1,000 prefixes. One Lictor and one Consul server keep running and are
    /// measured alternately.
    Tree,
    /// Like [`Self::Small`], with all requests sent to a client agent of each server.
    ClientAgent,
    /// Three servers and a client agent in network namespaces, 80 ms apart. Each measurement round starts new processes.
    RoundTrips,
    /// Like [`Self::RoundTrips`], with round trips of 1 ms and fsyncs that take 2 ms longer.
    Lan,
    /// Scenarios with 10,000 open blocking queries (watchers). Each measurement round starts new servers.
    Watch,
    /// Scenarios on one million keys. Each measurement round starts new servers.
    Million,
    /// Scenarios that destroy a session with very many locks. Each measurement round starts new servers.
    SessionDestroy,
    /// Scenarios that start a server with no data. Each measurement round starts new servers.
    Startup,
    /// Scenarios on 10,000 services with 20,000 health checks. Each measurement round starts new servers.
    Services,
    /// Scenarios on one server with ten client agents, and lists of 1,000 elements. Each measurement round starts new
    /// processes.
    ListWatchers,
    /// Scenarios with many nodes, connections or client agents. Each starts its own servers.
    Fleet,
    /// Scenarios on 10,000 keys, 10,000 ACL tokens and 1,000 policies. The servers, including a control
    /// without ACLs, keep running and are measured alternately.
    Acl,
    /// DNS scenarios on a service with three instances. Each product's server and client agent keep running and
    /// are measured alternately.
    Dns,
    /// Two Lictor servers with 10,000 keys, one with history and one without, that are measured alternately.
    History,
    /// Scenarios on gigabytes of 16 KiB values. Each server is loaded once.
    Values,
    /// Scenarios on a three-server cluster with 10,000 keys. Each measurement round starts a new cluster.
    Cluster,
    /// Faults of the leader of three servers. Each scenario starts a new cluster, and repeats its fault.
    Failover,
    /// Faults of one of three servers while 64 clients write elsewhere. Each scenario starts a new cluster.
    SingleFaults,
    /// Two datacenters of one server each, on loopback. Those of each product keep running and are measured alternately.
    Datacenters,
    /// Two datacenters in network namespaces, with a round trip of 80 ms between them. Each scenario starts new servers.
    WanLink,
    /// A primary and a secondary datacenter, as far apart as in [`Self::WanLink`]. Each measurement round starts new servers.
    AclReplication,
    /// A three-server cluster with one large key. Each measurement round starts a new cluster.
    Disk,
    /// Scenarios on a three-server cluster with one million keys. Each measurement round starts a new
    /// cluster.
    ClusterMillion,
    /// Scenarios on ten million keys, for Lictor only. Each measurement round starts a new server.
    Large,
    /// A three-server cluster with ten million keys, on Lictor only.
    ClusterLarge,
}

impl Phase {
    /// Returns the default number of rounds. Slow phases have one, which limits the duration of a full run.
    pub(crate) fn rounds(self) -> usize {
        match self {
            Self::Small
            | Self::Tree
            | Self::ClientAgent
            | Self::Lan
            | Self::Million
            | Self::Startup
            | Self::Acl
            | Self::Dns
            | Self::History
            | Self::Values
            | Self::Datacenters
            | Self::Cluster => 3,
            Self::Watch
            | Self::RoundTrips
            | Self::SessionDestroy
            | Self::Services
            | Self::ListWatchers
            | Self::Fleet
            | Self::Failover
            | Self::SingleFaults
            | Self::WanLink
            | Self::AclReplication
            | Self::Disk
            | Self::ClusterMillion
            | Self::Large
            | Self::ClusterLarge => 1,
        }
    }

    /// Returns the default duration of a measurement. Phases with few operations per second need a longer one.
    pub(crate) fn window(self) -> Duration {
        match self {
            Self::ListWatchers | Self::Fleet => Duration::from_secs(8),
            _ => Duration::from_secs(2),
        }
    }
}
