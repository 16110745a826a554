//! Runs a few simulation seeds as part of the test suite. Use `make sim SEEDS=1000` to run more.

use lictor_sim::{RunStats, regression_seeds, run};

/// Number of seeds to run. Each takes a few seconds in an unoptimized build.
const RUNS: u64 = 30;

fn run_seeds(seeds: impl Iterator<Item = u64>) -> RunStats {
    let mut total = RunStats::default();
    for seed in seeds {
        let report = run(seed, false).unwrap_or_else(|failure| {
            panic!(
                "seed {seed} failed at {} us: {}\nreplay with: make sim SEED={seed}",
                failure.at, failure.violation.0
            )
        });
        total.add(&report.stats);
    }
    total
}

#[test]
fn invariants_hold_under_faults() {
    let stats = run_seeds(1..=RUNS);

    let enough = stats.elections > RUNS
        && stats.slow_link_elections > 0
        && stats.snapshots > RUNS / 8
        && stats.lease_reads > 10 * RUNS
        && stats.read_index_reads > 10 * RUNS
        && stats.sessions_expired > RUNS / 2
        && stats.locks_acquired > RUNS
        && stats.crashes > RUNS
        && stats.apply_stalls > RUNS / 4
        && stats.slow_disk_periods > RUNS / 10
        && stats.renewals_at_leader > 5 * RUNS
        && stats.disks_filled > RUNS / 4
        && stats.disk_recoveries > 0
        && stats.replaced > RUNS / 8
        && stats.rejoins > RUNS / 10
        && stats.restored > 0
        && stats.corruptions > 0
        && stats.blocking_queries > 5 * RUNS
        && stats.fair_lock_grants > RUNS
        && stats.queued_lock_grants > RUNS / 2
        && stats.lock_retries > RUNS / 2
        && stats.snapshot_restores > 0
        && stats.delayed_requests > 0
        && stats.keys_expired > RUNS
        && stats.tokens_reaped > RUNS
        && stats.stored_value_reads > stats.memory_value_reads
        && stats.stored_value_reads > 100 * RUNS
        && stats.outdated_value_reads > RUNS / 3
        && stats.failed_value_reads > RUNS
        && stats.failed_snapshots > 0
        && stats.values_lost > RUNS
        && stats.history_rows > 5 * RUNS
        && stats.requests_completed > 100 * RUNS;
    assert!(
        enough,
        "the simulation runs produced too few elections, crashes, reads or other events: {stats:?}"
    );
}

#[test]
fn regression_seeds_pass() {
    run_seeds(regression_seeds::REGRESSIONS.iter().map(|(seed, _)| *seed));
}

#[test]
fn seed_replays_exactly() {
    for seed in [3, 11] {
        let (first, second) = (run(seed, false), run(seed, false));

        assert_eq!(first, second);
        assert!(first.is_ok_and(|report| report.digest != 0));
    }
    assert_ne!(
        run(3, false).map(|report| report.digest),
        run(11, false).map(|report| report.digest)
    );
}
