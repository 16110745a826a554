//! Lazy access to the query string. Nothing is parsed or copied until a handler requests a parameter.

use std::borrow::Cow;

/// The raw query string of a request, without the leading `?`.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Query<'a>(&'a [u8]);

impl<'a> Query<'a> {
    pub(crate) fn new(raw: &'a [u8]) -> Self {
        Self(raw)
    }

    /// Returns `true` if Go's `url.ParseQuery` would accept the query: it has no unescaped `;` and no
    /// malformed escape.
    pub(crate) fn is_valid(self) -> bool {
        let mut at = 0;
        while let Some(byte) = self.0.get(at) {
            match byte {
                b';' => return false,
                b'%' => {
                    let digits = self.0.get(at + 1..at + 3);
                    if !digits.is_some_and(|d| d.iter().all(u8::is_ascii_hexdigit)) {
                        return false;
                    }
                    at += 3;
                }
                _ => at += 1,
            }
        }
        true
    }

    /// Returns the first value of a parameter. A parameter without `=` has an empty value.
    pub(crate) fn get(self, name: &str) -> Option<Cow<'a, [u8]>> {
        self.all(name).next()
    }

    /// Returns the first value as a string. Invalid UTF-8 is replaced with U+FFFD.
    pub(crate) fn text(self, name: &str) -> Option<Cow<'a, str>> {
        self.get(name).map(lossy)
    }

    /// Returns the first value unless it is empty. Consul treats most empty parameters as absent.
    pub(crate) fn non_empty(self, name: &str) -> Option<Cow<'a, str>> {
        self.text(name).filter(|value| !value.is_empty())
    }

    /// Returns `true` if a flag is present, regardless of its value. `?raw=false` counts as set.
    pub(crate) fn has(self, name: &str) -> bool {
        !self.0.is_empty() && self.get(name).is_some()
    }

    /// Returns all values of a repeatable parameter.
    pub(crate) fn all(self, name: &str) -> impl Iterator<Item = Cow<'a, [u8]>> {
        self.raw_pairs()
            .filter(move |(key, _)| is_name(key, name.as_bytes()))
            .map(|(_, value)| unescape(value))
    }

    /// Returns all decoded name-value pairs in request order.
    pub(crate) fn pairs(self) -> impl Iterator<Item = (Cow<'a, [u8]>, Cow<'a, [u8]>)> {
        self.raw_pairs()
            .map(|(key, value)| (unescape(key), unescape(value)))
    }

    /// Returns `path` and the parameters that can affect the body of a read, each preceded by its length. Reads that differ
    /// only in their token, or in the state for which they wait, get the same result.
    pub(crate) fn canonical_target(self, path: &[u8]) -> Vec<u8> {
        const IGNORED: [&[u8]; 9] = [
            b"token",
            b"index",
            b"position",
            b"wait",
            b"stale",
            b"max_stale",
            b"consistent",
            b"cached",
            b"dc",
        ];
        let mut target = Vec::with_capacity(path.len() + 64);
        let mut push = |part: &[u8]| {
            target.extend_from_slice(&part.len().to_le_bytes());
            target.extend_from_slice(part);
        };
        push(path);
        for (name, value) in self.pairs().filter(|(name, _)| !IGNORED.contains(&&**name)) {
            push(&name);
            push(&value);
        }
        target
    }

    fn raw_pairs(self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            while let [b'&', after @ ..] = rest {
                rest = after;
            }
            if rest.is_empty() {
                return None;
            }
            // A request scans its query once for each parameter that it looks up. Values can be long, so their end is
            // found with `memchr` below. Names are short, so a plain loop is faster for them.
            let (name, after) = rest.split_at(
                rest.iter()
                    .position(|b| matches!(b, b'=' | b'&'))
                    .unwrap_or(rest.len()),
            );
            rest = after;
            let Some(after) = after.strip_prefix(b"=") else {
                return Some((name, &after[..0]));
            };
            let value;
            (value, rest) = after.split_at(memchr::memchr(b'&', after).unwrap_or(after.len()));
            Some((name, value))
        })
    }
}

fn is_name(key: &[u8], name: &[u8]) -> bool {
    // Decode `key` only if it could be a percent-encoded `name`: it must be longer, and contain `%`. A `+` would decode
    // to a space, which no parameter name has.
    key == name || (key.len() > name.len() && key.contains(&b'%') && *unescape(key) == *name)
}

/// Percent-decodes a name or value, treating `+` as a space. Malformed escapes are left unchanged.
fn unescape(raw: &[u8]) -> Cow<'_, [u8]> {
    if !raw.iter().any(|b| matches!(b, b'%' | b'+')) {
        return Cow::Borrowed(raw);
    }
    let spaced: Vec<u8> = raw.iter().map(|b| if *b == b'+' { b' ' } else { *b }).collect();
    Cow::Owned(percent_encoding::percent_decode(&spaced).collect())
}

fn lossy(bytes: Cow<'_, [u8]>) -> Cow<'_, str> {
    match bytes {
        Cow::Borrowed(bytes) => String::from_utf8_lossy(bytes),
        Cow::Owned(bytes) => Cow::Owned(String::from_utf8_lossy(&bytes).into_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_value_wins_and_names_are_case_sensitive() {
        let query = Query::new(b"index=5&index=6&Raw&a=b=c&&e%78t=%2Fx+y");

        assert_eq!(query.get("index").as_deref(), Some(&b"5"[..]));
        assert!(!query.has("raw"));
        assert_eq!(query.text("a").as_deref(), Some("b=c"));
        assert_eq!(query.text("ext").as_deref(), Some("/x y"));
        assert_eq!(query.all("index").count(), 2);
    }

    #[test]
    fn names_and_values_may_be_empty() {
        let pairs: Vec<_> = Query::new(b"&a&=b&&c=&=&d==&").raw_pairs().collect();

        let expected = [("a", ""), ("", "b"), ("c", ""), ("", ""), ("d", "=")];
        assert_eq!(
            pairs,
            expected.map(|(name, value)| (name.as_bytes(), value.as_bytes()))
        );
    }

    #[test]
    fn flags_are_set_by_presence() {
        for raw in ["raw", "raw=", "raw=false", "x=1&raw=0"] {
            assert!(Query::new(raw.as_bytes()).has("raw"), "{raw}");
        }
        assert!(!Query::new(b"").has("raw"));
        assert!(!Query::new(b"rawx").has("raw"));
    }

    #[test]
    fn semicolons_and_malformed_escapes_are_invalid() {
        for raw in ["%zz", "raw;keys", "x=%", "x=%2", "%"] {
            assert!(!Query::new(raw.as_bytes()).is_valid(), "{raw}");
        }
        for raw in ["", "&&raw", "x=%3B", "filter=a+b"] {
            assert!(Query::new(raw.as_bytes()).is_valid(), "{raw}");
        }
    }
}
