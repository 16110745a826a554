//! Records where a request spends its time waiting.
//!
//! The task that polls a request installs its [`RequestTrace`] in a thread-local for the duration of each
//! poll ([`enter`]). Code that waits on behalf of a request records the time with [`add`], without needing a
//! reference to the request. A request that never waits records nothing.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::time::{Duration, Instant};

/// A reason for which a request waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Waiting for the rest of the request body.
    Body,
    /// Waiting for a leader that accepts the write.
    Leader,
    /// Waiting for capacity in the proposal queue.
    Room,
    /// Waiting for the leader's response to a forwarded write.
    Forward,
    /// Waiting for confirmation that a read is linearizable.
    Gate,
    /// Waiting for a change, as the client requested. This does not count as server latency.
    Change,
}

const STAGES: usize = 6;

/// The wait times recorded for one request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Journey {
    /// Raft index of the last write that this server proposed for the request, or 0 if there was none.
    pub index: u64,
    micros: [u32; STAGES],
}

impl Journey {
    /// Returns the total time that the request waited in `stage`.
    pub fn waited(&self, stage: Stage) -> Duration {
        Duration::from_micros(self.micros[stage as usize].into())
    }
}

thread_local! {
    static CURRENT: Cell<Journey> = const {
        Cell::new(Journey { index: 0, micros: [0; STAGES] })
    };
}

/// Runs `poll` with `trace` installed as this thread's current trace.
pub fn enter<T>(journey: &mut Journey, poll: impl FnOnce() -> T) -> T {
    let outer = CURRENT.replace(*journey);
    let done = poll();
    *journey = CURRENT.replace(outer);
    done
}

/// Runs a request's `work` in another task under a new trace. Returns the output and that trace, which the
/// caller passes to [`join`].
pub async fn carried<F: Future>(work: F) -> (F::Output, Journey) {
    let mut journey = Journey::default();
    let mut work = pin!(work);
    let done = poll_fn(|cx| enter(&mut journey, || work.as_mut().poll(cx))).await;
    (done, journey)
}

/// Merges a trace recorded in another task into the current request's trace.
pub fn join(elsewhere: Journey) {
    let mut journey = CURRENT.get();
    journey.index = journey.index.max(elsewhere.index);
    for (here, there) in journey.micros.iter_mut().zip(elsewhere.micros) {
        *here = here.saturating_add(there);
    }
    CURRENT.set(journey);
}

/// Adds `waited` to the current request's time in `stage`.
pub fn add(stage: Stage, waited: Duration) {
    let mut journey = CURRENT.get();
    let micros = &mut journey.micros[stage as usize];
    *micros = micros.saturating_add(u32::try_from(waited.as_micros()).unwrap_or(u32::MAX));
    CURRENT.set(journey);
}

/// Starts timing a wait of the current request. The wait ends when the returned guard is dropped.
pub fn waiting(stage: Stage) -> Waiting {
    Waiting {
        stage,
        since: Instant::now(),
    }
}

/// Records a wait when dropped; see [`start_wait`]. If the request is cancelled, the guard is dropped outside
/// a poll and the time is not attributed to any request.
#[derive(Debug)]
#[must_use = "the wait is timed until this guard is dropped"]
pub struct Waiting {
    stage: Stage,
    since: Instant,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        add(self.stage, self.since.elapsed());
    }
}

/// Records the Raft index of a write made by the current request.
pub fn wrote(index: u64) {
    let mut journey = CURRENT.get();
    journey.index = index;
    CURRENT.set(journey);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_request_notes_its_own() {
        let (mut outer, mut inner) = (Journey::default(), Journey::default());

        enter(&mut outer, || {
            add(Stage::Gate, Duration::from_micros(5));
            enter(&mut inner, || wrote(7));
            add(Stage::Gate, Duration::from_micros(2));
        });
        add(Stage::Body, Duration::from_secs(1));

        assert_eq!(outer.waited(Stage::Gate), Duration::from_micros(7));
        assert_eq!((outer.index, inner.index), (0, 7));
        assert_eq!(outer.waited(Stage::Body), Duration::ZERO);
    }
}
