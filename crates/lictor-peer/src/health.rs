//! Tracks the connection state, last contact and round-trip time of a peer.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// A point-in-time view of the connection to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerHealth {
    /// Whether the RPC connection to the peer is established.
    pub connected: bool,
    /// Time since data was last received from the peer, or `None` if none ever was.
    pub last_contact: Option<Duration>,
    /// Round-trip time of the latest ping, or `None` before the first pong.
    pub round_trip: Option<Duration>,
}

/// Lock-free health data of one peer, updated by its connection tasks. Times are in microseconds, timestamps
/// count from `base`, and 0 means unset.
#[derive(Debug)]
pub(crate) struct HealthTracker {
    base: Instant,
    last_contact_at: AtomicU64,
    round_trip: AtomicU64,
    connected: AtomicBool,
}

impl HealthTracker {
    pub(crate) fn new() -> Self {
        Self {
            base: Instant::now(),
            last_contact_at: AtomicU64::new(0),
            round_trip: AtomicU64::new(0),
            connected: AtomicBool::new(false),
        }
    }

    /// Returns the current timestamp, as carried by ping frames. Never 0.
    pub(crate) fn timestamp(&self) -> u64 {
        u64::try_from(self.base.elapsed().as_micros())
            .unwrap_or(u64::MAX)
            .max(1)
    }

    /// Records that data was just received from the peer.
    pub(crate) fn record_contact(&self) {
        self.last_contact_at.store(self.timestamp(), Relaxed);
    }

    /// Records the round-trip time of the ping that was sent at `sent_at`.
    pub(crate) fn record_pong(&self, sent_at: u64) {
        let round_trip = self.timestamp().saturating_sub(sent_at).max(1);
        self.round_trip.store(round_trip, Relaxed);
    }

    pub(crate) fn set_connected(&self, connected: bool) {
        self.connected.store(connected, Relaxed);
    }

    fn last_contact(&self) -> Option<Duration> {
        let last_contact_at = self.last_contact_at.load(Relaxed);
        (last_contact_at > 0).then(|| Duration::from_micros(self.timestamp().saturating_sub(last_contact_at)))
    }

    pub(crate) fn health(&self) -> PeerHealth {
        let round_trip = self.round_trip.load(Relaxed);
        PeerHealth {
            connected: self.connected.load(Relaxed),
            last_contact: self.last_contact(),
            round_trip: (round_trip > 0).then(|| Duration::from_micros(round_trip)),
        }
    }
}
