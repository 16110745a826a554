//! A node for the deterministic simulator, which steps each pipeline stage explicitly on tokio's paused clock
//! instead of running threads. It runs the production code and controls only the scheduling.

use std::fmt;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_core::Event;
use lictor_peer::{Handler as _, Identity as PeerIdentity, Remote, Role as PeerRole};
use lictor_proto::v1::{ServerRow, Vow};
use lictor_proto::{LEVEL_MAX, RaftId};
use lictor_raft::{LogStore, LogWriter as _, Status};
use uuid::Uuid;

use crate::cluster::{report, snapshots};
use crate::node::Pipeline;
use crate::pipeline::{ApplyWork, Clock, LogWork, Worker as _, now};
use crate::{Begin, Checkpoint, Forming, Link, Node, Options, PeerHandler, Shown, StartError, VowStore};

/// A server whose pipeline stages are stepped by the simulator.
pub struct Played<S: LogStore, C> {
    node: Node,
    handler: PeerHandler,
    stages: Pipeline<S, C>,
    events: Vec<Event>,
    /// Work that the simulated log thread (`writing`) and apply thread (`applying`) have started but not
    /// finished.
    writing: Vec<LogWork>,
    applying: Vec<ApplyWork>,
}

impl<S: LogStore, C> fmt::Debug for Played<S, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimNode").finish_non_exhaustive()
    }
}

/// A bootstrap store that persists nothing. Simulated servers are initial members or are added explicitly.
struct NoVow;

impl VowStore for NoVow {
    fn load(&self) -> io::Result<Option<Vow>> {
        Ok(None)
    }

    fn save(&self, _: Option<&Vow>) -> io::Result<()> {
        Ok(())
    }
}

impl<S: LogStore, C: Checkpoint> Played<S, C> {
    /// Starts a simulated server whose clock runs at `percent` of the simulated time (100 means no drift).
    ///
    /// # Errors
    ///
    /// Returns a [`StartError`] if the log is unusable or inconsistent with the state.
    pub fn start(
        options: Options,
        link: Arc<dyn Link>,
        percent: u32,
        begin: Begin,
        log: S,
        checkpoint: C,
    ) -> Result<Self, StartError> {
        let node = Node::with_clock(options, Clock::Played(now(), percent))?;
        let shared = Arc::clone(node.shared());
        let forming = Forming::new(node.identity().server(node.raft_id()), 0, NoVow);
        // The node is new, so this cannot fail.
        let _ = shared.link.set(link);
        shared.spawn(report(Arc::downgrade(&shared)));
        let mut stages = node.pipeline(begin, log, checkpoint)?;
        stages.raft.start();
        Ok(Self {
            handler: PeerHandler {
                shared: Arc::downgrade(&shared),
                forming: Arc::new(forming.map_err(StartError::Thread)?),
            },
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

    /// Returns the status of the Raft core.
    pub fn status(&self) -> Status {
        self.stages.raft.server.raft().status()
    }

    /// Returns whether this server holds a valid leader lease.
    pub fn has_lease(&self) -> bool {
        let shared = self.node.shared();
        shared.progress.has_lease(|| shared.clock.now())
    }

    /// Returns the read watermark that this server would load after a restart.
    pub fn shown(&self) -> Shown {
        self.node
            .shared()
            .shown
            .get()
            .map(Shown::recalled)
            .unwrap_or_default()
    }

    /// Returns when the Raft thread should step next, which is now if its mailbox is not empty.
    pub fn turns_at(&self) -> Option<Instant> {
        match self.node.shared().raft.depth().0 {
            0 => self.stages.raft.wakes_at(),
            _ => Some(now()),
        }
    }

    /// Runs one step of the Raft thread. Entries are applied inline where possible, unless `is_apply_busy` is
    /// set. A follower writes its log inline if `is_disk_fast` is set.
    pub fn turn(&mut self, is_busy: bool, is_quick: bool) {
        let mailbox = &self.node.shared().raft;
        if mailbox.depth().0 > 0 {
            mailbox.drain(&mut self.events, None);
        }
        if is_busy {
            self.stages.apply.hold();
        }
        let raft = &mut self.stages.raft;
        let mut held = raft.turn(&mut self.events);
        match self.stages.log.idle().filter(|_| is_quick) {
            Some(mut writer) => writer.work(&mut held),
            None => raft.leave_to_log(held),
        }
        if is_busy {
            self.stages.apply.let_go();
        }
    }

    /// Starts a batch on the log thread if it is idle and has queued work. Returns whether a batch was
    /// started.
    pub fn begin_writing(&mut self) -> bool {
        let is_idle = self.writing.is_empty();
        if is_idle {
            self.writing = self.stages.log.take();
        }
        is_idle && !self.writing.is_empty()
    }

    /// Finishes the log thread's batch: writes and syncs it.
    pub fn written(&mut self) {
        self.stages.log.work(&mut self.writing);
    }

    /// Starts a batch on the apply thread if it is idle and has queued work. Returns whether a batch was
    /// started.
    pub fn begin_applying(&mut self) -> bool {
        let is_idle = self.applying.is_empty();
        if is_idle {
            self.applying = self.stages.apply.take();
        }
        is_idle && !self.applying.is_empty()
    }

    /// Finishes the apply thread's batch: applies and publishes it.
    pub fn applied(&mut self) {
        self.stages.apply.work(&mut self.applying);
    }

    /// Processes all queued checkpoint work and flushes the checkpoint.
    pub fn checkpoint(&mut self) {
        self.stages.copy.step();
        self.stages.copy.flush();
    }

    /// Delivers a Raft message from `from`.
    pub fn hear(&self, from: RaftId, message: Bytes) {
        self.handler.raft(from, message);
    }

    /// Delivers an RPC from `from` and returns the response.
    pub fn answer(&self, from: RaftId, kind: u16, body: Bytes) -> BoxFuture<'static, Bytes> {
        let identity = PeerIdentity {
            node_id: Uuid::from_u128(from.0.into()),
            raft_id: from,
            name: from.to_string(),
            address: String::new(),
            datacenter: self.node.identity().datacenter.clone(),
            version: String::new(),
        };
        let remote = Remote {
            identity,
            cluster: None,
            role: PeerRole::Server,
            level: LEVEL_MAX,
            socket: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
        };
        self.handler.call(&Arc::new(remote), kind, body)
    }

    /// Delivers a join request from `server` to this server, which should be the leader.
    pub fn take_in(&self, server: ServerRow) -> BoxFuture<'static, ()> {
        let node = self.node.clone();
        Box::pin(async move {
            // Errors are ignored, because the joining server retries.
            let _ = node.take_in_here(server, false).await;
        })
    }

    /// Returns the ID and the encoded contents of the Raft snapshot that `to` requests, or `None` if it is no
    /// longer pinned.
    pub fn rows_for(&self, to: RaftId, head: &[u8]) -> Option<(u64, Vec<u8>)> {
        let (view, state, members) = snapshots::asked_for(self.node.shared(), to, head)?;
        let mut rows = Vec::new();
        snapshots::write(&state, members, &mut rows).ok()?;
        Some((view, rows))
    }

    /// Reports that the Raft snapshot with this ID was sent successfully.
    pub fn sent_rows(&self, view: u64) {
        self.node.shared().tell(Event::Fetched(view, true));
    }

    /// Simulates a process crash. The log thread's current batch is written but not synced.
    ///
    /// # Errors
    ///
    /// Returns an error if the log cannot be written.
    pub fn die(mut self) -> Result<(), lictor_raft::LogError> {
        let log = Arc::clone(&self.stages.log);
        let Some(mut worker) = log.worker() else {
            return Ok(());
        };
        for work in self.writing.drain(..) {
            match work {
                LogWork::Append(mut task) => {
                    task.must_sync = false;
                    worker.writer.append(&[task])?;
                }
                LogWork::Compact(to) => worker.writer.compact(to)?,
                // A reset syncs by itself, so the crash happens before it.
                LogWork::Reset(_) => break,
            }
        }
        Ok(())
    }
}
