//! Child processes that are killed when the benchmark receives SIGINT or SIGTERM.
//!
//! The signal thread only kills the processes. The running measurement then fails, so the main thread removes
//! the data directories and prints the partial report as it does after any other error.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Server, ServerOptions};
use tokio::signal::unix::{SignalKind, signal};

/// Time that the main thread has to finish after a signal. It can be in a loop that retries failed requests.
const EXIT_DEADLINE: Duration = Duration::from_secs(30);

/// One lock covers both fields, so that no process can start after the others were killed.
struct Registry {
    children: Vec<Weak<Mutex<Server>>>,
    is_interrupted: bool,
}

static REGISTRY: Mutex<Registry> = Mutex::new(Registry {
    children: Vec::new(),
    is_interrupted: false,
});

/// A process of the test harness that the signal thread can kill.
pub(crate) struct ChildProcess(Arc<Mutex<Server>>);

impl ChildProcess {
    /// Starts the process. Fails if the benchmark was interrupted.
    pub(crate) fn spawn(options: ServerOptions) -> Result<Self> {
        let mut registry = lock(&REGISTRY);
        ensure!(!registry.is_interrupted, "the benchmark was interrupted");
        let child = Arc::new(Mutex::new(Server::launch(options)?));
        registry.children.retain(|child| child.strong_count() > 0);
        registry.children.push(Arc::downgrade(&child));
        Ok(Self(child))
    }

    /// Returns the process. The signal thread cannot kill it while the guard exists.
    pub(crate) fn get(&self) -> MutexGuard<'_, Server> {
        lock(&self.0)
    }
}

/// Returns whether the benchmark has received SIGINT or SIGTERM.
pub(crate) fn is_interrupted() -> bool {
    lock(&REGISTRY).is_interrupted
}

/// Starts the thread that kills all child processes on SIGINT or SIGTERM.
pub(crate) fn kill_all_on_signal() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let listen = |kind| {
        let _context = runtime.enter();
        signal(kind).context("failed to install a signal handler")
    };
    let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
        });
        kill_all();
        std::thread::sleep(EXIT_DEADLINE);
        std::process::exit(1);
    });
    Ok(())
}

fn kill_all() {
    let mut registry = lock(&REGISTRY);
    registry.is_interrupted = true;
    for child in registry.children.iter().filter_map(Weak::upgrade) {
        // A failure must not keep the other processes alive.
        let _ = lock(&child).kill();
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
