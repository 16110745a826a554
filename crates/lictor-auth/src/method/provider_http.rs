//! HTTP requests to identity providers, with limits on their duration and concurrency.

use std::time::Duration;

use http::StatusCode;
use lictor_outbound::{HttpRequest, redact_password};
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;

/// Timeout for a single request to an identity provider.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of concurrent requests to identity providers. Logins are unauthenticated, so without a
/// limit a client could use this server to flood a provider.
const CONCURRENT_REQUESTS_MAX: usize = 32;

/// Builds a GET request that accepts JSON.
pub(super) fn get(url: String) -> HttpRequest {
    let header = [("Accept", "application/json"), ("User-Agent", "lictor")];
    HttpRequest {
        url,
        header: header
            .map(|(name, value)| (name.to_owned(), vec![value.to_owned()]))
            .into(),
        ..HttpRequest::default()
    }
}

/// Sends a request to an identity provider and returns the response's status and body.
///
/// # Errors
///
/// Returns an error text in Consul's format if the request fails or times out.
pub(super) async fn send(request: &HttpRequest, ca_certs: &str) -> Result<(StatusCode, Vec<u8>), String> {
    static REQUEST_PERMITS: Semaphore = Semaphore::const_new(CONCURRENT_REQUESTS_MAX);
    let response = async {
        let _permit = REQUEST_PERMITS.acquire().await;
        request.fetch(ca_certs).await.map_err(|error| error.to_string())
    };
    let response = tokio::time::timeout(REQUEST_TIMEOUT, response).await;
    let response =
        response.map_err(|_| format!("{:?}: context deadline exceeded", redact_password(&request.url)))??;
    Ok((response.status, response.body))
}

/// Fetches and decodes JSON from an identity provider.
///
/// # Errors
///
/// Fails if the request fails, the status is not 2xx, or the body is invalid. The error omits the body,
/// because unauthenticated clients can see it.
pub(super) async fn json<T: DeserializeOwned>(request: &HttpRequest, ca_certs: &str) -> Result<T, String> {
    let (status, body) = send(request, ca_certs).await?;
    if !status.is_success() {
        return Err(status.to_string());
    }
    serde_json::from_slice(&body)
        .map_err(|_| format!("invalid JSON response from {:?}", redact_password(&request.url)))
}
