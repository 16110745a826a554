//! An in-memory node, for development mode and for the tests of dependent crates.

use lictor_proto::{LogIndex, RaftId};
use lictor_raft::{Config, MemLog};
use lictor_state::State;

use crate::{Checkpoint, CheckpointError, Identity, InitialState, Node, NodeOptions, StartError, WriteSet};

/// A [`Checkpoint`] that discards all writes and tracks only the applied index.
#[derive(Debug, Default)]
pub struct MemCheckpoint {
    applied: LogIndex,
}

impl Checkpoint for MemCheckpoint {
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

    fn disk_space(&self) -> std::io::Result<(u64, u64)> {
        Ok((u64::MAX, u64::MAX))
    }
}

impl Node {
    /// Returns a node whose pipeline has not been started.
    #[cfg(test)]
    pub(crate) fn for_test() -> Self {
        let options = NodeOptions {
            identity: Identity::for_test(),
            raft_id: RaftId(1),
            limit_watches: 10,
            staging_dir: std::env::temp_dir().join("lictor-unused"),
        };
        Self::new(options).unwrap()
    }

    /// Starts a single-server cluster with the full pipeline and an in-memory log. Only uploaded snapshot
    /// files are written to disk, in a temporary directory. All data is lost when the node is dropped.
    ///
    /// # Errors
    ///
    /// Returns a [`StartError`] if the pipeline cannot be started.
    pub fn in_memory(identity: Identity) -> Result<Self, StartError> {
        let me = RaftId(1);
        let server = identity.to_member(me);
        let node = Self::new(NodeOptions {
            identity,
            raft_id: me,
            limit_watches: 250_000,
            staging_dir: std::env::temp_dir().join(format!("lictor-{}", uuid::Uuid::new_v4())),
        })?;
        let initial = InitialState::bootstrap(Config::new(me, 1), [server]);
        node.start(initial, MemLog::default(), MemCheckpoint::default())?;
        Ok(node)
    }
}
