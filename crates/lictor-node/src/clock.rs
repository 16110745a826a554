//! The clocks of a node. The simulator can pause and skew the monotonic ones.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use lictor_proto::MonoTime;
use rustix::time::{ClockId, clock_gettime};

/// A monotonic clock that starts with the node. It keeps running while the machine is suspended, so that a
/// leader lease expires during a suspend.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Clock {
    /// System clock: the time since boot at which the node started.
    System(Duration),
    /// Simulated clock: start time, and rate in percent (100 means no drift).
    Simulated(Instant, u32),
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self::System(since_boot())
    }

    pub(crate) fn elapsed(self) -> Duration {
        match self {
            Self::System(start) => since_boot().saturating_sub(start),
            Self::Simulated(start, percent) => now().saturating_duration_since(start) * percent / 100,
        }
    }

    pub(crate) fn now(self) -> MonoTime {
        MonoTime::from_elapsed(self.elapsed())
    }

    /// Runs `work` on a blocking thread. Returns `None` if the runtime is shutting down. The simulator has one thread,
    /// and its disk never blocks, so there it runs in place.
    pub(crate) async fn unblock<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        match self {
            Self::System(_) => tokio::task::spawn_blocking(work).await.ok(),
            Self::Simulated(..) => Some(work()),
        }
    }

    /// Returns the instant at which this clock reaches `time`, assuming that the machine is not suspended
    /// before then.
    pub(crate) fn instant(self, time: Duration) -> Option<Instant> {
        match self {
            Self::System(_) => Instant::now().checked_add(time.saturating_sub(self.elapsed())),
            Self::Simulated(start, percent) => {
                start.checked_add(time * 100 / percent + Duration::from_nanos(1))
            }
        }
    }
}

/// Returns the current time for timeouts and deadlines. It reads tokio's clock, which the simulator pauses
/// and advances.
pub(crate) fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// Returns the time of day as Unix time.
pub(crate) fn unix_time_ns() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

/// Returns the time since boot, including time spent suspended.
fn since_boot() -> Duration {
    #[cfg(target_os = "linux")]
    let now = clock_gettime(ClockId::Boottime);
    // On macOS, this clock includes the time spent asleep.
    #[cfg(not(target_os = "linux"))]
    let now = clock_gettime(ClockId::Monotonic);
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
    /// Simulated suspend time that tests add to this thread's clock.
    pub(crate) static SUSPENDED: std::cell::Cell<Duration> = const { std::cell::Cell::new(Duration::ZERO) };
}
