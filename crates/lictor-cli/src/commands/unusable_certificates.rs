//! Finds the configured certificates that an agent cannot use, for `doctor` and `validate -certificates`.

use std::path::Path;

use lictor_config::{KeyPairFiles, RuntimeConfig, read_pem};
use lictor_net::tls::{Trust, check_not_expired, key_pair};

/// A certificate that makes a start or a reload fail, or that other agents reject.
pub(super) struct UnusableCertificate<'a> {
    /// The configured file of the certificate, if there is one.
    pub(super) file: Option<&'a Path>,
    /// A sentence that names the file and the cause.
    pub(super) text: String,
}

/// Reads and checks the certificates for HTTPS and for connections between agents. A server's certificate must have
/// the servers' name only if `requires_server_name` is set.
pub(super) fn find(config: &RuntimeConfig, requires_server_name: bool) -> Vec<UnusableCertificate<'_>> {
    let https = config.tls.as_ref().filter(|_| !config.https.is_empty());
    let own = https.and_then(|tls| tls.identity.as_ref()).and_then(|files| {
        let reason = check_key_pair(files).err()?;
        Some(UnusableCertificate {
            file: Some(&files.cert_file),
            text: format!("The HTTPS certificate or key is unusable: {reason}."),
        })
    });
    let ca_file = https
        .filter(|tls| tls.verify_incoming)
        .and_then(|tls| tls.ca_file.as_deref());
    let ca = ca_file.and_then(|file| {
        let reason = check_cas(file).err()?;
        Some(UnusableCertificate {
            file: Some(file),
            text: format!("The CA certificates for HTTPS clients are unusable: {reason}."),
        })
    });
    [own, ca, check_peer_tls(config, requires_server_name)]
        .into_iter()
        .flatten()
        .collect()
}

fn read(file: &Path) -> Result<Vec<u8>, String> {
    read_pem(file).map_err(|error| format!("failed to read {}: {error}", file.display()))
}

fn check_key_pair(files: &KeyPairFiles) -> Result<(), String> {
    let (certificate, key) = (files.cert_file.display(), files.key_file.display());
    let pair = key_pair(&read(&files.cert_file)?, &read(&files.key_file)?)
        .map_err(|error| format!("{certificate} with {key}: {error}"))?;
    check_not_expired(&pair).map_err(|error| format!("{certificate}: {error}"))
}

fn check_cas(file: &Path) -> Result<(), String> {
    Trust::from_pem(&read(file)?)
        .map(drop)
        .map_err(|error| format!("{}: {error}", file.display()))
}

fn check_peer_tls(config: &RuntimeConfig, requires_server_name: bool) -> Option<UnusableCertificate<'_>> {
    let file = config.peer_tls.identity.as_ref().map(|files| &*files.cert_file);
    let text = match config.peer_tls.load() {
        Err(error) => format!("The agent will not start or reload: {error}."),
        Ok(loaded) => {
            let wrong_name = loaded.check_server_name().err().filter(|_| requires_server_name);
            let error = wrong_name.or_else(|| loaded.check_accepted_by_peers().err())?;
            format!("The certificate {} is unusable: {error}.", file?.display())
        }
    };
    Some(UnusableCertificate { file, text })
}
