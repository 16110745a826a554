//! Certificate verification for every TLS connection: between agents, on the HTTPS listener, and as a client.
//!
//! Existing certificates were made for Go's TLS library, which accepts some leaf certificates that webpki does
//! not: X.509 version 1, CA certificates, those with `anyExtendedKeyUsage`, and those that are trusted directly.
//! [`Trust`] verifies these itself, with webpki's signature algorithms, and leaves all others to webpki.

use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, CryptoProvider};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer,
    UnixTime,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};
use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::prelude::{ParsedExtension, X509Certificate, X509Version};

use crate::error::SecurityError;

/// Maximum number of intermediate certificates above a leaf that webpki does not verify.
const INTERMEDIATES_MAX: usize = 6;

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(crypto::ring::default_provider()));

/// The side of a connection that a certificate authenticates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    Server,
    Client,
}

/// A set of trusted certificates, usually CAs.
#[derive(Debug)]
pub struct Trust {
    certificates: Vec<CertificateDer<'static>>,
    /// The certificates that may issue others.
    anchors: Arc<RootCertStore>,
}

impl Default for Trust {
    fn default() -> Self {
        Self::new([])
    }
}

impl Trust {
    /// Trusts the given certificates, and skips those that cannot be parsed.
    pub fn new(candidates: impl IntoIterator<Item = CertificateDer<'static>>) -> Self {
        let (mut certificates, mut anchors) = (Vec::new(), RootCertStore::empty());
        for der in candidates {
            let Ok(certificate) = parse(&der) else { continue };
            if is_issuer(&certificate) && may_issue_at(&certificate, 0) && anchors.add(der.clone()).is_err() {
                continue;
            }
            certificates.push(der);
        }
        Self {
            certificates,
            anchors: Arc::new(anchors),
        }
    }

    /// Trusts the certificates in the PEM text of a CA file.
    ///
    /// # Errors
    ///
    /// Returns [`SecurityError::Pem`] if the text contains no valid certificate.
    pub fn from_pem(pem: &[u8]) -> Result<Self, SecurityError> {
        let trust = Self::new(CertificateDer::pem_slice_iter(pem).flatten());
        if trust.certificates.is_empty() {
            return Err(SecurityError::Pem {
                expected: "certificate",
                input: "the CA file",
            });
        }
        Ok(trust)
    }

    /// Returns the trusted certificates.
    pub fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.certificates
    }

    /// Verifies that `leaf` is valid at `now` for `usage`, and leads to a trusted certificate. Ignores its names.
    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Usage,
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = parse(leaf)?;
        if self.certificates.iter().any(|trusted| trusted == leaf) {
            return check_usable(&parsed, usage, now);
        }
        let has_any_usage = matches!(parsed.extended_key_usage(), Ok(Some(usages)) if usages.value.any);
        if is_issuer(&parsed) || has_any_usage {
            return self.verify_without_webpki(leaf, intermediates, usage, now);
        }
        // webpki ignores the key usage of issuers.
        let may_issue = |der: &&CertificateDer<'_>| parse(der).is_ok_and(|issuer| may_issue_at(&issuer, 0));
        let intermediates: &Vec<_> = &intermediates.iter().filter(may_issue).cloned().collect();
        match usage {
            Usage::Server => verify_server_cert_signed_by_trust_anchor(
                &ParsedCertificate::try_from(leaf)?,
                &self.anchors,
                intermediates,
                now,
                PROVIDER.signature_verification_algorithms.all,
            ),
            Usage::Client => {
                WebPkiClientVerifier::builder_with_provider(Arc::clone(&self.anchors), provider())
                    .build()
                    .map_err(|_| CertificateError::UnknownIssuer)?
                    .verify_client_cert(leaf, intermediates, now)
                    .map(drop)
            }
        }
    }

    /// Follows the signatures from `leaf` to a trusted certificate. Name constraints are not evaluated, so a CA
    /// that has them counts only for a leaf without names.
    fn verify_without_webpki(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Usage,
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = parse(leaf)?;
        check_usable(&parsed, usage, now)?;
        let has_names = !matches!(parsed.subject_alternative_name(), Ok(None));
        let intermediates = &intermediates[..intermediates.len().min(INTERMEDIATES_MAX)];
        let mut child: &[u8] = leaf;
        for depth in 0..=intermediates.len() {
            let may_sign = |issuer: &X509Certificate<'_>| {
                may_issue_at(issuer, depth)
                    && (!has_names || matches!(issuer.name_constraints(), Ok(None)))
                    && check_usable(issuer, usage, now).is_ok()
                    && has_signed(issuer, child)
            };
            let mut trusted = self.certificates.iter().flat_map(|der| parse(der));
            if trusted.any(|root| is_issuer(&root) && may_sign(&root)) {
                return Ok(());
            }
            // Only a trusted certificate may issue without saying so in an extension.
            let is_next = |issuer: X509Certificate<'_>| {
                issuer.version() == X509Version::V3 && issuer.is_ca() && may_sign(&issuer)
            };
            match intermediates.iter().find(|der| parse(der).is_ok_and(is_next)) {
                Some(issuer) => child = issuer,
                None => break,
            }
        }
        Err(CertificateError::UnknownIssuer.into())
    }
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

/// Verifies the certificate of a TLS client.
#[derive(Debug)]
pub struct ClientVerifier {
    trust: Option<Trust>,
    subjects: Vec<DistinguishedName>,
}

impl ClientVerifier {
    /// Requires a certificate that leads to `trust`.
    pub fn new(trust: Trust) -> Arc<Self> {
        let parsed = trust.certificates.iter().flat_map(|der| parse(der));
        let subjects = parsed.map(|certificate| certificate.subject().as_raw().to_vec().into());
        Arc::new(Self {
            subjects: subjects.collect(),
            trust: Some(trust),
        })
    }

    /// Requests a certificate, and verifies only that the client holds its private key. The caller must verify
    /// the certificate after the handshake.
    pub(crate) fn deferred() -> Arc<Self> {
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
pub fn key_pair(certificate: &[u8], key: &[u8]) -> Result<Arc<CertifiedKey>, SecurityError> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(certificate).collect();
    let chain = chain
        .ok()
        .filter(|chain| !chain.is_empty())
        .ok_or(SecurityError::Pem {
            expected: "certificate",
            input: "the certificate file",
        })?;
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| SecurityError::Pem {
        expected: "private key",
        input: "the key file",
    })?;
    let key = PROVIDER.key_provider.load_private_key(key);
    let key = key.map_err(|_| SecurityError::UnsupportedKey)?;
    if key.public_key().as_deref() != Some(parse(&chain[0])?.public_key().raw) {
        return Err(SecurityError::KeyMismatch);
    }
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::clone(&PROVIDER)
}

/// Verifies that a subject alternative name of `leaf` matches `name`. As in Go, the common name does not count.
pub(crate) fn verify_name(leaf: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), Error> {
    if parse(leaf)?.version() != X509Version::V3 {
        return Err(Error::General(format!(
            "the certificate is not valid for {}, because X.509 version 1 has no subject alternative names; \
             issue it with a subjectAltName extension",
            name.to_str()
        )));
    }
    verify_server_name(&ParsedCertificate::try_from(leaf)?, name)
}

pub(crate) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Error> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(CertificateError::BadEncoding.into()),
    }
}

/// Returns whether `certificate` may issue others if it is trusted. Before version 3, a CA could not say so.
fn is_issuer(certificate: &X509Certificate<'_>) -> bool {
    certificate.version() != X509Version::V3 || certificate.is_ca()
}

/// Returns whether the key usage and path length of `issuer` permit `depth` intermediate certificates below it.
fn may_issue_at(issuer: &X509Certificate<'_>, depth: usize) -> bool {
    let (Ok(constraints), Ok(usage)) = (issuer.basic_constraints(), issuer.key_usage()) else {
        return false;
    };
    let depth_max = constraints.and_then(|constraints| constraints.value.path_len_constraint);
    depth_max.is_none_or(|max| depth <= max as usize) && usage.is_none_or(|usage| usage.value.key_cert_sign())
}

/// Checks the validity period, the extended key usage and the critical extensions of one certificate.
fn check_usable(certificate: &X509Certificate<'_>, usage: Usage, now: UnixTime) -> Result<(), Error> {
    let (now, validity) = (
        i64::try_from(now.as_secs()).unwrap_or(i64::MAX),
        certificate.validity(),
    );
    if now < validity.not_before.timestamp() {
        return Err(CertificateError::NotValidYet.into());
    }
    if now > validity.not_after.timestamp() {
        return Err(CertificateError::Expired.into());
    }
    let usages = certificate.extended_key_usage();
    let is_permitted = usages
        .map_err(|_| CertificateError::BadEncoding)?
        .is_none_or(|usages| {
            usages.value.any
                || match usage {
                    Usage::Server => usages.value.server_auth,
                    Usage::Client => usages.value.client_auth,
                }
        });
    if !is_permitted {
        return Err(CertificateError::InvalidPurpose.into());
    }
    let mut critical = certificate
        .extensions()
        .iter()
        .filter(|extension| extension.critical);
    let are_known = critical.all(|extension| {
        matches!(
            extension.parsed_extension(),
            ParsedExtension::BasicConstraints(_)
                | ParsedExtension::KeyUsage(_)
                | ParsedExtension::ExtendedKeyUsage(_)
                | ParsedExtension::SubjectAlternativeName(_)
                | ParsedExtension::NameConstraints(_)
        )
    });
    if !are_known {
        return Err(CertificateError::UnhandledCriticalExtension.into());
    }
    Ok(())
}

/// Returns whether `issuer` has signed the DER certificate `child`.
fn has_signed(issuer: &X509Certificate<'_>, child: &[u8]) -> bool {
    let (Ok(parsed), Some(algorithm)) = (parse(child), sequence_field(child, 1)) else {
        return false;
    };
    let algorithms = PROVIDER.signature_verification_algorithms.all.iter();
    let algorithms = algorithms.filter(|candidate| *candidate.signature_alg_id() == *algorithm);
    parsed.issuer().as_raw() == issuer.subject().as_raw()
        && is_signed_by(
            issuer,
            algorithms,
            parsed.tbs_certificate.as_ref(),
            &parsed.signature_value.data,
        )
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
