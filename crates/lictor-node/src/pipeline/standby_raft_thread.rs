//! A standby Raft thread, which takes over the consensus state machine (the "core") when the active Raft
//! thread stalls on a log write.
//!
//! A follower with a fast disk appends to its log on the Raft thread, because waking the log thread would
//! take longer. But a fast disk can still stall, and the follower must keep responding to heartbeats. So the
//! Raft thread parks the core in a [`CoreSlot`] during the write. If the write takes too long, the next
//! thread that delivers a message wakes the standby thread, which takes the core and continues. The stalled
//! thread then becomes the standby.
//!
//! ```text
//! Raft thread:  step ── park core ── write log ── reclaim core ── step      (no thread is woken)
//!                          └─ a message arrives after `TAKEOVER_AFTER_MS`: the standby takes the core ── step ── step
//! ```

use std::sync::atomic::{AtomicU64, Ordering};

use lictor_proto::MonoTime;
use parking_lot::{Condvar, Mutex};

/// Duration of a log write on the active Raft thread after which the standby Raft thread takes over. It is
/// above the fsync time of a fast disk and below the heartbeat interval.
const TAKEOVER_AFTER_MS: u64 = 20;

/// Wakes the standby Raft thread when the active one stalls on a log write. Shared by all threads that
/// deliver Raft messages.
#[derive(Debug, Default)]
pub(crate) struct Standby {
    /// Start time of the Raft thread's current log write in milliseconds, plus 1; 0 if it is not writing.
    write_started: AtomicU64,
    signal: Mutex<StandbySignal>,
    signaled: Condvar,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum StandbySignal {
    #[default]
    None,
    TakeOver,
    Shutdown,
}

impl Standby {
    /// Records that the Raft thread is starting a log write. Returns the token to pass to
    /// [`Self::end_write`].
    fn begin_write(&self, now: MonoTime) -> u64 {
        let since = now.0 + 1;
        self.write_started.store(since, Ordering::Relaxed);
        since
    }

    /// Records the end of the log write for which the token in `since` was issued. The token keeps a stalled
    /// thread that was replaced from clearing the start time of its successor's write.
    fn end_write(&self, since: u64) {
        // The exchange fails, harmlessly, if the standby Raft thread was already woken or has started a log
        // write of its own.
        let _ = self
            .write_started
            .compare_exchange(since, 0, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Wakes the standby Raft thread if the active one is stalled on a log write. Called after a message is
    /// queued for the Raft thread.
    pub(crate) fn wake_if_stalled(&self, now: impl FnOnce() -> MonoTime) {
        let since = self.write_started.load(Ordering::Relaxed);
        if since == 0 || now().0 < since - 1 + TAKEOVER_AFTER_MS {
            return;
        }
        self.end_write(since);
        let mut signal = self.signal.lock();
        if *signal == StandbySignal::None {
            *signal = StandbySignal::TakeOver;
            self.signaled.notify_one();
        }
    }

    /// Blocks the standby Raft thread until it is woken to take over. Returns `false` on shutdown.
    fn wait(&self) -> bool {
        let mut signal = self.signal.lock();
        while *signal == StandbySignal::None {
            self.signaled.wait(&mut signal);
        }
        let is_takeover = *signal == StandbySignal::TakeOver;
        if is_takeover {
            *signal = StandbySignal::None;
        }
        is_takeover
    }

    fn shutdown(&self) {
        *self.signal.lock() = StandbySignal::Shutdown;
        self.signaled.notify_all();
    }
}

/// Holds the consensus state machine while the Raft thread is writing to the log, so that the standby Raft
/// thread can take it if the write stalls.
#[derive(Debug)]
pub(crate) struct CoreSlot<T>(Mutex<Option<T>>);

impl<T> Default for CoreSlot<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> CoreSlot<T> {
    /// Leaves `core`, the consensus state machine, in this slot while `write` runs, then reclaims it. Returns
    /// `None` if the standby Raft thread has taken it.
    pub(super) fn park_during(
        &self,
        core: T,
        standby: &Standby,
        now: MonoTime,
        write: impl FnOnce(),
    ) -> Option<T> {
        *self.0.lock() = Some(core);
        let since = standby.begin_write(now);
        write();
        standby.end_write(since);
        self.0.lock().take()
    }

    /// Runs one of the two Raft threads. The active one receives the consensus state machine in `first`; the
    /// standby receives `None`.
    ///
    /// The closure `work` drives the consensus state machine. It returns `true` on shutdown, or `false` if
    /// the other thread took over. The closure's second argument is `true` if this thread is replacing a
    /// stalled one.
    pub(crate) fn serve(&self, standby: &Standby, first: Option<T>, mut work: impl FnMut(T, bool) -> bool) {
        if first.is_some_and(|core| work(core, false)) {
            return standby.shutdown();
        }
        while standby.wait() {
            // The slot may be empty: the stalled thread may have finished its write and reclaimed the state
            // machine.
            let parked = self.0.lock().take();
            if parked.is_some_and(|core| work(core, true)) {
                return standby.shutdown();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use super::*;

    #[test]
    fn standby_takes_over_when_write_stalls() {
        let (slot, standby, disk) = (CoreSlot::default(), Standby::default(), Mutex::new(()));
        let (steps, received) = mpsc::channel();
        let stalled_disk = disk.lock();
        thread::scope(|scope| {
            let work = |name: &'static str| {
                let (steps, slot, standby, disk) = (steps.clone(), &slot, &standby, &disk);
                move |core: u32, is_takeover: bool| {
                    steps.send((name, core, is_takeover)).unwrap();
                    let parked_at = MonoTime(100);
                    // `core` is a counter that stands in for the state machine. The active thread parks the
                    // value 1 and stalls; the standby thread takes it and returns `true`, which shuts both
                    // threads down.
                    core == 1
                        || slot
                            .park_during(core + 1, standby, parked_at, || drop(disk.lock()))
                            .is_some()
                }
            };
            let (first, second) = (work("first"), work("second"));
            scope.spawn(|| slot.serve(&standby, Some(0), first));
            scope.spawn(|| slot.serve(&standby, None, second));

            assert_eq!(received.recv().unwrap(), ("first", 0, false));
            while standby.write_started.load(Ordering::Relaxed) == 0 {
                thread::yield_now();
            }
            standby.wake_if_stalled(|| MonoTime(100 + TAKEOVER_AFTER_MS - 1));
            assert_eq!(
                *standby.signal.lock(),
                StandbySignal::None,
                "standby must not be woken before the timeout"
            );
            standby.wake_if_stalled(|| MonoTime(100 + TAKEOVER_AFTER_MS));
            assert_eq!(received.recv().unwrap(), ("second", 1, true));
            drop(stalled_disk);
        });
    }

    #[test]
    fn thread_keeps_core_when_write_is_fast() {
        let (slot, standby) = (CoreSlot::default(), Standby::default());

        let reclaimed = slot.park_during(7, &standby, MonoTime(0), || {
            standby.wake_if_stalled(|| MonoTime(1));
        });

        assert_eq!(
            (reclaimed, *standby.signal.lock()),
            (Some(7), StandbySignal::None)
        );
    }
}
