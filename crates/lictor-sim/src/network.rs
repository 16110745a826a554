//! The simulated network between servers, which delays, drops, duplicates and reorders packets and can be
//! partitioned.

use std::collections::BTreeSet;

use lictor_raft::SplitMix;

use crate::request::Body;
use crate::server::Micros;

/// The current network faults.
#[derive(Debug, Default)]
pub(crate) struct Network {
    /// The (sender, receiver) pairs between which all packets are dropped.
    cut: BTreeSet<(u64, u64)>,
    /// Packets dropped per thousand. `duplicated_permille` is in the same unit.
    pub(crate) lost: u64,
    pub(crate) doubled: u64,
    /// Packets per thousand that are delayed by up to `max_delay`.
    pub(crate) late: u64,
    pub(crate) late_by: Micros,
}

impl Network {
    pub(crate) fn heal(&mut self) {
        *self = Self::default();
    }

    pub(crate) fn reconnect(&mut self) {
        self.cut.clear();
    }

    pub(crate) fn cut(&mut self, from: u64, to: u64) {
        self.cut.insert((from, to));
    }

    pub(crate) fn is_cut(&self, from: u64, to: u64) -> bool {
        self.cut.contains(&(from, to))
    }

    /// Returns the delay of each delivered copy of a packet. RPCs are never duplicated: real connections
    /// deliver them at most once, and executing one twice would give a wrong response.
    pub(crate) fn arrivals(&self, body: &Body, random: &mut SplitMix) -> Vec<Micros> {
        let mut times = Vec::new();
        let twice = random.below(1000) < self.doubled && matches!(body, Body::Raft(_));
        let copies = 1 + u64::from(twice);
        for _ in 0..copies {
            if random.below(1000) < self.lost {
                continue;
            }
            let late = if random.below(1000) < self.late {
                random.below(self.late_by.max(1))
            } else {
                0
            };
            times.push(80 + random.below(400) + late);
        }
        times
    }
}
