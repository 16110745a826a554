//! Starts the servers under test with the test harness, times their startup, and reads their resource usage from `/proc`.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use lictor_tests::{NodeConfig, ServerOptions, free_port};
use rustix::process::Signal;

use crate::child_process::ChildProcess;
use crate::etcd;
use crate::http_client::{BlockingConnection, Protocol, request};
use crate::workloads::{read_request, write_request};

/// Maximum startup time, including the time to load a large data directory.
const START_DEADLINE: Duration = Duration::from_secs(300);
/// Maximum time for a server to release the descriptors of closed connections.
const CLOSE_DEADLINE: Duration = Duration::from_secs(30);
/// Interval between attempts to reach a starting server. It bounds the error of the startup time
/// measurements.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The `http_max_conns_per_client` setting of the servers, higher than any scenario needs. Consul refuses to
/// start if its file descriptor limit is below this value.
const CONNECTIONS_MAX: u32 = 15_000;
/// Time after which a request to a starting etcd is sent again. etcd drops a proposal while it changes leaders, and
/// would respond only after its own timeout.
const ETCD_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The lowest Raft timeouts that Consul and Lictor document. They are Lictor's default.
pub(crate) const TUNED_CONFIG: &str = "performance { raft_multiplier = 1 }";
/// The secret of the management token in the mode [`ServerMode::WithAcls`].
pub(crate) const MANAGEMENT_TOKEN: &str = "0b6c7c2e-58a5-4a0c-9f43-0d5a6c1b7e10";
/// Unit of the CPU times in `/proc/PID/stat` (`USER_HZ`, which is 100 on Linux).
const CLOCK_TICKS_PER_SECOND: f64 = 100.0;

/// The product under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Product {
    Lictor,
    /// An earlier build of Lictor. It is measured only where a target is relative to it.
    Baseline,
    Consul,
    Etcd,
}

impl Product {
    pub(crate) const ALL: [Self; 4] = [Self::Lictor, Self::Baseline, Self::Consul, Self::Etcd];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Lictor => "Lictor",
            Self::Baseline => "baseline",
            Self::Consul => "Consul",
            Self::Etcd => "etcd",
        }
    }
}

/// A server binary under test.
#[derive(Debug, Clone)]
pub(crate) struct Binary {
    pub(crate) product: Product,
    pub(crate) path: PathBuf,
}

impl Binary {
    /// Copies the binary into `dir`, so that all benchmarked binaries are written in the same way. How a file
    /// was written affects the chunk size in which the kernel maps its code, which once made two identical
    /// binaries differ by 8 % in read latency.
    pub(crate) fn copy(product: Product, from: &Path, dir: &Path) -> Result<Self> {
        let dir = std::path::absolute(dir)?;
        fs::create_dir_all(&dir).with_context(|| format!("failed to create directory {}", dir.display()))?;
        let name = product.name().to_lowercase();
        let path = dir.join(format!("{name}-{}", std::process::id()));
        fs::copy(from, &path).with_context(|| format!("failed to copy binary {}", from.display()))?;
        Ok(Self { product, path })
    }
}

/// The configuration with which a server is started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServerMode {
    /// Development mode (`-dev`), with no persistence.
    Dev,
    /// One durable server with its own data directory.
    Durable,
    /// One durable server with ACLs enabled. Requests without a token have full access.
    WithAcls,
    /// One of the three initial members of a cluster.
    InitialMember,
    /// Like [`Self::InitialMember`], with the documented settings for the fastest failover.
    TunedMember,
    /// A durable server that joins an existing cluster.
    Joining,
    /// A client agent, which forwards requests to a server.
    ClientAgent,
    /// A client agent of a server in the mode [`Self::WithAcls`].
    ClientAgentWithAcls,
}

/// A running server. Dropping it kills the process and removes its data.
pub(crate) struct Server {
    binary: Binary,
    mode: ServerMode,
    child: ChildProcess,
    ports: Ports,
    options: ServerOptions,
    dir: PathBuf,
    launched: Instant,
}

impl Server {
    /// Starts a server in a new directory under `parent`, without waiting for it to be ready.
    pub(crate) fn launch(binary: &Binary, mode: ServerMode, parent: &Path) -> Result<Self> {
        Self::launch_at(binary, mode, parent, Ports::free()?, &[])
    }

    /// Starts a server like [`Self::launch`], but on `ports`, and configures it to join the servers at
    /// `others`.
    pub(crate) fn launch_at(
        binary: &Binary,
        mode: ServerMode,
        parent: &Path,
        ports: Ports,
        others: &[Ports],
    ) -> Result<Self> {
        Self::launch_with(binary, mode, parent, ports, others, |_| {})
    }

    /// Starts a server like [`Self::launch_at`], after `adjust` has changed its options.
    pub(crate) fn launch_with(
        binary: &Binary,
        mode: ServerMode,
        parent: &Path,
        ports: Ports,
        others: &[Ports],
        adjust: impl FnOnce(&mut ServerOptions),
    ) -> Result<Self> {
        let dir = create_server_dir(parent, binary.product)?;
        let mut options = options(binary, mode, &dir, ports, others);
        adjust(&mut options);
        let launched = Instant::now();
        Ok(Self {
            binary: binary.clone(),
            mode,
            child: ChildProcess::spawn(options.clone())?,
            ports,
            options,
            dir,
            launched,
        })
    }

    /// Starts a server and waits until it accepts writes and creates sessions.
    pub(crate) fn start(binary: &Binary, mode: ServerMode, parent: &Path) -> Result<Self> {
        Self::launch(binary, mode, parent)?.ready()
    }

    /// Starts a client agent of this server, and waits as [`Self::start`] does.
    pub(crate) fn start_client_agent(&self, parent: &Path) -> Result<Self> {
        let mode = match self.mode {
            ServerMode::WithAcls => ServerMode::ClientAgentWithAcls,
            _ => ServerMode::ClientAgent,
        };
        Self::launch_at(&self.binary, mode, parent, Ports::free()?, &[self.ports])?.ready()
    }

    /// Waits until the process accepts writes and creates sessions.
    pub(crate) fn ready(mut self) -> Result<Self> {
        self.wait_for_first_write()?;
        if self.protocol() == Protocol::Http {
            self.wait_for_success(&request("PUT", "/v1/session/create", b"{\"TTL\":\"10s\"}"))?;
        }
        Ok(self)
    }

    pub(crate) fn product(&self) -> Product {
        self.binary.product
    }

    pub(crate) fn protocol(&self) -> Protocol {
        match self.product() {
            Product::Etcd => Protocol::Grpc,
            _ => Protocol::Http,
        }
    }

    /// Opens a connection in the server's protocol.
    pub(crate) fn connect(&self) -> io::Result<BlockingConnection> {
        Ok(BlockingConnection::open(self.http())?.with_protocol(self.protocol()))
    }

    pub(crate) fn http(&self) -> SocketAddr {
        let node = self.options.node_config.as_ref();
        SocketAddr::from((
            node.map_or(Ipv4Addr::LOCALHOST, |node| node.address),
            self.ports.http,
        ))
    }

    pub(crate) fn ports(&self) -> Ports {
        self.ports
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.get().pid()
    }

    /// Runs a CLI command of this server's binary against this server.
    pub(crate) fn command(&self, arguments: &[&str]) -> Result<()> {
        let output = Command::new(&self.binary.path)
            .args(arguments)
            .env("CONSUL_HTTP_ADDR", self.http().to_string())
            .stdin(Stdio::null())
            .output()?;
        ensure!(
            output.status.success(),
            "command {arguments:?} failed: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }

    /// Returns a directory for temporary files. It is removed when the server is dropped.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Waits for the first successful write and returns the time since the process was launched.
    pub(crate) fn wait_for_first_write(&mut self) -> Result<Duration> {
        self.wait_for_success(&write_request(self.protocol(), "bench-ready", b"x"))
    }

    /// Retries a request until it succeeds with status 200, and returns the time since the process was
    /// launched.
    pub(crate) fn wait_for_success(&mut self, request: &[u8]) -> Result<Duration> {
        let started = Instant::now();
        loop {
            let connection = match self.protocol() {
                Protocol::Http => BlockingConnection::open(self.http()),
                Protocol::Grpc => BlockingConnection::open_with_timeout(self.http(), ETCD_PROBE_TIMEOUT),
            };
            if let Ok(connection) = connection
                && let Ok(response) = connection.with_protocol(self.protocol()).round_trip(request)
                && response.status == 200
            {
                return Ok(self.launched.elapsed());
            }
            let status = self.child.get().exit_status()?;
            if let Some(status) = status {
                bail!(
                    "{} exited during startup with {status}: {}",
                    self.product().name(),
                    self.child.get().log_tail()
                );
            }
            ensure!(
                started.elapsed() < START_DEADLINE,
                "timed out waiting for {} to start",
                self.product().name()
            );
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Kills the process with SIGKILL and restarts it with the same data and ports. Returns the time from the kill until
    /// the server serves a consistent read of `key`.
    pub(crate) fn crash_and_read(&mut self, key: &str) -> Result<Duration> {
        let killed = Instant::now();
        self.kill()?;
        self.relaunch()?;
        self.launched = killed;
        self.wait_for_success(&read_request(self.protocol(), key, "?consistent"))
    }

    /// Restarts a killed server with the same data and ports.
    pub(crate) fn relaunch(&mut self) -> Result<()> {
        self.launched = Instant::now();
        self.child = ChildProcess::spawn(self.options.clone())?;
        Ok(())
    }

    /// Sends a signal to the process, such as SIGCONT.
    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        self.child.get().signal(signal)
    }

    /// Sends SIGSTOP, and waits until every thread has stopped.
    pub(crate) fn pause(&self) -> Result<()> {
        self.child.get().pause()
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    pub(crate) fn kill(&mut self) -> Result<()> {
        self.child.get().kill()
    }

    /// Stops the process gracefully, and restarts it with the same data and ports.
    pub(crate) fn restart(&mut self) -> Result<()> {
        self.signal(Signal::TERM)?;
        self.child.get().await_exit()?;
        self.relaunch()
    }

    /// Returns the CPU time of the process's current threads. Unlike [`Self::usage`], it is exact below 10 ms, but omits the
    /// threads that have exited.
    pub(crate) fn precise_cpu_seconds(&self) -> Result<f64> {
        let threads = fs::read_dir(self.proc_file("task"))?.filter_map(|thread| {
            let stats = fs::read_to_string(thread.ok()?.path().join("schedstat")).ok()?;
            stats.split_whitespace().next()?.parse::<f64>().ok()
        });
        Ok(threads.sum::<f64>() / 1e9)
    }

    /// Returns the resident memory of the process in bytes.
    pub(crate) fn resident_bytes(&self) -> Result<f64> {
        self.child.get().resident_kib().map(kib_to_bytes)
    }

    /// Returns the resident memory of the process in bytes, without mapped files.
    pub(crate) fn anonymous_bytes(&self) -> Result<f64> {
        self.child.get().anonymous_kib().map(kib_to_bytes)
    }

    /// Waits until the process has fewer than `count` open file descriptors.
    pub(crate) fn wait_for_descriptors_below(&self, count: usize) -> Result<()> {
        let started = Instant::now();
        while self.child.get().open_fds()? >= count {
            ensure!(
                started.elapsed() < CLOSE_DEADLINE,
                "timed out waiting for {} to release closed connections",
                self.product().name()
            );
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Returns the cumulative resource usage of the process.
    pub(crate) fn usage(&self) -> Result<ResourceUsage> {
        let cpu_seconds = self::cpu_seconds(&self.proc_file("stat"))?;
        let load_cpu_seconds = self::cpu_seconds(Path::new("/proc/self/stat"))?;
        // Reading the I/O counters of another user's process may be denied. The metric is then omitted.
        let written_bytes = fs::read_to_string(self.proc_file("io")).ok().and_then(|io| {
            io.lines()
                .find_map(|line| line.strip_prefix("write_bytes:"))?
                .trim()
                .parse()
                .ok()
        });
        Ok(ResourceUsage {
            cpu_seconds,
            load_cpu_seconds,
            written_bytes,
            device: device(&self.dir),
        })
    }

    fn proc_file(&self, name: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/{name}", self.pid()))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Ignore cleanup errors, which `drop` cannot return. At worst, the server's directory remains under
        // the one that the user chose with `--dir`.
        let _ = self.kill();
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// Cumulative resource usage of a server since it started.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ResourceUsage {
    /// User and system CPU time of all threads of the server.
    pub(crate) cpu_seconds: f64,
    /// User and system CPU time of the load generator.
    pub(crate) load_cpu_seconds: f64,
    /// Bytes that the server wrote to disk, if the kernel reports them.
    pub(crate) written_bytes: Option<f64>,
    /// Counters of the block device that holds the data directory, if the kernel reports them.
    pub(crate) device: Option<DeviceStats>,
}

impl ResourceUsage {
    /// Combines the usage of two servers on the same machine.
    pub(crate) fn combine(self, other: Self) -> Self {
        Self {
            cpu_seconds: self.cpu_seconds + other.cpu_seconds,
            load_cpu_seconds: other.load_cpu_seconds,
            written_bytes: self
                .written_bytes
                .zip(other.written_bytes)
                .map(|(one, other)| one + other),
            device: other.device,
        }
    }
}

/// Cumulative counters of a block device since boot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DeviceStats {
    pub(crate) written_bytes: f64,
    /// Number of cache flushes. Each fsync of dirty data causes at least one.
    pub(crate) flushes: f64,
}

#[expect(clippy::cast_precision_loss, reason = "memory sizes are far below 2^52 KiB")]
fn kib_to_bytes(kib: u64) -> f64 {
    kib as f64 * 1024.0
}

/// Reads the user plus system CPU time from a `/proc/PID/stat` file.
fn cpu_seconds(stat: &Path) -> Result<f64> {
    let stat = fs::read_to_string(stat)?;
    // The process name in parentheses may contain spaces. `utime` and `stime` are the 12th and 13th fields
    // after it.
    let fields: Vec<&str> = stat
        .rsplit_once(')')
        .context("malformed /proc/PID/stat: no process name")?
        .1
        .split_whitespace()
        .collect();
    let ticks = |n: usize| -> Result<f64> {
        Ok(fields
            .get(n)
            .context("malformed /proc/PID/stat: too few fields")?
            .parse()?)
    };
    Ok((ticks(11)? + ticks(12)?) / CLOCK_TICKS_PER_SECOND)
}

fn device(dir: &Path) -> Option<DeviceStats> {
    let id = fs::metadata(dir).ok()?.dev();
    let stat = format!(
        "/sys/dev/block/{}:{}/stat",
        rustix::fs::major(id),
        rustix::fs::minor(id)
    );
    let stat = fs::read_to_string(stat).ok()?;
    // The 7th field counts written 512-byte sectors, and the 16th counts flush requests.
    let field = |n: usize| stat.split_whitespace().nth(n)?.parse::<f64>().ok();
    Some(DeviceStats {
        written_bytes: field(6)? * 512.0,
        flushes: field(15)?,
    })
}

fn create_server_dir(parent: &Path, product: Product) -> Result<PathBuf> {
    let parent = std::path::absolute(parent)?;
    fs::create_dir_all(&parent)
        .with_context(|| format!("failed to create directory {}", parent.display()))?;
    let mut n = 0;
    loop {
        let dir = parent.join(format!(
            "{}-{}-{n}",
            product.name().to_lowercase(),
            std::process::id()
        ));
        match fs::create_dir(&dir) {
            Ok(()) => return Ok(dir),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => n += 1,
            Err(error) => {
                return Err(error).with_context(|| format!("failed to create directory {}", dir.display()));
            }
        }
    }
}

/// The ports of one server.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ports {
    pub(crate) http: u16,
    pub(crate) dns: u16,
    pub(crate) serf_lan: u16,
    pub(crate) serf_wan: u16,
    /// The server RPC port, which identifies the server in `/v1/status/leader`.
    pub(crate) server: u16,
}

impl Ports {
    pub(crate) fn free() -> Result<Self> {
        Ok(Self {
            http: free_port()?,
            dns: free_port()?,
            serf_lan: free_port()?,
            serf_wan: free_port()?,
            server: free_port()?,
        })
    }
}

fn acl_config() -> String {
    format!(
        r#"acl {{
 enabled = true
 default_policy = "deny"
 tokens {{
  initial_management = "{MANAGEMENT_TOKEN}"
  default = "{MANAGEMENT_TOKEN}"
 }}
}}"#
    )
}

/// Returns the options of a server whose data is in `dir`. They are valid for both Lictor and Consul, and include a connection
/// limit above the benchmark's load.
fn options(binary: &Binary, mode: ServerMode, dir: &Path, own: Ports, others: &[Ports]) -> ServerOptions {
    let data_dir = dir.join("data");
    let extra = match mode {
        ServerMode::WithAcls | ServerMode::ClientAgentWithAcls => &acl_config(),
        ServerMode::TunedMember => TUNED_CONFIG,
        _ => "",
    };
    let join_address = |ports: &Ports| format!("127.0.0.1:{}", ports.serf_lan);
    ServerOptions {
        node_config: Some(NodeConfig {
            name: format!("bench-{}", own.server),
            address: Ipv4Addr::LOCALHOST,
            http_port: own.http,
            server_port: own.server,
            serf_lan_port: own.serf_lan,
            serf_wan_port: own.serf_wan,
            bootstrap_expect: match mode {
                ServerMode::Durable | ServerMode::WithAcls => 1,
                ServerMode::InitialMember | ServerMode::TunedMember => 3,
                ServerMode::Dev
                | ServerMode::Joining
                | ServerMode::ClientAgent
                | ServerMode::ClientAgentWithAcls => 0,
            },
            retry_join: others.iter().map(join_address).collect(),
            namespace: None,
        }),
        program: Some(binary.path.clone()),
        hcl: format!(
            "ports {{\n dns = {}\n}}\nlimits {{\n http_max_conns_per_client = {CONNECTIONS_MAX}\n}}\n{extra}",
            own.dns
        ),
        command_line: (binary.product == Product::Etcd)
            .then(|| etcd::command_line(own, others, &data_dir, mode == ServerMode::TunedMember)),
        data_dir: Some(data_dir),
        dev: mode == ServerMode::Dev,
        client: matches!(mode, ServerMode::ClientAgent | ServerMode::ClientAgentWithAcls),
        ..ServerOptions::default()
    }
}
