//! A checkpoint store that persists nothing, for development mode and for the tests of dependent crates.

use lictor_core::{CheckpointError, CheckpointStore, WriteSet};
use lictor_proto::LogIndex;
use lictor_state::State;

/// A [`CheckpointStore`] that discards all writes and tracks only the applied index.
#[derive(Debug, Default)]
pub struct MemCheckpoint {
    applied: LogIndex,
}

impl CheckpointStore for MemCheckpoint {
    fn write(&mut self, set: &WriteSet) -> Result<(), CheckpointError> {
        self.applied = LogIndex(set.meta.applied_index);
        Ok(())
    }

    fn install(&mut self, state: &State, _members: Option<&[u8]>) -> Result<LogIndex, CheckpointError> {
        self.applied = state.applied().0;
        Ok(self.applied)
    }

    fn flush(&mut self) -> Result<LogIndex, CheckpointError> {
        Ok(self.applied)
    }
}
