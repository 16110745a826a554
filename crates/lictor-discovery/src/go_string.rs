//! Go's literals, which both templates and provider settings use.

/// Decodes the double-quoted string at the start of `text`, and returns it with the remaining text. Returns
/// `None` if the string is unterminated or has an invalid escape sequence.
pub(crate) fn split_quoted(text: &str) -> Option<(String, &str)> {
    let mut chars = text.strip_prefix('"')?.chars();
    let mut bytes = Vec::new();
    loop {
        let decoded = match chars.next()? {
            '"' => return Some((String::from_utf8_lossy(&bytes).into_owned(), chars.as_str())),
            '\n' => return None,
            '\\' => {
                let escape = chars.next()?;
                let mut digits = |count, radix, first| {
                    (0..count).try_fold(first, |sum: u32, _| {
                        Some(sum * radix + chars.next()?.to_digit(radix)?)
                    })
                };
                match escape {
                    'x' => {
                        bytes.push(u8::try_from(digits(2, 16, 0)?).ok()?);
                        continue;
                    }
                    '0'..='7' => {
                        bytes.push(u8::try_from(digits(2, 8, escape.to_digit(8)?)?).ok()?);
                        continue;
                    }
                    'u' => char::from_u32(digits(4, 16, 0)?)?,
                    'U' => char::from_u32(digits(8, 16, 0)?)?,
                    'a' => '\x07',
                    'b' => '\x08',
                    'f' => '\x0c',
                    'n' => '\n',
                    'r' => '\r',
                    't' => '\t',
                    'v' => '\x0b',
                    '\\' | '"' => escape,
                    _ => return None,
                }
            }
            other => other,
        };
        bytes.extend(decoded.encode_utf8(&mut [0; 4]).bytes());
    }
}

/// Parses an integer with an optional sign. The prefixes `0x`, `0o`, `0b` and `0` select the base.
pub(crate) fn parse_int(text: &str) -> Option<i64> {
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text).to_ascii_lowercase();
    let (radix, digits) = match digits.split_at_checked(2) {
        Some(("0x", rest)) => (16, rest),
        Some(("0o", rest)) => (8, rest),
        Some(("0b", rest)) => (2, rest),
        _ if digits.starts_with('0') => (8, &*digits),
        _ => (10, &*digits),
    };
    let sign = if text.starts_with('-') { '-' } else { '+' };
    i64::from_str_radix(&format!("{sign}{digits}"), radix).ok()
}
