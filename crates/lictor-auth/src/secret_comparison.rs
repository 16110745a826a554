//! Constant-time comparison of token secrets.

use std::hash::{Hash, Hasher};
use std::sync::LazyLock;

use lictor_proto::builtin_acl::ANONYMOUS_SECRET;
use subtle::ConstantTimeEq as _;

/// A token secret whose equality check runs in constant time.
#[derive(Clone)]
pub struct Secret(Box<str>);

impl Secret {
    /// Returns the secret's text.
    #[inline]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the anonymous token's secret if this one is empty.
    #[inline]
    pub(crate) fn or_anonymous(&self) -> &Self {
        static ANONYMOUS: LazyLock<Secret> = LazyLock::new(|| Secret(ANONYMOUS_SECRET.into()));
        if self.0.is_empty() { &ANONYMOUS } else { self }
    }
}

impl From<String> for Secret {
    #[inline]
    fn from(text: String) -> Self {
        Self(text.into())
    }
}

impl Hash for Secret {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.hash(state);
    }
}

impl PartialEq for Secret {
    /// Compares two secrets in constant time. Works on eight bytes at a time for speed, because each `ct_eq`
    /// is a call that the compiler cannot optimize.
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        let [(ours, our_rest), (theirs, their_rest)] =
            [self, other].map(|secret| secret.0.as_bytes().as_chunks());
        let words = ours.iter().zip(theirs);
        let is_same = words.fold(our_rest.ct_eq(their_rest), |is_same, (ours, theirs)| {
            is_same & u64::from_ne_bytes(*ours).ct_eq(&u64::from_ne_bytes(*theirs))
        });
        ours.len() == theirs.len() && is_same.into()
    }
}

impl Eq for Secret {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_differ_by_any_byte_or_length() {
        let secret = |text: &str| Secret(text.into());
        let expected = "a".repeat(36);

        assert!(secret(&expected) == secret(&expected));
        for at in 0..expected.len() {
            assert!(secret(&expected) != secret(&expected[..at]));
            assert!(secret(&expected) != secret(&format!("{}b{}", &expected[..at], &expected[at + 1..])));
        }
    }
}
