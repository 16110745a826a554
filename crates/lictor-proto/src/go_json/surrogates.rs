//! Replaces JSON escapes of unpaired UTF-16 surrogates, which Go accepts but `serde_json` rejects.

/// Returns the JSON with each unpaired surrogate escape replaced by U+FFFD, or `None` if there is none.
pub(super) fn replace_unpaired(json: &str) -> Option<String> {
    let mut unpaired = Vec::new();
    let bytes = json.as_bytes();
    let mut at = 0;
    while let Some(next) = memchr::memchr(b'\\', &bytes[at..]) {
        at += next;
        at += match surrogate_at(&bytes[at..]) {
            None => 2,
            Some(Surrogate::High) if surrogate_at(&bytes[at + ESCAPE_LEN..]) == Some(Surrogate::Low) => {
                2 * ESCAPE_LEN
            }
            Some(_) => {
                unpaired.push(at);
                ESCAPE_LEN
            }
        };
        if at > bytes.len() {
            break;
        }
    }
    if unpaired.is_empty() {
        return None;
    }
    let mut text = json.to_owned();
    for at in unpaired {
        text.replace_range(at..at + ESCAPE_LEN, "\\ufffd");
    }
    Some(text)
}

/// Length of a `\uXXXX` escape.
const ESCAPE_LEN: usize = 6;

#[derive(Debug, PartialEq, Eq)]
enum Surrogate {
    High,
    Low,
}

/// Returns the kind of surrogate that `bytes` starts with, if it starts with a surrogate escape.
fn surrogate_at(bytes: &[u8]) -> Option<Surrogate> {
    let digits = bytes.strip_prefix(b"\\u")?.get(..4)?;
    let digits = std::str::from_utf8(digits).ok()?;
    // Check the digits explicitly, because `from_str_radix` would also accept a sign, as in `+123`.
    let is_hex = digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    match u16::from_str_radix(digits, 16).ok().filter(|_| is_hex)? {
        0xd800..=0xdbff => Some(Surrogate::High),
        0xdc00..=0xdfff => Some(Surrogate::Low),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected results were recorded from Consul.
    #[test]
    fn unpaired_surrogates_are_replaced() {
        for (json, text) in [
            (r#""\ud800""#, "\u{fffd}"),
            (r#""\uDC00x""#, "\u{fffd}x"),
            (r#""\ud800\ud800""#, "\u{fffd}\u{fffd}"),
            (r#""a\ud800\n""#, "a\u{fffd}\n"),
            (r#""\ud800\u0041""#, "\u{fffd}A"),
            (r#""\ud800\\u""#, "\u{fffd}\\u"),
            (r#""\ud800\udbff\udc00""#, "\u{fffd}\u{10fc00}"),
            (r#""é\udfff""#, "é\u{fffd}"),
        ] {
            let replaced = replace_unpaired(json).unwrap();
            assert_eq!(serde_json::from_str::<String>(&replaced).unwrap(), text, "{json}");
        }
    }

    #[test]
    fn other_json_is_unchanged() {
        for json in [
            "",
            "\\",
            r#""plain""#,
            r#""\ud83d\ude00""#,
            r#""\\ud800""#,
            r#""\\\\ud800""#,
            r#""\u00e9\n""#,
            r#""\u+d80""#,
            r#""\ud8"#,
            r#""\ué12""#,
        ] {
            assert_eq!(replace_unpaired(json), None, "{json}");
        }
    }
}
