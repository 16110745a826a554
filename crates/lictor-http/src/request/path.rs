//! Path normalization before routing: cleaning, percent-decoding, and rejection of unprintable characters.

use std::borrow::Cow;

use lictor_proto::go_compat;

/// Removes repeated slashes and dot segments, keeping a trailing slash. Returns `None` if the path is already
/// clean. Operates on the raw path, so percent-encoded slashes and dots are not affected.
pub(crate) fn cleaned(path: &str) -> Option<String> {
    if is_clean(path.as_bytes()) {
        return None;
    }
    let mut segments: Vec<&str> = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            other => segments.push(other),
        }
    }
    let mut clean = String::with_capacity(path.len() + 1);
    for segment in &segments {
        clean.push('/');
        clean.push_str(segment);
    }
    if clean.is_empty() || path.ends_with('/') {
        clean.push('/');
    }
    (clean != path).then_some(clean)
}

/// Returns whether the path has an empty or dot segment, however it is percent-encoded.
pub(crate) fn has_empty_or_dot_segment(path: &str) -> bool {
    !is_clean(&Cow::from(percent_encoding::percent_decode_str(path)))
}

fn is_clean(path: &[u8]) -> bool {
    if path.first() != Some(&b'/') {
        return false;
    }
    let mut after_slash = false;
    for (at, byte) in path.iter().enumerate() {
        match byte {
            b'/' if after_slash => return false,
            b'/' => after_slash = true,
            b'.' if after_slash => match &path[at + 1..] {
                [] | [b'/', ..] | [b'.'] | [b'.', b'/', ..] => return false,
                _ => after_slash = false,
            },
            _ => after_slash = false,
        }
    }
    true
}

/// The reason why a path is invalid.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BadPath {
    /// A malformed percent escape.
    Escape,
    /// A control character or another unprintable character.
    Unprintable,
}

/// Percent-decodes a path. Invalid UTF-8 is allowed.
///
/// # Errors
///
/// Returns [`BadPath`] for a malformed escape or an unprintable character.
pub(crate) fn decoded(path: &str) -> Result<Cow<'_, [u8]>, BadPath> {
    if path.bytes().all(|b| matches!(b, b' '..=b'~') && b != b'%') {
        return Ok(Cow::Borrowed(path.as_bytes()));
    }
    for (at, _) in path.match_indices('%') {
        let digits = path.as_bytes().get(at + 1..at + 3);
        if !digits.is_some_and(|d| d.iter().all(u8::is_ascii_hexdigit)) {
            return Err(BadPath::Escape);
        }
    }
    let bytes: Vec<u8> = percent_encoding::percent_decode_str(path).collect();
    let is_printable = bytes
        .utf8_chunks()
        .all(|chunk| chunk.valid().chars().all(go_compat::is_print));
    if is_printable {
        Ok(Cow::Owned(bytes))
    } else {
        Err(BadPath::Unprintable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_slashes_and_dot_segments_are_cleaned() {
        for (path, clean) in [
            ("//v1/kv/a", "/v1/kv/a"),
            ("/v1/kv/a//b", "/v1/kv/a/b"),
            ("/v1/kv/a/./b", "/v1/kv/a/b"),
            ("/v1/kv/x/../a/b", "/v1/kv/a/b"),
            ("/v1/kv/a/..", "/v1/kv"),
            ("/v1/kv//", "/v1/kv/"),
            ("/../../x", "/x"),
            ("//", "/"),
            ("/.", "/"),
            ("*", "/*"),
        ] {
            assert_eq!(cleaned(path).as_deref(), Some(clean), "{path}");
        }
    }

    #[test]
    fn clean_paths_are_unchanged() {
        for path in [
            "/",
            "/v1/kv/",
            "/v1/kv/a/...",
            "/v1/kv/a/..b",
            "/v1/kv/a.b/.c",
            "/v1/kv/a%2F%2Fb/%2E",
        ] {
            assert_eq!(cleaned(path), None, "{path}");
        }
    }

    #[test]
    fn unprintable_characters_are_rejected_but_invalid_utf8_is_not() {
        for path in ["/a%00b", "/a%0A", "/a%7F", "/%C2%85", "/%E2%80%A8"] {
            assert_eq!(decoded(path), Err(BadPath::Unprintable), "{path}");
        }
        assert_eq!(decoded("/a%FFb").unwrap().as_ref(), b"/a\xffb");
        assert_eq!(decoded("/%20x%2Fy").unwrap().as_ref(), b"/ x/y");
        assert_eq!(decoded("/%zz"), Err(BadPath::Escape));
        assert_eq!(decoded("/%2"), Err(BadPath::Escape));
    }
}
