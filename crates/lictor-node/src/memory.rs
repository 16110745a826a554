//! An in-memory node, for development mode and for the tests of dependent crates.

use lictor_proto::{LogIndex, RaftId};
use lictor_raft::{Config, MemLog};
use lictor_state::State;

use crate::{Begin, Checkpoint, CheckpointError, Identity, Node, Options, StartError, WriteSet};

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

    fn space(&self) -> Result<(u64, u64), String> {
        Ok((u64::MAX, u64::MAX))
    }
}

impl Node {
    /// Returns a node whose pipeline has not been started.
    #[cfg(test)]
    pub(crate) fn of_a_test() -> Self {
        let options = Options {
            identity: Identity::of_a_test(),
            raft_id: RaftId(1),
            limit_watches: 10,
            staging: std::env::temp_dir().join("lictor-unused"),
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
        let server = identity.server(me);
        let node = Self::new(Options {
            identity,
            raft_id: me,
            limit_watches: 250_000,
            staging: std::env::temp_dir().join(format!("lictor-{}", uuid::Uuid::new_v4())),
        })?;
        let begin = Begin::founding(Config::new(me, 1), [server]);
        node.begin(begin, MemLog::default(), MemCheckpoint::default())?;
        Ok(node)
    }
}
