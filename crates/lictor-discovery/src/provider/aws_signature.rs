//! AWS Signature Version 4, for requests without a query string. The signer of the S3 client supports only S3.

use ring::{digest, hmac};
use time::OffsetDateTime;

use super::aws_credentials::Credentials;
use super::http::HttpRequest;

/// Adds the headers that authenticate `request` to `service` in `region`.
pub(super) fn sign(
    request: &mut HttpRequest,
    credentials: &Credentials,
    (region, service): (&str, &str),
    now: OffsetDateTime,
) {
    let date = format!("{:04}{:02}{:02}", now.year(), u8::from(now.month()), now.day());
    let timestamp = format!("{date}T{:02}{:02}{:02}Z", now.hour(), now.minute(), now.second());
    let port = request
        .url
        .port()
        .map(|port| format!(":{port}"))
        .unwrap_or_default();
    let host = format!("{}{port}", request.url.host_str().unwrap_or_default());
    request
        .headers
        .extend([("host", host), ("x-amz-date", timestamp.clone())]);
    if let Some(token) = &credentials.session_token {
        request.headers.push(("x-amz-security-token", token.clone()));
        request.secrets.push(token.clone());
    }
    request.headers.sort_unstable();
    let (names, lines): (Vec<_>, Vec<_>) = (request.headers.iter())
        .map(|(name, value)| (*name, format!("{name}:{value}")))
        .unzip();
    let (names, lines) = (names.join(";"), lines.join("\n"));
    let (method, path, body_hash) = (&request.method, request.url.path(), sha256(&request.body));
    let canonical = format!("{method}\n{path}\n\n{lines}\n\n{names}\n{body_hash}");

    let scope = format!("{date}/{region}/{service}/aws4_request");
    let signed_text = format!("AWS4-HMAC-SHA256\n{timestamp}\n{scope}\n{}", sha256(&canonical));
    let mut key = format!("AWS4{}", credentials.secret_access_key).into_bytes();
    for part in [&date, region, service, "aws4_request", &signed_text] {
        key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes())
            .as_ref()
            .to_vec();
    }
    let (id, signature) = (&credentials.access_key_id, hex::encode(key));
    let authorization =
        format!("AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders={names}, Signature={signature}");
    request.headers.push(("authorization", authorization));
}

fn sha256(text: &str) -> String {
    hex::encode(digest::digest(&digest::SHA256, text.as_bytes()))
}
