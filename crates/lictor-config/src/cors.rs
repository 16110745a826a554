//! Parses the origins that may make cross-origin (CORS) requests.

use http::Uri;
use http::header::HeaderValue;

/// Parses comma-separated lists of origins. Each origin is `*`, `null` or `SCHEME://HOST[:PORT]`.
pub(crate) fn parse_origins(lists: &[String]) -> Result<Vec<HeaderValue>, String> {
    let entries = lists.iter().flat_map(|list| list.split(','));
    let entries = entries.map(str::trim).filter(|entry| !entry.is_empty());
    entries.map(parse_origin).collect()
}

fn parse_origin(text: &str) -> Result<HeaderValue, String> {
    let value = HeaderValue::from_str(text).ok();
    value.filter(|_| is_origin(text)).ok_or_else(|| {
        format!(
            "cors: {text:?} is not an origin; expected * or SCHEME://HOST[:PORT], such as \
             http://127.0.0.1:4001"
        )
    })
}

/// Returns whether `text` is `*` or a value that a browser could send in `Origin`. An origin has no path and
/// no user name.
fn is_origin(text: &str) -> bool {
    if text == "*" || text == "null" {
        return true;
    }
    let Some((scheme, rest)) = text.split_once("://") else {
        return false;
    };
    let plain = |c: char| c.is_ascii_alphanumeric() || "+-.".contains(c);
    let has_scheme = scheme.starts_with(|c: char| c.is_ascii_alphabetic()) && scheme.chars().all(plain);
    let has_host = |uri: Uri| {
        let authority = uri.authority()?;
        // `Uri` does not validate the port when parsing, so check it here.
        let port = text.rsplit_once(']').map_or(authority.as_str(), |(_, rest)| rest);
        let has_port = port
            .split_once(':')
            .is_none_or(|(_, port)| port.parse::<u16>().is_ok());
        Some(!authority.host().is_empty() && has_port)
    };
    has_scheme
        && !rest.contains(['/', '?', '#', '@', '%'])
        && text.parse().ok().and_then(has_host) == Some(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(list: &str) -> Result<Vec<HeaderValue>, String> {
        parse_origins(&[list.to_owned()])
    }

    #[test]
    fn whitespace_around_origins_is_ignored() {
        let read = read(" http://a.example , ,https://b.example:8443,http://[::1]:80,* ")
            .expect("configuration should be valid");

        assert_eq!(
            read,
            [
                "http://a.example",
                "https://b.example:8443",
                "http://[::1]:80",
                "*"
            ]
        );
        assert!(
            parse_origins(&[String::new(), " , ".to_owned()])
                .expect("configuration should be valid")
                .is_empty()
        );
    }

    #[test]
    fn invalid_origins_are_rejected_with_one_line_error() {
        for invalid in [
            "a.example",
            "a.example:80",
            "not an origin",
            "http://",
            "://a",
            "http://a b",
            "http://a:b",
            "http://a:99999",
            "http://[::1",
            "http://[::1]:x",
            "http://a.example/",
            "http://a.example/page",
            "http://me@a.example",
            "http://%zz",
            "1http://a",
            "http://a\u{7f}",
            "**",
        ] {
            let error = read(&format!("http://ok.example,{invalid}")).expect_err(invalid);
            assert!(error.starts_with("cors: ") && !error.contains('\n'), "{error}");
        }
    }
}
