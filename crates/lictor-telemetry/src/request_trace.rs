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
    /// Waiting for the client to send the rest of the HTTP request body.
    Body,
    /// Waiting for a leader that accepts the write.
    Leader,
    /// Waiting for capacity in the proposal queue.
    Capacity,
    /// Waiting for the leader's response to a forwarded write.
    Forward,
    /// Waiting for confirmation that a read is linearizable.
    ReadIndex,
    /// Waiting in a blocking query for the data to change. The client requested this wait, so it does not
    /// count as server latency.
    BlockingQuery,
}

const STAGES: usize = 6;

/// The wait times recorded for one request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestTrace {
    /// Raft index of the last write that this server proposed for the request, or 0 if there was none.
    pub index: u64,
    micros: [u32; STAGES],
}

impl RequestTrace {
    /// Returns the total time that the request waited in `stage`.
    pub fn waited(&self, stage: Stage) -> Duration {
        Duration::from_micros(self.micros[stage as usize].into())
    }
}

thread_local! {
    static CURRENT: Cell<RequestTrace> = const {
        Cell::new(RequestTrace { index: 0, micros: [0; STAGES] })
    };
}

/// Runs `poll` with `trace` installed as this thread's current trace.
pub fn enter<T>(trace: &mut RequestTrace, poll: impl FnOnce() -> T) -> T {
    let outer = CURRENT.replace(*trace);
    let output = poll();
    *trace = CURRENT.replace(outer);
    output
}

/// Records the wait times of `work`, a part of a request that runs in another task, in a new trace. Returns
/// the output and that trace, which the caller merges into the request's trace with [`join`].
pub async fn with_new_trace<F: Future>(work: F) -> (F::Output, RequestTrace) {
    let mut trace = RequestTrace::default();
    let mut work = pin!(work);
    let output = poll_fn(|cx| enter(&mut trace, || work.as_mut().poll(cx))).await;
    (output, trace)
}

/// Merges a trace recorded in another task into the current request's trace.
pub fn join(other: RequestTrace) {
    let mut trace = CURRENT.get();
    trace.index = trace.index.max(other.index);
    for (total, added) in trace.micros.iter_mut().zip(other.micros) {
        *total = total.saturating_add(added);
    }
    CURRENT.set(trace);
}

/// Adds `waited` to the current request's time in `stage`.
pub fn add(stage: Stage, waited: Duration) {
    let mut trace = CURRENT.get();
    let micros = &mut trace.micros[stage as usize];
    *micros = micros.saturating_add(u32::try_from(waited.as_micros()).unwrap_or(u32::MAX));
    CURRENT.set(trace);
}

/// Starts timing a wait of the current request. The wait ends when the returned guard is dropped.
pub fn start_wait(stage: Stage) -> WaitGuard {
    WaitGuard {
        stage,
        since: Instant::now(),
    }
}

/// Records a wait when dropped; see [`start_wait`]. If the request is cancelled, the guard is dropped outside
/// a poll and the time is not attributed to any request.
#[derive(Debug)]
#[must_use = "keep this guard in a variable until the wait ends: the request trace records the wait time when the \
 guard is dropped"]
pub struct WaitGuard {
    stage: Stage,
    since: Instant,
}

impl Drop for WaitGuard {
    fn drop(&mut self) {
        add(self.stage, self.since.elapsed());
    }
}

/// Records the Raft index of a write made by the current request.
pub fn record_write(index: u64) {
    let mut trace = CURRENT.get();
    trace.index = index;
    CURRENT.set(trace);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_requests_have_separate_traces() {
        let (mut outer, mut inner) = (RequestTrace::default(), RequestTrace::default());

        enter(&mut outer, || {
            add(Stage::ReadIndex, Duration::from_micros(5));
            enter(&mut inner, || record_write(7));
            add(Stage::ReadIndex, Duration::from_micros(2));
        });
        add(Stage::Body, Duration::from_secs(1));

        assert_eq!(outer.waited(Stage::ReadIndex), Duration::from_micros(7));
        assert_eq!((outer.index, inner.index), (0, 7));
        assert_eq!(outer.waited(Stage::Body), Duration::ZERO);
    }
}
