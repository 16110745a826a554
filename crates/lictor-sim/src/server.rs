//! A simulated machine: a disk, a clock and, while its process runs, a Lictor server. The work of the
//! server's threads runs here one step at a time, after random delays.
//!
//! ```text
//! requests, RPCs ─> tasks ─PollTasks─> node ─> raft ─RaftStep─┬─ log ─LogWritten─> SimDisk
//! packets ────────────────────────────────────────────────────┤
//!                                                             └─ apply ─Applied─> state, replies, watchers;
//!                                                                                 periodically Checkpoint
//! ```

mod disk;
pub(crate) mod serve;
mod tasks;
mod wire;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lictor_node::{Autopilot, Begin, Identity, Node, Options, Played, Roster, Shown};
use lictor_proto::v1::{NodeRow, Register, ServerRow, ServiceRow};
use lictor_proto::{Command, LEVEL_MAX, LogIndex, RaftId};
use lictor_raft::{Config, EntryKind, LogEntry, LogPosition, MemLog, SimDisk, SplitMix, Status};
use lictor_state::State;

use crate::check::{Breach, Checked, Locks, Model, Queues, Raft, ensure};
use crate::request::{Body, Reply, Request};
use disk::{Copy, Note, Noted, Notes};
use tasks::Tasks;
use wire::Wire;

/// True simulation time in microseconds.
pub(crate) type Micros = u64;

/// A deadline that is never reached.
const NEVER: Micros = u64::MAX;
/// Maximum number of blocking queries per server. It is so low that the apply stage always wakes them itself.
/// The watch registry's own thread, which the seed does not control, is never used.
const SLEEPERS_MAX: usize = 16;
/// Autopilot's stabilization time: how long a new server must be healthy before it is promoted.
const STABLE: Duration = Duration::from_secs(1);

/// An event within one server.
#[derive(Debug, Clone)]
pub(crate) enum Inner {
    /// The Raft thread runs one step.
    Turn,
    /// The log thread has finished a write.
    Written,
    /// The apply thread has finished a batch.
    Applied,
    /// The checkpoint thread flushes the state.
    Checkpoint,
    /// Woken tasks are polled.
    Poll,
    /// The rows of the Raft snapshot with this ID have been sent.
    Sent(u64),
    Packet {
        from: u64,
        /// The highest cluster version that the sender supports, or `None` if the network generated this
        /// packet to report an unreachable peer.
        reads: Option<u32>,
        body: Body,
    },
}

/// An action that a server requests from the simulator.
#[derive(Debug)]
pub(crate) enum Act {
    Send { to: u64, body: Body },
    Later { after: Micros, inner: Inner },
    Answer { client: usize, call: u64, reply: Reply },
}

/// Counters of the events in a run, used to verify that the run exercised the system.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Number of terms in which a leader was elected.
    pub reigns: u64,
    /// Number of Raft snapshots sent.
    pub snapshots: u64,
    /// Number of reads served immediately under a leader lease.
    pub lease_reads: u64,
    /// Number of reads that waited for a ReadIndex request or for a leader.
    pub round_reads: u64,
    /// Number of sessions that expired.
    pub expired: u64,
    /// Number of locks acquired without waiting.
    pub locked: u64,
    /// Number of distinct log entries applied.
    pub entries: u64,
    /// Number of client requests that completed with a definite result.
    pub answered: u64,
    /// Number of process crashes.
    pub crashes: u64,
    /// Number of servers that were lost and replaced.
    pub replaced: u64,
    /// Number of servers restored from a stale disk image.
    pub restored: u64,
    /// Number of server upgrades and downgrades.
    pub releases: u64,
    /// Number of log entries that require a cluster version above 0.
    pub levelled: u64,
    /// Number of blocking queries that returned.
    pub woken: u64,
    /// Number of fair locks granted to waiters.
    pub fair: u64,
    /// Number of key locks granted to queued waiters.
    pub in_line: u64,
    /// Number of keys deleted by TTL expiry.
    pub ttls_over: u64,
}

impl Counts {
    /// Adds the counters of another run.
    pub fn add(&mut self, other: &Self) {
        self.reigns += other.reigns;
        self.snapshots += other.snapshots;
        self.lease_reads += other.lease_reads;
        self.round_reads += other.round_reads;
        self.expired += other.expired;
        self.locked += other.locked;
        self.entries += other.entries;
        self.answered += other.answered;
        self.crashes += other.crashes;
        self.replaced += other.replaced;
        self.restored += other.restored;
        self.releases += other.releases;
        self.levelled += other.levelled;
        self.woken += other.woken;
        self.fair += other.fair;
        self.in_line += other.in_line;
        self.ttls_over += other.ttls_over;
    }
}

/// The simulation state that a server can access while it handles an event.
pub(crate) struct Context<'a> {
    pub(crate) now: Micros,
    /// The start of the run on tokio's clock.
    pub(crate) epoch: Instant,
    pub(crate) random: &'a mut SplitMix,
    pub(crate) raft: &'a mut Raft,
    pub(crate) model: &'a mut Model,
    pub(crate) locks: &'a mut Locks,
    pub(crate) queues: &'a mut Queues,
    pub(crate) counts: &'a mut Counts,
    pub(crate) acts: &'a mut Vec<Act>,
}

impl Context<'_> {
    fn later(&mut self, inner: Inner, after: Micros) {
        self.acts.push(Act::Later { after, inner });
    }

    fn micros(&self, at: Instant) -> Micros {
        let since = at.saturating_duration_since(self.epoch).as_nanos().div_ceil(1000);
        Micros::try_from(since).unwrap_or(NEVER)
    }
}

/// A simulated machine.
pub(crate) struct Server {
    pub(crate) id: u64,
    /// Number of times that the process has started.
    pub(crate) life: u64,
    /// Clock rate in percent; 100 means no drift.
    percent: u32,
    /// The highest cluster version that the installed build supports.
    pub(crate) reads: u32,
    /// The initial members of the cluster, or the members of the cluster that this server joins.
    others: Vec<ServerRow>,
    founds: bool,
    disk: SimDisk,
    copy: Copy,
    shown: Shown,
    /// An earlier disk image of this machine.
    backup: Option<Backup>,
    /// The recent entries of this server's log, as far as they were observed.
    entries: BTreeMap<LogIndex, LogEntry>,
    pub(crate) process: Option<Process>,
    /// Whether the process is stopped, as by SIGSTOP. Its events then wait in `deferred`.
    pub(crate) paused: bool,
    pub(crate) stash: Vec<Inner>,
    /// Until this time, each disk sync takes `slow_sync`.
    pub(crate) slow_until: Micros,
    pub(crate) slow_sync: Micros,
}

struct Backup {
    /// An upper bound of the last log position in the image.
    last: LogPosition,
    disk: SimDisk,
    copy: Copy,
    entries: BTreeMap<LogIndex, LogEntry>,
}

/// A running server process.
pub(crate) struct Process {
    played: Played<Noted<MemLog>, Copy>,
    tasks: Tasks,
    wire: Arc<Wire>,
    notes: Notes,
    /// The scheduled time of the next Raft step.
    turn_at: Micros,
    polls: bool,
    applied: LogIndex,
    /// The highest indexes that clients could observe on this server.
    seen: [u64; 3],
}

/// Returns the membership row of server `id`, which supports cluster versions up to `max_version`.
pub(crate) fn member(id: u64, reads: u32) -> ServerRow {
    ServerRow {
        level: reads,
        ..identity(id).server(RaftId(id))
    }
}

fn identity(id: u64) -> Identity {
    Identity {
        node: format!("server-{id}"),
        node_id: id.to_string(),
        datacenter: "dc1".to_owned(),
        address: "127.0.0.1".to_owned(),
        server_port: 8300,
        http_address: String::new(),
    }
}

impl Server {
    /// Creates a machine. An initial member bootstraps a cluster with `peers`, which includes itself; any
    /// other server joins the cluster of `peers`.
    pub(crate) fn new(id: u64, percent: u32, reads: u32, others: Vec<ServerRow>, founds: bool) -> Self {
        Self {
            id,
            life: 0,
            percent,
            reads,
            others,
            founds,
            disk: SimDisk::default(),
            copy: Copy::default(),
            shown: Shown::default(),
            backup: None,
            entries: BTreeMap::new(),
            process: None,
            paused: false,
            stash: Vec::new(),
            slow_until: 0,
            slow_sync: 0,
        }
    }

    pub(crate) fn start(&mut self, context: &mut Context<'_>) -> Checked {
        self.life += 1;
        let id = self.id;
        let failed = |what: &dyn std::fmt::Display| Breach(format!("failed to start server {id}: {what}"));
        let raft = Config {
            election_ticks_fixed: Some(15 + usize::try_from(context.random.below(15)).unwrap_or(0)),
            trailing_entries: 20,
            keep_entries: 150,
            follower_silent_ms: 1500,
            snapshot_retry_ms: 500,
            read_timeout_ms: 2000,
            ..Config::new(RaftId(id), self.life)
        };
        let begin = match self.copy.open().map_err(|error| failed(&error))? {
            Some((state, roster, installed)) => Begin {
                raft,
                state,
                roster,
                installed,
                shown: self.shown.recalled(),
            },
            None if self.founds => {
                let begin = Begin::founding(raft, self.others.clone());
                self.copy.found(&begin.state, &begin.roster);
                begin
            }
            None => Begin {
                raft,
                state: State::default(),
                roster: Roster::joining(self.others.clone()),
                installed: true,
                shown: Shown::default(),
            },
        };
        let applied = begin.state.applied().0;
        let notes = Notes::default();
        let log = Noted::open(&self.disk, &notes).map_err(|error| failed(&error))?;
        let options = Options {
            identity: identity(id),
            raft_id: RaftId(id),
            limit_watches: SLEEPERS_MAX,
            staging: PathBuf::new(),
        };
        let wire = Arc::new(Wire::new(self.life, self.reads));
        let link = Arc::clone(&wire);
        let played = Played::start(options, link, self.percent, begin, log, self.copy.clone());
        let played = played.map_err(|error| failed(&error))?;
        played.node().configure_autopilot(Autopilot {
            server_stabilization_time: STABLE,
            ..Autopilot::default()
        });
        self.process = Some(Process {
            played,
            tasks: Tasks::default(),
            wire,
            notes,
            turn_at: NEVER,
            polls: false,
            applied,
            seen: [0; 3],
        });
        let pause = 200_000 + context.random.below(1_500_000);
        context.later(Inner::Checkpoint, pause);
        self.settle(context)
    }

    /// Handles one event in this server.
    pub(crate) fn handle(&mut self, inner: Inner, context: &mut Context<'_>) -> Checked {
        let Some(process) = &mut self.process else {
            return Ok(());
        };
        match inner {
            // An earlier step has rescheduled the next one, so this event is obsolete.
            Inner::Turn if context.now < process.turn_at => return Ok(()),
            Inner::Turn => {
                process.turn_at = NEVER;
                let is_quick = context.now >= self.slow_until && context.random.below(3) > 0;
                process.played.turn(context.random.below(3) == 0, is_quick);
            }
            Inner::Written => process.played.written(),
            Inner::Applied => process.played.applied(),
            Inner::Checkpoint => {
                let pause = 200_000 + context.random.below(1_500_000);
                context.later(Inner::Checkpoint, pause);
                process.played.checkpoint();
                self.shown = process.played.shown();
            }
            Inner::Poll => {
                process.polls = false;
                process.tasks.poll();
            }
            Inner::Sent(view) => {
                context.counts.snapshots += 1;
                process.played.sent_rows(view);
            }
            Inner::Packet { from, reads, body } => {
                if let Some(reads) = reads {
                    process.wire.heard(from, reads);
                }
                process.take(from, body, context);
            }
        }
        self.settle(context)
    }

    /// Starts serving a client request.
    pub(crate) fn request(
        &mut self,
        client: usize,
        call: u64,
        request: Request,
        context: &mut Context<'_>,
    ) -> Checked {
        if let Some(process) = &mut self.process {
            let node = process.played.node().clone();
            process.tasks.serve(node, client, call, request);
        }
        self.settle(context)
    }

    /// Cancels a request whose client has disconnected.
    pub(crate) fn hang_up(&mut self, client: usize, call: u64) {
        if let Some(process) = &mut self.process {
            process.tasks.hang_up(client, call);
        }
    }

    /// Runs after every step: checks the invariants, emits outgoing messages and replies, and schedules
    /// follow-up work.
    pub(crate) fn settle(&mut self, context: &mut Context<'_>) -> Checked {
        self.note_log(context)?;
        self.note_state(context)?;
        let slow = (context.now < self.slow_until).then_some(self.slow_sync);
        let Some(process) = &mut self.process else {
            return Ok(());
        };
        for task in process.wire.take_tasks() {
            process.tasks.add(task);
        }
        let out = process.wire.take_out().into_iter();
        context.acts.extend(out.map(|(to, body)| Act::Send { to, body }));
        for served in process.tasks.take_served() {
            served.count(context.counts);
            let (client, call, reply) = (served.client, served.call, served.reply);
            context.acts.push(Act::Answer { client, call, reply });
        }
        if process.played.begin_writing() {
            let sync = slow.unwrap_or_else(|| 100 + context.random.below(1_500));
            context.later(Inner::Written, sync);
        }
        if process.played.begin_applying() {
            let time = match context.random.below(200) {
                0 => context.random.below(300_000),
                _ => 20 + context.random.below(300),
            };
            context.later(Inner::Applied, time);
        }
        process.wake(context);
        Ok(())
    }

    /// Checks the entries that were appended to the log since the last step.
    fn note_log(&mut self, context: &mut Context<'_>) -> Checked {
        let Some(process) = &self.process else {
            return Ok(());
        };
        for note in process.notes.lock().drain(..) {
            let entry = match note {
                Note::Reset => {
                    self.entries.clear();
                    continue;
                }
                Note::Entry(entry) => entry,
            };
            if self.reads < LEVEL_MAX && entry.kind == EntryKind::Normal {
                let command = Command::from_entry_bytes(entry.data.clone()).ok().flatten();
                let level = command.map_or(0, |command| command.level());
                ensure(level <= self.reads, || {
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
            let digest = crc32c::crc32c(&entry.data);
            context
                .raft
                .appends(self.id, (entry.index, entry.term), digest, before)?;
            self.entries.insert(entry.index, entry);
        }
        while self.entries.len() > 1000 {
            self.entries.pop_first();
        }
        Ok(())
    }

    /// Checks the published state if the applied index has changed.
    fn note_state(&mut self, context: &mut Context<'_>) -> Checked {
        let Some(process) = &mut self.process else {
            return Ok(());
        };
        let view = Arc::clone(&process.played.node().view());
        let applied = view.applied().0;
        if applied != process.applied {
            process.applied = applied;
            Model::follow(context, self.id, &self.entries, &view)?;
            process.indexes_only_grow(self.id, &view)?;
            process.tasks.nobody_sleeps_on(self.id, &view)?;
        }
        Ok(())
    }

    /// Takes a disk image if the machine has none yet. Returns the last log position in the image.
    pub(crate) fn back_up(&mut self) -> Option<LogPosition> {
        if let (None, Some(status)) = (&self.backup, self.status()) {
            self.backup = Some(Backup {
                disk: self.disk.image(),
                copy: self.copy.image(),
                entries: self.entries.clone(),
                last: LogPosition {
                    index: status.last,
                    term: status.term,
                },
            });
        }
        self.backup.as_ref().map(|backup| backup.last)
    }

    /// Replaces the machine's disk contents with its image.
    pub(crate) fn restore(&mut self) {
        if let Some(backup) = self.backup.take() {
            Backup {
                disk: self.disk,
                copy: self.copy,
                entries: self.entries,
                ..
            } = backup;
            self.shown = Shown::default();
        }
    }

    /// Returns whether this server has persisted that `member` acknowledged a log position beyond `than`.
    pub(crate) fn knows_of_more(&self, member: u64, than: LogPosition) -> bool {
        self.shown.acknowledged().is_beyond(RaftId(member), than)
    }

    /// Returns the Raft status, or `None` if the process is not running.
    pub(crate) fn status(&self) -> Option<Status> {
        self.process.as_ref().map(|process| process.played.status())
    }

    /// Returns the published state, or `None` if the process is not running.
    pub(crate) fn state(&self) -> Option<Arc<State>> {
        let process = self.process.as_ref()?;
        Some(Arc::clone(&process.node().view()))
    }

    /// Returns whether this server could serve a lease read now.
    pub(crate) fn has_lease(&self) -> bool {
        self.process
            .as_ref()
            .is_some_and(|process| process.played.has_lease())
    }

    /// Kills the process. With `power_loss`, unsynced disk writes can be lost too. Returns the (client,
    /// request ID) pairs of the requests in flight.
    ///
    /// # Errors
    ///
    /// Returns a violation if the log cannot be written.
    pub(crate) fn die(
        &mut self,
        power: bool,
        context: &mut Context<'_>,
    ) -> Result<Vec<(usize, u64)>, Breach> {
        self.paused = false;
        self.stash.clear();
        let Some(process) = self.process.take() else {
            return Ok(Vec::new());
        };
        context.counts.crashes += 1;
        let shown = process.played.shown();
        let callers = process.tasks.callers();
        let written = process.played.die();
        written.map_err(|error| Breach(format!("failed to write the Raft log during a crash: {error}")))?;
        for note in process.notes.lock().drain(..) {
            if let Note::Entry(entry) = note {
                self.entries.split_off(&entry.index);
                self.entries.insert(entry.index, entry);
            }
        }
        if power {
            self.disk.crash(context.random.draw());
        } else {
            self.shown = shown;
        }
        Ok(callers)
    }
}

impl Process {
    pub(crate) fn node(&self) -> &Node {
        self.played.node()
    }

    /// Submits a join request for `server` to this leader. If it fails, the operator retries later.
    pub(crate) fn take_in(&mut self, server: ServerRow) {
        let joined = self.played.take_in(server);
        self.tasks.add(joined);
    }

    /// Removes a server as an operator would. If this fails, the operator retries later.
    pub(crate) fn take_out(&mut self, id: u64) {
        let node = self.played.node().clone();
        self.tasks.add(Box::pin(async move {
            let _ = node.remove_member(RaftId(id)).await;
        }));
    }

    /// Registers a service with a negative port, which cluster version 0 cannot decode.
    pub(crate) fn register_below_0(&mut self) {
        let node = self.played.node().clone();
        let register = Command::Register(Register {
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
        });
        self.tasks.add(Box::pin(async move {
            // The proposal is rejected until all servers support the required cluster version.
            let _ = node.propose(register).await;
        }));
    }

    fn take(&mut self, from: u64, body: Body, context: &mut Context<'_>) {
        match body {
            Body::Raft(message) => self.played.hear(RaftId(from), message),
            Body::Call { call, kind, body } => {
                let (answer, wire) = (
                    self.played.answer(RaftId(from), kind, body),
                    Arc::clone(&self.wire),
                );
                self.tasks.add(Box::pin(async move {
                    let answer = Some(answer.await);
                    wire.send(from, Body::Answer { call, answer });
                }));
            }
            Body::Fetch { call, head } => {
                let answer = self.played.rows_for(RaftId(from), &head);
                if let Some((view, _)) = answer {
                    context.later(Inner::Sent(view), 1000);
                }
                let answer = answer.map(|(_, rows)| rows.into());
                self.wire.send(from, Body::Answer { call, answer });
            }
            Body::Answer { call, answer } => self.wire.answered(call, answer),
        }
    }

    /// Schedules the next task poll and the next Raft step, if either is due.
    fn wake(&mut self, context: &mut Context<'_>) {
        if !self.polls && self.tasks.are_woken() {
            self.polls = true;
            let soon = context.random.below(200);
            context.later(Inner::Poll, soon);
        }
        let Some(at) = self.played.turns_at() else { return };
        let late = match context.random.below(200) {
            0 => context.random.below(30_000),
            _ => context.random.below(300),
        };
        let at = context.micros(at).max(context.now);
        // Keep the scheduled step unless it is more than 300 microseconds too late.
        if self.turn_at == NEVER || at + 300 < self.turn_at {
            self.turn_at = at + late;
            context.later(Inner::Turn, self.turn_at - context.now);
        }
    }

    /// Checks that the indexes visible to clients never decrease while the process runs.
    fn indexes_only_grow(&mut self, id: u64, state: &State) -> Checked {
        let now = [
            state.applied().0.0,
            state.kv_table_index().0,
            state.kv_list_index(b"reg/").0,
        ];
        let seen = std::mem::replace(&mut self.seen, now);
        let grown = now.iter().zip(seen).all(|(now, seen)| *now >= seen);
        ensure(grown, || {
            format!("indexes on server {id} decreased from {seen:?} to {now:?}")
        })
    }
}
