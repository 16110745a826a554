//! API errors. Maps internal errors to HTTP status codes and Consul-compatible messages in one place.

use std::borrow::Cow;

use hyper::StatusCode;
use lictor_auth::{LoginError, TokenError};
use lictor_filter::FilterError;
use lictor_node::{ProposeError, ReadError, TooManyWaiters};
use lictor_state::{ApplyError, CopyLimitExceeded, ValueError};

use crate::response::reply::{QueryHeaders, Reply};

/// An error response: a status code and a plain-text message for the client.
#[derive(Debug)]
pub(crate) struct ApiError {
    status: StatusCode,
    text: Cow<'static, str>,
    /// Query metadata headers, which Consul sends even on some failed reads.
    meta: Option<QueryHeaders>,
    /// The limit or setting that refused the request, for the log.
    limit: Option<&'static str>,
    /// Whether another server might serve the request, because this one has no leader or is shutting down.
    is_unavailable: bool,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, text: impl Into<Cow<'static, str>>) -> Self {
        Self {
            status,
            text: text.into(),
            meta: None,
            limit: None,
            is_unavailable: false,
        }
    }

    /// Creates a 429 error for a request that exceeds `limit`; see [`Self::at_limit`].
    pub(crate) fn too_many(limit: &'static str, text: impl Into<Cow<'static, str>>) -> Self {
        Self::new(StatusCode::TOO_MANY_REQUESTS, text).at_limit(limit)
    }

    /// Names the limit that refused the request: its configuration key, or else what it counts. The name is logged with
    /// the client's address.
    pub(crate) fn at_limit(mut self, limit: &'static str) -> Self {
        self.limit = Some(limit);
        self
    }

    /// Creates a 400 Bad Request error.
    pub(crate) fn bad_request(text: impl Into<Cow<'static, str>>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    /// Creates a 400 error for a request body that cannot be decoded.
    pub(crate) fn decode(reason: &str) -> Self {
        Self::bad_request(format!("Request decode failed: {reason}"))
    }

    /// Creates a 403 Forbidden error.
    pub(crate) fn forbidden(text: impl Into<Cow<'static, str>>) -> Self {
        Self::new(StatusCode::FORBIDDEN, text)
    }

    /// Creates a 404 Not Found error.
    pub(crate) fn not_found(text: impl Into<Cow<'static, str>>) -> Self {
        Self::new(StatusCode::NOT_FOUND, text)
    }

    /// Creates a 413 Payload Too Large error.
    pub(crate) fn too_large(text: impl Into<Cow<'static, str>>) -> Self {
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, text)
    }

    /// Creates a 500 error. Consul uses this status for most rejected operations.
    pub(crate) fn internal(text: impl Into<Cow<'static, str>>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    }

    /// Creates the 500 error for a request that targets another datacenter.
    pub(crate) fn no_path_to_datacenter() -> Self {
        Self::internal(lictor_node::NO_PATH_MESSAGE)
    }

    /// Adds the index headers that Consul sends with a failed session, catalog or health read.
    pub(crate) fn with_failed_read_headers(mut self) -> Self {
        self.meta = Some(QueryHeaders::failed_read());
        self
    }

    /// Turns a failure to send the results of a transaction into a 500 that says that the transaction was applied.
    pub(crate) fn after_commit(self) -> Self {
        ProposeError::ResultsUnavailable(self.text.trim_end().to_owned()).into()
    }

    pub(crate) fn status(&self) -> StatusCode {
        self.status
    }

    pub(crate) fn is_unavailable(&self) -> bool {
        self.is_unavailable
    }

    fn unavailable(self) -> Self {
        Self {
            is_unavailable: true,
            ..self
        }
    }

    pub(crate) fn into_text(self) -> String {
        self.text.into_owned()
    }

    #[cfg(test)]
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Returns the name that [`Self::at_limit`] has set.
    pub(crate) fn limit(&self) -> Option<&'static str> {
        self.limit
    }

    pub(crate) fn into_reply(self) -> Reply {
        let mut reply = Reply::text(self.status, self.text.into_owned());
        if self.status == StatusCode::TOO_MANY_REQUESTS {
            reply = reply.with_header(
                hyper::header::RETRY_AFTER,
                hyper::header::HeaderValue::from_static("1"),
            );
        }
        if let Some(limit) = self.limit {
            reply = reply.at_limit(limit);
        }
        match self.meta {
            Some(meta) => reply.with_meta(meta),
            None => reply,
        }
    }
}

/// The name in the log of the limits behind [`ProposeError::Storage`].
pub(crate) const STORAGE_LIMITS: &str = "state quota, value quota or disk space";

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::Overloaded => Self::too_many("writes in flight", error.to_string()),
            ProposeError::Storage(text) => Self::internal(text).at_limit(STORAGE_LIMITS),
            ProposeError::Stopping => {
                Self::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string()).unavailable()
            }
            ProposeError::NoLeader | ProposeError::OutcomeUnknown => {
                Self::internal(error.to_string()).unavailable()
            }
            ProposeError::TooLarge(_) => Self::too_large(error.to_string()),
            _ => Self::internal(error.to_string()),
        }
    }
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Stopping => {
                Self::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string()).unavailable()
            }
            ReadError::NoLeader => Self::internal(error.to_string()).unavailable(),
            _ => Self::internal(error.to_string()),
        }
    }
}

impl From<TooManyWaiters> for ApiError {
    fn from(error: TooManyWaiters) -> Self {
        Self::too_many("blocking queries", error.to_string())
    }
}

impl From<ApplyError> for ApiError {
    fn from(error: ApplyError) -> Self {
        Self::internal(error.to_string())
    }
}

impl From<ValueError> for ApiError {
    fn from(error: ValueError) -> Self {
        Self::internal(error.to_string())
    }
}

impl From<CopyLimitExceeded> for ApiError {
    fn from(error: CopyLimitExceeded) -> Self {
        Self::too_large(error.to_string())
    }
}

impl From<FilterError> for ApiError {
    /// Maps an invalid `?filter` expression to 500, as Consul does. An expression whose regular expressions
    /// exceed Lictor's size limit, which Consul does not have, maps to 400.
    fn from(error: FilterError) -> Self {
        match error {
            FilterError::TooCostly(_) => Self::bad_request(error.to_string()),
            FilterError::Invalid(_) | FilterError::Evaluation(_) => Self::internal(error.to_string()),
        }
    }
}

impl From<&TokenError> for ApiError {
    fn from(error: &TokenError) -> Self {
        match error {
            TokenError::InvalidPolicy(_) => Self::internal(error.to_string()),
            _ => Self::forbidden(error.to_string()),
        }
    }
}

impl From<LoginError> for ApiError {
    fn from(error: LoginError) -> Self {
        match error {
            LoginError::MethodNotFound(_) | LoginError::NoPermissionsBound => {
                Self::forbidden(error.to_string())
            }
            _ => Self::internal(error.to_string()),
        }
    }
}
