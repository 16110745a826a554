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
const PATIENCE_MS: u64 = 20;

/// Wakes the standby thread. Shared by all threads that deliver Raft messages.
#[derive(Debug, Default)]
pub(crate) struct Relief {
    /// Start time of the current inline write in milliseconds, plus 1; 0 if there is none.
    away_since: AtomicU64,
    call: Mutex<Call>,
    called: Condvar,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Call {
    #[default]
    None,
    Come,
    End,
}

impl Relief {
    /// Marks the start of an inline write. Returns the token to pass to [`Self::end_write`].
    fn leaves(&self, now: MonoTime) -> u64 {
        let since = now.0 + 1;
        self.away_since.store(since, Ordering::Relaxed);
        since
    }

    /// Marks the end of the write with token `since`. A thread that was replaced must not clear the mark of
    /// its successor's write.
    fn is_back(&self, since: u64) {
        // Fails if the standby was already woken or has started a write of its own.
        let _ = self
            .away_since
            .compare_exchange(since, 0, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Wakes the standby if the Raft thread's inline write has stalled. Called after a message is queued for
    /// the Raft thread.
    pub(crate) fn look(&self, now: impl FnOnce() -> MonoTime) {
        let since = self.away_since.load(Ordering::Relaxed);
        if since == 0 || now().0 < since - 1 + PATIENCE_MS {
            return;
        }
        self.is_back(since);
        let mut call = self.call.lock();
        if *call == Call::None {
            *call = Call::Come;
            self.called.notify_one();
        }
    }

    /// Blocks until the standby is woken. Returns `false` on shutdown.
    fn wait(&self) -> bool {
        let mut call = self.call.lock();
        while *call == Call::None {
            self.called.wait(&mut call);
        }
        let comes = *call == Call::Come;
        if comes {
            *call = Call::None;
        }
        comes
    }

    fn end(&self) {
        *self.call.lock() = Call::End;
        self.called.notify_all();
    }
}

/// Holds the core while the Raft thread is writing to the log.
#[derive(Debug)]
pub(crate) struct Desk<T>(Mutex<Option<T>>);

impl<T> Default for Desk<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> Desk<T> {
    /// Parks `core` while `write` runs, then reclaims it. Returns `None` if the other thread has taken it.
    pub(super) fn leave_for(
        &self,
        core: T,
        relief: &Relief,
        now: MonoTime,
        errand: impl FnOnce(),
    ) -> Option<T> {
        *self.0.lock() = Some(core);
        let since = relief.leaves(now);
        errand();
        relief.is_back(since);
        self.0.lock().take()
    }

    /// Runs one of the two Raft threads. The active one starts with the core in `first`.
    ///
    /// `work` drives the core and returns `true` on shutdown, or `false` if it lost the core. Its second
    /// argument is `true` if it is taking over from a stalled thread.
    pub(crate) fn serve(&self, relief: &Relief, first: Option<T>, mut work: impl FnMut(T, bool) -> bool) {
        if first.is_some_and(|core| work(core, false)) {
            return relief.end();
        }
        while relief.wait() {
            // The stalled thread may have reclaimed the core in the meantime.
            let left = self.0.lock().take();
            if left.is_some_and(|core| work(core, true)) {
                return relief.end();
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
    fn whoever_is_away_for_too_long_is_relieved() {
        let (desk, relief, disk) = (Desk::default(), Relief::default(), Mutex::new(()));
        let (turns, took) = mpsc::channel();
        let stands_still = disk.lock();
        thread::scope(|scope| {
            let work = |name: &'static str| {
                let (turns, desk, relief, disk) = (turns.clone(), &desk, &relief, &disk);
                move |core: u32, relieves: bool| {
                    turns.send((name, core, relieves)).unwrap();
                    let left = MonoTime(100);
                    // The standby thread, which receives core 1, shuts both threads down.
                    core == 1
                        || desk
                            .leave_for(core + 1, relief, left, || drop(disk.lock()))
                            .is_some()
                }
            };
            let (first, second) = (work("first"), work("second"));
            scope.spawn(|| desk.serve(&relief, Some(0), first));
            scope.spawn(|| desk.serve(&relief, None, second));

            assert_eq!(took.recv().unwrap(), ("first", 0, false));
            while relief.away_since.load(Ordering::Relaxed) == 0 {
                thread::yield_now();
            }
            relief.look(|| MonoTime(100 + PATIENCE_MS - 1));
            assert_eq!(
                *relief.call.lock(),
                Call::None,
                "standby must not be woken before the timeout"
            );
            relief.look(|| MonoTime(100 + PATIENCE_MS));
            assert_eq!(took.recv().unwrap(), ("second", 1, true));
            drop(stands_still);
        });
    }

    #[test]
    fn whoever_comes_back_in_time_goes_on() {
        let (desk, relief) = (Desk::default(), Relief::default());

        let back = desk.leave_for(7, &relief, MonoTime(0), || relief.look(|| MonoTime(1)));

        assert_eq!((back, *relief.call.lock()), (Some(7), Call::None));
    }
}
