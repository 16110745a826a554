//! Runs a few seeds of each fault profile as part of the test suite. Use `make sim` to run more.

use std::process::Command;

use lictor_sim::{PROFILES, Profile, Report, RunStats, run};

/// Number of seeds to run in each profile.
const SEEDS: u64 = 3;
/// Number of seeds of the `membership` profile. Its scenarios exclude each other, so the rarest occurs in one run of nine.
const MEMBERSHIP_SEEDS: u64 = 30;

fn run_seed(profile: &Profile, seed: u64) -> Report {
    run(profile, seed, false)
        .unwrap_or_else(|failure| panic!("{failure}\nreplay with: {}", profile.replay_command(seed)))
}

fn run_all_profiles() -> RunStats {
    let mut stats = RunStats::default();
    for profile in PROFILES {
        for seed in 1..=SEEDS {
            stats.add(&run_seed(profile, seed).stats);
        }
    }
    stats
}

/// Returns a description of each counter that does not exceed its bound.
macro_rules! shortfalls {
    ($stats:ident: $($counter:ident > $bound:expr),* $(,)?) => {
        [$((stringify!($counter), $stats.$counter, $bound)),*]
            .into_iter()
            .filter(|(_, count, bound)| count <= bound)
            .map(|(name, count, bound)| format!("{name} is {count}, but must exceed {bound}"))
            .collect::<Vec<_>>()
    };
}

/// If a counter falls short, find out why the event became rare, or raise its rate in a profile. Never lower a bound.
#[test]
fn invariants_hold_under_faults() {
    let mut stats = run_all_profiles();

    let mut shortfalls = shortfalls!(stats:
        elections > 40,
        slow_link_elections > 0,
        late_elections > 3,
        lost_transfers > 0,
        snapshots > 5,
        lease_reads > 400,
        read_index_reads > 400,
        sessions_expired > 20,
        locks_acquired > 40,
        crashes > 40,
        apply_stalls > 7,
        slow_disk_periods > 3,
        renewals_at_leader > 150,
        disks_filled > 7,
        disk_recoveries > 0,
        replaced > 5,
        rejoins > 3,
        restored > 0,
        corruptions > 0,
        blocking_queries > 200,
        fair_lock_grants > 40,
        queued_lock_grants > 20,
        lock_retries > 15,
        snapshot_restores > 0,
        delayed_requests > 15,
        keys_expired > 40,
        tokens_reaped > 30,
        stored_value_reads > stats.memory_value_reads,
        stored_value_reads > 3000,
        outdated_value_reads > 10,
        failed_value_reads > 30,
        failed_snapshots > 0,
        values_lost > 30,
        corrupted_values > 50,
        value_repairs > 20,
        repairing_reads > 5,
        history_rows > 150,
        requests_completed > 4000,
        responses_lost > 500,
        agent_repeats > 50,
        single_faults > 10,
    );
    // The further runs count only for the events of their own profile.
    let membership = PROFILES
        .iter()
        .find(|profile| profile.name == "membership")
        .unwrap();
    for seed in SEEDS + 1..=MEMBERSHIP_SEEDS {
        stats.add(&run_seed(membership, seed).stats);
    }
    shortfalls.extend(shortfalls!(stats:
        scale_ups > 0,
        dead_removals > 0,
        moves > 0,
        wipes > 0,
        returns > 0,
        clones > 0,
        strangers > 0,
        broken_links > 0,
        voter_changes > 0,
    ));
    assert!(
        shortfalls.is_empty(),
        "the runs had too few events: {shortfalls:#?}\n{stats:?}"
    );
}

#[test]
fn seed_replays_exactly() {
    let digests = [3, 11].map(|seed| {
        let report = run_seed(&PROFILES[0], seed);

        assert_eq!(run_seed(&PROFILES[0], seed), report);
        assert_ne!(report.digest, 0);
        report.digest
    });

    assert_ne!(digests[0], digests[1]);
}

#[test]
fn time_limit_ends_the_search_and_the_seeds_are_reported() {
    let output = Command::new(env!("CARGO_BIN_EXE_lictor-sim"))
        .args([
            "--profile",
            "stalls",
            "--from",
            "5",
            "--seeds",
            "3",
            "--seconds",
            "0",
        ])
        .output()
        .unwrap();

    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}");
    assert!(text.contains("\nran 1 seeds from 5 in 1 profiles"), "{text}");
    assert!(text.ends_with("\n1 passed, 0 failed\n"), "{text}");
}
