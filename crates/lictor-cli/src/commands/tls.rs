//! Implements the `tls` subcommands, which create a CA and certificates as local files named as in Consul.
//! They do not contact a server.

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write as _};
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use lictor_client::os_error;
use lictor_peer::certs::{self, CaParams, CertKeyPair, CertRequest, CertUsage};

use super::{CommandError, CommandResult, Ui};
use crate::args::tls::{CaArgs, CaCommand, CertArgs, CertCommand, TlsCommand};

/// Runs a `tls` subcommand, reading and writing files relative to `dir`.
pub(crate) fn run(command: TlsCommand, dir: &Path, ui: &mut Ui<'_>) -> CommandResult {
    match command {
        TlsCommand::Ca(CaCommand::Create(args)) => create_ca(args, dir, ui),
        TlsCommand::Cert(CertCommand::Create(args)) => create_certificate(&args, dir, ui),
    }
}

fn create_ca(args: CaArgs, dir: &Path, ui: &mut Ui<'_>) -> CommandResult {
    let mut permitted = Vec::new();
    if args.name_constraint == Some(true) {
        permitted = args.additional_name_constraint;
        permitted.extend([args.domain.clone(), "localhost".to_owned()]);
    }
    let ca_request = CaParams {
        common_name: &args.common_name,
        days: args.days,
        permitted_domains: &permitted,
    };
    let pair = certs::create_ca(&ca_request)
        .map_err(|error| CommandError(format!("Error creating the CA: {error}")))?;
    save(dir, &format!("{}-agent-ca", args.domain), &pair, ui)
}

fn create_certificate(args: &CertArgs, dir: &Path, ui: &mut Ui<'_>) -> CommandResult {
    let is_set = |flag: Option<bool>| flag == Some(true);
    let (purpose, role) = match (is_set(args.server), is_set(args.client), is_set(args.cli)) {
        (true, false, false) => (CertUsage::Server, "server"),
        (false, true, false) => (CertUsage::Client, "client"),
        (false, false, true) => (CertUsage::Client, "cli"),
        _ => {
            return Err(CommandError(
                "Specify exactly one of -server, -client or -cli".to_owned(),
            ));
        }
    };
    if args.node.is_some() && purpose != CertUsage::Server {
        return Err(CommandError("-node requires -server".to_owned()));
    }
    let (dc, domain) = (&args.dc, &args.domain);
    let ca_path = |file: &Option<PathBuf>, suffix: &str| {
        file.clone()
            .unwrap_or_else(|| PathBuf::from(format!("{domain}-agent-{suffix}.pem")))
    };
    let (ca, key) = (ca_path(&args.ca, "ca"), ca_path(&args.key, "ca-key"));
    if purpose == CertUsage::Server {
        ui.line(
            "==> WARNING: Anyone with the private key of a server certificate can join the cluster \
             as a\n    server and read or modify all data. Store the key only on that server, \
             and\n    protect it as carefully as the CA key.",
        )?;
    }
    let ca_pair = CertKeyPair {
        certificate: read(dir, &ca, "CA")?,
        key: read(dir, &key, "CA key")?,
    };
    ui.line(format_args!("==> Using {} and {}", ca.display(), key.display()))?;

    let mut names = vec![format!("{role}.{dc}.{domain}")];
    names.extend(
        args.node
            .iter()
            .map(|node| format!("{node}.server.{dc}.{domain}")),
    );
    names.push("localhost".to_owned());
    names.extend_from_slice(&args.additional_dnsname);
    let mut addresses = vec![IpAddr::V4(Ipv4Addr::LOCALHOST)];
    addresses.extend_from_slice(&args.additional_ipaddress);
    let request = CertRequest {
        usage: purpose,
        names: &names,
        addresses: &addresses,
        days: args.days,
    };
    let pair = certs::issue(&ca_pair, &request)
        .map_err(|error| CommandError(format!("Error issuing the certificate: {error}")))?;
    let is_unused = |number: &u32| {
        let name = format!("{dc}-{role}-{domain}-{number}");
        let [certificate, key] = file_names(&name);
        !dir.join(certificate).exists() && !dir.join(key).exists()
    };
    let number = (0..u32::MAX).find(is_unused).unwrap_or(u32::MAX);
    save(dir, &format!("{dc}-{role}-{domain}-{number}"), &pair, ui)
}

fn read(dir: &Path, file: &Path, description: &str) -> Result<String, CommandError> {
    std::fs::read_to_string(dir.join(file)).map_err(|error| {
        CommandError(format!(
            "Error reading {description}: open {}: {}",
            file.display(),
            os_error(&error)
        ))
    })
}

/// Returns the file names of a certificate and its private key.
fn file_names(name: &str) -> [String; 2] {
    [format!("{name}.pem"), format!("{name}-key.pem")]
}

/// Writes a certificate and its private key, neither of which may exist yet. The key is readable only by its
/// owner.
fn save(dir: &Path, name: &str, pair: &CertKeyPair, ui: &mut Ui<'_>) -> CommandResult {
    let [certificate, key] = file_names(name);
    // Check that neither the certificate nor the key exists before writing, so that a conflict does not leave
    // only one of them written.
    if let Some(existing) = [&certificate, &key]
        .into_iter()
        .find(|file| dir.join(file).exists())
    {
        return Err(CommandError(format!("{existing} already exists.")));
    }
    for (file, text, mode) in [(&certificate, &pair.certificate, 0o644), (&key, &pair.key, 0o600)] {
        create_new_file(&dir.join(file), text, mode).map_err(|error| match error.kind() {
            ErrorKind::AlreadyExists => CommandError(format!("{file} already exists.")),
            _ => CommandError(format!("Error writing {file}: {}", os_error(&error))),
        })?;
        ui.line(format_args!("==> Saved {file}"))?;
    }
    Ok(())
}

/// Creates a new file with the given Unix mode. Fails if the file exists.
pub(super) fn create_new_file(path: &Path, text: &str, mode: u32) -> std::io::Result<()> {
    let mut options = OpenOptions::new();
    let mut file = options.write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(text.as_bytes())
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;
    use std::io::{BufWriter, Cursor};
    use std::os::unix::fs::PermissionsExt as _;

    use lictor_peer::{Certificates, TlsPolicy};

    use super::*;
    use crate::args::Command;

    /// Runs a command line in `dir` and returns its output or its error message.
    fn tls(dir: &Path, line: &str) -> Result<String, String> {
        let argv = line.split(' ').map(OsString::from);
        let Command::Tls(command) = crate::parse(argv).expect("the command line should parse").command else {
            panic!("not a tls command: {line}");
        };
        let mut out = Vec::new();
        let mut ui = Ui {
            out: BufWriter::new(&mut out),
            err: &mut std::io::sink(),
            input: &mut Cursor::new(Vec::new()),
            env: &|_| None,
            shows_progress: false,
            out_is_terminal: false,
            input_is_terminal: false,
            definitions: None,
        };
        run(command, dir, &mut ui).map_err(|failure| failure.0)?;
        drop(ui);
        Ok(String::from_utf8(out).expect("the output should be valid UTF-8"))
    }

    fn load_server_security(
        dir: &Path,
        name: &str,
        datacenter: &str,
    ) -> Result<(), lictor_peer::SecurityError> {
        let read = |file: &str| std::fs::read(dir.join(file)).expect("failed to read generated file");
        let [certificate, key] = file_names(name);
        let (ca, certificate, key) = (read("consul-agent-ca.pem"), read(&certificate), read(&key));
        let policy = TlsPolicy {
            is_server: true,
            verify_server_hostname: true,
            server_name: format!("server.{datacenter}.consul"),
            ..TlsPolicy::default()
        };
        Certificates::new(policy, Some(&ca), Some((&certificate, &key)))?.check_server_name()
    }

    #[test]
    fn generated_certificates_are_accepted_by_servers() {
        let dir = tempfile::tempdir().expect("failed to create temporary directory");

        let ca = tls(dir.path(), "lictor tls ca create").expect("failed to create CA");
        let first = tls(dir.path(), "lictor tls cert create -server").expect("failed to issue certificate");
        let line = "lictor tls cert create -server -dc=dc2 -node n1 -additional-ipaddress=10.0.0.1";
        let other = tls(dir.path(), line).expect("failed to issue certificate");

        assert_eq!(
            ca,
            "==> Saved consul-agent-ca.pem\n==> Saved consul-agent-ca-key.pem\n"
        );
        let suffix = "==> Using consul-agent-ca.pem and consul-agent-ca-key.pem\n\
                   ==> Saved dc1-server-consul-0.pem\n==> Saved dc1-server-consul-0-key.pem\n";
        assert!(
            first.starts_with("==> WARNING: ") && first.ends_with(suffix),
            "{first}"
        );
        assert!(
            other.ends_with("==> Saved dc2-server-consul-0-key.pem\n"),
            "{other}"
        );
        assert!(load_server_security(dir.path(), "dc1-server-consul-0", "dc1").is_ok());
        assert!(load_server_security(dir.path(), "dc2-server-consul-0", "dc2").is_ok());
        assert!(load_server_security(dir.path(), "dc1-server-consul-0", "dc2").is_err());
    }

    #[test]
    fn client_certificate_cannot_be_used_by_a_server() {
        let dir = tempfile::tempdir().expect("failed to create temporary directory");
        tls(dir.path(), "lictor tls ca create").expect("failed to create CA");

        let client = tls(dir.path(), "lictor tls cert create -client").expect("failed to issue certificate");
        tls(dir.path(), "lictor tls cert create -cli").expect("failed to issue certificate");

        assert!(client.starts_with("==> Using"), "{client}");
        for name in ["dc1-client-consul-0", "dc1-cli-consul-0"] {
            assert!(load_server_security(dir.path(), name, "dc1").is_err(), "{name}");
        }
    }

    #[test]
    fn nothing_is_overwritten_and_keys_are_private() {
        let dir = tempfile::tempdir().expect("failed to create temporary directory");
        tls(dir.path(), "lictor tls ca create").expect("failed to create CA");
        tls(dir.path(), "lictor tls cert create -server").expect("failed to issue certificate");

        let again = tls(dir.path(), "lictor tls ca create");
        let second = tls(dir.path(), "lictor tls cert create -server").expect("failed to issue certificate");

        assert_eq!(again, Err("consul-agent-ca.pem already exists.".to_owned()));
        assert!(
            second.ends_with("==> Saved dc1-server-consul-1-key.pem\n"),
            "{second}"
        );
        let key = dir.path().join("dc1-server-consul-0-key.pem");
        let mode = std::fs::metadata(key)
            .expect("the key file should exist")
            .permissions()
            .mode();
        assert_eq!(mode & 0o077, 0);
    }

    #[test]
    fn exactly_one_certificate_type_is_required() {
        let dir = tempfile::tempdir().expect("failed to create temporary directory");

        for line in ["", " -server -client", " -client -cli"] {
            let error = tls(dir.path(), &format!("lictor tls cert create{line}"))
                .expect_err("exactly one certificate type should be required");
            assert_eq!(error, "Specify exactly one of -server, -client or -cli");
        }
        let error = tls(dir.path(), "lictor tls cert create -client -node=x")
            .expect_err("-node should be rejected without -server");
        assert_eq!(error, "-node requires -server");
    }

    #[test]
    fn missing_ca_error_names_the_file() {
        let dir = tempfile::tempdir().expect("failed to create temporary directory");

        let error = tls(dir.path(), "lictor tls cert create -server -domain=x")
            .expect_err("a missing CA should be an error");

        assert_eq!(
            error,
            "Error reading CA: open x-agent-ca.pem: no such file or directory"
        );
    }
}
