//! Tracks the connection state, last contact and round-trip time of a peer.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// A point-in-time view of the connection to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerHealth {
    /// Whether the RPC connection to the peer is established.
    pub connected: bool,
    /// Time since data was last received from the peer, or `None` if none ever was.
    pub last_heard: Option<Duration>,
    /// Round-trip time of the latest ping, or `None` before the first pong.
    pub round_trip: Option<Duration>,
}

/// Lock-free health data of one peer, updated by its connection tasks. Times are in microseconds, timestamps
/// count from `base`, and 0 means unset.
#[derive(Debug)]
pub(crate) struct Contact {
    base: Instant,
    heard: AtomicU64,
    round_trip: AtomicU64,
    connected: AtomicBool,
}

impl Contact {
    pub(crate) fn new() -> Self {
        Self {
            base: Instant::now(),
            heard: AtomicU64::new(0),
            round_trip: AtomicU64::new(0),
            connected: AtomicBool::new(false),
        }
    }

    /// Returns the current timestamp, as carried by ping frames. Never 0.
    pub(crate) fn stamp(&self) -> u64 {
        u64::try_from(self.base.elapsed().as_micros())
            .unwrap_or(u64::MAX)
            .max(1)
    }

    /// Records that data was just received from the peer.
    pub(crate) fn heard(&self) {
        self.heard.store(self.stamp(), Relaxed);
    }

    /// Records the round-trip time of the ping that was sent at `sent_at`.
    pub(crate) fn pong(&self, stamp: u64) {
        let round_trip = self.stamp().saturating_sub(stamp).max(1);
        self.round_trip.store(round_trip, Relaxed);
    }

    pub(crate) fn set_connected(&self, connected: bool) {
        self.connected.store(connected, Relaxed);
    }

    fn last_heard(&self) -> Option<Duration> {
        let heard = self.heard.load(Relaxed);
        (heard > 0).then(|| Duration::from_micros(self.stamp().saturating_sub(heard)))
    }

    pub(crate) fn health(&self) -> PeerHealth {
        let round_trip = self.round_trip.load(Relaxed);
        PeerHealth {
            connected: self.connected.load(Relaxed),
            last_heard: self.last_heard(),
            round_trip: (round_trip > 0).then(|| Duration::from_micros(round_trip)),
        }
    }
}
