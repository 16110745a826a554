//! `doctor` checks for configuration files: insecure settings, certificates, file permissions and free disk
//! space.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use lictor_peer::Security;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use super::Findings;
use super::Severity::{Critical, Note, Warning};
use crate::client::os_error;
use crate::config::{DataDir, Definitions, Listen, RuntimeConfig, Sources, read_pem};

/// Free disk space is reported as low if it is below this size and also below 10% of the disk.
const ROOM_MIN_BYTES: u64 = 2 << 30;
/// Unix permission bits for "other" users.
const READ: u32 = 0o004;
const WRITE: u32 = 0o002;
const ENTER: u32 = 0o001;

pub(super) fn look(places: Vec<PathBuf>, definitions: Option<Definitions>, now: i64) -> Findings {
    let mut findings = Findings::default();
    let folders = places.iter().filter(|path| path.is_dir()).cloned().collect();
    let sources = Sources {
        places,
        definitions,
        ..Sources::default()
    };
    let config = match sources.load() {
        Ok(config) => config,
        Err(error) => {
            findings.add(
                Critical,
                format!("The configuration is invalid, so the agent will not start: {error}."),
            );
            return findings;
        }
    };
    access(&config, &mut findings);
    between_servers(&config, &mut findings);
    certificates(&config, now, &mut findings);
    let keys = [
        config.tls.as_ref().map(|tls| &tls.key_file),
        config.peer_tls.as_ref().map(|tls| &tls.key_file),
    ];
    let mut closed: BTreeSet<PathBuf> = folders;
    // Configuration files can contain the encryption key, ACL tokens, and credentials used by health checks.
    closed.extend(sources.files().unwrap_or_default());
    closed.extend(keys.into_iter().flatten().cloned());
    if let DataDir::Kept(path) = &config.data_dir {
        closed.insert(path.clone());
        room(path, &mut findings);
    }
    for path in &closed {
        rights(path, &mut findings);
    }
    if !config.absent_keys.is_empty() {
        let keys = config.absent_keys.join(", ");
        findings.add(Note, format!("These configuration keys have no effect: {keys}."));
    }
    findings
}

/// Checks the ACL settings, script checks and encryption of the HTTP API.
fn access(config: &RuntimeConfig, findings: &mut Findings) {
    let reached = |all: &[Listen]| {
        all.iter().find_map(|listen| match listen {
            Listen::Tcp(address) if !address.ip().is_loopback() => Some(address.to_string()),
            _ => None,
        })
    };
    let (plain, secure) = (reached(&config.http), reached(&config.https));
    let from = plain.clone().or(secure);
    // A loopback-only listener is exposed to local users only, which is less severe.
    let (severity, who) = match &from {
        Some(address) => (Critical, format!("anyone who can reach {address}")),
        None => (Warning, "any user on this host".to_owned()),
    };
    let open = match &config.access {
        None => Some("ACLs are disabled"),
        Some(access) if access.allows_by_default => Some("The ACL default policy is \"allow\""),
        Some(_) => None,
    };
    if let Some(open) = open {
        findings.add(
            severity,
            format!(
                "{open}: {who} can read and modify all data. Set acl.enabled = true and \
                 acl.default_policy = \"deny\"."
            ),
        );
        if config.enable_script_checks {
            let text = format!(
                "enable_script_checks lets {who} run arbitrary commands as the agent's user. Use \
                 enable_local_script_checks instead."
            );
            findings.add(severity, text);
        }
    }
    if let Some(address) = plain {
        findings.add(
            Warning,
            format!(
                "Tokens and values are sent to http://{address} unencrypted. Enable ports.https, and \
                 set ports.http = -1 or addresses.http = \"127.0.0.1\"."
            ),
        );
    }
}

fn between_servers(config: &RuntimeConfig, findings: &mut Findings) {
    let is_open = config.peer_tls.is_none() && config.encrypt.is_none();
    if config.server && is_open && !config.bind_addr.is_loopback() {
        findings.add(
            Critical,
            format!(
                "Server RPC port {} on {} is unauthenticated: anyone who can reach it can join as a \
                 server and modify all data. Generate a key with `lictor keygen` and set it as \
                 `encrypt` on all servers.",
                config.ports.server,
                host(config.bind_addr)
            ),
        );
    }
}

fn host(address: IpAddr) -> String {
    if address.is_unspecified() {
        "this host".to_owned()
    } else {
        address.to_string()
    }
}

/// Checks that the configured certificates are usable and do not expire soon.
fn certificates(config: &RuntimeConfig, now: i64, findings: &mut Findings) {
    let mut files = BTreeSet::new();
    if let Some(tls) = config.tls.as_ref().filter(|_| !config.https.is_empty()) {
        files.extend(tls.ca_file.iter().chain([&tls.cert_file]));
        if let Err(why) = fit(&tls.cert_file, &tls.key_file) {
            findings.add(
                Critical,
                format!("The HTTPS certificate or key is unusable: {why}."),
            );
        }
    }
    if let Some(tls) = &config.peer_tls {
        files.extend([&tls.ca_file, &tls.cert_file]);
        let read = |path: &Path| read_pem(path).unwrap_or_default();
        let (ca, own, key) = (read(&tls.ca_file), read(&tls.cert_file), read(&tls.key_file));
        let of_role = if config.server {
            Security::certificates
        } else {
            Security::agent_certificates
        };
        if let Err(error) = of_role(&ca, &own, &key, &config.datacenter, &tls.domain) {
            let file = tls.cert_file.display();
            findings.add(
                Critical,
                format!("Servers will reject the certificate {file}: {error}."),
            );
        }
    }
    for file in files {
        let name = file.display().to_string();
        match read_certificates(file) {
            Ok(found) => {
                for certificate in &found {
                    findings.certificate(&name, certificate, now);
                }
            }
            Err(why) => findings.add(Critical, format!("{why}.")),
        }
    }
}

fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let unreadable =
        |error: &dyn std::fmt::Display| format!("failed to read certificate {}: {error}", file.display());
    let pem = read_pem(file).map_err(|error| unreadable(&error))?;
    let read = CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>();
    read.map_err(|error| unreadable(&error))
}

/// Verifies that the private key matches the certificate.
fn fit(certificate: &Path, key: &Path) -> Result<(), String> {
    let chain = read_certificates(certificate)?;
    let private = PrivateKeyDer::from_pem_file(key);
    let private =
        private.map_err(|error| format!("failed to read private key {}: {error}", key.display()))?;
    let fitting = CertifiedKey::from_der(chain, private, &ring::default_provider());
    fitting.map(drop).map_err(|error| {
        let (certificate, key) = (certificate.display(), key.display());
        format!("certificate {certificate} does not match private key {key} ({error})")
    })
}

/// Reports a sensitive file that is world-readable or world-writable, or a sensitive directory that is
/// world-writable. Paths that other users cannot traverse are not reported.
fn rights(path: &Path, findings: &mut Findings) {
    let (Ok(whole), Ok(found)) = (std::path::absolute(path), fs::metadata(path)) else {
        // A missing file is reported by the check that reads it.
        return;
    };
    let mode = |path: &Path| fs::metadata(path).map_or(0, |found| found.permissions().mode());
    if whole.ancestors().skip(1).any(|folder| mode(folder) & ENTER == 0) {
        return;
    }
    let may = match found.permissions().mode() {
        mode if mode & WRITE != 0 => "modify",
        mode if mode & READ != 0 && found.is_file() => "read",
        _ => return,
    };
    let name = path.display();
    findings.add(
        Critical,
        format!("Any user on this host can {may} {name}. Run `chmod o= {name}`."),
    );
}

fn room(path: &Path, findings: &mut Findings) {
    // The data directory may not exist before the first start, so use its nearest existing ancestor.
    let Some(there) = path.ancestors().find(|folder| folder.exists()) else {
        return;
    };
    match rustix::fs::statvfs(there) {
        Ok(disk) => {
            let (free, all) = (disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize);
            if free < ROOM_MIN_BYTES && free < all / 10 {
                findings.add(
                    Warning,
                    format!(
                        "Low disk space for {}: {} MiB free. Writes fail when the disk is full, so \
                         free up space.",
                        path.display(),
                        free >> 20
                    ),
                );
            }
        }
        Err(error) => findings.add(
            Warning,
            format!(
                "Failed to check free disk space for {}: {}.",
                path.display(),
                os_error(&error.into())
            ),
        ),
    }
}
