//! The quotas: the leader rejects commands that would grow the state beyond a limit. The *state quota* keeps the
//! state within memory, and the optional *value quota* limits the large values on disk. A server without a value
//! store keeps those in memory, so they count against its state quota.
//!
//! Only the leader's setting matters, and it is checked before a command is proposed. A committed command is
//! always applied, so servers with different settings do not diverge.

use std::cell::LazyCell;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lictor_core::ProposeError;
use lictor_proto::Command;
use lictor_state::{Growth, State};
use lictor_telemetry::{Counter, MetricsEncoder};

/// The reserve above the quota, in percent of the quota. It keeps existing locks and health checks working.
const RESERVE_PERCENT: u64 = 10;
/// The leader logs a warning when the state reaches this percentage of the quota.
const WARN_PERCENT: u64 = 80;
/// The warning is repeated only after the state has fallen below this percentage.
const WARN_RESET_PERCENT: u64 = 70;
/// Growth is not estimated while the state is at least this far below the quota. The value exceeds the total
/// size of the proposals that can be in flight.
const UNCHECKED_MARGIN_BYTES: u64 = 64 << 20;

/// The limits on the size of the state that this server enforces while it is the leader.
#[derive(Debug)]
pub struct StateQuota {
    memory: Limit,
    values: Limit,
    has_value_store: AtomicBool,
    rejected: Counter,
}

/// The quota of one resource.
#[derive(Debug)]
struct Limit {
    /// The quota, or 0 if there is none.
    quota_bytes: AtomicU64,
    /// The estimated growth of the commands that were admitted but are not applied yet.
    in_flight_bytes: AtomicU64,
    has_warned: AtomicBool,
    terms: &'static Terms,
}

/// Selects the part of a command's growth that counts against one quota.
type GrowthPart = fn(Growth) -> u64;

/// The words with which messages describe a quota.
#[derive(Debug)]
struct Terms {
    quota: &'static str,
    subject: &'static str,
    resource: &'static str,
    remedy: &'static str,
}

const MEMORY: Terms = Terms {
    quota: "state quota",
    subject: "state",
    resource: "memory",
    remedy: "add memory and raise limits.state_quota_bytes",
};
const VALUES: Terms = Terms {
    quota: "value quota",
    subject: "value store",
    resource: "disk space for its values",
    remedy: "add disk space and raise limits.value_quota_bytes",
};

/// The growth of an admitted command. It counts against a quota until this value is dropped.
#[derive(Debug)]
pub(crate) struct Reservation<'a> {
    in_flight_bytes: &'a AtomicU64,
    bytes: u64,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.in_flight_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Default for StateQuota {
    fn default() -> Self {
        Self {
            memory: Limit::new(&MEMORY),
            values: Limit::new(&VALUES),
            has_value_store: AtomicBool::new(false),
            rejected: Counter::default(),
        }
    }
}

impl StateQuota {
    /// Sets the limit on the state's memory. `None` means no limit.
    pub fn set_limit(&self, limit_bytes: Option<u64>) {
        self.memory.set(limit_bytes);
    }

    /// Sets the limit on the total length of the values on disk. `None` means no limit.
    pub fn set_value_limit(&self, limit_bytes: Option<u64>) {
        self.values.set(limit_bytes);
    }

    /// Records that this server keeps large values on disk.
    pub(crate) fn set_has_value_store(&self) {
        self.has_value_store.store(true, Ordering::Relaxed);
    }

    /// Decides whether `command` may be proposed. The caller holds the reservations until the command has been
    /// applied.
    pub(crate) fn admit(
        &self,
        state: &State,
        command: &Command,
    ) -> Result<[Option<Reservation<'_>>; 2], ProposeError> {
        let growth = LazyCell::new(|| state.growth(command));
        let (in_memory, on_disk): (GrowthPart, GrowthPart) = if self.has_value_store.load(Ordering::Relaxed) {
            (|growth| growth.memory_bytes, |growth| growth.large_value_bytes)
        } else {
            (|growth| growth.bytes, |_| 0)
        };
        let memory = self
            .memory
            .admit(|| self.memory_bytes(state), || *growth, in_memory);
        let reservations = memory.and_then(|memory| {
            let values = self
                .values
                .admit(|| self.disk_bytes(state), || *growth, on_disk)?;
            Ok([memory, values])
        });
        reservations.inspect_err(|_| self.rejected.inc())
    }

    /// Returns the most memory that the state of a restore may need.
    pub(crate) fn restore_max_bytes(&self) -> u64 {
        match self.memory.get() {
            0 => u64::MAX,
            limit => with_reserve(limit),
        }
    }

    /// Decides whether a snapshot with this state may be restored. The reserve counts, so that the snapshot of a
    /// full cluster can be restored to that cluster.
    pub(crate) fn admit_restore(&self, state: &State) -> Result<(), ProposeError> {
        self.admit_restore_memory(self.memory_bytes(state))?;
        let admitted = self.values.admit_restore(self.disk_bytes(state));
        admitted.inspect_err(|_| self.rejected.inc())
    }

    /// Checks only the state quota, for a snapshot that needs at least `bytes` of memory.
    pub(crate) fn admit_restore_memory(&self, bytes: u64) -> Result<(), ProposeError> {
        self.memory
            .admit_restore(bytes)
            .inspect_err(|_| self.rejected.inc())
    }

    pub(crate) fn encode_metrics(&self, state: &State, encoder: &mut MetricsEncoder) {
        encoder.gauge(
            "lictor.state.size_bytes",
            "Estimated memory of the replicated state, which counts against the state quota.",
            self.memory_bytes(state),
        );
        encoder.gauge(
            "lictor.state.quota_bytes",
            "State quota that this server enforces as leader, or 0 if there is none.",
            self.memory.get(),
        );
        encoder.gauge(
            "lictor.state.value_bytes",
            "Total length of the large values that are kept on disk, which counts against the value quota.",
            self.disk_bytes(state),
        );
        encoder.gauge(
            "lictor.state.value_quota_bytes",
            "Value quota that this server enforces as leader, or 0 if there is none.",
            self.values.get(),
        );
        encoder.counter(
            "lictor.state.quota_rejections_total",
            "Total number of requests that this server, as leader, rejected because of the state quota or the value quota.",
            self.rejected.get(),
        );
    }

    fn memory_bytes(&self, state: &State) -> u64 {
        state.total_bytes() - self.disk_bytes(state)
    }

    fn disk_bytes(&self, state: &State) -> u64 {
        if self.has_value_store.load(Ordering::Relaxed) {
            state.large_value_bytes()
        } else {
            0
        }
    }
}

impl Limit {
    fn new(terms: &'static Terms) -> Self {
        Self {
            quota_bytes: AtomicU64::new(0),
            in_flight_bytes: AtomicU64::new(0),
            has_warned: AtomicBool::new(false),
            terms,
        }
    }

    fn get(&self) -> u64 {
        self.quota_bytes.load(Ordering::Relaxed)
    }

    fn set(&self, limit_bytes: Option<u64>) {
        self.quota_bytes
            .store(limit_bytes.unwrap_or(0), Ordering::Relaxed);
    }

    /// Checks a command against this quota. `size` returns the bytes in use, and `growth` returns the command's
    /// growth. Each is called only if needed.
    fn admit(
        &self,
        size: impl FnOnce() -> u64,
        growth: impl FnOnce() -> Growth,
        part: GrowthPart,
    ) -> Result<Option<Reservation<'_>>, ProposeError> {
        let limit = self.get();
        if limit == 0 {
            return Ok(None);
        }
        let size = size();
        self.warn_if_nearly_full(size, limit);
        if size + UNCHECKED_MARGIN_BYTES <= limit {
            return Ok(None);
        }
        let growth = growth();
        let bytes = part(growth);
        if bytes == 0 {
            return Ok(None);
        }
        let in_flight = self.in_flight_bytes.fetch_add(bytes, Ordering::Relaxed);
        let reservation = Reservation {
            in_flight_bytes: &self.in_flight_bytes,
            bytes,
        };
        let allowed = if growth.may_use_reserve() {
            with_reserve(limit)
        } else {
            limit
        };
        if size + in_flight + bytes <= allowed {
            return Ok(Some(reservation));
        }
        let Terms {
            quota,
            subject,
            remedy,
            ..
        } = self.terms;
        Err(ProposeError::Storage(format!(
            "{quota} exceeded: the {subject} uses {size} of {limit} bytes and the request would add {bytes}; \
             delete data, or {remedy}"
        )))
    }

    fn admit_restore(&self, size: u64) -> Result<(), ProposeError> {
        let limit = self.get();
        if limit == 0 || size <= with_reserve(limit) {
            return Ok(());
        }
        let Terms {
            quota,
            resource,
            remedy,
            ..
        } = self.terms;
        Err(ProposeError::Storage(format!(
            "{quota} exceeded: the snapshot needs at least {size} bytes of {resource} and the quota is {limit} \
             bytes; {remedy}"
        )))
    }

    fn warn_if_nearly_full(&self, size: u64, limit: u64) {
        if self.has_warned.load(Ordering::Relaxed) {
            if size < percent_of(limit, WARN_RESET_PERCENT) {
                self.has_warned.store(false, Ordering::Relaxed);
            }
        } else if size >= percent_of(limit, WARN_PERCENT) && !self.has_warned.swap(true, Ordering::Relaxed) {
            let Terms { subject, remedy, .. } = self.terms;
            tracing::warn!(
                size_bytes = size,
                quota_bytes = limit,
                "{subject} is close to its quota, above which new data is rejected; delete data, or {remedy}"
            );
        }
    }
}

fn percent_of(bytes: u64, percent: u64) -> u64 {
    bytes / 100 * percent
}

fn with_reserve(limit: u64) -> u64 {
    limit.saturating_add(percent_of(limit, RESERVE_PERCENT))
}

#[cfg(test)]
mod tests {
    use lictor_proto::v1::{KvDelete, KvSet};
    use lictor_proto::{LogIndex, Term};
    use lictor_state::Effects;

    use super::*;

    fn set(key: &str, len: usize) -> Command {
        Command::KvSet(KvSet {
            key: key.to_owned().into(),
            value: vec![0; len].into(),
            ..KvSet::default()
        })
    }

    fn quota(limit_bytes: u64) -> StateQuota {
        let quota = StateQuota::default();
        quota.set_limit(Some(limit_bytes));
        quota
    }

    fn state_with_one_key(len: usize) -> State {
        let mut state = State::default();
        state.apply(LogIndex(1), Term(1), &set("key", len), &mut Effects::default());
        state
    }

    #[test]
    fn commands_in_flight_count_against_the_quota() {
        let (quota, state) = (quota(100_000), State::default());

        let first = quota.admit(&state, &set("a", 60_000)).unwrap();
        assert!(quota.admit(&state, &set("b", 60_000)).is_err());

        drop(first);
        assert!(quota.admit(&state, &set("b", 60_000)).is_ok());
    }

    #[test]
    fn large_values_count_as_memory_only_without_a_value_store() {
        let (quota, state) = (quota(10_000), state_with_one_key(100_000));
        quota.set_value_limit(Some(1_000_000));
        assert!(quota.admit(&state, &set("new", 5000)).is_err());
        assert!(quota.admit_restore(&state).is_err());

        quota.set_has_value_store();

        assert!(quota.admit(&state, &set("new", 500_000)).is_ok());
        assert!(quota.admit_restore(&state).is_ok());
    }

    #[test]
    fn value_quota_limits_only_large_values() {
        let (quota, state) = (StateQuota::default(), state_with_one_key(100_000));
        quota.set_has_value_store();
        quota.set_value_limit(Some(110_000));

        let first = quota.admit(&state, &set("a", 6000)).unwrap();
        let error = quota.admit(&state, &set("b", 6000)).unwrap_err().to_string();
        drop(first);

        assert!(error.starts_with("value quota exceeded"), "{error}");
        assert!(quota.admit(&state, &set("b", 6000)).is_ok());
        quota.set_value_limit(Some(50_000));
        assert!(quota.admit(&state, &set("small", 4000)).is_ok());
        assert!(quota.admit(&state, &set("key", 100_000)).is_ok());
        assert!(quota.admit(&state, &set("key", 100_001)).is_err());
        assert!(quota.admit_restore(&state).is_err());
    }

    #[test]
    fn value_that_moves_between_memory_and_disk_counts_in_full() {
        let (small, large) = (state_with_one_key(4000), state_with_one_key(5000));
        let quota = quota(2000);
        quota.set_has_value_store();
        quota.set_value_limit(Some(2000));

        assert!(quota.admit(&large, &set("key", 4000)).is_err());
        assert!(quota.admit(&large, &set("key", 0)).is_ok());
        assert!(quota.admit(&small, &set("key", 4100)).is_err());
    }

    #[test]
    fn reserve_is_only_for_small_updates() {
        let state = state_with_one_key(100_000);
        let quota = quota(state.total_bytes());

        assert!(quota.admit(&state, &set("key", 101_000)).is_ok());
        assert!(quota.admit(&state, &set("key", 105_000)).is_err());
        assert!(quota.admit(&state, &set("new", 0)).is_err());
    }

    #[test]
    fn only_commands_without_growth_are_admitted_beyond_the_reserve() {
        let state = state_with_one_key(100_000);
        let quota = quota(state.total_bytes() / 2);

        assert!(quota.admit(&state, &set("key", 100_001)).is_err());
        assert!(quota.admit(&state, &set("key", 100_000)).is_ok());
        assert!(
            quota
                .admit(&state, &Command::KvDelete(KvDelete::default()))
                .is_ok()
        );
    }
}
