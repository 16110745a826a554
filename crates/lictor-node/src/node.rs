//! [`Node`], the handle of a server or client agent. It starts and stops the node, and gives access to the subsystems. Its
//! other methods mostly span several subsystems, or differ between a server and a client agent.

mod acl_replication;
mod client_agent;
mod federation;
mod operator;
mod reader;

use std::ops::Deref;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use lictor_core::{
    AclConfig, BootstrapStore, CheckpointStore, Event, JoinSettings, ProposeError, Role, deregister_command,
};
use lictor_peer::Peers;
use lictor_proto::settings::ScrubSettings;
use lictor_proto::v1::BootstrapRecord;
use lictor_proto::{Command, RaftId};
use lictor_raft::{Config, LogStore, MemLog};
use lictor_state::Outcome;
use lictor_watch::Registry;
use parking_lot::Mutex;
use uuid::Uuid;

use crate::client_agent::heartbeat_relay::run_heartbeat_batches;
use crate::client_agent::server_connection::Upstream;
use crate::client_agent::server_side::AgentService;
use crate::clock::Clock;
use crate::event_broadcast::Broadcasts;
use crate::federation::Federation;
use crate::keyring::Keyrings;
use crate::lock_queue::LockQueues;
use crate::lock_queue::waiter_report::run_waiter_reporter;
use crate::member_settings::run_acl_mismatch_checks;
use crate::membership::Members;
use crate::membership::discovery::{BootstrapError, run_discovery};
use crate::membership::join_addresses::JoinAddresses;
use crate::membership::quorum::run_quorum_checks;
use crate::node_identity::Identity;
use crate::peer_handler::PeerHandler;
use crate::pipeline::mem_checkpoint::MemCheckpoint;
use crate::pipeline::{InitialState, Pipeline, StageBacklogs, StartError};
use crate::published_state::Replica;
use crate::session::Sessions;
use crate::session::endings::run_ending_merges;
use crate::snapshot::restore::Restorer;
use crate::state_hash_check::{ConsistencyChecker, run_consistency_checks};
use crate::subsystem_wiring::Subsystems;
use crate::value_repair::scrub::run_scrubber;
use crate::write::Precondition;
use crate::write::pending_proposals::ResultDetail;
use crate::write::state_quota::StateQuota;

pub use self::reader::NodeReader;

/// A handle to a running server or client agent. Clones refer to the same node. The methods without effects are
/// those of [`NodeReader`].
#[derive(Clone, Debug)]
pub struct Node(NodeReader);

impl Deref for Node {
    type Target = NodeReader;

    fn deref(&self) -> &NodeReader {
        &self.0
    }
}

#[derive(Debug)]
struct Inner {
    subsystems: Arc<Subsystems>,
    /// Backlogs of the pipeline stages. Set when the pipeline starts.
    backlogs: OnceLock<StageBacklogs>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// Connection to the servers. Set only on a client agent.
    upstream: OnceLock<Arc<Upstream>>,
    /// Set on a server before its pipeline starts.
    cluster_id: OnceLock<Uuid>,
}

/// Settings for creating a [`Node`].
#[derive(Debug)]
pub struct NodeOptions {
    /// Name, node ID and addresses of this server.
    pub identity: Identity,
    /// Raft ID of this server. Must not be 0.
    pub raft_id: RaftId,
    /// Maximum number of concurrent blocking queries.
    pub limit_watches: usize,
    /// Directory in which snapshot files are staged for a restore.
    pub staging_dir: PathBuf,
}

/// Lifecycle.
impl Node {
    /// Creates a node that is not part of a cluster yet. Requests that need a leader wait until
    /// [`Self::start`] has been called and a leader is known.
    pub fn new(options: NodeOptions) -> Result<Self, StartError> {
        Self::with_clock(options, Clock::start())
    }

    pub(crate) fn with_clock(options: NodeOptions, clock: Clock) -> Result<Self, StartError> {
        let watches = match clock {
            Clock::System(_) if options.limit_watches > 0 => {
                Registry::new(options.limit_watches).map_err(StartError::Thread)?
            }
            _ => Registry::without_thread(options.limit_watches),
        };
        let replica = Replica::new(options.identity, options.raft_id, clock, watches);
        let inner = Arc::new(Inner {
            subsystems: Arc::new(Subsystems::new(replica, options.staging_dir)),
            backlogs: OnceLock::new(),
            threads: Mutex::default(),
            upstream: OnceLock::new(),
            cluster_id: OnceLock::new(),
        });
        Ok(Self(NodeReader { inner }))
    }

    /// Starts a single-server cluster with the full pipeline and an in-memory log. Only uploaded snapshot
    /// files are written to disk, in a temporary directory. All data is lost when the node is dropped.
    pub fn in_memory(identity: Identity) -> Result<Self, StartError> {
        let me = RaftId(1);
        let server = identity.to_member(me);
        let node = Self::new(NodeOptions {
            identity,
            raft_id: me,
            limit_watches: 250_000,
            staging_dir: std::env::temp_dir().join(format!("lictor-{}", Uuid::new_v4())),
        })?;
        node.set_cluster_id(Uuid::new_v4());
        let initial = InitialState::bootstrap(Config::new(me, 1), [server]);
        node.start(initial, MemLog::default(), MemCheckpoint::default())?;
        Ok(node)
    }

    /// Loads the bootstrap record from `store`. Call it once, before [`Self::connect`].
    pub fn load_bootstrap_record(
        &self,
        settings: JoinSettings,
        store: impl BootstrapStore,
    ) -> std::io::Result<()> {
        let me = self.identity().to_member(self.raft_id());
        self.subsystems()
            .members
            .discovery
            .load(me, settings, Box::new(store))
    }

    /// Returns the record of this server's cluster, or `None` if it has not bootstrapped or joined one.
    pub fn bootstrap_record(&self) -> Option<BootstrapRecord> {
        self.subsystems().members.discovery.cluster()
    }

    /// Waits until this server has bootstrapped or joined a cluster. Until the node stops, a background task then
    /// restores the contact with the leader whenever it is lost. Call it once, after [`Self::connect`].
    ///
    /// `listed_address` is this server's address in its stored membership. If the server is a clone, the original runs there.
    ///
    /// # Errors
    ///
    /// Returns an error if the bootstrap record cannot be persisted, or if the retry limit is reached.
    pub async fn join_cluster(
        &self,
        join_addresses: impl JoinAddresses + 'static,
        listed_address: Option<String>,
    ) -> Result<BootstrapRecord, BootstrapError> {
        let (subsystems, discovery) = (self.subsystems(), &self.subsystems().members.discovery);
        discovery.step(|member, _| member.add_contacts(listed_address));
        subsystems
            .transport
            .spawn(run_discovery(Arc::downgrade(discovery), join_addresses));
        discovery.wait_for_cluster().await
    }

    /// Attaches the peer transport. The function `peers` builds the transport from the handler for incoming
    /// messages. Call this method before [`Self::start`]. Also starts autopilot, consistency checks
    /// and the reporting of waiting lock requests to the leader.
    pub fn connect(&self, peers: impl FnOnce(Arc<PeerHandler>) -> Peers) -> Peers {
        let peers = peers(Arc::new(self.peer_handler()));
        let subsystems = self.subsystems();
        subsystems.transport.connect(peers.clone());
        tokio::spawn(run_consistency_checks(Arc::downgrade(&subsystems.consistency)));
        tokio::spawn(run_waiter_reporter(Arc::downgrade(&subsystems.lock_queues)));
        tokio::spawn(run_acl_mismatch_checks(Arc::downgrade(&subsystems.settings)));
        tokio::spawn(run_heartbeat_batches(Arc::downgrade(
            &subsystems.agents.heartbeats,
        )));
        tokio::spawn(run_ending_merges(Arc::downgrade(&subsystems.endings)));
        tokio::spawn(run_quorum_checks(Arc::downgrade(&subsystems.members)));
        peers
    }

    /// Returns a handler that dispatches incoming peer traffic to this node.
    pub(crate) fn peer_handler(&self) -> PeerHandler {
        PeerHandler {
            subsystems: Arc::downgrade(self.subsystems()),
        }
    }

    /// Starts the pipeline threads on an open Raft log and checkpoint store. A sole voter becomes leader
    /// immediately, without an election timeout; use [`NodeReader::read`] to wait for that.
    ///
    /// # Errors
    ///
    /// Returns [`StartError::Log`] if the log is unusable or inconsistent with the state, and
    /// [`StartError::Thread`] if a thread cannot be spawned.
    pub fn start<S: LogStore, C: CheckpointStore>(
        &self,
        initial: InitialState,
        log: S,
        checkpoint: C,
    ) -> Result<(), StartError> {
        let threads = self.build_pipeline(initial, log, checkpoint)?.spawn()?;
        self.inner.threads.lock().extend(threads);
        Ok(())
    }

    /// Builds the pipeline stages without spawning their threads.
    pub(crate) fn build_pipeline<S: LogStore, C: CheckpointStore>(
        &self,
        initial: InitialState,
        log: S,
        checkpoint: C,
    ) -> Result<Pipeline<S, C>, StartError> {
        let pipeline = Pipeline::new(self.subsystems(), initial, log, checkpoint)?;
        // Setting the backlog handles cannot fail, because the pipeline starts only once.
        let _ = self.inner.backlogs.set(pipeline.backlogs());
        Ok(pipeline)
    }

    /// Returns the task that scrubs this server's stored values and retries failed repairs. Run it once, after
    /// [`Self::start`]. It ends when the node stops.
    pub fn scrub_values(&self, settings: ScrubSettings) -> impl Future<Output = ()> + Send + use<> {
        run_scrubber(Arc::downgrade(&self.subsystems().values), settings)
    }

    /// Makes this server create the built-in ACL policies and tokens, and reap expired tokens, whenever it is
    /// the leader. `initial_management` is the secret of a management token to create, or empty. Call it at startup and after
    /// each reload. Does nothing on a client agent.
    pub fn enable_acl_tasks(&self, initial_management: String) {
        if !self.is_client() {
            self.replica().notify(Event::EnableAcls(AclConfig {
                initial_management,
                is_secondary: self.acl_primary().is_some(),
            }));
        }
    }

    /// Shuts the node down gracefully: transfers leadership, finishes in-flight proposals, flushes the
    /// checkpoint and joins all pipeline threads. Blocks until done. New proposals are rejected.
    pub fn stop(&self) {
        let Subsystems {
            replica, proposer, ..
        } = &**self.subsystems();
        replica.raft_status.set_role(Role::Stopping);
        replica.notify(Event::Stop);
        let threads = std::mem::take(&mut *self.inner.threads.lock());
        for thread in threads {
            if thread.join().is_err() {
                tracing::error!("a pipeline thread panicked; this is a bug");
            }
        }
        replica.raft_status.fail_waiters();
        proposer.pending.fail_remaining(&ProposeError::OutcomeUnknown);
    }

    /// Records the ID of this server's cluster. Call it once, before [`Self::start`].
    pub fn set_cluster_id(&self, id: Uuid) {
        self.inner.cluster_id.get_or_init(|| id);
    }

    /// Returns the peer transport, if one is attached.
    pub fn peers(&self) -> Option<&Peers> {
        self.subsystems().transport.peers()
    }
}

/// The subsystems that have effects. [`NodeReader`] must not return them.
impl Node {
    /// Returns the subsystem that renews sessions.
    pub fn sessions(&self) -> &Sessions {
        &self.subsystems().sessions
    }

    /// Returns the subsystem in which requests wait for locks.
    pub fn lock_queues(&self) -> &Arc<LockQueues> {
        &self.subsystems().lock_queues
    }

    /// Returns the limits on the size of the state.
    pub fn quota(&self) -> &StateQuota {
        &self.subsystems().proposer.quota
    }

    /// Returns the subsystem that carries user events.
    pub fn broadcasts(&self) -> &Broadcasts {
        &self.subsystems().broadcasts
    }

    /// Returns the subsystem that changes the set of servers, the leader and the autopilot settings.
    pub fn members(&self) -> &Members {
        &self.subsystems().members
    }

    /// Returns the subsystem with which a server supports client agents.
    pub fn agents(&self) -> &AgentService {
        &self.subsystems().agents
    }

    /// Returns the subsystem that connects this datacenter with others.
    pub fn federation(&self) -> &Arc<Federation> {
        &self.subsystems().federation
    }

    /// Returns the subsystem that changes the cluster keys.
    pub fn keyrings(&self) -> &Keyrings {
        &self.subsystems().keyrings
    }

    /// Returns the subsystem that restores snapshots.
    pub fn restorer(&self) -> &Arc<Restorer> {
        &self.subsystems().restorer
    }

    /// Returns the subsystem that compares the state hashes of the servers.
    pub fn consistency_checker(&self) -> &ConsistencyChecker {
        &self.subsystems().consistency
    }
}

/// Writes.
impl Node {
    /// Proposes a command, forwarding it to the leader if necessary, and waits until it is committed and
    /// applied on this server. The leader first checks lock-delays. Cancelling the future does not cancel a
    /// command that was already submitted.
    pub async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        self.propose_if(None, command, false).await
    }

    /// Proposes a command like [`Self::propose`] or, with `explain`, like [`Self::propose_explained`].
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::Refused`] if `precondition` stops holding while there is no leader.
    pub async fn propose_if(
        &self,
        precondition: Option<&Precondition<'_>>,
        command: Command,
        explain: bool,
    ) -> Result<Outcome, ProposeError> {
        let detail = if explain {
            ResultDetail::Explained
        } else {
            ResultDetail::Plain
        };
        match self.inner.upstream.get() {
            Some(upstream) => upstream.propose(&command, "").await,
            None => {
                self.subsystems()
                    .proposer
                    .propose_if(precondition, command, detail)
                    .await
            }
        }
    }

    /// Proposes a command like [`Self::propose`], authorized by the ACL token with this secret. The token is
    /// used only on a client agent, whose upstream server checks it.
    pub async fn propose_with_token(&self, token: &str, command: Command) -> Result<Outcome, ProposeError> {
        match self.inner.upstream.get() {
            Some(upstream) => upstream.propose(&command, token).await,
            None => self.propose(command).await,
        }
    }

    /// Proposes a command like [`Self::propose`]. For a KV command, returns [`Outcome::Explained`] with the
    /// command's effect or the reason why it failed, including a lock-delay.
    pub async fn propose_explained(&self, command: Command) -> Result<Outcome, ProposeError> {
        self.propose_if(None, command, true).await
    }

    /// Sets the minimum session TTL. While this server is the leader, it replicates the value to all servers
    /// before it creates the next session.
    pub fn set_session_ttl_min(&self, min_ttl: Duration) {
        self.subsystems().proposer.set_session_ttl_min(min_ttl);
    }

    /// Sets how long tombstones are retained while this server is the leader. Call it once, before the server
    /// starts.
    pub fn set_tombstone_ttl(&self, ttl: Duration) {
        self.replica().timers.set_tombstone_ttl(ttl);
    }

    /// Records that the backup log can restore the state up to this Unix time in milliseconds, for a metric on every
    /// server. Delivery is best effort, and the call does not wait.
    pub fn report_backup(&self, restorable_ms: u64) {
        self.subsystems().backup.report(restorable_ms);
    }

    /// Removes a node from the catalog, which also invalidates its sessions.
    pub async fn deregister(
        &self,
        precondition: Option<&Precondition<'_>>,
        node: &str,
    ) -> Result<(), ProposeError> {
        self.propose_if(precondition, deregister_command(node), false)
            .await
            .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::Consistency;
    use crate::session::remaining_ttl::TTL_QUERY_MAX;
    use lictor_proto::v1::RemainingTtlRequest;

    #[tokio::test]
    async fn write_that_waited_for_a_leader_checks_its_precondition_again() {
        let (me, identity) = (RaftId(1), Identity::for_test());
        let initial = InitialState::bootstrap(Config::new(me, 1), [identity.to_member(me)]);
        let node = Node::new(NodeOptions {
            identity,
            raft_id: me,
            limit_watches: 16,
            staging_dir: std::env::temp_dir().join(format!("lictor-{}", Uuid::new_v4())),
        })
        .unwrap();
        node.set_cluster_id(Uuid::new_v4());
        let start_late = async {
            tokio::time::sleep(Duration::from_millis(20)).await;
            node.start(initial, MemLog::default(), MemCheckpoint::default())
                .unwrap();
        };

        let config = node.autopilot_config();

        let (removal, transfer, autopilot, revoked, allowed, ()) = tokio::join!(
            node.members().remove_member(Some(&|| false), RaftId(2)),
            node.members().request_leadership_transfer(Some(&|| false), None),
            node.members().set_autopilot(Some(&|| false), &config, None),
            node.propose_if(Some(&|| false), deregister_command("a"), false),
            node.propose_if(Some(&|| true), deregister_command("b"), false),
            start_late,
        );

        for result in [removal, transfer, autopilot.map(drop), revoked.map(drop)] {
            let is_denied =
                matches!(&result, Err(ProposeError::Refused(text)) if text.contains("permission"));
            assert!(is_denied, "{result:?}");
        }
        allowed.unwrap();
        tokio::task::spawn_blocking(move || node.stop()).await.unwrap();
    }

    #[tokio::test]
    async fn oversized_ttl_request_is_truncated() {
        let node = Node::in_memory(Identity::for_test()).unwrap();
        node.read(Consistency::Default).await.unwrap();
        let oversized = RemainingTtlRequest {
            sessions: vec![vec![7; 16].into(); TTL_QUERY_MAX - 1],
            lock_delays: vec!["k".into(); 2],
            fair_locks: vec!["f".into()],
        };

        let reply = node.subsystems().sessions.handle_remaining_ttl(&oversized).await;

        let left = reply.unwrap();
        let counts = [left.sessions, left.lock_delays, left.fair_locks].map(|list| list.len());
        assert_eq!(counts, [TTL_QUERY_MAX - 1, 1, 0]);
        tokio::task::spawn_blocking(move || node.stop()).await.unwrap();
    }
}
