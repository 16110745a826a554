//! Tests that elapsed time survives elections and restarts, and that it is never overstated.

use lictor_proto::limits::TOMBSTONE_TTL;
use lictor_proto::v1::{self, TimerHandover};
use lictor_proto::{Command, ConsulIndex, LogIndex, Term};
use lictor_state::{Effects, State};

use super::{BATCH, TTL, at, id, run};
use crate::{InitialTimers, KeyDeadlines, SessionManager};

/// A server's state, and the timers that every server runs.
#[derive(Default)]
struct Replica {
    state: State,
    keys: KeyDeadlines,
    log: Vec<Command>,
}

impl Replica {
    fn apply(&mut self, command: Command, now: u64) {
        let (index, mut effects) = (LogIndex(self.state.applied().0.0 + 1), Effects::default());
        self.state.apply(index, Term(1), &command, &mut effects);
        self.keys.apply_effects(&effects.events, at(now));
        self.log.push(command);
    }

    /// Acts as the leader from `from` until `to`, with clock ticks that take `latency_ms` to commit. Returns the time at which
    /// the key expires.
    fn lead(&mut self, from: u64, to: u64, latency_ms: u64) -> Option<u64> {
        self.keys.reconcile(&self.state, at(from));
        (from..to).step_by(100).find(|now| {
            if let Some(tick) = self.keys.due_clock_tick(None, at(*now)) {
                self.apply(Command::ClockTick(tick), now + latency_ms);
            }
            !self.keys.expired_keys(at(*now), BATCH).is_empty()
        })
    }

    fn restart(&mut self, now: u64) {
        self.keys = KeyDeadlines::from_state(&self.state, TOMBSTONE_TTL, at(now));
    }
}

/// Returns a server on which a key with this TTL was written at time 0.
fn with_key(ttl_ms: u64) -> Replica {
    let set = Some(v1::KvSet {
        key: "k".into(),
        ..v1::KvSet::default()
    });
    let mut replica = Replica::default();
    replica.apply(Command::KvSetTtl(v1::KvSetTtl { set, ttl_ms }), 0);
    replica
}

#[test]
fn restart_adds_less_than_three_seconds_to_a_long_ttl() {
    const HOUR: u64 = 3_600_000;
    for restart_at in [500, 1_900, HOUR - 1_100] {
        let mut replica = with_key(HOUR);
        assert_eq!(replica.lead(0, restart_at, 50), None);

        replica.restart(restart_at);

        let expired_at = replica.lead(restart_at, 2 * HOUR, 50).unwrap();
        assert!(
            (HOUR..HOUR + 3_000).contains(&expired_at),
            "{restart_at}: {expired_at}"
        );
    }
}

#[test]
fn raft_snapshot_keeps_a_deadline_but_a_restore_does_not() {
    for is_restore in [false, true] {
        let mut replica = with_key(10_000);
        assert_eq!(replica.lead(0, 5_000, 0), None);
        if is_restore {
            replica.state = replica
                .state
                .restored(replica.state.clone(), LogIndex(100), Term(1));
        }

        let old = std::mem::take(&mut replica.keys);
        replica.restart(5_000);
        replica.keys.keep_earlier(&old);

        let expected = if is_restore { 15_000 } else { 10_000 };
        assert_eq!(replica.lead(5_000, 20_000, 0), Some(expected));
    }
}

#[test]
fn server_that_has_replayed_the_log_continues_the_ttl_as_leader() {
    let mut leader = with_key(60_000);
    assert_eq!(leader.lead(0, 50_000, 0), None);

    let mut follower = Replica::default();
    follower.restart(50_000);
    leader
        .log
        .into_iter()
        .for_each(|command| follower.apply(command, 50_000));

    let expired_at = follower.lead(50_000, 200_000, 0).unwrap();
    assert!((60_000..63_000).contains(&expired_at), "{expired_at}");
}

#[test]
fn first_tick_after_an_outage_reports_it() {
    let mut replica = with_key(60_000);
    replica.keys.record_outage(9_000);

    replica.lead(10_000, 11_500, 0);

    let outages = replica.log.iter().filter_map(|command| match command {
        Command::ClockTick(tick) => Some(tick.leaderless_ms),
        _ => None,
    });
    assert_eq!(outages.collect::<Vec<_>>(), [9_000, 0]);
}

#[test]
fn clock_stands_still_without_timers() {
    let mut replica = Replica::default();

    replica.lead(0, 10_000, 0);

    assert!(replica.log.is_empty());
}

#[test]
fn new_leader_reaps_tombstones_by_their_age_on_a_follower() {
    let mut replica = with_key(1);
    let delete = v1::KvDelete {
        key: "k".into(),
        cas: None,
    };
    replica.apply(Command::KvDelete(delete), 0);

    replica.keys.reconcile(&replica.state, at(800_000));
    assert_eq!(replica.keys.expired_tombstones(at(900_000)), Some(ConsulIndex(2)));

    // The server loses its leadership before the reap commits, and is elected again later.
    replica.keys.reconcile(&replica.state, at(1_200_000));
    assert_eq!(
        replica.keys.expired_tombstones(at(2_100_000)),
        Some(ConsulIndex(2))
    );
}

/// Returns a state with the sessions 1 and 2, and a held fair lock. All live for `2 * TTL`.
fn state_with_timers() -> State {
    let mut replica = Replica::default();
    let node = Some(v1::NodeRow {
        node: "n".to_owned(),
        ..v1::NodeRow::default()
    });
    replica.apply(
        Command::Register(Box::new(v1::Register {
            node,
            ..v1::Register::default()
        })),
        0,
    );
    for number in [1, 2] {
        let session = Some(v1::SessionRow {
            id: id(number).0.to_vec().into(),
            node: "n".to_owned(),
            ttl_ms: TTL,
            ..v1::SessionRow::default()
        });
        replica.apply(Command::SessionCreate(v1::SessionCreate { session }), 0);
    }
    let acquire = v1::FairLockAcquire {
        name: "lock".into(),
        ttl_ms: 2 * TTL,
        ..v1::FairLockAcquire::default()
    };
    replica.apply(Command::FairLockAcquire(acquire), 0);
    replica.state
}

/// The index of the fair lock's holder.
const HOLDER: u64 = 4;

/// Returns a new leader's timers after a hand-over. The old leader measured them at 15 s, the election was at 16 s, and the
/// hand-over arrives at `now`. `prepare` runs just before it is applied.
fn successor(now: u64, prepare: impl FnOnce(&mut SessionManager, &mut TimerHandover)) -> SessionManager {
    let state = state_with_timers();
    let [old, mut new] =
        [0, 16_000].map(|now| SessionManager::new(at(now), InitialTimers::from_state(&state)));
    let mut handover = TimerHandover {
        applied_index: HOLDER,
        age_ms: now - 15_000,
        ..old.hand_over(at(15_000), at(15_000)).next().unwrap()
    };
    prepare(&mut new, &mut handover);
    new.inherit(&handover, &state, at(now));
    new
}

#[test]
fn successor_continues_timers_without_the_time_of_the_election() {
    let mut new = successor(17_000, |new, _| {
        new.renew(id(2), at(16_000));
    });

    assert_eq!(new.remaining_ttls(at(17_000)).fair_lock_ms(HOLDER), Some(4_000));
    assert_eq!(run(&mut new, 17_000, 40_000), [(id(1), 21_000), (id(2), 36_000)]);
}

#[test]
fn handover_that_was_measured_after_the_election_counts_from_then() {
    let mut new = successor(19_000, |_, handover| handover.age_ms = 0);

    assert_eq!(run(&mut new, 19_000, 40_000)[0].1, 24_000);
}

#[test]
fn late_handover_leaves_time_for_a_renewal() {
    assert_eq!(
        run(&mut successor(30_000, |_, _| {}), 30_000, 40_000)[0].1,
        30_500
    );
}

#[test]
fn handover_is_ignored_after_an_outage_a_restore_or_a_newer_entry() {
    let remaining = |change: fn(&mut TimerHandover)| {
        let new = successor(16_000, |_, handover| change(handover));
        let times = new.remaining_ttls(at(16_000));
        [times.session_ms(id(2)), times.fair_lock_ms(HOLDER)].map(Option::unwrap)
    };

    assert_eq!(remaining(|handover| handover.age_ms = 3_000), [5_000, 5_000]);
    assert_eq!(remaining(|handover| handover.age_ms = 3_001), [20_000, 20_000]);
    assert_eq!(
        remaining(|handover| handover.restored_index = 1),
        [20_000, 20_000]
    );
    assert_eq!(remaining(|handover| handover.applied_index = 2), [20_000, 5_000]);
    assert_eq!(
        remaining(|handover| handover.leases[0].lease -= 1),
        [5_000, 20_000]
    );
}
