//! Standby Raft thread, which takes over the core when a log write stalls.
//!
//! A follower with a fast disk appends to its log on the Raft thread, because waking the log thread would
//! take longer. But a fast disk can still stall, and the follower must keep responding to heartbeats. So the
//! Raft thread parks the core in a [`CoreSlot`] during the write. If the write takes too long, the next
//! thread that delivers a message wakes the standby, which takes the core and continues. The stalled thread
//! then becomes the standby.
//!
//! ```text
//! Raft thread:  step ── park core ── write log ── reclaim core ── step      (no thread is woken)
//!                          └─ a message arrives after `TAKEOVER_AFTER_MS`: the standby takes the core ── step ── step
//! ```

use std::sync::atomic::{AtomicU64, Ordering};

use lictor_proto::MonoTime;
use parking_lot::{Condvar, Mutex};

/// Duration of an inline log write after which the standby takes over. It is above the fsync time of a fast
/// disk and below the heartbeat interval.
const TAKEOVER_AFTER_MS: u64 = 20;

/// Wakes the standby thread. Shared by all threads that deliver Raft messages.
#[derive(Debug, Default)]
pub(crate) struct Standby {
    /// Start time of the current inline write in milliseconds, plus 1; 0 if there is none.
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
    /// Marks the start of an inline write. Returns the token to pass to [`Self::end_write`].
    fn begin_write(&self, now: MonoTime) -> u64 {
        let since = now.0 + 1;
        self.write_started.store(since, Ordering::Relaxed);
        since
    }

    /// Marks the end of the write with token `since`. A thread that was replaced must not clear the mark of
    /// its successor's write.
    fn end_write(&self, since: u64) {
        // Fails if the standby was already woken or has started a write of its own.
        let _ = self
            .write_started
            .compare_exchange(since, 0, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Wakes the standby if the Raft thread's inline write has stalled. Called after a message is queued for
    /// the Raft thread.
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

    /// Blocks until the standby is woken. Returns `false` on shutdown.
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

/// Holds the core while the Raft thread is writing to the log.
#[derive(Debug)]
pub(crate) struct CoreSlot<T>(Mutex<Option<T>>);

impl<T> Default for CoreSlot<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> CoreSlot<T> {
    /// Parks `core` while `write` runs, then reclaims it. Returns `None` if the other thread has taken it.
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

    /// Runs one of the two Raft threads. The active one starts with the core in `first`.
    ///
    /// `work` drives the core and returns `true` on shutdown, or `false` if it lost the core. Its second
    /// argument is `true` if it is taking over from a stalled thread.
    pub(crate) fn serve(&self, standby: &Standby, first: Option<T>, mut work: impl FnMut(T, bool) -> bool) {
        if first.is_some_and(|core| work(core, false)) {
            return standby.shutdown();
        }
        while standby.wait() {
            // The stalled thread may have reclaimed the core in the meantime.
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
                    // The standby thread, which receives core 1, shuts both threads down.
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
