//! # lictor-sim
//!
//! A deterministic simulation of a Lictor cluster under faults, in one thread and in virtual time. A seed
//! and a fault [`Profile`] determine the whole run, so every failure can be replayed.
//!
//! ```text
//! seed ─> scheduler ─┬─ servers: lictor-core in lictor-node, with simulated threads and a simulated disk
//!                    ├─ network: delay, loss, duplication, reordering, partitions (also one-way), lost responses
//!                    ├─ faults: power loss, kills, pauses, slow disks, stalled apply, clock drift, lost machines,
//!                    │          full disks, truncated and corrupt files, long delays, snapshot restores,
//!                    │          slow and failing reads of values, scaling, moves, wipes, clones of servers
//!                    ├─ clients: registers, counters, transfers, locks, fair locks, key TTLs, blocking queries
//!                    └─ checkers: after every step, and over all histories at the end
//! ```
//!
//! The simulator runs the production code. Each unit of a thread's work is one step, events replace sockets
//! and RocksDB, and the clock is tokio's paused clock. These invariants are checked after each step:
//!
//! * Each term has at most one leader, logs match, and no lease overlaps with a later leader.
//! * No acknowledged write is lost. No write is applied twice, and its client gets its real result.
//! * While at most one server is faulty, no request fails at another server or at a client agent. Elections and restarts
//!   then delay an expiry only within the documented bounds.
//! * No membership change costs the quorum, one identity is one process, no server enters a cluster unasked, and a
//!   member that a quorum hears from is not declared failed.
//! * States are equal at equal indexes, and indexes never decrease.
//! * A lock has at most one live holder and is not acquired during its lock-delay.
//! * Lock queues are served in log order and cannot be bypassed, and a retry keeps its position.
//! * Fencing tokens increase from holder to holder, even across a snapshot restore.
//! * The position and lease of a fair lock's queue entry cover every request that waits on it.
//! * No session, lease or key expires early, and no session expires while it is renewed in time.
//! * A healthy leader ends unrenewed sessions, lock-delays and key TTLs on time.
//! * The total of the bank accounts is constant.
//! * A blocking query is woken when its result changes.
//! * A server's files fit its disk, and essential requests succeed when the disks are nearly full.
//! * Every value that the checkpoint or a reader refers to is in the value store, and apply reads none of them.
//!
//! After the faults end, the cluster must recover, expire all sessions, delete all unused values and have a
//! linearizable history for every key. Every run starts with a bootstrap. Finally, other new servers must
//! bootstrap exactly one cluster under heavy faults, using the same seed.
//!
//! ```
//! let profile = &lictor_sim::PROFILES[0];
//! let report = lictor_sim::run(profile, 7, false).expect("no invariant should be violated");
//! assert_eq!(lictor_sim::run(profile, 7, false), Ok(report), "a seed should replay exactly");
//! ```
//!
//! `make sim` runs many seeds in each of the [`PROFILES`], and prints how to replay those that fail.
//! `make mutations` checks that the simulator still finds known bugs.

mod bootstrap;
mod client;
pub mod invariants;
mod network;
mod random;
mod request;
mod server;
mod simulation;

pub use server::RunStats;
pub use simulation::{Failure, PROFILES, Profile, Report, run};
