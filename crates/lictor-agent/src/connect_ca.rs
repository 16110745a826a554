//! The server's Connect certificate authority (CA), generated at first startup.
//!
//! `<data-dir>/agent/ca.json` stores the root certificate, its private key and the metadata that the API
//! reports. Only the file's owner can read it.

use std::fs;
use std::io;
use std::path::Path;

use lictor_node::NodeReader;
use lictor_peer::certs::CaSummary;
use lictor_proto::Sha256;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, KeyUsagePurpose, SanType, SerialNumber,
};
use serde::{Deserialize, Serialize};
use time::{Duration, OffsetDateTime, format_description::well_known::Rfc3339};
use uuid::Uuid;

/// Validity period of the root certificate.
const ROOT_VALIDITY: Duration = Duration::days(3650);

/// A self-signed root CA. Times are RFC 3339; IDs are colon-separated hexadecimal.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CertificateAuthority {
    /// Fingerprint of the root certificate.
    pub id: String,
    /// Serial number of the root certificate.
    pub serial: u64,
    /// Key identifier of the signing key.
    pub signing_key_id: String,
    /// SPIFFE trust domain of the CA.
    pub trust_domain: String,
    /// Start of the validity period.
    pub not_before: String,
    /// End of the validity period.
    pub not_after: String,
    /// PEM-encoded root certificate.
    pub certificate: String,
    /// PEM-encoded private key.
    key: String,
}

impl CertificateAuthority {
    /// Loads the CA from the data directory, or generates and persists a new one. Without a data directory,
    /// the CA exists only in memory.
    pub fn open(data_dir: Option<&Path>) -> io::Result<Self> {
        let Some(data_dir) = data_dir else {
            return Self::generate();
        };
        let path = data_dir.join("agent").join("ca.json");
        match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| {
                let text = format!(
                    "CA file {} is corrupt ({error}); move it away to generate a new CA",
                    path.display()
                );
                io::Error::new(io::ErrorKind::InvalidData, text)
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let generated = Self::generate()?;
                fs::create_dir_all(data_dir.join("agent"))?;
                lictor_fs::write_atomic(&path, &serde_json::to_vec_pretty(&generated)?)?;
                Ok(generated)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns this CA, unless `node` issues certificates through `auto_encrypt`. In that case, describes the CA that
    /// the servers share, without its key, or returns `None` while they have none.
    pub fn or_shared(&self, node: &NodeReader) -> Option<Self> {
        if !node.uses_auto_encrypt() {
            return Some(self.clone());
        }
        let certificate = node.agent_ca()?;
        let summary = CaSummary::parse(&certificate)?;
        Some(Self {
            id: colon_hex(&summary.fingerprint[..20]),
            serial: summary.serial,
            signing_key_id: colon_hex(&summary.key_id),
            trust_domain: summary.trust_domain,
            not_before: summary.not_before.format(&Rfc3339).ok()?,
            not_after: summary.not_after.format(&Rfc3339).ok()?,
            certificate,
            key: String::new(),
        })
    }

    fn generate() -> io::Result<Self> {
        let cluster = Uuid::new_v4();
        let trust_domain = format!("{cluster}.consul");
        let now = OffsetDateTime::now_utc().truncate_to_second();
        // Clear the top bit so that the serial number is positive and fits in 8 bytes as a signed integer.
        let serial = Uuid::new_v4().as_u64_pair().0 >> 1;
        let key = KeyPair::generate().map_err(io::Error::other)?;
        let mut params = CertificateParams::default();
        params
            .distinguished_name
            .push(DnType::CommonName, format!("Lictor CA {}", cluster.simple()));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![
            KeyUsagePurpose::KeyCertSign,
            KeyUsagePurpose::CrlSign,
            KeyUsagePurpose::DigitalSignature,
        ];
        params.serial_number = Some(SerialNumber::from(serial));
        params.not_before = now - Duration::hours(1);
        params.not_after = now + ROOT_VALIDITY;
        let identity = format!("spiffe://{trust_domain}")
            .try_into()
            .map_err(io::Error::other)?;
        params.subject_alt_names = vec![SanType::URI(identity)];
        let key_id = params.key_identifier(&key);
        let (not_before, not_after) = (params.not_before, params.not_after);
        let certificate = params.self_signed(&key).map_err(io::Error::other)?;
        Ok(Self {
            id: colon_hex(&Sha256::digest(certificate.der())[..20]),
            serial,
            signing_key_id: colon_hex(&key_id),
            trust_domain,
            not_before: not_before.format(&Rfc3339).map_err(io::Error::other)?,
            not_after: not_after.format(&Rfc3339).map_err(io::Error::other)?,
            certificate: certificate.pem(),
            key: key.serialize_pem(),
        })
    }
}

fn colon_hex(bytes: &[u8]) -> String {
    bytes
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect::<Vec<_>>()
        .join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ca_is_generated_once_and_readable_only_by_owner() {
        use std::os::unix::fs::PermissionsExt as _;

        let dir = tempfile::tempdir().unwrap();

        let first = CertificateAuthority::open(Some(dir.path())).unwrap();
        let again = CertificateAuthority::open(Some(dir.path())).unwrap();

        assert_eq!(first.id, again.id);
        assert!(KeyPair::from_pem(&again.key).is_ok());
        assert!(first.certificate.starts_with("-----BEGIN CERTIFICATE-----"));
        let mode = fs::metadata(dir.path().join("agent/ca.json"))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o077, 0);
    }

    #[test]
    fn corrupt_ca_file_is_reported_and_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("agent")).unwrap();
        fs::write(dir.path().join("agent/ca.json"), "{").unwrap();

        let error = CertificateAuthority::open(Some(dir.path())).unwrap_err();

        assert!(error.to_string().contains("is corrupt"), "{error}");
        assert_eq!(fs::read(dir.path().join("agent/ca.json")).unwrap(), b"{");
    }
}
