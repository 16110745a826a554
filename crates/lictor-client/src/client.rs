//! The API client and its requests and responses. A client reuses one connection over TCP, TLS or a Unix socket.
//!
//! It uses hyper directly. reqwest resolves `.` and `..` in a URL's path even if they are percent-encoded, so it cannot
//! address every key, and it cannot forward a request unchanged.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::{Method, Request, Response, StatusCode, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode, percent_encode, utf8_percent_encode};
use rustls::pki_types::CertificateDer;

use crate::connection_settings::{Address, Endpoint};
use crate::error::{ClientError, TransportError, http_error};
use crate::request_body::RequestBody;
use crate::{dial, tls};

/// Maximum number of redirects to follow. A server normally redirects at most once, from a key path such as
/// `a//b` to its normalized form.
const REDIRECTS_MAX: usize = 3;

/// The characters to percent-encode in path segments and query values: all except the unreserved characters
/// of RFC 3986.
const PERCENT_ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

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
    /// Value of `X-Lictor-No-Leader`, in which the member list explains why the agent knows no leader.
    pub no_leader_advice: Option<String>,
    /// Value of `X-Lictor-Needs-Restart`: the changed configuration keys that a reload did not apply.
    pub needs_restart: Option<String>,
    /// The complete response body.
    pub body: Bytes,
}

impl ApiResponse {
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

/// A builder for an API request.
#[derive(Debug, Clone)]
pub struct ApiRequest<'a> {
    /// The HTTP method.
    pub method: Method,
    /// Path relative to `/v1/`, not percent-encoded.
    path: &'a str,
    /// Query parameters, not percent-encoded. A parameter with an empty value is sent without `=`.
    query: Vec<(&'a str, Vec<u8>)>,
    body: RequestBody,
    is_anonymous: bool,
}

impl<'a> ApiRequest<'a> {
    fn new(method: Method, path: &'a str) -> Self {
        Self {
            method,
            path,
            query: Vec::new(),
            body: RequestBody::default(),
            is_anonymous: false,
        }
    }

    /// Creates a GET request. `path` is relative to `/v1/` and not percent-encoded.
    pub fn get(path: &'a str) -> Self {
        Self::new(Method::GET, path)
    }

    /// Creates a PUT request with a body.
    pub fn put(path: &'a str, body: impl Into<RequestBody>) -> Self {
        Self::new(Method::PUT, path).with_body(body)
    }

    /// Creates a POST request with an empty body.
    pub fn post(path: &'a str) -> Self {
        Self::new(Method::POST, path)
    }

    /// Creates a DELETE request.
    pub fn delete(path: &'a str) -> Self {
        Self::new(Method::DELETE, path)
    }

    /// Omits the ACL token from the request.
    #[must_use]
    pub fn anonymous(mut self) -> Self {
        self.is_anonymous = true;
        self
    }

    /// Sets the request body.
    #[must_use]
    pub fn with_body(mut self, body: impl Into<RequestBody>) -> Self {
        self.body = body.into();
        self
    }

    /// Adds a query parameter. A parameter with an empty value is sent without `=`.
    #[must_use]
    pub fn with(mut self, name: &'a str, value: impl Into<String>) -> Self {
        self.query.push((name, value.into().into_bytes()));
        self
    }

    /// Requests one page of at most `limit` entries. `after` is the previous page's [`ApiResponse::next_page`].
    #[must_use]
    pub fn page(mut self, limit: usize, after: Option<Vec<u8>>) -> Self {
        self.query.extend(after.map(|after| ("after", after)));
        self.with("limit", limit.to_string())
    }

    /// Adds a query parameter if `value` is `Some`.
    #[must_use]
    pub fn with_optional(self, name: &'a str, value: Option<impl Into<String>>) -> Self {
        match value {
            Some(value) => self.with(name, value),
            None => self,
        }
    }

    /// Adds the query parameter `name=1` if `enabled` is `Some(true)`.
    #[must_use]
    pub fn with_flag(self, name: &'a str, enabled: Option<bool>) -> Self {
        if enabled == Some(true) {
            self.with(name, "1")
        } else {
            self
        }
    }
}

type OpenResponse = (Response<Incoming>, SendRequest<RequestBody>, String);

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

/// An API client for one agent. Requests are sent sequentially.
#[derive(Debug)]
pub struct Client {
    endpoint: Endpoint,
    tls: Option<Arc<rustls::ClientConfig>>,
    connection: Option<SendRequest<RequestBody>>,
}

impl Client {
    /// Creates a client without connecting.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Setup`] if a certificate or key cannot be loaded.
    pub fn new(endpoint: Endpoint) -> Result<Self, ClientError> {
        let tls = match &endpoint.address {
            Address::Tcp { tls: true, .. } => Some(Arc::new(tls::config(&endpoint.tls)?)),
            // TLS is not used here, but load the files anyway so that a wrong path is reported immediately.
            _ if endpoint.tls.has_paths() => tls::config(&endpoint.tls).map(|_| None)?,
            _ => None,
        };
        Ok(Self {
            endpoint,
            tls,
            connection: None,
        })
    }

    /// Returns the agent's address.
    pub fn address(&self) -> &Address {
        &self.endpoint.address
    }

    /// Makes all further reads stale.
    pub fn allow_stale(&mut self) {
        self.endpoint.stale = true;
    }

    /// Returns whether requests carry an ACL token.
    pub fn has_token(&self) -> bool {
        self.endpoint
            .token
            .as_ref()
            .is_some_and(|token| !token.is_empty())
    }

    /// Returns a client for the same agent that uses its own connection.
    #[must_use]
    pub fn with_new_connection(&self) -> Self {
        Self {
            endpoint: self.endpoint.clone(),
            tls: self.tls.clone(),
            connection: None,
        }
    }

    /// Closes the idle connection, so that the next request opens a new one.
    pub fn disconnect(&mut self) {
        self.connection = None;
    }

    /// Returns the agent's TLS certificate in DER form, or `None` if TLS is not used or the handshake fails.
    pub async fn certificate(&self) -> Option<CertificateDer<'static>> {
        let Address::Tcp { host, port, .. } = &self.endpoint.address else {
            return None;
        };
        let name = self.endpoint.tls.server_name.as_deref();
        dial::certificate((host, *port), self.tls.as_ref()?, name)
            .await
            .ok()
            .flatten()
    }

    /// Sends a request and deserializes the JSON response.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::send`], and also an error for status 404 or invalid JSON.
    pub async fn fetch<T: serde::de::DeserializeOwned>(
        &mut self,
        api_request: ApiRequest<'_>,
    ) -> Result<T, ClientError> {
        self.send(api_request).await?.require_found()?.json()
    }

    /// Sends a request and reads the whole response.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Status`] for any status other than 200 (or 404 for a GET), and
    /// [`ClientError::Transport`] if the connection fails.
    pub async fn send(&mut self, api_request: ApiRequest<'_>) -> Result<ApiResponse, ClientError> {
        let (response, connection, target) = self.open(&api_request).await?;
        let status = response.status();
        let number = |name: &str| response.headers().get(name)?.to_str().ok()?.parse::<u64>().ok();
        let (index, fencing_token) = (number("X-Consul-Index"), number("X-Lictor-Fencing-Token"));
        let history_floor = number("X-Lictor-Floor");
        let next_page = next_page(&response);
        let is_filtered = is_filtered(&response);
        let is_default_allow = is_default_allow(&response);
        let text = |name: &str| Some(response.headers().get(name)?.to_str().ok()?.to_owned());
        let (no_leader_advice, needs_restart) = (text("X-Lictor-No-Leader"), text("X-Lictor-Needs-Restart"));
        let refusal = text("X-Lictor-Refused");
        let body = response.into_body().collect().await;
        let body = body
            .map_err(|error| self.transport_error(&api_request, &target, &http_error(&error)))?
            .to_bytes();
        // Reuse the connection only now: it cannot take another request until the response has been read
        // completely.
        self.connection = Some(connection);
        match status {
            StatusCode::OK => {}
            StatusCode::NOT_FOUND if api_request.method == Method::GET => {}
            _ => return Err(ClientError::from_status(status, &body)),
        }
        Ok(ApiResponse {
            status,
            index,
            fencing_token,
            refusal,
            next_page,
            history_floor,
            is_filtered,
            is_default_allow,
            no_leader_advice,
            needs_restart,
            body,
        })
    }

    /// Like [`Self::send`], for an urgent request that is safe to execute twice. Keepalive needs 15 seconds to detect a
    /// connection that has vanished. If the response takes longer than `late_after`, the request is therefore repeated
    /// on a new connection, and the earlier response counts.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::send`]. A transient failure of a repetition only causes another one.
    pub async fn send_hedged(
        &mut self,
        api_request: ApiRequest<'_>,
        late_after: Duration,
    ) -> Result<ApiResponse, ClientError> {
        let mut other = self.with_new_connection();
        let repeated = async {
            loop {
                tokio::time::sleep(late_after).await;
                let result = Box::pin(other.send(api_request.clone())).await;
                if !result.as_ref().is_err_and(ClientError::is_transient) {
                    return result;
                }
            }
        };
        let result = tokio::select! {
            result = self.send(api_request.clone()) => return result,
            result = repeated => result,
        };
        *self = other;
        result
    }

    /// Sends a request and returns the response body as a stream, for large or unbounded responses.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Status`] for any status other than 200, and [`ClientError::Transport`] if the
    /// connection fails.
    pub async fn stream(&mut self, api_request: ApiRequest<'_>) -> Result<ResponseStream, ClientError> {
        self.stream_with_status(api_request, &[StatusCode::OK]).await
    }

    /// Like [`Self::stream`], for a list of keys, which has the status 404 if it is empty.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::stream`], except for that status.
    pub async fn stream_keys(&mut self, api_request: ApiRequest<'_>) -> Result<ResponseStream, ClientError> {
        self.stream_with_status(api_request, &[StatusCode::OK, StatusCode::NOT_FOUND])
            .await
    }

    async fn stream_with_status(
        &mut self,
        api_request: ApiRequest<'_>,
        accepted: &[StatusCode],
    ) -> Result<ResponseStream, ClientError> {
        let (response, connection, target) = self.open(&api_request).await?;
        if accepted.contains(&response.status()) {
            return Ok(ResponseStream {
                status: response.status(),
                is_filtered: is_filtered(&response),
                is_default_allow: is_default_allow(&response),
                body: response.into_body(),
                _connection: connection,
            });
        }
        let status = response.status();
        let body = response.into_body().collect().await;
        let body = body
            .map_err(|error| self.transport_error(&api_request, &target, &http_error(&error)))?
            .to_bytes();
        Err(ClientError::from_status(status, &body))
    }

    /// Forwards a proxied request to the agent with its original path, query and headers. Only `Host` and the
    /// base path are changed.
    ///
    /// # Errors
    ///
    /// Returns a [`TransportError`] if no response is received.
    pub async fn forward(
        &mut self,
        mut request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, TransportError> {
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        let target = format!("{}{path}", self.endpoint.base_path);
        *request.uri_mut() = target.parse().map_err(|error| TransportError::InvalidPath {
            target: target.clone(),
            cause: error,
        })?;
        let host = self.host().parse().map_err(|error| TransportError::InvalidHost {
            host: self.host(),
            cause: error,
        })?;
        request.headers_mut().insert(header::HOST, host);
        let idle = self.connection.take();
        let (response, connection) = dial::send(idle, request, self.connect()).await?;
        // Keep the connection for reuse. It can take another request once the caller has read this response.
        self.connection = Some(connection);
        Ok(response)
    }

    fn transport_error(
        &self,
        api_request: &ApiRequest<'_>,
        target: &str,
        reason: &dyn std::fmt::Display,
    ) -> ClientError {
        let method = api_request.method.as_str();
        let method = format!("{}{}", &method[..1], method[1..].to_ascii_lowercase());
        ClientError::Transport {
            method,
            url: format!("{}{target}", self.endpoint.address),
            reason: reason.to_string(),
        }
    }

    /// Sends a request and follows redirects. Returns the response with its body unread, its connection, and
    /// the final request target.
    async fn open(&mut self, api_request: &ApiRequest<'_>) -> Result<OpenResponse, ClientError> {
        let mut target = self.target(api_request);
        for _ in 0..=REDIRECTS_MAX {
            let request = self.request(api_request, &target)?;
            let idle = self.connection.take();
            let (response, connection) = dial::send(idle, request, self.connect())
                .await
                .map_err(|error| self.transport_error(api_request, &target, &error))?;
            match local_target(&response).filter(|_| response.status().is_redirection()) {
                Some(location) => target = location,
                None => return Ok((response, connection, target)),
            }
            // Drain the redirect's body so that the connection can be reused.
            if response.into_body().collect().await.is_ok() {
                self.connection = Some(connection);
            }
        }
        Err(ClientError::InvalidResponse(
            "too many redirects in response to an HTTP API request".to_owned(),
        ))
    }

    fn target(&self, api_request: &ApiRequest<'_>) -> String {
        let mut target = format!("{}/v1/{}", self.endpoint.base_path, escape_path(api_request.path));
        let mut separator = '?';
        let datacenter = self.endpoint.datacenter.clone().map(|name| ("dc", name));
        let stale = self.endpoint.stale.then(|| ("stale", String::new()));
        let namespace = self.endpoint.namespace.clone().map(|name| ("ns", name));
        let partition = self.endpoint.partition.clone().map(|name| ("partition", name));
        let common = datacenter
            .into_iter()
            .chain(stale)
            .chain(namespace)
            .chain(partition)
            .map(|(name, value)| (name, value.into_bytes()));
        let own = api_request
            .query
            .iter()
            .map(|(name, value)| (*name, value.clone()));
        for (name, value) in own.chain(common) {
            target.push(separator);
            target.push_str(name);
            if !value.is_empty() {
                // Writing to a String cannot fail.
                let _ = write!(target, "={}", percent_encode(&value, PERCENT_ENCODED));
            }
            separator = '&';
        }
        target
    }

    /// Returns the value of the `Host` header.
    fn host(&self) -> String {
        match &self.endpoint.address {
            Address::Unix(_) => "localhost".to_owned(),
            address @ Address::Tcp { .. } => {
                let url = address.to_string();
                url.split_once("://")
                    .map_or(url.clone(), |(_, host)| host.to_owned())
            }
        }
    }

    fn request(
        &self,
        api_request: &ApiRequest<'_>,
        target: &str,
    ) -> Result<Request<RequestBody>, ClientError> {
        let mut request = Request::builder()
            .method(api_request.method.clone())
            .uri(target)
            .header(header::HOST, self.host())
            .header(header::USER_AGENT, concat!("lictor/", env!("CARGO_PKG_VERSION")));
        if let Some(token) = self.endpoint.token.as_ref().filter(|_| !api_request.is_anonymous) {
            request = request.header("X-Consul-Token", token);
        }
        if let Some(auth) = &self.endpoint.basic_auth {
            // Like Go's client, send an empty password if only a user name is set.
            let auth = if auth.contains(':') {
                auth.clone()
            } else {
                format!("{auth}:")
            };
            request = request.header(header::AUTHORIZATION, format!("Basic {}", STANDARD.encode(auth)));
        }
        request
            .body(api_request.body.clone())
            .map_err(|error| ClientError::Setup(error.to_string()))
    }

    async fn connect(&self) -> Result<SendRequest<RequestBody>, TransportError> {
        let Endpoint { address, tls, .. } = &self.endpoint;
        dial::dial(address, self.tls.as_ref(), tls.server_name.as_deref()).await
    }
}

/// Percent-encodes a path. Also encodes `//`, `/./` and `/../`, which the server would otherwise normalize to
/// a different path.
fn escape_path(path: &str) -> String {
    let mut escaped = String::with_capacity(path.len());
    let mut previous = None;
    for name in path.split('/') {
        escaped.push_str(match previous {
            None => "",
            Some("") => "%2F",
            Some(_) => "/",
        });
        match name {
            "." => escaped.push_str("%2E"),
            ".." => escaped.push_str("%2E%2E"),
            _ => escaped.extend(utf8_percent_encode(name, PERCENT_ENCODED)),
        }
        previous = Some(name);
    }
    escaped
}

/// Decodes `X-Lictor-Next`, which is encoded like a query value: `+` stands for a space.
fn next_page(response: &Response<Incoming>) -> Option<Vec<u8>> {
    let encoded = response.headers().get("X-Lictor-Next")?.to_str().ok()?;
    Some(percent_decode(encoded.replace('+', " ").as_bytes()).collect())
}

fn is_filtered(response: &Response<Incoming>) -> bool {
    let filtered = response.headers().get("X-Consul-Results-Filtered-By-Acls");
    filtered.is_some_and(|filtered| filtered == "true")
}

fn is_default_allow(response: &Response<Incoming>) -> Option<bool> {
    let policy = response.headers().get("X-Consul-Default-ACL-Policy");
    policy.map(|policy| policy == "allow")
}

/// Returns the target of a redirect to the same server. Other redirects are not followed, because the request
/// carries an ACL token.
fn local_target(response: &Response<Incoming>) -> Option<String> {
    let location = response.headers().get(header::LOCATION)?.to_str().ok()?;
    (location.starts_with('/') && !location.starts_with("//")).then(|| location.to_owned())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};

    use super::*;
    use crate::EndpointOptions;

    fn client(options: &EndpointOptions) -> Client {
        Client::new(Endpoint::resolve(options, &|_| None).expect("endpoint should resolve"))
            .expect("failed to create the client")
    }

    #[test]
    fn tls_files_must_exist_even_for_plain_http() {
        let options = EndpointOptions {
            ca_file: Some("/nowhere/ca.pem".into()),
            ..EndpointOptions::default()
        };

        let result = Client::new(Endpoint::resolve(&options, &|_| None).expect("endpoint should resolve"));

        let text = result
            .map(|_| ())
            .expect_err("a missing CA file should be an error")
            .to_string();
        assert!(text.contains("/nowhere/ca.pem"), "{text}");
    }

    #[test]
    fn keys_and_values_are_escaped() {
        let api_request = ApiRequest::get("kv/a b/ü?#%")
            .with("separator", "&/")
            .with("keys", "");

        assert_eq!(
            client(&EndpointOptions::default()).target(&api_request),
            "/v1/kv/a%20b/%C3%BC%3F%23%25?separator=%26%2F&keys"
        );
    }

    #[test]
    fn segments_that_path_cleaning_would_remove_are_escaped() {
        for (path, expected) in [
            ("kv/a/b/", "kv/a/b/"),
            ("kv/x//y", "kv/x/%2Fy"),
            ("kv//x///", "kv/%2Fx/%2F%2F"),
            ("kv/a/../b/./..c", "kv/a/%2E%2E/b/%2E/..c"),
            ("kv/..", "kv/%2E%2E"),
        ] {
            assert_eq!(escape_path(path), expected);
        }
    }

    #[test]
    fn datacenter_and_stale_are_added_to_every_request() {
        let options = EndpointOptions {
            datacenter: Some("dc2".to_owned()),
            stale: true,
            ..EndpointOptions::default()
        };

        assert_eq!(
            client(&options).target(&ApiRequest::get("kv/a")),
            "/v1/kv/a?dc=dc2&stale"
        );
    }

    /// Runs a faulty test server that, on each connection, responds to the first request, then reads a second
    /// one and closes without responding. Returns the number of requests received.
    fn serve_one_each(listener: &std::net::TcpListener, connections: usize) -> usize {
        let mut requests = 0;
        for _ in 0..connections {
            let (mut stream, _) = listener.accept().expect("failed to accept a connection");
            let mut lines = BufReader::new(stream.try_clone().expect("failed to clone the stream")).lines();
            for response in ["HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ntrue", ""] {
                let head = lines
                    .by_ref()
                    .map_while(Result::ok)
                    .take_while(|line| !line.is_empty());
                requests += usize::from(head.count() > 0);
                stream
                    .write_all(response.as_bytes())
                    .expect("failed to write the response");
            }
        }
        requests
    }

    #[test]
    fn request_with_unknown_outcome_is_not_resent_and_client_reconnects() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("failed to bind a port");
        let options = EndpointOptions {
            http_addr: Some(
                listener
                    .local_addr()
                    .expect("failed to get the listener's address")
                    .to_string(),
            ),
            ..EndpointOptions::default()
        };
        let server = std::thread::spawn(move || serve_one_each(&listener, 2));
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
        runtime.expect("failed to build the runtime").block_on(async {
            let mut client = client(&options);
            let mut put = async || {
                client
                    .send(ApiRequest::put("kv/a", ""))
                    .await
                    .map(|response| response.is_true())
            };

            assert!(put().await.expect("first request should succeed"));
            assert!(matches!(put().await, Err(ClientError::Transport { .. })));
            assert!(
                put()
                    .await
                    .expect("third request should succeed on a new connection")
            );
        });

        assert_eq!(server.join().expect("server thread panicked"), 3);
    }

    #[test]
    fn token_is_sent_unless_request_is_anonymous() {
        let options = EndpointOptions {
            token: Some("secret".to_owned()),
            ..EndpointOptions::default()
        };

        let request = client(&options)
            .request(&ApiRequest::get("kv/a"), "/v1/kv/a")
            .expect("failed to build the request");
        let anonymous = client(&options).request(&ApiRequest::get("kv/a").anonymous(), "/v1/kv/a");

        assert_eq!(request.headers()["X-Consul-Token"], "secret");
        assert!(
            !anonymous
                .expect("failed to build the request")
                .headers()
                .contains_key("X-Consul-Token")
        );
    }
}
