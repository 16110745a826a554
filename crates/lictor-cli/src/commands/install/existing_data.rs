//! Examines the data directory that `install` finds on a host, and moves its contents aside.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, lchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use lictor_client::{ApiRequest, Client, Endpoint, EndpointOptions};
use lictor_config::{ListenAddr, RuntimeConfig, connectable_addr};
use rustix::fs::OFlags;
use serde_json::Value;
use tokio::time::timeout;

use super::{REPLACED_PREFIX, create_replaced_dir, failed_to};

/// The file that has the node ID. An agent does not start with a directory that has data but lacks this file.
const FORMAT_FILE: &str = "FORMAT";
/// The file that an agent locks while it uses the directory.
const LOCK_FILE: &str = "LOCK";
/// The file that an agent writes once it has started with a cluster key or certificates.
const PEER_AUTH_FILE: &str = "PEER_AUTH";
/// The node ID is within this many bytes of the start of [`FORMAT_FILE`].
const FORMAT_MAX_BYTES: u64 = 4096;
/// The rows that a single server writes by itself, one of each kind, as `snapshot inspect` names them.
const OWN_ROWS: [&str; 3] = ["Node", "Service", "Check"];
/// The snapshot of an unused server has about 1 KiB. A larger one is not downloaded completely.
const SNAPSHOT_MAX_BYTES: usize = 64 << 10;
/// A server that the package has only just started holds requests for up to 7 s, until it has elected itself.
const QUERY_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns whether `dir` has anything that [`move_aside`] would move.
pub(super) fn has_entries(dir: &Path) -> Result<bool, String> {
    Ok(!entries(dir)?.is_empty())
}

/// Returns whether an agent has used `dir` with a cluster key or certificates, which the package's single server has not.
pub(super) fn was_secured(dir: &Path) -> bool {
    dir.join(PEER_AUTH_FILE).exists()
}

/// Returns whether `dir` has a Raft log, which a client agent does not write.
pub(super) fn is_of_server(dir: &Path) -> bool {
    dir.join("raft").exists()
}

/// Succeeds if `dir` belongs to a running single server to which no client has written. The error says why that is not certain.
pub(super) async fn check_unused(installed: &RuntimeConfig, dir: &Path) -> Result<(), String> {
    let address = installed.http.iter().find_map(|address| match address {
        ListenAddr::Tcp(address) => Some(connectable_addr(*address)),
        ListenAddr::Unix(_) => None,
    });
    let Some(address) = address.filter(|_| installed.server && installed.acl.is_none()) else {
        let (node, datacenter) = (&installed.node_name, &installed.datacenter);
        return Err(format!(
            "it belongs to {node} of datacenter {datacenter}, and the bundle has another CA, datacenter or node name"
        ));
    };
    let options = EndpointOptions {
        http_addr: Some(address.to_string()),
        ..EndpointOptions::default()
    };
    // The operator's variables, such as `CONSUL_HTTP_SSL`, are meant for the new cluster.
    let client = Endpoint::resolve(&options, &|_| None).and_then(Client::new);
    let client = client.map_err(|error| error.to_string())?;
    let unknown = |reason| format!("failed to ask its server whether it has any: {reason}");
    match timeout(QUERY_TIMEOUT, is_unused(&client, dir)).await {
        Ok(Ok(true)) => Ok(()),
        Ok(Ok(false)) => Err("clients have written to its server, or other agents have joined it".to_owned()),
        Ok(Err(error)) => Err(unknown(error.to_string())),
        Err(_) => Err(unknown(format!("{address} does not respond"))),
    }
}

async fn is_unused(client: &Client, dir: &Path) -> Result<bool, Box<dyn std::error::Error>> {
    let agent: Value = client.fetch(ApiRequest::get("agent/self")).await?;
    let id_line = format!(
        "node_id={}",
        agent["Config"]["NodeID"].as_str().unwrap_or_default()
    );
    let format = io::read_to_string(open(&dir.join(FORMAT_FILE))?.take(FORMAT_MAX_BYTES))?;
    // While the service is stopped, an empty `agent -dev` can respond at its address.
    if !format.lines().any(|line| line == id_line) {
        return Err(format!("another agent is listening on {}", client.address_text()).into());
    }
    let (mut stream, mut snapshot) = (client.stream(ApiRequest::get("snapshot")).await?, Vec::new());
    while let Some(chunk) = stream.next().await? {
        snapshot.extend_from_slice(&chunk);
        if snapshot.len() > SNAPSHOT_MAX_BYTES {
            return Ok(false);
        }
    }
    let kinds = lictor_archive::inspect(&snapshot[..], None)?.kinds;
    Ok(kinds
        .iter()
        .all(|kind| kind.count == 1 && OWN_ROWS.contains(&&*kind.name)))
}

/// Moves the contents of `dir` into a new directory inside it, and returns that directory unless there was nothing to move.
/// `dir` itself stays, because it can be the mount point of a disk.
pub(super) fn move_aside(dir: &Path) -> Result<Option<PathBuf>, String> {
    let mut names = entries(dir)?;
    if names.is_empty() {
        return Ok(None);
    }
    let lock = open(&dir.join(LOCK_FILE)).ok();
    if lock.as_ref().is_some_and(|lock| lock.try_lock().is_err()) {
        return Err(format!(
            "an agent that systemd did not start is using {}",
            dir.display()
        ));
    }
    let replaced = create_replaced_dir(dir)?;
    let owner = fs::metadata(dir).map_err(failed_to("read", dir))?;
    lchown(&replaced, Some(owner.uid()), Some(owner.gid()))
        .map_err(failed_to("change the owner of", &replaced))?;
    // If this command is interrupted, an agent must not start with half of its data.
    names.sort_by_key(|name| name != FORMAT_FILE);
    for (count, name) in names.iter().enumerate() {
        if let Err(error) = move_entry(name, dir, &replaced) {
            // The entry may be a mount point, such as a separate disk for the Raft log.
            let undone = names[..count]
                .iter()
                .rev()
                .try_for_each(|name| move_entry(name, &replaced, dir));
            let state = match undone.and_then(|()| fs::remove_dir(&replaced)) {
                Ok(()) => "The data is unchanged.".to_owned(),
                Err(_) => format!("A part of the data is in {}.", replaced.display()),
            };
            return Err(format!("{}. {state}", failed_to("move", &dir.join(name))(error)));
        }
    }
    Ok(Some(replaced))
}

fn move_entry(name: &OsString, from_dir: &Path, to_dir: &Path) -> io::Result<()> {
    let (from, to) = (from_dir.join(name), to_dir.join(name));
    fs::rename(&from, &to)?;
    lictor_fs::sync_parent(&to)?;
    lictor_fs::sync_parent(&from)
}

/// Opens a file for reading. The service's user owns the directory, so it could have put a pipe or a symbolic link there.
fn open(path: &Path) -> io::Result<File> {
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK;
    File::options()
        .read(true)
        .custom_flags(flags.bits().cast_signed())
        .open(path)
}

/// Returns the names in `dir`, except those of the file system and of earlier installations.
fn entries(dir: &Path) -> Result<Vec<OsString>, String> {
    let entries = match fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        result => result.map_err(failed_to("read", dir))?,
    };
    let is_data =
        |name: &OsString| name != "lost+found" && !name.to_string_lossy().starts_with(REPLACED_PREFIX);
    Ok(entries
        .iter()
        .map(fs::DirEntry::file_name)
        .filter(is_data)
        .collect())
}
