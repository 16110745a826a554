//! Fencing tokens: numbers that increase strictly from one holder of a lock to the next.
//!
//! A holder's token is the client-visible index of the entry that granted it the lock. That index does not
//! depend on the key's row, so it keeps increasing when the key is deleted or overwritten.
//!
//! A snapshot restore brings back holders from the past, and a cluster that lost writes reuses indexes. The
//! restore and the `Adopt` command therefore raise a floor, which lifts the tokens of all current holders
//! without rewriting their rows. The floor never exceeds the current index, so the next holder's token is
//! higher still.

use crate::{KvRow, State};

impl State {
    /// Returns the fencing token of the session that holds the lock on `row`, or `None` if the key is not
    /// locked. `row` must belong to this state.
    pub fn kv_fencing_token(&self, row: &KvRow) -> Option<u64> {
        row.session().map(|_| self.fencing_token(row.acquire_index()))
    }

    /// Returns the fencing token of a current holder that was granted its lock at `granted_index`.
    pub fn fencing_token(&self, granted_index: u64) -> u64 {
        granted_index.max(self.fencing_floor)
    }
}
