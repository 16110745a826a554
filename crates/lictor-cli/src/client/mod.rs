//! The HTTP client of the commands: one connection, kept between requests, over TCP, TLS or a Unix socket.

mod dial;
pub(crate) mod endpoint;
pub(crate) mod hook;
pub(crate) mod membership;
pub(crate) mod s3;
mod tls;
pub(crate) mod transfer;

use std::fmt::Write as _;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::{Method, Request, Response, StatusCode, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rustls::pki_types::CertificateDer;

use endpoint::{Address, Endpoint};
use transfer::Sent;

/// A server redirects once, to the cleaned path of a key.
const REDIRECTS_MAX: usize = 3;

/// What stands for itself in a name of a path, and in a value of a query.
const PLAIN: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Why there is no answer, or not the one that was asked for. Texts follow those of Consul's client, which scripts
/// look for.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClientError {
    /// A flag, variable or file is not usable.
    #[error("{0}")]
    Setup(String),
    /// The server could not be reached or broke off.
    #[error("{method} \"{url}\": {reason}")]
    Transport {
        /// The method as Go's client spells it.
        method: String,
        /// The whole address.
        url: String,
        /// Why.
        reason: String,
    },
    /// The server refused.
    #[error("Unexpected response code: {} ({body})", status.as_u16())]
    Refused {
        /// Its status.
        status: StatusCode,
        /// Its words.
        body: String,
    },
    /// The answer is not what the API promises.
    #[error("Unexpected response: {0}")]
    Answer(String),
}

impl ClientError {
    fn refused(status: StatusCode, body: &[u8]) -> Self {
        Self::Refused {
            status,
            body: String::from_utf8_lossy(body).trim().to_owned(),
        }
    }

    /// Whether the same question may be answered in a moment: the server could not be reached, or is not able to.
    pub(crate) fn may_pass(&self) -> bool {
        match self {
            Self::Transport { .. } => true,
            Self::Refused { status, .. } => status.is_server_error(),
            Self::Setup(_) | Self::Answer(_) => false,
        }
    }
}

/// An answer with status 200, or 404 to a GET, which means "nothing there".
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: StatusCode,
    /// `X-Consul-Index`; what a blocking query waits beyond.
    pub(crate) index: Option<u64>,
    /// Whether the token may not see all of it.
    pub(crate) is_filtered: bool,
    pub(crate) body: Bytes,
}

impl Answer {
    /// Whether a conditional write was done.
    pub(crate) fn is_true(&self) -> bool {
        self.body.trim_ascii() == b"true"
    }

    /// The body as JSON.
    ///
    /// # Errors
    /// When it is something else.
    pub(crate) fn json<T: serde::de::DeserializeOwned>(&self) -> Result<T, ClientError> {
        serde_json::from_slice(&self.body).map_err(|error| ClientError::Answer(error.to_string()))
    }

    /// Nothing there is an error where something must be.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the server's words.
    pub(crate) fn found(self) -> Result<Self, ClientError> {
        if self.status == StatusCode::OK {
            return Ok(self);
        }
        Err(ClientError::refused(self.status, &self.body))
    }
}

/// One request in the making.
#[derive(Debug)]
pub(crate) struct Call<'a> {
    pub(crate) method: Method,
    /// Below `/v1/`; not escaped.
    pub(crate) path: &'a str,
    /// Names and values, not escaped; a value that is empty is left out.
    pub(crate) query: Vec<(&'a str, String)>,
    pub(crate) body: Sent,
    pub(crate) is_anonymous: bool,
}

impl<'a> Call<'a> {
    fn new(method: Method, path: &'a str) -> Self {
        Self {
            method,
            path,
            query: Vec::new(),
            body: Sent::default(),
            is_anonymous: false,
        }
    }

    pub(crate) fn get(path: &'a str) -> Self {
        Self::new(Method::GET, path)
    }

    pub(crate) fn put(path: &'a str, body: impl Into<Sent>) -> Self {
        Self::new(Method::PUT, path).with_body(body)
    }

    pub(crate) fn post(path: &'a str) -> Self {
        Self::new(Method::POST, path)
    }

    pub(crate) fn delete(path: &'a str) -> Self {
        Self::new(Method::DELETE, path)
    }

    /// As from somebody who has no token.
    pub(crate) fn anonymous(mut self) -> Self {
        self.is_anonymous = true;
        self
    }

    pub(crate) fn with_body(mut self, body: impl Into<Sent>) -> Self {
        self.body = body.into();
        self
    }

    pub(crate) fn with(mut self, name: &'a str, value: impl Into<String>) -> Self {
        self.query.push((name, value.into()));
        self
    }

    /// With a value that may be absent.
    pub(crate) fn with_some(self, name: &'a str, value: Option<impl Into<String>>) -> Self {
        match value {
            Some(value) => self.with(name, value),
            None => self,
        }
    }

    /// With a name that counts by being there.
    pub(crate) fn with_flag(self, name: &'a str, given: Option<bool>) -> Self {
        if given == Some(true) {
            self.with(name, "1")
        } else {
            self
        }
    }
}

type Opened = (Response<Incoming>, SendRequest<Sent>, String);

/// The body of an answer that comes in pieces.
#[derive(Debug)]
pub(crate) struct Stream {
    /// Whether the token may not see all of it.
    pub(crate) is_filtered: bool,
    body: Incoming,
    /// Closes when dropped.
    _connection: SendRequest<Sent>,
}

impl Stream {
    /// The next piece; `None` at the end. May be dropped and called again.
    ///
    /// # Errors
    /// When the server breaks off.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        while let Some(frame) = self.body.frame().await {
            let frame = frame.map_err(|error| ClientError::Answer(error.to_string()))?;
            if let Ok(data) = frame.into_data() {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }
}

/// A client of one server. Requests go one after the other.
#[derive(Debug)]
pub(crate) struct Client {
    endpoint: Endpoint,
    tls: Option<Arc<rustls::ClientConfig>>,
    connection: Option<SendRequest<Sent>>,
}

impl Client {
    /// Prepares; nothing is sent yet.
    ///
    /// # Errors
    /// When a certificate or key is not usable.
    pub(crate) fn new(endpoint: Endpoint) -> Result<Self, ClientError> {
        let tls = match &endpoint.address {
            Address::Tcp { tls: true, .. } => Some(Arc::new(tls::config(&endpoint.tls)?)),
            // Not needed, but a wrong path shows at once rather than with the first server that has a certificate.
            _ if endpoint.tls.name_files() => tls::config(&endpoint.tls).map(|_| None)?,
            _ => None,
        };
        Ok(Self {
            endpoint,
            tls,
            connection: None,
        })
    }

    /// Where the server is.
    pub(crate) fn address(&self) -> &Address {
        &self.endpoint.address
    }

    /// Another connection to the same server.
    pub(crate) fn another(&self) -> Self {
        Self {
            endpoint: self.endpoint.clone(),
            tls: self.tls.clone(),
            connection: None,
        }
    }

    /// The certificate (DER) that the server shows, if it has one.
    pub(crate) async fn certificate(&self) -> Option<CertificateDer<'static>> {
        let Address::Tcp { host, port, .. } = &self.endpoint.address else {
            return None;
        };
        let name = self.endpoint.tls.server_name.as_deref();
        dial::certificate((host, *port), self.tls.as_ref()?, name)
            .await
            .ok()
            .flatten()
    }

    /// GETs what must be there and reads it as JSON.
    ///
    /// # Errors
    /// As for [`Self::send`]; 404 is an error, too.
    pub(crate) async fn fetch<T: serde::de::DeserializeOwned>(
        &mut self,
        call: Call<'_>,
    ) -> Result<T, ClientError> {
        self.send(call).await?.found()?.json()
    }

    /// Sends, and reads the whole answer.
    ///
    /// # Errors
    /// All of [`ClientError`]; a status other than 200, and 404 to a GET, is [`ClientError::Refused`].
    pub(crate) async fn send(&mut self, call: Call<'_>) -> Result<Answer, ClientError> {
        let (response, connection, target) = self.open(&call).await?;
        let status = response.status();
        let index = response.headers().get("X-Consul-Index");
        let index = index.and_then(|index| index.to_str().ok()?.parse().ok());
        let is_filtered = is_filtered(&response);
        let body = response.into_body().collect().await;
        let body = body
            .map_err(|error| self.failed(&call, &target, &error))?
            .to_bytes();
        // Kept only now: a connection with an answer half read takes no other request.
        self.connection = Some(connection);
        match status {
            StatusCode::OK => {}
            StatusCode::NOT_FOUND if call.method == Method::GET => {}
            _ => return Err(ClientError::refused(status, &body)),
        }
        Ok(Answer {
            status,
            index,
            is_filtered,
            body,
        })
    }

    /// Sends, and answers the body piece by piece; for answers without an end.
    ///
    /// # Errors
    /// All of [`ClientError`]; a status other than 200 is [`ClientError::Refused`].
    pub(crate) async fn stream(&mut self, call: Call<'_>) -> Result<Stream, ClientError> {
        let (response, connection, target) = self.open(&call).await?;
        if response.status() == StatusCode::OK {
            return Ok(Stream {
                is_filtered: is_filtered(&response),
                body: response.into_body(),
                _connection: connection,
            });
        }
        let status = response.status();
        let body = response.into_body().collect().await;
        let body = body
            .map_err(|error| self.failed(&call, &target, &error))?
            .to_bytes();
        Err(ClientError::refused(status, &body))
    }

    /// Sends somebody else's request, for a path with its query, with that one's headers.
    ///
    /// # Errors
    /// Why there is no answer, as text.
    pub(crate) async fn pass(&mut self, mut request: Request<Sent>) -> Result<Response<Incoming>, String> {
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        let target = format!("{}{path}", self.endpoint.base_path);
        *request.uri_mut() = target
            .parse()
            .map_err(|error| format!("invalid request path {target}: {error}"))?;
        let host = self
            .host()
            .parse()
            .map_err(|error| format!("invalid Host header {}: {error}", self.host()))?;
        request.headers_mut().insert(header::HOST, host);
        let kept = self.connection.take();
        let (response, connection) = dial::send(kept, request, self.connect()).await?;
        // It is ready again when the answer was read.
        self.connection = Some(connection);
        Ok(response)
    }

    fn failed(&self, call: &Call<'_>, target: &str, reason: &dyn std::fmt::Display) -> ClientError {
        let method = call.method.as_str();
        let method = format!("{}{}", &method[..1], method[1..].to_ascii_lowercase());
        ClientError::Transport {
            method,
            url: format!("{}{target}", self.endpoint.address),
            reason: reason.to_string(),
        }
    }

    /// Sends, follows redirects, and answers the response with its body unread, the connection it comes over, and
    /// what was asked for in the end.
    async fn open(&mut self, call: &Call<'_>) -> Result<Opened, ClientError> {
        let mut target = self.target(call);
        for _ in 0..=REDIRECTS_MAX {
            let request = self.request(call, &target)?;
            let kept = self.connection.take();
            let (response, connection) = dial::send(kept, request, self.connect())
                .await
                .map_err(|error| self.failed(call, &target, &error))?;
            match local_target(&response).filter(|_| response.status().is_redirection()) {
                Some(location) => target = location,
                None => return Ok((response, connection, target)),
            }
            // The redirect's own body is of no interest, but lies before the next answer.
            if response.into_body().collect().await.is_ok() {
                self.connection = Some(connection);
            }
        }
        Err(ClientError::Answer("too many redirects".to_owned()))
    }

    fn target(&self, call: &Call<'_>) -> String {
        let mut target = format!("{}/v1/{}", self.endpoint.base_path, escaped(call.path));
        let mut separator = '?';
        let datacenter = self.endpoint.datacenter.clone().map(|name| ("dc", name));
        let stale = self.endpoint.stale.then(|| ("stale", String::new()));
        let namespace = self.endpoint.namespace.clone().map(|name| ("ns", name));
        let partition = self.endpoint.partition.clone().map(|name| ("partition", name));
        let common = datacenter
            .into_iter()
            .chain(stale)
            .chain(namespace)
            .chain(partition);
        let own = call.query.iter().map(|(name, value)| (*name, value.clone()));
        for (name, value) in own.chain(common) {
            target.push(separator);
            target.push_str(name);
            if !value.is_empty() {
                // Writing to a String cannot fail.
                let _ = write!(target, "={}", utf8_percent_encode(&value, PLAIN));
            }
            separator = '&';
        }
        target
    }

    /// The value of `Host`.
    fn host(&self) -> String {
        match &self.endpoint.address {
            Address::Unix(_) => "localhost".to_owned(),
            address @ Address::Tcp { .. } => {
                let shown = address.to_string();
                shown
                    .split_once("://")
                    .map_or(shown.clone(), |(_, host)| host.to_owned())
            }
        }
    }

    fn request(&self, call: &Call<'_>, target: &str) -> Result<Request<Sent>, ClientError> {
        let mut request = Request::builder()
            .method(call.method.clone())
            .uri(target)
            .header(header::HOST, self.host())
            .header(header::USER_AGENT, concat!("lictor/", env!("CARGO_PKG_VERSION")));
        if let Some(token) = self.endpoint.token.as_ref().filter(|_| !call.is_anonymous) {
            request = request.header("X-Consul-Token", token);
        }
        if let Some(auth) = &self.endpoint.basic_auth {
            // Without a password the name alone is sent, as Go's client does it.
            let auth = if auth.contains(':') {
                auth.clone()
            } else {
                format!("{auth}:")
            };
            request = request.header(header::AUTHORIZATION, format!("Basic {}", STANDARD.encode(auth)));
        }
        request
            .body(call.body.clone())
            .map_err(|error| ClientError::Setup(error.to_string()))
    }

    async fn connect(&self) -> Result<SendRequest<Sent>, String> {
        let Endpoint { address, tls, .. } = &self.endpoint;
        dial::dial(address, self.tls.as_ref(), tls.server_name.as_deref()).await
    }
}

/// A path whose names arrive as they are: of `//`, `/./` and `/../` a server would make another path.
fn escaped(path: &str) -> String {
    let mut escaped = String::with_capacity(path.len());
    let mut before = None;
    for name in path.split('/') {
        escaped.push_str(match before {
            None => "",
            Some("") => "%2F",
            Some(_) => "/",
        });
        match name {
            "." => escaped.push_str("%2E"),
            ".." => escaped.push_str("%2E%2E"),
            _ => escaped.extend(utf8_percent_encode(name, PLAIN)),
        }
        before = Some(name);
    }
    escaped
}

/// The system's words for an error as Go prints them: in lower case and without the number.
pub(crate) fn os_error(error: &std::io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    let mut chars = text.chars();
    chars
        .next()
        .map(|first| first.to_ascii_lowercase())
        .into_iter()
        .chain(chars)
        .collect()
}

fn is_filtered(response: &Response<Incoming>) -> bool {
    let filtered = response.headers().get("X-Consul-Results-Filtered-By-Acls");
    filtered.is_some_and(|filtered| filtered == "true")
}

/// The path of a redirect to the same server; nothing else is followed, since a token goes with the request.
fn local_target(response: &Response<Incoming>) -> Option<String> {
    let location = response.headers().get(header::LOCATION)?.to_str().ok()?;
    (location.starts_with('/') && !location.starts_with("//")).then(|| location.to_owned())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};

    use super::*;
    use crate::args::client::ClientArgs;

    fn client(args: &ClientArgs) -> Client {
        Client::new(Endpoint::resolve(args, &|_| None).expect("endpoint should resolve"))
            .expect("failed to create the client")
    }

    #[test]
    fn files_for_tls_must_be_there_though_the_address_is_plain() {
        let args = ClientArgs {
            ca_file: Some("/nowhere/ca.pem".into()),
            ..ClientArgs::default()
        };

        let refused = Client::new(Endpoint::resolve(&args, &|_| None).expect("endpoint should resolve"));

        let text = refused
            .map(|_| ())
            .expect_err("a missing CA file should be an error")
            .to_string();
        assert!(text.contains("/nowhere/ca.pem"), "{text}");
    }

    #[test]
    fn keys_and_values_are_escaped() {
        let call = Call::get("kv/a b/ü?#%").with("separator", "&/").with("keys", "");

        assert_eq!(
            client(&ClientArgs::default()).target(&call),
            "/v1/kv/a%20b/%C3%BC%3F%23%25?separator=%26%2F&keys"
        );
    }

    #[test]
    fn names_that_a_path_would_fold_are_escaped() {
        for (path, wanted) in [
            ("kv/a/b/", "kv/a/b/"),
            ("kv/x//y", "kv/x/%2Fy"),
            ("kv//x///", "kv/%2Fx/%2F%2F"),
            ("kv/a/../b/./..c", "kv/a/%2E%2E/b/%2E/..c"),
            ("kv/..", "kv/%2E%2E"),
        ] {
            assert_eq!(escaped(path), wanted);
        }
    }

    #[test]
    fn datacenter_and_staleness_go_with_every_request() {
        let args = ClientArgs {
            datacenter: Some("dc2".to_owned()),
            stale: Some(true),
            ..ClientArgs::default()
        };

        assert_eq!(client(&args).target(&Call::get("kv/a")), "/v1/kv/a?dc=dc2&stale");
    }

    /// Answers the first request on each connection, reads a second one, and closes. Tells how many requests came.
    fn serve_one_each(listener: &std::net::TcpListener, connections: usize) -> usize {
        let mut requests = 0;
        for _ in 0..connections {
            let (mut stream, _) = listener.accept().expect("failed to accept a connection");
            let mut lines = BufReader::new(stream.try_clone().expect("failed to clone the stream")).lines();
            for answer in ["HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ntrue", ""] {
                let head = lines
                    .by_ref()
                    .map_while(Result::ok)
                    .take_while(|line| !line.is_empty());
                requests += usize::from(head.count() > 0);
                stream
                    .write_all(answer.as_bytes())
                    .expect("failed to write the response");
            }
        }
        requests
    }

    #[test]
    fn what_may_have_been_taken_is_not_sent_again_and_the_next_request_finds_a_way() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("failed to bind a port");
        let args = ClientArgs {
            http_addr: Some(
                listener
                    .local_addr()
                    .expect("failed to get the listener's address")
                    .to_string(),
            ),
            ..ClientArgs::default()
        };
        let server = std::thread::spawn(move || serve_one_each(&listener, 2));
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
        runtime.expect("failed to build the runtime").block_on(async {
            let mut client = client(&args);
            let mut put = async || {
                client
                    .send(Call::put("kv/a", ""))
                    .await
                    .map(|answer| answer.is_true())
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
    fn the_token_goes_with_every_request() {
        let args = ClientArgs {
            token: Some("secret".to_owned()),
            ..ClientArgs::default()
        };

        let request = client(&args)
            .request(&Call::get("kv/a"), "/v1/kv/a")
            .expect("failed to build the request");
        let anonymous = client(&args).request(&Call::get("kv/a").anonymous(), "/v1/kv/a");

        assert_eq!(request.headers()["X-Consul-Token"], "secret");
        assert!(
            !anonymous
                .expect("failed to build the request")
                .headers()
                .contains_key("X-Consul-Token")
        );
    }
}
