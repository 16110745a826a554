//! Who has the core while a raft thread is at the disk.
//!
//! A follower's raft thread writes to a quick log itself, since to wake another thread for it takes longer. A disk that was
//! quick may stand still all the same, and the leader must not take this member for dead then. So the thread leaves the core
//! behind when it goes to the disk. Should it be away for too long, whoever brings a message calls the relief: a second
//! thread of the same kind, which takes the core and goes on. The one that comes back later is the relief from then on.
//!
//! ```text
//! raft thread:  turn ── leaves the core ── log ── takes it back ── turn      (nobody is woken)
//!                             └─ a message comes, `PATIENCE` later: the relief takes it ── turn ── turn
//! ```

use std::sync::atomic::{AtomicU64, Ordering};

use lictor_proto::MonoTime;
use parking_lot::{Condvar, Mutex};

/// Above what a sync takes on a disk that raft threads write to, below a heartbeat interval.
const PATIENCE_MS: u64 = 20;

/// Calls the relief. Shared by all who bring messages.
#[derive(Debug, Default)]
pub(crate) struct Relief {
    /// Since when the raft thread is at the disk, in milliseconds, plus 1; 0 while it is not.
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
    /// Answers what [`Self::is_back`] is to be told.
    fn leaves(&self, now: MonoTime) -> u64 {
        let since = now.0 + 1;
        self.away_since.store(since, Ordering::Relaxed);
        since
    }

    /// Whoever was relieved must not take back that the other is away now.
    fn is_back(&self, since: u64) {
        // Refused when the relief was called, or is away itself.
        let _ = self
            .away_since
            .compare_exchange(since, 0, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Something waits for the raft thread: calls the relief if it is away for too long.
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

    /// Waits for a call; `false` when there will be none any more.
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

/// Where the core is while nobody works with it.
#[derive(Debug)]
pub(crate) struct Desk<T>(Mutex<Option<T>>);

impl<T> Default for Desk<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> Desk<T> {
    /// Leaves the core here while `errand` is done. `None` if another has taken it meanwhile.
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

    /// One of the two threads. `work` goes on with a core until all is over, which it says by `true`, or another has it.
    /// It is told whether it takes it from somebody who is away. The first one begins with the core.
    pub(crate) fn serve(&self, relief: &Relief, first: Option<T>, mut work: impl FnMut(T, bool) -> bool) {
        if first.is_some_and(|core| work(core, false)) {
            return relief.end();
        }
        while relief.wait() {
            // It may have come back by itself.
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
                    // The second one ends it all.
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
