//! A machine: a disk, a clock, and a server of Lictor while its process runs. What the threads of a server do is done
//! here one by one, after times that the run draws.
//!
//! ```text
//! requests, calls ─> tasks ─Poll─> node ─> raft ─Turn─┬─ log ─Written─> SimDisk
//! packets ────────────────────────────────────────────┤
//!                                                     └─ apply ─Applied─> view, answers, watchers; now and then Checkpoint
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

/// Microseconds of true time.
pub(crate) type Micros = u64;

/// A time that never comes.
const NEVER: Micros = u64::MAX;
/// Blocking queries on one server. So few that whoever changes something wakes them itself: nothing is left to the
/// registry's own thread, which no seed reaches.
const SLEEPERS_MAX: usize = 16;
/// How long a new server is healthy before it votes.
const STABLE: Duration = Duration::from_secs(1);

/// What happens inside a server.
#[derive(Debug, Clone)]
pub(crate) enum Inner {
    /// The raft thread has its turn.
    Turn,
    /// The log thread has written.
    Written,
    /// The apply thread has applied.
    Applied,
    /// The checkpoint thread flushes.
    Checkpoint,
    /// Requests go on.
    Poll,
    /// The rows of the snapshot of this number have left.
    Sent(u64),
    Packet {
        from: u64,
        /// The cluster level that the sender reads; none if the network itself says that nobody is there.
        reads: Option<u32>,
        body: Body,
    },
}

/// What a server makes happen outside.
#[derive(Debug)]
pub(crate) enum Act {
    Send { to: u64, body: Body },
    Later { after: Micros, inner: Inner },
    Answer { client: usize, call: u64, reply: Reply },
}

/// What is counted, to see that a run was worth it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Times somebody began to lead.
    pub reigns: u64,
    /// Snapshots sent.
    pub snapshots: u64,
    /// Reads served at once.
    pub lease_reads: u64,
    /// Reads that had to wait, for a round or a leader.
    pub round_reads: u64,
    /// Sessions that ran out.
    pub expired: u64,
    /// Locks taken.
    pub locked: u64,
    /// Entries applied first.
    pub entries: u64,
    /// Requests answered.
    pub answered: u64,
    /// Processes that died.
    pub crashes: u64,
    /// Servers replaced.
    pub replaced: u64,
    /// Servers that got an old copy of their disks.
    pub restored: u64,
    /// Servers that got another release.
    pub releases: u64,
    /// Entries that older releases cannot read.
    pub levelled: u64,
    /// Queries that a change ended.
    pub woken: u64,
    /// Fair locks granted to those who waited.
    pub fair: u64,
    /// Locks of keys granted to those who stood in line.
    pub in_line: u64,
    /// Keys that went because their TTL was over.
    pub ttls_over: u64,
}

impl Counts {
    /// Adds those of another run.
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

/// What a server needs while it works.
pub(crate) struct Context<'a> {
    pub(crate) now: Micros,
    /// When the run began.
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

/// A machine.
pub(crate) struct Server {
    pub(crate) id: u64,
    /// Counts the starts of its process.
    pub(crate) life: u64,
    /// How fast its clock runs, in percent.
    percent: u32,
    /// The highest cluster level that its release reads.
    pub(crate) reads: u32,
    /// Who founds the cluster with it, or is in the one that it joins.
    others: Vec<ServerRow>,
    founds: bool,
    disk: SimDisk,
    copy: Copy,
    shown: Shown,
    /// An image of the machine, as it once was.
    backup: Option<Backup>,
    /// What its log holds, as far as that is known.
    entries: BTreeMap<LogIndex, LogEntry>,
    pub(crate) process: Option<Process>,
    /// While set, events wait in `stash` (SIGSTOP).
    pub(crate) paused: bool,
    pub(crate) stash: Vec<Inner>,
    /// Until when its disk takes `slow_sync` for a sync.
    pub(crate) slow_until: Micros,
    pub(crate) slow_sync: Micros,
}

struct Backup {
    /// Its log ends here or before.
    last: LogPosition,
    disk: SimDisk,
    copy: Copy,
    entries: BTreeMap<LogIndex, LogEntry>,
}

/// A process that runs.
pub(crate) struct Process {
    played: Played<Noted<MemLog>, Copy>,
    tasks: Tasks,
    wire: Arc<Wire>,
    notes: Notes,
    /// When the raft thread has its next turn.
    turn_at: Micros,
    polls: bool,
    applied: LogIndex,
    /// Indexes that clients saw here.
    seen: [u64; 3],
}

/// A server as a member, whose release reads up to this cluster level.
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
    /// A machine on which a server starts that founds a cluster with `others`, itself among them, or joins theirs.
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

    /// Something happens in here.
    pub(crate) fn handle(&mut self, inner: Inner, context: &mut Context<'_>) -> Checked {
        let Some(process) = &mut self.process else {
            return Ok(());
        };
        match inner {
            // Another turn came before, and said when the next one is.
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

    /// A client asks.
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

    /// A client has given up.
    pub(crate) fn hang_up(&mut self, client: usize, call: u64) {
        if let Some(process) = &mut self.process {
            process.tasks.hang_up(client, call);
        }
    }

    /// After every step: what it led to is checked, goes out, or is to be done soon.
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

    /// What was written to the log.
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

    /// What was applied and published.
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

    /// Takes an image of the machine, if it has none. Answers the last entry in the image.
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

    /// Puts the image in the place of all that the machine holds.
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

    /// Whether its disk says that a member has acknowledged more than this.
    pub(crate) fn knows_of_more(&self, member: u64, than: LogPosition) -> bool {
        self.shown.acknowledged().is_beyond(RaftId(member), than)
    }

    /// Where consensus stands here, while the process runs.
    pub(crate) fn status(&self) -> Option<Status> {
        self.process.as_ref().map(|process| process.played.status())
    }

    /// The state that it shows.
    pub(crate) fn state(&self) -> Option<Arc<State>> {
        let process = self.process.as_ref()?;
        Some(Arc::clone(&process.node().view()))
    }

    /// Whether a read would be served by the lease now.
    pub(crate) fn has_lease(&self) -> bool {
        self.process
            .as_ref()
            .is_some_and(|process| process.played.has_lease())
    }

    /// The process dies. With `power`, what its disk had not synced suffers too. Answers whose requests it leaves without an
    /// answer.
    ///
    /// # Errors
    /// If the log cannot be written.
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

    /// A server asks this one, which leads, to be taken in. If it is not, it asks again.
    pub(crate) fn take_in(&mut self, server: ServerRow) {
        let joined = self.played.take_in(server);
        self.tasks.add(joined);
    }

    /// An operator has a server removed. If it is not, he tries again.
    pub(crate) fn take_out(&mut self, id: u64) {
        let node = self.played.node().clone();
        self.tasks.add(Box::pin(async move {
            let _ = node.remove_member(RaftId(id)).await;
        }));
    }

    /// Somebody writes what older releases cannot read.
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
            // Refused until all can read it.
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

    /// Sees to it that its threads and tasks go on when they have to.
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
        // What is planned is kept, unless it is much too late.
        if self.turn_at == NEVER || at + 300 < self.turn_at {
            self.turn_at = at + late;
            context.later(Inner::Turn, self.turn_at - context.now);
        }
    }

    /// What clients see of a server never goes back while it lives.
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
