//! The three threads that carry a write, and the one that keeps the durable copy.
//!
//! They are plain OS threads: their steps block or burn CPU, and a stalled request task must never delay them.
//! Each owns what it works on; mailboxes are all that they share, beside what they publish in `Shared`.

mod apply;
mod checkpoint;
mod log;
mod raft;
mod relief;
mod stage;

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lictor_proto::MonoTime;
use rustix::time::{ClockId, clock_gettime};

pub(crate) use apply::{ApplyWork, ApplyWorker};
pub(crate) use checkpoint::{BACKLOG_BYTES, CheckpointThread, CheckpointWork, SPACE_MIN_BYTES};
pub(crate) use log::{LogWork, LogWorker};
pub(crate) use raft::RaftThread;
pub(crate) use relief::{Desk, Relief};
pub(crate) use stage::{Stage, Worker};

/// What all pipeline threads share with the handle.
pub(crate) type Shared = Arc<crate::node::Shared>;

/// A clock that counts from the start of the process, also while the machine is suspended: a lease is not to outlive that.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Clock {
    /// The machine's, which ran for so long at the start.
    Machine(Duration),
    /// Of a server that is played: when it began, and how fast it runs, in percent.
    Played(Instant, u32),
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self::Machine(since_boot())
    }

    pub(crate) fn elapsed(self) -> Duration {
        match self {
            Self::Machine(start) => since_boot().saturating_sub(start),
            Self::Played(start, percent) => now().saturating_duration_since(start) * percent / 100,
        }
    }

    pub(crate) fn now(self) -> MonoTime {
        MonoTime::of(self.elapsed())
    }

    /// The moment from which this clock reads `time`, unless the machine is suspended before.
    pub(crate) fn instant(self, time: Duration) -> Option<Instant> {
        match self {
            Self::Machine(_) => Instant::now().checked_add(time.saturating_sub(self.elapsed())),
            Self::Played(start, percent) => start.checked_add(time * 100 / percent + Duration::from_nanos(1)),
        }
    }
}

/// The time that decides something. It is the system's, or that of a simulation, which pauses tokio's and moves it on.
pub(crate) fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// For how long the machine runs, suspended or not.
fn since_boot() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    let now = Duration::new(
        now.tv_sec.unsigned_abs(),
        u32::try_from(now.tv_nsec).unwrap_or_default(),
    );
    #[cfg(test)]
    let now = now + SUSPENDED.get();
    now
}

#[cfg(test)]
thread_local! {
    /// For how long the machine was suspended, as this thread sees it.
    pub(crate) static SUSPENDED: std::cell::Cell<Duration> = const { std::cell::Cell::new(Duration::ZERO) };
}

/// Ends the process after a failure that must not be survived: what memory holds may no longer be what the
/// disk holds, and recovery from the log is the only safe way on.
pub(crate) fn fatal(what: &str, error: &dyn fmt::Display) -> ! {
    tracing::error!("{what}: {error}; aborting, the server will recover from the Raft log at its next start");
    std::process::abort();
}
