//! A simulated machine: a disk, a clock and, while its process runs, a Lictor server. The work of the
//! server's threads runs here one step at a time, after random delays.
//!
//! ```text
//! requests, RPCs ─> tasks ─PollTasks─> node ─> raft ─RaftStep─┬─ log ─LogWritten─> SimDisk
//! packets ────────────────────────────────────────────────────┤
//!                                                             └─ apply ─Applied─> state, replies, watchers;
//!                                                                                 periodically Checkpoint
//! ```

pub(crate) mod corruption;
mod disk;
mod joining;
pub(crate) mod request_handlers;
mod restore;
mod stats;
mod tasks;
mod transport;
pub(crate) mod values;
mod volume;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lictor_core::Link;
use lictor_node::{
    AclCheckInputs, AutopilotConfig, Node, PeerTransport as _, ReadWatermark, SimMember, SimNode,
};
use lictor_proto::v1::{Entry, NodeRow, ProposeRequest, Register, ServiceRow};
use lictor_proto::{CLUSTER_VERSION_MAX, Command, LogIndex, RaftId};
use lictor_raft::{
    EntryKind, LogEntry, LogPosition, LogReader as _, LogStore as _, MemLog, SimDisk, SplitMix, Status,
};
use lictor_state::State;
use prost::Message as _;

use crate::invariants::{
    CheckResult, INITIAL_MANAGEMENT, InvariantViolation, LockChecker, QueueChecker, RaftChecker,
    ReferenceModel, ensure,
};
use crate::request::{Packet, PeerMessage, Reply, Request, Route, Sender};
use disk::{LogEvent, LogEvents, RecordingLog, SimCheckpoint};
use joining::{Joining, RecordFile};
pub(crate) use joining::{host_address, member};
pub use stats::RunStats;
use tasks::Tasks;
use transport::SimTransport;
pub(crate) use transport::Takeover;
use values::{Reader, SimValueStore};
use volume::SimVolume;

/// A time or duration in microseconds on the simulator's drift-free clock.
pub(crate) type Micros = u64;

/// A deadline that is never reached.
const NEVER: Micros = u64::MAX;
/// Interval between the pings on each lasting connection, as in the real transport.
const PING_INTERVAL: Micros = 500_000;
/// Autopilot's stabilization time: how long a new server must be healthy before it is promoted.
const STABILIZATION_TIME: Duration = Duration::from_secs(1);

/// An event within one server.
#[derive(Debug, Clone)]
pub(crate) enum ServerEvent {
    /// The Raft thread runs one step.
    RaftStep,
    /// The log thread has finished a write.
    LogWritten,
    /// The apply thread has finished applying a batch of committed Raft log entries.
    Applied,
    /// The checkpoint thread flushes the applied state to the simulated disk.
    Checkpoint,
    /// The server's simulated executor polls the async tasks that have been woken.
    PollTasks,
    /// The rows of the Raft snapshot with this ID have been sent.
    SnapshotSent(u64),
    /// The transport pings its peers.
    Ping,
    Packet {
        packet: Packet,
        is_sender_running: bool,
    },
    /// The request with this ID failed, because its receiver is unreachable.
    Unreachable(u64),
    /// The connection of the request with this ID was reset. The request may still arrive.
    Reset(u64),
}

/// An action that a server requests from the simulator.
#[derive(Debug)]
pub(crate) enum ServerAction {
    Send(Route, PeerMessage),
    /// Reports that this server has appended an entry as the leader.
    Proposed(LogEntry),
    /// Reports that this server has accepted another process for a Raft ID.
    Admitted(Takeover),
    Schedule {
        after: Micros,
        event: ServerEvent,
    },
    Reply {
        client: usize,
        request_id: u64,
        reply: Reply,
    },
}

/// The simulation state that a server can access while it handles an event.
pub(crate) struct SimContext<'a> {
    pub(crate) now: Micros,
    /// The start of the run on tokio's clock.
    pub(crate) epoch: Instant,
    pub(crate) random: &'a mut SplitMix,
    /// Whether the servers of this run have a low threshold for large values.
    pub(crate) has_values_on_disk: bool,
    /// Autopilot's `max_trailing_logs` in this run.
    pub(crate) max_trailing_logs: u64,
    pub(crate) raft: &'a mut RaftChecker,
    pub(crate) model: &'a mut ReferenceModel,
    pub(crate) locks: &'a mut LockChecker,
    pub(crate) queues: &'a mut QueueChecker,
    pub(crate) stats: &'a mut RunStats,
    pub(crate) actions: &'a mut Vec<ServerAction>,
}

impl SimContext<'_> {
    fn schedule(&mut self, event: ServerEvent, after: Micros) {
        self.actions.push(ServerAction::Schedule { after, event });
    }

    fn micros(&self, at: Instant) -> Micros {
        let since = at.saturating_duration_since(self.epoch).as_nanos().div_ceil(1000);
        Micros::try_from(since).unwrap_or(NEVER)
    }
}

/// A simulated machine.
pub(crate) struct SimServer {
    pub(crate) id: u64,
    /// Equal to `id`, unless the machine is a clone of another.
    pub(crate) raft_id: u64,
    /// The number of the machine's address. At most one running machine has it.
    pub(crate) host: u64,
    /// Number of times that the process has started.
    pub(crate) incarnation: u64,
    /// Clock rate in percent; 100 means no drift.
    pub(crate) clock_percent: u32,
    /// The highest cluster version (feature level) that the Lictor build on this machine supports.
    pub(crate) max_version: u32,
    /// The server's `bootstrap_expect`.
    pub(crate) expect: u32,
    /// The server's `retry_join` at its next start.
    pub(crate) join_addresses: Vec<String>,
    record: RecordFile,
    pub(crate) volume: Arc<SimVolume>,
    disk: SimDisk,
    checkpoint: SimCheckpoint,
    watermark: ReadWatermark,
    /// The corruption that was injected since the process last started.
    pub(crate) corruption: Option<corruption::Corruption>,
    /// A copy of this machine's disk from earlier in the run, used to simulate restoring a stale backup.
    backup: Option<Backup>,
    /// The simulator's copy of the most recent entries in this server's Raft log, kept for the invariant
    /// checks.
    entries: BTreeMap<LogIndex, LogEntry>,
    /// The process while it has no cluster.
    joining: Option<Joining>,
    /// The process once it has a cluster.
    pub(crate) process: Option<Process>,
    /// Whether the process is stopped, as by SIGSTOP. Its events then wait in `deferred`.
    pub(crate) paused: bool,
    pub(crate) deferred: Vec<ServerEvent>,
    /// The time until which the disk is slow. Until then, each disk sync takes `slow_sync`.
    pub(crate) slow_until: Micros,
    pub(crate) slow_sync: Micros,
    /// The time until which the apply thread makes no progress.
    pub(crate) apply_stalled_until: Micros,
}

struct Backup {
    /// An upper bound of the last Raft log position in this copy of the disk.
    last: LogPosition,
    disk: SimDisk,
    checkpoint: SimCheckpoint,
}

/// A running server process.
pub(crate) struct Process {
    sim_node: SimNode<RecordingLog<MemLog>, SimCheckpoint>,
    member: SimMember,
    tasks: Tasks,
    transport: Arc<SimTransport>,
    values: Arc<SimValueStore>,
    log_events: LogEvents,
    /// The scheduled time of the next Raft step.
    next_step_at: Micros,
    is_poll_scheduled: bool,
    applied: LogIndex,
    /// The applied index, the KV table index and the index of one key prefix at the last check. None of them
    /// may decrease, except that a snapshot restore lowers the last two.
    seen: [u64; 3],
    /// The index of the last snapshot restore, as of the last check.
    restored_index: u64,
    /// [`State::replaced_at`] at the last check.
    replaced_at: LogIndex,
}

/// Configures autopilot and enables ACLs on server `id`. Its wall clock is the true time since the start of the run.
fn configure(sim_node: &mut SimNode<RecordingLog<MemLog>, SimCheckpoint>, id: u64, context: &SimContext<'_>) {
    let epoch = context.epoch;
    sim_node.node().members().configure_autopilot(AutopilotConfig {
        server_stabilization_time: STABILIZATION_TIME,
        max_trailing_logs: context.max_trailing_logs,
        ..AutopilotConfig::default()
    });
    let initial_management = INITIAL_MANAGEMENT.to_owned();
    sim_node.enable_acl_tasks(initial_management, move || {
        let now_ns = (tokio::time::Instant::now().into_std() - epoch).as_nanos();
        AclCheckInputs {
            now_ns: u64::try_from(now_ns).unwrap_or(u64::MAX),
            accessor_id: (u128::from(id) << 64 | now_ns).to_be_bytes(),
        }
    });
}

impl SimServer {
    /// Creates a machine with an empty disk.
    pub(crate) fn new(id: u64, host: u64, max_version: u32) -> Self {
        Self {
            id,
            raft_id: id,
            host,
            incarnation: 0,
            clock_percent: 100,
            max_version,
            expect: 0,
            join_addresses: Vec::new(),
            record: RecordFile::default(),
            joining: None,
            volume: Arc::default(),
            disk: SimDisk::default(),
            checkpoint: SimCheckpoint::default(),
            watermark: ReadWatermark::default(),
            corruption: None,
            backup: None,
            entries: BTreeMap::new(),
            process: None,
            paused: false,
            deferred: Vec::new(),
            slow_until: 0,
            slow_sync: 0,
            apply_stalled_until: 0,
        }
    }

    /// Returns a clone of this machine on `host`, with a copy of this one's disk.
    pub(crate) fn clone_on_host(&self, id: u64, host: u64) -> Self {
        Self {
            raft_id: self.raft_id,
            record: self.record.image(),
            disk: self.disk.image(),
            checkpoint: self.checkpoint.image(),
            ..Self::new(id, host, self.max_version)
        }
    }

    fn transport(&self) -> Option<&SimTransport> {
        let running = self.process.as_ref().map(|process| &process.transport);
        running
            .or(self.joining.as_ref().map(|joining| &joining.transport))
            .map(|transport| &**transport)
    }

    /// Returns the identity of the running process, with or without a cluster.
    pub(crate) fn sender(&self) -> Option<&Arc<Sender>> {
        self.transport().map(|transport| &transport.2)
    }

    /// Returns the state of this server's connection to `peer`.
    pub(crate) fn link(&self, peer: u64) -> Link {
        self.transport()
            .map_or_else(Link::default, |transport| transport.link(RaftId(peer)))
    }

    /// Closes this server's connections with `machine`, whose process has ended.
    pub(crate) fn disconnect(&self, machine: u64) {
        self.transport()
            .inspect(|transport| transport.disconnect(machine));
    }

    /// Returns whether the process has found that it is a clone of a running server.
    pub(crate) fn is_clone(&self) -> bool {
        self.process
            .as_ref()
            .is_some_and(|process| process.member.is_clone())
    }

    /// Makes the simulator's copy of the log match the entries that are left on the disk, which a power
    /// loss, a corruption or a stale image may have changed.
    fn reload_entries(&mut self) {
        let Ok(log) = MemLog::open(&self.disk) else { return };
        let (log, reader, _) = log.split();
        let (low, high) = (
            LogIndex(log.truncated.index.0 + 1),
            LogIndex(log.last.index.0 + 1),
        );
        let entries = reader.entries(low, high, u64::MAX).unwrap_or_default();
        self.entries = entries.into_iter().map(|entry| (entry.index, entry)).collect();
    }

    /// Handles one event in this server.
    pub(crate) fn handle(&mut self, event: ServerEvent, context: &mut SimContext<'_>) -> CheckResult {
        let Some(process) = &mut self.process else {
            return self.handle_joining(event, context);
        };
        match event {
            // The next Raft step was rescheduled after this event was queued, so ignore this event.
            ServerEvent::RaftStep if context.now < process.next_step_at => return Ok(()),
            ServerEvent::RaftStep => {
                process.next_step_at = NEVER;
                let is_apply_busy = context.now < self.apply_stalled_until || context.random.below(3) == 0;
                process.sim_node.step(is_apply_busy);
            }
            ServerEvent::LogWritten => process.sim_node.finish_log_write(),
            ServerEvent::Applied if context.now < self.apply_stalled_until => {
                context.schedule(ServerEvent::Applied, self.apply_stalled_until - context.now);
            }
            ServerEvent::Applied => process.sim_node.finish_apply(),
            ServerEvent::Checkpoint => {
                let pause = 200_000 + context.random.below(1_500_000);
                context.schedule(ServerEvent::Checkpoint, pause);
                process.sim_node.checkpoint();
                self.watermark = process.sim_node.read_watermark();
                self.checkpoint.check_flushed_values();
            }
            ServerEvent::PollTasks => {
                process.is_poll_scheduled = false;
                process.tasks.poll();
            }
            ServerEvent::SnapshotSent(view) => {
                context.stats.snapshots += 1;
                process.sim_node.snapshot_sent(view);
            }
            ServerEvent::Ping => {
                context.schedule(ServerEvent::Ping, PING_INTERVAL);
                process.transport.ping();
            }
            ServerEvent::Packet {
                packet,
                is_sender_running,
            } => {
                if process
                    .transport
                    .admit(&process.member, &packet, is_sender_running)
                {
                    process.receive(packet, context);
                }
                context.actions.extend(
                    process
                        .transport
                        .take_takeovers()
                        .into_iter()
                        .map(ServerAction::Admitted),
                );
            }
            ServerEvent::Reset(request_id) => process.transport.reset(request_id),
            ServerEvent::Unreachable(request_id) => process.transport.complete(request_id, None),
        }
        self.after_step(context)
    }

    /// Starts serving a client request.
    pub(crate) fn request(
        &mut self,
        client: usize,
        request_id: u64,
        request: Request,
        context: &mut SimContext<'_>,
    ) -> CheckResult {
        if let Some(process) = &mut self.process {
            let node = process.sim_node.node().clone();
            let values = Arc::clone(&process.values);
            process.tasks.serve(node, values, client, request_id, request);
        }
        self.after_step(context)
    }

    /// Cancels a request whose client has disconnected.
    pub(crate) fn cancel_request(&mut self, client: usize, request_id: u64) {
        if let Some(process) = &mut self.process {
            process.tasks.cancel_request(client, request_id);
        }
    }

    /// Runs after every step: checks the invariants, emits outgoing messages and replies, and schedules
    /// follow-up work.
    pub(crate) fn after_step(&mut self, context: &mut SimContext<'_>) -> CheckResult {
        self.checkpoint.values.report(self.id, context.stats)?;
        self.check_log(context)?;
        self.check_durability(context)?;
        self.check_state(context)?;
        let slow = (context.now < self.slow_until).then_some(self.slow_sync);
        let Some(process) = &mut self.process else {
            return Ok(());
        };
        for task in process.transport.take_tasks() {
            process.tasks.add(task);
        }
        let out = process.transport.take_outgoing().into_iter();
        context
            .actions
            .extend(out.map(|(route, body)| ServerAction::Send(route, body)));
        for completed in process.tasks.take_completed() {
            completed.count(context.stats);
            let (client, request_id, reply) = (completed.client, completed.request_id, completed.reply);
            context.actions.push(ServerAction::Reply {
                client,
                request_id,
                reply,
            });
        }
        if process.sim_node.start_log_write() {
            let sync = slow.unwrap_or_else(|| 100 + context.random.below(1_500));
            context.schedule(ServerEvent::LogWritten, sync);
        }
        if process.sim_node.start_apply() {
            let time = match context.random.below(200) {
                0 => context.random.below(300_000),
                _ => 20 + context.random.below(300),
            };
            context.schedule(ServerEvent::Applied, time);
        }
        process.schedule_work(context);
        Ok(())
    }

    /// Checks the Raft log entries appended since the last simulation step: they must satisfy log matching,
    /// and this server's build must be able to decode them.
    fn check_log(&mut self, context: &mut SimContext<'_>) -> CheckResult {
        let Some(process) = &self.process else {
            return Ok(());
        };
        for log_event in process.log_events.lock().drain(..) {
            let entry = match log_event {
                LogEvent::Reset => {
                    self.entries.clear();
                    continue;
                }
                LogEvent::Entry(entry) => entry,
            };
            if self.max_version < CLUSTER_VERSION_MAX && entry.kind == EntryKind::Normal {
                let command = Command::from_entry_bytes(entry.data.clone()).ok().flatten();
                let required_version = command.map_or(0, |command| command.min_cluster_version());
                ensure(required_version <= self.max_version, || {
                    format!(
                        "server {} received entry {}, which its build cannot decode",
                        self.id, entry.index
                    )
                })?;
            }
            self.entries.split_off(&entry.index);
            let before = self.entries.last_key_value();
            let before = before.filter(|(index, _)| index.0 + 1 == entry.index.0);
            let before = before.map(|(_, entry)| entry.term);
            let checksum = crc32c::crc32c(&entry.data);
            context
                .raft
                .check_append(self.id, (entry.index, entry.term), checksum, before)?;
            let status = process.sim_node.status();
            if status.is_leader && status.term == entry.term {
                context.actions.push(ServerAction::Proposed(entry.clone()));
            }
            self.entries.insert(entry.index, entry);
        }
        while self.entries.len() > 1000 {
            self.entries.pop_first();
        }
        Ok(())
    }

    /// Checks the invariants of the server's latest applied state, which readers see, if the applied index
    /// has changed.
    fn check_state(&mut self, context: &mut SimContext<'_>) -> CheckResult {
        let Some(process) = &mut self.process else {
            return Ok(());
        };
        let view = Arc::clone(&process.sim_node.node().view());
        let applied = view.applied().0;
        if applied != process.applied {
            process.applied = applied;
            process.values.read_as(Reader::Checker, || {
                ReferenceModel::check_server(context, self.id, &self.entries, &view)
            })?;
            process.check_monotonic_indexes(self.id, &view)?;
            process.tasks.check_no_missed_wakeups(self.id, &view)?;
        }
        Ok(())
    }

    /// Saves a copy of the machine's disk for a later [`Self::restore`], unless a copy exists. Returns the
    /// last Raft log position in the copy.
    pub(crate) fn back_up(&mut self) -> Option<LogPosition> {
        if let (None, Some(status)) = (&self.backup, self.status()) {
            self.backup = Some(Backup {
                disk: self.disk.image(),
                checkpoint: self.checkpoint.image(),
                last: LogPosition {
                    index: status.last,
                    term: status.term,
                },
            });
        }
        self.backup.as_ref().map(|backup| backup.last)
    }

    /// Replaces the machine's disk with the copy that [`Self::back_up`] saved, as if an operator restored a
    /// stale backup.
    pub(crate) fn restore(&mut self) {
        if let Some(backup) = self.backup.take() {
            Backup {
                disk: self.disk,
                checkpoint: self.checkpoint,
                ..
            } = backup;
            self.watermark = ReadWatermark::default();
        }
    }

    /// Returns whether this server has a durable record that server `member` acknowledged a Raft log position
    /// beyond `than`.
    pub(crate) fn has_seen_ack_beyond(&self, member: u64, than: LogPosition) -> bool {
        self.watermark
            .acknowledged()
            .has_acked_beyond(RaftId(member), than)
    }

    /// Returns the Raft status, or `None` if the process is not running.
    pub(crate) fn status(&self) -> Option<Status> {
        self.process.as_ref().map(|process| process.sim_node.status())
    }

    /// Returns the server's latest applied state, which readers see, or `None` if the process is not running.
    pub(crate) fn state(&self) -> Option<Arc<State>> {
        let process = self.process.as_ref()?;
        Some(Arc::clone(&process.node().view()))
    }

    /// Returns whether this server holds a leader lease, which lets it serve reads without contacting a
    /// quorum.
    pub(crate) fn has_lease(&self) -> bool {
        self.process
            .as_ref()
            .is_some_and(|process| process.sim_node.has_lease())
    }

    /// Kills the process. With `power_loss`, unsynced disk writes can be lost too. Returns the (client,
    /// request ID) pairs of the requests in flight.
    pub(crate) fn crash(
        &mut self,
        power_loss: bool,
        random: &mut SplitMix,
        context: &mut SimContext<'_>,
    ) -> Result<Vec<(usize, u64)>, InvariantViolation> {
        self.paused = false;
        self.deferred.clear();
        self.joining = None;
        let Some(process) = self.process.take() else {
            return Ok(Vec::new());
        };
        context.stats.crashes += 1;
        let watermark = process.sim_node.read_watermark();
        let in_flight = process.tasks.in_flight();
        let written = process.sim_node.crash();
        written.map_err(|error| {
            InvariantViolation(format!("failed to write the Raft log during a crash: {error}"))
        })?;
        self.checkpoint.values.crash(random, context.stats);
        if power_loss {
            self.disk.crash(random.next_u64());
        } else {
            self.watermark = watermark;
        }
        Ok(in_flight)
    }
}

impl Process {
    fn new(
        sim_node: SimNode<RecordingLog<MemLog>, SimCheckpoint>,
        member: SimMember,
        tasks: Tasks,
        transport: Arc<SimTransport>,
        values: Arc<SimValueStore>,
        log_events: LogEvents,
    ) -> Self {
        let state = Arc::clone(&sim_node.node().view());
        Self {
            sim_node,
            member,
            tasks,
            transport,
            values,
            log_events,
            next_step_at: NEVER,
            is_poll_scheduled: false,
            applied: state.applied().0,
            seen: [0; 3],
            restored_index: state.meta().restored_index,
            replaced_at: state.replaced_at(),
        }
    }

    pub(crate) fn node(&self) -> &Node {
        self.sim_node.node()
    }

    /// Returns the committed index that this server gives its client agents to send with their writes, or `None` if the cluster
    /// does not deduplicate writes.
    pub(crate) fn writes_since(&self) -> Option<LogIndex> {
        self.sim_node.writes_since()
    }

    /// Runs a task in this process until it completes or the process ends.
    pub(crate) fn spawn(&mut self, task: futures_util::future::BoxFuture<'static, ()>) {
        self.tasks.add(task);
    }

    /// Removes a server from the cluster as an operator would. If this fails, the simulated operator retries
    /// later.
    pub(crate) fn remove_member(&mut self, id: u64) {
        let node = self.sim_node.node().clone();
        self.tasks.add(Box::pin(async move {
            let _ = node.members().remove_member(None, RaftId(id)).await;
        }));
    }

    /// Starts to leave the cluster, as before a graceful shutdown.
    pub(crate) fn leave(&mut self) {
        let node = self.sim_node.node().clone();
        self.tasks.add(Box::pin(async move {
            // A server that fails to leave remains a member.
            let _ = node.leave_as_server().await;
        }));
    }

    /// Proposes a service registration with a negative port. This command requires cluster version 1, so it
    /// must not reach the Raft log until all servers are upgraded.
    pub(crate) fn register_negative_port(&mut self) {
        let node = self.sim_node.node().clone();
        let register = Command::Register(Box::new(Register {
            node: Some(NodeRow {
                node: "web".to_owned(),
                address: "10.0.0.1".to_owned(),
                ..NodeRow::default()
            }),
            service: Some(ServiceRow {
                node: "web".to_owned(),
                id: "web".to_owned(),
                service: "web".to_owned(),
                port: -1,
                ..ServiceRow::default()
            }),
            ..Register::default()
        }));
        self.tasks.add(Box::pin(async move {
            // Ignore the result: the leader rejects this proposal until all servers run a build that can
            // decode it.
            let _ = node.propose(register).await;
        }));
    }

    fn receive(&mut self, packet: Packet, context: &mut SimContext<'_>) {
        let (from, reply_to) = (
            packet.sender.server.raft_id,
            (packet.sender.process.machine, packet.is_stream),
        );
        match packet.body {
            PeerMessage::Raft(message) => self.sim_node.deliver_raft_message(RaftId(from), message),
            PeerMessage::Ping => {}
            PeerMessage::Rpc {
                request_id,
                kind,
                body,
            } => {
                let entry = match kind {
                    SimMember::PROPOSE_ONCE => ProposeRequest::decode(body.clone())
                        .ok()
                        .and_then(|request| Entry::decode(request.entry).ok()),
                    _ => Entry::decode(body.clone()).ok(),
                };
                let is_txn = entry.is_some_and(|entry| matches!(entry.command, Some(Command::Txn(_))));
                let mut response = self.member.handle_rpc(&packet.sender.server, kind, body);
                if is_txn || kind == SimMember::RECALL_WRITE {
                    // These responses can contain a transaction's results, so building them reads stored values on behalf of a
                    // client.
                    response = self.values.polled_as(Reader::Client, response);
                } else if kind == SimMember::FETCH_VALUE {
                    response = self.values.polled_as(Reader::Repair, response);
                }
                let transport = Arc::clone(&self.transport);
                self.tasks.add(Box::pin(async move {
                    transport.reply(reply_to, request_id, Some(response.await));
                }));
            }
            PeerMessage::Fetch { request_id, head } => {
                let response = self.values.read_as(Reader::Snapshot, || {
                    self.sim_node.encode_snapshot(RaftId(from), &head)
                });
                if let Some((view, _)) = response {
                    context.schedule(ServerEvent::SnapshotSent(view), 1000);
                }
                let response = response.map(|(_, rows)| rows.into());
                self.transport.reply(reply_to, request_id, response);
            }
            PeerMessage::Response { request_id, response } => self.transport.complete(request_id, response),
        }
    }

    /// Schedules the next task poll and the next Raft step, if either is due.
    fn schedule_work(&mut self, context: &mut SimContext<'_>) {
        if !self.is_poll_scheduled && self.tasks.has_woken() {
            self.is_poll_scheduled = true;
            let soon = context.random.below(200);
            context.schedule(ServerEvent::PollTasks, soon);
        }
        let Some(at) = self.sim_node.next_step_at() else {
            return;
        };
        let late = match context.random.below(200) {
            0 => context.random.below(30_000),
            _ => context.random.below(300),
        };
        let at = context.micros(at).max(context.now);
        // If a Raft step is already scheduled, keep it unless it would run more than 300 microseconds after
        // the time at which the server needs it.
        if self.next_step_at == NEVER || at + 300 < self.next_step_at {
            self.next_step_at = at + late;
            context.schedule(ServerEvent::RaftStep, self.next_step_at - context.now);
        }
    }

    /// Checks that the applied index and the `X-Consul-Index` values of KV reads never decrease while the
    /// process runs. A restore may lower them, but must mark the state as replaced, which blocking queries and
    /// caches rely on.
    fn check_monotonic_indexes(&mut self, id: u64, state: &State) -> CheckResult {
        let restored_index = state.meta().restored_index;
        let is_replaced =
            std::mem::replace(&mut self.replaced_at, state.replaced_at()) != state.replaced_at();
        if std::mem::replace(&mut self.restored_index, restored_index) < restored_index {
            ensure(is_replaced, || {
                format!(
                    "the state of server {id} includes the restore at {restored_index}, but is not marked as replaced"
                )
            })?;
            self.seen[1..].fill(0);
        }
        let now = [
            state.applied().0.0,
            state.kv_table_index().0,
            state.kv_list_index(b"reg/").0,
        ];
        let seen = std::mem::replace(&mut self.seen, now);
        let grown = now.iter().zip(seen).all(|(now, seen)| *now >= seen);
        ensure(grown, || {
            format!(
                "the applied, KV table or key prefix index on server {id} decreased from {seen:?} to {now:?}"
            )
        })
    }
}
