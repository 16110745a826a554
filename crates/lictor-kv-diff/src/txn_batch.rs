//! Groups operations into the bodies of transactions.

use lictor_proto::go_compat;
use serde::Serialize;

/// The operations of the next transaction.
#[derive(Debug)]
pub struct TxnBatch {
    ops_max: usize,
    body_max_bytes: usize,
    /// A JSON array without its closing bracket, or nothing.
    body: Vec<u8>,
    ops: usize,
}

impl TxnBatch {
    /// Creates an empty batch with these limits. An operation that exceeds `body_max_bytes` gets a transaction of its own.
    pub fn new(ops_max: usize, body_max_bytes: usize) -> Self {
        Self {
            ops_max,
            body_max_bytes,
            body: Vec::new(),
            ops: 0,
        }
    }

    /// Adds an operation. If it does not fit, returns the full batch as [`Self::take`] would, and starts a new batch with it.
    pub fn push(&mut self, op: &impl Serialize) -> Result<Option<Vec<u8>>, serde_json::Error> {
        let json = serde_json::to_vec(op)?;
        let fits =
            self.ops < self.ops_max && self.body.len() + json.len() + ",]".len() <= self.body_max_bytes;
        let full = if fits { None } else { self.take() };
        self.body.push(if self.ops == 0 { b'[' } else { b',' });
        self.body.extend(json);
        self.ops += 1;
        Ok(full)
    }

    /// Empties the batch. Returns its operations as a JSON array on one line, if it had any.
    pub fn take(&mut self) -> Option<Vec<u8>> {
        (std::mem::take(&mut self.ops) > 0).then(|| {
            self.body.push(b']');
            std::mem::take(&mut self.body)
        })
    }
}

/// Returns `true` if a URL path can address `key`. Servers normalize paths such as `a//b`, `a/./b` and
/// `a/../b`, and reject non-printable characters.
pub fn is_url_safe(key: &str) -> bool {
    let mut parts = key.split('/').rev();
    let last = parts.next().unwrap_or_default();
    // Detect non-printable characters by quoting the key: escaping them makes the result longer than the
    // quotes and backslashes account for. Also reject U+FFFD, which may stand for invalid UTF-8 in the real
    // key.
    let is_printable =
        go_compat::quote(key.as_bytes()).len() == key.len() + 2 + key.matches(['"', '\\']).count();
    is_printable
        && !key.contains(char::REPLACEMENT_CHARACTER)
        && ![".", ".."].contains(&last)
        && parts.all(|part| !["", ".", ".."].contains(&part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_is_filled_exactly_to_its_limits() {
        let bodies = |ops_max, body_max_bytes, ops: &[u32]| {
            let mut batch = TxnBatch::new(ops_max, body_max_bytes);
            let mut full: Vec<_> = ops.iter().filter_map(|op| batch.push(op).unwrap()).collect();
            full.extend(batch.take());
            String::from_utf8(full.concat()).unwrap()
        };

        assert_eq!(bodies(2, 99, &[]), "");
        assert_eq!(bodies(2, 99, &[1, 2, 3, 4, 5]), "[1,2][3,4][5]");
        assert_eq!(bodies(9, 6, &[1, 22, 3, 444]), "[1,22][3][444]");
        assert_eq!(bodies(9, 6, &[1, 2_222_222, 3, 4]), "[1][2222222][3,4]");
    }

    #[test]
    fn keys_that_servers_normalize_are_not_url_safe() {
        for key in ["a", "a/", "a/b", "a/.b", "a/b..", "", "\u{fc} \"\\"] {
            assert!(is_url_safe(key), "{key:?}");
        }
        for key in [
            "/", "/a", "a//b", "a//", "./a", "a/./b", "a/../b", "a/..", ".", "a\tb",
        ] {
            assert!(!is_url_safe(key), "{key:?}");
        }
    }
}
