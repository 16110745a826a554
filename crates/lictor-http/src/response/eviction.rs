//! Chooses the entries that a full cache of lists evicts.

/// Returns the highest rank that must be evicted to free an eighth of each limit, or `None` if there are no entries.
/// `entries` yields each entry's rank and size in bytes. Entries of lower rank are evicted first.
pub(crate) fn last_evicted<R: Ord>(
    entries: impl Iterator<Item = (R, usize)>,
    max_bytes: usize,
    max_entries: usize,
) -> Option<R> {
    let mut entries: Vec<_> = entries.collect();
    entries.sort_unstable();
    let mut bytes: usize = entries.iter().map(|(_, size_bytes)| size_bytes).sum();
    let mut count = entries.len();
    let last = entries.into_iter().find(|(_, size_bytes)| {
        (bytes, count) = (bytes - size_bytes, count - 1);
        bytes <= max_bytes / 8 * 7 && count <= max_entries / 8 * 7
    });
    last.map(|(rank, _)| rank)
}
