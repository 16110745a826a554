//! A client for one bucket of an S3-compatible service.
//!
//! The credentials and the signatures come from [`lictor_outbound::aws`]. A signature does not cover the body. Instead, each
//! uploaded part carries a signed `Content-MD5` header, a checksum that all S3-compatible services verify.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::body::Body as _;
use hyper::{StatusCode, header};
use indicatif::ProgressBar;
use lictor_client::{Address, RequestBody};
pub(crate) use lictor_outbound::aws::{AwsVariables, Credentials};
use lictor_outbound::aws::{PAYLOAD_HASH_HEADER, find_credentials, service_url, sign};
use lictor_outbound::{
    CloudRequest, Environment, OutboundError, TlsOptions, client_builder, encode_query, escape, read_body,
    xml_text,
};
use md5::{Digest as _, Md5};
use reqwest::{Body, Method, Response, Url};
use roxmltree::Document;
use time::OffsetDateTime;

use super::file_body;

/// Size of each part of a multipart upload. Files larger than this are uploaded in parts, so a broken
/// connection loses at most one part.
const PART_BYTES: u64 = 16 << 20;
/// The number of parts that S3 allows. A file that would need more gets larger parts.
const PARTS_MAX: u64 = 10_000;
/// Age at which credentials are looked up again. Temporary ones are valid for a minute longer, at least.
const CREDENTIALS_MAX_AGE: Duration = Duration::from_secs(240);
/// Timeout for looking up credentials.
const CREDENTIALS_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of attempts if the service is unreachable or overloaded. The backoff starts at
/// `INITIAL_BACKOFF` and doubles after each attempt.
const ATTEMPTS_MAX: u32 = 4;
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
/// Timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a service counts as stalled if it sends nothing. An upload also gets the time that it takes at
/// [`UPLOAD_BYTES_PER_SECOND_MIN`].
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
const UPLOAD_BYTES_PER_SECOND_MIN: u64 = 64 << 10;
/// Timeout for the body of a response that is not an object. Completing a large upload can take minutes.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum size of a response that is not an object, such as one page of a listing.
const RESPONSE_MAX_BYTES: usize = 8 << 20;
/// Region used for signing if an endpoint is set without a region.
const DEFAULT_REGION: &str = "us-east-1";

/// The error of an S3 operation. Each message is one line and suggests a remedy where possible.
#[derive(Debug, thiserror::Error)]
pub(crate) enum S3Error {
    /// A setting is missing or invalid, or there are no credentials.
    #[error("{0}")]
    Setup(String),
    /// The service is unreachable or the connection failed.
    #[error("failed to reach the S3 endpoint {address}: {reason}")]
    Unreachable {
        /// Scheme, host and port of the endpoint.
        address: String,
        /// The cause of the failure.
        reason: String,
    },
    /// The service rejected the request or sent an invalid response.
    #[error("{0}")]
    Rejected(String),
    /// Reading or writing a local file failed.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// The location and credentials of a bucket.
#[derive(Debug, Clone, Default)]
pub(crate) struct S3Settings {
    /// The name of the bucket.
    pub(crate) bucket: String,
    /// The AWS region of the bucket. Required unless `endpoint` is set.
    pub(crate) region: Option<String>,
    /// Scheme, host and port of the service. Defaults to the Amazon S3 endpoint of the region.
    pub(crate) endpoint: Option<String>,
    /// Defaults to the same sources as cloud auto-join, such as the role of an instance.
    pub(crate) credentials: Option<Credentials>,
    /// Whether to put the bucket name in the URL path instead of the host name.
    pub(crate) path_style: bool,
    /// Server-side encryption headers for new objects.
    pub(crate) encryption: Vec<(&'static str, String)>,
}

/// A string that is redacted in `Debug` output.
#[derive(Clone, Default, serde::Deserialize)]
#[serde(transparent)]
pub(crate) struct Secret(pub String);

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(hidden)")
    }
}

/// A client for one bucket; see the [module documentation](self). Requests are sent sequentially.
#[derive(Debug, Clone)]
pub(crate) struct Bucket {
    name: String,
    region: String,
    /// The URL of the bucket, to which an object's key is appended.
    url: Url,
    address: Address,
    credentials: CredentialSource,
    encryption: Vec<(&'static str, String)>,
    /// Created by the first request, because that may have to load the system's CA certificates.
    client: Option<reqwest::Client>,
}

#[derive(Debug, Clone)]
enum CredentialSource {
    Configured(Credentials),
    /// The result and the time of the last lookup.
    Platform(Option<(Credentials, Instant)>),
}

/// One request to the bucket.
struct Operation<'a> {
    method: Method,
    /// Name of the required IAM action, without the `s3:` prefix.
    permission: &'static str,
    /// Empty for the bucket itself.
    key: &'a str,
    query: &'a [(&'a str, &'a str)],
    headers: Vec<(&'static str, String)>,
    body: RequestBody,
}

impl<'a> Operation<'a> {
    fn new(method: Method, permission: &'static str, key: &'a str, query: &'a [(&'a str, &'a str)]) -> Self {
        Self {
            method,
            permission,
            key,
            query,
            headers: Vec::new(),
            body: RequestBody::default(),
        }
    }
}

impl Bucket {
    /// Creates the client without connecting.
    ///
    /// # Errors
    ///
    /// Returns [`S3Error::Setup`] if the region or endpoint is missing or invalid.
    pub(crate) fn new(settings: S3Settings) -> Result<Self, S3Error> {
        let region = match (settings.region, &settings.endpoint) {
            (Some(region), _) => region,
            (None, Some(_)) => DEFAULT_REGION.to_owned(),
            (None, None) => {
                let text = "no S3 region or endpoint is set: use -aws-s3-region or AWS_REGION for Amazon S3, or \
                 -aws-s3-endpoint for other services";
                return Err(S3Error::Setup(text.to_owned()));
            }
        };
        let endpoint = settings.endpoint.unwrap_or_else(|| service_url("s3", &region));
        let invalid = |reason: &dyn std::fmt::Display| {
            S3Error::Setup(format!(
                "invalid -aws-s3-endpoint={endpoint} for bucket {:?}: {reason}",
                settings.bucket
            ))
        };
        let is_ip = match Address::parse(&endpoint, true) {
            Ok((Address::Tcp { host, .. }, _)) => host.parse::<IpAddr>().is_ok(),
            Ok((Address::Unix(_), _)) => {
                return Err(invalid(
                    &"the scheme must be http:// or https:// for an S3 endpoint",
                ));
            }
            Err(error) => return Err(invalid(&error)),
        };
        let url = if endpoint.contains("://") {
            endpoint.clone()
        } else {
            format!("https://{endpoint}")
        };
        // Virtual-hosted URLs do not work with an IP address, nor with a dot in the bucket name, because a
        // wildcard certificate covers only one label.
        let in_path = settings.path_style || is_ip || settings.bucket.contains('.');
        let mut url: Url = url.parse().map_err(|error| invalid(&error))?;
        let mut path = url.path().trim_end_matches('/').to_owned();
        if in_path {
            path = format!("{path}/{}", escape(&settings.bucket));
        } else {
            let host = format!("{}.{}", settings.bucket, url.host_str().unwrap_or_default());
            url.set_host(Some(&host)).map_err(|error| invalid(&error))?;
        }
        url.set_path(&format!("{path}/"));
        let is_tls = url.scheme() == "https";
        let address = Address::Tcp {
            host: url
                .host_str()
                .unwrap_or_default()
                .trim_matches(['[', ']'])
                .to_owned(),
            port: url.port_or_known_default().unwrap_or_default(),
            tls: is_tls,
        };
        Ok(Self {
            name: settings.bucket,
            region,
            url,
            address,
            credentials: settings
                .credentials
                .map_or(CredentialSource::Platform(None), CredentialSource::Configured),
            encryption: settings.encryption,
            client: None,
        })
    }

    /// Returns a client for the same bucket that uses its own connection.
    #[must_use]
    pub(crate) fn with_new_connection(&self) -> Self {
        Self {
            client: None,
            ..self.clone()
        }
    }

    /// Returns the bucket's name.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Uploads a file to `key`, replacing any existing object atomically.
    pub(crate) async fn put(&mut self, key: &str, file: File, bar: &ProgressBar) -> Result<(), S3Error> {
        let len_bytes = file.metadata()?.len();
        let (file, mut headers) = (Arc::new(file), self.encryption.clone());
        if len_bytes <= PART_BYTES {
            let (body, md5) = part(&file, 0..len_bytes, bar)?;
            headers.push(("content-md5", md5));
            let put = Operation {
                headers,
                body,
                ..Operation::new(Method::PUT, "PutObject", key, &[])
            };
            return self.send_and_read(put).await.map(drop);
        }
        let create = Operation {
            headers,
            ..Operation::new(Method::POST, "PutObject", key, &[("uploads", "")])
        };
        let upload = element(&self.send_and_read(create).await?, "UploadId");
        let upload = upload.ok_or_else(|| invalid_response(&"a new multipart upload has no ID"))?;
        let result = self.put_parts(key, &upload, &file, len_bytes, bar).await;
        if result.is_err() {
            // Return the original error even if the abort fails. A lifecycle rule of the bucket, if it has
            // one, removes leftover parts.
            let _ = self
                .send_and_read(Operation::new(
                    Method::DELETE,
                    "PutObject",
                    key,
                    &[("uploadId", &upload)],
                ))
                .await;
        }
        result
    }

    async fn put_parts(
        &mut self,
        key: &str,
        upload: &str,
        file: &Arc<File>,
        len_bytes: u64,
        bar: &ProgressBar,
    ) -> Result<(), S3Error> {
        let (part_bytes, mut parts) = (PART_BYTES.max(len_bytes.div_ceil(PARTS_MAX)), String::new());
        for index in 0..len_bytes.div_ceil(part_bytes) {
            let (body, md5) = part(
                file,
                index * part_bytes..len_bytes.min((index + 1) * part_bytes),
                bar,
            )?;
            let (number, headers) = ((index + 1).to_string(), vec![("content-md5", md5)]);
            let query = [("partNumber", number.as_str()), ("uploadId", upload)];
            let response = self
                .send(Operation {
                    headers,
                    body,
                    ..Operation::new(Method::PUT, "PutObject", key, &query)
                })
                .await?;
            let etag = response
                .headers()
                .get(header::ETAG)
                .and_then(|etag| etag.to_str().ok());
            let etag = etag.ok_or_else(|| {
                invalid_response(&"the response to a part of an S3 multipart upload has no ETag header")
            })?;
            let etag = etag.replace('&', "&amp;").replace('<', "&lt;");
            // Writing to a string cannot fail.
            let _ = write!(
                parts,
                "<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
            );
            self.read(response).await?;
        }
        let body = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>").into();
        let query = [("uploadId", upload)];
        let response = self
            .send_and_read(Operation {
                body,
                ..Operation::new(Method::POST, "PutObject", key, &query)
            })
            .await?;
        // S3 can report a failure to complete the upload in the body of a 200 response.
        match element(&response, "Code") {
            Some(code) => Err(S3Error::Rejected(format!(
                "failed to complete the S3 multipart upload: {code}"
            ))),
            None => Ok(()),
        }
    }

    /// Downloads an object into a file.
    pub(crate) async fn get(&mut self, key: &str, out: &mut File, bar: &ProgressBar) -> Result<(), S3Error> {
        let mut response = self
            .send(Operation::new(Method::GET, "GetObject", key, &[]))
            .await?;
        let unreachable = |error| self.unreachable(&error);
        while let Some(chunk) = within(IDLE_TIMEOUT, response.chunk())
            .await
            .map_err(unreachable)?
        {
            out.write_all(&chunk)?;
            bar.inc(chunk.len() as u64);
        }
        Ok(())
    }

    /// Returns the keys of all objects with `prefix`, in lexicographic order.
    pub(crate) async fn list(&mut self, prefix: &str) -> Result<Vec<String>, S3Error> {
        let (mut keys, mut next) = (Vec::new(), None::<String>);
        loop {
            let mut query = vec![("list-type", "2"), ("prefix", prefix)];
            query.extend(next.as_deref().map(|token| ("continuation-token", token)));
            let page = self
                .send_and_read(Operation::new(Method::GET, "ListBucket", "", &query))
                .await?;
            let page = Document::parse(&page).map_err(|error| invalid_response(&error))?;
            let names = page.descendants().filter(|node| node.has_tag_name("Key"));
            keys.extend(names.filter_map(|node| node.text()).map(str::to_owned));
            next = xml_text(&page, "NextContinuationToken").map(str::to_owned);
            if next.is_none() {
                return Ok(keys);
            }
        }
    }

    /// Deletes an object. Deleting a missing object is not an error.
    pub(crate) async fn delete(&mut self, key: &str) -> Result<(), S3Error> {
        self.send_and_read(Operation::new(Method::DELETE, "DeleteObject", key, &[]))
            .await
            .map(drop)
    }

    /// Sends a request and returns the response body as text.
    async fn send_and_read(&mut self, operation: Operation<'_>) -> Result<String, S3Error> {
        let response = self.send(operation).await?;
        self.read(response).await
    }

    async fn read(&self, response: Response) -> Result<String, S3Error> {
        let body = within(RESPONSE_TIMEOUT, read_body(response, RESPONSE_MAX_BYTES)).await;
        let body = body.map_err(|error| self.unreachable(&error))?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    /// Sends a request, retrying if the service is unreachable or overloaded. Returns the response if its
    /// status is 2xx.
    async fn send(&mut self, operation: Operation<'_>) -> Result<Response, S3Error> {
        let (mut attempts, mut backoff) = (0, INITIAL_BACKOFF);
        loop {
            // The futures are large. Box them so that they do not enlarge every caller's future.
            let credentials = Box::pin(self.credentials.current(&self.region)).await?;
            let request = self.signed_request(&operation, &credentials)?;
            let upload_time =
                Duration::from_secs(operation.body.size_hint().lower() / UPLOAD_BYTES_PER_SECOND_MIN);
            let result = within(IDLE_TIMEOUT + upload_time, Box::pin(self.send_once(request))).await;
            let should_retry = match &result {
                Ok(response) => is_retryable(response.status()),
                Err(_) => true,
            };
            attempts += 1;
            if attempts < ATTEMPTS_MAX && should_retry {
                tokio::time::sleep(backoff).await;
                backoff *= 2;
                continue;
            }
            let response = result.map_err(|error| self.unreachable(&error))?;
            if response.status().is_success() {
                return Ok(response);
            }
            if let CredentialSource::Platform(found) = &mut self.credentials {
                // They may have been revoked or replaced early.
                *found = None;
            }
            return Err(self
                .error_from_response(response, operation.permission, operation.key)
                .await);
        }
    }

    fn signed_request(
        &self,
        operation: &Operation<'_>,
        credentials: &Credentials,
    ) -> Result<reqwest::Request, S3Error> {
        let invalid = |reason: &dyn std::fmt::Display| {
            S3Error::Setup(format!("failed to build the S3 request: {reason}"))
        };
        let path: Vec<_> = operation.key.split('/').map(escape).collect();
        let url = format!("{}{}", self.url, path.join("/"));
        let mut head = CloudRequest::new(operation.method.clone(), &url).map_err(|error| invalid(&error))?;
        head.url
            .set_query(Some(&*encode_query(operation.query)).filter(|query| !query.is_empty()));
        head.headers.clone_from(&operation.headers);
        head.headers
            .push((PAYLOAD_HASH_HEADER, "UNSIGNED-PAYLOAD".to_owned()));
        sign(
            &mut head,
            credentials,
            (&self.region, "s3"),
            OffsetDateTime::now_utc(),
        );
        let mut request = reqwest::Request::new(head.method, head.url);
        for (name, value) in head.headers {
            let value = value
                .parse()
                .map_err(|_| invalid(&"invalid character in a header"))?;
            request.headers_mut().insert(name, value);
        }
        *request.body_mut() = Some(Body::wrap(operation.body.clone()));
        Ok(request)
    }

    async fn send_once(&mut self, request: reqwest::Request) -> Result<Response, OutboundError> {
        let url = request.url().clone();
        let client = if let Some(client) = &self.client {
            client
        } else {
            let builder = client_builder(&url, TlsOptions::default()).await?;
            &*self
                .client
                .insert(builder.connect_timeout(CONNECT_TIMEOUT).build()?)
        };
        let response = client.execute(request).await;
        response.map_err(|error| OutboundError::from_request(error, &url))
    }

    fn unreachable(&self, reason: &OutboundError) -> S3Error {
        S3Error::Unreachable {
            address: self.address.to_string(),
            reason: reason.to_string(),
        }
    }

    /// Converts an error response into an error message with a remedy.
    async fn error_from_response(&self, response: Response, permission: &str, key: &str) -> S3Error {
        let status = response.status();
        let region = response.headers().get("x-amz-bucket-region");
        let region = region.and_then(|region| region.to_str().ok()).map(str::to_owned);
        let text = self.read(response).await.unwrap_or_default();
        let code = element(&text, "Code").unwrap_or_default();
        let region = region.or_else(|| element(&text, "Region"));
        let (address, bucket) = (&self.address, &self.name);
        S3Error::Rejected(
            match code.as_str() {
                "NoSuchBucket" => format!(
                    "bucket {bucket:?} does not exist at {address}: create it or specify another bucket"
                ),
                "NoSuchKey" => format!("object {key:?} does not exist in bucket {bucket:?} at {address}"),
                "InvalidAccessKeyId"
                | "SignatureDoesNotMatch"
                | "InvalidToken"
                | "ExpiredToken"
                | "TokenRefreshRequired" => {
                    format!(
                        "{address} rejected the credentials ({code}): check AWS_ACCESS_KEY_ID, \
                     AWS_SECRET_ACCESS_KEY and, for temporary credentials, AWS_SESSION_TOKEN, or the \
                     corresponding flags or role"
                    )
                }
                "RequestTimeTooSkewed" => format!(
                    "{address} rejected the request because of clock skew: synchronize this machine's clock"
                ),
                "PermanentRedirect"
                | "AuthorizationHeaderMalformed"
                | "IllegalLocationConstraintException" => {
                    let region =
                        region.map_or("another region".to_owned(), |region| format!("region {region}"));
                    format!(
                        "bucket {bucket:?} is in {region}: set the region with -aws-s3-region or AWS_REGION"
                    )
                }
                _ if status == StatusCode::FORBIDDEN => format!(
                    "the credentials do not allow s3:{permission} in bucket {bucket:?} at {address} \
                 ({status}): grant this permission or use other credentials"
                ),
                _ => {
                    let message = element(&text, "Message").unwrap_or_default();
                    format!(
                        "{address} rejected s3:{permission} in bucket {bucket:?}: {status} {code} {message}"
                    )
                }
            }
            .trim_end()
            .to_owned(),
        )
    }
}

impl CredentialSource {
    async fn current(&mut self, region: &str) -> Result<Credentials, S3Error> {
        let last = match self {
            Self::Configured(credentials) => return Ok(credentials.clone()),
            Self::Platform(Some((credentials, at))) if at.elapsed() < CREDENTIALS_MAX_AGE => {
                return Ok(credentials.clone());
            }
            Self::Platform(last) => last.clone(),
        };
        let (environment, now) = (Environment::of_process(), Instant::now());
        let found = tokio::time::timeout(CREDENTIALS_TIMEOUT, find_credentials(&environment, region)).await;
        let found = found.map_or_else(
            |_| Err("the lookup timed out".to_owned()),
            |found| found.map_err(|error| error.0),
        );
        // The last credentials usually outlast an outage of their source.
        let credentials = found.or_else(|reason| {
            let remedy = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or attach a role";
            last.map(|(last, _)| last)
                .ok_or_else(|| S3Error::Setup(format!("no S3 credentials ({reason}): {remedy}")))
        })?;
        *self = Self::Platform(Some((credentials.clone(), now)));
        Ok(credentials)
    }
}

async fn within<T, E: Into<OutboundError>>(
    limit: Duration,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, OutboundError> {
    let stalled = |_| OutboundError::Transport(format!("no response within {} s", limit.as_secs()));
    tokio::time::timeout(limit, work)
        .await
        .map_err(stalled)?
        .map_err(Into::into)
}

/// Returns whether a request that failed with `status` may succeed if retried.
fn is_retryable(status: StatusCode) -> bool {
    status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED
        || status == StatusCode::TOO_MANY_REQUESTS
}

fn invalid_response(reason: &dyn std::fmt::Display) -> S3Error {
    S3Error::Rejected(format!("invalid response from the S3 service: {reason}"))
}

/// Returns the text of the first XML element called `name`.
fn element(xml: &str, name: &str) -> Option<String> {
    // S3 sends white space while it completes an upload.
    xml_text(&Document::parse(xml.trim_start()).ok()?, name).map(str::to_owned)
}

/// Returns a byte range of a file as a request body, with its base64-encoded MD5 digest.
fn part(
    file: &Arc<File>,
    span: std::ops::Range<u64>,
    bar: &ProgressBar,
) -> io::Result<(RequestBody, String)> {
    let mut digest = Md5::new();
    let mut chunk = vec![0; 128 << 10];
    let mut offset = span.start;
    while offset < span.end {
        let len = usize::try_from(span.end - offset)
            .unwrap_or(usize::MAX)
            .min(chunk.len());
        file.read_exact_at(&mut chunk[..len], offset)?;
        digest.update(&chunk[..len]);
        offset += len as u64;
    }
    Ok((
        file_body(Arc::clone(file), span, bar.clone()),
        STANDARD.encode(digest.finalize()),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stalled_service_is_an_error() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut bucket = Bucket::new(S3Settings {
            bucket: "b".to_owned(),
            endpoint: Some(format!("http://{}", listener.local_addr().unwrap())),
            credentials: Credentials::read(["id", "secret", "token"], |_| Some("x")),
            ..S3Settings::default()
        })
        .unwrap();

        let result = tokio::time::timeout(Duration::from_secs(3600), bucket.list("")).await;

        assert!(
            matches!(result, Ok(Err(S3Error::Unreachable { .. }))),
            "{result:?}"
        );
    }
}
