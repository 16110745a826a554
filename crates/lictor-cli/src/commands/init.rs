//! Implements `init`, which generates a configuration directory for each server of a new cluster, with TLS
//! and ACLs enabled from the first start.
//!
//! ```text
//! cluster/ca.pem             CA certificate for clients
//! cluster/authority/         CA certificate and private key; must not be copied to servers
//! cluster/server-1/          /etc/lictor of the first server: lictor.hcl, its certificate, a systemd drop-in
//! ```
//!
//! With `-federate-with`, the CA and the cluster key come from such a directory, and the new one has no `authority`. It has
//! the file `replication-token` instead, because the new datacenter copies its ACLs from the first one's primary.

mod first_datacenter;

use std::fs::DirBuilder;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use lictor_client::os_error;
use lictor_config::ConfigSources;
use lictor_peer::certs::{self, CaParams, CertKeyPair, CertRequest, CertUsage, CertificateError};
use uuid::Uuid;

use self::first_datacenter::FirstDatacenter;
use super::tls::create_new_file;
use super::{CommandError, CommandResult, Ui, keygen};
use crate::args::init::InitArgs;

const CONFIG_DIR: &str = "/etc/lictor";
const DATA_DIR: &str = "/var/lib/lictor";
/// Consul's conventional HTTPS port.
const HTTPS_PORT: u16 = 8501;
/// The CA's files have the names that `tls cert create` expects by default, so that it can issue more certificates.
const CA_CERTIFICATE_FILE: &str = "authority/consul-agent-ca.pem";
const CA_KEY_FILE: &str = "authority/consul-agent-ca-key.pem";
const REPLICATION_TOKEN_FILE: &str = "replication-token";
/// The default of the setting `domain`.
const DEFAULT_DOMAIN: &str = "consul";
/// Validity period of the generated CA certificate.
const CA_VALIDITY_DAYS: u32 = 3650;

/// A systemd drop-in that grants the `lictor` group access to the configuration. Files copied to the host are
/// owned by root, but the server runs as its own user.
const SYSTEMD_DROP_IN: &str = "\
# Makes /etc/lictor readable only by root and the lictor group. Install it in /etc/systemd/system/lictor.service.d.
[Service]
ExecStartPre=+/bin/sh -c 'chown -R root:lictor /etc/lictor && chmod -R u=rwX,g=rX,o= /etc/lictor'
ExecReload=
ExecReload=+/bin/sh -c 'chown -R root:lictor /etc/lictor && chmod -R u=rwX,g=rX,o= /etc/lictor'
ExecReload=/usr/bin/lictor validate -quiet /etc/lictor
ExecReload=/bin/kill -HUP $MAINPID
# A signal has no result, so this command reports the certificates that make the reload fail.
ExecReload=/usr/bin/lictor validate -quiet -certificates /etc/lictor
# Disable core dumps, because they would contain keys and values.
LimitCORE=0
";

/// Settings and secrets shared by all servers of the new cluster.
struct ClusterPlan<'a> {
    args: &'a InitArgs,
    ca: CertKeyPair,
    key: String,
    /// The secret of the management token, or with `first`, of the replication token.
    token: String,
    /// The datacenter to federate with.
    first: Option<FirstDatacenter>,
}

/// A file to generate: its path relative to the output directory, its contents, and its Unix mode.
type PlannedFile = (PathBuf, String, u32);

pub(crate) fn run(args: &InitArgs, ui: &mut Ui<'_>) -> CommandResult {
    let cert_error =
        |error: CertificateError| CommandError(format!("Error generating certificates: {error}"));
    let out = std::path::absolute(&args.out)?;
    let ca = CaParams {
        common_name: "Lictor Agent CA",
        days: CA_VALIDITY_DAYS,
        permitted_domains: &[],
    };
    let first = args.federate_with.as_deref();
    let first = first.map(|dir| FirstDatacenter::load(dir, args)).transpose()?;
    let (ca, key) = match &first {
        Some(first) => (first.ca.clone(), first.key.clone()),
        None => (certs::create_ca(&ca).map_err(cert_error)?, keygen::new_key()?),
    };
    let token = Uuid::new_v4().to_string();
    let mut files: Vec<PlannedFile> = vec![("ca.pem".into(), ca.certificate.clone(), 0o644)];
    if first.is_some() {
        files.push((REPLICATION_TOKEN_FILE.into(), format!("{token}\n"), 0o600));
    } else {
        files.push((CA_CERTIFICATE_FILE.into(), ca.certificate.clone(), 0o644));
        files.push((CA_KEY_FILE.into(), ca.key.clone(), 0o600));
    }
    let cluster = ClusterPlan {
        args,
        ca,
        key,
        token,
        first,
    };
    for (number, address) in (1..).zip(&args.bind) {
        let server = cluster.server_files(number, *address, &out).map_err(cert_error)?;
        let sources = ConfigSources {
            fragments: vec![server[0].1.clone()],
            ..ConfigSources::default()
        };
        // Validate the generated configuration, because the datacenter name may be invalid.
        sources.load().map_err(|error| CommandError(error.to_string()))?;
        files.extend(server);
    }
    write_files(&out, &files)?;
    print_next_steps(&cluster, ui)?;
    Ok(())
}

/// Creates the output directory, which must not exist yet, and writes all files into it.
fn write_files(out: &Path, files: &[PlannedFile]) -> CommandResult {
    let failed = |path: &Path, error| {
        let reason = os_error(&error);
        CommandError(format!("Error writing {}: {reason}", path.display()))
    };
    let mut dir_builder = DirBuilder::new();
    dir_builder.mode(0o700);
    dir_builder.create(out).map_err(|error| failed(out, error))?;
    dir_builder.recursive(true);
    for (name, text, mode) in files {
        let path = out.join(name);
        let dir = path.parent().unwrap_or(out);
        dir_builder.create(dir).map_err(|error| failed(dir, error))?;
        create_new_file(&path, text, *mode).map_err(|error| failed(&path, error))?;
    }
    Ok(())
}

impl ClusterPlan<'_> {
    /// Generates the files of one server. The configuration file is the first element.
    fn server_files(
        &self,
        number: usize,
        address: IpAddr,
        out: &Path,
    ) -> Result<Vec<PlannedFile>, CertificateError> {
        let name = format!("server-{number}");
        let dc = &self.args.dc;
        let domain = self.first.as_ref().map_or(DEFAULT_DOMAIN, |first| &first.domain);
        let mut names = vec![
            format!("server.{dc}.{domain}"),
            format!("{name}.server.{dc}.{domain}"),
        ];
        names.push("localhost".to_owned());
        names.extend_from_slice(&self.args.dnsname);
        let mut addresses = vec![IpAddr::V4(Ipv4Addr::LOCALHOST), address];
        addresses.dedup();
        let request = CertRequest {
            usage: CertUsage::Server,
            names: &names,
            addresses: &addresses,
            days: self.args.days,
        };
        let cert = certs::issue(&self.ca, &request)?;
        let dir = Path::new(&name);
        let mut files = vec![
            (
                dir.join("lictor.hcl"),
                self.configuration(&name, address, out),
                0o600,
            ),
            (dir.join("ca.pem"), self.ca.certificate.clone(), 0o644),
            (dir.join("server.pem"), cert.certificate, 0o644),
            (dir.join("server-key.pem"), cert.key, 0o600),
        ];
        if !self.is_in_place() {
            let file = dir.join("lictor.service.d/init.conf");
            files.push((file, SYSTEMD_DROP_IN.to_owned(), 0o644));
        }
        Ok(files)
    }

    fn is_in_place(&self) -> bool {
        self.args.in_place == Some(true)
    }

    fn configuration(&self, name: &str, address: IpAddr, out: &Path) -> String {
        let (config, data) = if self.is_in_place() {
            let dir = out.join(name);
            (dir.clone(), dir.join("data"))
        } else {
            (PathBuf::from(CONFIG_DIR), PathBuf::from(DATA_DIR))
        };
        let file = |name: &str| quoted(&config.join(name).to_string_lossy());
        let (addresses, first) = (self.args.bind.iter(), self.first.as_ref());
        let servers: Vec<_> = addresses.map(|address| quoted(&address.to_string())).collect();
        format!(
            r#"# Generated by `lictor init`. Each server has its own node name and addresses.
datacenter       = {dc}
node_name        = {name}
data_dir         = {data}
server           = true
bootstrap_expect = {count}
bind_addr        = {address}
retry_join       = [{servers}]

# Clients must use HTTPS and present an ACL token.
client_addr = {address}
ports {{
  http  = -1
  https = {HTTPS_PORT}
}}
acl {{
  enabled        = true
  default_policy = "deny"
  tokens {{
    {token_kind} = {token}
  }}
}}

# Servers authenticate each other with mutual TLS. Run `lictor reload` after renewing the certificates.
tls {{
  defaults {{
    ca_file   = {ca}
    cert_file = {certificate}
    key_file  = {key}
  }}
  internal_rpc {{
    verify_incoming        = true
    verify_outgoing        = true
    verify_server_hostname = true
  }}
}}
# Shared key that protects the server RPC port even if the TLS settings above are removed.
encrypt = {cluster_key}
{federation}"#,
            dc = quoted(&self.args.dc),
            name = quoted(name),
            data = quoted(&data.to_string_lossy()),
            count = servers.len(),
            address = quoted(&address.to_string()),
            servers = servers.join(", "),
            token_kind = first.map_or("initial_management", |_| "replication"),
            token = quoted(&self.token),
            ca = file("ca.pem"),
            certificate = file("server.pem"),
            key = file("server-key.pem"),
            cluster_key = quoted(&self.key),
            federation = first.map(FirstDatacenter::settings).unwrap_or_default(),
        )
    }
}

/// Quotes `text` as an HCL string literal. HCL uses the same escapes as JSON.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Prints instructions for starting the cluster and connecting to it.
fn print_next_steps(cluster: &ClusterPlan<'_>, ui: &mut Ui<'_>) -> std::io::Result<()> {
    let args = cluster.args;
    let out = args.out.display();
    match &cluster.first {
        None => ui.line(format_args!(
            "Created {out}/. Do not copy {out}/authority to the servers: it contains the CA private key.\n"
        ))?,
        Some(FirstDatacenter { name, .. }) => ui.line(format_args!(
            "Created {out}/, with the CA and the cluster key of datacenter {name}, whose servers need no change.\n\
             Open TCP port 8302 between the servers of all datacenters.\n"
        ))?,
    }
    let servers = (1..).zip(&args.bind);
    if cluster.is_in_place() {
        ui.line("1. Start each server in a separate terminal:\n")?;
        for (number, _) in servers {
            ui.line(format_args!("   lictor agent -config-dir={out}/server-{number}"))?;
        }
    } else {
        ui.line("1. Copy each server's directory to its host:\n")?;
        for (number, address) in servers {
            let host = host(*address);
            ui.line(format_args!(
                "   scp -r {out}/server-{number}/. {host}:lictor-config"
            ))?;
        }
        ui.line(format_args!(
            "\n   Then run these commands on each host. A server that keeps the data of an earlier start stays a \
             cluster of its own.\n\n   \
             sudo systemctl stop lictor\n   \
             sudo mv -T --backup=numbered {DATA_DIR} {DATA_DIR}.old\n   \
             sudo cp -r lictor-config/. {CONFIG_DIR}/ && rm -r lictor-config\n   \
             sudo install -D -m 644 -t /etc/systemd/system/lictor.service.d {CONFIG_DIR}/lictor.service.d/init.conf\n   \
             sudo systemctl daemon-reload && sudo systemctl start lictor"
        ))?;
    }
    let first = args.bind.first().copied().map(host).unwrap_or_default();
    let ca = std::path::absolute(args.out.join("ca.pem"))?;
    let ca = ca.display();
    if let Some(FirstDatacenter { primary, .. }) = &cluster.first {
        let dc = args.dc.to_ascii_lowercase();
        return ui.line(format_args!(
            "\n2. Create the token with which {dc} copies the ACLs of datacenter {primary}. Until then, {dc} denies all requests.\n   \
             Run these commands against {primary}, with its management token:\n\n   \
             lictor acl policy create -name=replication-{dc} -rules='acl = \"write\"'\n   \
             lictor acl token create -description=replication-{dc} -policy-name=replication-{dc} \
             -secret=@{out}/{REPLICATION_TOKEN_FILE}\n\n\
             3. Connect to the new cluster. The tokens of {primary} work there within a few seconds:\n\n   \
             export CONSUL_HTTP_ADDR=https://{first}:{HTTPS_PORT}\n   export CONSUL_CACERT={ca}\n   \
             lictor acl replication status\n   lictor doctor"
        ));
    }
    ui.line(format_args!(
        "\n2. Connect to the cluster once all servers are running. This management token has full access:\n\n   \
         export CONSUL_HTTP_ADDR=https://{first}:{HTTPS_PORT}\n   export CONSUL_CACERT={ca}\n   \
         export CONSUL_HTTP_TOKEN={}\n   lictor members\n   lictor doctor\n\n\
         The web UI is at https://{first}:{HTTPS_PORT}/ui/. Import {out}/ca.pem into the browser first.\n\
         The token is also stored in {out}/server-*/lictor.hcl, as acl.tokens.initial_management.\n\
         To revoke it, remove that setting on every server, run `lictor reload` on each, and delete the token.",
        cluster.token
    ))
}

/// Formats an IP address for use before a port, with brackets around an IPv6 address.
fn host(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => address.to_string(),
        IpAddr::V6(address) => format!("[{address}]"),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use crate::testing::run;

    #[test]
    fn generates_valid_private_files_for_each_server() {
        let dir = tempfile::tempdir().expect("failed to create temporary directory");
        let out = dir.path().join("cluster");
        let line = format!(
            "lictor init -dc=east -bind=10.0.0.1,10.0.0.2,::1 -dnsname=kv.example -out={}",
            out.display()
        );

        let result = run(&line, "", &[]);

        assert_eq!(result.failure, None);
        for number in 1..=3 {
            let server = out.join(format!("server-{number}"));
            let valid = run(&format!("lictor validate {}", server.display()), "", &[]);
            assert_eq!(valid.out, "Configuration is valid!\n", "{valid:?}");
            for secret in ["lictor.hcl", "server-key.pem"] {
                let mode = fs::metadata(server.join(secret))
                    .expect("the secret file should exist")
                    .permissions()
                    .mode();
                assert_eq!(mode & 0o777, 0o600, "{secret}");
            }
            let text = fs::read_to_string(server.join("lictor.hcl"))
                .expect("failed to read generated configuration");
            let token = text
                .split("initial_management = \"")
                .nth(1)
                .expect("the configuration should contain a management token");
            let token = token
                .split('"')
                .next()
                .expect("the token should be a quoted string");
            assert_eq!(
                result.out.matches(token).count(),
                1,
                "the token should be printed exactly once"
            );
        }
        let mode = fs::metadata(&out)
            .expect("the output directory should exist")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o700);
        assert!(result.out.contains("scp -r "), "{}", result.out);
        let guide = include_str!("../../../../docs/getting-started/install.md");
        let commands = result
            .out
            .lines()
            .map(str::trim)
            .filter(|line| line.starts_with("sudo "));
        let commands = commands.collect::<Vec<_>>().join("\n");
        assert!(
            commands.contains("/var/lib/lictor.old") && guide.contains(&commands),
            "{commands}"
        );

        let error = run(&line, "", &[]).failure.expect("a second run should fail");
        assert!(error.ends_with("cluster: file exists"), "{error}");
    }

    #[test]
    fn invalid_datacenter_is_rejected_before_writing() {
        let dir = tempfile::tempdir().expect("failed to create temporary directory");
        let out = dir.path().join("cluster");

        let result = run(&format!("lictor init -dc=a\"b -out={}", out.display()), "", &[]);

        assert!(result.failure.is_some());
        assert!(!out.exists());
    }

    #[test]
    fn in_place_configuration_passes_doctor() {
        let dir = tempfile::tempdir().expect("failed to create temporary directory");
        let out = dir.path().join("cluster");
        run(&format!("lictor init -in-place -out={}", out.display()), "", &[]);

        let result = run(&format!("lictor doctor {}/server-1", out.display()), "", &[]);

        assert_eq!((result.out.as_str(), result.code), ("No problems found.\n", 0));
    }
}
