//! [`Trust`], which decides whether a certificate chain leads to a trusted CA.
//!
//! The system's roots use webpki alone. Configured CAs follow Go's rules, for which existing certificates were made:
//!
//! * webpki ignores the validity period, path length and usages of a CA. They are checked for each path that it finds.
//! * webpki rejects three kinds of leaf that Go accepts: X.509 version 1, CA certificates, and those that are trusted
//!   directly. This module verifies them itself, with webpki's signature algorithms.
//!
//! `make x509` compares the results with Go's verifier on generated chains.

use std::cell::RefCell;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use rustls::{CertificateError, Error};
use webpki::{EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeIdIter, KeyUsage, VerifiedPath};
use x509_parser::prelude::{ParsedExtension, X509Certificate, X509Version};

use super::{CertificateFileError, PROVIDER, is_signed_by, parse, sequence_field};

/// Maximum number of intermediate certificates above a leaf that webpki does not verify.
const INTERMEDIATES_MAX: usize = 6;

/// The side of a connection that a certificate authenticates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    /// The side that accepts the connection.
    Server,
    /// The side that opens it.
    Client,
}

/// A set of trusted certificates, usually CAs.
#[derive(Debug, Default)]
pub struct Trust {
    certificates: Vec<CertificateDer<'static>>,
    /// The certificates that may issue others, and the position of each in `certificates`.
    anchors: Vec<TrustAnchor<'static>>,
    anchor_positions: Vec<usize>,
    is_system: bool,
}

/// Makes webpki skip the extended key usage, because it does not honour `anyExtendedKeyUsage`. The caller checks it.
struct CheckedByCaller;

impl ExtendedKeyUsageValidator for CheckedByCaller {
    fn validate(&self, mut usages: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        usages.try_for_each(|usage| usage.map(drop))
    }
}

impl Trust {
    /// Trusts the certificates that an operator has configured, and skips those that cannot be parsed.
    pub fn new(candidates: impl IntoIterator<Item = CertificateDer<'static>>) -> Self {
        let mut trust = Self::default();
        for der in candidates {
            let Ok(certificate) = parse(&der) else { continue };
            if is_issuer(&certificate) && may_issue_at(&certificate, 0) {
                let Ok(anchor) = webpki::anchor_from_trusted_cert(&der) else {
                    continue;
                };
                trust.anchors.push(anchor.to_owned());
                trust.anchor_positions.push(trust.certificates.len());
            }
            trust.certificates.push(der);
        }
        trust
    }

    /// Trusts the root CAs of the operating system. Only webpki verifies chains against them.
    pub fn system(roots: impl IntoIterator<Item = CertificateDer<'static>>) -> Self {
        Self {
            is_system: true,
            ..Self::new(roots)
        }
    }

    /// Trusts the certificates in the PEM text of a CA file.
    ///
    /// # Errors
    ///
    /// Returns [`CertificateFileError::Pem`] if the text contains no valid certificate.
    pub fn from_pem(pem: &[u8]) -> Result<Self, CertificateFileError> {
        let trust = Self::new(CertificateDer::pem_slice_iter(pem).flatten());
        if trust.certificates.is_empty() {
            return Err(CertificateFileError::Pem {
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

    pub(super) fn is_system(&self) -> bool {
        self.is_system
    }

    /// Verifies that `leaf` is valid at `now` for `usage`, and leads to a trusted certificate. Ignores its names.
    pub fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Usage,
        now: UnixTime,
    ) -> Result<(), Error> {
        let algorithms = PROVIDER.signature_verification_algorithms.all;
        if self.is_system {
            let usage = match usage {
                Usage::Server => KeyUsage::server_auth(),
                Usage::Client => KeyUsage::client_auth(),
            };
            // A trusted certificate that is not a CA is the anchor only for itself.
            let own = self.certificates.iter().find(|trusted| *trusted == leaf);
            let own = own.and_then(|own| webpki::anchor_from_trusted_cert(own).ok());
            let anchors = if own.is_some() {
                own.as_slice()
            } else {
                &self.anchors
            };
            let leaf = EndEntityCert::try_from(leaf).map_err(convert)?;
            let path = leaf.verify_for_usage(algorithms, anchors, intermediates, now, usage, None, None);
            return path.map(drop).map_err(convert);
        }
        let parsed = parse(leaf)?;
        check_usable(&parsed, usage, now)?;
        if self.certificates.iter().any(|trusted| trusted == leaf) {
            return Ok(());
        }
        let search = PathSearch {
            trust: self,
            usage,
            now,
            refusal: RefCell::new(None),
        };
        let found = if is_issuer(&parsed) {
            search.without_webpki(leaf, intermediates)
        } else {
            let leaf = EndEntityCert::try_from(leaf).map_err(convert)?;
            let check = |path: &VerifiedPath<'_>| search.check_webpki_path(path);
            let path = leaf.verify_for_usage(
                algorithms,
                &self.anchors,
                intermediates,
                now,
                CheckedByCaller,
                None,
                Some(&check),
            );
            path.map(drop).map_err(convert)
        };
        found.map_err(|error| search.refusal.take().map_or(error, Error::General))
    }
}

/// The search for a path from one leaf to a configured CA.
struct PathSearch<'a> {
    trust: &'a Trust,
    usage: Usage,
    now: UnixTime,
    /// Why an issuer with a valid signature was not accepted.
    refusal: RefCell<Option<String>>,
}

impl PathSearch<'_> {
    /// Applies the rules that webpki omits. If they fail, webpki tries other paths.
    fn check_webpki_path(&self, path: &VerifiedPath<'_>) -> Result<(), webpki::Error> {
        let accepts = |der: &[u8], depth| parse(der).is_ok_and(|issuer| self.accepts(&issuer, depth));
        let mut intermediates = path.intermediate_certificates().enumerate();
        let length = path.intermediate_certificates().count();
        // A renewed CA has the same anchor as its predecessor.
        let mut roots = self.trust.anchors.iter().zip(&self.trust.anchor_positions);
        let is_accepted = intermediates.all(|(depth, issuer)| accepts(&issuer.der(), depth))
            && roots.any(|(anchor, at)| {
                anchor == path.anchor() && accepts(&self.trust.certificates[*at], length)
            });
        is_accepted.then_some(()).ok_or(webpki::Error::UnknownIssuer)
    }

    /// Follows the signatures from `leaf` to a trusted certificate, shortest paths first. Constraints on names and
    /// policies are not evaluated. A CA with name constraints therefore counts only for a leaf without names, and an
    /// intermediate CA with policy constraints never counts.
    fn without_webpki(&self, leaf: &[u8], intermediates: &[CertificateDer<'_>]) -> Result<(), Error> {
        let has_names = !matches!(parse(leaf)?.subject_alternative_name(), Ok(None));
        let roots: Vec<_> = self
            .trust
            .certificates
            .iter()
            .flat_map(|der| parse(der))
            .filter(is_issuer)
            .collect();
        let unused = intermediates
            .iter()
            .take(INTERMEDIATES_MAX)
            .filter_map(|der| Some((&der[..], parse(der).ok()?)));
        // Only a trusted certificate may issue without saying so in an extension.
        let mut unused: Vec<_> = unused
            .filter(|(_, issuer)| {
                issuer.version() == X509Version::V3 && issuer.is_ca() && !constrains_policies(issuer)
            })
            .collect();
        let mut children = vec![leaf];
        for depth in 0..=INTERMEDIATES_MAX {
            let is_next = |issuer: &X509Certificate<'_>| {
                (!has_names || matches!(issuer.name_constraints(), Ok(None)))
                    && children.iter().any(|child| has_signed(issuer, child))
                    && self.accepts(issuer, depth)
            };
            if roots.iter().any(is_next) {
                return Ok(());
            }
            let next = unused.extract_if(.., |(_, issuer)| is_next(issuer));
            children = next.map(|(der, _)| der).collect();
        }
        Err(CertificateError::UnknownIssuer.into())
    }

    /// Returns whether `issuer` may have `depth` intermediate certificates below it. Otherwise records the reason.
    fn accepts(&self, issuer: &X509Certificate<'_>, depth: usize) -> bool {
        let reason = match check_usable(issuer, self.usage, self.now) {
            Ok(()) if may_issue_at(issuer, depth) => return true,
            Ok(()) => "may not issue this chain, because of its path length or key usage",
            Err(CertificateError::Expired) => "has expired",
            Err(CertificateError::NotValidYet) => "is not valid yet; compare the clocks of the two hosts",
            Err(CertificateError::InvalidPurpose) => "is restricted to other extended key usages",
            Err(_) => "has an unsupported extension",
        };
        let name = issuer.subject().to_string();
        self.refusal
            .replace(Some(format!("the certificate's CA {name:?} {reason}")));
        false
    }
}

fn convert(error: webpki::Error) -> Error {
    match error {
        webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer.into(),
        webpki::Error::CertExpired { .. } => CertificateError::Expired.into(),
        webpki::Error::CertNotValidYet { .. } => CertificateError::NotValidYet.into(),
        webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature.into(),
        other => CertificateError::Other(rustls::OtherError(std::sync::Arc::new(other))).into(),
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

fn constrains_policies(issuer: &X509Certificate<'_>) -> bool {
    !matches!(issuer.policy_constraints(), Ok(None))
}

/// Checks that `now` is within the validity period of `certificate`.
pub(super) fn check_validity(
    certificate: &X509Certificate<'_>,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let (now, validity) = (
        i64::try_from(now.as_secs()).unwrap_or(i64::MAX),
        certificate.validity(),
    );
    if now < validity.not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > validity.not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    Ok(())
}

/// Checks the validity period, the extended key usage and the critical extensions of one certificate.
fn check_usable(
    certificate: &X509Certificate<'_>,
    usage: Usage,
    now: UnixTime,
) -> Result<(), CertificateError> {
    check_validity(certificate, now)?;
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
        return Err(CertificateError::InvalidPurpose);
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
                | ParsedExtension::CertificatePolicies(_)
                | ParsedExtension::PolicyConstraints(_)
                | ParsedExtension::PolicyMappings(_)
                | ParsedExtension::InhibitAnyPolicy(_)
                | ParsedExtension::CRLDistributionPoints(_)
        )
    });
    if !are_known {
        return Err(CertificateError::UnhandledCriticalExtension);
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
