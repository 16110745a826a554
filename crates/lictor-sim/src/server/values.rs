//! The value store of a simulated machine. It injects read faults and corruption, and checks each read as it happens.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_proto::settings::ScrubSettings;
use lictor_raft::SplitMix;
use lictor_state::{
    CachePolicy, KvRow, LARGE_VALUE_MIN_BYTES, MemValueStore, ScrubCursor, ValueError, ValueLoader,
    ValueStore, ValueStub,
};
use parking_lot::Mutex;

use super::{RunStats, SimContext, SimServer};
use crate::invariants::{
    CheckResult, InvariantViolation, check_value_read, check_values_at_rest, check_values_durable,
};

/// The longest delay of a slow read, in microseconds. It outlasts the interval between checkpoint flushes, but not the
/// client's timeout.
const READ_DELAY_MAX: u64 = 1_900_000;

/// A scrub takes about a second, so that faults interrupt it, and most corrupt values wait for it or for a client.
pub(super) const SCRUB: ScrubSettings = ScrubSettings {
    bytes_per_second: 1024,
    interval: Duration::from_secs(5),
};

/// The fault that currently affects the reads of a value store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ReadFault {
    #[default]
    None,
    /// One request in eight waits for the disk.
    Slow,
    /// One read in four fails, so that lists and snapshots usually fail after some of their values.
    Failing,
}

/// The parties that may read values. Any other read, such as one by apply or for a lock or an expiry, is a violation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reader {
    Client,
    Snapshot,
    /// The scrubber, or a server that requests a value.
    Repair,
    /// The simulator itself, which is exempt from faults.
    Checker,
}

/// The value store of one process.
#[derive(Debug)]
pub(super) struct SimValueStore {
    values: MemValueStore,
    value_min_bytes: usize,
    has_values_on_disk: bool,
    state: Mutex<StoreState>,
}

#[derive(Debug)]
struct StoreState {
    random: SplitMix,
    fault: ReadFault,
    reader: Option<Reader>,
    /// The events and the first violation since the last [`SimValueStore::report`].
    stats: Option<RunStats>,
    violation: Option<InvariantViolation>,
}

impl Default for SimValueStore {
    fn default() -> Self {
        Self::new(MemValueStore::new(LARGE_VALUE_MIN_BYTES))
    }
}

impl SimValueStore {
    fn new(values: MemValueStore) -> Self {
        Self {
            values,
            value_min_bytes: LARGE_VALUE_MIN_BYTES,
            has_values_on_disk: false,
            state: Mutex::new(StoreState {
                random: SplitMix(0),
                fault: ReadFault::None,
                reader: None,
                stats: None,
                violation: None,
            }),
        }
    }

    /// Returns an independent copy of the flushed values.
    pub(super) fn image(&self) -> Self {
        Self::new(self.values.after_crash())
    }

    /// Returns the store of the next process. Each process has its own threshold, as if the operator changed it.
    /// On a finite disk it stays the same, because values stay in memory if a lower one finds the disk full.
    pub(super) fn reopen(&self, is_disk_finite: bool, context: &mut SimContext<'_>) -> Self {
        let mut store = self.image();
        if context.has_values_on_disk {
            store.has_values_on_disk = true;
            store.value_min_bytes = match context.random.below(16) {
                _ if is_disk_finite => 1,
                0 => LARGE_VALUE_MIN_BYTES,
                // The clients' values have about 2 to 6 bytes.
                1 => 5,
                _ => 1,
            };
        }
        store
    }

    /// Ends the process. The unflushed changes are lost, unless RocksDB has just flushed them by itself.
    pub(super) fn crash(&self, random: &mut SplitMix, stats: &mut RunStats) {
        if self.has_values_on_disk && random.below(3) == 0 {
            self.record(
                self.flush()
                    .map_err(|error| InvariantViolation(error.to_string())),
            );
        }
        let lost = self
            .values
            .ids()
            .into_iter()
            .filter(|id| !self.values.is_durable(*id));
        stats.values_lost += lost.count() as u64;
    }

    /// Deletes all values except those with the IDs `referenced`.
    pub(super) fn retain(&self, referenced: &BTreeSet<u64>) {
        let unused = self
            .values
            .ids()
            .into_iter()
            .filter(|id| !referenced.contains(id));
        let stub = |id| ValueStub {
            id,
            len_bytes: 0,
            sha256: [0; 32],
        };
        let deleted = self.delete(&unused.map(stub).collect::<Vec<_>>());
        self.record(deleted.map_err(|error| InvariantViolation(error.to_string())));
    }

    pub(super) fn as_store(self: &Arc<Self>) -> Arc<dyn ValueStore> {
        Arc::<Self>::clone(self)
    }

    /// Returns a loader that writes the values of a snapshot to this store.
    pub(super) fn loader(self: &Arc<Self>) -> ValueLoader {
        ValueLoader::writing_to(self.as_store())
    }

    pub(super) fn size_bytes(&self) -> u64 {
        self.values.size_bytes()
    }

    /// Runs `work`, and attributes its reads to `reader`.
    pub(super) fn read_as<T>(&self, reader: Reader, work: impl FnOnce() -> T) -> T {
        self.state.lock().reader = Some(reader);
        let result = work();
        self.state.lock().reader = None;
        result
    }

    /// Runs `task`, and attributes its reads to `reader`.
    pub(super) async fn read_during<T>(&self, reader: Reader, task: impl Future<Output = T>) -> T {
        let mut task = pin!(task);
        poll_fn(|context| self.read_as(reader, || task.as_mut().poll(context))).await
    }

    /// Like [`Self::read_during`], as a task of its own.
    pub(super) fn polled_as<T: 'static>(
        self: &Arc<Self>,
        reader: Reader,
        task: BoxFuture<'static, T>,
    ) -> BoxFuture<'static, T> {
        let store = Arc::clone(self);
        Box::pin(async move { store.read_during(reader, task).await })
    }

    /// Returns the time for which the next request waits for its values, if it is slow.
    pub(super) fn next_delay(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        let is_slow = state.fault == ReadFault::Slow && state.random.below(8) == 0;
        is_slow.then(|| Duration::from_micros(state.random.below(READ_DELAY_MAX)))
    }

    pub(super) fn count(&self, update: impl FnOnce(&mut RunStats)) {
        update(self.state.lock().stats.get_or_insert_default());
    }

    /// Counts where the values are that a client is about to read. Only the keys of the KV store count.
    pub(super) fn count_reads(&self, rows: &[KvRow]) {
        let is_counted =
            |row: &&KvRow| self.has_values_on_disk && !row.value().is_empty() && row.create_index() > 0;
        for row in rows.iter().filter(is_counted) {
            match row.large_value().and_then(lictor_state::LargeValue::stub) {
                Some(_) => self.count(|stats| stats.stored_value_reads += 1),
                None => self.count(|stats| stats.memory_value_reads += 1),
            }
        }
    }

    /// Checks that the values with the IDs `referenced` would survive a crash.
    pub(super) fn check_durable(&self, referenced: impl Iterator<Item = u64>) {
        self.record(check_values_durable(&self.values, referenced));
    }

    /// Adds the events since the last call to `stats`, and returns the first violation among them.
    pub(super) fn report(&self, server: u64, stats: &mut RunStats) -> CheckResult {
        let mut state = self.state.lock();
        if let Some(recent) = state.stats.take() {
            stats.add(&recent);
        }
        state
            .violation
            .take()
            .map_or(Ok(()), |violation| Err(on_server(server, &violation)))
    }

    fn record(&self, result: CheckResult) {
        if let Err(violation) = result {
            self.state.lock().violation.get_or_insert(violation);
        }
    }

    /// Returns the current reader, and records a violation if there is none.
    fn reader(&self, stub: &ValueStub) -> Option<Reader> {
        let reader = self.state.lock().reader;
        self.record(reader.map(drop).ok_or_else(|| {
            InvariantViolation(format!(
                "value {} was read, but not for a client, a snapshot or a repair",
                stub.id
            ))
        }));
        reader
    }

    fn next_read_fails(&self) -> bool {
        let mut state = self.state.lock();
        state.fault == ReadFault::Failing && state.random.below(4) == 0
    }
}

impl ValueStore for SimValueStore {
    fn value_min_bytes(&self) -> usize {
        self.value_min_bytes
    }

    fn put(&self, value: &[u8], sha256: &[u8; 32]) -> Result<u64, ValueError> {
        self.values.put(value, sha256)
    }

    fn repair(&self, stub: &ValueStub, value: &[u8]) -> Result<bool, ValueError> {
        self.record(check_value_read(stub, self.values.written(stub.id).as_deref()));
        self.record(check_value_read(stub, Some(value)));
        let was_corrupt = self.values.is_corrupt(stub.id);
        self.count(|stats| stats.value_repairs += u64::from(was_corrupt));
        self.values.repair(stub, value)
    }

    fn get_cached(&self, stub: &ValueStub) -> Option<Bytes> {
        self.reader(stub);
        None
    }

    fn get(&self, stub: &ValueStub, cache: CachePolicy) -> Result<Bytes, ValueError> {
        let written = self.values.written(stub.id);
        self.record(check_value_read(stub, written.as_deref()));
        match self.reader(stub) {
            Some(Reader::Checker) => return written.map_or_else(|| self.values.get(stub, cache), Ok),
            Some(Reader::Repair) if self.next_read_fails() => {}
            Some(Reader::Client) if self.next_read_fails() => {
                self.count(|stats| stats.failed_value_reads += 1);
            }
            Some(Reader::Snapshot) if self.next_read_fails() => {
                self.count(|stats| stats.failed_snapshots += 1);
            }
            _ => return self.values.get(stub, cache),
        }
        Err(ValueError::Read("injected fault".to_owned()))
    }

    fn release(&self, stub: ValueStub) {
        self.values.release(stub);
    }

    fn take_released(&self) -> Vec<ValueStub> {
        self.values.take_released()
    }

    fn delete(&self, stubs: &[ValueStub]) -> Result<(), ValueError> {
        self.values.delete(stubs)
    }

    fn flush(&self) -> Result<(), ValueError> {
        self.values.flush()
    }
}

impl SimServer {
    /// Sets the fault of the value store's reads until the process ends. `random` decides which reads it affects.
    pub(crate) fn set_read_fault(&self, fault: ReadFault, random: SplitMix) {
        let mut state = self.checkpoint.values.state.lock();
        (state.fault, state.random) = (fault, random);
    }

    pub(crate) fn end_read_fault(&self) {
        self.checkpoint.values.state.lock().fault = ReadFault::None;
    }

    /// Returns the current and retained rows whose values are on disk, and would be intact after a crash.
    pub(crate) fn rows_with_intact_values(&self) -> Vec<KvRow> {
        let (state, store) = (self.state().unwrap_or_default(), &self.checkpoint.values.values);
        let (mut rows, mut cursor) = (Vec::new(), Some(ScrubCursor::default()));
        while let Some(batch) = cursor.map(|cursor| state.scrub_batch(&cursor, u64::MAX)) {
            rows.extend(batch.rows);
            cursor = batch.next;
        }
        rows.retain(|row| stored_id(row).is_some_and(|id| store.is_durable(id) && !store.is_corrupt(id)));
        rows
    }

    /// Corrupts the stored value of one of this server's rows.
    pub(crate) fn corrupt_value(&self, row: &KvRow) {
        stored_id(row).inspect(|id| self.checkpoint.values.values.corrupt(*id));
    }

    /// Checks that the value store holds exactly the large values of the published state.
    pub(crate) fn check_values_at_rest(&self) -> CheckResult {
        let state = self.state().unwrap_or_default();
        check_values_at_rest(&self.checkpoint.values.values, &state)
            .map_err(|violation| on_server(self.id, &violation))
    }
}

fn stored_id(row: &KvRow) -> Option<u64> {
    Some(row.large_value()?.stub()?.id)
}

fn on_server(id: u64, violation: &InvariantViolation) -> InvariantViolation {
    InvariantViolation(format!("on server {id}, {}", violation.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_outside_a_request_or_a_snapshot_is_a_violation() {
        let store = Arc::new(SimValueStore::default());
        let value = store.loader().load(&[0; LARGE_VALUE_MIN_BYTES]).unwrap().unwrap();
        let read = || {
            lictor_state::Value::Large(&value)
                .read(CachePolicy::Fill)
                .map(drop)
        };

        store.read_as(Reader::Client, read).unwrap();
        assert_eq!(store.report(1, &mut RunStats::default()), Ok(()));

        read().unwrap();
        assert!(store.report(1, &mut RunStats::default()).is_err());
    }
}
