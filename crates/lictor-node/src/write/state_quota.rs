//! The state quota: the leader rejects commands that would grow the state beyond a limit, so that the state
//! keeps fitting in memory.
//!
//! Only the leader's setting matters, and it is checked before a command is proposed. A committed command is
//! always applied, so servers with different settings do not diverge.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lictor_core::ProposeError;
use lictor_proto::Command;
use lictor_state::State;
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

/// The limit on [`State::size_bytes`] that this server enforces while it is the leader.
#[derive(Debug, Default)]
pub(crate) struct StateQuota {
    /// The quota, or 0 if there is none.
    limit_bytes: AtomicU64,
    /// The estimated growth of the commands that were admitted but are not applied yet.
    in_flight_bytes: AtomicU64,
    has_warned: AtomicBool,
    rejected: Counter,
}

/// The growth of an admitted command. It counts against the quota until this value is dropped.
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

impl StateQuota {
    pub(crate) fn set_limit(&self, limit_bytes: Option<u64>) {
        self.limit_bytes
            .store(limit_bytes.unwrap_or(0), Ordering::Relaxed);
    }

    /// Decides whether `command` may be proposed. The caller holds the reservation until the command has been
    /// applied.
    pub(crate) fn admit(
        &self,
        state: &State,
        command: &Command,
    ) -> Result<Option<Reservation<'_>>, ProposeError> {
        let limit = self.limit_bytes.load(Ordering::Relaxed);
        if limit == 0 {
            return Ok(None);
        }
        let size = state.size_bytes();
        self.warn_if_nearly_full(size, limit);
        if size + UNCHECKED_MARGIN_BYTES <= limit {
            return Ok(None);
        }
        let growth = state.growth(command);
        if growth.bytes == 0 {
            return Ok(None);
        }
        let in_flight = self.in_flight_bytes.fetch_add(growth.bytes, Ordering::Relaxed);
        let reservation = Reservation {
            in_flight_bytes: &self.in_flight_bytes,
            bytes: growth.bytes,
        };
        let allowed = if growth.may_use_reserve() {
            with_reserve(limit)
        } else {
            limit
        };
        if size + in_flight + growth.bytes <= allowed {
            return Ok(Some(reservation));
        }
        self.rejected.inc();
        Err(ProposeError::Storage(format!(
            "state quota exceeded: the state uses {size} of {limit} bytes and the request would add {}; \
             delete data, or add memory and raise limits.state_quota_bytes",
            growth.bytes
        )))
    }

    /// Returns the largest size that [`Self::admit_restore`] accepts.
    pub(crate) fn restore_max_bytes(&self) -> u64 {
        match self.limit_bytes.load(Ordering::Relaxed) {
            0 => u64::MAX,
            limit => with_reserve(limit),
        }
    }

    /// Decides whether a snapshot whose state has `size` bytes may be restored. The reserve counts, so that
    /// the snapshot of a full cluster can be restored to that cluster.
    pub(crate) fn admit_restore(&self, size: u64) -> Result<(), ProposeError> {
        let limit = self.limit_bytes.load(Ordering::Relaxed);
        if limit == 0 || size <= with_reserve(limit) {
            return Ok(());
        }
        self.rejected.inc();
        Err(ProposeError::Storage(format!(
            "state quota exceeded: the snapshot needs at least {size} bytes of memory and the quota is {limit} \
             bytes; add memory and raise limits.state_quota_bytes"
        )))
    }

    pub(crate) fn encode_metrics(&self, state: &State, encoder: &mut MetricsEncoder) {
        encoder.gauge(
            "lictor.state.size_bytes",
            "Estimated memory of the replicated state, which counts against the state quota.",
            state.size_bytes(),
        );
        encoder.gauge(
            "lictor.state.quota_bytes",
            "State quota that this server enforces as leader, or 0 if there is none.",
            self.limit_bytes.load(Ordering::Relaxed),
        );
        encoder.counter(
            "lictor.state.quota_rejections_total",
            "Total number of requests that this server, as leader, rejected because of the state quota.",
            self.rejected.get(),
        );
    }

    fn warn_if_nearly_full(&self, size: u64, limit: u64) {
        if self.has_warned.load(Ordering::Relaxed) {
            if size < percent_of(limit, WARN_RESET_PERCENT) {
                self.has_warned.store(false, Ordering::Relaxed);
            }
        } else if size >= percent_of(limit, WARN_PERCENT) && !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                size_bytes = size,
                quota_bytes = limit,
                "state is close to its quota, above which new data is rejected; delete data, or add memory and \
                 raise limits.state_quota_bytes"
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
    fn reserve_is_only_for_small_updates() {
        let state = state_with_one_key(100_000);
        let quota = quota(state.size_bytes());

        assert!(quota.admit(&state, &set("key", 101_000)).is_ok());
        assert!(quota.admit(&state, &set("key", 105_000)).is_err());
        assert!(quota.admit(&state, &set("new", 0)).is_err());
    }

    #[test]
    fn only_commands_without_growth_are_admitted_beyond_the_reserve() {
        let state = state_with_one_key(100_000);
        let quota = quota(state.size_bytes() / 2);

        assert!(quota.admit(&state, &set("key", 100_001)).is_err());
        assert!(quota.admit(&state, &set("key", 100_000)).is_ok());
        assert!(
            quota
                .admit(&state, &Command::KvDelete(KvDelete::default()))
                .is_ok()
        );
    }
}
