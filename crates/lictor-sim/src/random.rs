//! Independent random streams.

use lictor_raft::SplitMix;

/// Returns the stream with this name. It depends on nothing else, so other streams can be added or removed
/// without changing it.
pub(crate) fn stream(seed: u64, name: &str) -> SplitMix {
    let mix = |state: u64, byte: u8| SplitMix(state ^ u64::from(byte)).next_u64();
    SplitMix(name.bytes().fold(SplitMix(seed).next_u64(), mix))
}

/// Returns a new stream for one draw of `random`.
pub(crate) fn fork(random: &mut SplitMix) -> SplitMix {
    SplitMix(random.next_u64())
}

/// Returns a random item, or `None` if there are none.
pub(crate) fn choose<T>(mut items: impl ExactSizeIterator<Item = T>, random: &mut SplitMix) -> Option<T> {
    let at = random.below(items.len().max(1) as u64);
    items.nth(usize::try_from(at).ok()?)
}
