//! Creates a certificate authority (CA) and issues certificates from it, in PEM format.

use std::net::IpAddr;

use lictor_proto::Sha256;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PublicKeyData, SanType, SerialNumber, SubjectPublicKeyInfo,
};
use rustls::SignatureScheme;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use time::{Duration, OffsetDateTime};
use uuid::Uuid;
use x509_parser::prelude::{GeneralName, ParsedExtension};

/// The part of a SPIFFE ID that marks the certificates from `auto_encrypt`, as in Consul.
const AGENT_ID_PATH: &str = "/agent/client/";
/// The bytes of a node name that are escaped in a SPIFFE ID, so that different names have different IDs.
const NODE_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// An error from creating a CA or issuing a certificate.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct CertificateError(#[from] rcgen::Error);

/// A certificate and its private key.
#[derive(Debug, Clone, PartialEq, Eq)]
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

/// Parameters for [`issue_to_agent`].
#[derive(Debug, Clone)]
pub struct AgentCertRequest<'a> {
    /// The client agent's node name.
    pub node: &'a str,
    /// The client agent's datacenter.
    pub datacenter: &'a str,
    /// The key to certify, as a DER `SubjectPublicKeyInfo`.
    pub public_key: &'a [u8],
    /// DNS names and IP addresses, which become subject alternative names.
    pub names: &'a [String],
    /// Validity period.
    pub ttl: std::time::Duration,
}

/// The properties of a CA certificate that the API reports.
#[derive(Debug, Clone)]
pub struct CaSummary {
    /// The SHA-256 hash of the certificate.
    pub fingerprint: Vec<u8>,
    /// The last 63 bits of the serial number.
    pub serial: u64,
    /// The subject key identifier, or empty.
    pub key_id: Vec<u8>,
    /// The SPIFFE trust domain of the certificates that the CA issues to client agents.
    pub trust_domain: String,
    /// Start of the validity period.
    pub not_before: OffsetDateTime,
    /// End of the validity period.
    pub not_after: OffsetDateTime,
}

impl CaSummary {
    /// Describes the first certificate in `pem`. Returns `None` if there is no valid one.
    pub fn parse(pem: &str) -> Option<Self> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        let (certificate, fingerprint) = (lictor_net::tls::parse(&der).ok()?, Sha256::digest(&der).to_vec());
        let key_id =
            certificate
                .extensions()
                .iter()
                .find_map(|extension| match extension.parsed_extension() {
                    ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
                    _ => None,
                });
        let serial = certificate
            .raw_serial()
            .iter()
            .fold(0, |serial, byte| serial << 8 | u64::from(*byte));
        Some(Self {
            serial: serial & (u64::MAX >> 1),
            key_id: key_id.unwrap_or_default(),
            trust_domain: format!("{}.consul", Uuid::from_slice(&fingerprint[..16]).ok()?),
            not_before: certificate.validity().not_before.to_datetime(),
            not_after: certificate.validity().not_after.to_datetime(),
            fingerprint,
        })
    }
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
    let key = KeyPair::generate()?;
    let (_, mut params) = base_params(request.days);
    if let Some(name) = request.names.first() {
        params.distinguished_name.push(DnType::CommonName, name.as_str());
    }
    for name in request.names {
        params
            .subject_alt_names
            .push(SanType::DnsName(name.as_str().try_into()?));
    }
    params
        .subject_alt_names
        .extend(request.addresses.iter().copied().map(SanType::IpAddress));
    Ok(CertKeyPair {
        certificate: sign(ca, params, request.usage, &key)?,
        key: key.serialize_pem(),
    })
}

/// Generates a key for [`issue_to_agent`]. Returns the private key as PEM, and the DER `SubjectPublicKeyInfo`.
///
/// # Errors
///
/// Returns an error if the operating system supplies no random numbers.
pub fn generate_key() -> Result<(String, Vec<u8>), CertificateError> {
    let key = KeyPair::generate()?;
    Ok((key.serialize_pem(), key.subject_public_key_info()))
}

/// Issues a certificate for `auto_encrypt`, as PEM. Whatever its names, agents never accept it from a server.
///
/// # Errors
///
/// Returns an error if the CA, the public key or a name is invalid.
pub fn issue_to_agent(ca: &CertKeyPair, request: &AgentCertRequest<'_>) -> Result<String, CertificateError> {
    let summary = CaSummary::parse(&ca.certificate).ok_or(rcgen::Error::CouldNotParseCertificate)?;
    let node = request
        .node
        .replace(|c: char| !c.is_ascii_alphanumeric() && c != '.' && c != '_', "-");
    let (_, mut params) = base_params(0);
    params.not_after = params
        .not_after
        .saturating_add(request.ttl.try_into().unwrap_or_default());
    params.distinguished_name.push(DnType::CommonName, node.as_str());
    params.subject_alt_names = CertificateParams::new(request.names)?.subject_alt_names;
    let id = format!(
        "spiffe://{}{AGENT_ID_PATH}dc/{}/id/{}",
        summary.trust_domain,
        request.datacenter,
        utf8_percent_encode(request.node, NODE_ESCAPES)
    );
    params.subject_alt_names.push(SanType::URI(id.try_into()?));
    sign(
        ca,
        params,
        CertUsage::Client,
        &SubjectPublicKeyInfo::from_der(request.public_key)?,
    )
}

/// Returns the node name in a DER certificate from [`issue_to_agent`], or `None` for any other certificate. One that
/// cannot be parsed gets the empty name, which no node has.
pub(crate) fn agent_node(certificate: &[u8]) -> Option<String> {
    let certificate = lictor_net::tls::parse(certificate).ok();
    let Some(Ok(names)) = certificate
        .as_ref()
        .map(|parsed| parsed.subject_alternative_name())
    else {
        return Some(String::new());
    };
    let id = names?.value.general_names.iter().find_map(|name| match name {
        GeneralName::URI(id) if id.starts_with("spiffe://") && id.contains(AGENT_ID_PATH) => Some(*id),
        _ => None,
    })?;
    let (_, node) = id.rsplit_once("/id/").unwrap_or_default();
    Some(percent_decode_str(node).decode_utf8_lossy().into_owned())
}

/// Returns the DNS names of a DER certificate, in lower case.
pub(crate) fn dns_names(certificate: &[u8]) -> Vec<String> {
    let Ok(certificate) = lictor_net::tls::parse(certificate) else {
        return Vec::new();
    };
    let names = certificate.subject_alternative_name().ok().flatten();
    let names = names.iter().flat_map(|names| &names.value.general_names);
    let dns_name = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        _ => None,
    };
    names.filter_map(dns_name).collect()
}

/// Adds the key usages of a leaf certificate to `params`, and returns the signed certificate as PEM.
fn sign(
    ca: &CertKeyPair,
    mut params: CertificateParams,
    usage: CertUsage,
    key: &impl PublicKeyData,
) -> Result<String, CertificateError> {
    let issuer = Issuer::from_ca_cert_pem(
        &ca.certificate,
        CaKey::load(ca).ok_or(rcgen::Error::CouldNotParseKeyPair)?,
    )?;
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyEncipherment,
    ];
    params.extended_key_usages = match usage {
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
    Ok(params.signed_by(key, &issuer)?.pem())
}

/// The private key of a CA. rcgen itself reads only PKCS #8, but `consul tls` writes SEC 1, and cfssl PKCS #1.
struct CaKey {
    signer: Box<dyn rustls::sign::Signer>,
    algorithm: &'static rcgen::SignatureAlgorithm,
    public_key: Vec<u8>,
}

impl CaKey {
    /// Returns `None` if the key is unsupported, or does not match the certificate.
    fn load(ca: &CertKeyPair) -> Option<Self> {
        let pair = lictor_net::tls::key_pair(ca.certificate.as_bytes(), ca.key.as_bytes()).ok()?;
        let (signer, algorithm) = [
            (
                SignatureScheme::ECDSA_NISTP256_SHA256,
                &rcgen::PKCS_ECDSA_P256_SHA256,
            ),
            (
                SignatureScheme::ECDSA_NISTP384_SHA384,
                &rcgen::PKCS_ECDSA_P384_SHA384,
            ),
            (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
            (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
        ]
        .into_iter()
        .find_map(|(scheme, algorithm)| Some((pair.key.choose_scheme(&[scheme])?, algorithm)))?;
        let certificate = lictor_net::tls::parse(pair.cert.first()?).ok()?;
        Some(Self {
            signer,
            algorithm,
            public_key: certificate.public_key().subject_public_key.data.to_vec(),
        })
    }
}

impl PublicKeyData for CaKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public_key
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        self.algorithm
    }
}

impl rcgen::SigningKey for CaKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.signer
            .sign(message)
            .map_err(|_| rcgen::Error::RingUnspecified)
    }
}

/// Returns the expiry time of a DER certificate in Unix seconds, or `None` if it cannot be parsed.
pub fn expires_at(certificate: &[u8]) -> Option<i64> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    Some(certificate.validity().not_after.timestamp())
}

/// Returns a random serial number and the parameters common to all certificates. Validity starts an hour
/// in the past, so that a host whose clock is minutes behind accepts the certificate.
fn base_params(days: u32) -> (Uuid, CertificateParams) {
    let serial = Uuid::new_v4();
    let now = OffsetDateTime::now_utc();
    let mut params = CertificateParams::default();
    params.serial_number = Some(SerialNumber::from_slice(serial.as_bytes()));
    params.not_before = now - Duration::hours(1);
    params.not_after = now + Duration::days(days.into());
    params.distinguished_name = rcgen::DistinguishedName::new();
    (serial, params)
}
