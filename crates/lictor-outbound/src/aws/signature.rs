//! AWS Signature Version 4.

use ring::{digest, hmac};
use time::OffsetDateTime;

use super::Credentials;
use crate::CloudRequest;

/// The header in which S3 expects the hash of the body, or `UNSIGNED-PAYLOAD`.
pub const PAYLOAD_HASH_HEADER: &str = "x-amz-content-sha256";

/// Adds the headers that authenticate `request` to `service` in `region`. The path and the query must be
/// encoded with [`crate::escape`]. A [`PAYLOAD_HASH_HEADER`] takes the place of the body.
pub fn sign(
    request: &mut CloudRequest,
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
    let declared_hash = (request.headers.iter()).find(|(name, _)| *name == PAYLOAD_HASH_HEADER);
    let body_hash = declared_hash.map_or_else(|| sha256(&request.body), |(_, hash)| hash.clone());
    let mut parameters: Vec<_> = request
        .url
        .query()
        .into_iter()
        .flat_map(|query| query.split('&'))
        .collect();
    parameters.sort_by_key(|pair| pair.split_once('='));
    let (method, path, query) = (&request.method, request.url.path(), parameters.join("&"));
    let canonical = format!("{method}\n{path}\n{query}\n{lines}\n\n{names}\n{body_hash}");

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

#[cfg(test)]
mod tests {
    use reqwest::Method;

    use super::*;

    /// Returns the `Authorization` header for the key and the time of the test suite that AWS publishes.
    fn authorization(mut request: CloudRequest) -> String {
        let credentials = Credentials {
            access_key_id: "AKIDEXAMPLE".to_owned(),
            secret_access_key: "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY".to_owned(),
            session_token: None,
        };
        let now = OffsetDateTime::from_unix_timestamp(1_440_938_160).unwrap();
        sign(&mut request, &credentials, ("us-east-1", "service"), now);
        request.headers.pop().unwrap().1
    }

    /// Uses the cases `post-x-www-form-urlencoded` and `get-vanilla-query-order-key-case`.
    #[test]
    fn signatures_match_the_published_examples() {
        let form = CloudRequest::form("example.amazonaws.com", &[("Param1", "value1")]).unwrap();
        let query =
            CloudRequest::new(Method::GET, "example.amazonaws.com/?Param2=value2&Param1=value1").unwrap();

        assert_eq!(
            authorization(form),
            "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/service/aws4_request, \
             SignedHeaders=content-type;host;x-amz-date, Signature=ff11897932ad3f4e8b18135d722051e5ac45fc38421b1da7b9d196a0fe09473a"
        );
        assert!(
            authorization(query)
                .ends_with("=b97d918cfa904a5beff61c982a1b6f458b799221646efd99d3219ec94cdf2500")
        );
    }
}
