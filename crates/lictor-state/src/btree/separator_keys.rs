//! The separator keys of an inner node, laid out so that a search rarely follows a pointer.
//!
//! The prefix common to all separators is skipped. The next four bytes of each separator are stored inline as
//! an integer, called its *head*. Sixteen heads fit in one cache line, and full keys are compared only when
//! heads are equal.

use std::cmp::Ordering;

use smallvec::SmallVec;
use triomphe::ThinArc;

use super::node::FAN_OUT;

/// Returns the *head* of `key`: the four bytes after the first `common` bytes, as a zero-padded big-endian
/// integer. Sorted keys with the same first `common` bytes have non-decreasing heads.
fn head(key: &[u8], common: usize) -> u32 {
    let rest = key.get(common..).unwrap_or_default();
    if let Some(four) = rest.first_chunk::<4>() {
        return u32::from_be_bytes(*four);
    }
    let mut padded = [0; 4];
    padded[..rest.len()].copy_from_slice(rest);
    u32::from_be_bytes(padded)
}

/// Searches sorted keys by comparing `heads` (the four bytes of each key after their common prefix) before
/// the full keys. Returns `Ok` with the position of `key`, or `Err` with its insertion point. The insertion
/// point is only correct if `key` starts with the common prefix; an `Ok` result is always correct.
fn search<'a>(
    heads: &[u32],
    common: usize,
    key: &[u8],
    key_at: impl Fn(usize) -> &'a [u8],
) -> Result<usize, usize> {
    let wanted = head(key, common);
    // Count the smaller elements instead of using a binary search: counting is branch-free, and so faster for
    // at most 16 elements.
    let mut at: usize = heads.iter().map(|&head| usize::from(head < wanted)).sum();
    while heads.get(at) == Some(&wanted) {
        match key_at(at).cmp(key) {
            Ordering::Less => at += 1,
            Ordering::Equal => return Ok(at),
            Ordering::Greater => return Err(at),
        }
    }
    Err(at)
}

/// The keys that separate the children of an inner node.
#[derive(Clone)]
pub(super) struct Separators {
    heads: SmallVec<[u32; FAN_OUT]>,
    common: usize,
    /// The end offset of each separator (4 bytes each), followed by the separators. All copies of the node
    /// share this buffer.
    packed: ThinArc<(), u8>,
}

impl Separators {
    /// Packs separators, which must be in ascending order.
    pub(super) fn pack<'a>(seps: impl Iterator<Item = &'a [u8]> + Clone) -> Self {
        let mut packed = Vec::new();
        let mut end = seps.clone().count() * size_of::<u32>();
        for sep in seps.clone() {
            end += sep.len();
            packed.extend_from_slice(&u32::try_from(end).unwrap_or(u32::MAX).to_ne_bytes());
        }
        seps.clone().for_each(|sep| packed.extend_from_slice(sep));
        let common = seps.clone().next().map_or(0, |first| {
            common_prefix_len(first, seps.clone().last().unwrap_or(first))
        });
        Self {
            heads: seps.map(|sep| head(sep, common)).collect(),
            common,
            packed: ThinArc::from_header_and_slice((), &packed),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.heads.len()
    }

    pub(super) fn get(&self, at: usize) -> &[u8] {
        let start = if at == 0 {
            self.len() * size_of::<u32>()
        } else {
            self.end(at - 1)
        };
        &self.packed.slice[start..self.end(at)]
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> + Clone {
        (0..self.len()).map(|at| self.get(at))
    }

    /// Returns the number of separators that are less than or equal to `key`, which is the position of the
    /// child that covers `key`.
    pub(super) fn find(&self, key: &[u8]) -> usize {
        if self.len() == 0 {
            return 0;
        }
        let start = self.len() * size_of::<u32>();
        let shared = &self.packed.slice[start..start + self.common];
        if !key.starts_with(shared) {
            return if key < shared { 0 } else { self.len() };
        }
        match search(&self.heads, self.common, key, |at| self.get(at)) {
            Ok(at) => at + 1,
            Err(at) => at,
        }
    }

    fn end(&self, at: usize) -> usize {
        let ends = &self.packed.slice[at * size_of::<u32>()..];
        ends.first_chunk()
            .map_or(0, |end| u32::from_ne_bytes(*end) as usize)
    }
}

fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Returns the shortest key that is greater than `left` and less than or equal to `right`.
pub(super) fn shortest_separator(left: &[u8], right: &[u8]) -> Box<[u8]> {
    right[..(common_prefix_len(left, right) + 1).min(right.len())].into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packed(seps: &[&'static str]) -> Separators {
        Separators::pack(seps.iter().map(|sep| sep.as_bytes()))
    }

    #[test]
    fn find_returns_the_child_that_covers_the_key() {
        let seps = packed(&["app/a", "app/abcdefghi1", "app/abcdefghi2", "app/b"]);

        for (key, child) in [
            ("", 0),
            ("aaa", 0),
            ("app/", 0),
            ("app/a", 1),
            ("app/abcdefghi", 1),
            ("app/abcdefghi1", 2),
            ("app/abcdefghi11", 2),
            ("app/abcdefghi2", 3),
            ("app/az", 3),
            ("app/b", 4),
            ("b", 4),
        ] {
            assert_eq!(seps.find(key.as_bytes()), child, "{key}");
        }
    }

    #[test]
    fn zero_bytes_are_distinguished_from_head_padding() {
        let seps = packed(&["a", "a\0", "a\0\0"]);

        assert_eq!(seps.find(b"a"), 1);
        assert_eq!(seps.find(b"a\0"), 2);
        assert_eq!(seps.find(b"a\0\0\0"), 3);
    }

    #[test]
    fn find_handles_zero_or_one_separator() {
        assert_eq!(packed(&["m"]).find(b"l"), 0);
        assert_eq!(packed(&["m"]).find(b"m"), 1);
        assert_eq!(packed(&["m"]).find(b"mm"), 1);
        assert_eq!(packed(&["m"]).find(b""), 0);
        assert_eq!(packed(&[]).find(b"x"), 0);
    }

    #[test]
    fn separator_is_the_shortest_dividing_key() {
        assert_eq!(&*shortest_separator(b"app/1", b"app/2/long"), b"app/2");
        assert_eq!(&*shortest_separator(b"a", b"ab"), b"ab");
    }
}
