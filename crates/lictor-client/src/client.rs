//! [`Client`], which sends requests to the chosen agent.

use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use rustls::pki_types::CertificateDer;

use crate::agent::Agent;
use crate::failover::Agents;
use crate::{
    Address, ApiRequest, ApiResponse, ClientError, Endpoint, EndpointOptions, RequestBody, ResponseStream,
    TransportError,
};

/// A client for one cluster. Clones are cheap, and share their connections. Requests may run concurrently.
///
/// With [several addresses](EndpointOptions::http_addr), it uses the first that responds and has a leader. It moves to another
/// when that agent refuses connections, loses its leader, or is silent for about 3 seconds. Reads are then repeated. A write
/// is repeated only if it was never sent, or is [idempotent](ApiRequest::idempotent).
///
/// Requests have no timeout of their own. A server responds with an error if it has had no leader for 7 seconds.
#[derive(Debug, Clone)]
pub struct Client {
    endpoint: Arc<Endpoint>,
    pub(crate) agents: Arc<Agents>,
    is_stale: bool,
}

impl Client {
    /// Creates a client from `CONSUL_HTTP_ADDR`, `CONSUL_HTTP_TOKEN` and the other variables of Consul's command line.
    /// The default address is `127.0.0.1:8500`. It does not connect yet.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Setup`] if a variable is invalid, or names a file that cannot be loaded.
    pub fn from_env() -> Result<Self, ClientError> {
        Self::with_options(&EndpointOptions::default())
    }

    /// Like [`Self::from_env`], but `options` override the variables.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Setup`] if an option or a variable is invalid, or names a file that cannot be loaded.
    pub fn with_options(options: &EndpointOptions) -> Result<Self, ClientError> {
        let endpoint = Endpoint::resolve(options, &|name| std::env::var_os(name))?;
        match endpoint.warnings.first() {
            Some(warning) => Err(ClientError::Setup(warning.replacen("ignoring ", "", 1))),
            None => Self::new(endpoint),
        }
    }

    /// Creates a client without connecting.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Setup`] if a certificate or key cannot be loaded.
    pub fn new(endpoint: Endpoint) -> Result<Self, ClientError> {
        let endpoint = Arc::new(endpoint);
        Ok(Self {
            agents: Arc::new(Agents::new(Agent::all(&endpoint)?)),
            is_stale: endpoint.stale,
            endpoint,
        })
    }

    /// Returns the address in use.
    pub fn address(&self) -> &Address {
        &self.agents.current().address
    }

    /// Returns the address in use with its base path, as a value of `CONSUL_HTTP_ADDR` for a program that takes no list.
    pub fn address_text(&self) -> String {
        let agent = self.agents.current();
        match &agent.address {
            Address::Unix(path) => format!("unix://{}", path.display()),
            address @ Address::Tcp { .. } => format!("{address}{}", agent.base_path),
        }
    }

    /// Returns whether the client has more than one address.
    pub fn has_several_addresses(&self) -> bool {
        self.endpoint.addresses.len() > 1
    }

    /// Sets whether any server may respond to the reads of this clone, even with stale data.
    pub fn set_stale(&mut self, is_stale: bool) {
        self.is_stale = is_stale;
    }

    /// Returns whether requests carry an ACL token.
    pub fn has_token(&self) -> bool {
        self.endpoint.token.is_some()
    }

    /// Returns the agent's TLS certificate in DER form, or `None` if TLS is not used or the handshake fails.
    pub async fn certificate(&self) -> Option<CertificateDer<'static>> {
        self.agents.current().certificate().await
    }

    /// Sends a request and deserializes the JSON response.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::send`], and also an error for status 404 or invalid JSON.
    pub async fn fetch<T: serde::de::DeserializeOwned>(&self, request: ApiRequest) -> Result<T, ClientError> {
        self.send(request).await?.require_found()?.json()
    }

    /// Sends a request and reads the whole response.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Status`] for any status other than 200 (or 404 for a GET), and
    /// [`ClientError::Transport`] if the connection fails.
    pub async fn send(&self, request: ApiRequest) -> Result<ApiResponse, ClientError> {
        let target = self.target(&request);
        Box::pin(
            self.agents
                .run(&request, &target, |agent| agent.send(&request, &target)),
        )
        .await
    }

    /// Like [`Self::send`], for an urgent request that is safe to execute twice. TCP keepalive needs 15 seconds to
    /// detect a dead connection. So if the response takes longer than `late_after`, the request is also sent on a new
    /// connection, and the first response wins. If that second attempt fails with a transient error, it is made again.
    pub(crate) async fn send_hedged(
        &self,
        request: ApiRequest,
        late_after: Duration,
    ) -> Result<ApiResponse, ClientError> {
        let request = request.idempotent();
        let repeated = async {
            loop {
                tokio::time::sleep(late_after).await;
                self.agents.current().disconnect();
                let result = self.send(request.clone()).await;
                if !result.as_ref().is_err_and(ClientError::is_transient) {
                    return result;
                }
            }
        };
        tokio::select! {
            result = self.send(request.clone()) => result,
            result = repeated => result,
        }
    }

    /// Sends a request and returns the response body as a stream, for large or unbounded responses. A stream that has begun
    /// stays with its agent.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Status`] for any status other than 200, and [`ClientError::Transport`] if the
    /// connection fails.
    pub async fn stream(&self, request: ApiRequest) -> Result<ResponseStream, ClientError> {
        self.stream_with_status(request, &[StatusCode::OK]).await
    }

    /// Like [`Self::stream`], for a list of keys, which has the status 404 if it is empty.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::stream`], except for that status.
    pub async fn stream_keys(&self, request: ApiRequest) -> Result<ResponseStream, ClientError> {
        self.stream_with_status(request, &[StatusCode::OK, StatusCode::NOT_FOUND])
            .await
    }

    /// Forwards a proxied request to the address in use, with its original path, query and headers. Only `Host` and the
    /// base path are changed. The request is never repeated.
    pub async fn forward(&self, request: Request<RequestBody>) -> Result<Response<Incoming>, TransportError> {
        self.agents.current().forward(request).await
    }

    async fn stream_with_status(
        &self,
        request: ApiRequest,
        accepted: &[StatusCode],
    ) -> Result<ResponseStream, ClientError> {
        let target = self.target(&request);
        Box::pin(self.agents.run(&request, &target, |agent| {
            agent.stream(&request, &target, accepted)
        }))
        .await
    }

    fn target(&self, request: &ApiRequest) -> String {
        let common = [
            ("dc", self.endpoint.datacenter.as_deref()),
            ("stale", self.is_stale.then_some("")),
            ("ns", self.endpoint.namespace.as_deref()),
            ("partition", self.endpoint.partition.as_deref()),
        ];
        request.target(
            common
                .into_iter()
                .filter_map(|(name, value)| Some((name, value?.as_bytes()))),
        )
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};

    use super::*;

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
            let client = client(&options);
            let put = async || {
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
            .agents
            .current()
            .request(&ApiRequest::get("kv/a"), "/v1/kv/a")
            .expect("failed to build the request");
        let anonymous = client(&options)
            .agents
            .current()
            .request(&ApiRequest::get("kv/a").anonymous(), "/v1/kv/a");

        assert_eq!(request.headers()["X-Consul-Token"], "secret");
        assert!(
            !anonymous
                .expect("failed to build the request")
                .headers()
                .contains_key("X-Consul-Token")
        );
    }
}
