//! Invariant checkers. Each checker is notified of events, keeps the state that it needs, and returns the
//! first violation.

mod acl;
mod availability;
mod disk_space;
mod durability;
mod fair_lock_leases;
mod fencing;
mod lifetimes;
pub mod linearizability;
mod lock_queues;
mod locks;
pub mod membership;
mod raft;
mod reference_model;
mod values;
mod writes;

pub(crate) use acl::{AclChecker, INITIAL_MANAGEMENT};
pub(crate) use availability::FAULT_MAX_MS;
pub use availability::{AvailabilityChecker, ElapsedChecker};
pub(crate) use disk_space::{DiskChecker, Probe, check_disk_fits};
pub use durability::DurabilityChecker;
pub use fencing::{Acquisition, FencingChecker};
pub use lifetimes::{ExpiryChecker, RenewalChecker, Timer, TimerKind};
pub use lock_queues::QueueChecker;
pub use locks::LockChecker;
pub use raft::RaftChecker;
pub use reference_model::ReferenceModel;
pub(crate) use reference_model::state_hash;
pub(crate) use values::{check_value_read, check_values_at_rest, check_values_durable};
pub(crate) use writes::NUMBERED_PREFIX;
pub use writes::{WriteChecker, WriteResult};

/// A description of a violated invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvariantViolation(pub String);

/// The result of an invariant check.
pub type CheckResult = Result<(), InvariantViolation>;

/// Returns a violation with the given message unless `holds` is true.
pub(crate) fn ensure(holds: bool, message: impl FnOnce() -> String) -> CheckResult {
    if holds {
        Ok(())
    } else {
        Err(InvariantViolation(message()))
    }
}
