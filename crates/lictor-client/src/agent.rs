//! Sends requests to one address, over a pool of HTTP/1.1 connections.
//!
//! It uses hyper directly. reqwest resolves `.` and `..` in a URL's path even if they are percent-encoded, so it cannot
//! address every key, and it cannot forward a request unchanged.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::{Method, Request, Response, StatusCode, header};
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;

use crate::cluster_identity::{ClusterIdentity, KnownCluster};
use crate::error::http_error;
use crate::{
    Address, ApiRequest, ApiResponse, ClientError, Endpoint, RequestBody, ResponseStream, TransportError,
    dial,
};

/// Maximum number of redirects to follow. A server normally redirects at most once, from a key path such as
/// `a//b` to its normalized form.
const REDIRECTS_MAX: usize = 3;
/// Maximum number of idle connections to one address. Further ones are closed.
const IDLE_CONNECTIONS_MAX: usize = 64;
/// Timeout for connecting if there are other addresses to try. It is shorter than the 3 s after which a failover
/// abandons a request. A write to an unreachable agent thus fails as "not sent", and can safely be retried elsewhere.
const CONNECT_TIMEOUT_WITH_FAILOVER: Duration = Duration::from_millis(2500);

type Connection = SendRequest<RequestBody>;

/// A server or client agent at one address.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) address: Address,
    /// Path prefix before `/v1`, without a trailing slash.
    pub(crate) base_path: String,
    endpoint: Arc<Endpoint>,
    tls: Option<Arc<ClientConfig>>,
    /// With several addresses, the cluster to which each new connection must lead.
    pub(crate) cluster: Option<Arc<KnownCluster>>,
    /// The most recently used connection is the last.
    idle: Mutex<Vec<Connection>>,
}

impl Agent {
    /// Returns an agent for each address, without connecting.
    pub(crate) fn all(endpoint: &Arc<Endpoint>) -> Result<Vec<Arc<Self>>, ClientError> {
        let uses_tls = |address: &Address| matches!(address, Address::Tcp { tls: true, .. });
        // Load the files even if TLS is not used, so that a wrong path is reported immediately.
        let is_needed =
            endpoint.tls.has_paths() || endpoint.addresses.iter().any(|(address, _)| uses_tls(address));
        let tls = is_needed
            .then(|| crate::tls::config(&endpoint.tls))
            .transpose()?
            .map(Arc::new);
        let cluster = (endpoint.addresses.len() > 1).then(Arc::default);
        let agents = endpoint.addresses.iter().map(|(address, base_path)| Self {
            address: address.clone(),
            base_path: base_path.clone(),
            endpoint: Arc::clone(endpoint),
            tls: tls.clone().filter(|_| uses_tls(address)),
            cluster: cluster.clone(),
            idle: Mutex::default(),
        });
        Ok(agents.map(Arc::new).collect())
    }

    /// Closes the idle connections.
    pub(crate) fn disconnect(&self) {
        self.idle.lock().clear();
    }

    pub(crate) async fn certificate(&self) -> Option<CertificateDer<'static>> {
        let Address::Tcp { host, port, .. } = &self.address else {
            return None;
        };
        let name = self.endpoint.tls.server_name.as_deref();
        dial::certificate((host, *port), self.tls.as_ref()?, name)
            .await
            .ok()?
    }

    /// Sends a request to `target`, and reads the whole response.
    pub(crate) async fn send(&self, request: &ApiRequest, target: &str) -> Result<ApiResponse, ClientError> {
        let (response, connection) = self.open(request, target).await?;
        let response = self.read(request, target, response, connection).await?;
        match response.status {
            StatusCode::NOT_FOUND if request.method == Method::GET => Ok(response),
            _ => response.require_found(),
        }
    }

    /// Sends a request to `target`, and returns the response with its body unread if it has one of the `accepted` statuses.
    pub(crate) async fn stream(
        &self,
        request: &ApiRequest,
        target: &str,
        accepted: &[StatusCode],
    ) -> Result<ResponseStream, ClientError> {
        let (response, connection) = self.open(request, target).await?;
        if accepted.contains(&response.status()) {
            return Ok(ResponseStream::new(response, connection));
        }
        let response = self.read(request, target, response, connection).await?;
        Err(ClientError::from_status(response.status, &response.body))
    }

    pub(crate) async fn forward(
        self: &Arc<Self>,
        mut request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, TransportError> {
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        let target = format!("{}{path}", self.base_path);
        *request.uri_mut() =
            (target.parse()).map_err(|cause| TransportError::InvalidPath { target, cause })?;
        let host = self.host();
        let host = host
            .parse()
            .map_err(|cause| TransportError::InvalidHost { host, cause })?;
        request.headers_mut().insert(header::HOST, host);
        let (response, mut connection) = self.exchange(request).await?;
        let agent = Arc::clone(self);
        // The connection is ready for another request once the caller has read this response.
        tokio::spawn(async move {
            if connection.ready().await.is_ok() {
                agent.keep(connection);
            }
        });
        Ok(response)
    }

    /// Returns the error of a request that got no complete response.
    pub(crate) fn transport_error(
        &self,
        request: &ApiRequest,
        target: &str,
        reason: String,
        was_sent: bool,
    ) -> ClientError {
        let method = request.method.as_str();
        ClientError::Transport {
            method: format!("{}{}", &method[..1], method[1..].to_ascii_lowercase()),
            url: format!("{}{}{target}", self.address, self.base_path),
            reason,
            was_sent,
        }
    }

    /// Sends a request and follows redirects. Returns the response with its body unread.
    async fn open(
        &self,
        request: &ApiRequest,
        target: &str,
    ) -> Result<(Response<Incoming>, Connection), ClientError> {
        let mut location = format!("{}{target}", self.base_path);
        for _ in 0..=REDIRECTS_MAX {
            let (response, connection) =
                self.exchange(self.request(request, &location)?)
                    .await
                    .map_err(|error| {
                        if matches!(error, TransportError::OtherCluster) {
                            return ClientError::OtherCluster(self.address.to_string());
                        }
                        let was_sent = matches!(error, TransportError::Http(_));
                        self.transport_error(request, target, error.to_string(), was_sent)
                    })?;
            match local_redirect(&response) {
                Some(next) => location = next,
                None => return Ok((response, connection)),
            }
            self.read(request, target, response, connection).await?;
        }
        Err(ClientError::InvalidResponse(
            "too many redirects in response to an HTTP API request".to_owned(),
        ))
    }

    /// Reads the body of a response, after which its connection can take another request.
    async fn read(
        &self,
        request: &ApiRequest,
        target: &str,
        response: Response<Incoming>,
        connection: Connection,
    ) -> Result<ApiResponse, ClientError> {
        let (head, body) = response.into_parts();
        let body = (body.collect().await)
            .map_err(|error| self.transport_error(request, target, http_error(&error), true))?;
        self.keep(connection);
        Ok(ApiResponse::new(head.status, head.headers, body.to_bytes()))
    }

    async fn exchange(
        &self,
        request: Request<RequestBody>,
    ) -> Result<(Response<Incoming>, Connection), TransportError> {
        let idle = std::iter::from_fn(|| self.idle.lock().pop()).find(|connection| !connection.is_closed());
        dial::send(idle, request, self.connect()).await
    }

    async fn connect(&self) -> Result<Connection, TransportError> {
        let dialing = dial::dial(
            &self.address,
            self.tls.as_ref(),
            self.endpoint.tls.server_name.as_deref(),
        );
        let Some(cluster) = &self.cluster else {
            return dialing.await;
        };
        // Check the cluster on every new connection. Since the last one, the agent at this address may have been
        // replaced by an agent of another cluster, without any request failing.
        let verifying = Box::pin(async {
            let mut connection = dialing.await?;
            let reported = self
                .identify(&mut connection)
                .await
                .map_err(TransportError::Unidentified)?;
            cluster
                .admits(reported)
                .then_some(connection)
                .ok_or(TransportError::OtherCluster)
        });
        let result = tokio::time::timeout(CONNECT_TIMEOUT_WITH_FAILOVER, verifying).await;
        result.unwrap_or(Err(TransportError::ConnectTimeout))
    }

    /// Asks the agent on a new connection which cluster it belongs to. The connection can be used for another request afterwards.
    async fn identify(&self, connection: &mut Connection) -> Result<ClusterIdentity, String> {
        let target = format!("{}/v1/status/peers?explain", self.base_path);
        let request = self
            .request(&ApiRequest::get(""), &target)
            .map_err(|error| error.to_string())?;
        let exchange = async {
            let (head, body) = connection.send_request(request).await?.into_parts();
            Ok(ApiResponse::new(
                head.status,
                head.headers,
                body.collect().await?.to_bytes(),
            ))
        };
        let response = exchange.await.map_err(|error| http_error(&error))?;
        if response.status.is_success() && connection.ready().await.is_err() {
            return Err(
                "the connection was closed after one request, but a list of addresses needs keep-alive"
                    .to_owned(),
            );
        }
        let id = response.header("X-Lictor-Cluster").map(str::to_owned);
        let voters: Result<Vec<String>, _> = response.require_found().and_then(|response| response.json());
        match voters.map_err(|error| error.to_string())? {
            voters if voters.is_empty() => Err("the agent has not joined one".to_owned()),
            voters => Ok(ClusterIdentity { id, voters }),
        }
    }

    fn keep(&self, connection: Connection) {
        let mut idle = self.idle.lock();
        if idle.len() == IDLE_CONNECTIONS_MAX {
            idle.remove(0);
        }
        idle.push(connection);
    }

    /// Returns the value of the `Host` header.
    fn host(&self) -> String {
        let url = self.address.to_string();
        url.split_once("://").map_or(&*url, |(_, host)| host).to_owned()
    }

    pub(crate) fn request(
        &self,
        api_request: &ApiRequest,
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
}

/// Returns the target of a redirect to the same server. Other redirects are not followed, because the request
/// carries an ACL token.
fn local_redirect(response: &Response<Incoming>) -> Option<String> {
    let location = response.headers().get(header::LOCATION)?.to_str().ok()?;
    let is_local = location.starts_with('/') && !location.starts_with("//");
    (response.status().is_redirection() && is_local).then(|| location.to_owned())
}
