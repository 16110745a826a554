//! Metrics of the Raft pipeline, and their export.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use lictor_peer::PeerTraffic;
use lictor_proto::{Command, RaftId};
use lictor_raft::RoleChange;
use lictor_state::Effect;
use lictor_telemetry::{Counter, Durations, Kind, Limiter, Page, Sizes};

use crate::cluster::INBOX_MAX;
use crate::mailbox::Mailbox;
use crate::node::Shared;
use crate::passage::{Passage, Passages};
use crate::pipeline::{BACKLOG_BYTES, CheckpointWork};
use crate::{Node, Roster};

/// Upper bound (exclusive) of the command kind tags.
const KINDS: usize = 128;
/// Maximum number of slow-operation warnings of each type per [`SLOW_LOG_PERIOD`].
const LINES_MAX: u32 = 10;
const LINES_PER: Duration = Duration::from_secs(10);
/// How long a metrics scrape waits for the Raft thread to report follower progress.
const SURVEY_WAIT: Duration = Duration::from_millis(250);

/// Counters and histograms updated by the pipeline threads and by request handlers.
#[derive(Debug)]
pub(crate) struct Metrics {
    pub(crate) proposals: Counter,
    pub(crate) proposal_batch: Sizes,
    pub(crate) leader_changes: Counter,
    pub(crate) elections: Counter,
    pub(crate) elections_won: Counter,
    pub(crate) messages_received: Counter,
    pub(crate) inbox_refused: Counter,
    pub(crate) read_rounds: Counter,
    pub(crate) reads_joined: Counter,
    pub(crate) log_batches: Counter,
    pub(crate) log_entries: Counter,
    pub(crate) log_bytes: Counter,
    pub(crate) log_sync: Durations,
    pub(crate) commit: Durations,
    pub(crate) apply: Durations,
    pub(crate) commands: [Counter; KINDS],
    pub(crate) sessions_created: Counter,
    pub(crate) sessions_ended: Counter,
    pub(crate) sessions_expired: Counter,
    pub(crate) sessions_renewed: Counter,
    pub(crate) checkpoint_flush: Durations,
    pub(crate) checkpoint_install: Durations,
    pub(crate) checkpoint_rows: Counter,
    pub(crate) snapshots_sent: Outcomes,
    pub(crate) snapshots_received: Outcomes,
    pub(crate) passages: Passages,
    pub(crate) slow: Slow,
    stands: AtomicBool,
    /// Raft ID of the last known leader; 0 before the first.
    led_by: AtomicU64,
    /// The last term in which this server was the leader.
    led_in: AtomicU64,
}

/// Handles for reading the backlog of each pipeline stage.
#[derive(Debug)]
pub(crate) struct Stages {
    pub(crate) log: Arc<AtomicUsize>,
    pub(crate) apply: Arc<AtomicUsize>,
    pub(crate) checkpoint: Arc<Mailbox<CheckpointWork>>,
}

/// Counts the successes and failures of an operation.
#[derive(Debug, Default)]
pub(crate) struct Outcomes {
    done: Counter,
    failed: Counter,
}

impl Outcomes {
    pub(crate) fn one(&self, ok: bool) {
        if ok { &self.done } else { &self.failed }.one();
    }

    fn add_to(&self, page: &mut Page, name: &'static str, help: &'static str) {
        let outcomes = [("ok", self.done.get()), ("failed", self.failed.get())];
        page.counters(name, help, "outcome", outcomes);
    }
}

/// Counts and logs operations that exceed the slow threshold.
#[derive(Debug)]
pub(crate) struct Slow {
    /// Slow threshold in nanoseconds; `u64::MAX` disables it.
    after_ns: AtomicU64,
    syncs: Counter,
    applies: Counter,
    sync_lines: Limiter,
    apply_lines: Limiter,
}

impl Slow {
    fn is_slow(&self, took: Duration) -> bool {
        took.as_nanos() >= u128::from(self.after_ns.load(Ordering::Relaxed))
    }

    /// Counts and logs a Raft log write if it was slow.
    pub(crate) fn synced(&self, took: Duration, now: Instant, entries: u64, bytes: usize) {
        if !self.is_slow(took) {
            return;
        }
        self.syncs.one();
        if let Some(untold) = self.sync_lines.pass(now) {
            tracing::warn!(
                duration_ms = millis(took),
                entries,
                bytes,
                untold,
                "slow fsync of the Raft log; check disk latency"
            );
        }
    }

    /// Counts and logs the apply of a batch of entries if it was slow.
    pub(crate) fn applied(&self, took: Duration, now: Instant, first: u64, last: u64) {
        if !self.is_slow(took) {
            return;
        }
        self.applies.one();
        if let Some(untold) = self.apply_lines.pass(now) {
            tracing::warn!(
                duration_ms = millis(took),
                first,
                last,
                untold,
                "slow apply of committed Raft entries"
            );
        }
    }
}

/// Converts a duration to fractional milliseconds for log fields.
fn millis(took: Duration) -> f64 {
    took.as_secs_f64() * 1000.0
}

impl Metrics {
    pub(crate) fn new(start: Instant) -> Self {
        Self {
            proposals: Counter::new(),
            proposal_batch: Sizes::default(),
            leader_changes: Counter::new(),
            elections: Counter::new(),
            elections_won: Counter::new(),
            messages_received: Counter::new(),
            inbox_refused: Counter::new(),
            read_rounds: Counter::new(),
            reads_joined: Counter::new(),
            log_batches: Counter::new(),
            log_entries: Counter::new(),
            log_bytes: Counter::new(),
            log_sync: Durations::default(),
            commit: Durations::default(),
            apply: Durations::default(),
            commands: [const { Counter::new() }; KINDS],
            sessions_created: Counter::new(),
            sessions_ended: Counter::new(),
            sessions_expired: Counter::new(),
            sessions_renewed: Counter::new(),
            checkpoint_flush: Durations::default(),
            checkpoint_install: Durations::default(),
            checkpoint_rows: Counter::new(),
            snapshots_sent: Outcomes::default(),
            snapshots_received: Outcomes::default(),
            passages: Passages::new(start),
            slow: Slow {
                after_ns: AtomicU64::new(u64::MAX),
                syncs: Counter::new(),
                applies: Counter::new(),
                sync_lines: Limiter::new(LINES_MAX, LINES_PER),
                apply_lines: Limiter::new(LINES_MAX, LINES_PER),
            },
            stands: AtomicBool::new(false),
            led_by: AtomicU64::new(0),
            led_in: AtomicU64::new(0),
        }
    }

    /// Counts an election when this server becomes a candidate. Called by the Raft thread after each step.
    pub(crate) fn stands_for_election(&self, stands: bool) {
        if self.stands.load(Ordering::Relaxed) != stands {
            self.stands.store(stands, Ordering::Relaxed);
            self.elections.add(stands.into());
        }
    }

    /// Counts leader changes and elections won. Called by the Raft thread when the leader, term or role
    /// changes.
    pub(crate) fn took_role(&self, role: &RoleChange) {
        let Some(leader) = role.leader else { return };
        if self.led_by.swap(leader.0, Ordering::Relaxed) != leader.0 {
            self.leader_changes.one();
        }
        if role.is_leader && self.led_in.swap(role.term.0, Ordering::Relaxed) != role.term.0 {
            self.elections_won.one();
        }
    }

    /// Counts an applied command by its kind.
    pub(crate) fn applied(&self, command: &Command) {
        if let Some(counter) = self.commands.get(command.kind() as usize) {
            counter.one();
        }
    }

    /// Counts the sessions that applied entries created and invalidated.
    pub(crate) fn took_effect(&self, effects: &[Effect]) {
        for effect in effects {
            match effect {
                Effect::SessionCreated { .. } => self.sessions_created.one(),
                Effect::SessionGone { .. } => self.sessions_ended.one(),
                _ => {}
            }
        }
    }

    fn add_consensus(&self, page: &mut Page) {
        page.counter(
            "consul.raft.apply",
            "Total number of commands that this server proposed to Raft as leader.",
            self.proposals.get(),
        );
        page.sizes(
            "lictor.raft.proposal_batch_size",
            "Number of commands proposed to Raft in one batch.",
            &self.proposal_batch,
        );
        page.counter(
            "consul.raft.state.candidate",
            "Total number of times that this server became a candidate in a Raft election.",
            self.elections.get(),
        );
        page.counter(
            "consul.raft.state.leader",
            "Total number of times that this server became the Raft leader.",
            self.elections_won.get(),
        );
        page.counter(
            "lictor.raft.leader_changes_total",
            "Total number of Raft leader changes that this server observed.",
            self.leader_changes.get(),
        );
        page.counter(
            "lictor.raft.messages_received_total",
            "Total number of Raft messages received from other servers.",
            self.messages_received.get(),
        );
        page.counter(
            "consul.raft.verify_leader",
            "Total number of ReadIndex requests started to serve linearizable reads.",
            self.read_rounds.get(),
        );
        page.counter(
            "lictor.raft.reads_total",
            "Total number of reads that waited for a ReadIndex request.",
            self.reads_joined.get(),
        );
        page.milliseconds(
            "consul.raft.commitTime",
            "Time in milliseconds from appending an entry on the leader to the start of its apply.",
            &self.commit,
        );
        page.durations(
            "lictor.raft.commit_duration_seconds",
            "Time from appending an entry on the leader to the start of its apply, sampled once per \
             batch.",
            &self.commit,
        );
    }

    fn add_log(&self, page: &mut Page) {
        page.counter(
            "consul.raft.wal.log_appends",
            "Total number of batches appended to the Raft log.",
            self.log_batches.get(),
        );
        page.counter(
            "consul.raft.wal.log_entries_written",
            "Total number of entries appended to the Raft log.",
            self.log_entries.get(),
        );
        page.counter(
            "consul.raft.wal.log_entry_bytes_written",
            "Total size in bytes of the entries appended to the Raft log.",
            self.log_bytes.get(),
        );
        page.durations(
            "lictor.raft.log_sync_duration_seconds",
            "Time to write and fsync one batch of the Raft log.",
            &self.log_sync,
        );
    }

    fn add_apply(&self, page: &mut Page) {
        page.durations(
            "lictor.apply.duration_seconds",
            "Time to apply one batch of committed entries and publish the new state.",
            &self.apply,
        );
        let commands = Command::kinds().filter_map(|(tag, name)| {
            let counter = self.commands.get(tag as usize)?;
            Some((name, counter.get()))
        });
        page.counters(
            "lictor.apply.commands_total",
            "Total number of commands applied on this server, by kind.",
            "kind",
            commands,
        );
        page.counter(
            "lictor.sessions.created_total",
            "Total number of session creations applied on this server.",
            self.sessions_created.get(),
        );
        page.counter(
            "lictor.sessions.ended_total",
            "Total number of session invalidations applied on this server, for any reason.",
            self.sessions_ended.get(),
        );
        page.counter(
            "lictor.sessions.expired_total",
            "Total number of sessions that this server, as leader, proposed to invalidate because \
             their TTL expired.",
            self.sessions_expired.get(),
        );
        page.counter(
            "lictor.sessions.renewed_total",
            "Total number of session renewals that this server granted as leader.",
            self.sessions_renewed.get(),
        );
    }

    fn add_copies(&self, page: &mut Page) {
        page.durations(
            "lictor.checkpoint.flush_duration_seconds",
            "Time to flush the state checkpoint to disk.",
            &self.checkpoint_flush,
        );
        page.durations(
            "lictor.checkpoint.install_duration_seconds",
            "Time to replace the whole state checkpoint, for example after a snapshot restore.",
            &self.checkpoint_install,
        );
        page.counter(
            "lictor.checkpoint.rows_total",
            "Total number of row changes passed to the state checkpoint.",
            self.checkpoint_rows.get(),
        );
        self.snapshots_sent.add_to(
            page,
            "lictor.snapshots.sent_total",
            "Total number of Raft snapshots that this server sent to lagging followers, by outcome.",
        );
        self.snapshots_received.add_to(
            page,
            "lictor.snapshots.received_total",
            "Total number of Raft snapshots that this server fetched from the leader, by outcome.",
        );
    }
}

/// Current usage of a queue or another bounded resource, for metrics.
#[derive(Debug, Clone, Copy)]
pub struct Queue {
    /// Value of the `queue` metric label.
    pub name: &'static str,
    /// Current number of items, or bytes if the name ends in `_bytes`.
    pub depth: usize,
    /// Maximum depth, or `None` if the queue is bounded only indirectly, by another queue.
    pub limit: Option<usize>,
    /// Number of items rejected since startup, or `None` if the queue never rejects items.
    pub refused: Option<u64>,
}

impl Shared {
    fn queues(&self) -> [Queue; 7] {
        let watches = &self.watches;
        let (in_flight, in_flight_max) = self.pending.room();
        let stages = self.stages.get();
        let unbounded = |name, depth| Queue {
            name,
            depth,
            limit: None,
            refused: None,
        };
        [
            Queue {
                name: "proposals",
                depth: in_flight,
                limit: Some(in_flight_max),
                refused: Some(self.pending.refused()),
            },
            Queue {
                name: "raft",
                depth: self.raft.depth().0,
                limit: Some(INBOX_MAX),
                refused: Some(self.metrics.inbox_refused.get()),
            },
            unbounded(
                "log",
                stages.map_or(0, |stages| stages.log.load(Ordering::Relaxed)),
            ),
            unbounded(
                "apply",
                stages.map_or(0, |stages| stages.apply.load(Ordering::Relaxed)),
            ),
            unbounded("reads", self.gate.gathering()),
            Queue {
                name: "checkpoint_bytes",
                depth: stages.map_or(0, |stages| stages.checkpoint.depth().1),
                limit: Some(BACKLOG_BYTES),
                refused: None,
            },
            Queue {
                name: "watches",
                depth: watches.waiters(),
                limit: Some(watches.limit()),
                refused: Some(watches.refused_total()),
            },
        ]
    }

    fn add_peers(&self, page: &mut Page, roster: &Roster) {
        let traffic = self.net.get().map(|net| net.peers.traffic()).unwrap_or_default();
        let names: Vec<_> = traffic.iter().map(|(id, _)| name_of(roster, *id)).collect();
        let traffic: Vec<_> = names
            .iter()
            .zip(traffic.iter().map(|(_, traffic)| *traffic))
            .collect();
        let of = |value: fn(&PeerTraffic) -> u64| {
            let traffic = traffic.iter();
            traffic
                .map(move |(name, traffic)| (name.as_str(), value(traffic)))
                .collect::<Vec<_>>()
        };
        page.counters(
            "lictor.raft.messages_sent_total",
            "Total number of Raft messages queued for sending, by peer.",
            "peer",
            of(|traffic| traffic.sent),
        );
        let dropped = page.family(
            Kind::Counter,
            "lictor.raft.messages_dropped_total",
            "Total number of outgoing Raft messages dropped because the peer's send queue was full \
             or the peer was unreachable.",
        );
        for (peer, traffic) in &traffic {
            dropped.count(&[("peer", peer), ("reason", "full")], traffic.dropped_full);
            dropped.count(
                &[("peer", peer), ("reason", "unreachable")],
                traffic.dropped_unreachable,
            );
        }
        let queues = |traffic: &PeerTraffic| {
            [
                ("urgent", traffic.urgent),
                ("append", traffic.append),
                ("rpc", traffic.calls),
            ]
        };
        let depth = page.family(
            Kind::Gauge,
            "lictor.peer.queue_depth",
            "Number of messages waiting in a send queue, by peer and queue.",
        );
        for (peer, traffic) in &traffic {
            for (queue, (len, _)) in queues(traffic) {
                depth.count(&[("peer", peer), ("queue", queue)], len as u64);
            }
        }
        let capacity = page.family(
            Kind::Gauge,
            "lictor.peer.queue_capacity",
            "Maximum number of messages in a send queue, by peer and queue.",
        );
        for (peer, traffic) in &traffic {
            for (queue, (_, limit)) in queues(traffic) {
                capacity.count(&[("peer", peer), ("queue", queue)], limit as u64);
            }
        }
    }
}

fn name_of(roster: &Roster, id: RaftId) -> String {
    match roster.get(id) {
        Some(server) => server.name.clone(),
        None => id.0.to_string(),
    }
}

impl Node {
    /// Sets the duration at which an operation is logged as slow. Zero disables slow logging.
    pub fn set_slow_after(&self, after: Duration) {
        let ns = match after {
            Duration::ZERO => u64::MAX,
            after => u64::try_from(after.as_nanos()).unwrap_or(u64::MAX),
        };
        self.shared().metrics.slow.after_ns.store(ns, Ordering::Relaxed);
    }

    /// Returns whether `duration` reaches the slow threshold.
    pub fn is_slow(&self, took: Duration) -> bool {
        self.shared().metrics.slow.is_slow(took)
    }

    /// Returns the stage timings of the local write at log `index` that completed at `end`, or `None` if they
    /// are no longer buffered.
    pub fn passage(&self, index: u64, end: Instant) -> Option<Passage> {
        self.shared().metrics.passages.of(index, end)
    }

    /// Returns the current usage of all pipeline queues.
    pub fn queues(&self) -> impl IntoIterator<Item = Queue> {
        self.shared().queues()
    }

    /// Returns the number of slow operations since startup, by type.
    pub fn slow_work(&self) -> [(&'static str, u64); 2] {
        let slow = &self.shared().metrics.slow;
        [("log_sync", slow.syncs.get()), ("apply", slow.applies.get())]
    }

    /// Encodes all pipeline metrics except [`Self::queues`] and [`Self::slow_counts`]. Cancel safe.
    pub async fn add_metrics(&self, page: &mut Page) {
        let shared = self.shared();
        let (metrics, roster) = (&shared.metrics, self.roster());
        metrics.add_consensus(page);
        metrics.add_log(page);
        metrics.add_apply(page);
        metrics.add_copies(page);
        shared.add_peers(page, &roster);
        page.gauge(
            "consul.session_ttl.active",
            "Number of sessions with a TTL that this server tracks as leader.",
            shared.timers.with(|timers| timers.timed_sessions()).unwrap_or(0) as u64,
        );
        page.counter(
            "lictor.watches.registered_total",
            "Total number of blocking queries that registered a watch.",
            shared.watches.registered_total(),
        );
        let contact = page.family(
            Kind::Gauge,
            "lictor.raft.last_contact_seconds",
            "Time since this server last had contact with a Raft leader.",
        );
        let silence = Duration::from_millis(shared.progress.silence_ms(shared.clock.now()));
        contact.number(&[], silence.as_secs_f64());
        page.gauge(
            "consul.raft.peers",
            "Number of Raft voters in the cluster.",
            roster.members().voters().count() as u64,
        );
        let survey = tokio::time::timeout(SURVEY_WAIT, self.survey()).await;
        let followers = survey
            .ok()
            .flatten()
            .map(|survey| survey.peers)
            .unwrap_or_default();
        let lags = followers
            .iter()
            .map(|peer| (name_of(&roster, peer.id), peer.lag_entries));
        let lags: Vec<_> = lags.collect();
        page.gauges(
            "lictor.raft.follower_lag_entries",
            "Number of log entries that a follower has not acknowledged yet. Reported only by the leader.",
            "peer",
            lags.iter().map(|(peer, lag)| (peer.as_str(), *lag)),
        );
    }
}
