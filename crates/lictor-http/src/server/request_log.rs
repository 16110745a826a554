//! Logs each request at the debug level, without its token.

use std::borrow::Cow;
use std::time::Instant;

use hyper::body::Incoming;
use hyper::{Request, Uri};
use lictor_http_transport::Caller;

use super::request_dispatch::ResponseFuture;
use crate::request::query_string::Query;
use crate::request::route::Redaction;
use crate::routes::route_table::{self, RouteMatch};

/// Replaces text that may be a secret.
const HIDDEN: &str = "<hidden>";

/// Runs `handle`, and logs the request once its response headers are ready.
#[cold]
pub(super) fn call(
    request: Request<Incoming>,
    caller: &Caller,
    handle: impl FnOnce(Request<Incoming>) -> ResponseFuture,
) -> ResponseFuture {
    let (started, method, url) = (
        Instant::now(),
        request.method().to_string(),
        redact(request.uri()),
    );
    let from = caller.to_string();
    let response = handle(request);
    ResponseFuture::Logged(Box::pin(async move {
        let response = response.await;
        let (status, latency) = (response.status().as_u16(), started.elapsed());
        tracing::debug!(method, url, from, status, ?latency, "Request finished");
        response
    }))
}

/// Returns the request target without the values that may be token secrets.
fn redact(uri: &Uri) -> String {
    let path = Cow::from(percent_encoding::percent_decode_str(uri.path()));
    match route_table::find(&path) {
        RouteMatch::Route(route, at) if route.policy.redaction != Redaction::Plain => {
            return format!("{}{}", route.path, if at < path.len() { HIDDEN } else { "" });
        }
        RouteMatch::NotFound if route_table::loggable_len_of_unknown(&path).is_some() => {
            return HIDDEN.to_owned();
        }
        _ => {}
    }
    let Some(query) = uri.query() else {
        return uri.path().to_owned();
    };
    // A client that builds its URL wrongly may put the token into another parameter, as in `?raw?token=SECRET`.
    let redact_pair = |pair: &str| {
        let has_token = |text: &[u8]| text.windows(5).any(|part| part.eq_ignore_ascii_case(b"token"));
        match Query::new(pair.as_bytes()).pairs().next() {
            Some((name, _)) if *name == *b"token" => format!("token={HIDDEN}"),
            Some((name, value)) if has_token(&name) || has_token(&value) => HIDDEN.to_owned(),
            _ => pair.to_owned(),
        }
    };
    let pairs: Vec<_> = query.split('&').map(redact_pair).collect();
    format!("{}?{}", uri.path(), pairs.join("&"))
}
