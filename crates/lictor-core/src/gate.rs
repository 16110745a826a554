//! ReadIndex rounds, one for all reads that have gathered.
//!
//! A round costs the servers as much as several reads, so only a few are under way at a time: under load reads gather for the
//! next one. Every round ends, since consensus asks again and gives up in time.

use lictor_raft::ReadId;

/// Of each proof. Two, so that a read on an otherwise idle server that just misses a round need not wait for its end.
const UNDER_WAY_MAX: usize = 2;

/// What a round must establish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proof {
    /// The leader's lease will do.
    Lease,
    /// A quorum of the voters confirms that it leads.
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

    /// The round that is to begin now, if any.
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
