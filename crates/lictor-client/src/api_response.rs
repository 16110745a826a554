//! Responses from any endpoint of the API.

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::{HeaderMap, Response, StatusCode};
use percent_encoding::percent_decode;

use crate::error::http_error;
use crate::{ClientError, RequestBody};

/// A response with status 200, or status 404 for a GET of a missing resource.
#[derive(Debug)]
pub struct ApiResponse {
    /// The response status.
    pub status: StatusCode,
    /// Value of `X-Consul-Index`, for use as the `index` of the next blocking query.
    pub index: Option<u64>,
    /// Value of `X-Lictor-Fencing-Token`, which a successful `?acquire&explain` returns.
    pub fencing_token: Option<u64>,
    /// Value of `X-Lictor-Refused`: why a write with `?explain` returned `false`.
    pub refusal: Option<String>,
    /// Decoded value of `X-Lictor-Next`: the `after` parameter of the next page. It need not be valid UTF-8.
    pub next_page: Option<Vec<u8>>,
    /// Value of `X-Lictor-Floor`, the oldest index that can be read. Only reads of a key's history return it.
    pub history_floor: Option<u64>,
    /// Whether ACLs filtered some results out of the response.
    pub is_filtered: bool,
    /// Whether `X-Consul-Default-ACL-Policy` is `allow`, if the response has that header.
    pub is_default_allow: Option<bool>,
    /// The complete response body.
    pub body: Bytes,
    headers: HeaderMap,
}

impl ApiResponse {
    pub(crate) fn new(status: StatusCode, headers: HeaderMap, body: Bytes) -> Self {
        let number = |name| text(&headers, name)?.parse().ok();
        // This header is encoded like a query value: `+` stands for a space.
        let next_page = text(&headers, "X-Lictor-Next").map(|key| key.replace('+', " "));
        Self {
            status,
            index: number("X-Consul-Index"),
            fencing_token: number("X-Lictor-Fencing-Token"),
            refusal: text(&headers, "X-Lictor-Refused").map(str::to_owned),
            next_page: next_page.map(|key| percent_decode(key.as_bytes()).collect()),
            history_floor: number("X-Lictor-Floor"),
            is_filtered: is_filtered(&headers),
            is_default_allow: is_default_allow(&headers),
            body,
            headers,
        }
    }

    /// Returns the value of a header, unless it is missing or is not ASCII text.
    pub fn header(&self, name: &str) -> Option<&str> {
        text(&self.headers, name)
    }

    /// Returns whether the body is `true`, which means that a conditional write succeeded.
    pub fn is_true(&self) -> bool {
        self.body.trim_ascii() == b"true"
    }

    /// Deserializes the body as JSON.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::InvalidResponse`] if the body is not valid JSON of the expected shape.
    pub fn json<T: serde::de::DeserializeOwned>(&self) -> Result<T, ClientError> {
        serde_json::from_slice(&self.body).map_err(|error| ClientError::InvalidResponse(error.to_string()))
    }

    /// Turns a 404 response into an error.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Status`] with the response body if the status is not 200.
    pub fn require_found(self) -> Result<Self, ClientError> {
        if self.status == StatusCode::OK {
            return Ok(self);
        }
        Err(ClientError::from_status(self.status, &self.body))
    }
}

/// A response body that is read in chunks.
#[derive(Debug)]
pub struct ResponseStream {
    /// The response status.
    pub status: StatusCode,
    /// Whether ACLs filtered some results out of the response.
    pub is_filtered: bool,
    /// Whether `X-Consul-Default-ACL-Policy` is `allow`, if the response has that header.
    pub is_default_allow: Option<bool>,
    body: Incoming,
    /// Keeps the connection open until the stream is dropped.
    _connection: SendRequest<RequestBody>,
}

impl ResponseStream {
    pub(crate) fn new(response: Response<Incoming>, connection: SendRequest<RequestBody>) -> Self {
        Self {
            status: response.status(),
            is_filtered: is_filtered(response.headers()),
            is_default_allow: is_default_allow(response.headers()),
            body: response.into_body(),
            _connection: connection,
        }
    }

    /// Returns the next chunk, or `None` at the end of the body. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::InvalidResponse`] if the connection fails before the body ends.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        while let Some(frame) = self.body.frame().await {
            let frame = frame.map_err(|error| ClientError::InvalidResponse(http_error(&error)))?;
            if let Ok(data) = frame.into_data() {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

fn is_filtered(headers: &HeaderMap) -> bool {
    text(headers, "X-Consul-Results-Filtered-By-Acls") == Some("true")
}

fn is_default_allow(headers: &HeaderMap) -> Option<bool> {
    text(headers, "X-Consul-Default-ACL-Policy").map(|policy| policy == "allow")
}
