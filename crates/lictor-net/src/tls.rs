//! Certificate verification for every TLS connection: between agents, on the HTTPS listener, and as a client.

mod trust;

use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{self, CryptoProvider};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer,
    UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::prelude::{X509Certificate, X509Version};

pub use self::trust::{Trust, Usage};

#[allow(
    deprecated,
    reason = "rustls 0.23.48 deprecates ring, which lacks post-quantum algorithms"
)]
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(crypto::ring::default_provider()));

/// The reason why a certificate, a private key or a CA file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CertificateFileError {
    /// A PEM input lacks a required item.
    #[error("no PEM {expected} found in {input}")]
    Pem {
        /// The missing item, such as "certificate".
        expected: &'static str,
        /// A description of the input, such as "the key file".
        input: &'static str,
    },
    /// The private key has an algorithm or size that the TLS library lacks.
    #[error("unsupported private key; use RSA with 2048 to 4096 bits, ECDSA with P-256 or P-384, or Ed25519")]
    UnsupportedKey,
    /// The private key does not belong to the certificate.
    #[error("the certificate does not match the private key")]
    KeyMismatch,
    /// The certificate has expired, or is not valid yet.
    #[error("{0}")]
    OutsideValidity(String),
    /// The TLS library rejected the certificate.
    #[error("invalid TLS configuration: {0}")]
    Tls(#[from] Error),
}

/// The name for which a server's certificate must be valid.
#[derive(Debug, Clone)]
pub enum ExpectedName {
    /// The name that was dialed.
    Dialed,
    /// This name, regardless of the one that was dialed.
    Fixed(ServerName<'static>),
    /// Any name, or none.
    Any,
}

/// Verifies the certificate of a TLS server.
#[derive(Debug)]
pub struct ServerVerifier(Option<(Arc<Trust>, ExpectedName)>);

impl ServerVerifier {
    /// Accepts the certificates that lead to `trust` and are valid for `name`.
    pub fn new(trust: Arc<Trust>, name: ExpectedName) -> Arc<Self> {
        Arc::new(Self(Some((trust, name))))
    }

    /// Accepts any certificate whose private key the server holds. Use it only on an operator's request.
    pub fn insecure() -> Arc<Self> {
        Arc::new(Self(None))
    }

    fn uses_system_roots(&self) -> bool {
        self.0.as_ref().is_some_and(|(trust, _)| trust.is_system())
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        dialed: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some((trust, name)) = &self.0 {
            trust.verify(leaf, intermediates, Usage::Server, now)?;
            match name {
                ExpectedName::Dialed => verify_name(leaf, dialed)?,
                ExpectedName::Fixed(name) => verify_name(leaf, name)?,
                ExpectedName::Any => {}
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.uses_system_roots() {
            let algorithms = &PROVIDER.signature_verification_algorithms;
            return crypto::verify_tls12_signature(message, leaf, signature, algorithms);
        }
        verify_tls12_signature(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.uses_system_roots() {
            let algorithms = &PROVIDER.signature_verification_algorithms;
            return crypto::verify_tls13_signature(message, leaf, signature, algorithms);
        }
        verify_tls13_signature(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}

/// Verifies the certificate of a TLS client.
#[derive(Debug)]
pub struct ClientVerifier {
    trust: Option<Trust>,
    subjects: Vec<DistinguishedName>,
}

impl ClientVerifier {
    /// Requires a certificate that leads to `trust`.
    pub fn new(trust: Trust) -> Arc<Self> {
        let parsed = trust.certificates().iter().flat_map(|der| parse(der));
        let subjects = parsed.map(|certificate| certificate.subject().as_raw().to_vec().into());
        Arc::new(Self {
            subjects: subjects.collect(),
            trust: Some(trust),
        })
    }

    /// Requests a certificate, and verifies only that the client holds its private key. The caller must verify
    /// the certificate after the handshake.
    pub fn deferred() -> Arc<Self> {
        Arc::new(Self {
            trust: None,
            subjects: Vec::new(),
        })
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.trust.is_some()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if let Some(trust) = &self.trust {
            trust.verify(leaf, intermediates, Usage::Client, now)?;
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}

/// Loads a certificate chain, leaf first, and its private key from PEM text. The key may be in PKCS #8, PKCS #1
/// or SEC 1 format.
///
/// # Errors
///
/// Returns an error if an input lacks its item, or if the key is unsupported or does not match the certificate.
pub fn key_pair(certificate: &[u8], key: &[u8]) -> Result<Arc<CertifiedKey>, CertificateFileError> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(certificate).collect();
    let chain = chain
        .ok()
        .filter(|chain| !chain.is_empty())
        .ok_or(CertificateFileError::Pem {
            expected: "certificate",
            input: "the certificate file",
        })?;
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| CertificateFileError::Pem {
        expected: "private key",
        input: "the key file",
    })?;
    let key = PROVIDER.key_provider.load_private_key(key);
    let key = key.map_err(|_| CertificateFileError::UnsupportedKey)?;
    if key.public_key().as_deref() != Some(parse(&chain[0])?.public_key().raw) {
        return Err(CertificateFileError::KeyMismatch);
    }
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

/// Checks that the leaf certificate of `pair` is valid now, and so is its issuer if the chain contains it. Certificates
/// further up are not checked, because a verifier may have another path.
///
/// # Errors
///
/// Returns [`CertificateFileError::OutsideValidity`] with the validity period if one is not.
pub fn check_not_expired(pair: &CertifiedKey) -> Result<(), CertificateFileError> {
    let check = |name: &str, certificate: &X509Certificate<'_>| {
        let validity = certificate.validity();
        trust::check_validity(certificate, UnixTime::now()).map_err(|error| {
            CertificateFileError::OutsideValidity(match error {
                CertificateError::NotValidYet => format!(
                    "{name} is not valid until {}; check the clock of this host",
                    validity.not_before
                ),
                _ => format!("{name} expired on {}", validity.not_after),
            })
        })
    };
    let leaf = parse(pair.end_entity_cert()?)?;
    check("the certificate", &leaf)?;
    let issuers = pair.cert.iter().skip(1).flat_map(|der| parse(der));
    let issuers = issuers.filter(|issuer| issuer.subject().as_raw() == leaf.issuer().as_raw());
    let results = issuers.map(|issuer| check("the certificate's issuer in cert_file", &issuer));
    results.reduce(Result::or).unwrap_or(Ok(()))
}

/// Returns the cryptography that all connections use.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::clone(&PROVIDER)
}

/// Verifies that a subject alternative name of `leaf` matches `name`. As in Go, the common name does not count.
///
/// # Errors
///
/// Returns an error if none does.
pub fn verify_name(leaf: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), Error> {
    if parse(leaf)?.version() != X509Version::V3 {
        return Err(Error::General(format!(
            "the certificate is not valid for {}, because X.509 version 1 has no subject alternative names; \
             issue it with a subjectAltName extension",
            name.to_str()
        )));
    }
    verify_server_name(&ParsedCertificate::try_from(leaf)?, name)
}

/// Parses a certificate in DER form.
pub fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Error> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(CertificateError::BadEncoding.into()),
    }
}

/// Returns whether the key of `signer` made `signature` with one of `algorithms`.
fn is_signed_by<'a>(
    signer: &X509Certificate<'_>,
    mut algorithms: impl Iterator<Item = &'a &'static dyn SignatureVerificationAlgorithm>,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = signer.public_key();
    algorithms.any(|algorithm| {
        sequence_field(key.raw, 0) == Some(&*algorithm.public_key_alg_id())
            && algorithm
                .verify_signature(&key.subject_public_key.data, message, signature)
                .is_ok()
    })
}

/// Returns the contents of the field at `index` of a DER sequence.
fn sequence_field(sequence: &[u8], index: usize) -> Option<&[u8]> {
    let mut fields = Any::from_der(sequence).ok()?.1.data;
    for _ in 0..index {
        fields = Any::from_der(fields).ok()?.0;
    }
    Some(Any::from_der(fields).ok()?.1.data)
}

// The functions of rustls for handshake signatures parse the certificate with webpki, so these use only its key.

fn verify_tls12_signature(
    message: &[u8],
    leaf: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let schemes = PROVIDER.signature_verification_algorithms.mapping.iter();
    let schemes = schemes.filter(|(scheme, _)| *scheme == signature.scheme);
    let algorithms = schemes.flat_map(|(_, algorithms)| *algorithms);
    if !is_signed_by(&parse(leaf)?, algorithms, message, signature.signature()) {
        return Err(CertificateError::BadSignature.into());
    }
    Ok(HandshakeSignatureValid::assertion())
}

fn verify_tls13_signature(
    message: &[u8],
    leaf: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let leaf = parse(leaf)?;
    let key = SubjectPublicKeyInfoDer::from(leaf.public_key().raw);
    let algorithms = &PROVIDER.signature_verification_algorithms;
    crypto::verify_tls13_signature_with_raw_key(message, &key, signature, algorithms)
}
