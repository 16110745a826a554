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

/// Number of tasks that a worker thread wakes before it polls its sockets again, so that a large batch of
/// wake-ups does not delay other requests.
const WAKE_BATCH_SIZE: usize = 16;

thread_local! {
    static LOCAL_QUEUE: RefCell<Option<Arc<WakeQueue>>> = const { RefCell::new(None) };
}

/// The wakers of the tasks that one worker thread has yet to wake. The queue is bounded by the number of
/// tasks, because each task waits for one event at a time.
#[derive(Debug, Default)]
struct WakeQueue {
    pending: Mutex<Vec<Waker>>,
    notify: Notify,
}

/// A waker that, when called from another thread, queues its task for the task's worker thread to wake in a
/// batch.
#[derive(Debug)]
pub(crate) struct BatchedWaker {
    task: Waker,
    queue: Arc<WakeQueue>,
}

/// Installs a wake queue on the current thread. The returned future drains the queue and never completes; it
/// must be polled on this thread.
pub(crate) fn start() -> impl Future<Output = ()> {
    let queue = Arc::<WakeQueue>::default();
    LOCAL_QUEUE.set(Some(Arc::clone(&queue)));
    async move { queue.run().await }
}

/// Returns a batching wrapper for `task`, reusing `last` if it wakes the same task. Returns `None` on threads
/// without a wake queue.
pub(crate) fn wrap(task: &Waker, last: &mut Option<Arc<BatchedWaker>>) -> Option<Waker> {
    if last.as_ref().is_none_or(|last| !last.task.will_wake(task)) {
        *last = LOCAL_QUEUE.with_borrow(Clone::clone).map(|queue| {
            Arc::new(BatchedWaker {
                task: task.clone(),
                queue,
            })
        });
    }
    last.clone().map(Waker::from)
}

impl Wake for BatchedWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let is_same_thread = LOCAL_QUEUE.with_borrow(|local| {
            local
                .as_ref()
                .is_some_and(|local| Arc::ptr_eq(local, &self.queue))
        });
        if is_same_thread {
            self.task.wake_by_ref();
        } else {
            self.queue.push(self.task.clone());
        }
    }
}

impl WakeQueue {
    fn push(&self, task: Waker) {
        let mut pending = self.pending.lock();
        let is_first = pending.is_empty();
        pending.push(task);
        drop(pending);
        if is_first {
            self.notify.notify_one();
        }
    }

    async fn run(&self) {
        loop {
            self.notify.notified().await;
            let mut tasks = std::mem::take(&mut *self.pending.lock()).into_iter();
            while tasks.len() > 0 {
                tasks.by_ref().take(WAKE_BATCH_SIZE).for_each(Waker::wake);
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
    async fn with_batched_waker<F: Future>(future: F) -> F::Output {
        let mut future = pin!(future);
        let mut last = None;
        poll_fn(|cx| {
            let waker = wrap(cx.waker(), &mut last).expect("this thread should have a wake queue");
            future.as_mut().poll(&mut Context::from_waker(&waker))
        })
        .await
    }

    #[test]
    fn cross_thread_and_same_thread_wakeups_are_all_delivered() {
        const TASKS: u64 = 1000;
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..TASKS).map(|_| oneshot::channel()).unzip();
        let (ready, is_ready) = std::sync::mpsc::channel();
        let sender_thread = std::thread::spawn(move || {
            is_ready.recv().unwrap();
            for (at, sender) in (0..TASKS).zip(senders) {
                sender.send(at).unwrap();
            }
        });

        let sum = runtime.block_on(async {
            tokio::spawn(start());
            let mut tasks = tokio::task::JoinSet::new();
            for receiver in receivers {
                tasks.spawn(async move {
                    let value = with_batched_waker(receiver).await.unwrap();
                    // Also test a wake-up from a task on the same thread.
                    let (local, local_receiver) = oneshot::channel();
                    tokio::spawn(async move { local.send(value) });
                    with_batched_waker(local_receiver).await.unwrap()
                });
            }
            tokio::task::yield_now().await;
            ready.send(()).unwrap();
            tasks.join_all().await.into_iter().sum::<u64>()
        });

        sender_thread.join().unwrap();
        assert_eq!(sum, TASKS * (TASKS - 1) / 2);
    }

    #[test]
    fn thread_without_wake_queue_gets_no_batched_waker() {
        let mut last = None;
        assert!(wrap(Waker::noop(), &mut last).is_none());
        assert!(last.is_none());
    }
}
