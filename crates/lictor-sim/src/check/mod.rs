//! Invariant checkers. Each checker is notified of events, keeps the state that it needs, and returns the
//! first violation.

pub mod linear;
mod locks;
mod model;
mod queues;
mod raft;

pub use locks::Locks;
pub use model::Model;
pub(crate) use model::digest_of;
pub use queues::Queues;
pub use raft::Raft;

/// A description of a violated invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Breach(pub String);

/// The result of an invariant check.
pub type Checked = Result<(), Breach>;

/// Returns a violation with the given message unless `holds` is true.
pub(crate) fn ensure(holds: bool, breach: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(Breach(breach())) }
}
