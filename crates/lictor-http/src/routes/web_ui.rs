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

use crate::request::context::ParsedHeaders;
use crate::request::query_string::Query;
use crate::response::compress::gzip;
use crate::response::reply::Reply;

/// Consul's default path for the web UI.
const DEFAULT_UI_PATH: &str = "/ui/";
/// The path at which etcd 0.4 served its dashboard. Lictor also serves its web UI there.
const DASHBOARD_PATH: &str = "/mod/dashboard/";
/// The contents of `index.html`, with links relative to [`DEFAULT_UI_PATH`].
const INDEX_HTML: &str = include_str!("../../../../ui/dist/index.html");

/// The Content Security Policy. Scripts and styles load only from this server. API requests may go to any
/// host, because the user can point the UI at another server that allows it through CORS.
const SECURITY_POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
     connect-src 'self' http: https:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
);

/// An embedded file of the web UI, in plain and gzip form.
struct StaticFile {
    name: &'static str,
    content_type: HeaderValue,
    body: Bytes,
    gzipped: Bytes,
    /// The file's version: a prefix of the hash of its content. It is the `ETag`, and the UI passes it as the
    /// query string when it requests the file.
    version: String,
}

impl StaticFile {
    fn new(name: &'static str, content_type: &'static str, body: impl Into<Bytes>) -> Self {
        let body = body.into();
        let hash = Sha256::digest(&body);
        Self {
            name,
            content_type: HeaderValue::from_static(content_type),
            gzipped: gzip(&body).into(),
            body,
            version: hex::encode(&hash[..6]),
        }
    }

    /// Builds the response for this file. `is_immutable` means that the URL names this exact version, so the
    /// response can be cached indefinitely.
    fn response(&self, headers: &HeaderMap, is_immutable: bool) -> Reply {
        let tag = format!("\"{}\"", self.version);
        let client_tags = headers.get_all(header::IF_NONE_MATCH).iter();
        let is_cached = client_tags.filter_map(|value| value.to_str().ok()).any(|tags| {
            tags.split(',')
                .any(|candidate| candidate.trim().trim_start_matches("W/") == tag)
        });
        let reply = if is_cached {
            Reply::empty(StatusCode::NOT_MODIFIED)
        } else if ParsedHeaders::parse(headers).gzip {
            Reply::file(self.content_type.clone(), self.gzipped.clone())
                .with_header(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"))
        } else {
            Reply::file(self.content_type.clone(), self.body.clone())
        };
        let caching = if is_immutable {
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
        StaticFile::new(
            $name,
            $content_type,
            &include_bytes!(concat!("../../../../ui/dist/", $name))[..],
        )
    };
}

static INDEX_FILE: LazyLock<StaticFile> = LazyLock::new(|| index(INDEX_HTML));

fn index(text: impl Into<Bytes>) -> StaticFile {
    StaticFile::new("index.html", "text/html; charset=utf-8", text)
}

static FILES: LazyLock<[StaticFile; 3]> = LazyLock::new(|| {
    [
        file!("app.js", "text/javascript; charset=utf-8"),
        file!("app.css", "text/css; charset=utf-8"),
        file!("icon.svg", "image/svg+xml"),
    ]
});

/// Serves a percent-decoded path that matches no API route. Returns `None` if the path does not belong to the
/// web UI either. `home` overrides [`DEFAULT_UI_PATH`].
pub(crate) fn serve(
    home: Option<&str>,
    method: &Method,
    path: &[u8],
    query: Option<&str>,
    headers: &HeaderMap,
) -> Option<Reply> {
    let ui_path = home.unwrap_or(DEFAULT_UI_PATH);
    // Keep the query in a redirect if it has `?dc`. Otherwise a link to another datacenter would open the UI for this one.
    let with_datacenter = |home: &str| match query.filter(|query| Query::new(query.as_bytes()).has("dc")) {
        Some(query) => format!("{home}?{query}"),
        None => home.to_owned(),
    };
    if path == b"/" {
        return Some(redirect(StatusCode::MOVED_PERMANENTLY, &with_datacenter(ui_path)));
    }
    let home = [ui_path, DASHBOARD_PATH]
        .into_iter()
        .find(|home| path.starts_with(&home.as_bytes()[..home.len() - 1]))?;
    let rest = match path[home.len() - 1..].split_first() {
        None => return Some(redirect(StatusCode::FOUND, &with_datacenter(home))),
        Some((b'/', rest)) => rest,
        Some(_) => return None,
    };
    if !matches!(*method, Method::GET | Method::HEAD) {
        let text = format!("method {method} not allowed");
        let reply = Reply::text(StatusCode::METHOD_NOT_ALLOWED, text);
        return Some(reply.with_header(header::ALLOW, HeaderValue::from_static("GET,HEAD")));
    }
    let Some(name) = rest.strip_prefix(b"static/") else {
        return Some(index_response(ui_path, headers));
    };
    let reply = match FILES.iter().find(|file| file.name.as_bytes() == name) {
        Some(file) => file.response(headers, query == Some(&file.version)),
        None => Reply::text(StatusCode::NOT_FOUND, [path, b": File not found"].concat()),
    };
    Some(reply)
}

fn index_response(home: &str, headers: &HeaderMap) -> Reply {
    let reply = if home == DEFAULT_UI_PATH {
        INDEX_FILE.response(headers, false)
    } else {
        index(INDEX_HTML.replace(DEFAULT_UI_PATH, home)).response(headers, false)
    };
    reply
        .with_header(header::CONTENT_SECURITY_POLICY, SECURITY_POLICY)
        // The UI's URLs contain key names, which must not leak through `Referer`.
        .with_header(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"))
}

fn redirect(status: StatusCode, to: &str) -> Reply {
    let reply = Reply::empty(status);
    match HeaderValue::from_str(to) {
        Ok(to) => reply.with_header(header::LOCATION, to),
        Err(_) => reply,
    }
}
