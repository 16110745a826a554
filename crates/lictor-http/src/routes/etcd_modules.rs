//! Handlers for `/mod/v2`: the lock and leader election modules of etcd 0.4. Both use fair locks: FIFO locks
//! whose holder and waiters each have a TTL, independent of Consul sessions.
//!
//! These endpoints follow etcd's API: parameters come from the query or a form, responses are plain text, and
//! errors are JSON with an error code. `/v1/fair-locks`, which lists all fair locks, is a Lictor extension
//! and behaves like other `/v1` reads.

pub(crate) mod leader_election;
pub(crate) mod list_fair_locks;
pub(crate) mod lock;

use std::borrow::Cow;

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{self, HeaderName, HeaderValue};
use lictor_node::ProposeError;

use crate::request::context::RequestContext;
use crate::request::form_body::Form;
use crate::request::query_string::Query;
use crate::response::error::{ApiError, STORAGE_LIMITS};
use crate::response::reply::Reply;

/// Maximum size of a form body. This also bounds a lock's value, which every server holds in memory.
const BODY_MAX_BYTES: usize = 64 * 1024;

const X_ETCD_INDEX: HeaderName = HeaderName::from_static("x-etcd-index");

/// The request parameters from the query string and the form body.
struct Params<'a> {
    query: Query<'a>,
    form: Form,
}

impl<'a> Params<'a> {
    /// Returns the parameters of a request that has no form body.
    fn from_query(ctx: &'a RequestContext) -> Self {
        let form = Form::default();
        Self {
            query: ctx.query(),
            form,
        }
    }

    /// Returns a parameter, preferring the form over the query string. An empty value counts as absent.
    fn get(&self, name: &str) -> Option<Cow<'_, [u8]>> {
        let value = self.form.get(name).or_else(|| self.query.get(name));
        value.filter(|value| !value.is_empty())
    }

    fn bytes(&self, name: &str) -> Option<Bytes> {
        self.get(name).map(|value| Bytes::from(value.into_owned()))
    }

    /// Parses a decimal parameter like Go's `strconv.Atoi`. Returns `None` if the parameter is absent.
    fn number(&self, name: &str) -> Option<Result<i64, NotANumber>> {
        let value = self.get(name)?;
        let text = std::str::from_utf8(&value).ok();
        Some(text.and_then(|text| text.parse().ok()).ok_or(NotANumber))
    }

    /// Parses the `ttl` parameter, given in seconds, and returns it in milliseconds.
    fn ttl_ms(&self, cause: &'static str) -> Result<u64, EtcdError> {
        let seconds = match self.number("ttl") {
            Some(Ok(seconds)) => u64::try_from(seconds).ok(),
            _ => None,
        };
        let seconds = seconds.ok_or_else(|| EtcdError::new(EtcdErrorCode::TtlNotANumber, cause))?;
        Ok(seconds.saturating_mul(1000))
    }
}

struct NotANumber;

/// Reads the request's form body, or returns an empty form if there is none.
///
/// # Errors
///
/// Returns 400 if the form names a datacenter other than the one that executes the request, and the errors of
/// [`RequestContext::body`].
async fn form(ctx: &mut RequestContext) -> Result<Form, ApiError> {
    let Some(kind) = ctx.form() else {
        return Ok(Form::default());
    };
    let form = Form::new(kind, ctx.body(BODY_MAX_BYTES).await?);
    let own = ctx.api.node.identity().datacenter.as_bytes();
    let is_other = |name| {
        form.get(name)
            .is_some_and(|value| !value.is_empty() && *value != *own)
    };
    if ["dc", "datacenter"].into_iter().any(is_other) {
        return Err(ApiError::bad_request(
            "The datacenter must be given in the query string, not in the form",
        ));
    }
    Ok(form)
}

/// etcd's error codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EtcdErrorCode {
    KeyNotFound = 100,
    KeyExists = 105,
    TtlNotANumber = 202,
    TimeoutNotANumber = 205,
    NameIsRequired = 206,
    IndexOrValueIsRequired = 207,
    IndexAndValue = 208,
    InvalidField = 209,
    RaftInternal = 300,
    DuringElection = 301,
}

impl EtcdErrorCode {
    fn message(self) -> &'static str {
        match self {
            Self::KeyNotFound => "Key not found",
            Self::KeyExists => "Key already exists",
            Self::TtlNotANumber => "The given TTL in POST form is not a number",
            Self::TimeoutNotANumber => "The given timeout in POST form is not a number",
            Self::NameIsRequired => "Name is required in POST form",
            Self::IndexOrValueIsRequired => "Index or value is required",
            Self::IndexAndValue => "Index and value cannot both be specified",
            Self::InvalidField => "Invalid field",
            Self::RaftInternal => "Raft Internal Error",
            Self::DuringElection => "During Leader Election",
        }
    }

    fn status(self) -> StatusCode {
        match self {
            Self::KeyNotFound => StatusCode::NOT_FOUND,
            Self::KeyExists => StatusCode::PRECONDITION_FAILED,
            Self::RaftInternal | Self::DuringElection => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::BAD_REQUEST,
        }
    }
}

/// An error in etcd's format.
#[derive(Debug)]
struct EtcdError {
    code: EtcdErrorCode,
    cause: Cow<'static, str>,
    /// The `index` field of etcd's error body: the state store's current index, or 0 if the request failed
    /// before it reached the store.
    index: u64,
}

impl EtcdError {
    fn new(code: EtcdErrorCode, cause: impl Into<Cow<'static, str>>) -> Self {
        Self {
            code,
            cause: cause.into(),
            index: 0,
        }
    }

    fn into_reply(self) -> Reply {
        let body = crate::wire::json::to_vec(&ErrorBody {
            code: self.code as u32,
            message: self.code.message(),
            cause: &self.cause,
            index: self.index,
        });
        let body = [&body[..], b"\n"].concat();
        Reply::json_verbatim(body)
            .with_status(self.code.status())
            .with_header(X_ETCD_INDEX, HeaderValue::from(self.index))
    }
}

/// The JSON body of an etcd error.
#[derive(serde::Serialize)]
struct ErrorBody<'a> {
    #[serde(rename = "errorCode")]
    code: u32,
    message: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    cause: &'a str,
    index: u64,
}

/// An error from a `/mod/v2` handler. Conditions for which etcd has no error code, such as size limits,
/// timeouts and overload, use the errors of the `/v1` API.
#[derive(Debug)]
enum ModuleError {
    Etcd(EtcdError),
    Api(ApiError),
    /// The cluster has no space for the write.
    Full(EtcdError),
    /// This server has no leader or is shutting down, so another one may succeed.
    Unavailable(EtcdError),
}

impl From<EtcdError> for ModuleError {
    fn from(etcd_error: EtcdError) -> Self {
        Self::Etcd(etcd_error)
    }
}

impl From<ApiError> for ModuleError {
    fn from(error: ApiError) -> Self {
        Self::Api(error)
    }
}

impl From<ProposeError> for ModuleError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NoLeader | ProposeError::Stopping => {
                Self::Unavailable(EtcdError::new(EtcdErrorCode::DuringElection, ""))
            }
            ProposeError::OutcomeUnknown => {
                Self::Unavailable(EtcdError::new(EtcdErrorCode::RaftInternal, error.to_string()))
            }
            ProposeError::Overloaded | ProposeError::TooLarge(_) => Self::Api(error.into()),
            ProposeError::Storage(_) => {
                Self::Full(EtcdError::new(EtcdErrorCode::RaftInternal, error.to_string()))
            }
            error => Self::Etcd(EtcdError::new(EtcdErrorCode::RaftInternal, error.to_string())),
        }
    }
}

/// Converts a handler's result to the HTTP service's result type, rendering etcd errors as responses.
fn into_api_result(result: Result<Reply, ModuleError>) -> Result<Reply, ApiError> {
    match result {
        Ok(reply) => Ok(reply),
        Err(ModuleError::Etcd(etcd_error)) => Ok(etcd_error.into_reply()),
        Err(ModuleError::Full(etcd_error)) => Ok(etcd_error.into_reply().at_limit(STORAGE_LIMITS)),
        Err(ModuleError::Unavailable(etcd_error)) => Ok(etcd_error.into_reply().unavailable()),
        Err(ModuleError::Api(error)) => Err(error),
    }
}

/// Builds a plain-text response with `X-Content-Type-Options: nosniff`. The text may be a lock value that
/// another client wrote, so a browser must not interpret it as HTML.
fn plain_text(text: impl Into<Bytes>) -> Reply {
    Reply::text(StatusCode::OK, text).with_header(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn params(query: &'static str, form: &'static str) -> Params<'static> {
        Params {
            query: Query::new(query.as_bytes()),
            form: Form::new(
                crate::request::form_body::Encoding::UrlEncoded,
                Bytes::from_static(form.as_bytes()),
            ),
        }
    }

    #[test]
    fn form_overrides_query_and_empty_values_are_absent() {
        let params = params("ttl=60&value=q&name=n", "value=b+c&name=");

        assert_eq!(params.get("value").as_deref(), Some(&b"b c"[..]));
        assert_eq!(params.get("ttl").as_deref(), Some(&b"60"[..]));
        assert_eq!(params.get("name"), None);
        assert_eq!(params.get("Ttl"), None);
    }

    #[test]
    fn ttl_must_be_non_negative_integer_seconds() {
        for (ttl, ms) in [
            ("0", 0),
            ("60", 60_000),
            ("%2B7", 7_000),
            ("9223372036854775807", u64::MAX),
        ] {
            let form: &'static str = Box::leak(format!("ttl={ttl}").into_boxed_str());
            let found = params(form, "").ttl_ms("Acquire").unwrap();
            assert_eq!(found, ms, "{ttl}");
        }
        for query in [
            "",
            "ttl=",
            "ttl=60s",
            "ttl=1.5",
            "ttl=abc",
            "ttl=-1",
            "ttl=9223372036854775808",
            "ttl=%ff",
        ] {
            let etcd_error = params(query, "").ttl_ms("Acquire").unwrap_err();
            assert_eq!(
                (etcd_error.code, &*etcd_error.cause),
                (EtcdErrorCode::TtlNotANumber, "Acquire"),
                "{query}"
            );
        }
    }

    #[test]
    fn error_body_matches_etcd() {
        let etcd_error = EtcdError::new(EtcdErrorCode::IndexOrValueIsRequired, "Release");

        assert_eq!(
            etcd_error.into_reply().body_text(),
            "{\"errorCode\":207,\"message\":\"Index or value is required\",\"cause\":\"Release\",\"index\":0}\n"
        );
        assert!(
            !EtcdError::new(EtcdErrorCode::DuringElection, "")
                .into_reply()
                .body_text()
                .contains("cause")
        );
    }
}
