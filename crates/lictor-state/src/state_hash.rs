//! The state hash, which servers compare to check that their states are identical.

use std::ops::ControlFlow;

use lictor_proto::Sha256;
use prost::Message as _;

use crate::State;
use crate::row_codec::encode_kv_with_digest;

/// Number of rows hashed between two calls of the `on_progress` callback.
const ROWS_PER_CALLBACK: usize = 2048;

impl State {
    /// Returns the SHA-256 hash of all rows (in [`State::dump`] order), table indexes and settings. Equal
    /// states have equal hashes, whether they were built by applying entries, from a snapshot or from disk.
    /// The value of a key counts through its digest, so no value is read from disk.
    ///
    /// This reads every row and can be slow. `on_progress` is called every few thousand rows so that the
    /// caller can yield or cancel. Returns `None` if the caller cancels.
    pub fn state_hash(&self, mut on_progress: impl FnMut() -> ControlFlow<()>) -> Option<[u8; 32]> {
        let (mut hash, mut encoded) = (Sha256::default(), Vec::new());
        for (count, row) in (1usize..).zip(self.dump()) {
            hash.update(row.table().number().to_le_bytes());
            encoded.clear();
            match row.kv_row() {
                Some(row) => encode_kv_with_digest(row, &mut encoded),
                None => encoded = row.value_bytes(),
            }
            for part in [&row.key_bytes()[..], &encoded] {
                hash.update((part.len() as u64).to_le_bytes());
                hash.update(part);
            }
            if count.is_multiple_of(ROWS_PER_CALLBACK) && on_progress().is_break() {
                return None;
            }
        }
        hash.update(self.index_offset.to_le_bytes());
        hash.update(self.indexes.encode_to_vec());
        if self.session_ttl_min_ms > 0 {
            hash.update(self.session_ttl_min_ms.to_le_bytes());
        }
        if self.acl_bootstrap_index > 0 {
            hash.update(self.acl_bootstrap_index.to_le_bytes());
        }
        if self.clock_ms > 0 {
            hash.update(self.clock_ms.to_le_bytes());
        }
        if let Some(source) = self.acl_source() {
            hash.update(source.encode_to_vec());
        }
        Some(hash.finalize())
    }
}

#[cfg(test)]
mod tests {
    use lictor_proto::v1::KvSet;
    use lictor_proto::{Command, LogIndex, Term};

    use super::*;
    use crate::{Effects, Loader};

    fn set(state: &mut State, index: u64, key: &str, value: &str) {
        let set = KvSet {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ..KvSet::default()
        };
        state.apply(
            LogIndex(index),
            Term(1),
            &Command::KvSet(set),
            &mut Effects::default(),
        );
    }

    fn state_hash(state: &State) -> [u8; 32] {
        state
            .state_hash(|| ControlFlow::Continue(()))
            .expect("hashing is never cancelled")
    }

    #[test]
    fn hash_depends_only_on_the_contents_of_the_state() {
        let mut state = State::default();
        set(&mut state, 5, "a", "1");
        set(&mut state, 6, "b", "2");
        let mut loader = Loader::new(&state.meta());
        for row in state.dump() {
            loader.push(row).expect("dumped rows should load");
        }
        let mut later = state.clone();
        later.apply_empty(LogIndex(9), Term(3));

        assert_eq!(state_hash(&state), state_hash(&loader.finish()));
        assert_eq!(
            state_hash(&state),
            state_hash(&later),
            "an empty entry must not change the state hash"
        );
    }

    #[test]
    fn different_key_value_or_index_changes_the_hash() {
        let states = [
            ("a", "1", 5),
            ("a", "2", 5),
            ("b", "1", 5),
            ("a", "1", 6),
            ("a1", "", 5),
        ];
        let hashes = states.map(|(key, value, index)| {
            let mut state = State::default();
            set(&mut state, index, key, value);
            state_hash(&state)
        });

        for (at, one) in hashes.iter().enumerate() {
            assert!(!hashes[..at].contains(one), "{:?}", states[at]);
        }
    }

    #[test]
    fn cancelled_hashing_returns_none() {
        let mut state = State::default();
        for index in 0..=ROWS_PER_CALLBACK as u64 {
            set(&mut state, index + 1, &index.to_string(), "v");
        }

        assert_eq!(state.state_hash(|| ControlFlow::Break(())), None);
    }
}
