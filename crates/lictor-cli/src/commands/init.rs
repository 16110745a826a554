//! Implements `init`, which generates a configuration directory for each server of a new cluster, with TLS
//! and ACLs enabled from the first start.
//!
//! ```text
//! cluster/ca.pem             CA certificate for clients
//! cluster/authority/         CA certificate and private key; must not be copied to servers
//! cluster/server-1/          /etc/lictor of the first server: lictor.hcl, its certificate, a systemd drop-in
//! ```

use std::fs::DirBuilder;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use lictor_peer::certs::{self, Authority, CertificateError, Pair, Request, Use};
use uuid::Uuid;

use super::tls::create;
use super::{Failure, Outcome, Ui, keygen};
use crate::args::init::InitArgs;
use crate::client::os_error;
use crate::config::Sources;

const CONFIG_DIR: &str = "/etc/lictor";
const DATA_DIR: &str = "/var/lib/lictor";
/// Consul's conventional HTTPS port.
const HTTPS_PORT: u16 = 8501;
/// Validity period of the generated CA certificate.
const AUTHORITY_DAYS: u32 = 3650;

/// A systemd drop-in that grants the `lictor` group access to the configuration. Files copied to the host are
/// owned by root, but the server runs as its own user.
const DROP_IN: &str = "\
# Lets the service read what root has put into /etc/lictor, and nobody else. Copy this folder to /etc/systemd/system.
[Service]
ExecStartPre=+/bin/sh -c 'chown -R root:lictor /etc/lictor && chmod -R u=rwX,g=rX,o= /etc/lictor'
ExecReload=
ExecReload=+/bin/sh -c 'chown -R root:lictor /etc/lictor && chmod -R u=rwX,g=rX,o= /etc/lictor'
ExecReload=/bin/kill -HUP $MAINPID
# What the server leaves behind when it crashes would hold keys and values.
LimitCORE=0
";

/// Settings and secrets shared by all servers of the new cluster.
struct Cluster<'a> {
    args: &'a InitArgs,
    authority: Pair,
    key: String,
    token: String,
}

/// A file to generate: its path relative to the output directory, its contents, and its Unix mode.
type Planned = (PathBuf, String, u32);

pub(crate) fn run(args: &InitArgs, ui: &mut Ui<'_>) -> Outcome {
    let unmade = |error: CertificateError| Failure(format!("Error generating certificates: {error}"));
    let out = std::path::absolute(&args.out)?;
    let authority = Authority {
        common_name: "Lictor Agent CA",
        days: AUTHORITY_DAYS,
        permitted_domains: &[],
    };
    let cluster = Cluster {
        args,
        authority: certs::create_authority(&authority).map_err(unmade)?,
        key: keygen::new_key()?,
        token: Uuid::new_v4().to_string(),
    };
    let mut files: Vec<Planned> = vec![
        ("ca.pem".into(), cluster.authority.certificate.clone(), 0o644),
        // These are the file names that `tls cert create` uses by default.
        (
            "authority/lictor-agent-ca.pem".into(),
            cluster.authority.certificate.clone(),
            0o644,
        ),
        (
            "authority/lictor-agent-ca-key.pem".into(),
            cluster.authority.key.clone(),
            0o600,
        ),
    ];
    for (number, address) in (1..).zip(&args.bind) {
        let server = cluster.server(number, *address, &out).map_err(unmade)?;
        let sources = Sources {
            fragments: vec![server[0].1.clone()],
            ..Sources::default()
        };
        // Validate the generated configuration, because the datacenter name may be invalid.
        sources.load().map_err(|error| Failure(error.to_string()))?;
        files.extend(server);
    }
    write(&out, &files)?;
    tell(&cluster, ui)?;
    Ok(())
}

/// Creates the output directory, which must not exist yet, and writes all files into it.
fn write(out: &Path, files: &[Planned]) -> Outcome {
    let failed = |path: &Path, error| {
        let reason = os_error(&error);
        Failure(format!("Error writing {}: {reason}", path.display()))
    };
    let mut folders = DirBuilder::new();
    folders.mode(0o700);
    folders.create(out).map_err(|error| failed(out, error))?;
    folders.recursive(true);
    for (name, text, mode) in files {
        let path = out.join(name);
        let folder = path.parent().unwrap_or(out);
        folders.create(folder).map_err(|error| failed(folder, error))?;
        create(&path, text, *mode).map_err(|error| failed(&path, error))?;
    }
    Ok(())
}

impl Cluster<'_> {
    /// Generates the files of one server. The configuration file is the first element.
    fn server(&self, number: usize, address: IpAddr, out: &Path) -> Result<Vec<Planned>, CertificateError> {
        let name = format!("server-{number}");
        let dc = &self.args.dc;
        let mut names = vec![
            format!("server.{dc}.lictor"),
            format!("{name}.server.{dc}.lictor"),
        ];
        names.push("localhost".to_owned());
        names.extend_from_slice(&self.args.dnsname);
        let mut addresses = vec![IpAddr::V4(Ipv4Addr::LOCALHOST), address];
        addresses.dedup();
        let request = Request {
            purpose: Use::Server,
            names: &names,
            addresses: &addresses,
            days: self.args.days,
        };
        let own = certs::issue(&self.authority, &request)?;
        let folder = Path::new(&name);
        let mut files = vec![
            (
                folder.join("lictor.hcl"),
                self.configuration(&name, address, out),
                0o600,
            ),
            (folder.join("ca.pem"), self.authority.certificate.clone(), 0o644),
            (folder.join("server.pem"), own.certificate, 0o644),
            (folder.join("server-key.pem"), own.key, 0o600),
        ];
        if !self.is_in_place() {
            let file = folder.join("lictor.service.d/init.conf");
            files.push((file, DROP_IN.to_owned(), 0o644));
        }
        Ok(files)
    }

    fn is_in_place(&self) -> bool {
        self.args.in_place == Some(true)
    }

    fn configuration(&self, name: &str, address: IpAddr, out: &Path) -> String {
        let (config, data) = if self.is_in_place() {
            let folder = out.join(name);
            (folder.clone(), folder.join("data"))
        } else {
            (PathBuf::from(CONFIG_DIR), PathBuf::from(DATA_DIR))
        };
        let file = |name: &str| quoted(&config.join(name).to_string_lossy());
        let servers: Vec<_> = self
            .args
            .bind
            .iter()
            .map(|address| quoted(&address.to_string()))
            .collect();
        format!(
            r#"# Made by `lictor init`. On all servers the same but for node_name and bind_addr.
datacenter       = {dc}
node_name        = {name}
data_dir         = {data}
server           = true
bootstrap_expect = {count}
bind_addr        = {address}
retry_join       = [{servers}]

# Clients come by HTTPS, and bring a token.
client_addr = {address}
ports {{
  http  = -1
  https = {HTTPS_PORT}
}}
acl {{
  enabled        = true
  default_policy = "deny"
  tokens {{
    initial_management = {token}
  }}
}}

# Servers know each other by certificates. `lictor reload` takes renewed files.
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
# What they would go by without: the port for other servers is never open.
encrypt = {cluster_key}
"#,
            dc = quoted(&self.args.dc),
            name = quoted(name),
            data = quoted(&data.to_string_lossy()),
            count = servers.len(),
            address = quoted(&address.to_string()),
            servers = servers.join(", "),
            token = quoted(&self.token),
            ca = file("ca.pem"),
            certificate = file("server.pem"),
            key = file("server-key.pem"),
            cluster_key = quoted(&self.key),
        )
    }
}

/// Quotes `text` as an HCL string literal. HCL uses the same escapes as JSON.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Prints instructions for starting the cluster and connecting to it.
fn tell(cluster: &Cluster<'_>, ui: &mut Ui<'_>) -> std::io::Result<()> {
    let args = cluster.args;
    let out = args.out.display();
    ui.line(format_args!(
        "Created {out}/. Do not copy {out}/authority to the servers: it contains the CA private key.\n"
    ))?;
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
                "   scp -r {out}/server-{number}/. root@{host}:{CONFIG_DIR}/"
            ))?;
        }
        ui.line(format_args!(
            "\n   Then start Lictor on each host. {DATA_DIR} must be empty, so remove any data from \
             an earlier start:\n\n   cp -r {CONFIG_DIR}/lictor.service.d /etc/systemd/system/\n   \
             systemctl daemon-reload && systemctl restart lictor"
        ))?;
    }
    let first = args.bind.first().copied().map(host).unwrap_or_default();
    ui.line(format_args!(
        "\n2. Connect to the cluster. This management token has full access and is printed only \
         once:\n\n   export CONSUL_HTTP_ADDR=https://{first}:{HTTPS_PORT}\n   export \
         CONSUL_CACERT={out}/ca.pem\n   export CONSUL_HTTP_TOKEN={}\n   lictor members\n   lictor \
         doctor",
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
    fn each_server_gets_all_that_it_needs_and_nobody_else_can_read_it() {
        let folder = tempfile::tempdir().expect("failed to create temporary directory");
        let out = folder.path().join("cluster");
        let line = format!(
            "lictor init -dc=east -bind=10.0.0.1,10.0.0.2,::1 -dnsname=kv.example -out={}",
            out.display()
        );

        let ran = run(&line, "", &[]);

        assert_eq!(ran.failed, None);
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
                ran.out.matches(token).count(),
                1,
                "the token should be printed exactly once"
            );
        }
        let mode = fs::metadata(&out)
            .expect("the output directory should exist")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o700);
        assert!(ran.out.contains("scp -r "), "{}", ran.out);

        let again = run(&line, "", &[]).failed.expect("a second run should fail");
        assert!(again.ends_with("cluster: file exists"), "{again}");
    }

    #[test]
    fn a_name_that_is_none_is_refused_before_anything_is_written() {
        let folder = tempfile::tempdir().expect("failed to create temporary directory");
        let out = folder.path().join("cluster");

        let ran = run(&format!("lictor init -dc=a\"b -out={}", out.display()), "", &[]);

        assert!(ran.failed.is_some());
        assert!(!out.exists());
    }

    #[test]
    fn what_is_run_in_place_is_found_to_be_closed() {
        let folder = tempfile::tempdir().expect("failed to create temporary directory");
        let out = folder.path().join("cluster");
        run(&format!("lictor init -in-place -out={}", out.display()), "", &[]);

        let ran = run(&format!("lictor doctor {}/server-1", out.display()), "", &[]);

        assert_eq!((ran.out.as_str(), ran.code), ("No problems found.\n", 0));
    }
}
