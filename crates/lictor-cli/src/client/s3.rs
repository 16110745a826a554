//! A client for one bucket of an S3-compatible service.
//!
//! `rusty-s3` presigns each request in its query string, and the request is sent with the same connection
//! code as API requests. A presigned URL grants access until it expires, so URLs are never logged or printed.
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
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::{Request, Response, StatusCode, header};
use indicatif::ProgressBar;
use md5::{Digest as _, Md5};
use rustls::ClientConfig;
use rusty_s3::actions::{CreateMultipartUpload, ListObjectsV2};
use rusty_s3::{Credentials, S3Action, UrlStyle};

use super::dial;
use super::endpoint::{Address, TlsSettings, parse_address};
use super::tls;
use super::transfer::Sent;

/// Part size of multipart uploads, which are used for larger files. A broken connection loses at most one
/// part. The largest snapshot needs about 1,000 parts, and S3 allows 10,000.
const PART_BYTES: u64 = 16 << 20;
/// Validity period of a presigned request.
const SIGNED_FOR: Duration = Duration::from_secs(3600);
/// Maximum number of attempts if the service is unreachable or overloaded. The backoff starts at
/// `INITIAL_BACKOFF` and doubles after each attempt.
const ATTEMPTS: u32 = 4;
const PAUSE: Duration = Duration::from_millis(250);
/// Maximum size of a response that is not an object, such as one page of a listing.
const ANSWER_MAX_BYTES: usize = 8 << 20;
/// Region used for signing if an endpoint is set without a region.
const DEFAULT_REGION: &str = "us-east-1";

/// The error of an S3 operation. Each message is one line and suggests a remedy where possible.
#[derive(Debug, thiserror::Error)]
pub(crate) enum S3Error {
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
    Refused(String),
    /// Reading or writing a local file failed.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// The location and credentials of a bucket.
#[derive(Debug, Clone, Default)]
pub(crate) struct Settings {
    pub(crate) bucket: String,
    /// Required unless `endpoint` is set.
    pub(crate) region: Option<String>,
    /// Scheme, host and port of the service. Defaults to the Amazon S3 endpoint of the region.
    pub(crate) endpoint: Option<String>,
    pub(crate) access_key_id: String,
    pub(crate) secret_access_key: Secret,
    pub(crate) session_token: Option<Secret>,
    /// Whether to put the bucket name in the URL path instead of the host name.
    pub(crate) path_style: bool,
    /// Server-side encryption headers for new objects.
    pub(crate) encryption: Vec<(&'static str, String)>,
}

/// A string that is redacted in `Debug` output.
#[derive(Clone, Default, serde::Deserialize)]
#[serde(transparent)]
pub(crate) struct Secret(pub(crate) String);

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
pub(crate) struct Bucket {
    place: rusty_s3::Bucket,
    credentials: Credentials,
    encryption: Vec<(&'static str, String)>,
    part_bytes: u64,
    line: Line,
}

/// The connection to the S3 service.
#[derive(Debug)]
struct Line {
    address: Address,
    tls: Option<Arc<ClientConfig>>,
    connection: Option<SendRequest<Sent>>,
}

/// Describes an S3 operation for error messages.
#[derive(Debug, Clone, Copy)]
struct Wanted<'a> {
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
    pub(crate) fn new(settings: Settings) -> Result<Self, S3Error> {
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
        let refuse = |why: &dyn std::fmt::Display| {
            S3Error::Setup(format!(
                "invalid -aws-s3-endpoint={endpoint} for bucket {:?}: {why}",
                settings.bucket
            ))
        };
        let is_ip = match parse_address(&endpoint, true) {
            Ok((Address::Tcp { host, .. }, _)) => host.parse::<IpAddr>().is_ok(),
            Ok((Address::Unix(_), _)) => return Err(refuse(&"the scheme must be http:// or https://")),
            Err(error) => return Err(refuse(&error)),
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
        let url = url.parse().map_err(|error| refuse(&error))?;
        let place = rusty_s3::Bucket::new(url, style, settings.bucket.clone(), region);
        let place = place.map_err(|error| refuse(&error))?;
        let url = place.base_url();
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
        let tls = is_tls.then(|| tls::config(&TlsSettings::default())).transpose();
        let tls = tls.map_err(|error| S3Error::Setup(error.to_string()))?;
        let (key, secret) = (settings.access_key_id, settings.secret_access_key.0);
        let credentials = match settings.session_token {
            Some(Secret(token)) => Credentials::new_with_token(key, secret, token),
            None => Credentials::new(key, secret),
        };
        Ok(Self {
            place,
            credentials,
            encryption: settings.encryption,
            part_bytes: PART_BYTES,
            line: Line {
                address,
                tls: tls.map(Arc::new),
                connection: None,
            },
        })
    }

    /// Returns a client for the same bucket that uses its own connection.
    pub(crate) fn another(&self) -> Self {
        Self {
            place: self.place.clone(),
            credentials: self.credentials.clone(),
            encryption: self.encryption.clone(),
            part_bytes: self.part_bytes,
            line: Line {
                address: self.line.address.clone(),
                tls: self.line.tls.clone(),
                connection: None,
            },
        }
    }

    /// Returns the bucket's name.
    pub(crate) fn name(&self) -> &str {
        self.place.name()
    }

    /// Uploads a file to `key`, replacing any existing object atomically.
    ///
    /// # Errors
    ///
    /// Returns an [`S3Error`] if the file cannot be read or the upload fails.
    pub(crate) async fn put(&mut self, key: &str, file: File, bar: &ProgressBar) -> Result<(), S3Error> {
        let len_bytes = file.metadata()?.len();
        let file = Arc::new(file);
        if len_bytes <= self.part_bytes {
            let (part, md5) = part(&file, 0..len_bytes, bar)?;
            let action = self.place.put_object(Some(&self.credentials), key);
            let headers = self.encryption.iter().cloned().chain([("content-md5", md5)]);
            let wanted = wanted("PutObject", &self.place, key);
            self.line.ask(action, headers, part, wanted).await?;
            return Ok(());
        }
        let begun = {
            let action = self.place.create_multipart_upload(Some(&self.credentials), key);
            let headers = self.encryption.iter().cloned();
            let wanted = wanted("PutObject", &self.place, key);
            self.line.ask(action, headers, Sent::default(), wanted).await?
        };
        let begun = CreateMultipartUpload::parse_response(&begun).map_err(|error| senseless(&error))?;
        let upload = begun.upload_id();
        let done = self.put_parts(key, upload, &file, len_bytes, bar).await;
        if done.is_err() {
            let action = self
                .place
                .abort_multipart_upload(Some(&self.credentials), key, upload);
            let wanted = wanted("PutObject", &self.place, key);
            // Return the original error even if the abort fails. A lifecycle rule of the bucket, if it has
            // one, removes leftover parts.
            let _ = self.line.ask(action, [], Sent::default(), wanted).await;
        }
        done
    }

    async fn put_parts(
        &mut self,
        key: &str,
        upload: &str,
        file: &Arc<File>,
        len_bytes: u64,
        bar: &ProgressBar,
    ) -> Result<(), S3Error> {
        let wanted = wanted("PutObject", &self.place, key);
        let mut etags = Vec::new();
        let mut at = 0;
        for number in 1_u16.. {
            let end = len_bytes.min(at + self.part_bytes);
            let (part, md5) = part(file, at..end, bar)?;
            let action = self
                .place
                .upload_part(Some(&self.credentials), key, number, upload);
            let headers = [("content-md5", md5)];
            let answer = self.line.send(action, headers, part, wanted).await?;
            let etag = answer
                .headers()
                .get(header::ETAG)
                .and_then(|etag| etag.to_str().ok());
            etags.push(
                etag.ok_or_else(|| senseless(&"uploaded part has no ETag header"))?
                    .to_owned(),
            );
            self.line.read(answer).await?;
            at = end;
            if at == len_bytes {
                break;
            }
        }
        let etags = etags.iter().map(String::as_str);
        let action = self
            .place
            .complete_multipart_upload(Some(&self.credentials), key, upload, etags);
        let body = action.clone().body();
        let answer = self.line.ask(action, [], body.into(), wanted).await?;
        // S3 can report a failure to complete the upload in the body of a 200 response.
        match element(&answer, "Code") {
            Some(code) => Err(S3Error::Refused(format!(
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
    pub(crate) async fn get(&mut self, key: &str, out: &mut File, bar: &ProgressBar) -> Result<(), S3Error> {
        let action = self.place.get_object(Some(&self.credentials), key);
        let wanted = wanted("GetObject", &self.place, key);
        let mut answer = self.line.send(action, [], Sent::default(), wanted).await?;
        while let Some(frame) = answer.body_mut().frame().await {
            let frame = frame.map_err(|error| self.line.unreachable(&error))?;
            if let Ok(piece) = frame.into_data() {
                out.write_all(&piece)?;
                bar.inc(piece.len() as u64);
            }
        }
        Ok(())
    }

    /// Returns the keys of all objects with `prefix`, in lexicographic order.
    ///
    /// # Errors
    ///
    /// Returns an [`S3Error`] if a request fails.
    pub(crate) async fn list(&mut self, prefix: &str) -> Result<Vec<String>, S3Error> {
        let mut found = Vec::new();
        let mut next: Option<String> = None;
        loop {
            let mut action = self.place.list_objects_v2(Some(&self.credentials));
            action.with_prefix(prefix);
            if let Some(next) = next {
                action.with_continuation_token(next);
            }
            let wanted = wanted("ListBucket", &self.place, prefix);
            let page = self.line.ask(action, [], Sent::default(), wanted).await?;
            let page = ListObjectsV2::parse_response(&page).map_err(|error| senseless(&error))?;
            found.extend(page.contents.into_iter().map(|object| object.key));
            next = page.next_continuation_token;
            if next.is_none() {
                return Ok(found);
            }
        }
    }

    /// Deletes an object. Deleting a missing object is not an error.
    ///
    /// # Errors
    ///
    /// Returns an [`S3Error`] if the request fails.
    pub(crate) async fn delete(&mut self, key: &str) -> Result<(), S3Error> {
        let action = self.place.delete_object(Some(&self.credentials), key);
        let wanted = wanted("DeleteObject", &self.place, key);
        self.line.ask(action, [], Sent::default(), wanted).await?;
        Ok(())
    }
}

fn wanted<'a>(permission: &'static str, place: &'a rusty_s3::Bucket, key: &'a str) -> Wanted<'a> {
    let bucket = place.name();
    Wanted {
        permission,
        bucket,
        key,
    }
}

impl Line {
    /// Sends a request and returns the response body as text.
    async fn ask<'a, A: S3Action<'a>>(
        &mut self,
        action: A,
        headers: impl IntoIterator<Item = (&'static str, String)>,
        body: Sent,
        wanted: Wanted<'_>,
    ) -> Result<String, S3Error> {
        let answer = self.send(action, headers, body, wanted).await?;
        self.read(answer).await
    }

    async fn read(&self, answer: Response<Incoming>) -> Result<String, S3Error> {
        let body = Limited::new(answer.into_body(), ANSWER_MAX_BYTES).collect().await;
        let body = body.map_err(|error| self.unreachable(&error))?.to_bytes();
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    /// Sends a request, retrying if the service is unreachable or overloaded. Returns the response if its
    /// status is 2xx.
    async fn send<'a, A: S3Action<'a>>(
        &mut self,
        mut action: A,
        headers: impl IntoIterator<Item = (&'static str, String)>,
        body: Sent,
        wanted: Wanted<'_>,
    ) -> Result<Response<Incoming>, S3Error> {
        let headers: Vec<_> = headers.into_iter().collect();
        for (name, value) in &headers {
            action.headers_mut().insert(*name, value.clone());
        }
        let (mut attempts, mut pause) = (0, PAUSE);
        loop {
            let url = action.sign(SIGNED_FOR);
            let host = url.host_str().unwrap_or_default();
            let host = url
                .port()
                .map_or(host.to_owned(), |port| format!("{host}:{port}"));
            let mut request = Request::builder()
                .method(A::METHOD.to_str())
                .uri(format!("{}?{}", url.path(), url.query().unwrap_or_default()))
                .header(header::HOST, host);
            for (name, value) in &headers {
                request = request.header(*name, value);
            }
            let request = request.body(body.clone());
            let request = request.map_err(|_| {
                S3Error::Setup(
                    "failed to build the S3 request: invalid character in the bucket name, object key or \
                 a header"
                        .to_owned(),
                )
            })?;
            let sent = self.send_once(request).await;
            let may_pass = match &sent {
                Ok(answer) => is_busy(answer.status()),
                Err(_) => true,
            };
            attempts += 1;
            if attempts < ATTEMPTS && may_pass {
                tokio::time::sleep(pause).await;
                pause *= 2;
                continue;
            }
            let answer = sent?;
            if answer.status().is_success() {
                return Ok(answer);
            }
            return Err(self.refused(answer, wanted).await);
        }
    }

    async fn send_once(&mut self, request: Request<Sent>) -> Result<Response<Incoming>, S3Error> {
        let kept = self.connection.take();
        let connecting = dial::dial(&self.address, self.tls.as_ref(), None);
        let sent = dial::send(kept, request, connecting).await;
        let (answer, connection) = sent.map_err(|reason| self.unreachable(&reason))?;
        self.connection = Some(connection);
        Ok(answer)
    }

    fn unreachable(&self, reason: &dyn std::fmt::Display) -> S3Error {
        S3Error::Unreachable {
            address: self.address.to_string(),
            reason: reason.to_string(),
        }
    }

    /// Converts an error response into an error message with a remedy.
    async fn refused(&self, answer: Response<Incoming>, wanted: Wanted<'_>) -> S3Error {
        let status = answer.status();
        let region = answer.headers().get("x-amz-bucket-region");
        let region = region.and_then(|region| region.to_str().ok()).map(str::to_owned);
        let text = self.read(answer).await.unwrap_or_default();
        let code = element(&text, "Code").unwrap_or_default();
        let region = region.or_else(|| element(&text, "Region").map(str::to_owned));
        let address = &self.address;
        let Wanted {
            permission,
            bucket,
            key,
        } = wanted;
        S3Error::Refused(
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
fn is_busy(status: StatusCode) -> bool {
    status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED
        || status == StatusCode::TOO_MANY_REQUESTS
}

fn senseless(what: &dyn std::fmt::Display) -> S3Error {
    S3Error::Refused(format!("invalid response from the S3 service: {what}"))
}

/// Returns the text of the first XML element called `name`.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, from) = xml.split_once(&format!("<{name}>"))?;
    let (text, _) = from.split_once("</")?;
    Some(text)
}

/// Returns a byte range of a file as a request body, with its base64-encoded MD5 digest.
fn part(file: &Arc<File>, span: std::ops::Range<u64>, bar: &ProgressBar) -> io::Result<(Sent, String)> {
    let mut digest = Md5::new();
    let mut piece = vec![0; 128 << 10];
    let mut at = span.start;
    while at < span.end {
        let len = usize::try_from(span.end - at)
            .unwrap_or(usize::MAX)
            .min(piece.len());
        file.read_exact_at(&mut piece[..len], at)?;
        digest.update(&piece[..len]);
        at += len as u64;
    }
    Ok((
        Sent::part(file, span, bar.clone()),
        STANDARD.encode(digest.finalize()),
    ))
}
