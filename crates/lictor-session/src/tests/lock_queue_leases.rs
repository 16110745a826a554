//! Tests the expiry of lock queue entries: holders and waiters of fair locks (FIFO locks with a TTL), and
//! waiters for KV locks.

use lictor_proto::v1::QueueEntryRef;
use lictor_proto::{MonoTime, RaftId};
use lictor_state::QueueLease;

use super::{BATCH, at, leader};
use crate::{InitialTimers, SessionManager};

const ME: RaftId = RaftId(1);
const OTHER: RaftId = RaftId(2);

fn lease(index: u64, ttl_ms: u64, holds: bool) -> QueueLease {
    QueueLease {
        name: "lock".into(),
        index,
        lease: 1,
        request_count: 1,
        ttl_ms,
        is_holder: holds,
    }
}

/// Returns the lease (TTL period) that the same lock queue entry gets when it acquires or renews the lock.
fn next_lease(lease: &QueueLease) -> QueueLease {
    QueueLease {
        lease: lease.lease + 1,
        is_holder: true,
        ..lease.clone()
    }
}

fn poll_evictions(manager: &mut SessionManager, now: u64) -> Vec<QueueEntryRef> {
    manager.expired_queue_entries(at(now), at(now), BATCH, |_| false)
}

/// Polls every 100 ms, as the real caller does. Returns the index and time of each eviction.
fn run(manager: &mut SessionManager, from: u64, to: u64) -> Vec<(u64, u64)> {
    let mut seen = Vec::new();
    for now in (from..=to).step_by(100) {
        for evicted in poll_evictions(manager, now) {
            manager.on_queue_entry_removed(evicted.index);
            seen.push((evicted.index, now));
        }
    }
    seen
}

#[test]
fn entry_is_not_evicted_before_the_horizon_reaches_its_deadline() {
    let mut manager = leader();
    manager.on_queue_lease(&lease(1, 1_000, true), at(0));

    let counts = [900, 1_000].map(|due_by| {
        manager
            .expired_queue_entries(at(1_200), at(due_by), BATCH, |_| false)
            .len()
    });

    assert_eq!(counts, [0, 1]);
}

#[test]
fn lock_expires_one_ttl_after_grant_or_renewal() {
    let mut manager = leader();
    let granted = lease(7, 2_000, true);
    manager.on_queue_lease(&granted, at(150));

    assert_eq!(run(&mut manager, 200, 2_000), []);
    manager.on_queue_lease(&next_lease(&granted), at(2_010));

    assert_eq!(run(&mut manager, 2_100, 9_000), [(7, 4_100)]);
    assert_eq!(manager.next_deadline(), None);
}

#[test]
fn zero_ttl_entry_expires_only_while_waiting() {
    let mut manager = leader();
    manager.on_queue_lease(&lease(1, 0, true), at(0));
    manager.on_queue_lease(&lease(2, 0, false), at(0));

    assert_eq!(run(&mut manager, 0, 120_000), [(2, 60_000)]);
    assert_eq!(manager.next_deadline(), None);
}

#[test]
fn waiter_outlives_its_ttl_while_a_client_is_reported() {
    let mut manager = leader();
    manager.on_queue_lease(&lease(1, 1_000, false), at(0));
    manager.on_queue_lease(&lease(2, 1_000, false), at(0));
    for now in (0..5_000).step_by(300) {
        manager.renew_waiters([1], at(now));
        let evicted = manager.expired_queue_entries(at(now), at(now), BATCH, |index| index == 2);
        assert_eq!(evicted, []);
    }

    // The client of waiter 1 was last reported by another server at 4,800 ms, so that waiter expires at 5,800
    // ms. Waiter 2 has a local client and stays.
    for now in (5_000..5_800).step_by(100) {
        assert_eq!(
            manager.expired_queue_entries(at(now), at(now), BATCH, |index| index == 2),
            []
        );
    }
    let evicted = manager.expired_queue_entries(at(5_800), at(5_800), BATCH, |index| index == 2);

    assert!(evicted.iter().map(|evicted| evicted.index).eq([1]));
}

#[test]
fn ttl_restarts_at_the_grant() {
    let mut manager = leader();
    let waiting = lease(1, 3_000, false);
    manager.on_queue_lease(&waiting, at(0));

    manager.on_queue_lease(&next_lease(&waiting), at(2_900));

    assert_eq!(run(&mut manager, 2_900, 9_000), [(1, 5_900)]);
}

#[test]
fn waiter_report_does_not_extend_a_holder() {
    let mut manager = leader();
    manager.on_queue_lease(&lease(1, 1_000, true), at(0));

    manager.renew_waiters([1], at(900));

    assert_eq!(run(&mut manager, 900, 3_000), [(1, 1_000)]);
}

/// Returns a copy of `lease` whose lock queue entry has been joined by `callers` requests in total.
fn with_callers(lease: &QueueLease, callers: u64) -> QueueLease {
    QueueLease {
        request_count: callers,
        ..lease.clone()
    }
}

#[test]
fn entry_is_evicted_once_all_callers_have_left() {
    let waiting = lease(1, 60_000, false);
    let mut manager = leader();
    manager.on_queue_lease(&waiting, at(0));
    manager.on_queue_lease(&with_callers(&waiting, 3), at(10));

    assert!(
        !manager.on_callers_left(ME, 1, 1, at(20)),
        "the entry should stay while two other callers remain"
    );
    assert_eq!(poll_evictions(&mut manager, 20), []);
    assert!(manager.on_callers_left(OTHER, 1, 2, at(31)));
    assert_eq!(manager.next_deadline(), Some(at(31)));

    let evicted = poll_evictions(&mut manager, 31);
    assert_eq!((evicted[0].lease, evicted[0].request_count), (None, Some(3)));
}

/// A lock queue entry stays if its first request leaves while a second request has joined it in the Raft log
/// but has not yet received the result.
#[test]
fn in_flight_caller_keeps_the_entry() {
    let waiting = lease(1, 60_000, false);
    let mut manager = leader();
    manager.on_queue_lease(&waiting, at(0));
    manager.on_queue_lease(&with_callers(&waiting, 2), at(10));

    assert!(!manager.on_callers_left(ME, 1, 1, at(11)));
    assert_eq!(run(&mut manager, 12, 50_000), []);
    assert!(
        manager.on_callers_left(ME, 1, 2, at(50_000)),
        "the entry should be abandoned once both callers have left"
    );
}

#[test]
fn old_departure_report_does_not_cover_later_callers() {
    let waiting = lease(1, 60_000, false);
    let mut manager = leader();
    manager.on_queue_lease(&waiting, at(0));
    manager.on_callers_left(OTHER, 1, 1, at(5));
    manager.on_queue_lease(&with_callers(&waiting, 2), at(10));

    assert!(!manager.on_callers_left(OTHER, 1, 1, at(11)));
    assert_eq!(poll_evictions(&mut manager, 11), []);
    assert!(manager.on_callers_left(OTHER, 1, 2, at(12)));
    assert!(
        manager.on_callers_left(OTHER, 1, 1, at(13)),
        "a late report with a lower count should not revive the entry"
    );
}

#[test]
fn abandoned_entry_is_evicted_even_if_granted() {
    let mut manager = leader();
    let waiting = lease(1, 60_000, false);
    manager.on_queue_lease(&waiting, at(0));
    manager.on_callers_left(ME, 1, 1, at(10));

    manager.on_queue_lease(&next_lease(&waiting), at(11));

    assert_eq!(poll_evictions(&mut manager, 12).len(), 1);
}

#[test]
fn new_caller_revives_an_abandoned_entry() {
    let mut manager = leader();
    let waiting = lease(1, 60_000, false);
    manager.on_queue_lease(&waiting, at(0));
    manager.on_callers_left(ME, 1, 1, at(10));

    manager.on_queue_lease(&with_callers(&waiting, 2), at(11));

    assert_eq!(run(&mut manager, 12, 50_000), []);
}

/// A lock holder is evicted if its client disconnected after the lock was acquired but before the response
/// was sent. Otherwise a lock with no TTL would be held forever.
#[test]
fn new_leader_evicts_a_holder_whose_clients_never_saw_the_grant() {
    let held = |index, callers| with_callers(&lease(index, 0, true), callers);
    let mut manager = SessionManager::new(
        at(0),
        InitialTimers {
            queues: vec![held(1, 1), held(2, 2), lease(3, 60_000, false)],
            ..InitialTimers::default()
        },
    );

    assert!(manager.on_callers_left(ME, 1, 1, at(100)));
    assert!(
        !manager.on_callers_left(ME, 2, 1, at(100)),
        "the lock holder should stay because its other request may have received the lock"
    );
    assert!(manager.on_callers_left(ME, 3, 1, at(100)));

    let evicted = run(&mut manager, 100, 50_000);
    assert_eq!(evicted, [(1, 100), (3, 100)]);
    assert!(manager.on_callers_left(OTHER, 2, 1, at(60_000)));
    assert_eq!(run(&mut manager, 60_000, 60_100), [(2, 60_000)]);
}

#[test]
fn new_leader_restarts_every_lease() {
    let initial = InitialTimers {
        queues: vec![lease(1, 2_000, true)],
        ..InitialTimers::default()
    };
    let mut manager = SessionManager::new(at(5_000), initial);

    assert_eq!(run(&mut manager, 5_000, 20_000), [(1, 7_000)]);
}

#[test]
fn waiters_get_a_grace_period_after_a_stall() {
    let mut manager = leader();
    manager.on_queue_lease(&lease(1, 1_000, false), at(0));

    assert_eq!(
        poll_evictions(&mut manager, 30_000),
        [],
        "no entry should be evicted directly after a stall of 29 s"
    );
    manager.renew_waiters([1], at(30_100));

    assert_eq!(poll_evictions(&mut manager, 30_500), []);
}

#[test]
fn lost_eviction_is_returned_again() {
    let mut manager = leader();
    manager.on_queue_lease(&lease(1, 1_000, true), at(0));

    assert_eq!(poll_evictions(&mut manager, 1_000).len(), 1);
    assert_eq!(poll_evictions(&mut manager, 1_100), []);
    assert_eq!(poll_evictions(&mut manager, 3_000).len(), 1);
}

#[test]
fn empty_queue_is_deleted_after_a_day() {
    const DAY_MS: u64 = 24 * 60 * 60 * 1000;
    let mut manager = crate::KeyDeadlines::default();

    manager.schedule_empty_queue(lictor_proto::ConsulIndex(7), at(1));

    let due = manager.next_deadline().unwrap_or_default();
    assert!(due >= MonoTime(DAY_MS) && due <= MonoTime(DAY_MS * 2));
    assert_eq!(manager.expired_empty_queues(at(DAY_MS)), None);
    assert_eq!(
        manager.expired_empty_queues(due),
        Some(lictor_proto::ConsulIndex(7))
    );
}

#[test]
fn remaining_ttl_is_reported_only_for_holders() {
    let mut manager = leader();
    let granted = lease(1, 5_000, true);
    manager.on_queue_lease(&granted, at(100));
    manager.on_queue_lease(&lease(2, 5_000, false), at(100));
    manager.on_queue_lease(&lease(3, 0, true), at(100));
    let remaining_ms =
        |manager: &SessionManager, index, now| manager.remaining_ttls(at(now)).fair_lock_ms(index);

    assert_eq!(remaining_ms(&manager, 1, 600), Some(4_500));
    assert_eq!(
        remaining_ms(&manager, 2, 600),
        None,
        "a waiting entry should have no remaining TTL"
    );
    assert_eq!(
        remaining_ms(&manager, 3, 600),
        None,
        "a holder without a TTL should have no remaining TTL"
    );
    assert_eq!(
        remaining_ms(&manager, 4, 600),
        None,
        "an unknown entry should have no remaining TTL"
    );
    manager.on_queue_lease(&next_lease(&granted), at(2_000));
    assert_eq!(remaining_ms(&manager, 1, 2_000), Some(5_000));
    assert_eq!(
        remaining_ms(&manager, 1, 9_000),
        Some(0),
        "an overdue holder should have 0 ms remaining"
    );
}
