//! Reads of the KV table that skip the keys that a caller may not read.
//!
//! The hidden keys are never visited, so neither the result nor the cost of a read depends on them.

use bytes::Bytes;

use crate::{KeySelector, KvRow, State, prefix_end};

type Rows<'a> = Box<dyn Iterator<Item = &'a KvRow> + Send + 'a>;

/// A set of hidden keys, given as ascending boundaries. A key is hidden if an odd number of boundaries sort at or
/// before it. The default mask hides nothing.
#[derive(Debug, Clone, Copy, Default)]
pub struct KeyMask<'a>(pub &'a [Bytes]);

impl<'a> KeyMask<'a> {
    /// Returns whether no key is hidden.
    pub fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether `key` is hidden.
    pub fn hides(self, key: &[u8]) -> bool {
        self.boundaries(key, key).0
    }

    /// Returns whether any possible key under `prefix` is hidden.
    pub fn hides_any(self, prefix: &[u8]) -> bool {
        let (is_hidden, boundaries) = self.boundaries(prefix, prefix);
        is_hidden || !boundaries.is_empty()
    }

    /// Returns whether every possible key under `prefix` is hidden.
    pub fn hides_all(self, prefix: &[u8]) -> bool {
        matches!(self.boundaries(prefix, prefix), (true, []))
    }

    /// Returns the boundaries of a mask that, under `prefix`, hides exactly the keys that this mask does not hide.
    pub fn inverted(self, prefix: &[u8]) -> Vec<Bytes> {
        let (is_hidden, boundaries) = self.boundaries(prefix, prefix);
        let start = (!is_hidden).then(Bytes::new);
        start.into_iter().chain(boundaries.iter().cloned()).collect()
    }

    /// Returns the boundaries of a mask that hides only those of the hidden keys that `selectors` cover.
    pub fn within<'s>(self, selectors: impl IntoIterator<Item = KeySelector<'s>>) -> Vec<Bytes> {
        let named = selectors.into_iter().map(|selector| match selector {
            KeySelector::Prefix(prefix) => (prefix, false),
            KeySelector::Key(key) => (key, true),
        });
        let mut named: Vec<_> = named.collect();
        // A prefix sorts just before the selectors that it covers, so the remaining ones are disjoint.
        named.sort_unstable();
        named.dedup_by(|next, kept| next == kept || (!kept.1 && next.0.starts_with(kept.0)));
        let mut result = Vec::new();
        for (name, is_key) in named {
            let (is_hidden, inner) = self.boundaries(name, name);
            if is_hidden && result.pop_if(|end: &mut Bytes| *end == *name).is_none() {
                result.push(Bytes::copy_from_slice(name));
            }
            if !is_key {
                result.extend_from_slice(inner);
            }
            if result.len() % 2 == 1 {
                let end = if is_key {
                    Some([name, &[0]].concat())
                } else {
                    prefix_end(name)
                };
                result.extend(end.map(Bytes::from));
            }
        }
        result
    }

    /// Returns whether `from` is hidden, and the boundaries under `prefix` that sort after `from`.
    fn boundaries(self, prefix: &[u8], from: &[u8]) -> (bool, &'a [Bytes]) {
        let passed = self.0.partition_point(|boundary| **boundary <= *from);
        let rest = &self.0[passed..];
        let len = rest.partition_point(|boundary| boundary.starts_with(prefix));
        (passed % 2 == 1, &rest[..len])
    }

    /// Returns the hidden or the visible ranges under `prefix`, each as its first key and its exclusive end. A
    /// range without an end reaches the end of the prefix.
    pub(crate) fn ranges(
        self,
        prefix: &'a [u8],
        hidden: bool,
    ) -> impl DoubleEndedIterator<Item = (&'a [u8], Option<&'a [u8]>)> + Send + use<'a> {
        let (is_hidden, boundaries) = self.boundaries(prefix, prefix);
        let positions = usize::from(is_hidden != hidden)..boundaries.len() + 1;
        positions.step_by(2).map(move |at| {
            let low = at.checked_sub(1).map_or(prefix, |before| &boundaries[before][..]);
            (low, boundaries.get(at).map(|high| &high[..]))
        })
    }
}

impl State {
    /// Like [`Self::kv_list_from`], but without the keys that `mask` hides.
    pub fn kv_list_visible<'a>(&'a self, prefix: &'a [u8], from: &[u8], mask: KeyMask<'a>) -> Rows<'a> {
        // The first of the remaining boundaries is the end of the range that `rows` is in.
        let (mut rows, mut boundaries) = match mask.boundaries(prefix, from) {
            (false, []) => return self.kv_list_from(prefix, from),
            (true, []) => return Box::new(std::iter::empty()),
            (false, boundaries) => (self.kv.rows.range(from), boundaries),
            (true, [low, rest @ ..]) => (self.kv.rows.range(low), rest),
        };
        Box::new(std::iter::from_fn(move || {
            loop {
                let row = rows.next()?;
                match boundaries {
                    [] => return row.key().starts_with(prefix).then_some(row),
                    [high, ..] if *row.key() < **high => return Some(row),
                    [_] => return None,
                    [_, low, rest @ ..] => (rows, boundaries) = (self.kv.rows.range(low), rest),
                }
            }
        }))
    }

    /// Like [`Self::kv_list_rev`], but without the keys that `mask` hides.
    pub fn kv_list_visible_rev<'a>(
        &'a self,
        prefix: &'a [u8],
        before: Option<&[u8]>,
        mask: KeyMask<'a>,
    ) -> Rows<'a> {
        let before = before.map(<[u8]>::to_vec);
        Box::new(mask.ranges(prefix, false).rev().flat_map(move |(low, high)| {
            let end = before.as_deref().into_iter().chain(high).min();
            self.kv_list_rev(prefix, end)
                .take_while(move |row| row.key() >= low)
        }))
    }

    /// Returns whether a key that `mask` hides exists under `prefix`.
    pub fn kv_has_hidden(&self, prefix: &[u8], mask: KeyMask<'_>) -> bool {
        mask.ranges(prefix, true).any(|(low, high)| {
            let first = self.kv.rows.range(low).next().map(KvRow::key);
            first.is_some_and(|key| key.starts_with(prefix) && high.is_none_or(|high| key < high))
        })
    }
}

#[cfg(test)]
mod tests {
    use lictor_proto::{Command, LogIndex, Term, v1};

    use super::*;
    use crate::Effects;

    const NAMES: [&str; 8] = ["", "a", "a/", "a/1", "a/1/x", "a/2", "a0", "b"];

    #[test]
    fn restricted_mask_hides_exactly_the_selected_hidden_keys() {
        let names = NAMES.map(str::as_bytes);
        let selectors = [names.map(KeySelector::Key), names.map(KeySelector::Prefix)].concat();
        let covers = |selector: &KeySelector<'_>, key: &[u8]| match selector {
            KeySelector::Key(name) => key == *name,
            KeySelector::Prefix(name) => key.starts_with(name),
        };
        let pairs = || {
            selectors
                .iter()
                .flat_map(|a| selectors.iter().map(move |b| [*a, *b]))
        };

        for subset in 0..1_u32 << NAMES.len() {
            let chosen = (0..).zip(NAMES).filter(|(bit, _)| (subset >> bit) & 1_u32 == 1);
            let boundaries: Vec<Bytes> = chosen.map(|(_, name): (u32, _)| name.into()).collect();
            for pair in pairs() {
                let restricted = KeyMask(&boundaries).within(pair);
                assert!(restricted.is_sorted_by(|a, b| a < b), "{restricted:?}");
                for key in names.into_iter().chain([&b"a\0"[..], b"a/3", b"c"]) {
                    let is_selected = pair.iter().any(|selector| covers(selector, key));
                    let expected = is_selected && KeyMask(&boundaries).hides(key);
                    assert_eq!(
                        KeyMask(&restricted).hides(key),
                        expected,
                        "{boundaries:?} {restricted:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn masked_reads_equal_filtered_reads() {
        let mut state = State::default();
        for (key, at) in NAMES[1..].iter().zip([5, 9, 2, 8, 3, 7, 4]) {
            let set = v1::KvSet {
                key: (*key).into(),
                ..v1::KvSet::default()
            };
            state.apply(
                LogIndex(at),
                Term(1),
                &Command::KvSet(set),
                &mut Effects::default(),
            );
        }
        let keys = |rows: Rows<'_>| rows.map(|row| row.key().to_vec()).collect::<Vec<_>>();

        for subset in 0..1_u32 << NAMES.len() {
            let chosen = (0..).zip(NAMES).filter(|(bit, _)| (subset >> bit) & 1_u32 == 1);
            let boundaries: Vec<Bytes> = chosen.map(|(_, name): (u32, _)| name.into()).collect();
            let mask = KeyMask(&boundaries);
            let is_hidden = |key: &[u8]| boundaries.iter().filter(|at| ***at <= *key).count() % 2 == 1;
            let visible = |rows| {
                keys(rows)
                    .into_iter()
                    .filter(|key| !is_hidden(key))
                    .collect::<Vec<_>>()
            };
            for prefix in NAMES.map(str::as_bytes) {
                let has_hidden = state.kv_list(prefix).any(|row| is_hidden(row.key()));
                assert_eq!(state.kv_has_hidden(prefix, mask), has_hidden);
                let inverted = mask.inverted(prefix);
                let mut under = state.kv_list(prefix).map(KvRow::key);
                assert!(under.all(|key| KeyMask(&inverted).hides(key) != is_hidden(key)));
                if mask.hides_any(prefix) {
                    let rows = state.kv_list(prefix).filter(|row| !is_hidden(row.key()));
                    let newest = rows.map(KvRow::modify_index).max().unwrap_or(0);
                    assert_eq!(
                        state.kv_visible_change_index(KeySelector::Prefix(prefix), mask).0,
                        newest
                    );
                }
                for from in NAMES
                    .map(str::as_bytes)
                    .into_iter()
                    .filter(|from| *from >= prefix)
                {
                    let listed = keys(state.kv_list_visible(prefix, from, mask));
                    assert_eq!(listed, visible(state.kv_list_from(prefix, from)));
                    let listed = keys(state.kv_list_visible_rev(prefix, Some(from), mask));
                    assert_eq!(listed, visible(state.kv_list_rev(prefix, Some(from))));
                }
            }
        }
    }
}
