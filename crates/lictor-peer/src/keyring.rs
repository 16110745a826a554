//! The keyring of shared cluster keys, which supports key rotation without downtime.
//!
//! A server presents the public key derived from its **primary** key, and accepts a peer that presents any
//! key in its keyring. To rotate, an operator installs the new key on all servers, makes it the primary on
//! all, and then removes the old key. When the primary changes, connections made with the old primary
//! reconnect gracefully. Connections that still use a removed key are closed.
//!
//! A removed key cannot stay in use: new connections are verified against the current keyring, and each
//! established connection holds a cancellation token of the key that authenticated it, which the removal
//! cancels.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lictor_proto::Sha256;
use parking_lot::{Mutex, RwLock};
use ring::hmac;
use rustls::client::AlwaysResolvesClientRawPublicKeys;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme,
    version,
};
use tokio_util::sync::CancellationToken;

use crate::authentication::TlsContext;
use crate::error::SecurityError;
use lictor_net::tls::provider;

/// Minimum length of a cluster key. Matches the shortest key that Consul accepts for `encrypt`.
pub const CLUSTER_KEY_MIN_BYTES: usize = 16;
/// Maximum number of keys in a keyring. A key rotation needs only two: the old key and the new one.
pub const KEYS_MAX: usize = 16;
/// Domain separation label for deriving the Ed25519 seed from a cluster key.
const DERIVATION_LABEL: &[u8] = b"lictor peer transport, ed25519 seed, 1";
/// The bytes that precede the seed in the PKCS #8 encoding of an Ed25519 key (RFC 8410).
const PKCS8_ED25519: [u8; 16] = *b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

type PersistFn = dyn Fn(&[Vec<u8>]) -> io::Result<()> + Send + Sync;

/// The current cluster keys, and the callback that persists them.
pub(crate) struct Keyring {
    key_set: RwLock<Arc<KeySet>>,
    persist: Box<PersistFn>,
    /// Serializes updates of the keyring.
    update_lock: Mutex<()>,
    /// Incremented each time the primary key changes.
    epoch: AtomicU64,
}

/// An immutable version of the keyring, with the primary key first.
pub(crate) struct KeySet {
    keys: Vec<ClusterKey>,
    pub(crate) tls: TlsContext,
    /// Cancelled when another key becomes the primary.
    pub(crate) primary_changed: CancellationToken,
}

#[derive(Clone)]
struct ClusterKey {
    secret: Vec<u8>,
    pair: Arc<CertifiedKey>,
    public: SubjectPublicKeyInfoDer<'static>,
    removed: CancellationToken,
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Keyring({} keys)", self.key_set.read().keys.len())
    }
}

impl Keyring {
    pub(crate) fn new(secrets: &[Vec<u8>], persist: Box<PersistFn>) -> Result<Self, SecurityError> {
        let keys = derive_keys(secrets, &[])?;
        Ok(Self {
            key_set: RwLock::new(Arc::new(KeySet::new(keys, CancellationToken::new())?)),
            persist,
            update_lock: Mutex::new(()),
            epoch: AtomicU64::new(0),
        })
    }

    /// Returns the keys that are currently in effect.
    pub(crate) fn current(&self) -> Arc<KeySet> {
        Arc::clone(&self.key_set.read())
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Applies `update` to the keys, persists the result, and then puts it into effect. Changes nothing on
    /// error.
    pub(crate) fn update<E: From<SecurityError>>(
        &self,
        update: impl FnOnce(&mut Vec<Vec<u8>>) -> Result<(), E>,
    ) -> Result<(), E> {
        let _guard = self.update_lock.lock();
        let before = self.current();
        let mut secrets = before.secrets();
        update(&mut secrets)?;
        if secrets == before.secrets() {
            return Ok(());
        }
        let keys = derive_keys(&secrets, &before.keys)?;
        let has_same_primary = keys[0].secret == before.keys[0].secret;
        let primary_changed = if has_same_primary {
            before.primary_changed.clone()
        } else {
            CancellationToken::new()
        };
        let key_set = Arc::new(KeySet::new(keys, primary_changed)?);
        (self.persist)(&secrets).map_err(SecurityError::PersistFailed)?;
        *self.key_set.write() = Arc::clone(&key_set);
        if !has_same_primary {
            self.epoch.fetch_add(1, Ordering::AcqRel);
            before.primary_changed.cancel();
        }
        for key in &before.keys {
            if !key_set
                .keys
                .iter()
                .any(|remaining| remaining.secret == key.secret)
            {
                key.removed.cancel();
            }
        }
        Ok(())
    }
}

impl KeySet {
    fn new(keys: Vec<ClusterKey>, primary_changed: CancellationToken) -> Result<Self, SecurityError> {
        let pair = &keys[0].pair;
        let verifier = Arc::new(KeyringVerifier {
            public_keys: keys.iter().map(|key| key.public.clone()).collect(),
            algorithms: provider().signature_verification_algorithms,
        });
        let client = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::clone(&verifier) as Arc<dyn ServerCertVerifier>)
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(Arc::clone(pair))));
        let server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&version::TLS13])?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::clone(pair))));
        Ok(Self {
            keys,
            tls: TlsContext::new(client, server),
            primary_changed,
        })
    }

    /// Returns the secret keys, primary first.
    pub(crate) fn secrets(&self) -> Vec<Vec<u8>> {
        self.keys.iter().map(|key| key.secret.clone()).collect()
    }

    /// Returns the SHA-256 hash of all public keys, in order.
    pub(crate) fn digest(&self) -> Vec<u8> {
        let mut digest = Sha256::default();
        for key in &self.keys {
            digest.update(key.public.as_ref());
        }
        digest.finalize().to_vec()
    }

    /// Returns the proof that this agent holds its primary key, for a `challenge` that is unique to one connection.
    pub(crate) fn prove(&self, challenge: &[u8]) -> Vec<u8> {
        hmac::sign(&self.keys[0].hmac(), challenge).as_ref().to_vec()
    }

    /// Returns the token that is cancelled when the key that made `proof` is removed, or `None` if no key in this
    /// set made it.
    pub(crate) fn verify_proof(&self, challenge: &[u8], proof: &[u8]) -> Option<CancellationToken> {
        let is_proven = |key: &&ClusterKey| hmac::verify(&key.hmac(), challenge, proof).is_ok();
        Some(self.keys.iter().find(is_proven)?.removed.clone())
    }

    /// Returns the token that is cancelled when the `presented` public key is removed, or `None` if the key
    /// is not in this set.
    pub(crate) fn removal_token(&self, presented: &[u8]) -> Option<CancellationToken> {
        let key = self.keys.iter().find(|key| key.public.as_ref() == presented)?;
        Some(key.removed.clone())
    }
}

/// Derives a TLS key pair from each secret. Keys in `known` are reused, so that removing one later still
/// closes the connections that it authenticated.
fn derive_keys(secrets: &[Vec<u8>], known: &[ClusterKey]) -> Result<Vec<ClusterKey>, SecurityError> {
    if secrets.is_empty() || secrets.len() > KEYS_MAX {
        return Err(SecurityError::KeyCount { max: KEYS_MAX });
    }
    let key = |secret: &Vec<u8>| match known.iter().find(|key| key.secret == *secret) {
        Some(key) => Ok(key.clone()),
        None => ClusterKey::derive(secret),
    };
    secrets.iter().map(key).collect()
}

impl ClusterKey {
    fn hmac(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.secret)
    }

    fn derive(secret: &[u8]) -> Result<Self, SecurityError> {
        if secret.len() < CLUSTER_KEY_MIN_BYTES {
            return Err(SecurityError::ShortKey {
                len_bytes: secret.len(),
                min_bytes: CLUSTER_KEY_MIN_BYTES,
            });
        }
        let seed = Sha256::digest([DERIVATION_LABEL, secret].concat());
        let key = PrivatePkcs8KeyDer::from([&PKCS8_ED25519[..], &seed].concat());
        let key = crypto::ring::sign::any_eddsa_type(&key)?;
        let public = key
            .public_key()
            .ok_or(rustls::Error::General(
                "failed to derive the Ed25519 public key from the cluster key".to_owned(),
            ))?
            .into_owned();
        let presented = CertificateDer::from(public.as_ref().to_vec());
        Ok(Self {
            secret: secret.to_vec(),
            pair: Arc::new(CertifiedKey::new(vec![presented], key)),
            public,
            removed: CancellationToken::new(),
        })
    }
}

/// A TLS verifier that accepts only the public keys of a keyring.
#[derive(Debug)]
struct KeyringVerifier {
    public_keys: Vec<SubjectPublicKeyInfoDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl KeyringVerifier {
    fn check(&self, presented: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        // The keys are public, so the comparison need not run in constant time.
        if self
            .public_keys
            .iter()
            .any(|public| public.as_ref() == presented.as_ref())
        {
            Ok(())
        } else {
            Err(CertificateError::ApplicationVerificationFailure.into())
        }
    }

    fn check_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.check(presented)?;
        let public = SubjectPublicKeyInfoDer::from(presented.as_ref());
        crypto::verify_tls13_signature_with_raw_key(message, &public, signature, &self.algorithms)
    }
}

impl ServerCertVerifier for KeyringVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.check(end_entity).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::ServerDoesNotSupportTls12Or13.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.check_signature(message, presented, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for KeyringVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.check(end_entity).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::ServerDoesNotSupportTls12Or13.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.check_signature(message, presented, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}
