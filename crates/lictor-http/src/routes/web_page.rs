//! Serves the web UI, which is prebuilt from `ui/` and embedded in the binary. It is served under
//! [`DEFAULT_UI_PATH`] or the configured path, and under [`DASHBOARD_PATH`].
//!
//! The UI is a single-page application whose script selects the view from the URL, so every path that is not
//! a static file returns `index.html`. This module does not access the state: the UI is an ordinary API
//! client.

use std::sync::LazyLock;

use bytes::Bytes;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Method, StatusCode};
use lictor_proto::Sha256;

use crate::answer::pack::gzip;
use crate::answer::reply::Reply;
use crate::request::ctx::HeaderFacts;

/// Consul's default path for the web UI.
const HOME: &str = "/ui/";
/// The path of etcd's dashboard.
const DASHBOARD: &str = "/mod/dashboard/";
/// The contents of `index.html`, with links relative to [`DEFAULT_UI_PATH`].
const TEXT: &str = include_str!("../../../../ui/dist/index.html");

/// The Content Security Policy. Scripts and styles load only from this server. API requests may go to any
/// host, because the user can point the UI at another server that allows it through CORS.
const SECURITY_POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
     connect-src 'self' http: https:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
);

/// An embedded file of the web UI, in plain and gzip form.
struct File {
    name: &'static str,
    content_type: HeaderValue,
    body: Bytes,
    packed: Bytes,
    /// A prefix of the content's hash. It is the `ETag`, and the UI passes it as the query string when it
    /// requests the file.
    version: String,
}

impl File {
    fn new(name: &'static str, content_type: &'static str, body: impl Into<Bytes>) -> Self {
        let body = body.into();
        let hash = Sha256::digest(&body);
        Self {
            name,
            content_type: HeaderValue::from_static(content_type),
            packed: gzip(&body).into(),
            body,
            version: hex::encode(&hash[..6]),
        }
    }

    /// Builds the response for this file. `is_immutable` means that the URL names this exact version, so the
    /// response can be cached indefinitely.
    fn answer(&self, headers: &HeaderMap, forever: bool) -> Reply {
        let tag = format!("\"{}\"", self.version);
        let known = headers.get_all(header::IF_NONE_MATCH).iter();
        let is_known = known.filter_map(|value| value.to_str().ok()).any(|tags| {
            tags.split(',')
                .any(|one| one.trim().trim_start_matches("W/") == tag)
        });
        let reply = if is_known {
            Reply::empty(StatusCode::NOT_MODIFIED)
        } else if HeaderFacts::read(headers).gzip {
            Reply::file(self.content_type.clone(), self.packed.clone())
                .with_header(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"))
        } else {
            Reply::file(self.content_type.clone(), self.body.clone())
        };
        let caching = if forever {
            "public, max-age=31536000, immutable"
        } else {
            "no-cache"
        };
        let reply = reply
            .with_header(header::CACHE_CONTROL, HeaderValue::from_static(caching))
            .with_header(header::VARY, HeaderValue::from_static("Accept-Encoding"))
            .with_header(
                header::X_CONTENT_TYPE_OPTIONS,
                HeaderValue::from_static("nosniff"),
            );
        match HeaderValue::try_from(tag) {
            Ok(tag) => reply.with_header(header::ETAG, tag),
            Err(_) => reply,
        }
    }
}

macro_rules! file {
    ($name:literal, $content_type:literal) => {
        File::new(
            $name,
            $content_type,
            &include_bytes!(concat!("../../../../ui/dist/", $name))[..],
        )
    };
}

static PAGE: LazyLock<File> = LazyLock::new(|| index(TEXT));

fn index(text: impl Into<Bytes>) -> File {
    File::new("index.html", "text/html; charset=utf-8", text)
}

static FILES: LazyLock<[File; 3]> = LazyLock::new(|| {
    [
        file!("app.js", "text/javascript; charset=utf-8"),
        file!("app.css", "text/css; charset=utf-8"),
        file!("icon.svg", "image/svg+xml"),
    ]
});

/// Serves a percent-decoded path that matches no API route. Returns `None` if the path does not belong to the
/// web UI either. `home` overrides [`DEFAULT_UI_PATH`].
pub(crate) fn answer(
    home: Option<&str>,
    method: &Method,
    path: &[u8],
    query: Option<&str>,
    headers: &HeaderMap,
) -> Option<Reply> {
    let own = home.unwrap_or(HOME);
    if path == b"/" {
        return Some(moved(StatusCode::MOVED_PERMANENTLY, own));
    }
    let home = [own, DASHBOARD]
        .into_iter()
        .find(|home| path.starts_with(&home.as_bytes()[..home.len() - 1]))?;
    let below = match path[home.len() - 1..].split_first() {
        None => return Some(moved(StatusCode::FOUND, home)),
        Some((b'/', below)) => below,
        Some(_) => return None,
    };
    if !matches!(*method, Method::GET | Method::HEAD) {
        let text = format!("method {method} not allowed");
        let reply = Reply::text(StatusCode::METHOD_NOT_ALLOWED, text);
        return Some(reply.with_header(header::ALLOW, HeaderValue::from_static("GET,HEAD")));
    }
    let Some(name) = below.strip_prefix(b"static/") else {
        return Some(page(own, headers));
    };
    let reply = match FILES.iter().find(|file| file.name.as_bytes() == name) {
        Some(file) => file.answer(headers, query == Some(&file.version)),
        None => Reply::text(StatusCode::NOT_FOUND, [path, b": File not found"].concat()),
    };
    Some(reply)
}

fn page(home: &str, headers: &HeaderMap) -> Reply {
    let reply = if home == HOME {
        PAGE.answer(headers, false)
    } else {
        index(TEXT.replace(HOME, home)).answer(headers, false)
    };
    reply
        .with_header(header::CONTENT_SECURITY_POLICY, SECURITY_POLICY)
        // The UI's URLs contain key names, which must not leak through `Referer`.
        .with_header(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"))
}

fn moved(status: StatusCode, to: &str) -> Reply {
    let reply = Reply::empty(status);
    match HeaderValue::from_str(to) {
        Ok(to) => reply.with_header(header::LOCATION, to),
        Err(_) => reply,
    }
}
