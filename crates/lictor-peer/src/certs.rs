//! Creates a certificate authority (CA) and issues certificates from it, in PEM format.

use std::net::IpAddr;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, SanType, SerialNumber,
};
use time::{Duration, OffsetDateTime};
use uuid::Uuid;

/// An error from creating a CA or issuing a certificate.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct CertificateError(#[from] rcgen::Error);

/// A certificate and its private key.
#[derive(Debug, Clone)]
pub struct CertKeyPair {
    /// The certificate as PEM.
    pub certificate: String,
    /// The private key as PEM.
    pub key: String,
}

/// Parameters for [`create_ca`].
#[derive(Debug, Clone)]
pub struct CaParams<'a> {
    /// The common name. The random serial number is appended, so that every CA has a unique name.
    pub common_name: &'a str,
    /// Validity period, in days.
    pub days: u32,
    /// The DNS name constraints of the CA. If empty, the CA can issue certificates for any name.
    pub permitted_domains: &'a [String],
}

/// The intended use of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertUsage {
    /// A certificate for a server, which both accepts and opens connections.
    Server,
    /// A certificate for a client, which opens connections to servers and may accept connections from other
    /// clients.
    Client,
}

/// Parameters for [`issue`].
#[derive(Debug, Clone)]
pub struct CertRequest<'a> {
    /// The intended use of the certificate.
    pub usage: CertUsage,
    /// DNS subject alternative names. The first is also the common name.
    pub names: &'a [String],
    /// IP subject alternative names.
    pub addresses: &'a [IpAddr],
    /// Validity period, in days.
    pub days: u32,
}

/// Creates a self-signed CA certificate and its private key.
///
/// # Errors
///
/// Returns an error if a permitted domain is invalid, or if key generation or signing fails.
pub fn create_ca(ca: &CaParams<'_>) -> Result<CertKeyPair, CertificateError> {
    let key = KeyPair::generate()?;
    let (serial, mut params) = base_params(ca.days);
    params.distinguished_name.push(
        DnType::CommonName,
        format!("{} {}", ca.common_name, serial.simple()),
    );
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::CrlSign,
        KeyUsagePurpose::DigitalSignature,
    ];
    if !ca.permitted_domains.is_empty() {
        let permitted = ca.permitted_domains.iter().cloned();
        params.name_constraints = Some(rcgen::NameConstraints {
            permitted_subtrees: permitted.map(rcgen::GeneralSubtree::DnsName).collect(),
            excluded_subtrees: Vec::new(),
        });
    }
    let signed = CertifiedIssuer::self_signed(params, key)?;
    Ok(CertKeyPair {
        certificate: signed.pem(),
        key: signed.key().serialize_pem(),
    })
}

/// Issues a certificate signed by `ca`.
///
/// # Errors
///
/// Returns an error if the CA's certificate or key cannot be parsed, or if a requested DNS name is invalid.
pub fn issue(ca: &CertKeyPair, request: &CertRequest<'_>) -> Result<CertKeyPair, CertificateError> {
    let ca_key = KeyPair::from_pem(&ca.key)?;
    let issuer = Issuer::from_ca_cert_pem(&ca.certificate, ca_key)?;
    let key = KeyPair::generate()?;
    let (_, mut params) = base_params(request.days);
    if let Some(name) = request.names.first() {
        params.distinguished_name.push(DnType::CommonName, name.as_str());
    }
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyEncipherment,
    ];
    params.extended_key_usages = match request.usage {
        CertUsage::Server => vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ],
        CertUsage::Client => vec![
            ExtendedKeyUsagePurpose::ClientAuth,
            ExtendedKeyUsagePurpose::ServerAuth,
        ],
    };
    params.use_authority_key_identifier_extension = true;
    for name in request.names {
        params
            .subject_alt_names
            .push(SanType::DnsName(name.as_str().try_into()?));
    }
    params
        .subject_alt_names
        .extend(request.addresses.iter().copied().map(SanType::IpAddress));
    let signed = params.signed_by(&key, &issuer)?;
    Ok(CertKeyPair {
        certificate: signed.pem(),
        key: key.serialize_pem(),
    })
}

/// Returns the expiry time of a DER certificate in Unix seconds, or `None` if it cannot be parsed.
pub fn expires_at(certificate: &[u8]) -> Option<i64> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    Some(certificate.validity().not_after.timestamp())
}

/// Returns a random serial number and the parameters common to all certificates. Validity starts one minute
/// in the past, to tolerate clock skew.
fn base_params(days: u32) -> (Uuid, CertificateParams) {
    let serial = Uuid::new_v4();
    let now = OffsetDateTime::now_utc();
    let mut params = CertificateParams::default();
    params.serial_number = Some(SerialNumber::from_slice(serial.as_bytes()));
    params.not_before = now - Duration::minutes(1);
    params.not_after = now + Duration::days(days.into());
    params.distinguished_name = rcgen::DistinguishedName::new();
    (serial, params)
}
