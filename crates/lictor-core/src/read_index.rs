//! Batches concurrent reads into shared ReadIndex requests.
//!
//! A ReadIndex request costs as much as several reads, so only a few are in flight at a time. Under load,
//! reads accumulate for the next request. Every request completes, because the Raft layer retries it and
//! eventually times it out.

use lictor_raft::ReadId;

/// Maximum number of in-flight ReadIndex requests per read policy. With two, a read that just misses a
/// request on an otherwise idle server does not have to wait for that request to complete.
const IN_FLIGHT_MAX: usize = 2;

/// How the leader confirms its leadership before it returns a read index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadPolicy {
    /// A valid leader lease is sufficient.
    LeaseRead,
    /// A quorum of voters must confirm the leader (Raft thesis, section 6.4).
    ReadIndex,
}

#[derive(Debug, Default)]
pub(crate) struct ReadIndexQueue {
    is_requested: [bool; 2],
    in_flight: [Vec<ReadId>; 2],
    last_id: u64,
}

impl ReadIndexQueue {
    pub(crate) fn request(&mut self, policy: ReadPolicy) {
        self.is_requested[policy as usize] = true;
    }

    /// Starts a ReadIndex request and returns its ID. Returns `None` if no read is waiting or the in-flight
    /// limit is reached.
    pub(crate) fn start(&mut self, policy: ReadPolicy) -> Option<ReadId> {
        let kind = policy as usize;
        if self.in_flight[kind].len() == IN_FLIGHT_MAX || !std::mem::take(&mut self.is_requested[kind]) {
            return None;
        }
        let id = self.next_id();
        self.in_flight[kind].push(id);
        Some(id)
    }

    pub(crate) fn next_id(&mut self) -> ReadId {
        self.last_id += 1;
        ReadId(self.last_id)
    }

    pub(crate) fn finish(&mut self, id: ReadId) {
        for in_flight in &mut self.in_flight {
            in_flight.retain(|other| *other != id);
        }
    }
}
