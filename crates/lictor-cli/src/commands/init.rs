//! Implements `init`, which generates a bundle for each host of a new cluster, with TLS and ACLs enabled from the
//! first start. `install` installs a bundle on its host.
//!
//! ```text
//! cluster/ca.pem             CA certificate for clients
//! cluster/authority/         CA certificate and private key; must not be copied to servers
//! cluster/dns-token          secret of the token with which the agents serve DNS; the operator creates that token
//! cluster/server-1/          bundle of the first server: lictor.hcl, ca.pem, its certificate and its key
//! cluster/client-1/          bundle of the first client agent
//! ```
//!
//! With `-federate-with`, the CA and the cluster key come from such a directory, and the new one has no `authority`. It has
//! the file `replication-token` instead, because the new datacenter replicates its ACLs from the first one's primary.

mod clients;
mod first_datacenter;

use std::collections::BTreeSet;
use std::fs::DirBuilder;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use lictor_client::os_error;
use lictor_config::{ConfigSources, RuntimeConfig};
use lictor_peer::certs::{self, CaParams, CertKeyPair, CertRequest, CertUsage, CertificateError};
use uuid::Uuid;

use self::first_datacenter::FirstDatacenter;
use super::tls::create_new_file;
use super::{CommandError, CommandResult, Ui, keygen};
use crate::args::init::InitArgs;

pub(super) const CONFIG_FILE: &str = "lictor.hcl";
pub(super) const CONFIG_DIR: &str = "/etc/lictor";
pub(super) const DATA_DIR: &str = "/var/lib/lictor";
/// Consul's conventional HTTPS port.
const HTTPS_PORT: u16 = 8501;
/// The CA's files have the names that `tls cert create` expects by default, so that it can issue more certificates.
const CA_CERTIFICATE_FILE: &str = "authority/consul-agent-ca.pem";
const CA_KEY_FILE: &str = "authority/consul-agent-ca-key.pem";
const DNS_TOKEN_FILE: &str = "dns-token";
const REPLICATION_TOKEN_FILE: &str = "replication-token";
/// The default of the setting `domain`.
const DEFAULT_DOMAIN: &str = "consul";
/// Validity period of the generated CA certificate.
const CA_VALIDITY_DAYS: u32 = 3650;

/// Settings and secrets shared by all servers of the new cluster.
struct ClusterPlan<'a> {
    args: &'a InitArgs,
    ca: CertKeyPair,
    key: String,
    /// The secret of the management token, or with `first`, of the replication token.
    token: String,
    dns_token: String,
    /// The datacenter to federate with.
    first: Option<FirstDatacenter>,
}

/// The bundle of one server or client agent.
struct BundlePlan<'a> {
    args: &'a InitArgs,
    /// The absolute path of the output directory.
    out: &'a Path,
    /// The name of the node and of the bundle's directory.
    name: String,
    address: IpAddr,
}

/// A file to generate: its path relative to the output directory, its contents, and its Unix mode.
type PlannedFile = (PathBuf, String, u32);

pub(crate) fn run(args: &InitArgs, ui: &mut Ui<'_>) -> CommandResult {
    if let Some(dir) = &args.add_to {
        return clients::add_to(dir, args, ui);
    }
    check_addresses(args.bind.iter().chain(&args.client).copied())?;
    let out = std::path::absolute(&args.out)?;
    let cluster = ClusterPlan::new(args)?;
    let plan = |(number, &address)| BundlePlan {
        args,
        out: &out,
        name: format!("server-{number}"),
        address,
    };
    let mut plans: Vec<_> = (1_u64..).zip(&args.bind).map(plan).collect();
    let (mut files, mut servers) = (cluster.shared_files(), Vec::new());
    for plan in &plans {
        // Loading the configuration validates it, because the datacenter name may be invalid.
        servers.push(load(cluster.configuration(plan))?);
        files.extend(cluster.server_files(plan)?);
    }
    for plan in clients::plans(args, &out, 1) {
        files.extend(clients::bundle_files(&plan, &cluster.ca, &servers)?);
        plans.push(plan);
    }
    let created = DirBuilder::new().mode(0o700).create(&out);
    created.map_err(|error| write_error(&out, &error))?;
    write_files(&out, &files)?;
    Ok(print_next_steps(&cluster, &plans, ui)?)
}

/// Checks that agents at these addresses can reach each other.
fn check_addresses(addresses: impl Iterator<Item = IpAddr>) -> CommandResult {
    let mut seen = BTreeSet::<IpAddr>::new();
    for address in addresses {
        let problem = if address.is_unspecified() {
            "is not the address of a host. Pass the one at which the other agents reach it"
        } else if seen.contains(&address) {
            "is the address of two agents. Each needs its own"
        } else if seen
            .iter()
            .any(|other| other.is_loopback() != address.is_loopback())
        {
            "cannot reach all other agents, because only some have loopback addresses. Pass the servers' addresses in -bind"
        } else {
            seen.insert(address);
            continue;
        };
        return Err(CommandError::error(format_args!("{address} {problem}")));
    }
    Ok(())
}

fn load(configuration: String) -> Result<RuntimeConfig, CommandError> {
    let sources = ConfigSources {
        fragments: vec![configuration],
        ..ConfigSources::default()
    };
    sources.load().map_err(|error| CommandError(error.to_string()))
}

/// Writes new files into the output directory. After a failure, such as a full disk, it removes them, because a partial bundle
/// would block a second attempt.
fn write_files(out: &Path, files: &[PlannedFile]) -> CommandResult {
    let mut new_paths = Vec::new();
    let result = files.iter().try_for_each(|(name, text, mode)| {
        let path = out.join(name);
        let dir = path.parent().unwrap_or(out);
        let created = DirBuilder::new().mode(0o700).recursive(true).create(dir);
        created.map_err(|error| write_error(dir, &error))?;
        let written = create_new_file(&path, text, *mode);
        // A concurrent run may have chosen the same name and written the file first. That file must stay.
        if written.as_ref().err().map(std::io::Error::kind) != Some(ErrorKind::AlreadyExists) {
            new_paths.push(path.clone());
        }
        written.map_err(|error| write_error(&path, &error))
    });
    for path in new_paths.iter().rev().filter(|_| result.is_err()) {
        // The last file may not have been created, and a directory that has other files must stay.
        let _ = std::fs::remove_file(path);
        let _ = std::fs::remove_dir(path.parent().unwrap_or(out));
    }
    result
}

fn write_error(path: &Path, error: &std::io::Error) -> CommandError {
    CommandError(format!("Error writing {}: {}", path.display(), os_error(error)))
}

#[expect(clippy::needless_pass_by_value, reason = "passed directly to map_err")]
fn certificate_error(error: CertificateError) -> CommandError {
    CommandError(format!("Error generating certificates: {error}"))
}

impl BundlePlan<'_> {
    fn is_in_place(&self) -> bool {
        self.args.in_place == Some(true)
    }

    /// Returns the path at which the agent will find the bundle's file `name`, as an HCL string.
    fn quoted_path(&self, name: &str) -> String {
        let dir = if self.is_in_place() {
            self.out.join(&self.name)
        } else {
            PathBuf::from(CONFIG_DIR)
        };
        quoted(&dir.join(name).to_string_lossy())
    }

    fn quoted_data_dir(&self) -> String {
        if self.is_in_place() {
            self.quoted_path("data")
        } else {
            quoted(DATA_DIR)
        }
    }

    /// Returns the files of the bundle, with a new certificate for `names`, the agent's address and the loopback address.
    fn files(
        &self,
        configuration: String,
        ca: &CertKeyPair,
        usage: CertUsage,
        mut names: Vec<String>,
    ) -> Result<Vec<PlannedFile>, CommandError> {
        names.push("localhost".to_owned());
        let mut addresses = vec![IpAddr::V4(Ipv4Addr::LOCALHOST), self.address];
        addresses.dedup();
        let role = if usage == CertUsage::Server {
            "server"
        } else {
            "client"
        };
        let request = CertRequest {
            usage,
            names: &names,
            addresses: &addresses,
            days: self.args.days,
        };
        let pair = certs::issue(ca, &request).map_err(certificate_error)?;
        let dir = Path::new(&self.name);
        Ok(vec![
            (dir.join(CONFIG_FILE), configuration, 0o600),
            (dir.join("ca.pem"), ca.certificate.clone(), 0o644),
            (dir.join(format!("{role}.pem")), pair.certificate, 0o644),
            (dir.join(format!("{role}-key.pem")), pair.key, 0o600),
        ])
    }
}

impl<'a> ClusterPlan<'a> {
    fn new(args: &'a InitArgs) -> Result<Self, CommandError> {
        let ca = CaParams {
            common_name: "Lictor Agent CA",
            days: CA_VALIDITY_DAYS,
            permitted_domains: &[],
        };
        let first = args.federate_with.as_deref();
        let first = first.map(|dir| FirstDatacenter::load(dir, args)).transpose()?;
        let (ca, key) = match &first {
            Some(first) => (first.ca.clone(), first.key.clone()),
            None => (
                certs::create_ca(&ca).map_err(certificate_error)?,
                keygen::new_key()?,
            ),
        };
        Ok(Self {
            args,
            ca,
            key,
            token: Uuid::new_v4().to_string(),
            dns_token: Uuid::new_v4().to_string(),
            first,
        })
    }

    /// Returns the files that belong to no bundle.
    fn shared_files(&self) -> Vec<PlannedFile> {
        let mut files: Vec<PlannedFile> = vec![
            ("ca.pem".into(), self.ca.certificate.clone(), 0o644),
            (DNS_TOKEN_FILE.into(), format!("{}\n", self.dns_token), 0o600),
        ];
        if self.first.is_some() {
            files.push((REPLICATION_TOKEN_FILE.into(), format!("{}\n", self.token), 0o600));
        } else {
            files.push((CA_CERTIFICATE_FILE.into(), self.ca.certificate.clone(), 0o644));
            files.push((CA_KEY_FILE.into(), self.ca.key.clone(), 0o600));
        }
        files
    }

    fn server_files(&self, plan: &BundlePlan<'_>) -> Result<Vec<PlannedFile>, CommandError> {
        let (name, dc) = (&plan.name, &self.args.dc);
        let domain = self.first.as_ref().map_or(DEFAULT_DOMAIN, |first| &first.domain);
        let mut names = vec![
            format!("server.{dc}.{domain}"),
            format!("{name}.server.{dc}.{domain}"),
        ];
        names.extend_from_slice(&self.args.dnsname);
        plan.files(self.configuration(plan), &self.ca, CertUsage::Server, names)
    }

    fn configuration(&self, plan: &BundlePlan<'_>) -> String {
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
  enabled                  = true
  default_policy           = "deny"
  enable_token_persistence = true
  tokens {{
    {token_kind} = {token}
    dns = {dns_token}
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
            name = quoted(&plan.name),
            data = plan.quoted_data_dir(),
            count = servers.len(),
            address = quoted(&plan.address.to_string()),
            servers = servers.join(", "),
            token_kind = first.map_or("initial_management", |_| "replication"),
            token = quoted(&self.token),
            dns_token = quoted(&self.dns_token),
            ca = plan.quoted_path("ca.pem"),
            certificate = plan.quoted_path("server.pem"),
            key = plan.quoted_path("server-key.pem"),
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
fn print_next_steps(
    cluster: &ClusterPlan<'_>,
    plans: &[BundlePlan<'_>],
    ui: &mut Ui<'_>,
) -> std::io::Result<()> {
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
    print_installation("1. ", &args.out, plans, ui)?;
    let first = args.bind.first().copied().map(host).unwrap_or_default();
    let ca = std::path::absolute(args.out.join("ca.pem"))?;
    let (ca, dc) = (ca.display(), args.dc.to_ascii_lowercase());
    let create_dns_token = format!(
        "lictor acl token create -description=dns-{dc} -templated-policy=builtin/dns -secret=@{out}/{DNS_TOKEN_FILE}"
    );
    if let Some(FirstDatacenter { primary, .. }) = &cluster.first {
        return ui.line(format_args!(
            "\n2. Create the token with which {dc} replicates the ACLs of {primary}, and the one with which it serves DNS.\n   \
             Until then, {dc} denies all requests. Run these commands against {primary}, with its management token:\n\n   \
             lictor acl policy create -name=replication-{dc} -rules='acl = \"write\"'\n   \
             lictor acl token create -description=replication-{dc} -policy-name=replication-{dc} \
             -secret=@{out}/{REPLICATION_TOKEN_FILE}\n   {create_dns_token}\n\n\
             3. Connect to the new cluster. The tokens of {primary} work there within a few seconds:\n\n   \
             export CONSUL_HTTP_ADDR=https://{first}:{HTTPS_PORT}\n   export CONSUL_CACERT={ca}\n   \
             lictor acl replication status\n   lictor doctor"
        ));
    }
    ui.line(format_args!(
        "\n2. Connect to the cluster once all servers are running. This management token has full access:\n\n   \
         export CONSUL_HTTP_ADDR=https://{first}:{HTTPS_PORT}\n   export CONSUL_CACERT={ca}\n   \
         export CONSUL_HTTP_TOKEN={}\n   lictor members\n   lictor doctor\n\n\
         3. Create the token with which the agents serve DNS. Any host can then look up services on port 8600:\n\n   \
         {create_dns_token}\n\n\
         The web UI is at https://{first}:{HTTPS_PORT}/ui/. Import {out}/ca.pem into the browser first.\n\
         The management token is also stored in {out}/server-*/lictor.hcl, as acl.tokens.initial_management.\n\
         To revoke it, remove that setting there and on every server, run `lictor reload` on each, and delete the token.",
        cluster.token
    ))
}

/// Prints how to start the agents of `plans`, whose bundles are in `out`. The text begins with `step`.
fn print_installation(
    step: &str,
    out: &Path,
    plans: &[BundlePlan<'_>],
    ui: &mut Ui<'_>,
) -> std::io::Result<()> {
    let out = out.display();
    if plans.iter().any(BundlePlan::is_in_place) {
        ui.line(format_args!("{step}Start each agent in a separate terminal:\n"))?;
        let print =
            |plan: &BundlePlan<'_>| ui.line(format_args!("   lictor agent -config-dir={out}/{}", plan.name));
        return plans.iter().try_for_each(print);
    }
    ui.line(format_args!("{step}Copy each bundle to its host:\n"))?;
    for BundlePlan { name, address, .. } in plans {
        ui.line(format_args!("   scp -r {out}/{name} {}:", host(*address)))?;
    }
    ui.line("\n   Then install Lictor's package on each host, and run its command there:\n")?;
    plans
        .iter()
        .try_for_each(|plan| ui.line(format_args!("   sudo lictor install {}", plan.name)))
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
            "lictor init -dc=east -bind=10.0.0.1,10.0.0.2,::2 -dnsname=kv.example -out={}",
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
        assert!(
            result.out.contains("sudo lictor install server-3\n"),
            "{}",
            result.out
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
    fn flags_that_would_give_unusable_certificates_are_rejected() {
        for (line, is_valid) in [
            ("init -days=1 -dnsname=*.kv.example", true),
            ("init -days=0", false),
            ("init -days=3000000", false),
            ("tls ca create -days=3000000", false),
            ("tls cert create -server -days=3000000", false),
            ("init -dnsname=a.example,b.example", false),
            ("init -dnsname=https://a.example", false),
        ] {
            let argv = ["lictor"]
                .into_iter()
                .chain(line.split(' '))
                .map(std::ffi::OsString::from);

            assert_eq!(crate::parse(argv).is_ok(), is_valid, "{line}");
        }
    }

    #[test]
    fn failed_write_removes_only_its_own_files() {
        let dir = tempfile::tempdir().expect("failed to create temporary directory");
        fs::write(dir.path().join("taken"), "old").expect("failed to write a file");
        let files =
            ["client-1/first", "client-1/second", "taken"].map(|name| (name.into(), "new".to_owned(), 0o600));

        assert!(super::write_files(dir.path(), &files).is_err());

        assert!(!dir.path().join("client-1").exists());
        assert_eq!(fs::read(dir.path().join("taken")).ok(), Some(b"old".to_vec()));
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
