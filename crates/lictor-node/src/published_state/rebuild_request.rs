//! Signals that this server cannot continue with its state. The binary then replaces the server with a new member,
//! which receives a Raft snapshot as a learner. A corrupt Raft log or checkpoint has the same remedy.

use lictor_proto::LogIndex;
use tokio::sync::watch;

/// The reason why a server must be rebuilt from the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RebuildReason {
    /// The server failed the consistency check at this index, so it may be serving wrong data.
    #[error("the hash of the state at index {0} differs from that of a quorum")]
    StateMismatch(LogIndex),
    /// The server cannot apply the restore at this index. Its state is old, but correct.
    #[error("no server provides the snapshot file of the restore at index {0}")]
    MissingRestoreFile(LogIndex),
}

/// The current reason for a rebuild, if there is one.
#[derive(Debug, Default)]
pub(crate) struct RebuildRequest(watch::Sender<Option<RebuildReason>>);

impl RebuildRequest {
    /// Requests a rebuild. A mismatch is never replaced or withdrawn.
    pub(crate) fn request(&self, reason: RebuildReason) {
        self.set(Some(reason));
    }

    pub(crate) fn withdraw(&self) {
        self.set(None);
    }

    pub(crate) fn reason(&self) -> Option<RebuildReason> {
        *self.0.borrow()
    }

    /// Waits until there is a reason. Cancel safe.
    pub(crate) async fn wait(&self) {
        // The wait cannot fail, because `self` is the sender.
        let _ = self.0.subscribe().wait_for(Option::is_some).await;
    }

    fn set(&self, reason: Option<RebuildReason>) {
        self.0.send_modify(|current| {
            if !matches!(current, Some(RebuildReason::StateMismatch(_))) {
                *current = reason;
            }
        });
    }
}
