//! The cluster clock: a replicated count of elapsed milliseconds, by which timers survive restarts.
//!
//! The leader advances the clock with a `ClockTick` about once a second while keys have TTLs or lock-delays, and more rarely
//! while nodes have failed. Each such row records the clock's reading at its start. A server that loads the state derives the
//! row's age from the two readings. No wall clock is involved, and an age never exceeds the true age.

use std::sync::Arc;

use lictor_proto::v1::{CheckRow, KvTtlRow, LockDelayRow};

use crate::schema::CHECKS_OF_FAILED_NODES;
use crate::{State, TableRow};

/// The maximum error of a timer's recorded start. The cluster clock advances only with ticks, so a timer that starts between
/// two ticks records the earlier value. [`age_ms`] subtracts this error, so that no timer expires early.
pub(crate) const START_ERROR_MAX_MS: u64 = 1500;

/// The maximum by which a server assumes the cluster clock to be ahead of the last tick that it has applied. A tick is applied
/// some time after it was measured. Without this allowance, the clock would fall behind by that time with every tick.
pub const CLOCK_LEAD_MAX_MS: u64 = 250;

/// Returns a lower bound of the time since a row recorded `started_ms`, when the cluster clock reads `clock_ms`.
pub fn age_ms(clock_ms: u64, started_ms: u64) -> u64 {
    clock_ms
        .saturating_sub(started_ms)
        .saturating_sub(START_ERROR_MAX_MS + CLOCK_LEAD_MAX_MS)
}

impl State {
    /// Returns the reading of the cluster clock in milliseconds. It is 0 before the first tick, and after a restore.
    pub fn clock_ms(&self) -> u64 {
        self.clock_ms
    }

    /// Rewrites the recorded start times: those of key TTLs and lock-delays with `of_key`, and those of node failures with
    /// `of_node`. Returns the rows that have changed.
    pub(crate) fn move_starts(
        &mut self,
        of_key: impl Fn(u64) -> u64,
        of_node: impl Fn(u64) -> u64,
    ) -> Vec<TableRow> {
        let ttls = self.kv.ttls.iter().filter_map(|row| {
            let started_ms = Some(of_key(row.started_ms)).filter(|new| *new != row.started_ms)?;
            Some(TableRow::KvTtl(Arc::new(KvTtlRow {
                started_ms,
                ..KvTtlRow::clone(row)
            })))
        });
        let delays = self.kv.lock_delays.iter().filter_map(|row| {
            let started_ms = Some(of_key(row.started_ms)).filter(|new| *new != row.started_ms)?;
            Some(TableRow::LockDelay(Arc::new(LockDelayRow {
                started_ms,
                ..LockDelayRow::clone(row)
            })))
        });
        let failures = self
            .catalog
            .checks
            .index(CHECKS_OF_FAILED_NODES)
            .iter()
            .filter_map(|entry| {
                let failed_at_ms =
                    Some(of_node(entry.row.failed_at_ms)).filter(|new| *new != entry.row.failed_at_ms)?;
                Some(TableRow::Check(Arc::new(CheckRow {
                    failed_at_ms,
                    ..CheckRow::clone(&entry.row)
                })))
            });
        let moved: Vec<_> = ttls.chain(delays).chain(failures).collect();
        for row in &moved {
            match row {
                TableRow::KvTtl(row) => drop(self.kv.ttls.add(row)),
                TableRow::LockDelay(row) => drop(self.kv.lock_delays.add(row)),
                TableRow::Check(row) => drop(self.catalog.checks.add(row)),
                _ => {}
            }
        }
        moved
    }
}
