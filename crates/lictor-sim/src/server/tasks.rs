//! A deterministic executor for the client requests and background tasks of one process. Tasks are polled
//! only after they are woken.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Wake, Waker};

use futures_util::future::BoxFuture;
use lictor_node::Node;
use lictor_state::State;
use parking_lot::Mutex;

use super::request_handlers::{CompletedRequest, serve, version};
use super::values::SimValueStore;
use crate::invariants::{CheckResult, ensure};
use crate::request::{Query, Request, ResultVersion};

#[derive(Default)]
pub(super) struct Tasks {
    all: BTreeMap<u64, Task>,
    last: u64,
    woken: Arc<Mutex<Vec<u64>>>,
    /// The task ID of each in-flight request, by (client, request ID).
    requests: BTreeMap<(usize, u64), u64>,
    completed: Arc<Mutex<Vec<CompletedRequest>>>,
}

struct Task {
    future: BoxFuture<'static, ()>,
    wake_state: Arc<TaskWaker>,
    waker: Waker,
    /// While the task is a blocking query without a result: the query, and the keys and modify indexes that its
    /// client last saw.
    watches: Weak<(Query, ResultVersion)>,
}

/// The waker of one task.
struct TaskWaker {
    task: u64,
    is_woken: AtomicBool,
    woken: Arc<Mutex<Vec<u64>>>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_woken.swap(true, Ordering::Relaxed) {
            self.woken.lock().push(self.task);
        }
    }
}

impl Tasks {
    pub(super) fn add(&mut self, future: BoxFuture<'static, ()>) -> u64 {
        self.last += 1;
        let wake_state = Arc::new(TaskWaker {
            task: self.last,
            is_woken: AtomicBool::new(false),
            woken: Arc::clone(&self.woken),
        });
        wake_state.wake_by_ref();
        let task = Task {
            future,
            waker: Waker::from(Arc::clone(&wake_state)),
            wake_state,
            watches: Weak::new(),
        };
        self.all.insert(self.last, task);
        self.last
    }

    pub(super) fn serve(
        &mut self,
        node: Node,
        values: Arc<SimValueStore>,
        client: usize,
        request_id: u64,
        request: Request,
    ) {
        let watches = match &request {
            Request::Watch(query, known) => Some(Arc::new((query.clone(), known.clone()))),
            _ => None,
        };
        let while_waiting = watches.as_ref().map(Arc::downgrade).unwrap_or_default();
        let completed = Arc::clone(&self.completed);
        let task = self.add(Box::pin(async move {
            let (response, immediate) = serve(&node, request).await;
            drop(watches);
            let reply = response.into_reply(&node, &values).await;
            completed.lock().push(CompletedRequest {
                client,
                request_id,
                reply,
                immediate,
            });
        }));
        self.requests.insert((client, request_id), task);
        if let Some(task) = self.all.get_mut(&task) {
            task.watches = while_waiting;
        }
    }

    /// Takes the replies that are ready to be sent to clients.
    pub(super) fn take_completed(&mut self) -> Vec<CompletedRequest> {
        let completed = std::mem::take(&mut *self.completed.lock());
        for completed in &completed {
            self.requests.remove(&(completed.client, completed.request_id));
        }
        completed
    }

    pub(super) fn cancel_request(&mut self, client: usize, request_id: u64) {
        let task = self.requests.remove(&(client, request_id));
        task.and_then(|task| self.all.remove(&task));
    }

    /// Returns the (client, request ID) pairs of the requests in flight.
    pub(super) fn in_flight(&self) -> Vec<(usize, u64)> {
        self.requests.keys().copied().collect()
    }

    pub(super) fn has_woken(&self) -> bool {
        !self.woken.lock().is_empty()
    }

    /// Polls all woken tasks.
    pub(super) fn poll(&mut self) {
        let mut woken = std::mem::take(&mut *self.woken.lock());
        // Poll the woken tasks in ID order. The order in which tokio wakes them is not controlled by the
        // seed, so it would make runs irreproducible.
        woken.sort_unstable();
        for id in woken {
            let Some(task) = self.all.get_mut(&id) else {
                continue;
            };
            task.wake_state.is_woken.store(false, Ordering::Relaxed);
            let mut context = Context::from_waker(&task.waker);
            if task.future.as_mut().poll(&mut context).is_ready() {
                self.all.remove(&id);
            }
        }
    }

    /// Checks that every blocking query whose result has changed in `state` has been woken.
    pub(super) fn check_no_missed_wakeups(&self, server: u64, state: &State) -> CheckResult {
        for task in self.all.values() {
            let watches = task.watches.upgrade();
            let Some((query, known)) = watches.as_deref() else {
                continue;
            };
            if task.wake_state.is_woken.load(Ordering::Relaxed) {
                continue;
            }
            let now = version(state, query);
            ensure(now == *known, || {
                format!(
                    "missed wakeup: blocking query for {query:?} on server {server} still waits at \
                 version {known:?}, but the current version is {now:?}"
                )
            })?;
        }
        Ok(())
    }
}
