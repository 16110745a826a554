//! Records the highest log position served to readers, so that stale reads do not go backwards after a
//! process crash.
//!
//! Raft persists the commit index only together with later entries. A restarted server could therefore serve
//! an older state than before until it hears from a leader, and a new server could serve an empty state.
//! Clients would see both as deletes. So the server writes each position to a [`WatermarkStore`] before it
//! publishes the state. The store is not synced: it survives a process crash, but may be older after a power
//! loss.
//!
//! The same store holds the evidence for log reversion: how far this server's log has been fsynced, and the log
//! positions that the members have acknowledged.

use std::{fmt, io};

use lictor_proto::RaftId;
use lictor_raft::{AckedPositions, LogPosition, LogWatermark};
use parking_lot::Mutex;

/// The positions that a server records about itself. They are written together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Watermarks {
    /// The highest position served to readers, or zero if none is known.
    pub served: LogPosition,
    /// How far the Raft log has been fsynced.
    pub synced: LogWatermark,
}

/// Storage for a [`ReadWatermark`]. Its writes must survive a process crash, but need not be synced.
pub trait WatermarkStore: fmt::Debug + Send + Sync {
    /// Stores the watermarks.
    fn write_watermarks(&self, watermarks: &Watermarks) -> io::Result<()>;

    /// Stores the members' acknowledged log positions.
    fn write_acknowledged(&self, acknowledged: &AckedPositions) -> io::Result<()>;

    /// Makes all earlier writes survive a power loss.
    fn sync(&self) -> io::Result<()>;
}

/// The highest log position that this server has served to readers. A default instance is kept only in
/// memory.
#[derive(Debug, Default)]
pub struct ReadWatermark {
    store: Option<Box<dyn WatermarkStore>>,
    at_startup: Option<LogPosition>,
    /// The current watermarks. The log stage, the apply stage and the first linearizable read update them.
    watermarks: Mutex<Watermarks>,
    acknowledged: Mutex<Acknowledged>,
}

#[derive(Debug, Default)]
struct Acknowledged {
    positions: AckedPositions,
    /// Whether `positions` has changed since it was last written.
    is_dirty: bool,
    /// Whether the change concerns this server's own position, which decides whether the server may vote.
    must_sync: bool,
}

impl ReadWatermark {
    /// Creates a watermark from the contents of `store`.
    pub fn new(store: Box<dyn WatermarkStore>, watermarks: Watermarks, acknowledged: AckedPositions) -> Self {
        Self {
            store: Some(store),
            ..Self::in_memory(watermarks, acknowledged)
        }
    }

    fn in_memory(watermarks: Watermarks, positions: AckedPositions) -> Self {
        Self {
            store: None,
            at_startup: (watermarks.served != LogPosition::ZERO).then_some(watermarks.served),
            watermarks: Mutex::new(watermarks),
            acknowledged: Mutex::new(Acknowledged {
                positions,
                ..Acknowledged::default()
            }),
        }
    }

    /// Returns an in-memory copy of the watermark as a restarted server would load it. Used by the simulator.
    #[must_use]
    pub fn after_restart(&self) -> Self {
        let watermarks = *self.watermarks.lock();
        Self::in_memory(watermarks, self.acknowledged())
    }

    /// Returns the log positions that the members are known to have acknowledged.
    pub fn acknowledged(&self) -> AckedPositions {
        self.acknowledged.lock().positions.clone()
    }

    /// Updates the members' acknowledged log positions in memory, without disk I/O. Returns `true` if the
    /// position of this server (Raft ID `me`) has changed, because it has lost entries or has recovered them.
    /// The caller must then call [`Self::persist_acknowledged`] without delay.
    pub fn update_acknowledged(&self, acknowledged: &AckedPositions, me: RaftId) -> bool {
        let mut known = self.acknowledged.lock();
        let is_own_changed = acknowledged.differs_for(&known.positions, me);
        known.must_sync |= is_own_changed;
        if known.positions != *acknowledged {
            (known.positions, known.is_dirty) = (acknowledged.clone(), true);
        }
        is_own_changed
    }

    /// Writes the members' acknowledged log positions to the store if they have changed, and syncs the store if
    /// this server's own position has.
    pub fn persist_acknowledged(&self) {
        let (is_dirty, must_sync) = {
            let mut known = self.acknowledged.lock();
            (
                std::mem::take(&mut known.is_dirty),
                std::mem::take(&mut known.must_sync),
            )
        };
        let Some(store) = self.store.as_ref().filter(|_| is_dirty) else {
            return;
        };
        let written = store.write_acknowledged(&self.acknowledged());
        if let Err(error) = written.and_then(|()| if must_sync { store.sync() } else { Ok(()) }) {
            tracing::debug!(%error, "failed to persist the Raft log positions that cluster members have acknowledged (used \
             to detect a stale data directory)");
        }
    }

    /// Returns the highest log position served before the restart, or `None` if none is known.
    pub fn at_startup(&self) -> Option<LogPosition> {
        self.at_startup
    }

    /// Returns how far the Raft log is known to have been fsynced.
    pub fn synced(&self) -> LogWatermark {
        self.watermarks.lock().synced
    }

    /// Records that the Raft log is durable up to `synced`. Must be called before Raft learns of that.
    ///
    /// A server without peers saves the write: it acknowledges an entry only after [`Self::advance`], which
    /// stores both watermarks.
    pub fn record_synced(&self, synced: LogWatermark, has_peers: bool) {
        let mut watermarks = self.watermarks.lock();
        let merged = watermarks.synced.merge(synced);
        if std::mem::replace(&mut watermarks.synced, merged) != merged && has_peers {
            self.write(&watermarks);
        }
    }

    /// Records `position` as served to readers. Must be called before the state at that position becomes
    /// visible to them.
    pub fn advance(&self, position: LogPosition) {
        let mut watermarks = self.watermarks.lock();
        if position > watermarks.served {
            watermarks.served = position;
            self.write(&watermarks);
        }
    }

    fn write(&self, watermarks: &Watermarks) {
        if let Some(Err(error)) = self
            .store
            .as_ref()
            .map(|store| store.write_watermarks(watermarks))
        {
            tracing::debug!(%error, "failed to record the highest served and fsynced log positions");
        }
    }
}
