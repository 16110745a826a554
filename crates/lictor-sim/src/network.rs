//! The simulated network between servers, which delays, drops, duplicates and reorders packets and can be
//! partitioned.

use std::collections::BTreeSet;

use lictor_raft::SplitMix;

use crate::request::PeerMessage;
use crate::server::Micros;

/// Maximum length of a long delay.
pub(crate) const LONG_DELAY_MAX: Micros = 4_000_000;

/// The current network faults.
#[derive(Debug, Default)]
pub(crate) struct Network {
    /// The (sender, receiver) pairs between which all packets are dropped.
    blocked: BTreeSet<(u64, u64)>,
    /// Number of packets per thousand that are dropped.
    pub(crate) dropped_permille: u64,
    pub(crate) duplicated_permille: u64,
    /// Packets per thousand that are delayed by up to `max_delay`.
    pub(crate) delayed_permille: u64,
    pub(crate) max_delay: Micros,
    /// Packets and client requests per thousand that are delayed by up to [`LONG_DELAY_MAX`].
    pub(crate) long_delayed_permille: u64,
}

impl Network {
    pub(crate) fn heal(&mut self) {
        *self = Self::default();
    }

    pub(crate) fn reconnect(&mut self) {
        self.blocked.clear();
    }

    pub(crate) fn block(&mut self, from: u64, to: u64) {
        self.blocked.insert((from, to));
    }

    pub(crate) fn is_blocked(&self, from: u64, to: u64) -> bool {
        self.blocked.contains(&(from, to))
    }

    /// Decides whether a packet or client request suffers a long delay, and returns that delay.
    pub(crate) fn long_delay(&self, random: &mut SplitMix) -> Option<Micros> {
        let is_delayed = self.long_delayed_permille > 0 && random.below(1000) < self.long_delayed_permille;
        is_delayed.then(|| random.below(LONG_DELAY_MAX))
    }

    /// Returns the delay of each delivered copy of a packet. RPCs are never duplicated: real connections
    /// deliver them at most once, and executing one twice would give a wrong response.
    pub(crate) fn delivery_delays(&self, body: &PeerMessage, random: &mut SplitMix) -> Vec<Micros> {
        let mut times = Vec::new();
        let twice = random.below(1000) < self.duplicated_permille && matches!(body, PeerMessage::Raft(_));
        let copies = 1 + u64::from(twice);
        for _ in 0..copies {
            if random.below(1000) < self.dropped_permille {
                continue;
            }
            let extra_delay = if random.below(1000) < self.delayed_permille {
                random.below(self.max_delay.max(1))
            } else {
                self.long_delay(random).unwrap_or(0)
            };
            times.push(80 + random.below(400) + extra_delay);
        }
        times
    }
}
