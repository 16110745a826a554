//! Describes this agent's security settings to the servers, so that `lictor doctor` can check every member.

use std::collections::BTreeMap;
use std::sync::Arc;

use lictor_agent::{Agent, TokenKind};
use lictor_config::{ListenAddr, RuntimeConfig, read_pem};
use lictor_node::Node;
use lictor_peer::{Certificates, Peers, Weakness};
use lictor_proto::v1::MemberSettings;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

/// Publishes the settings. `running` is the configuration at startup, and `loaded` the latest one, from which
/// the certificates come.
pub(super) fn publish(node: &Node, agent: &Agent, running: &RuntimeConfig, loaded: &RuntimeConfig) {
    let plaintext_address = running.http.iter().find_map(|listen| match listen {
        ListenAddr::Tcp(address) if !address.ip().is_loopback() => Some(address.to_string()),
        _ => None,
    });
    let weakness = node.peers().and_then(Peers::weakness);
    let settings = MemberSettings {
        version: lictor_cli::VERSION.to_owned(),
        acl_enabled: running.acl.is_some(),
        acl_default_allow: running.acl.as_ref().is_none_or(|acl| acl.default_allow),
        default_token: String::new(),
        script_checks: running.enable_script_checks,
        plaintext_address: plaintext_address.unwrap_or_default(),
        peer_weakness: weakness.map(Weakness::as_str).unwrap_or_default().to_owned(),
        ..MemberSettings::default()
    };
    let (tokens, certificates) = (Arc::clone(agent.tokens()), node.certificates().cloned());
    let https_expiry = https_expiries(loaded).into_values().min();
    node.set_member_settings(move || {
        let expiries = certificates.iter().flat_map(Certificates::expiries);
        // The certificate from `auto_encrypt` is short-lived, and the agent renews it itself.
        let expiries = expiries
            .filter(|(kind, _)| *kind != "auto_encrypt")
            .map(|(_, at)| at);
        MemberSettings {
            default_token: tokens.get(TokenKind::Default),
            certificates_expire_at: expiries.chain(https_expiry).min(),
            ..settings.clone()
        }
    });
}

/// Returns the earliest expiry in the certificate file and the CA file of HTTPS, in seconds since the Unix epoch.
pub(super) fn https_expiries(config: &RuntimeConfig) -> BTreeMap<&'static str, i64> {
    let https = config.tls.as_ref().filter(|_| !config.https.is_empty());
    let files = [
        (
            "https",
            https.and_then(|tls| Some(&tls.identity.as_ref()?.cert_file)),
        ),
        ("https_ca", https.and_then(|tls| tls.ca_file.as_ref())),
    ];
    // The caller has just loaded these files, and has reported any error.
    let expiries = files.into_iter().filter_map(|(name, file)| {
        let pem = read_pem(file?).ok()?;
        let certificates = CertificateDer::pem_slice_iter(&pem).flatten();
        let expiries = certificates.filter_map(|certificate| lictor_peer::certs::expires_at(&certificate));
        Some((name, expiries.min()?))
    });
    expiries.collect()
}
