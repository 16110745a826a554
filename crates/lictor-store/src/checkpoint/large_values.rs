//! Moves the large values that a checkpoint contains to the value store. The checkpoint has such values if it is older
//! than the value store, or was written with a higher threshold.

use lictor_core::{CheckpointError, CheckpointStore as _, WriteSet};
use lictor_state::{KvRow, LargeValue, RowWrite, State, TableRow};

use super::StateStore;
use crate::volume::DataVolume;

/// The number of rows per write batch.
const BATCH_ROWS: usize = 4096;

impl StateStore {
    /// Replaces each large value in the checkpoint with a stub. `state` must be the state of the checkpoint.
    ///
    /// The applied index does not change, so a crash or an error at any point leaves a valid checkpoint. The
    /// remaining values then stay in memory until the next startup.
    pub(super) fn move_inline_values(&mut self, state: &State) -> Result<(), CheckpointError> {
        let is_inline = |value: &LargeValue| value.stub().is_none();
        if state.large_value_bytes() == 0 || !state.large_values().any(is_inline) {
            return Ok(());
        }
        let rows: Vec<_> = state
            .dump()
            .filter(|row| large_value(row).is_some_and(is_inline))
            .collect();
        let bytes: u64 = rows.iter().map(|row| row.value_len() as u64).sum();
        let spare_bytes = DataVolume::containing(&self.base_path)
            .usage_or_unlimited()
            .spare_bytes();
        if bytes > spare_bytes {
            let cause = format!("they need {bytes} bytes of disk space, and {spare_bytes} are available");
            return Err(CheckpointError::Full(cause));
        }
        tracing::info!(
            values = rows.len(),
            bytes,
            "moving large values from the checkpoint to the value store"
        );
        let store = self.values.shared();
        rows.iter()
            .filter_map(large_value)
            .try_for_each(|value| value.move_to(&store))?;
        store.flush()?;
        for rows in rows.chunks(BATCH_ROWS) {
            self.write(&WriteSet {
                meta: self.meta.clone(),
                members: None,
                writes: rows.iter().cloned().map(RowWrite::Put).collect(),
            })?;
        }
        self.flush()?;
        // The stubs are too small to ever trigger the compaction that drops the values.
        let mut tables: Vec<_> = rows.iter().map(TableRow::table).collect();
        tables.dedup();
        for table in tables {
            self.db
                .compact_range_cf(&self.column(table)?, None::<&[u8]>, None::<&[u8]>);
        }
        Ok(())
    }
}

fn large_value(row: &TableRow) -> Option<&LargeValue> {
    row.kv_row().and_then(KvRow::large_value)
}
