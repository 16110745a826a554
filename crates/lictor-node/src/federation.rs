//! Runs the discovery of other datacenters, and publishes the server of each to which requests are forwarded.
//!
//! [`WanDiscovery`] makes the decisions. Its state is behind a mutex, which the task of [`run_federation`] and the RPC handlers
//! take briefly. Requests read only [`RemoteDatacenter`], and take the mutex only just after a membership change.

pub(crate) mod greetings;
pub(crate) mod operator;
pub(crate) mod remote_datacenter;

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use lictor_core::{
    ClusterMembership, FEDERATION_CLUSTER_VERSION, OTHER_CLUSTER_MESSAGE, UNREACHABLE_AFTER, WAN_TICK,
    WanContext, WanDiscovery, WanEffect, WanSettings,
};
use lictor_peer::{Peers, RemotePeer, WanConnection};
use lictor_proto::RaftId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::remote_datacenter::RemoteDatacenter;
use crate::membership::Members;
use crate::membership::join_addresses::JoinAddresses;
use crate::published_state::Replica;
use crate::transport::Transport;

/// The interval between lookups of `retry_join_wan` while no other datacenter is known, and once one is.
const RESOLVE_INTERVALS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15));
/// A server counts as having no leader after this time without contact, so that other datacenters prefer another server.
const LEADER_SILENCE_MAX: Duration = Duration::from_secs(2);

/// The settings with which a server takes part in a federation.
#[derive(Debug, Clone)]
pub struct FederationOptions {
    /// The address that other datacenters dial, as `host:port`.
    pub address: String,
    /// The interval between attempts at a configured address. `None` backs off from 1 to 5 seconds.
    pub retry_interval: Option<Duration>,
    /// The number of failed attempts after which a configured address is given up. `None` means never.
    pub attempts_max: Option<u32>,
}

/// The reason why this server does not connect with a server of another datacenter.
#[derive(Debug, thiserror::Error)]
pub enum FederationRefused {
    /// The server has `ports.serf_wan = -1`, or no peer transport.
    #[error("WAN Federation is disabled")]
    Disabled,
    /// The cluster of this datacenter has not reached the cluster version that federation needs.
    #[error(
        "datacenter {0} cannot federate until all of its servers run Lictor 0.2 or later and its cluster version has risen; \
         see `lictor operator version`"
    )]
    ClusterVersion(String),
    /// The server has not loaded or received the state of its cluster.
    #[error("the server of datacenter {0} is still starting")]
    Starting(String),
    /// The other cluster was created by `lictor recover` from a clone of a data directory, and the original cluster is still
    /// running.
    #[error(
        "{OTHER_CLUSTER_MESSAGE} {0}, and is still running; a cluster that was recovered from it \
         replaces it only once it is unreachable or has no leader"
    )]
    PredecessorIsRunning(String),
    /// The other cluster cannot be recorded under its name.
    #[error(transparent)]
    Datacenter(#[from] lictor_core::DatacenterRefused),
}

/// This server's part in a federation.
#[derive(Debug)]
pub struct Federation {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    members: Arc<Members>,
    /// Unset on a client agent, and if federation is disabled.
    discovery: OnceLock<Mutex<WanDiscovery>>,
    address: OnceLock<String>,
    published: ArcSwap<Published>,
    /// The connections for greetings and lookups, by address.
    connections: Mutex<HashMap<String, Arc<WanConnection>>>,
    /// Whether the latest lookup of `retry_join_wan` has found no address.
    has_unresolved_seeds: AtomicBool,
    /// Notified after each step of the discovery, for the tasks that wait until a datacenter has been stored.
    stepped: Notify,
}

/// The other datacenters that still have servers, and the membership from which they were read.
#[derive(Debug, Default)]
struct Published {
    membership: Arc<ClusterMembership>,
    datacenters: BTreeMap<String, Arc<RemoteDatacenter>>,
}

impl Federation {
    pub(crate) fn new(
        replica: &Arc<Replica>,
        transport: &Arc<Transport>,
        members: &Arc<Members>,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            members: Arc::clone(members),
            discovery: OnceLock::new(),
            address: OnceLock::new(),
            published: ArcSwap::default(),
            connections: Mutex::default(),
            has_unresolved_seeds: AtomicBool::new(false),
            stepped: Notify::new(),
        })
    }

    /// Lets this server take part in a federation, and joins the datacenters at `seeds`. Call it once, after
    /// `Node::connect`. Without this call, the server refuses other datacenters. Later calls have no effect.
    pub fn start(self: &Arc<Self>, options: FederationOptions, seeds: impl JoinAddresses + 'static) {
        if self.address.set(options.address.clone()).is_err() {
            return;
        }
        self.discovery.get_or_init(|| {
            Mutex::new(WanDiscovery::new(WanSettings {
                datacenter: self.replica.identity.datacenter.clone(),
                raft_id: self.replica.me,
                address: options.address,
                retry_interval: options.retry_interval,
                attempts_max: options.attempts_max,
            }))
        });
        self.transport
            .spawn(run_federation(Arc::downgrade(self), Arc::clone(&self.replica)));
        if !seeds.is_empty() {
            self.transport.spawn(resolve_seeds(Arc::downgrade(self), seeds));
        }
    }

    /// Returns the address at which other datacenters reach this server, as `host:port`, or `None` if federation is disabled.
    pub fn address(&self) -> Option<&str> {
        self.address.get().map(String::as_str)
    }

    /// Returns the other datacenter with exactly this name, unless all of its servers have left.
    pub fn datacenter(self: &Arc<Self>, name: &str) -> Option<Arc<RemoteDatacenter>> {
        self.current().datacenters.get(name).cloned()
    }

    /// Returns the other datacenters that still have servers, nearest first. An unreachable one is sorted by its last known
    /// round-trip time. Those that have never responded come last, ordered by name.
    pub fn datacenters(self: &Arc<Self>) -> Vec<Arc<RemoteDatacenter>> {
        let mut datacenters: Vec<_> = self.current().datacenters.values().cloned().collect();
        datacenters.sort_by_cached_key(|datacenter| datacenter.link().round_trip.unwrap_or(Duration::MAX));
        datacenters
    }

    /// Decides whether to accept a connection with a server of another datacenter. Called for inbound and outbound connections.
    pub(crate) fn admit(self: &Arc<Self>, remote: &RemotePeer) -> Result<(), FederationRefused> {
        let membership = self.check_enabled()?;
        let cluster = remote.cluster.map(|cluster| cluster.0).unwrap_or_default();
        let name = &remote.identity.datacenter;
        membership.federation().admits(name, cluster.as_bytes())?;
        // An operator may rehearse `lictor recover` on a clone of a production data directory. The recovered cluster knows this
        // datacenter's addresses, and the table accepts it as the successor of the production cluster. Refuse it while the
        // production cluster may still have a leader.
        let link = self.current().datacenters.get(name).map(|known| known.link());
        if link.is_some_and(|link| link.cluster_id != cluster.as_bytes() && link.may_have_leader()) {
            return Err(FederationRefused::PredecessorIsRunning(name.clone()));
        }
        Ok(())
    }

    pub(crate) fn check_enabled(&self) -> Result<Arc<ClusterMembership>, FederationRefused> {
        let (membership, datacenter) = (self.replica.membership(), || {
            self.replica.identity.datacenter.clone()
        });
        if self.discovery.get().is_none() {
            Err(FederationRefused::Disabled)
        } else if membership.members().voters().next().is_none() {
            Err(FederationRefused::Starting(datacenter()))
        } else if membership.cluster_version() < FEDERATION_CLUSTER_VERSION {
            Err(FederationRefused::ClusterVersion(datacenter()))
        } else {
            Ok(membership)
        }
    }

    fn peers(&self) -> Option<&Peers> {
        self.transport.peers()
    }

    /// Returns the published datacenters. Updates them first if the membership has changed, so that a request finds a
    /// datacenter as soon as this server has applied the entry that adds it.
    fn current(self: &Arc<Self>) -> arc_swap::Guard<Arc<Published>> {
        let published = self.published.load();
        if self.discovery.get().is_none()
            || Arc::ptr_eq(&published.membership, &self.replica.membership.load())
        {
            return published;
        }
        self.step(|_, _| ());
        self.published.load()
    }

    /// Runs `change` on the discovery, and carries out the effects that are then due. Returns `None` if federation is disabled.
    fn step<T>(self: &Arc<Self>, change: impl FnOnce(&mut WanDiscovery, &WanContext<'_>) -> T) -> Option<T> {
        let mut discovery = self.discovery.get()?.lock();
        let (replica, was_idle) = (&self.replica, discovery.is_idle());
        let (applied, membership) = (replica.raft_status.applied_index(), replica.membership());
        let is_unreachable = |id: &u64| {
            let since_contact = self.transport.link_to(RaftId(*id)).since_contact;
            *id != replica.me.0 && since_contact.unwrap_or(replica.clock.elapsed()) >= UNREACHABLE_AFTER
        };
        let unreachable: Vec<_> = membership
            .servers()
            .map(|server| server.raft_id)
            .filter(is_unreachable)
            .collect();
        let leader_silence = Duration::from_millis(replica.raft_status.last_contact_ms(replica.clock.now()));
        let context = WanContext {
            now: replica.clock.elapsed(),
            membership: &membership,
            applied,
            has_leader: replica.leader().is_some() && leader_silence < LEADER_SILENCE_MAX,
            leader_silence_ms: replica.raft_status.leader_silence_ms(replica.clock.now()),
            writes_since: replica.writes_since(),
            unreachable: &unreachable,
        };
        let result = change(&mut discovery, &context);
        // Contact no other datacenter until this server has loaded its cluster's state. Before that, the table of datacenters
        // is empty, and the server would accept any cluster under a name that already belongs to another.
        let has_state = membership.members().voters().next().is_some();
        let effects = if has_state {
            discovery.step(&context)
        } else {
            Vec::new()
        };
        self.publish(&discovery, &membership);
        // Carry out the effects under the lock, so that they stay in order. Otherwise this step could close a connection that a
        // later step has just opened.
        for effect in effects {
            self.execute(effect);
        }
        if was_idle && !discovery.is_idle() {
            replica.wake_federation.notify_one();
        }
        drop(discovery);
        self.stepped.notify_waiters();
        Some(result)
    }

    fn execute(self: &Arc<Self>, effect: WanEffect) {
        let this = Arc::clone(self);
        match effect {
            WanEffect::Close(address) => drop(self.connections.lock().remove(&address)),
            WanEffect::Greet(address, greeting) => self.transport.spawn(async move {
                let result = this.greet(&address, &greeting).await;
                this.step(|discovery, context| discovery.finish_greeting(&address, result, context));
            }),
            WanEffect::Propose(changes) => self.transport.spawn(async move {
                let result = this.members.federate(None, changes).await;
                if let Err(error) = &result {
                    tracing::debug!(%error, "failed to store the servers of other datacenters; will retry");
                }
                this.step(|discovery, context| discovery.finish_proposal(result.is_ok(), context.now));
            }),
        }
    }

    fn publish(self: &Arc<Self>, discovery: &WanDiscovery, membership: &Arc<ClusterMembership>) {
        let old = self.published.load();
        for (name, link) in discovery.links() {
            old.datacenters
                .get(name)
                .inspect(|datacenter| datacenter.update(link));
        }
        if Arc::ptr_eq(&old.membership, membership) {
            return;
        }
        let entry = |(name, link): (&str, _)| {
            let known = old.datacenters.get(name).cloned();
            (
                name.to_owned(),
                known.unwrap_or_else(|| RemoteDatacenter::new(name, link, self)),
            )
        };
        let datacenters: BTreeMap<_, _> = discovery.links().map(entry).collect();
        let removed = old
            .datacenters
            .iter()
            .filter(|(name, _)| !datacenters.contains_key(*name));
        removed.for_each(|(_, datacenter)| datacenter.remove());
        self.published.store(Arc::new(Published {
            membership: Arc::clone(membership),
            datacenters,
        }));
    }
}

/// Steps the discovery until the node is dropped. Without other datacenters, it wakes only when the membership changes.
async fn run_federation(federation: Weak<Federation>, replica: Arc<Replica>) {
    /// The longest sleep, after which the task finds out whether its node still exists.
    const IDLE_INTERVAL: Duration = Duration::from_secs(60);
    while let Some(this) = federation.upgrade() {
        this.step(|_, _| ());
        let is_idle = this
            .discovery
            .get()
            .is_none_or(|discovery| discovery.lock().is_idle());
        drop(this);
        let interval = if is_idle { IDLE_INTERVAL } else { WAN_TICK };
        // The next step is due after a notification and after the timeout alike.
        let _ = tokio::time::timeout(interval, replica.wake_federation.notified()).await;
    }
}

/// Resolves the host names and cloud auto-join providers in `retry_join_wan` periodically, until a datacenter responds for each
/// of the addresses.
async fn resolve_seeds(federation: Weak<Federation>, seeds: impl JoinAddresses) {
    let mut has_resolved = false;
    while let Some(this) = federation.upgrade() {
        if !has_resolved || this.step(|discovery, _| discovery.has_joined_all()) != Some(true) {
            let addresses = seeds.resolve().await;
            has_resolved = !addresses.is_empty();
            this.has_unresolved_seeds.store(!has_resolved, Ordering::Relaxed);
            this.step(|discovery, _| discovery.set_seeds(addresses));
        }
        let is_alone = this.published.load().datacenters.is_empty();
        drop(this);
        tokio::time::sleep(if is_alone {
            RESOLVE_INTERVALS.0
        } else {
            RESOLVE_INTERVALS.1
        })
        .await;
    }
}
