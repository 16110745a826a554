//! Resolves the TLS settings of the HTTPS listener and of connections between agents.
//!
//! Each setting is taken from its own section if present, then from `tls.defaults`, then from the deprecated
//! top-level key.

use std::path::{Path, PathBuf};
use std::{fs, io};

use rustls::crypto::ring::ALL_CIPHER_SUITES;
use rustls::{CipherSuite, SupportedCipherSuite};

use crate::merged_config::MergedConfig;
use crate::resolve_settings::{Result, invalid};
use crate::runtime_config::{PeerTls, TlsFiles};

/// The certificate and key paths of one `tls` section.
struct TlsPaths {
    /// A CA file or a directory of CA files.
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
}

impl TlsPaths {
    fn from_section(section: &str, merged: &MergedConfig) -> Self {
        let first = |name| text(section, merged, name).map(PathBuf::from);
        Self {
            ca: first("ca_file").or_else(|| first("ca_path")),
            cert: first("cert_file"),
            key: first("key_file"),
        }
    }
}

/// Returns the TLS setting `name` from `tls.<section>`, from `tls.defaults`, or from the deprecated top-level
/// key, in that order.
fn text<'a>(section: &str, merged: &'a MergedConfig, name: &str) -> Option<&'a str> {
    let own = merged.text(&format!("tls.{section}.{name}"));
    own.or_else(|| merged.text(&format!("tls.defaults.{name}")))
        .or_else(|| merged.text(name))
}

/// Returns whether HTTPS clients must use TLS 1.3.
fn require_tls13(merged: &MergedConfig) -> Result<bool> {
    match text("https", merged, "tls_min_version").unwrap_or_default() {
        "" | "TLS_AUTO" | "TLSv1_0" | "TLSv1_1" | "TLSv1_2" | "tls10" | "tls11" | "tls12" => Ok(false),
        "TLSv1_3" | "tls13" => Ok(true),
        other => invalid(format!(
            "tls_min_version: invalid value {other:?}; expected \"TLSv1_2\" or \"TLSv1_3\""
        )),
    }
}

/// Returns the allowed cipher suites. As in Consul, TLS 1.3 suites are not configurable. Unsupported names
/// are ignored, because configurations often list old suites for old clients.
fn cipher_suites(merged: &MergedConfig) -> Result<Vec<CipherSuite>> {
    let named = text("https", merged, "tls_cipher_suites");
    let named: Option<Vec<&str>> = named.map(|names| names.split(',').map(str::trim).collect());
    let is_named = |suite: &SupportedCipherSuite| {
        let name = format!("{:?}", suite.suite());
        named.as_ref().is_none_or(|names| names.contains(&name.as_str()))
    };
    let is_tls13 = |suite: &SupportedCipherSuite| suite.tls13().is_some();
    let all = ALL_CIPHER_SUITES.iter();
    let allowed: Vec<_> = all.filter(|suite| is_tls13(suite) || is_named(suite)).collect();
    if allowed.iter().all(|suite| is_tls13(suite)) {
        return invalid(
            "tls_cipher_suites: none of the listed suites is supported; add one such as \
             TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384, or set tls_min_version = \"TLSv1_3\" to allow \
             only TLS 1.3",
        );
    }
    Ok(allowed.into_iter().map(SupportedCipherSuite::suite).collect())
}

/// Returns the value of the first boolean key in `names` that is set, or `false` if none is.
fn first_flag(merged: &MergedConfig, names: &[&str]) -> bool {
    names.iter().find_map(|name| merged.flag(name)).unwrap_or(false)
}

/// Returns the TLS settings of the HTTPS listener, or `None` if no certificate is configured.
pub(crate) fn https(merged: &MergedConfig) -> Result<Option<TlsFiles>> {
    let files = TlsPaths::from_section("https", merged);
    let verify_incoming = first_flag(
        merged,
        &[
            "tls.https.verify_incoming",
            "verify_incoming_https",
            "tls.defaults.verify_incoming",
            "verify_incoming",
        ],
    );
    // Fail if a file that `verify_incoming` needs is missing. Ignoring the setting instead would accept HTTPS
    // clients that the operator meant to reject.
    if verify_incoming && (files.ca.is_none() || files.cert.is_none() || files.key.is_none()) {
        return invalid(
            "verify_incoming requires ca_file, cert_file and key_file: a CA to verify client \
             certificates, and the listener's own certificate and key",
        );
    }
    // Validate the TLS version and cipher suites even without a certificate, so that a typo does not stay
    // hidden until a certificate is added.
    let (require_tls13, cipher_suites) = (require_tls13(merged)?, cipher_suites(merged)?);
    match (files.cert, files.key) {
        (Some(cert_file), Some(key_file)) => Ok(Some(TlsFiles {
            cert_file,
            key_file,
            ca_file: files.ca,
            verify_incoming,
            require_tls13,
            cipher_suites,
        })),
        // Like Consul, ignore a private key (`key_file`) that has no certificate.
        (None, _) => Ok(None),
        (Some(_), None) => invalid("cert_file is set without key_file"),
    }
}

/// Returns the TLS settings for connections between agents, if any verification setting is enabled.
///
/// Verification is all or nothing: both sides present a certificate, and a server's certificate must have a
/// server name. A client agent therefore needs its own certificate, whereas in Consul it can omit one or
/// obtain one from a server.
pub(crate) fn internal_rpc(merged: &MergedConfig, server: bool) -> Result<Option<PeerTls>> {
    let verify_keys = [
        // The top-level `verify_incoming` is not listed. It applies only to HTTPS, so it must not impose the
        // `server.DATACENTER.DOMAIN` certificate name that mutual TLS between agents requires.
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
    if !verify_keys.iter().any(|names| first_flag(merged, names)) {
        return Ok(None);
    }
    let files = TlsPaths::from_section("internal_rpc", merged);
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
    let domain = merged.text("domain").unwrap_or_default().trim_end_matches('.');
    Ok(Some(PeerTls {
        ca_file,
        cert_file,
        key_file,
        domain: domain.to_ascii_lowercase(),
    }))
}

/// Rejects a configuration that relies on the general `verify_incoming` to protect the server RPC port. That
/// works in Consul, but Lictor applies the setting only to HTTPS, so the port would be unauthenticated.
pub(crate) fn check_rpc_port_protected(merged: &MergedConfig) -> Result<()> {
    let names = [
        "tls.internal_rpc.verify_incoming",
        "verify_incoming_rpc",
        "tls.defaults.verify_incoming",
        "verify_incoming",
    ];
    if first_flag(merged, &names) && merged.text("encrypt").is_none() {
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

    fn merged(value: Value) -> MergedConfig {
        match value {
            Value::Object(map) => MergedConfig::new(map),
            other => panic!("expected a JSON object, got {other}"),
        }
    }

    #[test]
    fn any_verify_key_enables_internal_rpc_tls() {
        let files = json!({"ca_file": "ca.pem", "cert_file": "c.pem", "key_file": "k.pem"});
        for (key, value) in [
            ("verify_incoming_rpc", json!(true)),
            ("verify_outgoing", json!(true)),
            ("verify_server_hostname", json!(true)),
            ("tls", json!({"internal_rpc": {"verify_server_hostname": true}})),
            ("tls", json!({"defaults": {"verify_outgoing": true}})),
        ] {
            let mut keys = files.clone();
            keys[key] = value;

            let tls = internal_rpc(&merged(keys), true).expect("configuration should be valid");

            assert_eq!(tls.map(|tls| tls.domain).as_deref(), Some("consul"), "{key}");
        }
        let mut https_only = files.clone();
        https_only["verify_incoming"] = json!(true);
        for open in [files, https_only] {
            assert_eq!(
                internal_rpc(&merged(open), true).expect("configuration should be valid"),
                None
            );
        }
    }

    #[test]
    fn internal_rpc_and_https_can_use_different_files() {
        let raw = merged(json!({
            "domain": "example.", "key_file": "old.key",
            "tls": {
                "defaults": {"ca_file": "ca.pem", "cert_file": "c.pem", "verify_incoming": true},
                "internal_rpc": {"cert_file": "server.pem", "verify_incoming": true},
                "https": {"verify_incoming": false},
            },
        }));

        let tls = internal_rpc(&raw, true)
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
    fn internal_rpc_tls_requires_ca_cert_and_key() {
        let raw = merged(json!({"verify_outgoing": true, "ca_file": "ca.pem"}));

        let error = internal_rpc(&raw, true).expect_err("missing TLS files should be an error");

        assert!(
            error
                .to_string()
                .contains("requires ca_file, cert_file and key_file"),
            "{error}"
        );
    }

    #[test]
    fn client_agent_requires_own_certificate() {
        let raw = merged(json!({
            "tls": {
                "defaults": {"ca_file": "ca.pem", "verify_incoming": true, "verify_outgoing": true},
                "internal_rpc": {"verify_server_hostname": true},
            },
        }));

        let error = internal_rpc(&raw, false)
            .expect_err("missing TLS files should be an error")
            .to_string();

        assert!(error.contains("on a client agent too"), "{error}");
        assert!(!error.contains('\n'), "{error}");
    }

    #[test]
    fn verify_incoming_requires_ca_cert_and_key() {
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
    fn tls_version_and_cipher_suites_come_from_most_specific_key() {
        let read = |mut keys: Value| {
            keys["cert_file"] = json!("c.pem");
            keys["key_file"] = json!("k.pem");
            let read = https(&merged(keys)).map_err(|error| error.to_string())?;
            let tls = read.expect("HTTPS should be configured");
            Ok::<_, String>((tls.require_tls13, tls.cipher_suites.len()))
        };
        let all = ALL_CIPHER_SUITES.len();

        for (keys, expected) in [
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
            assert_eq!(read(keys.clone()), Ok(expected), "{keys}");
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
    fn key_without_certificate_is_ignored() {
        let raw = merged(json!({"key_file": "k.pem"}));

        assert_eq!(https(&raw).expect("configuration should be valid"), None);
    }
}
