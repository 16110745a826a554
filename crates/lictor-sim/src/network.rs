//! The simulated network between servers, which delays, drops, duplicates and reorders packets and can be
//! partitioned.

use std::collections::{BTreeMap, BTreeSet};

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
    /// For each stalled (sender, receiver) pair, the time until which its packets are held back.
    stalled: BTreeMap<(u64, u64), Micros>,
    pub(crate) loss: Option<Loss>,
    pub(crate) long_delays: Option<LongDelays>,
    pub(crate) resets: Option<Resets>,
    /// The delay of every packet while the links are slow.
    pub(crate) slow_link_delay: Micros,
    /// While set, Raft snapshots arrive late or not at all.
    pub(crate) bad_snapshots: Option<SplitMix>,
    /// If set, decides how late a server notices that a client has disconnected.
    pub(crate) late_disconnects: Option<SplitMix>,
}

/// The rates at which packets are dropped, duplicated and reordered.
#[derive(Debug)]
pub(crate) struct Loss {
    /// Number of packets per thousand that are dropped.
    pub(crate) dropped_permille: u64,
    pub(crate) duplicated_permille: u64,
    /// Packets per thousand that are delayed by up to `max_delay`.
    pub(crate) delayed_permille: u64,
    pub(crate) max_delay: Micros,
    pub(crate) random: SplitMix,
}

/// A period in which some packets and client requests are delayed by up to [`LONG_DELAY_MAX`].
#[derive(Debug)]
pub(crate) struct LongDelays {
    pub(crate) permille: u64,
    pub(crate) until: Micros,
    pub(crate) random: SplitMix,
}

/// The rate at which a connection is reset while a request is on it. The request still arrives, sometimes much later.
#[derive(Debug)]
pub(crate) struct Resets {
    pub(crate) permille: u64,
    pub(crate) random: SplitMix,
}

impl Network {
    /// Decides whether a request loses its response, and returns the delay with which it then arrives.
    pub(crate) fn reset(&mut self) -> Option<Micros> {
        let Resets { permille, random } = self.resets.as_mut()?;
        (random.below(1000) < *permille).then(|| match random.below(3) {
            0 => random.below(LONG_DELAY_MAX),
            _ => random.below(5_000),
        })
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

    pub(crate) fn unblock(&mut self, from: u64, to: u64) {
        self.blocked.remove(&(from, to));
    }

    /// Holds back the packets of a link, and delivers them in random order at the time `until`.
    pub(crate) fn stall(&mut self, from: u64, to: u64, until: Micros) {
        self.stalled.insert((from, to), until);
    }

    /// Returns how long a packet that is sent at the time `now` is held back.
    pub(crate) fn stall_delay(&self, from: u64, to: u64, now: Micros) -> Micros {
        let until = self.stalled.get(&(from, to));
        until.map_or(0, |until| until.saturating_sub(now))
    }

    pub(crate) fn has_partition(&self) -> bool {
        !self.blocked.is_empty()
    }

    pub(crate) fn is_blocked(&self, from: u64, to: u64) -> bool {
        self.blocked.contains(&(from, to))
    }

    /// Decides whether a packet or client request suffers a long delay, and returns that delay.
    pub(crate) fn long_delay(&mut self, now: Micros) -> Option<Micros> {
        let delays = self.long_delays.as_mut().filter(|delays| now < delays.until)?;
        let is_delayed = delays.random.below(1000) < delays.permille;
        is_delayed.then(|| delays.random.below(LONG_DELAY_MAX))
    }

    /// Returns the delay of each delivery of a packet, including any duplicate. `random` decides only the latency of a healthy
    /// link.
    pub(crate) fn delivery_delays(
        &mut self,
        body: &PeerMessage,
        now: Micros,
        random: &mut SplitMix,
    ) -> Vec<Micros> {
        let mut latency = 80 + random.below(400) + self.link_delay(now);
        if let (PeerMessage::Fetch { .. }, Some(random)) = (body, &mut self.bad_snapshots) {
            // Most of these transfers time out.
            latency += 1_500_000 + random.below(2_000_000);
        }
        let mut delays = self
            .loss
            .as_mut()
            .map_or_else(|| vec![0], |loss| loss.delays(body));
        for delay in &mut delays {
            *delay += latency + self.long_delay(now).unwrap_or(0);
        }
        delays
    }
}

impl Loss {
    /// Returns the extra delay of each delivery of a packet. RPCs are never duplicated: real connections deliver them at most
    /// once, and executing one twice would give a wrong response.
    fn delays(&mut self, body: &PeerMessage) -> Vec<Micros> {
        let random = &mut self.random;
        let twice = random.below(1000) < self.duplicated_permille && matches!(body, PeerMessage::Raft(_));
        let mut delays = Vec::new();
        for _ in 0..=u64::from(twice) {
            if random.below(1000) >= self.dropped_permille {
                let is_delayed = random.below(1000) < self.delayed_permille;
                delays.push(random.below(if is_delayed { self.max_delay } else { 400 }));
            }
        }
        delays
    }
}
