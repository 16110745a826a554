//! Resolves the TLS settings of the HTTPS listener and of connections between agents.
//!
//! Each setting is taken from its own section if present, then from `tls.defaults`, then from the deprecated
//! top-level key.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use lictor_peer::{Certificates, KeyPolicy, SecurityError, TlsPolicy};
use rustls::crypto::ring::ALL_CIPHER_SUITES;
use rustls::{CipherSuite, NamedGroup, SupportedCipherSuite};

use crate::merged_config::MergedConfig;
use crate::resolve_settings::{Result, invalid};
use crate::runtime_config::{KeyPairFiles, PeerAuthKeys, PeerTls, RuntimeConfig, TlsFiles};

/// The range of `auto_encrypt.cert_ttl`.
const CERT_TTL_RANGE: (Duration, Duration) =
    (Duration::from_secs(2), Duration::from_secs(365 * 24 * 60 * 60));

/// The reason why the certificates for connections between agents cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum CertificateLoadError {
    /// A file is unreadable. Contains the configuration key, the path and the cause.
    #[error("{0}: failed to read {path}: {2}", path = .1.display())]
    Read(&'static str, PathBuf, io::Error),
    /// A file is invalid. Contains the paths of all files, and the cause.
    #[error("invalid TLS configuration for peer connections ({0}): {1}")]
    Invalid(String, SecurityError),
}

impl PeerTls {
    /// Reads the certificates.
    pub fn load(&self) -> std::result::Result<Certificates, CertificateLoadError> {
        let read = |key, path: &Path| {
            read_pem(path).map_err(|error| CertificateLoadError::Read(key, path.to_owned(), error))
        };
        let cas = self
            .ca_file
            .as_deref()
            .map(|path| read("ca_file", path))
            .transpose()?;
        let identity = match &self.identity {
            Some(files) => Some((
                read("cert_file", &files.cert_file)?,
                read("key_file", &files.key_file)?,
            )),
            None => None,
        };
        let identity = identity.as_ref().map(|(chain, key)| (&chain[..], &key[..]));
        Certificates::new(self.policy.clone(), cas.as_deref(), identity).map_err(|error| self.invalid(error))
    }

    /// Adds the paths of the files to `error`.
    pub fn invalid(&self, error: SecurityError) -> CertificateLoadError {
        let identity = self
            .identity
            .iter()
            .flat_map(|files| [&files.cert_file, &files.key_file]);
        let paths = self
            .ca_file
            .iter()
            .chain(identity)
            .map(|path| path.display().to_string());
        let paths = paths.reduce(|all, path| format!("{all}, {path}"));
        CertificateLoadError::Invalid(paths.unwrap_or_else(|| "no files".to_owned()), error)
    }
}

impl RuntimeConfig {
    /// Returns the files of the certificates and CAs that this agent uses. A path may occur twice.
    pub fn files_with_certificates(&self) -> impl Iterator<Item = &PathBuf> {
        let https = self.tls.iter().filter(|_| !self.https.is_empty());
        let https = https.map(|tls| (&tls.ca_file, &tls.identity));
        let peer = Some(&self.peer_tls).filter(|tls| tls.policy.is_enabled());
        let sections = https.chain(peer.map(|tls| (&tls.ca_file, &tls.identity)));
        sections.flat_map(|(ca, identity)| ca.iter().chain(identity.iter().map(|files| &files.cert_file)))
    }
}

/// Returns the CA file or directory of one `tls` section, and its certificate.
fn files(section: &str, merged: &MergedConfig) -> Result<(Option<PathBuf>, Option<KeyPairFiles>)> {
    let first = |name| text(section, merged, name).map(PathBuf::from);
    let identity = match (first("cert_file"), first("key_file")) {
        (Some(cert_file), Some(key_file)) => Some(KeyPairFiles { cert_file, key_file }),
        // Like Consul, ignore a private key (`key_file`) that has no certificate.
        (None, _) => None,
        (Some(_), None) => return invalid("cert_file is set without key_file"),
    };
    Ok((first("ca_file").or_else(|| first("ca_path")), identity))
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

/// Returns the key exchange groups that `tls_ecdh_curves` allows in a section. Unsupported names are skipped. That is
/// safe, because it never allows a group that the list does not name.
fn ecdh_curves(section: &str, merged: &MergedConfig) -> Result<Vec<NamedGroup>> {
    const GROUPS: [(NamedGroup, &[&str]); 3] = [
        (NamedGroup::X25519, &["x25519"]),
        (
            NamedGroup::secp256r1,
            &["p256", "curvep256", "secp256r1", "prime256v1"],
        ),
        (NamedGroup::secp384r1, &["p384", "curvep384", "secp384r1"]),
    ];
    let mut lists = flag_keys(section, "tls_ecdh_curves", None)
        .into_iter()
        .map(|key| merged.texts(&key).join(","));
    let named = lists
        .find(|names| !names.is_empty())
        .map(|names| names.to_ascii_lowercase().replace('-', ""));
    let is_named = |aliases: &[&str]| {
        (named.as_ref()).is_none_or(|names| names.split(',').any(|name| aliases.contains(&name.trim())))
    };
    let groups: Vec<_> = GROUPS
        .into_iter()
        .filter(|(_, aliases)| is_named(aliases))
        .map(|(group, _)| group)
        .collect();
    if groups.is_empty() {
        return invalid("tls_ecdh_curves: none of the listed curves is supported; add X25519, P256 or P384");
    }
    Ok(groups)
}

/// Fails if `tls_ecdh_curves` forbids the key exchange group that connections between agents use.
fn require_x25519(merged: &MergedConfig) -> Result<()> {
    if ecdh_curves("internal_rpc", merged)?.contains(&NamedGroup::X25519) {
        return Ok(());
    }
    invalid(
        "tls_ecdh_curves: connections between agents always use X25519; add it to tls.internal_rpc.tls_ecdh_curves, or \
         restrict only tls.https.tls_ecdh_curves",
    )
}

/// Returns the keys of the TLS setting `name`, the most specific first. `alias` is the deprecated top-level
/// key for this section alone.
fn flag_keys(section: &str, name: &str, alias: Option<&str>) -> Vec<String> {
    let mut keys = vec![format!("tls.{section}.{name}")];
    keys.extend(alias.map(str::to_owned));
    keys.extend([format!("tls.defaults.{name}"), name.to_owned()]);
    keys
}

/// Returns whether the first of `keys` that is set is `true`.
fn is_true(merged: &MergedConfig, keys: &[String]) -> bool {
    keys.iter().find_map(|key| merged.flag(key)) == Some(true)
}

impl PeerAuthKeys {
    /// Adds a setting with these `keys`, the most specific first.
    fn add(&mut self, merged: &MergedConfig, keys: &[String], is_in_force: bool) {
        let set_at = keys.iter().position(|key| merged.flag(key).is_some());
        if is_in_force {
            self.enabled.extend(
                set_at
                    .filter(|_| is_true(merged, keys))
                    .map(|at| keys[at].clone()),
            );
            self.covered.extend_from_slice(keys);
        } else if let Some(at) = set_at.filter(|_| !is_true(merged, keys)) {
            // A `false` in a more general key does not count. It may have been there before a specific key was lost.
            self.covered.extend_from_slice(&keys[at..]);
        }
    }
}

/// Rejects `verify_incoming` without the files that it needs. Ignoring the setting instead would accept clients that
/// the operator meant to reject.
fn missing_files<T>() -> Result<T> {
    invalid(
        "verify_incoming requires ca_file, cert_file and key_file: a CA to verify client certificates, and the \
         listener's own certificate and key",
    )
}

/// Returns the TLS settings of the HTTPS listener, or `None` if it has no certificate.
pub(crate) fn https(merged: &MergedConfig) -> Result<Option<TlsFiles>> {
    let (ca_file, identity) = files("https", merged)?;
    let has_certificate = identity.is_some() || merged.is_enabled("auto_encrypt.tls");
    let verify_incoming = is_true(
        merged,
        &flag_keys("https", "verify_incoming", Some("verify_incoming_https")),
    );
    if verify_incoming && (ca_file.is_none() || !has_certificate) {
        return missing_files();
    }
    // Validate the TLS version and cipher suites even without a certificate, so that a typo does not stay
    // hidden until a certificate is added.
    let (require_tls13, cipher_suites) = (require_tls13(merged)?, cipher_suites(merged)?);
    let ecdh_curves = ecdh_curves("https", merged)?;
    Ok(has_certificate.then_some(TlsFiles {
        identity,
        ca_file,
        verify_incoming,
        require_tls13,
        cipher_suites,
        ecdh_curves,
    }))
}

/// Returns the security settings of connections between agents, for the node with this name and datacenter.
pub(crate) fn internal_rpc(
    merged: &MergedConfig,
    is_server: bool,
    (node_name, datacenter): (&str, &str),
    warnings: &mut Vec<String>,
) -> Result<PeerTls> {
    let keys = [
        ("verify_incoming", Some("verify_incoming_rpc")),
        ("verify_outgoing", None),
        ("verify_server_hostname", None),
    ];
    let keys = keys.map(|(name, alias)| flag_keys("internal_rpc", name, alias));
    let [incoming, outgoing, hostname] = keys.each_ref().map(|keys| is_true(merged, keys));
    let (ca_file, identity) = files("internal_rpc", merged)?;
    let (issues, enrolls) = (
        merged.is_enabled("auto_encrypt.allow_tls"),
        merged.is_enabled("auto_encrypt.tls"),
    );
    if enrolls && is_server {
        return invalid(
            "auto_encrypt.tls can only be used on a client agent; a server needs auto_encrypt.allow_tls",
        );
    }
    if issues && !is_server {
        return invalid(
            "auto_encrypt.allow_tls can only be used on a server; a client agent needs auto_encrypt.tls",
        );
    }
    // A client agent accepts no connections from other agents.
    let verify_incoming = is_server && incoming;
    if verify_incoming && (ca_file.is_none() || identity.is_none()) {
        return missing_files();
    }
    if ca_file.is_none() && (hostname || outgoing) {
        return invalid("verify_outgoing and verify_server_hostname require ca_file or ca_path");
    }
    if ca_file.is_none() && enrolls {
        let text = "auto_encrypt.tls without ca_file trusts the first server that responds, and sends it the agent's \
                    ACL token; set ca_file";
        warnings.push(text.to_owned());
    }
    require_x25519(merged)?;
    let verify_outgoing = outgoing || hostname || enrolls;
    let verifies_servers = verify_outgoing && ca_file.is_some();
    let mut auth_keys = PeerAuthKeys::default();
    for (keys, is_in_force) in keys.iter().zip([verify_incoming, verifies_servers, hostname]) {
        auth_keys.add(merged, keys, is_in_force);
    }
    auth_keys.add(merged, &["auto_encrypt.tls".to_owned()], verifies_servers);
    let domain = merged.text("domain").unwrap_or_default().trim_end_matches('.');
    let check_server_name = merged.text("server_name").unwrap_or(node_name).to_owned();
    Ok(PeerTls {
        policy: TlsPolicy {
            is_server,
            verify_incoming,
            verify_outgoing,
            verify_server_hostname: hostname,
            auto_encrypt: issues || enrolls,
            server_name: format!("server.{datacenter}.{domain}").to_ascii_lowercase(),
            check_server_name: merged
                .is_enabled("enable_agent_tls_for_checks")
                .then_some(check_server_name),
        },
        key_policy: KeyPolicy {
            verify_incoming: merged.flag("encrypt_verify_incoming") != Some(false),
            verify_outgoing: merged.flag("encrypt_verify_outgoing") != Some(false),
        },
        ca_file,
        identity,
        auth_keys,
        auto_encrypt_names: auto_encrypt_names(merged, warnings),
        auto_encrypt_ttl: auto_encrypt_ttl(merged)?,
    })
}

/// Returns the names that a client agent requests. As in Consul, an invalid address causes only a warning.
fn auto_encrypt_names(merged: &MergedConfig, warnings: &mut Vec<String>) -> Vec<String> {
    let mut names = ["localhost", "127.0.0.1", "::1"].map(str::to_owned).to_vec();
    names.extend(
        merged
            .texts("auto_encrypt.dns_san")
            .into_iter()
            .filter(|name| !name.is_empty()),
    );
    for address in merged.texts("auto_encrypt.ip_san") {
        if address.parse::<IpAddr>().is_ok() {
            names.push(address);
        } else {
            warnings.push(format!(
                "auto_encrypt.ip_san: ignoring {address:?}, which is not an IP address"
            ));
        }
    }
    names
}

fn auto_encrypt_ttl(merged: &MergedConfig) -> Result<Duration> {
    let ttl = merged.duration("auto_encrypt.cert_ttl")?;
    if !(CERT_TTL_RANGE.0..=CERT_TTL_RANGE.1).contains(&ttl) {
        return invalid("auto_encrypt.cert_ttl: must be between 2s and 8760h");
    }
    Ok(ttl)
}

/// Reads a PEM file, or concatenates all files in a directory and its subdirectories.
pub fn read_pem(path: &Path) -> io::Result<Vec<u8>> {
    if !path.is_dir() {
        return fs::read(path);
    }
    let mut all = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        // Links to directories are not followed, so there is no cycle.
        if entry.path().is_file() || entry.file_type()?.is_dir() {
            all.extend(read_pem(&entry.path())?);
            all.push(b'\n');
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::schema;

    fn merged(value: Value) -> MergedConfig {
        match value {
            Value::Object(map) => MergedConfig::new(map),
            other => panic!("expected a JSON object, got {other}"),
        }
    }

    fn peer_tls(keys: &Value, is_server: bool) -> std::result::Result<PeerTls, String> {
        internal_rpc(&merged(keys.clone()), is_server, ("n1", "dc1"), &mut Vec::new())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn lost_key_is_covered_only_by_an_explicit_false() {
        let auth_keys = |keys: &Value, is_server| peer_tls(keys, is_server).unwrap().auth_keys;
        let keys = schema::leaves().map(|(name, _)| name);
        let keys = keys.filter(|name| name.contains("verify_") || name == "auto_encrypt.tls");
        let mut recorded = 0;
        for (key, is_server) in keys.map(|key| (key.clone(), key != "auto_encrypt.tls")) {
            let with = |value: Value| {
                let mut keys = key.rsplit('.').fold(value, |inner, name| json!({name: inner}));
                for file in ["ca_file", "cert_file", "key_file"] {
                    keys[file] = json!("a.pem");
                }
                auth_keys(&keys, is_server)
            };
            if with(json!(true)).enabled.contains(&key) {
                recorded += 1;
                assert!(
                    with(json!(true)).covered.contains(&key) && with(json!(false)).covered.contains(&key),
                    "{key}"
                );
                assert!(!with(Value::Null).covered.contains(&key), "{key}");
            }
        }
        assert_eq!(recorded, 11);
        assert!(
            auth_keys(&json!({"auto_encrypt": {"tls": true}}), false)
                .covered
                .is_empty(),
            "ca_file is lost"
        );
    }

    #[test]
    fn verify_keys_have_consuls_meaning_and_precedence() {
        // The expected values are `verify_incoming`, `verify_outgoing` and `verify_server_hostname`.
        for (mut keys, expected) in [
            (json!({}), [false, false, false]),
            (json!({"verify_incoming": true}), [true, false, false]),
            (json!({"verify_incoming_https": true}), [false, false, false]),
            (
                json!({"verify_incoming": true, "verify_incoming_rpc": false}),
                [false, false, false],
            ),
            (
                json!({"verify_incoming_rpc": true, "tls": {"defaults": {"verify_incoming": false}}}),
                [true, false, false],
            ),
            (
                json!({"verify_incoming": false, "tls": {"defaults": {"verify_incoming": true}}}),
                [true, false, false],
            ),
            (
                json!({"tls": {"defaults": {"verify_outgoing": true}}}),
                [false, true, false],
            ),
            (
                json!({"tls": {"https": {"verify_outgoing": true}}}),
                [false, false, false],
            ),
            (
                json!({"verify_outgoing": false, "verify_server_hostname": true}),
                [false, true, true],
            ),
        ] {
            for name in ["ca_file", "cert_file", "key_file"] {
                keys[name] = json!("file.pem");
            }

            let policy = peer_tls(&keys, true)
                .expect("configuration should be valid")
                .policy;

            let found = [
                policy.verify_incoming,
                policy.verify_outgoing,
                policy.verify_server_hostname,
            ];
            assert_eq!(
                (found, &*policy.server_name),
                (expected, "server.dc1.consul"),
                "{keys}"
            );
        }
    }

    #[test]
    fn internal_rpc_and_https_can_use_different_files() {
        let keys = json!({
            "domain": "Example.", "key_file": "old.key",
            "tls": {
                "defaults": {"ca_file": "ca.pem", "cert_file": "c.pem", "verify_incoming": true},
                "internal_rpc": {"cert_file": "server.pem"},
                "https": {"verify_incoming": false},
            },
        });
        let files = |cert_file: &str| KeyPairFiles {
            cert_file: cert_file.into(),
            key_file: "old.key".into(),
        };

        let tls = peer_tls(&keys, true).expect("configuration should be valid");
        let https = https(&merged(keys))
            .expect("configuration should be valid")
            .expect("HTTPS should be configured");

        assert_eq!(
            (tls.ca_file, tls.identity),
            (Some("ca.pem".into()), Some(files("server.pem")))
        );
        assert_eq!(tls.policy.server_name, "server.dc1.example");
        assert_eq!(
            (https.identity, https.verify_incoming),
            (Some(files("c.pem")), false)
        );
    }

    #[test]
    fn each_setting_requires_its_files_and_role() {
        for (keys, is_server, expected) in [
            (json!({"verify_server_hostname": true, "ca_file": "a"}), false, ""),
            (
                json!({"verify_incoming": true, "ca_file": "a", "auto_encrypt": {"tls": true}}),
                false,
                "",
            ),
            (
                json!({"verify_outgoing": true}),
                false,
                "require ca_file or ca_path",
            ),
            (
                json!({"verify_server_hostname": true}),
                true,
                "require ca_file or ca_path",
            ),
            (
                json!({"verify_incoming_rpc": true, "ca_file": "a"}),
                true,
                "requires ca_file, cert_file",
            ),
            (
                json!({"auto_encrypt": {"tls": true}}),
                true,
                "only be used on a client agent",
            ),
            (
                json!({"auto_encrypt": {"allow_tls": true}}),
                false,
                "only be used on a server",
            ),
            (
                json!({"auto_encrypt": {"cert_ttl": "1s"}}),
                true,
                "must be between",
            ),
        ] {
            let error = peer_tls(&keys, is_server).err().unwrap_or_default();

            assert!(
                error.contains(expected) && error.is_empty() == expected.is_empty(),
                "{keys}: {error}"
            );
        }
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
