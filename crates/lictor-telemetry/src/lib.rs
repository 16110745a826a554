//! Counters, histograms, their export formats, and traces of slow requests. The crate does no I/O.
//!
//! Recording a value costs one or two relaxed atomic additions, with no locking, allocation or formatting.
//! Formatting happens only on export, when the caller adds each [`MetricFamily`] to a [`MetricsEncoder`]:
//!
//! ```
//! use lictor_telemetry::{Counter, MetricsEncoder};
//!
//! let proposals = Counter::default();
//! proposals.add(3);
//!
//! let mut encoder = MetricsEncoder::default();
//! encoder.counter("consul.raft.apply", "Total number of proposed commands.", proposals.get());
//! assert!(encoder.prometheus().ends_with("consul_raft_apply 3\n"));
//! ```

mod encoder;
mod histogram;
mod log_limiter;
pub mod request_trace;

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

pub use encoder::{HostnameUse, MetricFamily, MetricKind, MetricsEncoder, StatsdDialect};
pub use histogram::{DurationHistogram, HistogramSnapshot, SizeHistogram};
pub use log_limiter::{LogLimiter, SubjectLogLimiter};
pub use request_trace::RequestTrace;

/// A monotonically increasing counter.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Creates a counter with the value 0.
    pub const fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    /// Increments the counter by `amount`.
    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    /// Increments the counter by 1.
    pub fn inc(&self) {
        self.add(1);
    }

    /// Returns the current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Returns this thread's index among `shards` copies of a counter. Sharding keeps threads that update the
/// same metric from contending for one cache line.
pub fn shard(shards: usize) -> usize {
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static NUMBER: Cell<usize> = const { Cell::new(usize::MAX) };
    }
    let mut number = NUMBER.get();
    if number == usize::MAX {
        number = THREADS.fetch_add(1, Ordering::Relaxed);
        NUMBER.set(number);
    }
    number % shards
}
