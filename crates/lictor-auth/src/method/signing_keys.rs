//! JWT signature verification and the cache of remote signing keys.
//!
//! Fetched keys are cached for one minute, and fetched again if none of them verifies a JWT. A new key
//! therefore works immediately, and a revoked key stops working within a minute.

use std::collections::HashMap;
use std::str::FromStr as _;
use std::sync::{Arc, LazyLock, Once};
use std::time::Duration;

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::signature::{self, Verifier};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind, Validation};
use parking_lot::Mutex;
use ring::signature as ring;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::Instant;

use super::provider_http;

/// How long fetched keys stay valid in the cache.
const CACHE_TTL: Duration = Duration::from_secs(60);
/// Minimum interval between two fetches of signing keys from the same URL.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Maximum number of URLs whose signing keys are cached; the cache is cleared at this limit. Each auth method
/// has at most one URL, so there are usually few.
const SOURCES_MAX: usize = 256;

/// A public key for verifying JWT signatures.
#[derive(Debug)]
pub(super) struct Key {
    /// The key ID (`kid`), or empty if the key has none.
    id: String,
    /// The algorithm that the key is restricted to, if any.
    algorithm: Option<Algorithm>,
    public: DecodingKey,
}

impl Key {
    /// Parses a PEM public key, or a certificate that contains one.
    ///
    /// # Errors
    ///
    /// Returns Consul's error text if `pem` contains no supported public key, or contains a private key.
    pub(super) fn read(pem: &str) -> Result<Self, String> {
        let pem = pem.as_bytes();
        let key = DecodingKey::from_rsa_pem(pem)
            .or_else(|_| DecodingKey::from_ec_pem(pem))
            .or_else(|_| DecodingKey::from_ed_pem(pem));
        let is_private = pem.windows(11).any(|window| window == b"PRIVATE KEY");
        match key {
            Ok(key) if !is_private => Ok(Self {
                id: String::new(),
                algorithm: None,
                public: key,
            }),
            _ => Err("data does not contain any valid RSA, ECDSA, or ED25519 public keys".to_owned()),
        }
    }

    /// Parses one key of a JWKS. Returns `None` unless it is a public key for signatures.
    fn from_jwk(value: Value) -> Option<Self> {
        let jwk: Jwk = serde_json::from_value(value).ok()?;
        let is_signing_key = matches!(jwk.common.public_key_use, None | Some(PublicKeyUse::Signature));
        let key = DecodingKey::from_jwk(&jwk).ok()?;
        (is_signing_key && key.family() != AlgorithmFamily::Hmac).then(|| Self {
            algorithm: jwk.common.key_algorithm.and_then(|named| named.try_into().ok()),
            id: jwk.common.key_id.unwrap_or_default(),
            public: key,
        })
    }
}

/// Returns the signature algorithm with this name, unless it is unknown or symmetric.
pub(super) fn algorithm(name: &str) -> Option<Algorithm> {
    let found = Algorithm::from_str(name).ok()?;
    (found.family() != AlgorithmFamily::Hmac).then_some(found)
}

/// Returns the claims of `token` if one of `keys` verifies its signature. `allowed` lists the accepted
/// algorithms; if it is empty, any algorithm that matches the key is accepted.
pub(super) fn claims(token: &str, keys: &[Key], allowed: &[Algorithm]) -> Option<Value> {
    static PROVIDER: CryptoProvider = CryptoProvider {
        signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
        verifier_factory: |algorithm, key| {
            Ok(Box::new(RingVerifier {
                algorithm: *algorithm,
                key: key.clone(),
            }))
        },
        key_utils: KeyUtils::new_unimplemented(),
    };
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        // Ignore the error: it only means that `jsonwebtoken` already has a crypto provider, which can verify
        // the signatures instead.
        let _ = PROVIDER.install_default();
    });

    let header = jsonwebtoken::decode_header(token).ok()?;
    if !allowed.is_empty() && !allowed.contains(&header.alg) {
        return None;
    }
    // Verify only the signature here. The caller validates the time and audience claims.
    let mut validation = Validation::new(header.alg);
    validation.required_spec_claims.clear();
    (validation.validate_exp, validation.validate_aud) = (false, false);
    let key_id = header.kid.unwrap_or_default();
    keys.iter()
        .filter(|key| key_id.is_empty() || key.id.is_empty() || key.id == key_id)
        .filter(|key| key.algorithm.is_none_or(|algorithm| algorithm == header.alg))
        .filter(|key| key.public.family() == header.alg.family())
        .find_map(|key| jsonwebtoken::decode(token, &key.public, &validation).ok())
        .map(|token| token.claims)
}

/// Verifies signatures with `ring`, the library that Lictor also uses for TLS.
struct RingVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        let rsa = match self.algorithm {
            Algorithm::RS256 => &ring::RSA_PKCS1_2048_8192_SHA256,
            Algorithm::RS384 => &ring::RSA_PKCS1_2048_8192_SHA384,
            Algorithm::RS512 => &ring::RSA_PKCS1_2048_8192_SHA512,
            Algorithm::PS256 => &ring::RSA_PSS_2048_8192_SHA256,
            Algorithm::PS384 => &ring::RSA_PSS_2048_8192_SHA384,
            Algorithm::PS512 => &ring::RSA_PSS_2048_8192_SHA512,
            other => {
                let curve: &dyn ring::VerificationAlgorithm = match other {
                    Algorithm::ES256 => &ring::ECDSA_P256_SHA256_FIXED,
                    Algorithm::ES384 => &ring::ECDSA_P384_SHA384_FIXED,
                    Algorithm::EdDSA => &ring::ED25519,
                    _ => return Err(signature::Error::new()),
                };
                let key = self.key.try_get_as_bytes().map_err(|_| signature::Error::new())?;
                let key = ring::UnparsedPublicKey::new(curve, key);
                return key
                    .verify(message, signature)
                    .map_err(|_| signature::Error::new());
            }
        };
        match self.key.kind() {
            DecodingKeyKind::SecretOrDer(key) => {
                ring::UnparsedPublicKey::new(rsa, key).verify(message, signature)
            }
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                // Some issuers encode the modulus with leading zero bytes.
                let n = &n[n.iter().take_while(|byte| **byte == 0).count()..];
                ring::RsaPublicKeyComponents { n, e: e.as_slice() }.verify(rsa, message, signature)
            }
        }
        .map_err(|_| signature::Error::new())
    }
}

/// A URL from which signing keys are fetched.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct KeySource {
    pub(super) url: String,
    /// CA certificates in PEM format. If empty, the system's trust store is used.
    pub(super) ca_certs: String,
    /// Whether `url` is an OIDC issuer, whose discovery document gives the JWKS URL, rather than the JWKS URL
    /// itself.
    pub(super) is_issuer: bool,
}

/// An issuer's OIDC discovery document.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct DiscoveryDocument {
    #[serde(rename = "issuer")]
    url: String,
    jwks_uri: String,
    pub(super) authorization_endpoint: String,
    pub(super) token_endpoint: String,
    pub(super) userinfo_endpoint: String,
    pub(super) token_endpoint_auth_methods_supported: Vec<String>,
}

/// The signing keys fetched from a URL, with the discovery document if the URL is an OIDC issuer.
#[derive(Debug, Default)]
pub(super) struct FetchedKeys {
    pub(super) issuer: DiscoveryDocument,
    pub(super) keys: Vec<Key>,
}

/// The cached results of fetching signing keys from one URL.
#[derive(Default)]
struct KeyCache {
    /// Time and result of the last successful fetch.
    last_success: Option<(Instant, Arc<FetchedKeys>)>,
    /// Time of the last fetch attempt and its error, which is empty on success.
    last_attempt: Option<(Instant, String)>,
}

impl KeyCache {
    /// Returns the cached signing keys or the cached fetch error, or `None` if the keys should be fetched
    /// again.
    fn cached(
        &self,
        is_sufficient: impl Fn(&FetchedKeys) -> bool,
    ) -> Option<Result<Arc<FetchedKeys>, String>> {
        let recent_attempt = self
            .last_attempt
            .as_ref()
            .filter(|(at, _)| at.elapsed() < FETCH_INTERVAL_MIN);
        match &self.last_success {
            Some((at, found))
                if at.elapsed() < CACHE_TTL && (recent_attempt.is_some() || is_sufficient(found)) =>
            {
                Some(Ok(Arc::clone(found)))
            }
            _ => recent_attempt.map(|(_, cause)| Err(cause.clone())),
        }
    }
}

/// The cache of signing keys for one URL, with a lock that allows one fetch at a time.
#[derive(Default)]
struct KeySourceState {
    cache: Mutex<KeyCache>,
    fetch_lock: tokio::sync::Mutex<()>,
}

static SOURCES: LazyLock<Mutex<HashMap<KeySource, Arc<KeySourceState>>>> = LazyLock::new(Mutex::default);

impl KeySource {
    /// Returns the source's keys, at most one minute old. Fetches them again if `is_sufficient` rejects the
    /// cached keys. Concurrent callers share one fetch.
    ///
    /// # Errors
    ///
    /// Fails if the fetch fails. Logins that the cached keys cannot verify then fail too.
    pub(super) async fn find(
        &self,
        is_sufficient: impl Fn(&FetchedKeys) -> bool,
    ) -> Result<Arc<FetchedKeys>, String> {
        let source = {
            let mut sources = SOURCES.lock();
            if sources.len() >= SOURCES_MAX && !sources.contains_key(self) {
                sources.clear();
            }
            Arc::clone(sources.entry(self.clone()).or_default())
        };
        let cached = || source.cache.lock().cached(&is_sufficient);
        // Check the cache before taking the fetch lock, so that a login that the cached keys can verify does
        // not wait for another login's fetch.
        if let Some(cached) = cached() {
            return cached;
        }
        let _fetch_guard = source.fetch_lock.lock().await;
        if let Some(cached) = cached() {
            return cached;
        }
        let found = self.fetch().await.map(Arc::new);
        let (now, mut cache) = (Instant::now(), source.cache.lock());
        cache.last_attempt = Some((now, found.as_ref().err().cloned().unwrap_or_default()));
        if let Ok(found) = &found {
            cache.last_success = Some((now, Arc::clone(found)));
        }
        found
    }

    /// Fetches the keys, bypassing the cache.
    ///
    /// # Errors
    ///
    /// Returns Consul's error text if discovery or the JWKS request fails.
    pub(super) async fn fetch(&self) -> Result<FetchedKeys, String> {
        let mut found = FetchedKeys::default();
        let mut keys = self.url.clone();
        if self.is_issuer {
            let discovery_url = format!(
                "{}/.well-known/openid-configuration",
                self.url.trim_end_matches('/')
            );
            found.issuer = provider_http::json(&provider_http::get(discovery_url), &self.ca_certs).await?;
            if found.issuer.url != self.url {
                return Err(format!(
                    "oidc: issuer did not match the issuer returned by provider, expected {:?} got {:?}",
                    self.url, found.issuer.url
                ));
            }
            keys.clone_from(&found.issuer.jwks_uri);
        }
        let mut set: Value = provider_http::json(&provider_http::get(keys), &self.ca_certs)
            .await
            .map_err(|cause| format!("fetching keys oidc: get keys failed {cause}"))?;
        if let Value::Array(keys) = set["keys"].take() {
            found.keys = keys.into_iter().filter_map(Key::from_jwk).collect();
        }
        Ok(found)
    }
}
