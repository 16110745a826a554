//! Test doubles for external identity providers: a JWT signer and a stub HTTP server.

use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rcgen::{CertificateParams, KeyPair};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

pub(super) fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

pub(crate) fn now() -> Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())
}

/// Signs JWTs with an ES256 key.
pub(crate) struct JwtSigner {
    pub(super) id: &'static str,
    pub(crate) pem: String,
    key: EcdsaKeyPair,
}

impl JwtSigner {
    pub(crate) fn new(id: &'static str) -> Result<Self> {
        let pair = KeyPair::generate()?;
        let der = pair.serialize_der();
        let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &der, &SystemRandom::new());
        Ok(Self {
            id,
            pem: pair.public_key_pem(),
            key: key.map_err(|error| anyhow!("{error}"))?,
        })
    }

    pub(crate) fn sign(&self, claims: &Value) -> Result<String> {
        let head = json!({ "alg": "ES256", "kid": self.id }).to_string();
        let message = format!("{}.{}", encode(head), encode(claims.to_string()));
        let signature = self.key.sign(&SystemRandom::new(), message.as_bytes());
        let signature = signature.map_err(|error| anyhow!("{error}"))?;
        Ok(format!("{message}.{}", encode(signature)))
    }

    /// Returns the public key as a JWK.
    pub(super) fn jwk(&self) -> Value {
        let point = self.key.public_key().as_ref();
        let (x, y) = (encode(&point[1..33]), encode(&point[33..]));
        json!({ "kty": "EC", "crv": "P-256", "use": "sig", "alg": "ES256", "kid": self.id, "x": x, "y": y })
    }
}

/// Request handler. It takes `METHOD PATH`, the request head and the body, and returns a status and a JSON
/// body.
type Handler = dyn Fn(&str, &str, &str) -> (u16, Value) + Send + Sync;

/// A stub server that responds with JSON until the test process exits.
pub(super) struct StubServer {
    pub(super) url: String,
    /// The server's certificate in PEM format, or empty without TLS.
    pub(super) pem: String,
}

impl StubServer {
    pub(super) fn start(
        handler: impl Fn(&str, &str, &str) -> (u16, Value) + Send + Sync + 'static,
    ) -> Result<Self> {
        Self::serve(None, String::new(), Arc::new(handler))
    }

    pub(super) fn with_tls(
        handler: impl Fn(&str, &str, &str) -> (u16, Value) + Send + Sync + 'static,
    ) -> Result<Self> {
        let key = KeyPair::generate()?;
        let certificate = CertificateParams::new(["127.0.0.1".to_owned()])?.self_signed(&key)?;
        let secret = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
        let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], secret)?;
        Self::serve(Some(Arc::new(config)), certificate.pem(), Arc::new(handler))
    }

    fn serve(tls: Option<Arc<ServerConfig>>, pem: String, handler: Arc<Handler>) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.local_addr()?);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // Ignore errors, because a client that rejects the certificate disconnects.
                let _ = match &tls {
                    None => respond(stream, &*handler),
                    Some(config) => respond_over_tls(stream, Arc::clone(config), &*handler),
                };
            }
        });
        Ok(Self { url, pem })
    }
}

fn respond_over_tls(stream: TcpStream, config: Arc<ServerConfig>, handler: &Handler) -> Result<()> {
    respond(StreamOwned::new(ServerConnection::new(config)?, stream), handler)
}

fn respond(stream: impl Read + Write, handler: &Handler) -> Result<()> {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        let read = reader.read_line(&mut head)?;
        anyhow::ensure!(
            read > 0,
            "the client disconnected before sending the request head"
        );
    }
    let length = head.lines().find_map(|line| {
        line.to_ascii_lowercase()
            .strip_prefix("content-length: ")?
            .parse()
            .ok()
    });
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    let first = head.lines().next().context("the request has no request line")?;
    let route = first.rsplit_once(' ').map_or(first, |(route, _)| route);
    let (status, json_body) = handler(route, &head, &String::from_utf8_lossy(&body));
    let json_body = json_body.to_string();
    write!(
        reader.get_mut(),
        "HTTP/1.1 {status} x\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{json_body}",
        json_body.len()
    )?;
    reader.get_mut().flush()?;
    Ok(())
}
