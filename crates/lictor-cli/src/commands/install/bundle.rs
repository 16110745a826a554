//! A bundle: the directory that `init` generates for one host, whose files belong in `/etc/lictor`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::net::UdpSocket;
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use lictor_config::{ConfigSources, DefinitionValidators, RuntimeConfig, read_pem};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::existing_data::was_secured;
use super::{create_replaced_dir, data_dir, failed_to};
use crate::args::init::ExistingData;
use crate::commands::init::{CONFIG_DIR, CONFIG_FILE, DATA_DIR};
use crate::commands::unusable_certificates;

/// A bundle of release 0.1.0 has this directory, with a systemd drop-in that sets the owner of the files. It is skipped, because
/// [`Bundle::write_files`] sets the owner.
const OBSOLETE_DROP_IN_DIR: &str = "lictor.service.d";
/// Maximum size of one file of a bundle.
const FILE_MAX_BYTES: u64 = 16 << 20;

/// A bundle that is valid on this host.
pub(super) struct Bundle {
    /// The path of each file in the bundle, by name.
    files: BTreeMap<OsString, PathBuf>,
    /// The configuration that the agent will have, including the other files in `/etc/lictor`. The paths of its certificates
    /// point into the bundle.
    pub(super) config: RuntimeConfig,
    pub(super) data_dir: PathBuf,
}

impl Bundle {
    /// Reads the bundle in `dir`, and checks that an agent can start with it on this host.
    pub(super) fn load(dir: &Path, validators: Option<DefinitionValidators>) -> Result<Self, String> {
        let files = list(dir)?;
        let mut all = list_dir(Path::new(CONFIG_DIR))?;
        all.extend(files.clone());
        let mut config = load_config(&all, validators)?;
        if let Some(setting) = overridden_setting(&load_config(&files, validators)?, &config) {
            return Err(format!(
                "another file in {CONFIG_DIR} overrides its setting {setting}. Remove that setting or that file."
            ));
        }
        let data_dir = data_dir(&config)
            .ok_or("the configuration has no data_dir.")?
            .to_owned();
        if data_dir != Path::new(DATA_DIR) && !data_dir.is_dir() {
            return Err(format!(
                "its data_dir {} does not exist. Create that directory, or generate the bundle without -in-place.",
                data_dir.display()
            ));
        }
        if let (Ok(dir), Ok(data_dir)) = (fs::canonicalize(dir), fs::canonicalize(&data_dir))
            && dir.starts_with(data_dir)
        {
            return Err("it is inside the data directory. Move it elsewhere.".to_owned());
        }
        if UdpSocket::bind((config.bind_addr, 0))
            .is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
        {
            return Err(format!(
                "it is for the host {}, and this host does not have that address.",
                config.bind_addr
            ));
        }
        for path in certificate_paths(&mut config) {
            if let Some(own) = path
                .strip_prefix(CONFIG_DIR)
                .ok()
                .and_then(|name| files.get(name.as_os_str()))
            {
                own.clone_into(path);
            }
        }
        if let Some(unusable) = unusable_certificates::find(&config, true).into_iter().next() {
            return Err(unusable.text);
        }
        Ok(Self {
            files,
            config,
            data_dir,
        })
    }

    /// Returns whether `installed` configures the same member of the same cluster, for example with an older certificate.
    pub(super) fn is_same_member(&self, installed: &RuntimeConfig) -> bool {
        self.may_be_same_member(installed) && peer_cas(installed) == peer_cas(&self.config)
    }

    /// Like [`Self::is_same_member`], but one common CA suffices. During a rotation, a host trusts the old and the new CA.
    fn may_be_same_member(&self, installed: &RuntimeConfig) -> bool {
        let (own, own_cas) = (&self.config, peer_cas(&self.config));
        (&installed.datacenter, &installed.node_name, installed.server)
            == (&own.datacenter, &own.node_name, own.server)
            && peer_cas(installed).iter().any(|ca| own_cas.contains(ca))
    }

    /// Fails if the bundle has a management token that the operator may have revoked. The server would create that token again
    /// when it next became the leader.
    ///
    /// The operator has then removed or replaced the token in the `installed` configuration of the same member or the same data.
    /// After a purge of the package, only the secured data remains, and nothing shows whether the token was revoked.
    pub(super) fn check_revives_no_token(
        &self,
        installed: Option<&RuntimeConfig>,
        data: ExistingData,
    ) -> Result<(), String> {
        let token = |config: &RuntimeConfig| {
            let token = config.acl.as_ref().map(|acl| acl.initial_management.clone());
            token.filter(|token| !token.is_empty())
        };
        let keeps_secured_data = data == ExistingData::Keep && was_secured(&self.data_dir);
        let may_be_revoked = match installed
            .filter(|installed| installed.peer_tls.ca_file.is_some() || installed.encrypt.is_some())
        {
            Some(installed) => {
                (keeps_secured_data || self.may_be_same_member(installed))
                    && token(installed) != token(&self.config)
            }
            None => keeps_secured_data,
        };
        if may_be_revoked && token(&self.config).is_some() {
            return Err(format!(
                "it would restore acl.tokens.initial_management, which this host does not have and may have been revoked. Remove \
                 it from the bundle. To rebuild a lost cluster with that token, delete {CONFIG_DIR}/{CONFIG_FILE} and pass \
                 -data=replace."
            ));
        }
        Ok(())
    }

    /// Writes the files to `/etc/lictor`, where only root and `group` can read them. Returns the directory that keeps the files
    /// that had other contents, if there were any.
    pub(super) fn write_files(&self, group: u32) -> Result<Option<PathBuf>, String> {
        let (dir, mut saved) = (Path::new(CONFIG_DIR), None::<PathBuf>);
        // The configuration file comes last, so that it never names a certificate that is still missing.
        let mut files: Vec<_> = self.files.iter().collect();
        files.sort_by_key(|(name, _)| *name == CONFIG_FILE);
        for (name, source) in files {
            let (contents, path) = (
                fs::read(source).map_err(failed_to("read", source))?,
                dir.join(name),
            );
            if path.exists() && !fs::read(&path).is_ok_and(|old| old == contents) {
                let saved = match &mut saved {
                    Some(saved) => saved,
                    None => saved.insert(create_replaced_dir(dir)?),
                };
                let old = saved.join(name);
                let linked = fs::hard_link(&path, &old).and_then(|()| lictor_fs::sync_parent(&old));
                linked.map_err(failed_to("save", &path))?;
            }
            write_for_group(&path, &contents, group).map_err(failed_to("write", &path))?;
        }
        Ok(saved)
    }
}

/// Returns the certificates of the CAs that an agent trusts for its peers. An unreadable file has none.
fn peer_cas(config: &RuntimeConfig) -> Vec<CertificateDer<'static>> {
    let file = config.peer_tls.ca_file.as_ref();
    let pem = file.and_then(|file| read_pem(file).ok()).unwrap_or_default();
    CertificateDer::pem_slice_iter(&pem)
        .filter_map(Result::ok)
        .collect()
}

/// Loads the configuration files among `files`, in the order of their names, as `-config-dir` does.
fn load_config(
    files: &BTreeMap<OsString, PathBuf>,
    validators: Option<DefinitionValidators>,
) -> Result<RuntimeConfig, String> {
    let is_config =
        |path: &&PathBuf| path.is_file() && path.extension().is_some_and(|it| it == "hcl" || it == "json");
    let sources = ConfigSources {
        paths: files.values().filter(is_config).cloned().collect(),
        validators,
        ..ConfigSources::default()
    };
    sources.load().map_err(|error| error.to_string())
}

/// Returns a setting that decides which cluster the agent belongs to or how it is secured, if it differs between the two.
///
/// For example, an operator has renamed the package's lictor.hcl to server.hcl. That file is read later than the bundle's, so the
/// server would bootstrap a cluster of its own.
fn overridden_setting(own: &RuntimeConfig, merged: &RuntimeConfig) -> Option<&'static str> {
    let default_policy = |config: &RuntimeConfig| config.acl.as_ref().map(|acl| acl.default_allow);
    let bootstrap = |config: &RuntimeConfig| (config.bootstrap, config.bootstrap_expect);
    let verifies = |config: &RuntimeConfig| {
        let tls = &config.peer_tls.policy;
        (
            tls.verify_incoming,
            tls.verify_outgoing,
            tls.verify_server_hostname,
        )
    };
    let server_name = |config: &RuntimeConfig| config.peer_tls.policy.server_name.clone();
    let differences = [
        ("server", own.server != merged.server),
        ("bootstrap_expect", bootstrap(own) != bootstrap(merged)),
        ("datacenter", own.datacenter != merged.datacenter),
        ("node_name", own.node_name != merged.node_name),
        ("bind_addr", own.bind_addr != merged.bind_addr),
        ("acl", default_policy(own) != default_policy(merged)),
        ("encrypt", own.encrypt != merged.encrypt),
        ("tls.internal_rpc", verifies(own) != verifies(merged)),
        ("domain", server_name(own) != server_name(merged)),
        ("ca_file", own.peer_tls.ca_file != merged.peer_tls.ca_file),
    ];
    differences
        .into_iter()
        .find_map(|(name, differs)| differs.then_some(name))
}

/// Returns the files of the bundle in `dir`.
fn list(dir: &Path) -> Result<BTreeMap<OsString, PathBuf>, String> {
    let mut files = list_dir(dir)?;
    if !dir.join(CONFIG_FILE).is_file() {
        return Err(format!(
            "it has no {CONFIG_FILE}. Pass the directory that `lictor init` generated for this host, such as server-1."
        ));
    }
    if fs::canonicalize(dir).ok() == fs::canonicalize(CONFIG_DIR).ok() {
        return Err("that is the installed configuration. Pass the bundle from `lictor init`.".to_owned());
    }
    files.retain(|name, _| name != OBSOLETE_DROP_IN_DIR);
    for path in files.values() {
        let metadata = fs::metadata(path).map_err(failed_to("read", path))?;
        if !metadata.is_file() || metadata.len() > FILE_MAX_BYTES {
            return Err(format!(
                "{} is not a file of at most {} MiB. Move it out of the bundle.",
                path.display(),
                FILE_MAX_BYTES >> 20
            ));
        }
    }
    Ok(files)
}

fn list_dir(dir: &Path) -> Result<BTreeMap<OsString, PathBuf>, String> {
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let entries = entries.map_err(failed_to("read", dir))?;
    Ok(entries
        .iter()
        .map(|entry| (entry.file_name(), entry.path()))
        .collect())
}

fn certificate_paths(config: &mut RuntimeConfig) -> impl Iterator<Item = &mut PathBuf> {
    let https = config
        .tls
        .as_mut()
        .map(|tls| (&mut tls.ca_file, &mut tls.identity));
    let peers = (&mut config.peer_tls.ca_file, &mut config.peer_tls.identity);
    https.into_iter().chain([peers]).flat_map(|(ca, identity)| {
        let identity = identity
            .iter_mut()
            .flat_map(|files| [&mut files.cert_file, &mut files.key_file]);
        ca.iter_mut().chain(identity)
    })
}

/// Atomically replaces a file in `/etc/lictor` with one that `group` can read.
fn write_for_group(path: &Path, contents: &[u8], group: u32) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(CONFIG_DIR)?;
    file.write_all(contents)?;
    fchown(file.as_file(), None, Some(group))?;
    file.as_file().set_permissions(Permissions::from_mode(0o640))?;
    lictor_fs::persist(file.as_file(), file.path(), path)
}
