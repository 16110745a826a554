//! The HTTP handler of a watch: sends one request for each change.

use std::sync::Arc;
use std::time::Duration;

use hyper::header::{self, HeaderMap};
use hyper::{Method, Request, Uri};

use super::endpoint::{Address, TlsSettings, parse_address};
use super::{dial, tls};

/// The settings of a watch's HTTP handler.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Webhook {
    /// Absolute URL of the handler.
    pub(crate) url: Uri,
    pub(crate) method: Method,
    pub(crate) headers: HeaderMap,
    /// Timeout for connecting, sending the request and receiving the response headers.
    pub(crate) timeout: Duration,
    /// Whether to skip verification of the handler's TLS certificate.
    pub(crate) skip_verify: bool,
}

impl Webhook {
    /// Sends `state` to the handler, with `index` in the `X-Consul-Index` header.
    ///
    /// # Errors
    ///
    /// Returns a description of the failure if the request fails, times out or gets a non-2xx response.
    pub(crate) async fn notify(&self, state: String, index: u64) -> Result<(), String> {
        let (address, _) = parse_address(&self.url.to_string(), false).map_err(|error| error.to_string())?;
        let settings = TlsSettings {
            skip_verify: self.skip_verify,
            ..TlsSettings::default()
        };
        let tls = matches!(address, Address::Tcp { tls: true, .. }).then(|| tls::config(&settings));
        let tls = tls.transpose().map_err(|error| error.to_string())?.map(Arc::new);
        let target = self.url.path_and_query().map_or("/", |target| target.as_str());
        let host = self.url.authority().map_or("", |authority| authority.as_str());
        let mut request = Request::builder()
            .method(self.method.clone())
            .uri(target)
            .header(header::HOST, host)
            .header(header::CONTENT_TYPE, "application/json")
            .header("X-Consul-Index", index)
            .body(state.into())
            .map_err(|error| error.to_string())?;
        for name in self.headers.keys() {
            request.headers_mut().remove(name);
        }
        request.headers_mut().extend(self.headers.clone());
        let result = dial::send(None, request, dial::dial(&address, tls.as_ref(), None));
        let result = tokio::time::timeout(self.timeout, result).await;
        let (response, _) = result.map_err(|_| "HTTP watch handler timed out".to_owned())??;
        if response.status().is_success() {
            Ok(())
        } else {
            Err(format!(
                "HTTP watch handler responded with status {}",
                response.status()
            ))
        }
    }
}
