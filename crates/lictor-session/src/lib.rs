//! The expiry timers. They decide when sessions, lock-delays, key TTLs and fair lock leases expire, and when
//! tombstones may be reaped.
//!
//! The timers read no clock (time is a parameter), own no thread, make no proposals and store no rows. They
//! turn the effects of applied entries into deadlines and return the items that are due. Only the leader has
//! a [`SessionManager`]. Every server has [`KeyDeadlines`], but only the leader polls them.
//!
//! ```text
//! apply thread ──effects────────────────> ┌────────────────┐ ──expired_sessions──────> SessionDestroy
//! clients ──renew───────────────────────> │ SessionManager │ ──expired_queue_entries─> EvictQueueEntries
//! servers ──active and departed waiters─> └────────────────┘ ──hand_over─────────────> the next leader
//!
//! apply thread ──effects────────────────> ┌────────────────┐ ──expired_lock_delays───> LockDelayExpire
//! lock commands <──check_lock───────────> │  KeyDeadlines  │ ──expired_keys──────────> KvExpire
//!                                         │                │ ──expired_tombstones────> ReapTombstones
//!                                         └────────────────┘ ──due_clock_tick────────> ClockTick
//!                                  next_deadline: when to poll again
//! ```
//!
//! ```
//! use lictor_proto::{ConsulIndex, MonoTime, SessionId};
//! use lictor_session::{InitialTimers, RenewOutcome, SessionManager};
//!
//! let mut manager = SessionManager::new(MonoTime(0), InitialTimers::default());
//! let id = SessionId([7; 16]);
//! manager.on_session_created(id, 10_000, MonoTime(1_000));
//! assert_eq!(manager.renew(id, MonoTime(9_000)), RenewOutcome::Renewed);
//! assert_eq!(manager.next_deadline(), Some(MonoTime(21_000)));
//! // The renewal extended the deadline.
//! assert!(manager.expired_sessions(MonoTime(21_000), 256).is_empty());
//! assert_eq!(manager.expired_sessions(MonoTime(29_000), 256), [id]);
//! ```
//!
//! # Deadlines
//!
//! Deadlines are kept in an ordered set and rounded up to 100 ms, so that nearby expiries share one wake-up.
//! A renewal only updates the deadline stored in the session, and the set is corrected lazily when the old
//! deadline comes due. A renewal therefore costs one lookup even with a million sessions, an idle manager
//! does no work, and the processing order is deterministic.
//!
//! # Correctness
//!
//! * A session never expires before its deadline, which is two TTLs after its last renewal, or one for an
//!   exact TTL. A new leader counts from its election, unless its predecessor hands over the remaining
//!   time. Test: `sessions_expire_on_time_and_never_early`.
//! * Renewals take precedence over expiries: the caller submits all queued renewals before it calls
//!   [`SessionManager::expired_sessions`]. After a stall of the process or machine, a grace period lets
//!   renewals in socket buffers arrive too. Test: `renewals_take_precedence_after_a_stall`.
//! * An expired item is returned repeatedly until its removal is applied, in case the proposal was lost.
//!   Expiring an item twice is harmless.
//! * A lock command carries the index up to which the leader knows all lock-delays. The state machine
//!   rejects the command if a delay was set later, so an in-flight lock cannot bypass a delay. Test:
//!   `lock_check_returns_the_index_of_known_delays`.
//! * A queue entry is evicted immediately once every request that joined it is known to have left without the
//!   lock. The log counts the requests that joined, and each server counts its own that left. An in-flight
//!   request, or one served by an unreachable server, therefore keeps the entry alive, even across a leader
//!   change. Test: `entry_is_evicted_once_all_callers_have_left`.

mod clock_ticker;
mod deadline_queue;
mod expiry_buckets;
mod handover;
mod key_deadlines;
mod key_timers;
mod lock_queue_leases;
mod manager;
mod session_timers;
mod stall_detector;
#[cfg(test)]
mod tests;
mod timer_updates;

pub use handover::HANDOVER_TIMERS_MAX;
pub use key_deadlines::KeyDeadlines;
pub use manager::{InitialTimers, RemainingTtls, SessionManager};
pub use session_timers::{RenewOutcome, SessionTtl};

use lictor_proto::MonoTime;

/// Deadlines are rounded up to a multiple of this many milliseconds.
const DEADLINE_GRANULARITY_MS: u64 = 100;
/// Delay before an expired session, key or lock is reported for removal again, in case the first Raft
/// proposal was lost.
const PROPOSAL_RETRY_MS: u64 = 2_000;
/// Limit on the total size of the keys or lock names in one expiry command, so that the command stays small
/// enough to replicate. A command always includes at least one key or name.
const NAMES_MAX_BYTES: usize = 1 << 20;

fn round_up_deadline(at: MonoTime) -> MonoTime {
    MonoTime(
        at.0.checked_next_multiple_of(DEADLINE_GRANULARITY_MS)
            .unwrap_or(u64::MAX),
    )
}
