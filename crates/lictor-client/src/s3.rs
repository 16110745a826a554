//! A client for one bucket of an S3-compatible service.
//!
//! `rusty-s3` presigns each request in its query string, and reqwest sends it. A presigned URL grants access
//! until it expires, so URLs are never logged or printed.
//!
//! Each uploaded part carries a `Content-MD5` header, a checksum that all S3-compatible services verify.

use std::fs::File;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::{StatusCode, header};
use indicatif::ProgressBar;
pub use lictor_outbound::AwsVariables;
use lictor_outbound::{OutboundError, TlsOptions, client_builder, read_body};
use md5::{Digest as _, Md5};
use reqwest::{Body, Method, Response};
use rusty_s3::actions::{CreateMultipartUpload, ListObjectsV2};
use rusty_s3::{Credentials, S3Action, UrlStyle};

use crate::connection_settings::{Address, parse_address};
use crate::request_body::RequestBody;

/// Size of each part of a multipart upload. Files larger than this are uploaded in parts, so a broken
/// connection loses at most one part.
const PART_BYTES: u64 = 16 << 20;
/// The number of parts that S3 allows. A file that would need more gets larger parts.
const PARTS_MAX: u64 = 10_000;
/// Validity period of a presigned request.
const SIGNATURE_TTL: Duration = Duration::from_secs(3600);
/// Maximum number of attempts if the service is unreachable or overloaded. The backoff starts at
/// `INITIAL_BACKOFF` and doubles after each attempt.
const ATTEMPTS_MAX: u32 = 4;
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
/// Timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response that is not an object, such as one page of a listing.
const RESPONSE_MAX_BYTES: usize = 8 << 20;
/// Region used for signing if an endpoint is set without a region.
const DEFAULT_REGION: &str = "us-east-1";

/// The error of an S3 operation. Each message is one line and suggests a remedy where possible.
#[derive(Debug, thiserror::Error)]
pub enum S3Error {
    /// A setting is missing or invalid.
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
pub struct S3Settings {
    /// The name of the bucket.
    pub bucket: String,
    /// The AWS region of the bucket. Required unless `endpoint` is set.
    pub region: Option<String>,
    /// Scheme, host and port of the service. Defaults to the Amazon S3 endpoint of the region.
    pub endpoint: Option<String>,
    /// The ID of the access key.
    pub access_key_id: String,
    /// The secret of the access key.
    pub secret_access_key: Secret,
    /// The session token of temporary credentials.
    pub session_token: Option<Secret>,
    /// Whether to put the bucket name in the URL path instead of the host name.
    pub path_style: bool,
    /// Server-side encryption headers for new objects.
    pub encryption: Vec<(&'static str, String)>,
}

/// A string that is redacted in `Debug` output.
#[derive(Clone, Default, serde::Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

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
#[derive(Debug)]
pub struct Bucket {
    location: rusty_s3::Bucket,
    credentials: Credentials,
    encryption: Vec<(&'static str, String)>,
    part_bytes: u64,
    transport: S3Transport,
}

/// The connection to the S3 service.
#[derive(Debug)]
struct S3Transport {
    address: Address,
    /// Created by the first request, because that may have to load the system's CA certificates.
    client: Option<reqwest::Client>,
}

/// Describes an S3 operation for error messages.
#[derive(Debug, Clone, Copy)]
struct S3Operation<'a> {
    /// Name of the required IAM action, without the `s3:` prefix.
    permission: &'static str,
    bucket: &'a str,
    key: &'a str,
}

impl Bucket {
    /// Creates the client without connecting.
    ///
    /// # Errors
    ///
    /// Returns [`S3Error::Setup`] if the region or endpoint is missing or invalid.
    pub fn new(settings: S3Settings) -> Result<Self, S3Error> {
        let region = match (settings.region, &settings.endpoint) {
            (Some(region), _) => region,
            (None, Some(_)) => DEFAULT_REGION.to_owned(),
            (None, None) => {
                let text = "no S3 region or endpoint is set: use -aws-s3-region or AWS_REGION for Amazon S3, or \
                 -aws-s3-endpoint for other services";
                return Err(S3Error::Setup(text.to_owned()));
            }
        };
        let endpoint = settings
            .endpoint
            .unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let invalid = |reason: &dyn std::fmt::Display| {
            S3Error::Setup(format!(
                "invalid -aws-s3-endpoint={endpoint} for bucket {:?}: {reason}",
                settings.bucket
            ))
        };
        let is_ip = match parse_address(&endpoint, true) {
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
        let style = if in_path {
            UrlStyle::Path
        } else {
            UrlStyle::VirtualHost
        };
        let url = url.parse().map_err(|error| invalid(&error))?;
        let location = rusty_s3::Bucket::new(url, style, settings.bucket.clone(), region);
        let location = location.map_err(|error| invalid(&error))?;
        let url = location.base_url();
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
        let (key, secret) = (settings.access_key_id, settings.secret_access_key.0);
        let credentials = match settings.session_token {
            Some(Secret(token)) => Credentials::new_with_token(key, secret, token),
            None => Credentials::new(key, secret),
        };
        Ok(Self {
            location,
            credentials,
            encryption: settings.encryption,
            part_bytes: PART_BYTES,
            transport: S3Transport {
                address,
                client: None,
            },
        })
    }

    /// Returns a client for the same bucket that uses its own connection.
    #[must_use]
    pub fn with_new_connection(&self) -> Self {
        Self {
            location: self.location.clone(),
            credentials: self.credentials.clone(),
            encryption: self.encryption.clone(),
            part_bytes: self.part_bytes,
            transport: S3Transport {
                address: self.transport.address.clone(),
                client: None,
            },
        }
    }

    /// Returns the bucket's name.
    pub fn name(&self) -> &str {
        self.location.name()
    }

    /// Uploads a file to `key`, replacing any existing object atomically.
    ///
    /// # Errors
    ///
    /// Returns an [`S3Error`] if the file cannot be read or the upload fails.
    pub async fn put(&mut self, key: &str, file: File, bar: &ProgressBar) -> Result<(), S3Error> {
        let len_bytes = file.metadata()?.len();
        let file = Arc::new(file);
        if len_bytes <= self.part_bytes {
            let (part, md5) = part(&file, 0..len_bytes, bar)?;
            let action = self.location.put_object(Some(&self.credentials), key);
            let headers = self.encryption.iter().cloned().chain([("content-md5", md5)]);
            let operation = operation("PutObject", &self.location, key);
            self.transport
                .send_and_read(action, headers, part, operation)
                .await?;
            return Ok(());
        }
        let created = {
            let action = self
                .location
                .create_multipart_upload(Some(&self.credentials), key);
            let headers = self.encryption.iter().cloned();
            let operation = operation("PutObject", &self.location, key);
            self.transport
                .send_and_read(action, headers, RequestBody::default(), operation)
                .await?
        };
        let created =
            CreateMultipartUpload::parse_response(&created).map_err(|error| invalid_response(&error))?;
        let upload = created.upload_id();
        let result = self.put_parts(key, upload, &file, len_bytes, bar).await;
        if result.is_err() {
            let action = self
                .location
                .abort_multipart_upload(Some(&self.credentials), key, upload);
            let operation = operation("PutObject", &self.location, key);
            // Return the original error even if the abort fails. A lifecycle rule of the bucket, if it has
            // one, removes leftover parts.
            let _ = self
                .transport
                .send_and_read(action, [], RequestBody::default(), operation)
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
        let operation = operation("PutObject", &self.location, key);
        let mut etags = Vec::new();
        let mut offset = 0;
        for number in 1_u16.. {
            let end = len_bytes.min(offset + self.part_bytes.max(len_bytes.div_ceil(PARTS_MAX)));
            let (part, md5) = part(file, offset..end, bar)?;
            let action = self
                .location
                .upload_part(Some(&self.credentials), key, number, upload);
            let headers = [("content-md5", md5)];
            let response = self.transport.send(action, headers, part, operation).await?;
            let etag = response
                .headers()
                .get(header::ETAG)
                .and_then(|etag| etag.to_str().ok());
            etags.push(
                etag.ok_or_else(|| {
                    invalid_response(&"the response to a part of an S3 multipart upload has no ETag header")
                })?
                .to_owned(),
            );
            self.transport.read(response).await?;
            offset = end;
            if offset == len_bytes {
                break;
            }
        }
        let etags = etags.iter().map(String::as_str);
        let action = self
            .location
            .complete_multipart_upload(Some(&self.credentials), key, upload, etags);
        let body = action.clone().body();
        let response = self
            .transport
            .send_and_read(action, [], body.into(), operation)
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
    ///
    /// # Errors
    ///
    /// Returns an [`S3Error`] if the download fails or the file cannot be written.
    pub async fn get(&mut self, key: &str, out: &mut File, bar: &ProgressBar) -> Result<(), S3Error> {
        let action = self.location.get_object(Some(&self.credentials), key);
        let operation = operation("GetObject", &self.location, key);
        let mut response = self
            .transport
            .send(action, [], RequestBody::default(), operation)
            .await?;
        let unreachable = |error: reqwest::Error| self.transport.unreachable(&error.into());
        while let Some(chunk) = response.chunk().await.map_err(unreachable)? {
            out.write_all(&chunk)?;
            bar.inc(chunk.len() as u64);
        }
        Ok(())
    }

    /// Returns the keys of all objects with `prefix`, in lexicographic order.
    ///
    /// # Errors
    ///
    /// Returns an [`S3Error`] if a request fails.
    pub async fn list(&mut self, prefix: &str) -> Result<Vec<String>, S3Error> {
        let mut keys = Vec::new();
        let mut next: Option<String> = None;
        loop {
            let mut action = self.location.list_objects_v2(Some(&self.credentials));
            action.with_prefix(prefix);
            if let Some(next) = next {
                action.with_continuation_token(next);
            }
            let operation = operation("ListBucket", &self.location, prefix);
            let page = self
                .transport
                .send_and_read(action, [], RequestBody::default(), operation)
                .await?;
            let page = ListObjectsV2::parse_response(&page).map_err(|error| invalid_response(&error))?;
            keys.extend(page.contents.into_iter().map(|object| object.key));
            next = page.next_continuation_token;
            if next.is_none() {
                return Ok(keys);
            }
        }
    }

    /// Deletes an object. Deleting a missing object is not an error.
    ///
    /// # Errors
    ///
    /// Returns an [`S3Error`] if the request fails.
    pub async fn delete(&mut self, key: &str) -> Result<(), S3Error> {
        let action = self.location.delete_object(Some(&self.credentials), key);
        let operation = operation("DeleteObject", &self.location, key);
        self.transport
            .send_and_read(action, [], RequestBody::default(), operation)
            .await?;
        Ok(())
    }
}

fn operation<'a>(permission: &'static str, location: &'a rusty_s3::Bucket, key: &'a str) -> S3Operation<'a> {
    let bucket = location.name();
    S3Operation {
        permission,
        bucket,
        key,
    }
}

impl S3Transport {
    /// Sends a request and returns the response body as text.
    async fn send_and_read<'a, A: S3Action<'a>>(
        &mut self,
        action: A,
        headers: impl IntoIterator<Item = (&'static str, String)>,
        body: RequestBody,
        operation: S3Operation<'_>,
    ) -> Result<String, S3Error> {
        let response = self.send(action, headers, body, operation).await?;
        self.read(response).await
    }

    async fn read(&self, response: Response) -> Result<String, S3Error> {
        let body = read_body(response, RESPONSE_MAX_BYTES).await;
        let body = body.map_err(|error| self.unreachable(&error))?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    /// Sends a request, retrying if the service is unreachable or overloaded. Returns the response if its
    /// status is 2xx.
    async fn send<'a, A: S3Action<'a>>(
        &mut self,
        mut action: A,
        headers: impl IntoIterator<Item = (&'static str, String)>,
        body: RequestBody,
        operation: S3Operation<'_>,
    ) -> Result<Response, S3Error> {
        let invalid =
            || S3Error::Setup("failed to build the S3 request: invalid character in a header".to_owned());
        let method = Method::from_bytes(A::METHOD.to_str().as_bytes()).map_err(|_| invalid())?;
        let mut header_map = header::HeaderMap::new();
        for (name, value) in headers {
            header_map.insert(name, value.parse().map_err(|_| invalid())?);
            action.headers_mut().insert(name, value);
        }
        let (mut attempts, mut backoff) = (0, INITIAL_BACKOFF);
        loop {
            let mut request = reqwest::Request::new(method.clone(), action.sign(SIGNATURE_TTL));
            request.headers_mut().clone_from(&header_map);
            *request.body_mut() = Some(Body::wrap(body.clone()));
            // The future is large. Box it so that it does not enlarge every caller's future.
            let result = Box::pin(self.send_once(request)).await;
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
            return Err(self.error_from_response(response, operation).await);
        }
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
    async fn error_from_response(&self, response: Response, operation: S3Operation<'_>) -> S3Error {
        let status = response.status();
        let region = response.headers().get("x-amz-bucket-region");
        let region = region.and_then(|region| region.to_str().ok()).map(str::to_owned);
        let text = self.read(response).await.unwrap_or_default();
        let code = element(&text, "Code").unwrap_or_default();
        let region = region.or_else(|| element(&text, "Region").map(str::to_owned));
        let address = &self.address;
        let S3Operation {
            permission,
            bucket,
            key,
        } = operation;
        S3Error::Rejected(
            match code {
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
                     corresponding flags"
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

/// Returns whether a request that failed with `status` may succeed if retried.
fn is_retryable(status: StatusCode) -> bool {
    status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED
        || status == StatusCode::TOO_MANY_REQUESTS
}

fn invalid_response(reason: &dyn std::fmt::Display) -> S3Error {
    S3Error::Rejected(format!("invalid response from the S3 service: {reason}"))
}

/// Returns the text of the first XML element called `name`.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, from) = xml.split_once(&format!("<{name}>"))?;
    let (text, _) = from.split_once("</")?;
    Some(text)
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
        RequestBody::part(file, span, bar.clone()),
        STANDARD.encode(digest.finalize()),
    ))
}
