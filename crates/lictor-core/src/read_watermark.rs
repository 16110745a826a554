//! Records the highest log position served to readers, so that stale reads do not go backwards after a
//! process crash.
//!
//! Raft persists the commit index only together with later entries. A restarted server could therefore serve
//! an older state than before until it hears from a leader, and a new server could serve an empty state.
//! Clients would see both as deletes. So the server writes each position to a [`WatermarkStore`] before it
//! publishes the state. The store is not synced: it survives a process crash, but may be older after a power
//! loss. It also holds the log positions that the members have acknowledged, which are used to detect a stale
//! data directory (log reversion).

use std::{fmt, io};

use lictor_proto::RaftId;
use lictor_raft::{AckedPositions, LogPosition};
use parking_lot::Mutex;

/// Storage for a [`ReadWatermark`], the highest log position served to readers. Its writes must survive a
/// process crash, but need not be synced.
pub trait WatermarkStore: fmt::Debug + Send + Sync {
    /// Stores the highest position served to readers.
    ///
    /// # Errors
    ///
    /// Returns an error if the position cannot be written.
    fn write_position(&self, position: LogPosition) -> io::Result<()>;

    /// Stores the members' acknowledged log positions.
    ///
    /// # Errors
    ///
    /// Returns an error if the positions cannot be written.
    fn write_acknowledged(&self, acknowledged: &AckedPositions) -> io::Result<()>;
}

/// The highest log position that this server has served to readers. A default instance is kept only in
/// memory.
#[derive(Debug, Default)]
pub struct ReadWatermark {
    store: Option<Box<dyn WatermarkStore>>,
    at_startup: Option<LogPosition>,
    /// The log position last written to `store`. Both the apply stage and the first linearizable read may
    /// update it.
    stored: Mutex<LogPosition>,
    /// The members' acknowledged log positions, and whether they have changed since they were last written.
    acknowledged: Mutex<(AckedPositions, bool)>,
}

impl ReadWatermark {
    /// Creates a watermark from the contents of `store`. `at_startup` is the highest log position served
    /// before the restart, or `None` if this server has never served reads.
    pub fn new(
        store: Box<dyn WatermarkStore>,
        at_startup: Option<LogPosition>,
        acknowledged: AckedPositions,
    ) -> Self {
        Self {
            store: Some(store),
            at_startup,
            stored: Mutex::new(at_startup.unwrap_or(LogPosition::ZERO)),
            acknowledged: Mutex::new((acknowledged, false)),
        }
    }

    /// Returns an in-memory copy of the watermark as a restarted server would load it. Used by the simulator.
    #[must_use]
    pub fn after_restart(&self) -> Self {
        let stored = *self.stored.lock();
        Self {
            store: None,
            at_startup: (stored != LogPosition::ZERO).then_some(stored),
            stored: Mutex::new(stored),
            acknowledged: Mutex::new((self.acknowledged(), false)),
        }
    }

    /// Returns the log positions that the members are known to have acknowledged.
    pub fn acknowledged(&self) -> AckedPositions {
        self.acknowledged.lock().0.clone()
    }

    /// Updates the members' acknowledged log positions in memory, without disk I/O. Returns `true` if the
    /// positions newly show that this server (Raft ID `me`) has lost entries. Its data directory is then
    /// stale.
    pub fn update_acknowledged(&self, acknowledged: &AckedPositions, me: RaftId) -> bool {
        let mut known = self.acknowledged.lock();
        let is_newly_stale = acknowledged.contains(me) && !known.0.contains(me);
        if known.0 != *acknowledged {
            *known = (acknowledged.clone(), true);
        }
        is_newly_stale
    }

    /// Writes the members' acknowledged log positions to the store if they have changed.
    pub fn persist_acknowledged(&self) {
        let is_dirty = std::mem::take(&mut self.acknowledged.lock().1);
        if let (true, Some(store)) = (is_dirty, &self.store)
            && let Err(error) = store.write_acknowledged(&self.acknowledged())
        {
            tracing::debug!(%error, "failed to persist the Raft log positions that cluster members have acknowledged (used \
             to detect a stale data directory)");
        }
    }

    /// Returns the highest log position served before the restart, or `None` if this server has never served
    /// reads.
    pub fn at_startup(&self) -> Option<LogPosition> {
        self.at_startup
    }

    /// Records `position` as served to readers. Must be called before the state at that position becomes
    /// visible to them.
    pub fn advance(&self, position: LogPosition) {
        let mut stored = self.stored.lock();
        if position <= *stored {
            return;
        }
        let written = self
            .store
            .as_ref()
            .map_or(Ok(()), |store| store.write_position(position));
        match written {
            Ok(()) => *stored = position,
            Err(error) => {
                tracing::debug!(%error, "failed to write read watermark (the highest log index served to readers)");
            }
        }
    }
}
