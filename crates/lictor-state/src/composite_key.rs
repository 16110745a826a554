//! Composite table keys, and case folding of catalog names.

use bytes::Bytes;
use lictor_proto::SessionId;

/// Converts a node, service or check name to lowercase, because Consul compares these names
/// case-insensitively. Rows keep the original spelling; the folded form is used in keys and in
/// [`Dirty`](crate::Dirty).
pub fn fold_name(name: &str) -> Bytes {
    Bytes::from(name.to_lowercase().into_bytes())
}

/// The bytes that terminate a name in a composite key.
pub(crate) const NAME_END: [u8; 2] = [0, 1];

/// Passes the escaped form of `name`, including its terminator, to `push` in parts.
pub(crate) fn escape_name(name: &[u8], mut push: impl FnMut(&[u8])) {
    for part in name.split_inclusive(|byte| *byte == 0) {
        push(part);
        if part.ends_with(&[0]) {
            push(&[0xff]);
        }
    }
    push(&NAME_END);
}

/// Reverses [`escape_name`] for a name without its terminator. Returns `None` if an escape is invalid.
pub(crate) fn unescape_name(escaped: &[u8]) -> Option<Vec<u8>> {
    let (mut name, mut bytes) = (Vec::with_capacity(escaped.len()), escaped.iter());
    while let Some(&byte) = bytes.next() {
        name.push(byte);
        if byte == 0 && bytes.next() != Some(&0xff) {
            return None;
        }
    }
    Some(name)
}

/// A composite table key, built by appending its parts.
///
/// Catalog names are converted to lowercase. Each name is terminated by `00 01`, and a `00` inside it is
/// escaped as `00 FF`. Keys therefore sort part by part, and a key is a prefix of another key only if their
/// leading parts are equal.
#[derive(Default)]
pub(crate) struct Key(Vec<u8>);

impl Key {
    /// Returns an empty key with enough capacity that appending its parts rarely reallocates.
    fn with_room() -> Self {
        Self(Vec::with_capacity(96))
    }

    /// Starts a key with a case-insensitive name.
    pub(crate) fn name(name: &str) -> Self {
        Self::with_room().and_name(name)
    }

    /// Starts a key with a case-sensitive name.
    pub(crate) fn exact(name: &[u8]) -> Self {
        let mut key = Self(Vec::with_capacity(name.len() + 2));
        key.push_name(name);
        key
    }

    /// Returns the common prefix of all keys that start with a case-sensitive name that starts with `prefix`.
    pub(crate) fn exact_prefix(prefix: &[u8]) -> Self {
        let mut key = Self::exact(prefix);
        key.0.truncate(key.0.len() - NAME_END.len());
        key
    }

    /// Starts a key with raw bytes.
    pub(crate) fn bytes(bytes: &[u8]) -> Self {
        Self(bytes.to_vec())
    }

    /// Starts a key with the 16 bytes of a session ID.
    pub(crate) fn session(id: SessionId) -> Self {
        Self::with_room().and_bytes(&id.0)
    }

    /// Starts a key with a big-endian index.
    pub(crate) fn index(index: u64) -> Self {
        Self(index.to_be_bytes().to_vec())
    }

    pub(crate) fn and_name(mut self, name: &str) -> Self {
        if !name.is_ascii() {
            self.push_name(name.to_lowercase().as_bytes());
            return self;
        }
        // Most names need no temporary copy. The escapes have no letters.
        let start = self.0.len();
        self.0.reserve(2 * name.len() + 2 * NAME_END.len());
        self.push_name(name.as_bytes());
        self.0[start..].make_ascii_lowercase();
        self
    }

    /// Appends a case-sensitive name.
    pub(crate) fn and_name_bytes(mut self, name: &[u8]) -> Self {
        self.push_name(name);
        self
    }

    fn push_name(&mut self, name: &[u8]) {
        escape_name(name, |part| self.0.extend_from_slice(part));
    }

    pub(crate) fn and_bytes(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }

    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.0
    }
}

impl std::ops::Deref for Key {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

/// Returns the table key of a lock queue entry: the name of the lock, followed by the index at which the
/// entry was added.
pub(crate) fn queue_entry_key(name: &[u8], index: u64) -> Key {
    Key::exact(name).and_bytes(&index.to_be_bytes())
}

/// Whether a tombstone records the deletion of one key or of a whole prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TombstoneKind {
    Key = 0,
    Prefix = 1,
}

/// Returns a tombstone's key in the reap index, which orders all tombstones by deletion index so that garbage
/// collection is a range scan.
pub(crate) fn reap_key(index: u64, kind: TombstoneKind, key: &[u8]) -> Key {
    Key::index(index).and_bytes(&[kind as u8]).and_bytes(key)
}

/// Splits a key built by [`reap_key`] into the tombstone's kind and the deleted key or prefix.
pub(crate) fn split_reap_key(key: &[u8]) -> (TombstoneKind, &[u8]) {
    let (header, rest) = key.split_at(9);
    (
        if header[8] == 0 {
            TombstoneKind::Key
        } else {
            TombstoneKind::Prefix
        },
        rest,
    )
}

#[cfg(test)]
mod tests {
    use super::Key;

    fn pair(a: &str, b: &str) -> Vec<u8> {
        Key::name(a).and_name(b).into_bytes()
    }

    #[test]
    fn different_names_produce_different_keys() {
        assert_ne!(pair("a\0", "b"), pair("a", "\0b"));
        assert_ne!(pair("a\0\u{1}b", "c"), pair("a", "b\0\u{1}c"));
        assert!(!pair("ab", "c").starts_with(&Key::name("a")));
        assert!(!pair("a\0", "c").starts_with(&Key::name("a")));
    }

    #[test]
    fn keys_sort_part_by_part_and_ignore_case() {
        assert!(pair("a", "z") < pair("ab", "a"));
        assert!(pair("a", "z") < pair("a\0", "a"));
        assert_eq!(pair("Node", "Web"), pair("node", "web"));
    }
}
