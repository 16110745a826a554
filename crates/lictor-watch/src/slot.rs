//! The change signal of one waiter.

use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

/// A flag that the notifying thread sets and the waiter consumes. Shared by the waiter and its table entries.
#[derive(Debug, Default)]
pub(super) struct Slot {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    signalled: bool,
    waker: Option<Waker>,
}

/// The result of signalling a slot.
#[derive(Debug)]
pub(super) enum SignalOutcome {
    /// The slot already had an unconsumed signal.
    AlreadySet,
    /// The slot is newly signalled. Contains the waker if the waiter is parked; invoke it after releasing all
    /// locks.
    NewlySet(Option<Waker>),
}

impl Slot {
    pub(super) fn signal(&self) -> SignalOutcome {
        let mut inner = self.inner.lock();
        if inner.signalled {
            return SignalOutcome::AlreadySet;
        }
        inner.signalled = true;
        SignalOutcome::NewlySet(inner.waker.take())
    }

    pub(super) fn poll(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut inner = self.inner.lock();
        if inner.signalled {
            inner.signalled = false;
            return Poll::Ready(());
        }
        if !inner
            .waker
            .as_ref()
            .is_some_and(|waker| waker.will_wake(cx.waker()))
        {
            let old = inner.waker.replace(cx.waker().clone());
            drop(inner);
            drop(old);
        }
        Poll::Pending
    }
}
