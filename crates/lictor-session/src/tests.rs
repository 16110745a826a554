use std::collections::BTreeMap;

use bytes::Bytes;
use lictor_proto::v1::{self, LockDelayRef};
use lictor_proto::{Command, ConsulIndex, LogIndex, MonoTime, SessionId, Term};
use lictor_state::{Effects, State};
use proptest::prelude::*;

use crate::{InitialTimers, KeyDeadlines, RenewOutcome, SessionManager, SessionTtl};

mod elapsed_time;
mod lock_queue_leases;

const BATCH: usize = 256;
const TTL: u64 = 10_000;

fn at(ms: u64) -> MonoTime {
    MonoTime(ms)
}

fn id(n: u8) -> SessionId {
    SessionId([n; 16])
}

fn leader() -> SessionManager {
    SessionManager::new(at(0), InitialTimers::default())
}

/// Polls for expired sessions every 100 ms in `from..=to`, as the real caller does. Returns each session with
/// its expiry time.
fn run(manager: &mut SessionManager, from: u64, to: u64) -> Vec<(SessionId, u64)> {
    let mut seen = Vec::new();
    for now in (from..=to).step_by(100) {
        for id in manager.expired_sessions(at(now), BATCH) {
            manager.on_session_removed(id);
            seen.push((id, now));
        }
    }
    seen
}

fn delay_ref(key: &'static str, set_index: u64) -> LockDelayRef {
    LockDelayRef {
        key: key.into(),
        set_index,
    }
}

#[test]
fn remaining_ttls_reports_sessions() {
    let mut manager = leader();
    let exact = SessionTtl {
        ms: TTL,
        is_exact: true,
    };
    manager.on_session_created(id(1), TTL, at(0));
    manager.on_session_created(id(2), exact, at(0));
    manager.on_session_created(id(3), 0, at(0));

    let times = manager.remaining_ttls(at(1_000));
    assert_eq!(times.session_ms(id(1)), Some(2 * TTL - 1_000));
    assert_eq!(times.session_ms(id(2)), Some(TTL - 1_000));
    assert_eq!((times.session_ms(id(3)), times.session_ms(id(4))), (None, None));

    manager.renew(id(1), at(9_000));
    assert_eq!(manager.expired_sessions(at(TTL), BATCH), [id(2)]);
    let times = manager.remaining_ttls(at(TTL));
    assert_eq!(times.session_ms(id(1)), Some(2 * TTL - 1_000));
    assert_eq!(
        times.session_ms(id(2)),
        Some(0),
        "an expiring session should have no time left"
    );
}

#[test]
fn session_without_ttl_never_expires() {
    let mut manager = leader();
    manager.on_session_created(id(1), 0, at(0));

    assert_eq!(manager.next_deadline(), None);
    assert_eq!(manager.renew(id(1), at(1)), RenewOutcome::NoTimer);
    assert_eq!(run(&mut manager, 0, 200_000), []);
}

#[test]
fn session_expires_two_ttls_after_its_last_renewal() {
    let mut manager = leader();
    manager.on_session_created(id(1), TTL, at(50));

    assert_eq!(run(&mut manager, 100, 15_000), []);
    assert_eq!(manager.renew(id(1), at(15_030)), RenewOutcome::Renewed);
    assert_eq!(run(&mut manager, 15_100, 60_000), [(id(1), 35_100)]);
}

#[test]
fn destroyed_session_has_no_timer() {
    let mut manager = leader();
    manager.on_session_created(id(1), TTL, at(0));

    manager.on_session_removed(id(1));

    assert_eq!((manager.next_deadline(), manager.timed_sessions()), (None, 0));
    assert_eq!(manager.renew(id(1), at(1)), RenewOutcome::NoTimer);
}

#[test]
fn new_leader_treats_sessions_as_just_renewed() {
    let sessions = vec![(id(1), TTL.into()), (id(2), TTL.into()), (id(3), 0.into())];

    let mut manager = SessionManager::new(
        at(500),
        InitialTimers {
            sessions,
            ..InitialTimers::default()
        },
    );
    assert_eq!(manager.renew(id(2), at(700)), RenewOutcome::Renewed);

    assert_eq!(run(&mut manager, 600, 60_000), [(id(1), 20_500), (id(2), 20_700)]);
}

#[test]
fn late_renewal_succeeds_before_expiry_is_proposed() {
    let mut manager = leader();
    manager.on_session_created(id(1), TTL, at(0));

    assert_eq!(manager.renew(id(1), at(20_050)), RenewOutcome::Renewed);

    assert_eq!(manager.expired_sessions(at(20_050), BATCH), []);
}

#[test]
fn session_cannot_be_renewed_once_expiry_is_proposed() {
    let mut manager = leader();
    manager.on_session_created(id(1), TTL, at(0));
    assert_eq!(manager.expired_sessions(at(20_000), BATCH), [id(1)]);

    assert_eq!(manager.renew(id(1), at(20_001)), RenewOutcome::Expiring);
    assert_eq!(
        manager.expired_sessions(at(20_100), BATCH),
        [],
        "the session should not be returned while its expiry is in flight"
    );
    assert_eq!(
        manager.expired_sessions(at(22_000), BATCH),
        [id(1)],
        "the session should be returned again after the proposal was lost"
    );
    manager.on_session_removed(id(1));
    assert_eq!(manager.next_deadline(), None);
}

#[test]
fn renewals_take_precedence_after_a_stall() {
    let mut manager = leader();
    manager.on_session_created(id(1), TTL, at(0));
    manager.on_session_created(id(2), TTL, at(0));

    assert_eq!(
        manager.expired_sessions(at(45_000), BATCH),
        [],
        "no session should expire directly after a stall of 25 s"
    );
    assert_eq!(manager.next_deadline(), Some(at(45_500)));
    assert_eq!(manager.expired_sessions(at(45_400), BATCH), []);
    assert_eq!(manager.renew(id(1), at(45_410)), RenewOutcome::Renewed);

    assert_eq!(manager.expired_sessions(at(45_500), BATCH), [id(2)]);
}

#[test]
fn consistently_slow_server_still_expires_sessions() {
    let mut manager = leader();
    manager.on_session_created(id(1), TTL, at(0));

    let batch_sizes = [21_000, 22_000, 23_000].map(|now| manager.expired_sessions(at(now), BATCH).len());

    assert_eq!(batch_sizes, [0, 0, 1]);
    manager.on_session_removed(id(1));
    manager.on_session_created(id(2), TTL, at(23_000));
    assert_eq!(
        manager.expired_sessions(at(60_000), BATCH),
        [],
        "a later stall should start a new grace period"
    );
}

#[test]
fn slow_server_gets_a_grace_period_after_a_long_stall() {
    let mut manager = leader();
    manager.on_session_created(id(1), TTL, at(0));

    let batch_sizes =
        [21_000, 22_000, 50_000, 51_000].map(|now| manager.expired_sessions(at(now), BATCH).len());

    assert_eq!(batch_sizes, [0, 0, 0, 1]);
}

#[test]
fn idle_period_is_not_a_stall() {
    let mut manager = leader();
    manager.on_session_created(id(1), 3_600_000, at(0));

    assert_eq!(manager.expired_sessions(at(7_200_000), BATCH), [id(1)]);
}

#[test]
fn mass_expiry_is_batched_and_is_not_a_stall() {
    let sessions = (0..10_000_u128)
        .map(|n| (SessionId(n.to_be_bytes()), TTL.into()))
        .collect();
    let mut manager = SessionManager::new(
        at(0),
        InitialTimers {
            sessions,
            ..InitialTimers::default()
        },
    );

    // The polls are 50 ms apart. The whole expiry takes longer than the stall threshold, but must not be
    // mistaken for a process stall.
    let batches: Vec<_> = (0..40)
        .map(|turn| manager.expired_sessions(at(2 * TTL + turn * 50), BATCH).len())
        .collect();

    assert_eq!(batches.iter().sum::<usize>(), 10_000);
    assert!(batches.iter().all(|batch| *batch <= BATCH));
}

#[test]
fn exact_session_expires_one_ttl_after_its_last_renewal() {
    let mut manager = leader();
    let ttl = SessionTtl {
        ms: 1_000,
        is_exact: true,
    };
    manager.on_session_created(id(1), ttl, at(0));

    assert_eq!(run(&mut manager, 100, 900), []);
    assert_eq!(manager.renew(id(1), at(930)), RenewOutcome::Renewed);
    assert_eq!(run(&mut manager, 1_000, 9_000), [(id(1), 2_000)]);
}

fn expired_key_pairs(manager: &mut KeyDeadlines, now: u64) -> Vec<(Bytes, u64)> {
    let over = manager.expired_keys(at(now), BATCH).into_iter();
    over.map(|ttl| (ttl.key, ttl.set_index)).collect()
}

#[test]
fn key_expires_after_its_ttl_and_never_early() {
    let mut manager = KeyDeadlines::default();
    manager.on_kv_ttl_set("k".into(), ConsulIndex(7), 1_000, at(50));

    assert_eq!(manager.next_deadline(), Some(at(1_100)));
    assert_eq!(expired_key_pairs(&mut manager, 1_000), []);
    let over = [("k".into(), 7)];
    assert_eq!(expired_key_pairs(&mut manager, 1_100), over);
    assert_eq!(
        expired_key_pairs(&mut manager, 2_000),
        [],
        "the key should not be returned while its expiry is in flight"
    );
    assert_eq!(
        expired_key_pairs(&mut manager, 3_100),
        over,
        "the key should be returned again after the proposal was lost"
    );
    manager.on_kv_ttl_removed(&"k".into(), ConsulIndex(7));
    assert_eq!(manager.next_deadline(), None);
}

#[test]
fn newer_key_ttl_wins_even_if_shorter() {
    let mut manager = KeyDeadlines::default();
    manager.on_kv_ttl_set("k".into(), ConsulIndex(7), 60_000, at(0));
    manager.on_kv_ttl_removed(&"k".into(), ConsulIndex(7));
    manager.on_kv_ttl_set("k".into(), ConsulIndex(8), 1_000, at(0));
    manager.on_kv_ttl_removed(&"k".into(), ConsulIndex(7));

    assert_eq!(expired_key_pairs(&mut manager, 1_000), [("k".into(), 8)]);
}

#[test]
fn poll_is_bounded_when_all_sessions_were_renewed() {
    let ids: Vec<_> = (0..10_000_u128).map(|n| SessionId(n.to_be_bytes())).collect();
    let mut manager = SessionManager::new(
        at(0),
        InitialTimers {
            sessions: ids.iter().map(|id| (*id, TTL.into())).collect(),
            ..InitialTimers::default()
        },
    );
    for id in &ids {
        manager.renew(*id, at(5_000));
    }

    let due = at(2 * TTL);
    assert_eq!(manager.expired_sessions(due, BATCH), []);
    assert_eq!(
        manager.next_deadline(),
        Some(due),
        "one poll should leave some due sessions unvisited"
    );
    while manager.next_deadline() == Some(due) {
        assert_eq!(manager.expired_sessions(due, BATCH), []);
    }
    assert_eq!(manager.next_deadline(), Some(at(25_000)));
}

#[test]
fn lock_check_returns_the_index_of_known_delays() {
    let mut manager = KeyDeadlines::default();
    manager.set_applied_through(ConsulIndex(7));
    assert_eq!(manager.check_lock(b"k", at(0)), Some(ConsulIndex(7)));
    manager.set_applied_through(ConsulIndex(9));
    assert_eq!(manager.check_lock(b"k", at(0)), Some(ConsulIndex(9)));
}

#[test]
fn lock_is_rejected_until_its_delay_expires() {
    let mut manager = KeyDeadlines::default();
    manager.on_lock_delay_set("k".into(), ConsulIndex(5), 1_050, at(0));
    manager.set_applied_through(ConsulIndex(5));

    assert_eq!(manager.check_lock(b"k", at(1_049)), None);
    assert_eq!(manager.check_lock(b"other", at(0)), Some(ConsulIndex(5)));
    assert_eq!(manager.check_lock(b"k", at(1_050)), Some(ConsulIndex(5)));
}

#[test]
fn timers_of_a_loaded_state_run_in_full() {
    let (id, key) = (id(1), Bytes::from("k"));
    let session = Some(v1::SessionRow {
        id: id.0.to_vec().into(),
        node: "n".to_owned(),
        lock_delay_ns: 1_000_000_000,
        ..v1::SessionRow::default()
    });
    let commands = [
        Command::Register(Box::new(v1::Register {
            node: Some(v1::NodeRow {
                node: "n".to_owned(),
                ..v1::NodeRow::default()
            }),
            ..v1::Register::default()
        })),
        Command::SessionCreate(v1::SessionCreate { session }),
        Command::KvLock(v1::KvLock {
            key: key.clone(),
            session: id.to_string(),
            ..v1::KvLock::default()
        }),
        Command::SessionDestroy(v1::SessionDestroy {
            id: id.0.to_vec().into(),
            ..v1::SessionDestroy::default()
        }),
        Command::KvSetTtl(v1::KvSetTtl {
            set: Some(v1::KvSet {
                key: "t".into(),
                ..v1::KvSet::default()
            }),
            ttl_ms: 2_000,
        }),
    ];
    let mut state = State::default();
    for (index, command) in (1..).zip(commands) {
        state.apply(LogIndex(index), Term(1), &command, &mut Effects::default());
    }

    let mut manager = KeyDeadlines::from_state(&state, lictor_proto::limits::TOMBSTONE_TTL, at(500));

    assert_eq!(manager.check_lock(&key, at(1_499)), None);
    assert_eq!(manager.check_lock(&key, at(1_500)), Some(ConsulIndex(5)));
    assert_eq!(expired_key_pairs(&mut manager, 2_400), []);
    assert_eq!(expired_key_pairs(&mut manager, 2_500), [("t".into(), 5)]);
}

#[test]
fn later_of_two_lock_delay_deadlines_wins() {
    for delays in [[(5, 60_000), (6, 1_000)], [(5, 1_000), (6, 60_000)]] {
        let mut manager = KeyDeadlines::default();
        for (set_index, delay_ms) in delays {
            manager.on_lock_delay_set("k".into(), ConsulIndex(set_index), delay_ms, at(0));
        }

        assert_eq!(manager.expired_lock_delays(at(59_900), BATCH), []);
        assert_eq!(manager.check_lock(b"k", at(59_999)), None);
        assert_eq!(
            manager.expired_lock_delays(at(60_000), BATCH),
            [delay_ref("k", 6)]
        );
    }
}

#[test]
fn expired_lock_delays_are_returned_until_removed() {
    let mut manager = KeyDeadlines::default();
    manager.on_lock_delay_set("a".into(), ConsulIndex(5), 1_000, at(0));
    manager.on_lock_delay_set("b".into(), ConsulIndex(6), 1_000, at(0));
    assert_eq!(manager.next_deadline(), Some(at(1_000)));

    assert_eq!(manager.expired_lock_delays(at(1_000), 1), [delay_ref("a", 5)]);
    assert_eq!(manager.expired_lock_delays(at(1_000), 1), [delay_ref("b", 6)]);
    assert_eq!(manager.expired_lock_delays(at(1_100), BATCH), []);
    manager.on_lock_delay_removed(&Bytes::from("a"), ConsulIndex(5));
    assert_eq!(
        manager.expired_lock_delays(at(3_000), BATCH),
        [delay_ref("b", 6)],
        "the lock-delay should be returned again after the proposal was lost"
    );
    manager.on_lock_delay_removed(&Bytes::from("b"), ConsulIndex(6));
    assert_eq!(manager.next_deadline(), None);
}

/// Expired keys are split over several commands, because a command that is too large to replicate would block
/// all later Raft log entries.
#[test]
fn expiry_commands_have_bounded_size() {
    const KEYS: u8 = 40;
    let key = |n: u8| Bytes::from(vec![n; 100_000]);
    let mut manager = KeyDeadlines::default();
    for n in 0..KEYS {
        manager.on_lock_delay_set(key(n), ConsulIndex(5), 1_000, at(0));
        manager.on_kv_ttl_set(key(n), ConsulIndex(5), 1_000, at(0));
    }

    let (mut delays, mut ttls) = (0, 0);
    while delays + ttls < 2 * usize::from(KEYS) {
        let over = manager.expired_lock_delays(at(1_000), BATCH);
        let gone = manager.expired_keys(at(1_000), BATCH);
        assert!((1..=10).contains(&over.len()) && (1..=10).contains(&gone.len()));
        delays += over.len();
        ttls += gone.len();
    }
    assert_eq!((delays, ttls), (usize::from(KEYS), usize::from(KEYS)));
}

#[test]
fn removing_an_earlier_lock_delay_keeps_a_later_one() {
    let mut manager = KeyDeadlines::default();
    manager.on_lock_delay_set("k".into(), ConsulIndex(5), 1_000, at(0));
    manager.on_lock_delay_set("k".into(), ConsulIndex(8), 1_000, at(900));

    manager.on_lock_delay_removed(&Bytes::from("k"), ConsulIndex(5));

    assert_eq!(manager.check_lock(b"k", at(1_899)), None);
}

#[test]
fn tombstones_are_reaped_in_buckets_after_their_ttl() {
    let mut manager = KeyDeadlines::default();
    manager.schedule_tombstone(ConsulIndex(10), at(1));
    manager.schedule_tombstone(ConsulIndex(11), at(29_000));
    manager.schedule_tombstone(ConsulIndex(20), at(31_000));

    assert_eq!(manager.next_deadline(), Some(at(930_000)));
    assert_eq!(manager.expired_tombstones(at(929_999)), None);
    assert_eq!(manager.expired_tombstones(at(930_000)), Some(ConsulIndex(11)));
    assert_eq!(manager.expired_tombstones(at(930_000)), None);
    assert_eq!(manager.expired_tombstones(at(2_000_000)), Some(ConsulIndex(20)));
    assert_eq!(manager.next_deadline(), None);
}

#[derive(Debug, Clone)]
enum Step {
    Create(u8, SessionTtl),
    Renew(u8),
    Gone(u8),
    Elect,
}

fn steps() -> impl Strategy<Value = Vec<(u64, Step)>> {
    let step = prop_oneof![
        3 => (0..8_u8, 10_000..30_000_u64, any::<bool>())
            .prop_map(|(id, ms, is_exact)| Step::Create(id, SessionTtl { ms, is_exact })),
        8 => (0..8_u8).prop_map(Step::Renew),
        2 => (0..8_u8).prop_map(Step::Gone),
        1 => Just(Step::Elect),
    ];
    prop::collection::vec((0..12_000_u64, step), 1..60)
}

/// The model of one session: its TTL and its expected deadline.
#[derive(Debug, Clone, Copy)]
struct ExpectedSession {
    ttl: SessionTtl,
    deadline: u64,
}

impl ExpectedSession {
    /// Returns the deadline of a session that is renewed at `now`.
    fn deadline_from(ttl: SessionTtl, now: u64) -> u64 {
        now + if ttl.is_exact { ttl.ms } else { 2 * ttl.ms }
    }
}

proptest! {
    #[test]
    fn sessions_expire_on_time_and_never_early(steps in steps()) {
        let mut manager = leader();
        let mut model = BTreeMap::<u8, ExpectedSession>::new();
        let (mut now, mut next_tick) = (0, 0);
        for (wait, step) in steps.into_iter().chain([(100_000, Step::Gone(99))]) {
            now += wait;
            while next_tick <= now {
                for expired in manager.expired_sessions(at(next_tick), BATCH) {
                    let expected = model.remove(&expired.0[0]);
                    let in_time = expected.is_some_and(|e| e.deadline <= next_tick);
                    prop_assert!(in_time, "session {expired} expired early, at {next_tick} ms: {expected:?}");
                    manager.on_session_removed(expired);
                }
                let late = model.iter().find(|(_, e)| e.deadline + 1_000 < next_tick);
                prop_assert!(late.is_none(), "a session is overdue at {next_tick} ms: {late:?}");
                next_tick += 100;
            }
            match step {
                Step::Create(n, ttl) => {
                    manager.on_session_created(id(n), ttl, at(now));
                    let deadline = ExpectedSession::deadline_from(ttl, now);
                    model.entry(n).or_insert(ExpectedSession { ttl, deadline });
                }
                Step::Renew(n) => {
                    let known = model.get_mut(&n).map(|e| e.deadline = e.deadline.max(ExpectedSession::deadline_from(e.ttl, now)));
                    let outcome = if known.is_some() { RenewOutcome::Renewed } else { RenewOutcome::NoTimer };
                    prop_assert_eq!(manager.renew(id(n), at(now)), outcome);
                }
                Step::Gone(n) => {
                    manager.on_session_removed(id(n));
                    model.remove(&n);
                }
                Step::Elect => {
                    let sessions = model.iter().map(|(n, e)| (id(*n), e.ttl)).collect();
                    manager = SessionManager::new(at(now), InitialTimers { sessions, ..InitialTimers::default() });
                    for expected in model.values_mut() {
                        expected.deadline = ExpectedSession::deadline_from(expected.ttl, now);
                    }
                }
            }
        }
        prop_assert!(model.is_empty());
        prop_assert_eq!(manager.timed_sessions(), 0);
        prop_assert_eq!(manager.next_deadline(), None);
    }
}
