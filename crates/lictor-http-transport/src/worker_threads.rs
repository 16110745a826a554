//! The worker threads that serve HTTP connections.
//!
//! Each worker is one thread with its own single-threaded runtime. A connection stays on one worker, so its
//! requests never contend for a scheduler lock, and the thread that read a request also writes the response.
//! Long computations must therefore not run on a worker: they are split into chunks or moved to
//! [`tokio::task::spawn_blocking`].
//!
//! Waking a sleeping thread costs more than handling a small request, and several times more on virtual
//! machines. A lightly loaded worker therefore busy-polls its sockets briefly after a response. See
//! [`busy_poll`].

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::io;
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Poll, Waker};
use std::thread;
use std::time::Instant;

use lictor_node::BusyPoll;
use tokio::runtime::{Builder, EnterGuard, Handle};
use tokio::sync::oneshot;

use super::cross_thread_wakeups;

/// Number of request events between two socket polls at which a worker counts as busy. A busy worker does not
/// busy-poll, because that would only take CPU time away from its clients.
const BUSY_THRESHOLD_EVENTS: u32 = 4;
/// Number of ready sockets that a client agent's worker handles before it writes to its server. With larger
/// batches, the agent and the server take turns instead of working in parallel.
const CLIENT_AGENT_IO_BATCH: usize = 16;

/// The pool of worker threads. Dropping it closes all of their connections.
#[derive(Debug)]
pub struct Workers {
    workers: Vec<Worker>,
}

#[derive(Debug)]
struct Worker {
    runtime: Handle,
    load: Arc<AtomicUsize>,
    /// Dropping this sender stops the thread.
    _stop: oneshot::Sender<()>,
}

/// Guard that counts one connection towards a worker's load.
struct LoadGuard(Arc<AtomicUsize>);

impl Drop for LoadGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Workers {
    /// Starts one worker per CPU, or a single one for a client agent. That worker also drives the agent's
    /// upstream connections, because passing a request between threads costs more than forwarding it.
    pub fn start(is_client_agent: bool) -> io::Result<Self> {
        let cpus = thread::available_parallelism().map_or(1, NonZero::get);
        let count = if is_client_agent { 1 } else { cpus };
        let workers = (0..count)
            .map(|number| Worker::start(number, is_client_agent))
            .collect::<io::Result<_>>()?;
        Ok(Self { workers })
    }

    /// Makes the first worker's runtime the current one, until the guard is dropped.
    pub fn enter(&self) -> EnterGuard<'_> {
        self.workers[0].runtime.enter()
    }

    /// Spawns a task on the least loaded worker. `task` is called on that worker, so the sockets and timers
    /// that it creates belong to the worker's runtime.
    pub(crate) fn spawn<F, T>(&self, task: F)
    where
        F: FnOnce() -> T + Send + 'static,
        T: Future<Output = ()> + Send + 'static,
    {
        let load = |worker: &&Worker| worker.load.load(Ordering::Relaxed);
        if let Some(worker) = self.workers.iter().min_by_key(load) {
            worker.load.fetch_add(1, Ordering::Relaxed);
            let load = LoadGuard(Arc::clone(&worker.load));
            worker.runtime.spawn(async move {
                task().await;
                drop(load);
            });
        }
    }
}

impl Worker {
    fn start(number: usize, is_client_agent: bool) -> io::Result<Self> {
        let mut builder = Builder::new_current_thread();
        if is_client_agent {
            builder.max_io_events_per_tick(CLIENT_AGENT_IO_BATCH);
        }
        let runtime = builder.enable_all().build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel::<()>();
        thread::Builder::new()
            .name(format!("http-{number}"))
            .spawn(move || {
                runtime.spawn(busy_poll());
                runtime.spawn(cross_thread_wakeups::start());
                // The receive error means that the sender was dropped, which is the stop signal.
                let _ = runtime.block_on(stopped);
            })?;
        Ok(Self {
            runtime: handle,
            load: Arc::default(),
            _stop: stop,
        })
    }
}

/// Request activity on a worker, used to decide whether to busy-poll.
#[derive(Debug, Clone, Copy)]
pub(crate) enum WorkerEvent {
    /// A request's handler is waiting for another thread. That wait usually includes a disk write or a network
    /// round trip, so the worker does not busy-poll during it.
    RequestPending,
    /// A response was produced, and the client may send its next request immediately.
    Responded,
}

thread_local! {
    /// Number of [`WorkerEvent`]s (pending requests and responses) since this worker last polled its sockets.
    static EVENTS: Cell<u32> = const { Cell::new(0) };
    /// The most recent [`WorkerEvent`] on this worker.
    static LAST: Cell<WorkerEvent> = const { Cell::new(WorkerEvent::Responded) };
    /// Waker of the worker's [`busy_poll`] task while that task is asleep.
    static POLLER_WAKER: RefCell<Option<Waker>> = const { RefCell::new(None) };
}

/// Records request activity for the busy-polling decision. Must be called on the worker's thread for each
/// pending request and each response.
pub(crate) fn record_event(event: WorkerEvent) {
    LAST.set(event);
    EVENTS.set(EVENTS.get().saturating_add(1));
    if let Some(waker) = POLLER_WAKER.take() {
        waker.wake();
    }
}

/// Busy-polls briefly after each response, so that the worker thread does not sleep just before the client's
/// next request. Does so only while the load is low and recent polling has caught events. Each iteration
/// yields to the worker's other tasks, to its sockets and to other threads.
async fn busy_poll() {
    let mut poller = BusyPoll::default();
    loop {
        next_event().await;
        // Yield until the runtime has polled the sockets again, so that the event count below includes all
        // requests that were ready by then.
        tokio::task::yield_now().await;
        if EVENTS.take() >= BUSY_THRESHOLD_EVENTS || matches!(LAST.get(), WorkerEvent::RequestPending) {
            continue;
        }
        let Some(until) = poller.deadline(Instant::now()) else {
            continue;
        };
        while EVENTS.get() == 0 && Instant::now() < until {
            thread::yield_now();
            tokio::task::yield_now().await;
        }
        if EVENTS.get() > 0 {
            poller.record_hit();
        } else {
            poller.record_miss();
        }
    }
}

/// Waits until this worker records a request or response that [`busy_poll`] has not counted yet.
async fn next_event() {
    poll_fn(|cx| {
        if EVENTS.get() > 0 {
            return Poll::Ready(());
        }
        POLLER_WAKER.set(Some(cx.waker().clone()));
        Poll::Pending
    })
    .await;
}
