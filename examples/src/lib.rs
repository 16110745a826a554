//! A small HTTP client shared by the examples.
//!
//! Each example is a binary in `src/bin`. It takes a server address (default `http://127.0.0.1:8500`), works
//! under a unique key prefix, finishes in bounded time and deletes its keys. The examples use only Consul's
//! HTTP API, so they also run against Consul.
//!
//! ```text
//! cargo run -p lictor-examples --bin leader_election -- http://127.0.0.1:8500
//! ```

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

/// Timeout for a whole example, generous enough for a loaded machine.
const EXAMPLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs an example against the server address given on the command line.
///
/// # Errors
///
/// Returns an error if the address is invalid, or if the example fails or times out.
pub async fn run_example<F: Future<Output = Result<()>>>(run: impl FnOnce(Client) -> F) -> Result<()> {
    let base = std::env::args().nth(1);
    run_example_at(base.as_deref().unwrap_or("http://127.0.0.1:8500"), run).await
}

/// Runs an example against the server at the URL `base`.
///
/// # Errors
///
/// See [`run_example`].
pub async fn run_example_at<F: Future<Output = Result<()>>>(
    base: &str,
    run: impl FnOnce(Client) -> F,
) -> Result<()> {
    tokio::time::timeout(EXAMPLE_TIMEOUT, run(Client::new(base)?))
        .await
        .context("the example timed out")?
}

/// Returns a key prefix that includes the process ID, so that concurrent runs do not collide.
pub fn unique_prefix(name: &str) -> String {
    format!("examples/{name}-{}", std::process::id())
}

/// A KV entry.
#[derive(Debug, Clone)]
pub struct Entry {
    /// The full key.
    pub key: String,
    /// The value, decoded from base64.
    pub value: String,
    /// ID of the session that holds the lock on the key, if any.
    pub session: Option<String>,
    /// Index of the last modification, for use with `cas`.
    pub modify_index: u64,
}

/// The entries returned by a KV read, and the index for the next blocking query.
#[derive(Debug)]
pub struct ReadResult {
    /// The matching entries. Empty if the server responded with 404.
    pub entries: Vec<Entry>,
    /// Value of the `X-Consul-Index` header.
    pub index: u64,
}

/// HTTP client for one server. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct Client {
    http: reqwest::Client,
    base: String,
}

impl Client {
    /// Creates a client for the server at `http://HOST:PORT`.
    ///
    /// # Errors
    ///
    /// Returns an error if `base` does not start with `http://`.
    pub fn new(base: &str) -> Result<Self> {
        ensure!(
            base.starts_with("http://"),
            "the server address must start with http://"
        );
        // reqwest needs a TLS provider even for plain HTTP. An error means that one is already installed.
        let _ = rustls::crypto::ring::default_provider().install_default();
        Ok(Self {
            http: reqwest::Client::builder().no_proxy().tls_certs_only([]).build()?,
            base: base.trim_end_matches('/').to_owned(),
        })
    }

    /// Reads a key, or all keys under a prefix if `query` contains `recurse`. If `query` contains `index`,
    /// the request is a blocking query.
    ///
    /// # Errors
    ///
    /// Returns an error if the server is unreachable or rejects the request.
    pub async fn read(&self, key: &str, query: &str) -> Result<ReadResult> {
        let (status, index, body) = self
            .send(Method::GET, &format!("kv/{key}?{query}"), Bytes::new())
            .await?;
        let entries = match status {
            StatusCode::OK => parse_entries(&body)?,
            StatusCode::NOT_FOUND => Vec::new(),
            _ => bail!("GET {key}: {status}: {}", String::from_utf8_lossy(&body)),
        };
        Ok(ReadResult {
            entries,
            index: index.context("the response has no X-Consul-Index header")?,
        })
    }

    /// Writes a key and returns whether the write was applied. `query` may contain `cas`, `acquire` or
    /// `release`.
    ///
    /// # Errors
    ///
    /// Returns an error if the server is unreachable or rejects the request.
    pub async fn write(&self, key: &str, query: &str, value: impl Into<Bytes>) -> Result<bool> {
        Ok(self
            .send_json(Method::PUT, &format!("kv/{key}?{query}"), value.into())
            .await?
            == json!(true))
    }

    /// Deletes all keys that start with `prefix`.
    ///
    /// # Errors
    ///
    /// Returns an error if the server is unreachable or rejects the request.
    pub async fn delete_tree(&self, prefix: &str) -> Result<()> {
        self.send_json(Method::DELETE, &format!("kv/{prefix}?recurse"), Bytes::new())
            .await?;
        Ok(())
    }

    /// Creates a session with a 10 s TTL and no lock-delay, and returns its ID. If the owner crashes, the
    /// session expires and its locks can be acquired immediately.
    ///
    /// # Errors
    ///
    /// Returns an error if the server is unreachable or rejects the request.
    pub async fn create_session(&self, name: &str) -> Result<String> {
        let body = json!({ "Name": name, "TTL": "10s", "LockDelay": "0s", "Behavior": "release" });
        let created = self
            .send_json(Method::PUT, "session/create", Bytes::from(body.to_string()))
            .await?;
        Ok(created["ID"]
            .as_str()
            .context("the response has no ID field")?
            .to_owned())
    }

    /// Renews a session's TTL. The owner must call this every few seconds.
    ///
    /// # Errors
    ///
    /// Returns an error if the request fails or the session no longer exists. The owner must then assume that
    /// it has lost its locks.
    pub async fn renew_session(&self, id: &str) -> Result<()> {
        self.send_json(Method::PUT, &format!("session/renew/{id}"), Bytes::new())
            .await?;
        Ok(())
    }

    /// Destroys a session.
    ///
    /// # Errors
    ///
    /// Returns an error if the server is unreachable or rejects the request.
    pub async fn destroy_session(&self, id: &str) -> Result<()> {
        self.send_json(Method::PUT, &format!("session/destroy/{id}"), Bytes::new())
            .await?;
        Ok(())
    }

    async fn send_json(&self, method: Method, target: &str, body: Bytes) -> Result<Value> {
        let (status, _, response_body) = self.send(method, target, body).await?;
        ensure!(
            status == StatusCode::OK,
            "{target}: {status}: {}",
            String::from_utf8_lossy(&response_body)
        );
        Ok(serde_json::from_slice(&response_body)?)
    }

    async fn send(
        &self,
        method: Method,
        target: &str,
        body: Bytes,
    ) -> Result<(StatusCode, Option<u64>, Bytes)> {
        let request = self.http.request(method, format!("{}/v1/{target}", self.base));
        let response = request.body(body).send().await?;
        let status = response.status();
        let index = response
            .headers()
            .get("X-Consul-Index")
            .and_then(|index| index.to_str().ok()?.parse().ok());
        Ok((status, index, response.bytes().await?))
    }
}

fn parse_entries(body: &[u8]) -> Result<Vec<Entry>> {
    let list: Vec<Value> = serde_json::from_slice(body)?;
    list.iter()
        .map(|entry| {
            let value = STANDARD.decode(entry["Value"].as_str().unwrap_or_default())?;
            Ok(Entry {
                key: entry["Key"]
                    .as_str()
                    .context("the response has no Key field")?
                    .to_owned(),
                value: String::from_utf8(value)?,
                session: entry["Session"].as_str().map(str::to_owned),
                modify_index: entry["ModifyIndex"]
                    .as_u64()
                    .context("the response has no ModifyIndex field")?,
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_decoded() {
        let body = br#"[{"Key":"a","Value":"YmFy","ModifyIndex":7},{"Key":"b","Value":null,"ModifyIndex":8,"Session":"s"}]"#;

        let entries = parse_entries(body).expect("the test body is a valid KV response");

        assert_eq!((entries[0].value.as_str(), entries[0].modify_index), ("bar", 7));
        assert_eq!(
            (entries[1].value.as_str(), entries[1].session.as_deref()),
            ("", Some("s"))
        );
    }

    #[test]
    fn address_without_scheme_is_rejected() {
        assert!(Client::new("127.0.0.1:8500").is_err());
    }
}
