//! Parses form bodies, as sent by `curl -d` and `curl -F`.

use std::borrow::Cow;

use bytes::Bytes;
use hyper::header::{self, HeaderMap};

use super::query_string::Query;

/// The supported form encodings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    /// `application/x-www-form-urlencoded`.
    UrlEncoded,
    /// `multipart/form-data`.
    Multipart,
}

impl Encoding {
    /// Returns the encoding that `Content-Type` declares, or `None` if the body is not a form.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let value = headers.get(header::CONTENT_TYPE)?.to_str().ok()?;
        let media_type = value.split(';').next().unwrap_or_default().trim();
        if media_type.eq_ignore_ascii_case("application/x-www-form-urlencoded") {
            Some(Self::UrlEncoded)
        } else if media_type.eq_ignore_ascii_case("multipart/form-data") {
            Some(Self::Multipart)
        } else {
            None
        }
    }
}

/// The fields of a form body.
#[derive(Debug, Default)]
pub(crate) enum Form {
    #[default]
    None,
    UrlEncoded(Bytes),
    Multipart(Vec<(Vec<u8>, Bytes)>),
}

impl Form {
    pub(crate) fn new(kind: Encoding, body: Bytes) -> Self {
        match kind {
            Encoding::UrlEncoded => Self::UrlEncoded(body),
            Encoding::Multipart => Self::Multipart(fields(&body)),
        }
    }

    /// Returns the first value of a field.
    pub(crate) fn get(&self, name: &str) -> Option<Cow<'_, [u8]>> {
        match self {
            Self::None => None,
            Self::UrlEncoded(body) => Query::new(body).get(name),
            Self::Multipart(fields) => {
                let mut fields = fields.iter();
                let found = fields.find(|(field, _)| field == name.as_bytes());
                found.map(|(_, value)| Cow::Borrowed(&value[..]))
            }
        }
    }
}

/// Parses the fields of a multipart form, skipping file uploads. The boundary is taken from the first line of
/// the body.
fn fields(body: &Bytes) -> Vec<(Vec<u8>, Bytes)> {
    let mut fields = Vec::new();
    let Some(end) = find(body, b"\r\n").filter(|_| body.starts_with(b"--")) else {
        return fields;
    };
    let boundary = [b"\r\n", &body[..end]].concat();
    let mut rest = body.slice(end..);
    while let Some(part) = rest.strip_prefix(b"\r\n").map(|part| rest.slice_ref(part)) {
        let Some(end) = find(&part, &boundary) else { break };
        let (head, value) = match find(&part[..end], b"\r\n\r\n") {
            Some(at) => (&part[..at], part.slice(at + 4..end)),
            None => (&part[..0], Bytes::new()),
        };
        if let Some(name) = field_name(head) {
            fields.push((name, value));
        }
        rest = part.slice(end + boundary.len()..);
    }
    fields
}

/// Returns the field name from a part's headers, or `None` for a file upload.
fn field_name(head: &[u8]) -> Option<Vec<u8>> {
    let head = std::str::from_utf8(head).ok()?;
    let disposition = head.split("\r\n").find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("Content-Disposition").then_some(value)
    })?;
    let parameter = |key: &str| {
        disposition.split(';').find_map(|part| {
            let (name, value) = part.trim().split_once('=')?;
            name.eq_ignore_ascii_case(key)
                .then(|| value.trim_matches('"').as_bytes().to_vec())
        })
    };
    if parameter("filename").is_some() {
        return None;
    }
    parameter("name")
}

fn find(text: &[u8], needle: &[u8]) -> Option<usize> {
    text.windows(needle.len()).position(|window| window == needle)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MULTIPART: &[u8] = b"--x42\r\nContent-Disposition: form-data; name=\"value\"\r\n\r\nb\r\nar\r\n\
        --x42\r\ncontent-disposition: form-data; name=file; filename=\"f\"\r\nContent-Type: text/plain\r\n\r\nno\r\n\
        --x42\r\nContent-Disposition: form-data; name=\"ttl\"\r\n\r\n60\r\n--x42--\r\n";

    #[test]
    fn multipart_fields_are_parsed_and_files_are_skipped() {
        let form = Form::new(Encoding::Multipart, Bytes::from_static(MULTIPART));

        assert_eq!(form.get("value").as_deref(), Some(&b"b\r\nar"[..]));
        assert_eq!(form.get("ttl").as_deref(), Some(&b"60"[..]));
        assert_eq!(form.get("file"), None);
    }

    #[test]
    fn malformed_multipart_body_is_tolerated() {
        for end in 0..MULTIPART.len() {
            let form = Form::new(Encoding::Multipart, Bytes::from_static(&MULTIPART[..end]));
            let Form::Multipart(fields) = form else {
                panic!("expected a multipart form")
            };
            assert!(fields.len() <= 2, "{end}");
        }
        for body in ["", "--", "--\r\n", "\r\n\r\n", "x=y", "--a\r\n\r\n--a\r\n\r\n--a"] {
            let form = Form::new(Encoding::Multipart, Bytes::from_static(body.as_bytes()));
            assert_eq!(form.get("x"), None, "{body:?}");
        }
    }

    #[test]
    fn encoding_is_detected_from_content_type() {
        let kind = |text: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::CONTENT_TYPE, header::HeaderValue::from_static(text));
            Encoding::from_headers(&headers)
        };
        assert_eq!(
            kind("Application/X-www-form-urlencoded; charset=utf-8"),
            Some(Encoding::UrlEncoded)
        );
        assert_eq!(kind("multipart/form-data; boundary=x"), Some(Encoding::Multipart));
        assert_eq!(kind("application/json"), None);
        assert_eq!(Encoding::from_headers(&HeaderMap::new()), None);
    }
}
