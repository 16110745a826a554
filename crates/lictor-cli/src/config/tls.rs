//! Resolves the TLS settings of the HTTPS listener and of connections between agents.
//!
//! Each setting is taken from its own section if present, then from `tls.defaults`, then from the deprecated
//! top-level key.

use std::path::{Path, PathBuf};
use std::{fs, io};

use rustls::crypto::ring::ALL_CIPHER_SUITES;
use rustls::{CipherSuite, SupportedCipherSuite};

use super::given::Given;
use super::resolve::{Result, invalid};
use super::runtime::{PeerTls, TlsFiles};

/// The certificate and key paths of one `tls` section.
struct Files {
    /// A CA file or a directory of CA files.
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
}

impl Files {
    fn of(section: &str, given: &Given) -> Self {
        let first = |name| text(section, given, name).map(PathBuf::from);
        Self {
            ca: first("ca_file").or_else(|| first("ca_path")),
            cert: first("cert_file"),
            key: first("key_file"),
        }
    }
}

/// Returns a setting from the section, from `tls.defaults`, or from the deprecated top-level key, in that
/// order.
fn text<'a>(section: &str, given: &'a Given, name: &str) -> Option<&'a str> {
    let own = given.text(&format!("tls.{section}.{name}"));
    own.or_else(|| given.text(&format!("tls.defaults.{name}")))
        .or_else(|| given.text(name))
}

/// Returns whether HTTPS clients must use TLS 1.3.
fn needs_tls13(given: &Given) -> Result<bool> {
    match text("https", given, "tls_min_version").unwrap_or_default() {
        "" | "TLS_AUTO" | "TLSv1_0" | "TLSv1_1" | "TLSv1_2" | "tls10" | "tls11" | "tls12" => Ok(false),
        "TLSv1_3" | "tls13" => Ok(true),
        other => invalid(format!(
            "tls_min_version: invalid value {other:?}; expected \"TLSv1_2\" or \"TLSv1_3\""
        )),
    }
}

/// Returns the allowed cipher suites. As in Consul, TLS 1.3 suites are not configurable. Unsupported names
/// are ignored, because configurations often list old suites for old clients.
fn cipher_suites(given: &Given) -> Result<Vec<CipherSuite>> {
    let named = text("https", given, "tls_cipher_suites");
    let named: Option<Vec<&str>> = named.map(|names| names.split(',').map(str::trim).collect());
    let is_named = |suite: &SupportedCipherSuite| {
        let name = format!("{:?}", suite.suite());
        named.as_ref().is_none_or(|names| names.contains(&name.as_str()))
    };
    let is_new = |suite: &SupportedCipherSuite| suite.tls13().is_some();
    let all = ALL_CIPHER_SUITES.iter();
    let allowed: Vec<_> = all.filter(|suite| is_new(suite) || is_named(suite)).collect();
    if allowed.iter().all(|suite| is_new(suite)) {
        return invalid(
            "tls_cipher_suites: none of the listed suites is supported; add one such as \
             TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384, or set tls_min_version = \"TLSv1_3\" to allow \
             only TLS 1.3",
        );
    }
    Ok(allowed.into_iter().map(SupportedCipherSuite::suite).collect())
}

/// Returns the value of the first boolean key in `names` that is set, or `false` if none is.
fn first(given: &Given, names: &[&str]) -> bool {
    names.iter().find_map(|name| given.flag(name)).unwrap_or(false)
}

/// Returns the TLS settings of the HTTPS listener, or `None` if no certificate is configured.
pub(super) fn https(given: &Given) -> Result<Option<TlsFiles>> {
    let files = Files::of("https", given);
    let verify_incoming = first(
        given,
        &[
            "tls.https.verify_incoming",
            "verify_incoming_https",
            "tls.defaults.verify_incoming",
            "verify_incoming",
        ],
    );
    // Ignoring `verify_incoming` here would accept clients that the operator meant to reject.
    if verify_incoming && (files.ca.is_none() || files.cert.is_none() || files.key.is_none()) {
        return invalid(
            "verify_incoming requires ca_file, cert_file and key_file: a CA to verify client \
             certificates, and the listener's own certificate and key",
        );
    }
    // Validate these even without a certificate, so that a typo does not stay hidden until one is added.
    let (needs_tls13, cipher_suites) = (needs_tls13(given)?, cipher_suites(given)?);
    match (files.cert, files.key) {
        (Some(cert_file), Some(key_file)) => Ok(Some(TlsFiles {
            cert_file,
            key_file,
            ca_file: files.ca,
            verify_incoming,
            needs_tls13,
            cipher_suites,
        })),
        // Like Consul, ignore a key without a certificate.
        (None, _) => Ok(None),
        (Some(_), None) => invalid("cert_file is set without key_file"),
    }
}

/// Returns the TLS settings for connections between agents, if any verification setting is enabled.
///
/// Verification is all or nothing: both sides present a certificate, and a server's certificate must have a
/// server name. A client agent therefore needs its own certificate, whereas in Consul it can omit one or
/// obtain one from a server.
pub(super) fn between_servers(given: &Given, server: bool) -> Result<Option<PeerTls>> {
    let is_asked_for = [
        // The general `verify_incoming` applies only to HTTPS clients, whose certificates need no server
        // name.
        &["tls.internal_rpc.verify_incoming", "verify_incoming_rpc"][..],
        &[
            "tls.internal_rpc.verify_outgoing",
            "tls.defaults.verify_outgoing",
            "verify_outgoing",
        ],
        &[
            "tls.internal_rpc.verify_server_hostname",
            "tls.defaults.verify_server_hostname",
            "verify_server_hostname",
        ],
        &["auto_encrypt.tls"],
    ];
    if !is_asked_for.iter().any(|names| first(given, names)) {
        return Ok(None);
    }
    let files = Files::of("internal_rpc", given);
    let (Some(ca_file), Some(cert_file), Some(key_file)) = (files.ca, files.cert, files.key) else {
        if !server {
            return invalid(
                "verifying servers (verify_outgoing, verify_server_hostname) requires ca_file, \
                 cert_file and key_file on a client agent too: servers require a client certificate \
                 and do not issue one (auto_encrypt); create one with \"lictor tls cert create \
                 -client\"",
            );
        }
        return invalid(
            "verifying other servers (verify_incoming_rpc, verify_outgoing, verify_server_hostname) \
             requires ca_file, cert_file and key_file",
        );
    };
    let domain = given.text("domain").unwrap_or_default().trim_end_matches('.');
    Ok(Some(PeerTls {
        ca_file,
        cert_file,
        key_file,
        domain: domain.to_owned(),
    }))
}

/// Rejects a configuration that would protect the server RPC port in Consul but leaves it unauthenticated in
/// Lictor.
pub(super) fn check_open_port(given: &Given) -> Result<()> {
    let names = [
        "tls.internal_rpc.verify_incoming",
        "verify_incoming_rpc",
        "tls.defaults.verify_incoming",
        "verify_incoming",
    ];
    if first(given, &names) && given.text("encrypt").is_none() {
        return invalid(
            "verify_incoming does not protect the server RPC port: set \
             tls.internal_rpc.verify_incoming to true or configure an encryption key (encrypt); to \
             leave the port open, set tls.internal_rpc.verify_incoming to false",
        );
    }
    Ok(())
}

/// Reads a PEM file, or concatenates all files in a directory.
///
/// # Errors
///
/// Returns the I/O error if the directory or a file cannot be read.
pub fn read_pem(path: &Path) -> io::Result<Vec<u8>> {
    if !path.is_dir() {
        return fs::read(path);
    }
    let mut all = Vec::new();
    for entry in fs::read_dir(path)? {
        let path = entry?.path();
        if path.is_file() {
            all.extend(fs::read(path)?);
            all.push(b'\n');
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn merged(value: Value) -> Given {
        match value {
            Value::Object(map) => Given::new(map),
            other => panic!("expected a JSON object, got {other}"),
        }
    }

    #[test]
    fn servers_verify_each_other_when_any_verification_is_asked_for() {
        let files = json!({"ca_file": "ca.pem", "cert_file": "c.pem", "key_file": "k.pem"});
        for (key, value) in [
            ("verify_incoming_rpc", json!(true)),
            ("verify_outgoing", json!(true)),
            ("verify_server_hostname", json!(true)),
            ("tls", json!({"internal_rpc": {"verify_server_hostname": true}})),
            ("tls", json!({"defaults": {"verify_outgoing": true}})),
        ] {
            let mut given = files.clone();
            given[key] = value;

            let tls = between_servers(&merged(given), true).expect("configuration should be valid");

            assert_eq!(tls.map(|tls| tls.domain).as_deref(), Some("lictor"), "{key}");
        }
        let mut clients_alone = files.clone();
        clients_alone["verify_incoming"] = json!(true);
        for open in [files, clients_alone] {
            assert_eq!(
                between_servers(&merged(open), true).expect("configuration should be valid"),
                None
            );
        }
    }

    #[test]
    fn the_files_between_servers_may_be_others_than_those_of_https() {
        let raw = merged(json!({
            "domain": "example.", "key_file": "old.key",
            "tls": {
                "defaults": {"ca_file": "ca.pem", "cert_file": "c.pem", "verify_incoming": true},
                "internal_rpc": {"cert_file": "server.pem", "verify_incoming": true},
                "https": {"verify_incoming": false},
            },
        }));

        let tls = between_servers(&raw, true)
            .expect("configuration should be valid")
            .expect("mutual TLS should be enabled");

        assert_eq!(tls.ca_file, PathBuf::from("ca.pem"));
        assert_eq!(tls.cert_file, PathBuf::from("server.pem"));
        assert_eq!(tls.key_file, PathBuf::from("old.key"));
        assert_eq!(tls.domain, "example");
        let https = https(&raw)
            .expect("configuration should be valid")
            .expect("HTTPS should be configured");
        assert_eq!(
            (https.cert_file, https.verify_incoming),
            (PathBuf::from("c.pem"), false)
        );
    }

    #[test]
    fn verification_between_servers_needs_all_files() {
        let raw = merged(json!({"verify_outgoing": true, "ca_file": "ca.pem"}));

        let error = between_servers(&raw, true).expect_err("missing TLS files should be an error");

        assert!(
            error
                .to_string()
                .contains("requires ca_file, cert_file and key_file"),
            "{error}"
        );
    }

    #[test]
    fn a_client_agent_is_told_to_bring_a_certificate_of_its_own() {
        let raw = merged(json!({
            "tls": {
                "defaults": {"ca_file": "ca.pem", "verify_incoming": true, "verify_outgoing": true},
                "internal_rpc": {"verify_server_hostname": true},
            },
        }));

        let error = between_servers(&raw, false)
            .expect_err("missing TLS files should be an error")
            .to_string();

        assert!(error.contains("on a client agent too"), "{error}");
        assert!(!error.contains('\n'), "{error}");
    }

    #[test]
    fn clients_cannot_be_verified_without_certificates() {
        for keys in [
            json!({"verify_incoming": true}),
            json!({"verify_incoming_https": true, "ca_file": "ca.pem"}),
            json!({"verify_incoming": true, "cert_file": "c.pem", "key_file": "k.pem"}),
            json!({"tls": {"defaults": {"verify_incoming": true}, "https": {"key_file": "k.pem", "ca_file": "a"}}}),
        ] {
            let error = https(&merged(keys))
                .expect_err("missing TLS files should be an error")
                .to_string();

            assert!(
                error.starts_with("verify_incoming requires ca_file, cert_file"),
                "{error}"
            );
        }
    }

    #[test]
    fn what_tls_clients_must_speak_is_read_from_the_nearest_place() {
        let read = |mut keys: Value| {
            keys["cert_file"] = json!("c.pem");
            keys["key_file"] = json!("k.pem");
            let read = https(&merged(keys)).map_err(|error| error.to_string())?;
            let tls = read.expect("HTTPS should be configured");
            Ok::<_, String>((tls.needs_tls13, tls.cipher_suites.len()))
        };
        let all = ALL_CIPHER_SUITES.len();

        for (keys, wanted) in [
            (json!({}), (false, all)),
            (json!({"tls_min_version": "tls13"}), (true, all)),
            (
                json!({"tls": {"defaults": {"tls_min_version": "TLSv1_3"}}}),
                (true, all),
            ),
            (
                json!({"tls_min_version": "tls13", "tls": {"https": {"tls_min_version": "TLSv1_1"}}}),
                (false, all),
            ),
            (
                json!({"tls_cipher_suites": "TLS_RSA_WITH_AES_128_CBC_SHA, TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"}),
                (false, 4),
            ),
        ] {
            assert_eq!(read(keys.clone()), Ok(wanted), "{keys}");
        }
        for keys in [
            json!({"tls_min_version": "TLS1.3"}),
            json!({"tls_cipher_suites": "TLS_RSA_WITH_AES_128_CBC_SHA"}),
        ] {
            assert!(
                read(keys.clone()).is_err_and(|error| error.starts_with("tls_")),
                "{keys}"
            );
        }
    }

    #[test]
    fn a_key_without_a_certificate_is_overlooked() {
        let raw = merged(json!({"key_file": "k.pem"}));

        assert_eq!(https(&raw).expect("configuration should be valid"), None);
    }
}
