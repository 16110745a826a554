//! A server whose threads are played, step by step and in the time that a simulation makes: tokio's, which it pauses and
//! moves on. All that decides is what servers run; here it is only said when.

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

/// A server that is played.
pub struct Played<S: LogStore, C> {
    node: Node,
    handler: PeerHandler,
    stages: Pipeline<S, C>,
    events: Vec<Event>,
    /// What the log thread and the apply thread have begun with.
    writing: Vec<LogWork>,
    applying: Vec<ApplyWork>,
}

impl<S: LogStore, C> fmt::Debug for Played<S, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimNode").finish_non_exhaustive()
    }
}

/// Played servers are members from the start, or are made so by name.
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
    /// Starts a server whose clock runs at this speed, in percent.
    ///
    /// # Errors
    /// See [`StartError`].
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
        // Set once.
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

    /// The handle that requests use.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Where consensus stands.
    pub fn status(&self) -> Status {
        self.stages.raft.server.raft().status()
    }

    /// Whether reads are served here without asking anybody.
    pub fn has_lease(&self) -> bool {
        let shared = self.node.shared();
        shared.progress.has_lease(|| shared.clock.now())
    }

    /// Up to where the state was shown, for the next life.
    pub fn shown(&self) -> Shown {
        self.node
            .shared()
            .shown
            .get()
            .map(Shown::recalled)
            .unwrap_or_default()
    }

    /// When the raft thread has its next turn: at once if there is mail for it.
    pub fn turns_at(&self) -> Option<Instant> {
        match self.node.shared().raft.depth().0 {
            0 => self.stages.raft.wakes_at(),
            _ => Some(now()),
        }
    }

    /// A turn of the raft thread. It applies what it may itself, unless apply `is_busy`, and writes to the log of a follower
    /// whose disk `is_quick`.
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

    /// The log thread, if it has nothing to do, takes what waits for it. Answers whether there was anything.
    pub fn begin_writing(&mut self) -> bool {
        let is_idle = self.writing.is_empty();
        if is_idle {
            self.writing = self.stages.log.take();
        }
        is_idle && !self.writing.is_empty()
    }

    /// It has written and synced it.
    pub fn written(&mut self) {
        self.stages.log.work(&mut self.writing);
    }

    /// The apply thread, if it has nothing to do, takes what waits for it. Answers whether there was anything.
    pub fn begin_applying(&mut self) -> bool {
        let is_idle = self.applying.is_empty();
        if is_idle {
            self.applying = self.stages.apply.take();
        }
        is_idle && !self.applying.is_empty()
    }

    /// It applies it.
    pub fn applied(&mut self) {
        self.stages.apply.work(&mut self.applying);
    }

    /// The durable copy of the state takes in what there is, and is flushed.
    pub fn checkpoint(&mut self) {
        self.stages.copy.step();
        self.stages.copy.flush();
    }

    /// A raft message came.
    pub fn hear(&self, from: RaftId, message: Bytes) {
        self.handler.raft(from, message);
    }

    /// A call came: the answer.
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

    /// Another server asks this one, which leads, to be taken in.
    pub fn take_in(&self, server: ServerRow) -> BoxFuture<'static, ()> {
        let node = self.node.clone();
        Box::pin(async move {
            // It asks again.
            let _ = node.take_in_here(server, false).await;
        })
    }

    /// The number and the rows of the view that is pinned for a server; `None` if there is none any more.
    pub fn rows_for(&self, to: RaftId, head: &[u8]) -> Option<(u64, Vec<u8>)> {
        let (view, state, members) = snapshots::asked_for(self.node.shared(), to, head)?;
        let mut rows = Vec::new();
        snapshots::write(&state, members, &mut rows).ok()?;
        Some((view, rows))
    }

    /// They were sent.
    pub fn sent_rows(&self, view: u64) {
        self.node.shared().tell(Event::Fetched(view, true));
    }

    /// The process dies. What the log thread had begun with may be in the file, but was not synced.
    ///
    /// # Errors
    /// If the log cannot be written.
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
                // It syncs by itself: death comes before it.
                LogWork::Reset(_) => break,
            }
        }
        Ok(())
    }
}
