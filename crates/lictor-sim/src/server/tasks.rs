//! A deterministic executor for the client requests and background tasks of one process. Tasks are polled
//! only after they are woken.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};

use futures_util::future::BoxFuture;
use lictor_node::Node;
use lictor_state::State;
use parking_lot::Mutex;

use super::serve::{Served, serve, version};
use crate::check::{Checked, ensure};
use crate::request::{Query, Request, Version};

#[derive(Default)]
pub(super) struct Tasks {
    all: BTreeMap<u64, Task>,
    last: u64,
    woken: Arc<Mutex<Vec<u64>>>,
    /// The task ID of each in-flight request, by (client, request ID).
    calls: BTreeMap<(usize, u64), u64>,
    served: Arc<Mutex<Vec<Served>>>,
}

struct Task {
    future: BoxFuture<'static, ()>,
    alarm: Arc<Alarm>,
    waker: Waker,
    /// The query and known version, if the task is a blocking query.
    watches: Option<(Query, Version)>,
}

/// The waker of one task.
struct Alarm {
    task: u64,
    is_set: AtomicBool,
    woken: Arc<Mutex<Vec<u64>>>,
}

impl Wake for Alarm {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_set.swap(true, Ordering::Relaxed) {
            self.woken.lock().push(self.task);
        }
    }
}

impl Tasks {
    pub(super) fn add(&mut self, future: BoxFuture<'static, ()>) -> u64 {
        self.last += 1;
        let alarm = Arc::new(Alarm {
            task: self.last,
            is_set: AtomicBool::new(false),
            woken: Arc::clone(&self.woken),
        });
        alarm.wake_by_ref();
        let task = Task {
            future,
            waker: Waker::from(Arc::clone(&alarm)),
            alarm,
            watches: None,
        };
        self.all.insert(self.last, task);
        self.last
    }

    pub(super) fn serve(&mut self, node: Node, client: usize, call: u64, request: Request) {
        let watches = match &request {
            Request::Watch(query, known) => Some((query.clone(), known.clone())),
            _ => None,
        };
        let served = Arc::clone(&self.served);
        let task = self.add(Box::pin(async move {
            let (reply, at_once) = serve(&node, request).await;
            served.lock().push(Served {
                client,
                call,
                reply,
                at_once,
            });
        }));
        self.calls.insert((client, call), task);
        if let Some(task) = self.all.get_mut(&task) {
            task.watches = watches;
        }
    }

    /// Takes the replies that are ready to be sent to clients.
    pub(super) fn take_served(&mut self) -> Vec<Served> {
        let served = std::mem::take(&mut *self.served.lock());
        for served in &served {
            self.calls.remove(&(served.client, served.call));
        }
        served
    }

    pub(super) fn hang_up(&mut self, client: usize, call: u64) {
        let task = self.calls.remove(&(client, call));
        task.and_then(|task| self.all.remove(&task));
    }

    /// Returns the (client, request ID) pairs of the requests in flight.
    pub(super) fn callers(&self) -> Vec<(usize, u64)> {
        self.calls.keys().copied().collect()
    }

    pub(super) fn are_woken(&self) -> bool {
        !self.woken.lock().is_empty()
    }

    /// Polls all woken tasks.
    pub(super) fn poll(&mut self) {
        let mut woken = std::mem::take(&mut *self.woken.lock());
        // Sort the tasks, because tokio's wake order does not depend on the seed.
        woken.sort_unstable();
        for id in woken {
            let Some(task) = self.all.get_mut(&id) else {
                continue;
            };
            task.alarm.is_set.store(false, Ordering::Relaxed);
            let mut context = Context::from_waker(&task.waker);
            if task.future.as_mut().poll(&mut context).is_ready() {
                self.all.remove(&id);
            }
        }
    }

    /// Checks that every blocking query whose result has changed in `state` has been woken.
    pub(super) fn nobody_sleeps_on(&self, server: u64, state: &State) -> Checked {
        for task in self.all.values() {
            let Some((query, known)) = &task.watches else {
                continue;
            };
            if task.alarm.is_set.load(Ordering::Relaxed) {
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
