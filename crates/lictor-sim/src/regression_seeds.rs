//! Seeds that reproduce fixed bugs. Each seed passes with the fix and fails without it. This crate's tests
//! run these seeds, and the `lictor-sim` binary runs them before every range of seeds.
//!
//! Any change to the simulator's use of randomness invalidates the seeds, and so can a change to the
//! messages or timing of the servers. An invalidated seed still passes but no longer reaches its bug, so
//! each bug also needs a direct test. To check a seed or find a new one:
//!
//! 1. Make the code change that the entry describes, and run `make sim SEED=N`. If the run reports the
//!    entry's violation, the seed is still valid.
//! 2. Otherwise, search with `make sim FROM=1 SEEDS=10000`. Choose a failing seed that reports the entry's
//!    violation, and confirm the cause in its trace (`make sim SEED=N`).
//! 3. Undo the code change, and check that the new seed passes.

/// Each seed with its bug, the code change that reintroduces the bug, and the violation then reported.
pub const REGRESSIONS: &[(u64, &str)] = &[(
    1976,
    "Bug: expiry timers fired only under a leader lease. After a failed leadership transfer, the leader \
     has no lease for the rest of the term, so sessions stopped expiring. \
     To reintroduce it: in `Server::run_leader_tasks` (crates/lictor-core/src/server.rs), replace \
     `is_verified` with `self.lease.is_some_and(|until| millis < until)` in the call to `self.timers.due`. \
     Violation: \"the cluster did not recover after the faults ended\", with 3 sessions and 2 waiters left \
     on every server. \
     Direct test: `expiry_without_lease_waits_for_read_index` in lictor-core.",
)];
