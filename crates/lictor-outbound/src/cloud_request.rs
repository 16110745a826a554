//! Requests to the API of a cloud platform. Redirects are not followed, so credentials reach only the configured host.

use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Method, Url};
use rustls::ClientConfig;
use serde_json::Value;

use crate::error::{Context as _, LookupError, fail};
use crate::{OutboundError, TlsOptions, client_builder, read_body};

type Result<T> = std::result::Result<T, LookupError>;

/// Maximum size of a response, such as one page of a listing.
const RESPONSE_MAX_BYTES: usize = 32 << 20;
/// Maximum length of the cause that is taken from an error response.
const CAUSE_MAX_CHARS: usize = 300;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a request to a metadata service. Outside of the cloud, its address usually does not respond.
const METADATA_TIMEOUT: Duration = Duration::from_secs(2);
/// The characters that RFC 3986 does not call unreserved.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// A request with a small body. The type has no `Debug`, because it may hold credentials.
pub struct CloudRequest {
    /// The request method.
    pub method: Method,
    /// The URL.
    pub url: Url,
    /// The headers, with names in lower case.
    pub headers: Vec<(&'static str, String)>,
    /// The body, which a GET does not send.
    pub body: String,
    /// Replaces the default, which verifies the server against the system roots.
    pub tls: Option<ClientConfig>,
    /// Whether the request goes to a metadata service of this host, which a proxy could not reach.
    pub is_metadata: bool,
    /// The credentials in the request, which are removed from an error response that repeats them.
    pub secrets: Vec<String>,
}

impl CloudRequest {
    /// Creates a request. A `url` without a scheme uses HTTPS.
    pub fn new(method: Method, url: &str) -> Result<Self> {
        let scheme = if url.contains("://") { "" } else { "https://" };
        Ok(Self {
            method,
            url: Url::parse(&format!("{scheme}{url}")).failed_to("parse the URL")?,
            headers: Vec::new(),
            body: String::new(),
            tls: None,
            is_metadata: false,
            secrets: Vec::new(),
        })
    }

    pub(crate) fn metadata(method: Method, url: &str) -> Result<Self> {
        Ok(Self {
            is_metadata: true,
            ..Self::new(method, url)?
        })
    }

    /// Creates a request to an AWS query API.
    pub fn form(url: &str, parameters: &[(&str, &str)]) -> Result<Self> {
        Ok(Self {
            headers: vec![("content-type", "application/x-www-form-urlencoded".to_owned())],
            body: encode_query(parameters),
            ..Self::new(Method::POST, url)?
        })
    }

    /// Sends the request, and returns the body of a successful response.
    ///
    /// # Errors
    ///
    /// Fails with the cause from the response, without the request's secrets.
    pub async fn send(mut self) -> Result<String> {
        let secrets = std::mem::take(&mut self.secrets);
        let (status, body) = match Box::pin(self.exchange()).await {
            Ok(response) => response,
            Err(error) => return fail(error.to_string()),
        };
        if status.is_success() {
            return Ok(body);
        }
        let mut cause = error_cause(&body);
        for secret in secrets.iter().filter(|secret| !secret.is_empty()) {
            cause = cause.replace(secret, "(hidden)");
        }
        // After the first line, AWS repeats the signed request.
        let cause = cause.lines().next().unwrap_or_default();
        let cause: String = cause.chars().take(CAUSE_MAX_CHARS).collect();
        fail(format!("{status}: {cause}").trim_end_matches([':', ' ']))
    }

    /// Like [`Self::send`], for a response in JSON.
    ///
    /// # Errors
    ///
    /// Also fails if the response is not JSON.
    pub async fn json(self) -> Result<Value> {
        serde_json::from_str(&self.send().await?).failed_to("parse the response")
    }

    async fn exchange(self) -> std::result::Result<(reqwest::StatusCode, String), OutboundError> {
        // A configuration that is replaced anyway must not require the system roots.
        let default_tls = TlsOptions {
            skip_verify: self.tls.is_some(),
            ..TlsOptions::default()
        };
        let mut client = client_builder(&self.url, default_tls)
            .await?
            .connect_timeout(CONNECT_TIMEOUT);
        if let Some(tls) = self.tls {
            client = client.tls_backend_preconfigured(tls);
        }
        if self.is_metadata {
            client = client.no_proxy().timeout(METADATA_TIMEOUT);
        }
        let mut request = client.build()?.request(self.method.clone(), self.url.clone());
        if self.method != Method::GET {
            request = request.header("content-length", self.body.len()).body(self.body);
        }
        for (name, value) in self.headers {
            request = request.header(name, value);
        }
        let response = request.header("user-agent", "lictor").send().await;
        let response = response.map_err(|error| OutboundError::from_request(error, &self.url))?;
        let status = response.status();
        let body = read_body(response, RESPONSE_MAX_BYTES).await?;
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    }
}

/// Extracts the code and the message from an error response in JSON or XML.
fn error_cause(body: &str) -> String {
    let json: Value = serde_json::from_str(body).unwrap_or_default();
    let xml = roxmltree::Document::parse(body).ok();
    let parts = ["__type", "Code", "message", "Message"]
        .map(|name| json[name].as_str().or_else(|| xml_text(xml.as_ref()?, name)));
    parts.into_iter().flatten().collect::<Vec<_>>().join(": ")
}

/// Returns the text of the first element called `name`.
pub fn xml_text<'a>(document: &'a roxmltree::Document<'_>, name: &str) -> Option<&'a str> {
    document
        .descendants()
        .find(|node| node.has_tag_name(name))?
        .text()
}

/// Percent-encodes a path segment or a query value, in the form that a signature requires.
pub fn escape(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Returns a query string or a form body.
pub fn encode_query(parameters: &[(&str, &str)]) -> String {
    let pairs = parameters
        .iter()
        .map(|(name, value)| format!("{name}={}", escape(value)));
    pairs.collect::<Vec<_>>().join("&")
}
