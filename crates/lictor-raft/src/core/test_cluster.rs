//! A deterministic test cluster of Raft members with simulated logs and network. Time and I/O advance only
//! when a test drives them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lictor_proto::{LogIndex, RaftId};
use raft::eraftpb::{Message, MessageType};

use super::Core;
use crate::{
    CommittedEntry, ConfChangeAck, Config, Input, LogPosition, LogStore as _, LogTask, LogWriter as _,
    MemLog, MemReader, MemWriter, Membership, MonoTime, Output, PeerMessage, Proposal, ProposalId, ReadId,
    RecoveredLog, RejectReason, RoleChange, SimDisk, StateMetadata, open,
};

/// The tick interval, in hundredths of a millisecond.
const TICK: u64 = 2000;

/// A copy of a member's state machine at some index: the applied entries and the membership.
#[derive(Clone)]
pub(super) struct StateView {
    pub(super) mark: StateMetadata,
    pub(super) applied: Vec<CommittedEntry>,
}

/// A job for the simulated log thread.
pub(super) enum LogWork {
    Append(LogTask),
    Compact(LogPosition),
    Reset(LogPosition),
}

/// A job for the simulated apply thread.
pub(super) enum ApplyWork {
    Entries(LogIndex),
    Conf(LogIndex),
    Install {
        from: RaftId,
        position: LogPosition,
        descriptor: Vec<u8>,
    },
}

#[expect(
    clippy::struct_excessive_bools,
    reason = "each flag is an independent fault that a test can inject"
)]
pub(super) struct TestNode {
    pub(super) core: Core<MemReader>,
    writer: MemWriter,
    pub(super) disk: SimDisk,
    /// While set, log tasks queue up instead of being written.
    pub(super) stall_disk: bool,
    pub(super) log_work: Vec<LogWork>,
    /// While set, the apply thread makes no progress.
    pub(super) stall_apply: bool,
    /// While set, a snapshot installation does not start.
    pub(super) stall_install: bool,
    pub(super) apply_queue: VecDeque<ApplyWork>,
    /// The member's local clock, in hundredths of a millisecond. `next_tick` uses the same clock.
    pub(super) clock: u64,
    next_tick: u64,
    /// The clock rate in percent. 100 means no drift.
    pub(super) clock_rate: u64,
    /// While set, the member does nothing but its clock keeps running, as under SIGSTOP.
    pub(super) paused: bool,
    pub(super) lease: Option<MonoTime>,
    /// The followers for which this member requested a Raft snapshot that has not been created yet.
    pub(super) snapshot_requests: Vec<RaftId>,
    pub(super) stall_snapshots: bool,
    pub(super) installs: usize,
    /// The `log_bytes` of the last `Output::Install`: the size of the uncommitted entries that the snapshot replaced.
    pub(super) replaced_log_bytes: u64,
    pub(super) compacted: Vec<LogPosition>,
    pub(super) applied: Vec<CommittedEntry>,
    pub(super) applied_to: LogIndex,
    pub(super) rejected: Vec<(ProposalId, RejectReason)>,
    pub(super) reads: Vec<(ReadId, LogIndex)>,
    pub(super) failed_reads: Vec<ReadId>,
    pub(super) roles: Vec<RoleChange>,
    pub(super) members: Vec<(LogIndex, Membership)>,
}

pub(super) struct TestCluster {
    pub(super) nodes: BTreeMap<u64, TestNode>,
    pub(super) network: VecDeque<PeerMessage>,
    pub(super) isolated: BTreeSet<u64>,
    /// Directed `(from, to)` links on which all messages are dropped.
    pub(super) blocked_links: BTreeSet<(u64, u64)>,
    /// The one-way delay of directed `(from, to)` links, in milliseconds. Other links have none.
    pub(super) delays_ms: BTreeMap<(u64, u64), u64>,
    /// The messages on delayed links, by the time at which they enter `network`.
    pub(super) delayed: BTreeMap<MonoTime, Vec<PeerMessage>>,
    pub(super) now: MonoTime,
    /// Each member's durable state. A member without an entry starts from the bootstrap state.
    pub(super) flushed: BTreeMap<u64, StateView>,
    /// The states captured for snapshots. A snapshot descriptor is an index into this list.
    pub(super) views: Vec<StateView>,
    /// Number of successful snapshot installations.
    pub(super) installed: usize,
    /// All messages sent since the test last cleared this list.
    pub(super) sent: Vec<Message>,
    state: StateMetadata,
}

/// Returns a test configuration that retains little log. The election timeout is fixed at `15 + id` ticks, so
/// the lowest ID wins.
pub(super) fn config(id: u64, incarnation: u64) -> Config {
    let timeout = 15 + usize::try_from(id).unwrap();
    Config {
        election_ticks_fixed: Some(timeout),
        trailing_entries: 10,
        max_retained_entries: 50,
        follower_timeout_ms: 1000,
        ..Config::new(RaftId(id), incarnation)
    }
}

impl TestCluster {
    /// Starts a cluster of members 1 to `count`.
    pub(super) fn new(count: u64) -> Self {
        Self::with_settings(count, config)
    }

    pub(super) fn with_settings(count: u64, settings: fn(u64, u64) -> Config) -> Self {
        let state = StateMetadata::bootstrap(Membership::from_voters((1..=count).map(RaftId)));
        let (nodes, network, isolated) = (BTreeMap::new(), VecDeque::new(), BTreeSet::new());
        let mut cluster = Self {
            nodes,
            network,
            isolated,
            blocked_links: BTreeSet::new(),
            delays_ms: BTreeMap::new(),
            delayed: BTreeMap::new(),
            now: MonoTime(0),
            flushed: BTreeMap::new(),
            views: Vec::new(),
            installed: 0,
            sent: Vec::new(),
            state,
        };
        for id in 1..=count {
            cluster.start(settings(id, 1), SimDisk::default());
        }
        cluster
    }

    /// Starts a cluster and waits until member 1 is elected leader.
    pub(super) fn with_leader(count: u64) -> Self {
        let mut cluster = Self::new(count);
        cluster.tick_until(|cluster| cluster.node(1).core.status().is_leader);
        cluster.settle();
        cluster
    }

    /// Starts a member from the log on `disk` and its last flushed state.
    pub(super) fn start(&mut self, config: Config, disk: SimDisk) {
        let id = config.id.0;
        let log = MemLog::open(&disk).unwrap();
        let initial = StateView {
            mark: self.state.clone(),
            applied: Vec::new(),
        };
        let view = self.flushed.get(&id).unwrap_or(&initial).clone();
        let (core, writer) = open(log, config, &view.mark).unwrap();
        let node = TestNode {
            core,
            writer,
            disk,
            stall_disk: false,
            log_work: Vec::new(),
            stall_apply: false,
            stall_install: false,
            apply_queue: VecDeque::new(),
            clock: self.now.0 * 100,
            next_tick: self.now.0 * 100 + TICK,
            clock_rate: 100,
            paused: false,
            lease: None,
            snapshot_requests: Vec::new(),
            stall_snapshots: false,
            installs: 0,
            replaced_log_bytes: 0,
            compacted: Vec::new(),
            applied: view.applied,
            applied_to: view.mark.applied.index,
            rejected: Vec::new(),
            reads: Vec::new(),
            failed_reads: Vec::new(),
            roles: Vec::new(),
            members: vec![(view.mark.applied.index, view.mark.members)],
        };
        self.nodes.insert(id, node);
        self.input(id, Input::Start);
    }

    pub(super) fn node(&mut self, id: u64) -> &mut TestNode {
        self.nodes.get_mut(&id).unwrap()
    }

    /// Passes an input to member `id` and executes the outputs. Delivers no messages and performs no I/O.
    pub(super) fn input(&mut self, id: u64, input: Input) {
        let mut out = Vec::new();
        let node = self.node(id);
        let now = MonoTime(node.clock / 100);
        node.core.handle(input, now, &mut out);
        for output in out {
            self.execute(id, output);
        }
    }

    /// Passes leader 1 an outdated append rejection from member 2, at that member's matched index.
    pub(super) fn deliver_stale_rejection(&mut self) {
        let leader = &self.node(1).core;
        let mut rejection = Message {
            from: 2,
            to: 1,
            term: leader.status().term.0,
            index: leader.peers()[0].matched.0,
            reject: true,
            reject_hint: 3,
            log_term: 2,
            ..Message::default()
        };
        rejection.set_msg_type(MessageType::MsgAppendResponse);
        self.input(1, Input::Peer(PeerMessage::from_raft(&rejection)));
    }

    fn execute(&mut self, id: u64, output: Output) {
        let node = self.nodes.get_mut(&id).unwrap();
        match output {
            Output::Send(message) => self.send(message),
            Output::Append(task) => node.log_work.push(LogWork::Append(task)),
            Output::Compact(to) => {
                node.compacted.push(to);
                node.log_work.push(LogWork::Compact(to));
            }
            Output::ResetLog(to) => node.log_work.push(LogWork::Reset(to)),
            Output::Apply(entries) => {
                node.apply_queue
                    .push_back(ApplyWork::Entries(entries.last().unwrap().index));
                node.applied.extend(entries);
            }
            Output::ApplyConf(entry) => {
                node.apply_queue.push_back(ApplyWork::Conf(entry.index));
                node.applied.push(entry);
            }
            Output::Lease { until } => node.lease = until,
            Output::WantSnapshot { to } => {
                node.snapshot_requests.push(to);
                if !node.stall_snapshots {
                    self.create_snapshot(id);
                }
            }
            Output::Install {
                from,
                position,
                descriptor,
                log_bytes,
                ..
            } => {
                node.installs += 1;
                node.replaced_log_bytes = log_bytes;
                node.apply_queue.push_back(ApplyWork::Install {
                    from,
                    position,
                    descriptor,
                });
            }
            Output::Members { index, members } => node.members.push((index, members)),
            Output::ReadReady { id, index } => node.reads.push((id, index)),
            Output::ReadFailed(id) => node.failed_reads.push(id),
            Output::Role(change) => node.roles.push(change),
            Output::Rejected(id, reason) => node.rejected.push((id, reason)),
        }
    }

    fn send(&mut self, message: PeerMessage) {
        match crate::message::decode(&message, message.to) {
            Ok((decoded, _)) => self.sent.extend(decoded),
            // raft-rs may address a message to its own sender. The recipient drops it.
            Err(reason) => assert_eq!(message.from, message.to, "{reason}"),
        }
        match self.delays_ms.get(&(message.from.0, message.to.0)) {
            None | Some(0) => self.network.push_back(message),
            Some(&ms) => self
                .delayed
                .entry(self.now.plus_ms(ms))
                .or_default()
                .push(message),
        }
    }

    /// Runs the network, disks and apply threads until all are idle. Returns the number of steps.
    pub(super) fn settle(&mut self) -> usize {
        for steps in 0..100_000 {
            if !self.step() {
                return steps;
            }
        }
        panic!("the cluster did not become idle within 100,000 steps");
    }

    /// Performs one pending action. Returns `false` if there was none.
    pub(super) fn step(&mut self) -> bool {
        for at in 0..self.network.len() {
            let (from, to) = (self.network[at].from.0, self.network[at].to.0);
            if self.nodes.get(&to).is_some_and(|node| node.paused) {
                // The message stays in the paused member's socket buffer.
                continue;
            }
            let Some(message) = self.network.remove(at) else {
                break;
            };
            if self.reaches(from, to) {
                self.input(to, Input::Peer(message));
            }
            return true;
        }
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        ids.iter()
            .any(|id| !self.node(*id).paused && (self.write(*id) || self.apply(*id)))
            || ids
                .iter()
                .any(|id| !self.node(*id).paused && self.signal_idle(*id))
    }

    /// Sends [`Input::Idle`] to a leader that has an unsent commit index. Returns `true` if it did.
    fn signal_idle(&mut self, id: u64) -> bool {
        let has_unsent = self.node(id).core.has_unsent_commit();
        if has_unsent {
            self.input(id, Input::Idle);
        }
        has_unsent
    }

    /// Returns `true` if a message from `from` would be delivered to `to`.
    pub(super) fn reaches(&self, from: u64, to: u64) -> bool {
        let is_isolated = |id| self.isolated.contains(&id);
        !is_isolated(from)
            && !is_isolated(to)
            && !self.blocked_links.contains(&(from, to))
            && self.nodes.contains_key(&to)
    }

    fn write(&mut self, id: u64) -> bool {
        let node = self.node(id);
        if node.stall_disk || node.log_work.is_empty() {
            return false;
        }
        let work = std::mem::take(&mut node.log_work);
        self.write_all(id, work);
        true
    }

    /// Completes only the oldest log task, like a busy disk.
    pub(super) fn write_first(&mut self, id: u64) {
        let work = self.node(id).log_work.remove(0);
        self.write_all(id, vec![work]);
    }

    fn write_all(&mut self, id: u64, work: Vec<LogWork>) {
        let mut tasks = Vec::new();
        self.node(id).run_log_work(work, &mut tasks);
        if let Some(last) = tasks.last() {
            self.input(id, Input::Persisted(last.ready_no));
        }
        for message in tasks.into_iter().flat_map(|task| task.messages) {
            self.send(message);
        }
    }

    fn apply(&mut self, id: u64) -> bool {
        let node = self.node(id);
        let installs = matches!(node.apply_queue.front(), Some(ApplyWork::Install { .. }));
        if node.stall_apply || (node.stall_install && installs) {
            return false;
        }
        let index = match node.apply_queue.pop_front() {
            None => return false,
            Some(ApplyWork::Entries(index)) => index,
            Some(ApplyWork::Conf(index)) => {
                node.applied_to = index;
                let conf = Some(ConfChangeAck::Accept);
                self.input(id, Input::Applied { index, conf });
                assert_eq!(self.node(id).members.last().map(|&(at, _)| at), Some(index));
                index
            }
            Some(ApplyWork::Install {
                from,
                position,
                descriptor,
            }) => {
                self.install(id, from.0, position, &descriptor);
                return true;
            }
        };
        self.node(id).applied_to = index;
        self.input(id, Input::Applied { index, conf: None });
        true
    }

    /// Captures a member's current state.
    pub(super) fn view(&mut self, id: u64) -> StateView {
        let node = self.node(id);
        let index = node.applied_to;
        let applied: Vec<_> = node
            .applied
            .iter()
            .filter(|entry| entry.index <= index)
            .cloned()
            .collect();
        let term = applied.last().map_or(lictor_proto::Term(1), |entry| entry.term);
        let members = node.members.last().unwrap().1.clone();
        let applied_at = LogPosition { index, term };
        StateView {
            mark: StateMetadata {
                applied: applied_at,
                installed: false,
                members,
            },
            applied,
        }
    }

    /// Makes a member's current state durable.
    pub(super) fn flush(&mut self, id: u64) {
        let mut view = self.view(id);
        let index = view.mark.applied.index;
        // Keep the `installed` flag of a state machine that came from a snapshot or bootstrap, until a log
        // entry is applied on top of it.
        let flushed = self.flushed.get(&id).map(|flushed| &flushed.mark);
        view.mark.installed = flushed.is_some_and(|mark| mark.installed && mark.applied == view.mark.applied);
        self.flushed.insert(id, view);
        self.report_flush(id, index);
    }

    /// Tells a member that its state is durable up to `durable`, and that no reader needs the log.
    pub(super) fn report_flush(&mut self, id: u64, durable: LogIndex) {
        let compactable = durable;
        self.input(id, Input::Flushed { durable, compactable });
    }

    /// Creates the Raft snapshot for a member's oldest pending request, and passes it to that member.
    pub(super) fn create_snapshot(&mut self, id: u64) {
        let to = self.node(id).snapshot_requests.remove(0);
        let view = self.view(id);
        let input = Input::SnapshotReady {
            to,
            position: view.mark.applied,
            members: view.mark.members.clone(),
            descriptor: self.views.len().to_be_bytes().to_vec(),
        };
        self.views.push(view);
        self.input(id, input);
    }

    fn install(&mut self, id: u64, from: u64, position: LogPosition, descriptor: &[u8]) {
        let ok = self.reaches(id, from) && self.reaches(from, id);
        if ok {
            let view = usize::from_be_bytes(descriptor.try_into().unwrap());
            let mut view = self.views[view].clone();
            assert_eq!(view.mark.applied, position);
            view.mark.installed = true;
            let node = self.node(id);
            (node.applied, node.applied_to) = (view.applied.clone(), position.index);
            node.members.push((position.index, view.mark.members.clone()));
            self.flushed.insert(id, view);
        }
        self.installed += usize::from(ok);
        self.input(id, Input::Installed { position, ok });
        if self.nodes.contains_key(&from) {
            self.input(from, Input::SnapshotSent { to: RaftId(id), ok });
        }
    }

    /// Advances time by one tick interval (20 ms), without running the network or disks.
    pub(super) fn tick(&mut self) {
        self.advance(20);
    }

    /// Advances time by `ms`, and ticks each member whose tick is due.
    pub(super) fn advance(&mut self, ms: u64) {
        self.now.0 += ms;
        while let Some(due) = self.delayed.first_entry().filter(|due| *due.key() <= self.now) {
            self.network.extend(due.remove());
        }
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        for id in ids {
            let node = self.node(id);
            node.clock += ms * node.clock_rate;
            if node.clock >= node.next_tick && !node.paused {
                // Schedule the next tick from the current time, so that ticks missed during a pause are not
                // replayed.
                node.next_tick = node.clock + TICK;
                self.input(id, Input::Tick);
            }
        }
    }

    /// Returns `true` if the member could serve a lease read now.
    pub(super) fn has_lease(&self, id: u64) -> bool {
        let node = &self.nodes[&id];
        node.lease.is_some_and(|until| MonoTime(node.clock / 100) < until)
    }

    /// Checks that no member holds a lease while another member is leader in a later term.
    pub(super) fn check_leases(&self) -> Result<(), String> {
        for &id in self.nodes.keys().filter(|&&id| self.has_lease(id)) {
            let term = self.nodes[&id].core.status().term;
            let mut others = self.nodes.iter().filter(|&(&other, _)| other != id);
            let rival = others.find(|(_, node)| {
                let status = node.core.status();
                status.is_leader && status.term > term
            });
            if let Some((rival, _)) = rival {
                return Err(format!(
                    "member {id} holds a lease in term {term} although member {rival} is leader in a \
                     later term"
                ));
            }
        }
        Ok(())
    }

    pub(super) fn ticks(&mut self, count: usize) {
        for _ in 0..count {
            self.tick();
            self.settle();
        }
    }

    /// Ticks until `done` returns `true`, and returns the number of ticks.
    pub(super) fn tick_until(&mut self, mut done: impl FnMut(&mut Self) -> bool) -> usize {
        for ticks in 0..500 {
            if done(self) {
                return ticks;
            }
            self.tick();
            self.settle();
        }
        panic!("the condition was not met within 500 ticks");
    }

    pub(super) fn propose(&mut self, id: u64, proposals: std::ops::Range<u64>) {
        let proposal = |id: u64| Proposal {
            id: ProposalId(id),
            data: format!("command {id}").into_bytes(),
        };
        self.input(id, Input::Propose(proposals.map(proposal).collect()));
    }

    pub(super) fn leader(&self) -> Option<u64> {
        let live = self.nodes.iter().filter(|(id, _)| !self.isolated.contains(id));
        live.filter(|(_, node)| node.core.status().is_leader)
            .map(|(&id, _)| id)
            .next()
    }

    pub(super) fn sent(&self, kind: MessageType) -> Vec<&Message> {
        self.sent
            .iter()
            .filter(|message| message.get_msg_type() == kind)
            .collect()
    }

    /// Simulates a power loss on a member, which may lose unsynced writes. Returns its disk and the recovered
    /// log state.
    pub(super) fn crash(&mut self, id: u64, seed: u64) -> (SimDisk, RecoveredLog) {
        let mut node = self.nodes.remove(&id).unwrap();
        // Treat the tasks that were waiting for the disk as written but not synced.
        let mut unsynced = std::mem::take(&mut node.log_work);
        for work in &mut unsynced {
            if let LogWork::Append(task) = work {
                task.must_sync = false;
            }
        }
        // A log reset always syncs and so cannot be lost. Simulate the power loss before the first queued
        // reset.
        let before_reset = |work: &LogWork| !matches!(work, LogWork::Reset(_));
        let lost = unsynced.iter().position(|work| !before_reset(work));
        unsynced.truncate(lost.unwrap_or(unsynced.len()));
        node.run_log_work(unsynced, &mut Vec::new());
        node.disk.crash(seed);
        let (recovered, _, _) = MemLog::open(&node.disk).unwrap().split();
        (node.disk, recovered)
    }
}

impl TestNode {
    /// Executes log jobs as the log thread does: consecutive appends form one batch, and compactions and
    /// resets keep their order.
    fn run_log_work(&mut self, work: Vec<LogWork>, done: &mut Vec<LogTask>) {
        let mut batch = Vec::new();
        for work in work {
            match work {
                LogWork::Append(task) => batch.push(task),
                LogWork::Compact(to) => {
                    self.writer.append(&batch).unwrap();
                    done.append(&mut batch);
                    self.writer.compact(to).unwrap();
                }
                LogWork::Reset(to) => {
                    self.writer.append(&batch).unwrap();
                    done.append(&mut batch);
                    self.writer.reset(to).unwrap();
                }
            }
        }
        self.writer.append(&batch).unwrap();
        done.append(&mut batch);
    }
}
