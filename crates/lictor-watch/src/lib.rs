//! # lictor-watch
//!
//! Wakes a blocking query exactly when a key, prefix or row that it watches changes. The registry stores no
//! data and performs no I/O.
//!
//! ```text
//! apply thread ──changes──> ordered tables ──few waiters───> woken inline
//!                           │ keys, in 32 shards
//!                           │ prefixes
//!                           └ non-KV rows  ──many waiters──> [bounded set of spans] ──> watch thread
//! ```
//!
//! A blocked query costs one slot, one table entry and its key, but no extra task, timer or thread. A change
//! to a key costs one lookup in the key table, plus one in the prefix table for each watched prefix of the
//! key. Queries on other keys add no work.
//!
//! A query must register *before* it reads. Otherwise it misses a change between the two steps.
//!
//! # Correctness
//!
//! A query registers (R) and then reads the published state (V). The apply thread publishes the new state (P)
//! and then searches the tables (S). R and S lock the same table, so one of them happens first.
//!
//! * R before S: S finds the waiter and signals it, or defers the whole span to the watch thread, which
//!   searches it later (`many_waiters_are_woken_by_the_watch_thread`). Only its owner can remove a waiter
//!   from a table.
//! * S before R: the lock orders P before V, so the read sees the change
//!   (`no_change_between_read_and_wait_is_lost`). The same holds for a waiter that is inserted behind the
//!   watch thread's cursor.
//!
//! A signal stays set until [`Waiter::changed`] consumes it, so the query need not be waiting yet
//! (`change_before_the_wait_completes_it_immediately`). Unconsumed signals coalesce, because the next read
//! sees all of their changes (`changes_before_the_waiter_runs_are_coalesced`).
//!
//! Lock order: the head starts, a table, then a slot. Wakers are never invoked or dropped under either lock, because that may
//! drop the task that owns a waiter, which locks the table.

mod head_start;
mod notifier_thread;
#[cfg(test)]
mod tests;
mod waiter_signal;
mod waiter_table;

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use lictor_state::{Dirty, WatchScope};
use parking_lot::Mutex;
use smallvec::SmallVec;

use self::head_start::HeadStarts;
use self::notifier_thread::Notifier;
use self::waiter_signal::Slot;
use self::waiter_table::{Registration, Span, WaiterTable, Wakers};

/// The data that a blocking query watches.
#[derive(Debug, Clone, Copy)]
pub enum Topic<'a> {
    /// A single KV key.
    Key(&'a [u8]),
    /// All KV keys that start with a prefix.
    Prefix(&'a [u8]),
    /// A non-KV record, such as a node or session, or all records of that kind if the key is empty.
    Row(WatchScope, &'a [u8]),
}

/// The registry has reached its limit of concurrent blocking queries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many blocking queries on this server")]
pub struct TooManyWaiters;

/// The blocking queries of this server. Owns the watch thread, which stops when the registry is dropped.
#[derive(Debug)]
pub struct Registry {
    shared: Arc<Shared>,
    notifier: Notifier,
}

/// The registration of one blocking query. Dropping it unregisters the query.
#[derive(Debug)]
pub struct Waiter {
    shared: Arc<Shared>,
    slot: Arc<Slot>,
    registrations: SmallVec<[(TableId, Registration); 1]>,
}

/// Maximum number of waiters that one call to [`Registry::wake`] wakes inline. The watch thread wakes the
/// rest, because each wake-up takes about a microsecond and would delay the next batch of writes.
const INLINE_WAITERS_MAX: usize = 16;
/// Number of separately locked tables for waiters on a single key. Exceeds the number of threads that
/// register waiters, to keep lock contention low.
const KEY_SHARDS: usize = 32;

const PREFIXES: TableId = TableId(0);
const ROWS: TableId = TableId(1);
const FIRST_KEY_SHARD: usize = 2;

/// Identifies one table of waiters: the table for prefixes, the table for non-KV records, or one shard of the
/// table for single keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TableId(usize);

impl TableId {
    /// Returns the shard for `key`. The choice does not affect correctness, so the hash uses a fixed seed.
    fn for_key(key: &[u8]) -> Self {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(key);
        #[expect(
            clippy::cast_possible_truncation,
            reason = "the low bits of the hash are enough to pick a shard"
        )]
        Self(FIRST_KEY_SHARD + hash as usize % KEY_SHARDS)
    }

    fn all() -> impl Iterator<Item = Self> {
        (0..FIRST_KEY_SHARD + KEY_SHARDS).map(Self)
    }

    fn key_shards() -> impl Iterator<Item = Self> {
        Self::all().skip(FIRST_KEY_SHARD)
    }
}

/// The state shared by the registry, its waiters and the watch thread.
#[derive(Debug)]
struct Shared {
    tables: Box<[Mutex<WaiterTable>]>,
    head_starts: Mutex<HeadStarts>,
    waiters: AtomicUsize,
    max_waiters: usize,
    woken: AtomicU64,
    registered: AtomicU64,
    rejected: AtomicU64,
}

impl Shared {
    fn table(&self, id: TableId) -> &Mutex<WaiterTable> {
        &self.tables[id.0]
    }

    /// Invokes the collected wakers. The caller must not hold a table or slot lock.
    fn wake_all(&self, wakers: Wakers) {
        self.woken.fetch_add(wakers.signalled(), Ordering::Relaxed);
        for waker in wakers {
            waker.wake();
        }
    }
}

impl Registry {
    /// Creates a registry for at most `max_waiters` blocking queries, and starts its watch thread.
    pub fn new(max_waiters: usize) -> io::Result<Self> {
        let mut registry = Self::without_thread(max_waiters);
        registry.notifier.start()?;
        Ok(registry)
    }

    /// Creates a registry that wakes all waiters on the calling thread, as a deterministic simulation requires.
    pub fn without_thread(max_waiters: usize) -> Self {
        let shared = Arc::new(Shared {
            tables: TableId::all().map(|_| Mutex::default()).collect(),
            head_starts: Mutex::default(),
            waiters: AtomicUsize::new(0),
            max_waiters,
            woken: AtomicU64::new(0),
            registered: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
        });
        let notifier = Notifier::new(Arc::clone(&shared));
        Self { shared, notifier }
    }

    /// Registers a waiter for changes to any of `topics`. Read the state after this call, and then wait.
    pub fn register(&self, topics: &[Topic<'_>]) -> Result<Waiter, TooManyWaiters> {
        let shared = &self.shared;
        let try_increment = |waiters| (waiters < shared.max_waiters).then_some(waiters + 1);
        shared
            .waiters
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, try_increment)
            .map_err(|_| {
                shared.rejected.fetch_add(1, Ordering::Relaxed);
                TooManyWaiters
            })?;
        let sequence = shared.registered.fetch_add(1, Ordering::Relaxed);
        let mut waiter = Waiter {
            shared: Arc::clone(shared),
            slot: Arc::new(Slot::new(sequence)),
            registrations: SmallVec::new(),
        };
        for topic in topics {
            match *topic {
                Topic::Key(key) => waiter.add_to_table(TableId::for_key(key), key),
                Topic::Prefix(prefix) => waiter.add_to_table(PREFIXES, prefix),
                Topic::Row(scope, key) => waiter.add_to_table(ROWS, &row_key(scope, key)),
            }
        }
        Ok(waiter)
    }

    /// Wakes the blocking queries that watch any of these changes. Call it only after the state that contains
    /// the changes is visible to readers.
    pub fn wake(&self, dirty: &[Dirty]) {
        let mut budget = INLINE_WAITERS_MAX;
        for change in dirty {
            match change {
                Dirty::Key(key) => {
                    self.notify_span(TableId::for_key(key), Span::Exact(key.clone()), &mut budget);
                    self.notify_prefixes(key, &mut budget);
                }
                Dirty::Tree(prefix) => {
                    for keys in TableId::key_shards() {
                        self.notify_span(keys, Span::Prefix(prefix.clone()), &mut budget);
                    }
                    self.notify_span(PREFIXES, Span::Prefix(prefix.clone()), &mut budget);
                    self.notify_prefixes(prefix, &mut budget);
                }
                Dirty::Row(scope, key) => {
                    let key = Bytes::copy_from_slice(&row_key(*scope, key));
                    self.notify_span(ROWS, Span::Exact(key), &mut budget);
                }
                Dirty::All => {
                    for table in TableId::all() {
                        self.notify_span(table, Span::Prefix(Bytes::new()), &mut budget);
                    }
                }
            }
        }
    }

    /// Lets only the oldest blocking query on a lock respond at once to its release, so that the clients do not all race for
    /// the lock.
    ///
    /// The lock is `waiter`'s first topic, and was released at `index`. Returns `None` if the waiter may respond now. Otherwise
    /// returns a time less than 5 ms after `now`. The waiter should wait for the next change until then, and is woken at that
    /// time.
    pub fn yield_to_oldest(&self, waiter: &Waiter, index: u64, now: Instant) -> Option<Instant> {
        let (id, registration) = waiter
            .registrations
            .first()
            .filter(|_| self.notifier.has_thread())?;
        let oldest = || self.shared.table(*id).lock().oldest(registration);
        let release = (&registration.key, index);
        let (until, needs_timer) =
            (self.shared.head_starts.lock()).join(release, waiter.slot.sequence, now, oldest)?;
        if needs_timer {
            self.notifier
                .enqueue_at(until, *id, Span::Exact(Bytes::copy_from_slice(&registration.key)));
        }
        Some(until)
    }

    /// Returns the number of currently registered waiters.
    pub fn waiters(&self) -> usize {
        self.shared.waiters.load(Ordering::Relaxed)
    }

    /// Returns the maximum number of waiters.
    pub fn limit(&self) -> usize {
        self.shared.max_waiters
    }

    /// Returns the total number of successful registrations.
    pub fn registered_total(&self) -> u64 {
        self.shared.registered.load(Ordering::Relaxed)
    }

    /// Returns the total number of registrations rejected because the registry was full.
    pub fn rejected_total(&self) -> u64 {
        self.shared.rejected.load(Ordering::Relaxed)
    }

    /// Returns the total number of times a waiter was signalled.
    pub fn woken_total(&self) -> u64 {
        self.shared.woken.load(Ordering::Relaxed)
    }

    /// Wakes the waiters on the key or key range `span` on the calling thread if their number fits in
    /// `budget`. Otherwise leaves them to the watch thread.
    fn notify_span(&self, id: TableId, span: Span, budget: &mut usize) {
        let mut table = self.shared.table(id).lock();
        let waiters = table.count(&span, *budget + 1);
        if waiters == 0 {
            return;
        }
        if waiters <= *budget {
            *budget -= waiters;
            let wakers = table.signal_all(&span);
            drop(table);
            self.shared.wake_all(wakers);
        } else {
            drop(table);
            self.notifier.enqueue(id, span);
        }
    }

    /// Notifies the waiters of every watched prefix of `key`.
    fn notify_prefixes(&self, key: &Bytes, budget: &mut usize) {
        let lengths = self.shared.table(PREFIXES).lock().ancestors(key);
        for len in lengths {
            self.notify_span(PREFIXES, Span::Exact(key.slice(..len)), budget);
        }
    }
}

/// Returns the key under which waiters on a non-KV record are stored: a tag byte for the kind of record,
/// followed by `key`.
fn row_key(scope: WatchScope, key: &[u8]) -> SmallVec<[u8; 64]> {
    let mut tagged = SmallVec::with_capacity(1 + key.len());
    tagged.push(scope as u8);
    tagged.extend_from_slice(key);
    tagged
}

impl Waiter {
    /// Waits until any watched key, prefix or record has changed since registration, or since this method
    /// last completed.
    ///
    /// Cancel safe: only the poll that returns `Ready` consumes the change.
    pub async fn changed(&mut self) {
        std::future::poll_fn(|cx| self.poll_changed(cx)).await;
    }

    /// Polls for a change, like [`Self::changed`], for use in a hand-written future.
    pub fn poll_changed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.slot.poll(cx)
    }

    fn add_to_table(&mut self, id: TableId, key: &[u8]) {
        let registration = self.shared.table(id).lock().insert(key, Arc::clone(&self.slot));
        self.registrations.push((id, registration));
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        for (id, registration) in &self.registrations {
            self.shared.table(*id).lock().remove(registration);
        }
        self.shared.waiters.fetch_sub(1, Ordering::Relaxed);
    }
}
