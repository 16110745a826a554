//! Reads the output directory of an earlier `init`, for a datacenter that federates with it or for further client agents.

use std::net::SocketAddr;
use std::path::Path;

use lictor_client::os_error;
use lictor_config::{ConfigSources, RuntimeConfig};
use lictor_peer::certs::{self, CaSummary, CertKeyPair, CertRequest, CertUsage};
use time::OffsetDateTime;

use super::{CA_CERTIFICATE_FILE, CA_KEY_FILE, DEFAULT_DOMAIN, quoted};
use crate::args::init::InitArgs;
use crate::commands::CommandError;

/// The default of `ports.serf_wan`.
const WAN_PORT: u16 = 8302;
/// Maximum length of the name of a federated datacenter.
const NAME_MAX_BYTES: usize = 63;

/// The credentials and addresses of the datacenter that has the CA, from which a new one is generated.
pub(super) struct FirstDatacenter {
    pub(super) name: String,
    /// The datacenter that has its ACLs. After a promotion, that is another one.
    pub(super) primary: String,
    pub(super) domain: String,
    pub(super) ca: CertKeyPair,
    pub(super) key: String,
    /// The addresses at which other datacenters reach its servers.
    servers: Vec<SocketAddr>,
}

impl FirstDatacenter {
    /// Reads `dir`, and checks that the datacenter that `args` describes can federate with it.
    pub(super) fn load(dir: &Path, args: &InitArgs) -> Result<Self, CommandError> {
        Self::read(dir)
            .and_then(|first| first.check_addition(args).map(|()| first))
            .map_err(|reason| CommandError(format!("Error federating with {}: {reason}", dir.display())))
    }

    fn read(dir: &Path) -> Result<Self, String> {
        let ca = read_ca(dir)?;
        let configs = read_servers(dir)?;
        let first = &configs[0];
        let key = first
            .encrypt
            .clone()
            .ok_or("its servers have no cluster key. Set encrypt to the current key")?;
        let wan = configs.iter().filter_map(|config| config.wan.as_ref());
        let servers: Vec<_> = wan
            .map(|wan| SocketAddr::new(wan.advertise_addr, wan.port.unwrap_or(WAN_PORT)))
            .collect();
        if servers.is_empty() {
            return Err("federation is disabled on its servers. Remove ports.serf_wan = -1".to_owned());
        }
        Ok(Self {
            name: first.datacenter.clone(),
            primary: first.primary_datacenter.clone(),
            domain: first.dns.domain.trim_end_matches('.').to_owned(),
            ca,
            key,
            servers,
        })
    }

    fn check_addition(&self, args: &InitArgs) -> Result<(), String> {
        if args.dc.eq_ignore_ascii_case(&self.name) {
            return Err(format!(
                "its datacenter is also named {}. Choose another name with -dc",
                self.name
            ));
        }
        if args.dc.eq_ignore_ascii_case(&self.primary) {
            return Err(format!(
                "its primary datacenter is also named {}. Choose another name with -dc",
                self.primary
            ));
        }
        if args.dc.len().max(self.name.len()) > NAME_MAX_BYTES {
            return Err(format!(
                "the name of a federated datacenter has at most {NAME_MAX_BYTES} characters"
            ));
        }
        let mut addresses = args.bind.iter();
        if let Some(address) =
            addresses.find(|address| self.servers.contains(&SocketAddr::new(**address, WAN_PORT)))
        {
            return Err(format!(
                "{address} is the address of one of its servers. Pass the new servers' addresses in -bind"
            ));
        }
        Ok(())
    }

    /// Returns the configuration that the new datacenter's servers need besides the CA and the cluster key.
    pub(super) fn settings(&self) -> String {
        let servers: Vec<_> = self
            .servers
            .iter()
            .map(|address| quoted(&address.to_string()))
            .collect();
        let domain = match self.domain.as_str() {
            DEFAULT_DOMAIN => String::new(),
            domain => format!("domain = {}\n", quoted(domain)),
        };
        format!(
            "\n# The servers of datacenter {}, which introduce all other datacenters.\nretry_join_wan = [{}]\n{domain}\
             \n# Policies, roles and global tokens are replicated from this datacenter.\nprimary_datacenter = {}\n\
             acl {{\n  enable_token_replication = true\n}}\n",
            self.name,
            servers.join(", "),
            quoted(&self.primary)
        )
    }
}

/// Reads the CA, and checks that it can issue certificates.
pub(super) fn read_ca(dir: &Path) -> Result<CertKeyPair, String> {
    let read = |file: &str| {
        std::fs::read_to_string(dir.join(file)).map_err(|error| {
            let reason = os_error(&error);
            format!("failed to read {file}: {reason}. Name the directory that `lictor init` created for the first datacenter")
        })
    };
    let ca = CertKeyPair {
        certificate: read(CA_CERTIFICATE_FILE)?,
        key: read(CA_KEY_FILE)?,
    };
    let summary = CaSummary::parse(&ca.certificate)
        .ok_or_else(|| format!("{CA_CERTIFICATE_FILE} is not a certificate"))?;
    if summary.not_after <= OffsetDateTime::now_utc() {
        return Err(format!("{CA_CERTIFICATE_FILE} has expired"));
    }
    let request = CertRequest {
        usage: CertUsage::Server,
        names: &[],
        addresses: &[],
        days: 1,
    };
    certs::issue(&ca, &request)
        .map_err(|_| format!("{CA_KEY_FILE} is not the private key of {CA_CERTIFICATE_FILE}"))?;
    Ok(ca)
}

/// Loads the configuration of each server. There is at least one, and all have the same datacenter, domain and cluster key.
pub(super) fn read_servers(dir: &Path) -> Result<Vec<RuntimeConfig>, String> {
    let configs: Vec<_> = read_bundles(dir, "server")?
        .into_iter()
        .map(|(_, config)| config)
        .collect();
    let first = configs
        .first()
        .ok_or("it has no server-* directory. Copy /etc/lictor of one of its servers into it, as server-1")?;
    let shared =
        |config: &RuntimeConfig| (config.peer_tls.policy.server_name.clone(), config.encrypt.clone());
    if configs.iter().any(|config| shared(config) != shared(first)) {
        return Err(
            "its servers differ in datacenter, domain or encrypt. Give all of them the current values"
                .to_owned(),
        );
    }
    Ok(configs)
}

/// Loads the configuration in each directory `ROLE-NUMBER`, in the order of the numbers. A renamed directory gets number 0.
pub(super) fn read_bundles(dir: &Path, role: &str) -> Result<Vec<(u64, RuntimeConfig)>, String> {
    let mut bundles = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(|error| os_error(&error))? {
        let entry = entry.map_err(|error| os_error(&error))?;
        if let Some(suffix) = entry
            .file_name()
            .to_string_lossy()
            .strip_prefix(&format!("{role}-"))
            && entry.path().is_dir()
        {
            bundles.push((suffix.parse::<u32>().map_or(0, u64::from), entry.path()));
        }
    }
    bundles.sort();
    let load = |(number, path): (u64, std::path::PathBuf)| {
        let sources = ConfigSources {
            paths: vec![path.clone()],
            ..ConfigSources::default()
        };
        let config = sources.load();
        Ok((
            number,
            config.map_err(|error| format!("failed to load {}: {error}", path.display()))?,
        ))
    };
    bundles.into_iter().map(load).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;

    use super::*;
    use crate::testing::{CommandRun, run};

    /// Returns a directory in which `east` is a datacenter of two servers.
    fn with_east() -> TempDir {
        let dir = tempfile::tempdir().expect("failed to create temporary directory");
        let line = format!(
            "lictor init -dc=east -bind=10.0.0.1,::2 -out={}/east",
            dir.path().display()
        );
        assert_eq!(run(&line, "", &[]).failure, None);
        dir
    }

    /// Adds a datacenter in the directory `new`.
    fn add(dir: &TempDir, first: &str, flags: &str) -> CommandRun {
        let dir = dir.path().display();
        run(
            &format!("lictor init -federate-with={dir}/{first} -out={dir}/new {flags}"),
            "",
            &[],
        )
    }

    fn edit(dir: &TempDir, file: &str, edit: impl Fn(String) -> String) {
        let path = dir.path().join(file);
        let text = fs::read_to_string(&path).expect("failed to read a generated file");
        fs::write(path, edit(text)).expect("failed to write a generated file");
    }

    #[test]
    fn added_datacenter_shares_the_ca_and_the_key_and_is_a_secondary() {
        let dir = with_east();
        for server in ["east/server-1/lictor.hcl", "east/server-2/lictor.hcl"] {
            edit(&dir, server, |text| text + "domain = \"example\"\n");
        }

        let result = add(&dir, "east", "-dc=west -bind=10.0.1.1 -in-place");

        assert_eq!(result.failure, None);
        let load = |name| {
            read_servers(&dir.path().join(name))
                .expect("the configuration should load")
                .remove(0)
        };
        let (east, west) = (load("east"), load("new"));
        assert_eq!(west.encrypt, east.encrypt);
        assert_eq!(west.acl_primary(), Some("east"));
        assert_eq!(west.peer_tls.policy.server_name, "server.west.example");
        let certificates = west.peer_tls.load().expect("the certificates should load");
        certificates
            .check_server_name()
            .expect("the certificate should have the servers' name");
        assert!(
            west.acl
                .is_some_and(|acl| acl.initial_management.is_empty() && !acl.default_allow)
        );
        let token =
            fs::read_to_string(dir.path().join("new/replication-token")).expect("failed to read the token");
        assert_eq!(west.tokens.0["replication"], token.trim());
        assert!(!result.out.contains(token.trim()), "{}", result.out);
        let wan = west.wan.expect("federation should be enabled");
        assert_eq!(wan.retry_join.addresses, ["10.0.0.1:8302", "[::2]:8302"]);
        let read = |file| fs::read(dir.path().join(file)).expect("failed to read the CA");
        assert_eq!(read("new/server-1/ca.pem"), read("east/ca.pem"));
        assert!(!dir.path().join("new/authority").exists());
        let again = add(&dir, "east", "-dc=north -bind=10.0.2.1").failure;
        assert!(again.is_some_and(|error| error.ends_with("new: file exists")));
    }

    #[test]
    fn invalid_input_is_rejected_before_writing() {
        let (dir, other) = (with_east(), with_east());
        let expect = |first, flags: &str, expected: &str| {
            let error = add(&dir, first, flags).failure.unwrap_or_default();
            assert!(error.contains(expected), "{expected}: {error}");
            assert!(!dir.path().join("new").exists());
        };

        expect("east", "-dc=EAST", "also named east");
        expect(
            "east",
            &format!("-dc={}", "a".repeat(64)),
            "at most 63 characters",
        );
        expect(
            "east",
            "-bind=10.0.1.1,10.0.0.1",
            "10.0.0.1 is the address of one of its servers",
        );
        expect("east/server-1", "-dc=west", "created for the first datacenter");
        let without_key = |text: String| text.replace("\nencrypt =", "\n# encrypt =");
        edit(&dir, "east/server-1/lictor.hcl", without_key);
        expect("east", "-dc=west", "its servers differ");
        edit(&dir, "east/server-2/lictor.hcl", without_key);
        expect("east", "-dc=west", "have no cluster key");
        let key = |dir: &TempDir| dir.path().join("east").join(CA_KEY_FILE);
        fs::copy(key(&other), key(&dir)).expect("failed to replace the CA's key");
        expect("east", "-dc=west", "is not the private key of");
    }
}
