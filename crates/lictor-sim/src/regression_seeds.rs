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
pub const REGRESSIONS: &[(u64, &str)] = &[
    (
        361,
        "Bug: a server whose log had lost its end voted for a leader that lacked committed entries. \
         To reintroduce it: in `examine` (crates/lictor-raft/src/startup_recovery.rs), replace `watermark` with \
         `LogWatermark::default()`. \
         Violation: \"acknowledged writes were lost\". \
         Direct test: `server_with_truncated_log_does_not_vote_until_it_is_repaired` in lictor-tests.",
    ),
    (
        6,
        "Bug: renewals waited for a stalled apply thread, but expiry did not. \
         To reintroduce it: in `Sessions::renew_local` (crates/lictor-node/src/session.rs), wait for the default \
         read even if the session was found. \
         Violation: a session \"expired at 6763 ms, although it was renewed until 6863 ms\". \
         Direct test: `renewals_do_not_wait_for_the_leaders_apply_thread` in lictor-tests.",
    ),
    (
        4,
        "Bug: a session that retried its request for a lock went to the end of the queue. \
         To reintroduce it: in `kv_lock_enqueue` (crates/lictor-state/src/cmd/lock_queue.rs), set `position` to \
         `None`. \
         Violation: the lock was granted \"ahead of one that has waited since\" an earlier index. \
         Direct test: `retry_through_another_server_takes_over_the_position_of_its_session` in lictor-tests.",
    ),
    (
        3409,
        "Bug: a Raft snapshot did not mark the state as replaced, so blocking queries and cached tokens missed a \
         restore that it included. \
         To reintroduce it: in `ApplyWorker::process` (crates/lictor-node/src/pipeline/apply.rs), remove the call \
         to `installed`. \
         Violation: a key TTL \"is overdue\", because the checker does not see that the timers were restarted. \
         Direct test: `blocking_query_returns_when_a_raft_snapshot_includes_a_restore` in lictor-tests.",
    ),
];
