//! The simulated network between servers, which delays, drops, duplicates and reorders packets and can be
//! partitioned.

use std::collections::BTreeSet;

use lictor_raft::SplitMix;

use crate::request::PeerMessage;
use crate::server::Micros;

/// Maximum length of a long delay.
pub(crate) const LONG_DELAY_MAX: Micros = 4_000_000;
/// How long slow links stay slow, and then fast. A lease is possible only if a round trip is shorter than it, so
/// the change makes servers that have backed off hold leases.
const SLOW_LINK_PERIOD: Micros = 3_000_000;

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
    /// The delay of every packet while the links are slow.
    slow_link_delay: Micros,
}

impl Network {
    /// Returns the network of a run. In one run of five, all links periodically have a delay of 80 to 300 ms.
    pub(crate) fn new(seed: u64) -> Self {
        let slow_link_delay = (seed % 5 == 2).then(|| 80_000 + SplitMix(seed).below(220_000));
        Self {
            slow_link_delay: slow_link_delay.unwrap_or(0),
            ..Self::default()
        }
    }

    /// Returns the delay that every packet has at the time `now`.
    pub(crate) fn link_delay(&self, now: Micros) -> Micros {
        self.slow_link_delay * (now / SLOW_LINK_PERIOD % 2)
    }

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
