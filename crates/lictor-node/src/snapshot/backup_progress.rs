//! The time up to which a snapshot agent has stored the backup log. It is kept in memory, only for a metric.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use lictor_telemetry::{MetricKind, MetricsEncoder};

use crate::snapshot::backup_log_stream::now_ms;
use crate::transport::{Transport, rpc_kind};

/// Knows the latest report of any snapshot agent, whichever server received it.
#[derive(Debug)]
pub(crate) struct BackupProgress {
    transport: Arc<Transport>,
    /// A Unix time in milliseconds, or 0 if there was no report since the process started.
    restorable_ms: AtomicU64,
}

impl BackupProgress {
    pub(crate) fn new(transport: &Arc<Transport>) -> Self {
        Self {
            transport: Arc::clone(transport),
            restorable_ms: AtomicU64::new(0),
        }
    }

    /// Records a report, and passes it to the other servers.
    pub(crate) fn report(&self, restorable_ms: u64) {
        let body = Bytes::copy_from_slice(&restorable_ms.to_be_bytes());
        self.handle_report(&body);
        self.transport
            .send_to_all_servers(rpc_kind::BACKUP_PROGRESS, &body);
    }

    /// Handles [`rpc_kind::BACKUP_PROGRESS`]. A time in the future would hide a later outage, so it counts as now.
    pub(crate) fn handle_report(&self, body: &[u8]) {
        let restorable_ms = body.try_into().map_or(0, u64::from_be_bytes);
        self.restorable_ms
            .fetch_max(restorable_ms.min(now_ms()), Ordering::Relaxed);
    }

    pub(crate) fn encode_metrics(&self, encoder: &mut MetricsEncoder) {
        let age = encoder.family(
            MetricKind::Gauge,
            "lictor.backup.log_age_seconds",
            "Age of the latest time that can be restored from the backup log. Absent until a snapshot agent reports one.",
        );
        if let restorable_ms @ 1.. = self.restorable_ms.load(Ordering::Relaxed) {
            age.count(&[], now_ms().saturating_sub(restorable_ms) / 1000);
        }
    }
}
