//! Finds the configured certificates that an agent cannot use, for `doctor` and `validate -certificates`.

use std::path::Path;

use lictor_config::{KeyPairFiles, RuntimeConfig, read_pem};
use lictor_peer::tls::{check_not_expired, key_pair};

/// A certificate that makes a start or a reload fail, or that other agents reject.
pub(super) struct UnusableCertificate<'a> {
    /// The `cert_file`, if one is configured.
    pub(super) file: Option<&'a Path>,
    /// A sentence that names the file and the cause.
    pub(super) text: String,
}

/// Reads and checks the certificates for HTTPS and for connections between agents.
pub(super) fn find(config: &RuntimeConfig) -> Vec<UnusableCertificate<'_>> {
    let https = config.tls.as_ref().filter(|_| !config.https.is_empty());
    let https = https.and_then(|tls| tls.identity.as_ref()).and_then(|files| {
        let reason = check_https(files).err()?;
        Some(UnusableCertificate {
            file: Some(&files.cert_file),
            text: format!("The HTTPS certificate or key is unusable: {reason}."),
        })
    });
    https.into_iter().chain(check_peer_tls(config)).collect()
}

fn check_https(files: &KeyPairFiles) -> Result<(), String> {
    let read =
        |file: &Path| read_pem(file).map_err(|error| format!("failed to read {}: {error}", file.display()));
    let (certificate, key) = (files.cert_file.display(), files.key_file.display());
    let pair = key_pair(&read(&files.cert_file)?, &read(&files.key_file)?)
        .map_err(|error| format!("{certificate} with {key}: {error}"))?;
    check_not_expired(&pair).map_err(|error| format!("{certificate}: {error}"))
}

fn check_peer_tls(config: &RuntimeConfig) -> Option<UnusableCertificate<'_>> {
    let file = config.peer_tls.identity.as_ref().map(|files| &*files.cert_file);
    let text = match config.peer_tls.load() {
        Err(error) => format!("The agent will not start or reload: {error}."),
        Ok(loaded) => {
            let checked = (loaded.check_server_name()).and_then(|()| loaded.check_accepted_by_peers());
            let (name, error) = (file?.display(), checked.err()?);
            format!("The certificate {name} is unusable: {error}.")
        }
    };
    Some(UnusableCertificate { file, text })
}
