//! The flag and waker that notify one blocking query of a change.

use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

/// The change flag of one blocking query: set when watched data changes, and cleared when the query polls it.
/// Shared by the query and the tables in which it is registered.
#[derive(Debug)]
pub(super) struct Slot {
    /// The number of queries that have registered before this one.
    pub(super) sequence: u64,
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    signalled: bool,
    waker: Option<Waker>,
}

/// The result of setting a blocking query's change flag.
#[derive(Debug)]
pub(super) enum SignalOutcome {
    /// The flag was already set by an earlier change that the query has not seen yet.
    AlreadySet,
    /// The flag was newly set. Contains the waker if the query is waiting; invoke it after releasing all
    /// locks.
    NewlySet(Option<Waker>),
}

impl Slot {
    pub(super) fn new(sequence: u64) -> Self {
        Self {
            sequence,
            inner: Mutex::default(),
        }
    }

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
