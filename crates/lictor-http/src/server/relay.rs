//! Batches cross-thread wake-ups, so that many tasks on one worker are woken with a single notification.
//!
//! ```text
//! apply, Raft or watch thread ──wake──> [wake queue] ──one notification──> worker ──> its tasks
//! ```
//!
//! Waking a task from another thread costs a lock and a system call, and interrupts the worker. Wake-ups come
//! in batches: all writes made durable by one fsync, all reads that shared a ReadIndex request, all blocking
//! queries on one key. Handlers are therefore polled with a waker that only queues the task, and notifies the
//! worker if the queue was empty.

use std::cell::RefCell;
use std::sync::Arc;
use std::task::{Wake, Waker};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Number of tasks woken before the worker polls its sockets again, so that a large batch does not delay
/// other requests.
const WOKEN_AT_ONCE: usize = 64;

thread_local! {
    static HERE: RefCell<Option<Arc<Relay>>> = const { RefCell::new(None) };
}

/// The pending wake-ups of one worker. The number of tasks bounds it, because each task waits for one event
/// at a time.
#[derive(Debug, Default)]
struct Relay {
    noted: Mutex<Vec<Waker>>,
    bell: Notify,
}

/// A task's waker that defers cross-thread wake-ups to the task's worker.
#[derive(Debug)]
pub(crate) struct Relayed {
    task: Waker,
    relay: Arc<Relay>,
}

/// Installs a wake queue on the current thread. The returned future drains the queue and never completes; it
/// must be polled on this thread.
pub(crate) fn start() -> impl Future<Output = ()> {
    let relay = Arc::<Relay>::default();
    HERE.set(Some(Arc::clone(&relay)));
    async move { relay.run().await }
}

/// Returns a batching wrapper for `task`, reusing `last` if it wakes the same task. Returns `None` on threads
/// without a wake queue.
pub(crate) fn relayed(task: &Waker, last: &mut Option<Arc<Relayed>>) -> Option<Waker> {
    if last.as_ref().is_none_or(|last| !last.task.will_wake(task)) {
        *last = HERE.with_borrow(Clone::clone).map(|relay| {
            Arc::new(Relayed {
                task: task.clone(),
                relay,
            })
        });
    }
    last.clone().map(Waker::from)
}

impl Wake for Relayed {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let is_here =
            HERE.with_borrow(|here| here.as_ref().is_some_and(|here| Arc::ptr_eq(here, &self.relay)));
        if is_here {
            self.task.wake_by_ref();
        } else {
            self.relay.note(self.task.clone());
        }
    }
}

impl Relay {
    fn note(&self, task: Waker) {
        let mut noted = self.noted.lock();
        let is_first = noted.is_empty();
        noted.push(task);
        drop(noted);
        if is_first {
            self.bell.notify_one();
        }
    }

    async fn run(&self) {
        loop {
            self.bell.notified().await;
            let mut tasks = std::mem::take(&mut *self.noted.lock()).into_iter();
            while tasks.len() > 0 {
                tasks.by_ref().take(WOKEN_AT_ONCE).for_each(Waker::wake);
                tokio::task::yield_now().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use std::pin::pin;
    use std::task::Context;

    use tokio::sync::oneshot;

    /// Polls a future with a batching waker, as the connection does for a handler.
    async fn through_the_relay<F: Future>(future: F) -> F::Output {
        let mut future = pin!(future);
        let mut last = None;
        poll_fn(|cx| {
            let waker = relayed(cx.waker(), &mut last).expect("this thread should have a wake queue");
            future.as_mut().poll(&mut Context::from_waker(&waker))
        })
        .await
    }

    #[test]
    fn tasks_that_wait_for_other_threads_and_for_each_other_all_go_on() {
        const TASKS: u64 = 1000;
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let (answers, asked): (Vec<_>, Vec<_>) = (0..TASKS).map(|_| oneshot::channel()).unzip();
        let (ready, is_ready) = std::sync::mpsc::channel();
        let answering = std::thread::spawn(move || {
            is_ready.recv().unwrap();
            for (at, answer) in (0..TASKS).zip(answers) {
                answer.send(at).unwrap();
            }
        });

        let sum = runtime.block_on(async {
            tokio::spawn(start());
            let mut tasks = tokio::task::JoinSet::new();
            for answer in asked {
                tasks.spawn(async move {
                    let answer = through_the_relay(answer).await.unwrap();
                    // Also test a wake-up from a task on the same thread.
                    let (here, waits) = oneshot::channel();
                    tokio::spawn(async move { here.send(answer) });
                    through_the_relay(waits).await.unwrap()
                });
            }
            tokio::task::yield_now().await;
            ready.send(()).unwrap();
            tasks.join_all().await.into_iter().sum::<u64>()
        });

        answering.join().unwrap();
        assert_eq!(sum, TASKS * (TASKS - 1) / 2);
    }

    #[test]
    fn a_thread_without_a_relay_sleeps_on_its_own_waker() {
        let mut last = None;
        assert!(relayed(Waker::noop(), &mut last).is_none());
        assert!(last.is_none());
    }
}
