//! `doctor` checks for configuration files: insecure settings, certificates, file permissions and free disk
//! space.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use lictor_client::os_error;
use lictor_config::{
    ConfigError, ConfigSources, DataDir, DefinitionValidators, ListenAddr, RuntimeConfig, read_pem,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::Severity::{self, Critical, Note, Warning};
use super::{Findings, expiry_problem};
use crate::commands::unusable_certificates;

/// Free disk space is reported as low if it is below this size and also below 10% of the disk.
const LOW_DISK_SPACE_BYTES: u64 = 2 << 30;
/// Unix permission bits for "other" users.
const OTHER_READ: u32 = 0o004;
const OTHER_WRITE: u32 = 0o002;
const OTHER_EXECUTE: u32 = 0o001;

pub(super) fn run_checks(
    paths: Vec<PathBuf>,
    definitions: Option<DefinitionValidators>,
    now: i64,
) -> Findings {
    let mut findings = Findings::default();
    let dirs = paths.iter().filter(|path| path.is_dir()).cloned().collect();
    let sources = ConfigSources {
        paths,
        validators: definitions,
        ..ConfigSources::default()
    };
    let config = match sources.load() {
        Ok(config) => config,
        Err(error @ ConfigError::Read { .. }) => {
            findings.add(
                Critical,
                format!("The configuration is unreadable: {error}. Check the path, and run this command as the agent's user or as root."),
            );
            return findings;
        }
        Err(error) => {
            findings.add(
                Critical,
                format!("The configuration is invalid, so the agent will not start: {error}."),
            );
            return findings;
        }
    };
    check_http_access(&config, &mut findings);
    check_rpc_authentication(&config, &mut findings);
    check_certificates(&config, now, &mut findings);
    let https = config.tls.iter().flat_map(|tls| &tls.identity);
    let keys = https
        .chain(&config.peer_tls.identity)
        .map(|files| files.key_file.clone());
    let mut sensitive_paths: BTreeSet<PathBuf> = dirs;
    // Configuration files can contain the encryption key, ACL tokens, and credentials used by health checks.
    sensitive_paths.extend(sources.files().unwrap_or_default());
    sensitive_paths.extend(keys);
    if let DataDir::Persistent(path) = &config.data_dir {
        sensitive_paths.insert(path.clone());
        check_disk_space(path, &mut findings);
    }
    for path in &sensitive_paths {
        check_permissions(path, &mut findings);
    }
    if !config.unsupported_keys.is_empty() {
        let keys = config.unsupported_keys.join(", ");
        findings.add(Note, format!("These configuration keys have no effect: {keys}."));
    }
    findings
}

/// Checks the ACL settings, script checks and encryption of the HTTP API.
fn check_http_access(config: &RuntimeConfig, findings: &mut Findings) {
    let exposed_address = |listeners: &[ListenAddr]| {
        listeners.iter().find_map(|listen| match listen {
            ListenAddr::Tcp(address) if !address.ip().is_loopback() => Some(address.to_string()),
            _ => None,
        })
    };
    let (plain, secure) = (exposed_address(&config.http), exposed_address(&config.https));
    let exposed = plain.clone().or(secure);
    // A loopback-only listener is exposed to local users only, which is less severe.
    let (severity, audience) = match &exposed {
        Some(address) => (Critical, format!("anyone who can reach {address}")),
        None => (Warning, "any user on this host".to_owned()),
    };
    let acl_problem = match &config.acl {
        None => Some("ACLs are disabled"),
        Some(access) if access.default_allow => Some("The ACL default policy is \"allow\""),
        Some(_) => None,
    };
    if let Some(acl_problem) = acl_problem {
        findings.add(
            severity,
            format!(
                "{acl_problem}: {audience} can read and modify all data. Set acl.enabled = true and \
                 acl.default_policy = \"deny\"."
            ),
        );
        if config.enable_script_checks {
            let text = format!(
                "enable_script_checks lets {audience} run arbitrary commands as the agent's user. \
                 Use enable_local_script_checks instead."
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

fn check_rpc_authentication(config: &RuntimeConfig, findings: &mut Findings) {
    let tls = &config.peer_tls;
    let has_stored_key = config.persist_keyring
        && matches!(&config.data_dir, DataDir::Persistent(dir) if dir.join("KEYRING").exists());
    let key = (config.encrypt.is_some() || has_stored_key).then_some(tls.key_policy);
    if let Some(weakness) = tls.policy.weakness(key) {
        findings.add(
            Severity::of(weakness),
            format!("With these settings, {weakness}."),
        );
    }
    if tls.policy.is_enabled() || config.encrypt.is_some() {
        return;
    }
    if let DataDir::Persistent(dir) = &config.data_dir
        && config.persist_keyring
    {
        let file = dir.join("KEYRING");
        let name = file.display();
        let text = match file.try_exists() {
            Ok(false) => None,
            Ok(true) => Some(format!(
                "`encrypt` is not set, so only the cluster key stored in {name} protects this agent's \
                 connections. Set `encrypt`, so that they stay protected if the data directory is replaced."
            )),
            Err(error) => Some(format!(
                "`encrypt` is not set, and checking for a stored cluster key in {name} failed: {}. Without \
                 one, this agent's connections are unauthenticated. Run this command as the agent's user.",
                os_error(&error)
            )),
        };
        if let Some(text) = text {
            findings.add(Warning, text);
            return;
        }
    }
    if config.server && !config.bind_addr.is_loopback() {
        findings.add(
            Critical,
            format!(
                "Server RPC port {} on {} is unauthenticated: anyone who can reach it can join as a \
                 server and modify all data. Generate a key with `lictor keygen` and set it as \
                 `encrypt` on all servers.",
                config.ports.server,
                describe_host(config.bind_addr)
            ),
        );
    }
}

fn describe_host(address: IpAddr) -> String {
    if address.is_unspecified() {
        "this host".to_owned()
    } else {
        address.to_string()
    }
}

/// Checks that the configured certificates are usable and do not expire soon.
fn check_certificates(config: &RuntimeConfig, now: i64, findings: &mut Findings) {
    let https = config.tls.iter().flat_map(|tls| &tls.ca_file);
    let ca_files: Vec<_> = https.chain(&config.peer_tls.ca_file).collect();
    let mut reported = BTreeSet::new();
    for file in config.files_with_certificates().collect::<BTreeSet<_>>() {
        let (name, earlier) = (file.display().to_string(), findings.0.len());
        match read_certificates(file) {
            Ok(certificates) if ca_files.contains(&file) => {
                check_ca_expiry(&name, &certificates, now, findings);
            }
            Ok(certificates) => {
                for certificate in &certificates {
                    findings.check_certificate(&name, certificate, now);
                }
            }
            Err(reason) => findings.add(Critical, format!("{reason}.")),
        }
        if (findings.0[earlier..].iter()).any(|finding| finding.severity == Critical) {
            reported.insert(file.as_path());
        }
    }
    for unusable in unusable_certificates::find(config, true) {
        if unusable.file.is_none_or(|file| !reported.contains(file)) {
            findings.add(Critical, unusable.text);
        }
    }
}

/// Reports the CA that expires first. That is critical only if no valid CA remains, because a bundle can have unused ones.
fn check_ca_expiry(name: &str, cas: &[CertificateDer<'_>], now: i64, findings: &mut Findings) {
    let expiries = || cas.iter().filter_map(|ca| lictor_peer::certs::expires_at(ca));
    if let Some((severity, problem)) = expiries().min().and_then(|first| expiry_problem(first, now)) {
        let severity = if expiries().any(|at| at > now) {
            Warning
        } else {
            severity
        };
        let text = format!(
            "A CA certificate in {name} {problem}. Replace it, or remove it if no certificate needs it."
        );
        findings.add(severity, text);
    }
}

fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let unreadable =
        |error: &dyn std::fmt::Display| format!("failed to read certificate {}: {error}", file.display());
    let pem = read_pem(file).map_err(|error| unreadable(&error))?;
    let read = CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>();
    read.map_err(|error| unreadable(&error))
}

/// Reports a sensitive file that is world-readable or world-writable, or a sensitive directory that is
/// world-writable. Paths that other users cannot traverse are not reported.
fn check_permissions(path: &Path, findings: &mut Findings) {
    let (Ok(absolute), Ok(metadata)) = (std::path::absolute(path), fs::metadata(path)) else {
        // Do not report a missing file here, because the check that reads its contents already does.
        return;
    };
    let mode = |path: &Path| fs::metadata(path).map_or(0, |metadata| metadata.permissions().mode());
    if absolute
        .ancestors()
        .skip(1)
        .any(|dir| mode(dir) & OTHER_EXECUTE == 0)
    {
        return;
    }
    let action = match metadata.permissions().mode() {
        mode if mode & OTHER_WRITE != 0 => "modify",
        mode if mode & OTHER_READ != 0 && metadata.is_file() => "read",
        _ => return,
    };
    let name = path.display();
    findings.add(
        Critical,
        format!("Any user on this host can {action} {name}. Run `chmod o= {name}`."),
    );
}

fn check_disk_space(path: &Path, findings: &mut Findings) {
    // The data directory may not exist before the first start, so use its nearest existing ancestor.
    let Some(existing_dir) = path.ancestors().find(|dir| dir.exists()) else {
        return;
    };
    match rustix::fs::statvfs(existing_dir) {
        Ok(disk) => {
            let (free, total) = (disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize);
            if free < LOW_DISK_SPACE_BYTES && free < total / 10 {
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
