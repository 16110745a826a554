//! Chooses free ports for a development server, and reports them in a file, for use as a test fixture.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use lictor_config::{ListenAddr, RuntimeConfig};
use serde_json::{Map, Value};
use tokio::net::TcpSocket;

/// The keys below `ports` that have a default port.
const PORT_KEYS: [&str; 5] = ["dns", "http", "serf_lan", "serf_wan", "server"];
const FILE_MAX_BYTES: u64 = 256;
/// Limits the search for a port that is free for both TCP and UDP.
const ATTEMPTS_MAX: usize = 100;

/// The file named by `ports_file`. It exists from [`Self::publish`] until this value is dropped.
#[derive(Debug)]
pub(crate) struct PortsFile {
    path: PathBuf,
    /// The chosen ports, as the value of the configuration key `ports`.
    ports: Map<String, Value>,
    /// Sockets that are bound to the chosen ports but do not listen. Without them, a server that another test starts at the same
    /// time could be given the same port before this one listens on it.
    _reservations: Vec<TcpSocket>,
}

impl PortsFile {
    /// Chooses the ports. Also removes a ports file that a killed server has left behind, because a test would read the
    /// old ports.
    pub(crate) fn prepare(path: &Path) -> anyhow::Result<Self> {
        remove_stale(path).with_context(|| format!("ports_file: cannot use {}", path.display()))?;
        let (mut ports, mut reservations) = (Map::new(), Vec::new());
        for key in PORT_KEYS {
            let socket = reserve_port().context("ports_file: failed to find a free port")?;
            ports.insert(key.to_owned(), socket.local_addr()?.port().into());
            reservations.push(socket);
        }
        // Keep the ports reserved only on Linux. On other systems, the reserving socket would keep the agent from
        // binding its port.
        reservations.retain(|_| cfg!(target_os = "linux"));
        Ok(Self {
            path: path.to_owned(),
            ports,
            _reservations: reservations,
        })
    }

    /// Returns the chosen ports, as defaults for the configuration key `ports`.
    pub(crate) fn defaults(&self) -> Value {
        self.ports.clone().into()
    }

    /// Atomically creates the file, with the ports that `config` enables.
    pub(crate) fn publish(&self, config: &RuntimeConfig) -> anyhow::Result<()> {
        let tcp_port = |listeners: &[ListenAddr]| {
            listeners.iter().find_map(|listener| match listener {
                ListenAddr::Tcp(address) => Some(address.port()),
                ListenAddr::Unix(_) => None,
            })
        };
        let ports = [
            ("http", tcp_port(&config.http)),
            ("https", tcp_port(&config.https)),
            ("dns", config.dns.addresses.first().map(SocketAddr::port)),
            ("server", Some(config.ports.server)),
            ("serf_lan", config.ports.serf_lan),
            ("serf_wan", config.wan.as_ref().and_then(|wan| wan.port)),
        ];
        let enabled = ports
            .into_iter()
            .filter_map(|(key, port)| Some((key.to_owned(), port?.into())));
        let json = Value::Object(enabled.collect());
        write_atomic(&self.path, &format!("{json}\n"))
            .with_context(|| format!("ports_file: failed to write {}", self.path.display()))
    }
}

impl Drop for PortsFile {
    fn drop(&mut self) {
        // Ignore the error: the file does not exist if the agent failed to start.
        let _ = fs::remove_file(&self.path);
    }
}

fn remove_stale(path: &Path) -> anyhow::Result<()> {
    match fs::symlink_metadata(path) {
        // Refuse anything but a regular file. Replacing a path such as /dev/stdout would break other programs on the host.
        Ok(metadata) if !metadata.is_file() => bail!("it exists and is not a regular file"),
        Ok(metadata) if metadata.len() > 0 && !is_ports_file(path, &metadata) => {
            bail!("it exists and has other contents")
        }
        Ok(_) => Ok(fs::remove_file(path)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            fs::metadata(directory_of(path))?;
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}

fn is_ports_file(path: &Path, metadata: &fs::Metadata) -> bool {
    let json = (metadata.len() <= FILE_MAX_BYTES)
        .then(|| fs::read(path).ok())
        .flatten();
    let ports = json.and_then(|json| serde_json::from_slice::<BTreeMap<String, u16>>(&json).ok());
    ports.is_some_and(|ports| ports.contains_key("server"))
}

fn reserve_port() -> anyhow::Result<TcpSocket> {
    for _ in 0..ATTEMPTS_MAX {
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::UNSPECIFIED, 0).into())?;
        // `SO_REUSEADDR` lets the agent bind this port later. Set it only after binding, or the kernel could choose a
        // port that another development server has reserved in the same way.
        socket.set_reuseaddr(true)?;
        if UdpSocket::bind(socket.local_addr()?).is_ok() {
            return Ok(socket);
        }
    }
    bail!("each of {ATTEMPTS_MAX} free TCP ports is in use for UDP")
}

fn write_atomic(path: &Path, text: &str) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(directory_of(path))?;
    file.write_all(text.as_bytes())?;
    // Make the file readable by all, because the test may run as another user, for example outside the agent's container.
    file.as_file().set_permissions(Permissions::from_mode(0o644))?;
    file.persist(path)?;
    Ok(())
}

fn directory_of(path: &Path) -> &Path {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}
