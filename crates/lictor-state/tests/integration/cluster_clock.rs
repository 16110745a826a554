//! Tests of the cluster clock, and of the ages that rows derive from it.

use lictor_proto::v1::{self, SessionBehavior};
use lictor_proto::{Command, LogIndex, Term};
use lictor_state::{State, age_ms};

use crate::common::*;
use crate::ttl::set_ttl;

fn tick(from_ms: u64, elapsed_ms: u64) -> Command {
    Command::ClockTick(v1::ClockTick {
        from_ms,
        elapsed_ms,
        leaderless_ms: 0,
    })
}

fn advance(harness: &mut Harness, seconds: u64) {
    for _ in 0..seconds {
        harness.apply_ok(&tick(harness.state.clock_ms(), 1000));
    }
}

fn set_health(harness: &mut Harness, status: &str) {
    harness.apply_ok(&register("n", None, vec![check("n", "serfHealth", "", status)]));
}

/// Starts a key's TTL, a lock-delay and a node's failure.
fn start_timers(harness: &mut Harness, name: &str, number: u8) {
    harness.apply_ok(&set_ttl(name, "", 60_000));
    let session = harness.session(number, 60_000, SessionBehavior::Release);
    assert!(harness.acquire(&format!("{name}-lock"), &session));
    harness.apply_ok(&destroy(&session));
    harness.apply_ok(&register(
        name,
        None,
        vec![check(name, "serfHealth", "", "critical")],
    ));
}

/// Returns the ages of the timers that `start_timers` has started.
fn ages(state: &State, name: &str) -> [u64; 3] {
    let lock = format!("{name}-lock");
    let starts = [
        state
            .kv_ttls()
            .find(|row| row.key == name)
            .map(|row| row.started_ms),
        state
            .lock_delays()
            .find(|row| row.key == lock)
            .map(|row| row.started_ms),
        state.check(name, "serfHealth").map(|row| row.failed_at_ms),
    ];
    starts.map(|started_ms| {
        age_ms(
            state.clock_ms(),
            started_ms.unwrap_or_else(|| panic!("a timer of {name} is missing")),
        )
    })
}

#[test]
fn tick_from_an_earlier_reading_has_no_effect() {
    let mut harness = Harness::default();
    advance(&mut harness, 2);

    assert!(!harness.apply_bool(&tick(1000, 1000)));
    assert_eq!(harness.state.clock_ms(), 2000);
}

#[test]
fn long_tick_counts_for_old_timers_but_not_for_new_ones() {
    let mut harness = Harness::default();
    start_timers(&mut harness, "old", 1);
    advance(&mut harness, 10);
    start_timers(&mut harness, "new", 2);
    let indexes = harness.state.table_indexes();

    harness.apply_ok(&tick(10_000, 30_000));

    assert_eq!(harness.effects.writes.len(), 3);
    assert!(harness.effects.dirty.is_empty() && harness.state.table_indexes() == indexes);
    assert_eq!(ages(&harness.state, "old"), [38_250; 3]);
    assert_eq!(ages(&harness.state, "new"), [0; 3]);
    advance(&mut harness, 5);
    assert_eq!(ages(&harness.state, "new"), [4_750; 3]);
    harness.state.verify().unwrap();
}

#[test]
fn outage_counts_for_keys_but_not_for_failed_nodes() {
    let mut harness = Harness::default();
    start_timers(&mut harness, "a", 1);
    advance(&mut harness, 10);

    harness.apply_ok(&Command::ClockTick(v1::ClockTick {
        from_ms: 10_000,
        elapsed_ms: 30_000,
        leaderless_ms: 29_000,
    }));

    assert_eq!(ages(&harness.state, "a"), [38_250, 38_250, 9_250]);
}

#[test]
fn first_tick_does_not_count_the_time_before_a_timer() {
    let mut harness = Harness::default();
    start_timers(&mut harness, "a", 1);

    harness.apply_ok(&tick(0, 3_600_000));

    assert_eq!(ages(&harness.state, "a"), [0; 3]);
}

#[test]
fn failure_of_a_node_lasts_until_it_recovers() {
    let mut harness = Harness::default();
    let failed_at = |harness: &Harness| harness.state.check("n", "serfHealth").unwrap().failed_at_ms;
    advance(&mut harness, 1);
    set_health(&mut harness, "critical");
    advance(&mut harness, 1);

    set_health(&mut harness, "critical");
    assert!(harness.had_no_effects());
    assert_eq!(failed_at(&harness), 1000);

    set_health(&mut harness, "passing");
    set_health(&mut harness, "critical");
    assert_eq!(failed_at(&harness), 2000);
}

#[test]
fn restore_leaves_no_reading_that_an_older_build_would_drop() {
    let [mut with_clock, mut without] = [Harness::default(), Harness::default()];
    advance(&mut with_clock, 10);
    without.last_index = with_clock.last_index;
    start_timers(&mut with_clock, "a", 1);
    start_timers(&mut without, "a", 1);

    let restore = |harness: Harness| State::default().restored(harness.state, LogIndex(100), Term(2));
    let (with_clock, without) = (restore(with_clock), restore(without));

    assert_eq!(with_clock.meta(), without.meta());
    assert_eq!(rows(&with_clock), rows(&without));
}
