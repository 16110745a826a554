//! A node for the deterministic simulator, which steps each pipeline stage explicitly on tokio's paused clock
//! instead of running threads. It runs the production code and controls only the scheduling.

use std::fmt;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_core::{
    AclCheckInputs, BootstrapStore, CheckpointStore, Event, JoinSettings, ReadWatermark, address,
};
use lictor_peer::{Handler as _, Identity as PeerIdentity, RemotePeer, Role as PeerRole};
use lictor_proto::v1::ServerRow;
use lictor_proto::{CLUSTER_VERSION_MAX, LogIndex, RaftId};
use lictor_raft::{LogStore, LogWriter as _, Status};
use lictor_state::State;
use uuid::Uuid;

use crate::clock::{Clock, now};
use crate::lock_queue::waiter_report::run_waiter_reporter;
use crate::node::{Node, NodeOptions};
use crate::peer_handler::PeerHandler;
use crate::pipeline::apply::ApplyWork;
use crate::pipeline::log::LogWork;
use crate::pipeline::{InitialState, Pipeline, StartError};
use crate::transport::peer_transport::PeerTransport;
use crate::transport::rpc_kind;
use crate::transport::state_stream::write_state;

/// A simulated server's node and peer handler, which exist before the server has a cluster. Clones refer to the same.
#[derive(Debug, Clone)]
pub struct SimMember {
    node: Node,
    handler: Arc<PeerHandler>,
}

impl SimMember {
    /// The kind of the RPC with which a leader begins its safety check.
    pub const PROBE: u16 = rpc_kind::PROBE;
    /// The kind of the RPC that forwards a write with an ID, by which the leader deduplicates its retries.
    pub const PROPOSE_ONCE: u16 = rpc_kind::PROPOSE_ONCE;
    /// The kind of the RPC that asks another server for the outcome of a write.
    pub const RECALL_WRITE: u16 = rpc_kind::RECALL_WRITE;
    /// The kind of the RPC that reads a stored value for another server.
    pub const FETCH_VALUE: u16 = rpc_kind::FETCH_VALUE;

    /// Creates a server whose clock runs at `percent` of the simulated time (100 means no drift). The caller must then
    /// run [`Node::join_cluster`].
    pub fn new(
        options: NodeOptions,
        transport: Arc<dyn PeerTransport>,
        percent: u32,
        settings: JoinSettings,
        store: impl BootstrapStore,
    ) -> io::Result<Self> {
        let node = Node::with_clock(options, Clock::Simulated(now(), percent)).map_err(io::Error::other)?;
        let subsystems = node.subsystems();
        let me = ServerRow {
            max_cluster_version: transport.max_cluster_version(),
            ..node.identity().to_member(node.raft_id())
        };
        // Setting the transport cannot fail, because the node was just created.
        let _ = subsystems.transport.link.set(transport);
        subsystems.members.discovery.load(me, settings, Box::new(store))?;
        let handler = Arc::new(node.peer_handler());
        Ok(Self { node, handler })
    }

    /// Returns the node handle that requests use.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Returns whether this server accepts a Raft stream from the process `process_id` of the server `from`.
    pub fn admit(&self, from: &ServerRow, process_id: u64) -> bool {
        let remote = RemotePeer {
            process_id,
            max_cluster_version: from.max_cluster_version,
            ..self.remote(from)
        };
        self.handler.admit(&remote).is_ok() && self.handler.admit_process(&remote, true).is_ok()
    }

    /// Delivers an RPC from `from` and returns the response.
    pub fn handle_rpc(&self, from: &ServerRow, kind: u16, body: Bytes) -> BoxFuture<'static, Bytes> {
        self.handler.on_rpc(&Arc::new(self.remote(from)), kind, body)
    }

    /// Returns whether this process has found that it is a clone of a running server.
    pub fn is_clone(&self) -> bool {
        self.node.replica().raft_status.is_clone()
    }

    fn remote(&self, server: &ServerRow) -> RemotePeer {
        let identity = PeerIdentity {
            node_id: Uuid::from_u128(server.raft_id.into()),
            raft_id: RaftId(server.raft_id),
            name: server.name.clone(),
            address: address(server),
            datacenter: self.node.identity().datacenter.clone(),
            version: server.version.clone(),
        };
        RemotePeer {
            identity,
            process_id: 0,
            cluster: None,
            role: PeerRole::Server,
            has_cluster_key: false,
            has_certificate: false,
            max_cluster_version: CLUSTER_VERSION_MAX,
            socket: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
        }
    }
}

/// A server whose pipeline stages are stepped by the simulator.
pub struct SimNode<S: LogStore, C> {
    node: Node,
    handler: Arc<PeerHandler>,
    stages: Pipeline<S, C>,
    events: Vec<Event>,
    /// Work that the simulated log thread (`writing`) and apply thread (`applying`) have started but not
    /// finished.
    writing: Vec<LogWork>,
    applying: Vec<ApplyWork>,
}

impl<S: LogStore, C> fmt::Debug for SimNode<S, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimNode").finish_non_exhaustive()
    }
}

impl<S: LogStore, C: CheckpointStore> SimNode<S, C> {
    /// Starts the pipeline of a server that has bootstrapped or joined a cluster.
    /// `staged` is a snapshot that was staged before this start, as by [`Self::stage_snapshot`].
    ///
    /// # Errors
    ///
    /// Returns a [`StartError`] if the log is unusable or inconsistent with the state.
    pub fn start(
        SimMember { node, handler }: SimMember,
        initial: InitialState,
        log: S,
        checkpoint: C,
        staged: Option<([u8; 32], State)>,
    ) -> Result<Self, StartError> {
        let subsystems = node.subsystems();
        subsystems
            .transport
            .spawn(run_waiter_reporter(Arc::downgrade(&subsystems.lock_queues)));
        if let Some((digest, snapshot)) = staged {
            subsystems.restorer.staging.cache(digest, snapshot);
        }
        let mut stages = node.build_pipeline(initial, log, checkpoint)?;
        stages.raft.start();
        Ok(Self {
            handler,
            node,
            stages,
            events: Vec::new(),
            writing: Vec::new(),
            applying: Vec::new(),
        })
    }

    /// Returns the node handle that requests use.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Calls [`Node::enable_acl_tasks`], with `inputs` in place of the wall clock and random IDs.
    pub fn enable_acl_tasks(
        &mut self,
        initial_management: String,
        inputs: impl Fn() -> AclCheckInputs + Send + 'static,
    ) {
        self.stages.raft.acl_inputs = Box::new(inputs);
        self.node.enable_acl_tasks(initial_management);
    }

    /// Returns this server's Raft status.
    pub fn status(&self) -> Status {
        self.stages.raft.server.raft().status()
    }

    /// Returns whether this server holds a valid leader lease.
    pub fn has_lease(&self) -> bool {
        let replica = self.node.replica();
        replica.raft_status.has_lease(|| replica.clock.now())
    }

    /// Returns the committed index that this server gives its client agents to send with their writes, or `None` if the cluster
    /// does not deduplicate writes.
    pub fn writes_since(&self) -> Option<LogIndex> {
        self.node.replica().writes_since()
    }

    /// Returns the read watermark (the highest log position served to readers) that this server would load
    /// after a restart.
    pub fn read_watermark(&self) -> ReadWatermark {
        self.node
            .replica()
            .read_watermark
            .get()
            .map(ReadWatermark::after_restart)
            .unwrap_or_default()
    }

    /// Returns when the Raft thread should step next, which is now if its mailbox is not empty.
    pub fn next_step_at(&self) -> Option<Instant> {
        match self.node.replica().inbox.depth().0 {
            0 => self.stages.raft.next_deadline(),
            _ => Some(now()),
        }
    }

    /// Runs one step of the Raft thread. Entries are applied inline where possible, unless `is_apply_busy` is
    /// set.
    pub fn step(&mut self, is_apply_busy: bool) {
        let mailbox = &self.node.replica().inbox;
        if mailbox.depth().0 > 0 {
            mailbox.drain(&mut self.events, None);
        }
        if is_apply_busy {
            self.stages.apply.mark_busy();
        }
        self.stages.raft.step(&mut self.events);
        if is_apply_busy {
            self.stages.apply.unmark_busy();
        }
    }

    /// Starts a batch on the log thread if it is idle and has queued work. Returns whether a batch was
    /// started.
    pub fn start_log_write(&mut self) -> bool {
        let is_idle = self.writing.is_empty();
        if is_idle {
            self.writing = self.stages.log.take();
        }
        is_idle && !self.writing.is_empty()
    }

    /// Finishes the log thread's batch: writes and syncs it.
    pub fn finish_log_write(&mut self) {
        self.stages.log.work(&mut self.writing);
    }

    /// Starts a batch on the apply thread if it is idle and has queued work. Returns whether a batch was
    /// started.
    pub fn start_apply(&mut self) -> bool {
        let is_idle = self.applying.is_empty();
        if is_idle {
            self.applying = self.stages.apply.take();
        }
        is_idle && !self.applying.is_empty()
    }

    /// Finishes the apply thread's batch: applies its entries and makes the new state visible to readers.
    pub fn finish_apply(&mut self) {
        self.stages.apply.work(&mut self.applying);
    }

    /// Processes all queued checkpoint work and flushes the checkpoint.
    pub fn checkpoint(&mut self) {
        self.stages.checkpoint_thread.step();
        self.stages.checkpoint_thread.flush();
    }

    /// Runs one iteration of the checkpoint thread, which flushes only if its own policy requires it.
    pub fn maintain_disk(&mut self) {
        self.stages.checkpoint_thread.step();
        self.stages.checkpoint_thread.maintain();
    }

    /// Returns a reader of this server's Raft log.
    pub fn log_reader(&self) -> S::Reader {
        self.stages.raft.server.raft().log_reader()
    }

    /// Returns the status of this server's disk, as Raft last learned it.
    pub fn disk_status(&self) -> lictor_raft::DiskStatus {
        self.stages.raft.server.raft().disk_status()
    }

    /// Delivers a Raft message from `from`.
    pub fn deliver_raft_message(&self, from: RaftId, message: Bytes) {
        self.handler.on_raft_message(from, message);
    }

    /// Returns the ID and the encoded contents of the Raft snapshot that follower `to` requests, or `None` if
    /// the leader has already released it or fails to read it.
    pub fn encode_snapshot(&self, to: RaftId, head: &[u8]) -> Option<(u64, Vec<u8>)> {
        let (snapshot_id, state, members) = self.node.subsystems().raft_snapshots.start_transfer(to, head)?;
        let mut rows = Vec::new();
        if write_state(&state, members, &mut rows).is_err() {
            let failed = Event::SnapshotFetchFinished(snapshot_id, false);
            self.node.replica().notify(failed);
            return None;
        }
        Some((snapshot_id, rows))
    }

    /// Provides the contents of the snapshot file that a `Restore` command with this checksum applies.
    pub fn stage_snapshot(&self, digest: [u8; 32], snapshot: State) {
        self.node.subsystems().restorer.staging.cache(digest, snapshot);
    }

    /// Reports that the Raft snapshot with this ID was sent successfully.
    pub fn snapshot_sent(&self, snapshot_id: u64) {
        self.node
            .replica()
            .notify(Event::SnapshotFetchFinished(snapshot_id, true));
    }

    /// Simulates a process crash. The log thread's current batch is written but not synced.
    pub fn crash(mut self) -> Result<(), lictor_raft::LogError> {
        let log = Arc::clone(&self.stages.log);
        let Some(mut worker) = log.try_worker() else {
            return Ok(());
        };
        for work in self.writing.drain(..) {
            match work {
                LogWork::Append(mut task) => {
                    task.must_sync = false;
                    worker.writer.append(&[task])?;
                }
                LogWork::Compact(to) => worker.writer.compact(to)?,
                // A log reset always syncs, so it cannot be left unsynced. Simulate the crash as happening
                // before it.
                LogWork::Reset(_) => break,
            }
        }
        Ok(())
    }
}
