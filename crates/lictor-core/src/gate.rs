//! Batches concurrent reads into shared ReadIndex requests.
//!
//! A ReadIndex request costs as much as several reads, so only a few are in flight at a time. Under load,
//! reads accumulate for the next request. Every request completes, because the Raft layer retries it and
//! eventually times it out.

use lictor_raft::ReadId;

/// Maximum number of in-flight ReadIndex requests per read policy. With two, a read that just misses a
/// request on an otherwise idle server does not have to wait for that request to complete.
const UNDER_WAY_MAX: usize = 2;

/// How the leader confirms its leadership before it returns a read index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proof {
    /// A valid leader lease is sufficient.
    Lease,
    /// A quorum of voters must confirm the leader (Raft thesis, section 6.4).
    Quorum,
}

#[derive(Debug, Default)]
pub(crate) struct Gate {
    is_wanted: [bool; 2],
    under_way: [Vec<ReadId>; 2],
    last: u64,
}

impl Gate {
    pub(crate) fn want(&mut self, proof: Proof) {
        self.is_wanted[proof as usize] = true;
    }

    /// Starts a ReadIndex request and returns its ID. Returns `None` if no read is waiting or the in-flight
    /// limit is reached.
    pub(crate) fn begin(&mut self, proof: Proof) -> Option<ReadId> {
        let kind = proof as usize;
        if self.under_way[kind].len() == UNDER_WAY_MAX || !std::mem::take(&mut self.is_wanted[kind]) {
            return None;
        }
        let id = self.next_id();
        self.under_way[kind].push(id);
        Some(id)
    }

    pub(crate) fn next_id(&mut self) -> ReadId {
        self.last += 1;
        ReadId(self.last)
    }

    pub(crate) fn end(&mut self, id: ReadId) {
        for under_way in &mut self.under_way {
            under_way.retain(|other| *other != id);
        }
    }
}
