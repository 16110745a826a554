//! Starts, stops and signals the servers under test, and reads their resource usage from `/proc`.

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;

use crate::child_process::ChildProcess;
use crate::etcd;
use crate::http_client::{BlockingConnection, request};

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
const ACL_CONFIG: &str = r#"acl {
 enabled = true
 default_policy = "deny"
 tokens {
  initial_management = "0b6c7c2e-58a5-4a0c-9f43-0d5a6c1b7e10"
  default = "0b6c7c2e-58a5-4a0c-9f43-0d5a6c1b7e10"
 }
}"#;
const FIRST_PORT: u16 = 21_000;
const LAST_PORT: u16 = 32_000;
/// Unit of the CPU times in `/proc/PID/stat` (`USER_HZ`, which is 100 on Linux).
const CLOCK_TICKS_PER_SECOND: f64 = 100.0;

/// The product under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Product {
    Lictor,
    /// An earlier build of Lictor. It is measured only where a target is relative to it.
    Baseline,
    Consul,
    /// Measured only in [`crate::scenarios::Phase::LockQueue`] and [`crate::scenarios::Phase::Values`].
    Etcd,
}

impl Product {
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
    /// A durable server that joins an existing cluster.
    Joining,
    /// A client agent, which forwards requests to a server.
    ClientAgent,
}

/// A running server. Dropping it kills the process and removes its data.
pub(crate) struct Server {
    binary: Binary,
    mode: ServerMode,
    child: ChildProcess,
    ports: Ports,
    config: String,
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
        let dir = create_server_dir(parent, binary.product)?;
        let config = config(ports, others);
        let (child, launched) = spawn(binary, mode, &dir, ports, &config)?;
        Ok(Self {
            binary: binary.clone(),
            mode,
            child,
            ports,
            config,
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
        Self::launch_at(
            &self.binary,
            ServerMode::ClientAgent,
            parent,
            Ports::free()?,
            &[self.ports],
        )?
        .ready()
    }

    fn ready(mut self) -> Result<Self> {
        if self.product() == Product::Etcd {
            self.wait_for_success("GET", "/health", b"")?;
            return Ok(self);
        }
        self.wait_for_first_write()?;
        self.wait_for_success("PUT", "/v1/session/create", b"{\"TTL\":\"10s\"}")?;
        Ok(self)
    }

    pub(crate) fn product(&self) -> Product {
        self.binary.product
    }

    pub(crate) fn http(&self) -> SocketAddr {
        SocketAddr::from((Ipv4Addr::LOCALHOST, self.ports.http))
    }

    pub(crate) fn ports(&self) -> Ports {
        self.ports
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
        self.wait_for_success("PUT", "/v1/kv/bench-ready", b"x")
    }

    /// Retries a request until it succeeds with status 200, and returns the time since the process was
    /// launched.
    pub(crate) fn wait_for_success(&mut self, method: &str, target: &str, body: &[u8]) -> Result<Duration> {
        let bytes = request(method, target, body);
        loop {
            if let Ok(mut connection) = BlockingConnection::open(self.http())
                && let Ok(response) = connection.round_trip(&bytes)
                && response.status == 200
            {
                return Ok(self.launched.elapsed());
            }
            if let Some(status) = self.child.try_wait()? {
                bail!(
                    "{} exited during startup with {status}: {}",
                    self.product().name(),
                    self.log_tail()
                );
            }
            ensure!(
                self.launched.elapsed() < START_DEADLINE,
                "timed out waiting for {} to start",
                self.product().name()
            );
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Kills the process with SIGKILL and restarts it with the same data and ports.
    pub(crate) fn kill_and_relaunch(&mut self) -> Result<()> {
        let killed = Instant::now();
        self.kill()?;
        (self.child, _) = spawn(&self.binary, self.mode, &self.dir, self.ports, &self.config)?;
        self.launched = killed;
        Ok(())
    }

    /// Restarts a killed server with the same data and ports.
    pub(crate) fn relaunch(&mut self) -> Result<()> {
        (self.child, self.launched) = spawn(&self.binary, self.mode, &self.dir, self.ports, &self.config)?;
        Ok(())
    }

    /// Sends a signal to the process, such as SIGSTOP or SIGCONT.
    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        self.child.signal(signal)
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    pub(crate) fn kill(&mut self) -> Result<()> {
        self.child.kill()
    }

    /// Returns the last lines of the log for an error message, because the log file is removed when the
    /// server is dropped.
    fn log_tail(&self) -> String {
        let log = fs::read_to_string(self.dir.join("log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(5)..].join("\n")
    }

    /// Returns the resident memory of the process in bytes.
    pub(crate) fn resident_bytes(&self) -> Result<f64> {
        self.status_bytes("VmRSS:")
    }

    /// Returns the resident memory of the process in bytes, without mapped files.
    pub(crate) fn anonymous_bytes(&self) -> Result<f64> {
        self.status_bytes("RssAnon:")
    }

    fn status_bytes(&self, field: &str) -> Result<f64> {
        let status = fs::read_to_string(self.proc_file("status"))?;
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix(field))
            .with_context(|| format!("no {field} line in /proc/PID/status"))?;
        let kib: f64 = line.trim().trim_end_matches("kB").trim().parse()?;
        Ok(kib * 1024.0)
    }

    /// Waits until the process has fewer than `count` open file descriptors.
    pub(crate) fn wait_for_descriptors_below(&self, count: usize) -> Result<()> {
        let started = Instant::now();
        while fs::read_dir(self.proc_file("fd"))?.count() >= count {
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
        PathBuf::from(format!("/proc/{}/{name}", self.child.id()))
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
        let [http, dns, serf_lan, serf_wan, server] = free_ports()?;
        Ok(Self {
            http,
            dns,
            serf_lan,
            serf_wan,
            server,
        })
    }
}

/// Returns `N` unused ports. They are below the ephemeral port range, so an outgoing connection cannot take
/// one between a kill and the restart.
fn free_ports<const N: usize>() -> Result<[u16; N]> {
    static NEXT: AtomicU16 = AtomicU16::new(FIRST_PORT);
    let mut ports = [0; N];
    for port in &mut ports {
        *port = loop {
            let candidate = NEXT.fetch_add(1, Ordering::Relaxed);
            ensure!(
                candidate < LAST_PORT,
                "no free port between {FIRST_PORT} and {LAST_PORT}"
            );
            if TcpListener::bind((Ipv4Addr::LOCALHOST, candidate)).is_ok() {
                break candidate;
            }
        };
    }
    Ok(ports)
}

/// Returns the HCL configuration, valid for both Lictor and Consul: the given ports, gRPC disabled,
/// and a connection limit above the benchmark's load.
fn config(own: Ports, others: &[Ports]) -> String {
    let Ports {
        http,
        dns,
        serf_lan,
        serf_wan,
        server,
    } = own;
    let others: Vec<String> = others
        .iter()
        .map(|ports| format!("\"127.0.0.1:{}\"", ports.serf_lan))
        .collect();
    format!(
        "node_name = \"bench-{server}\"\nretry_join = [{}]\nports {{\n http = {http}\n serf_lan = {serf_lan}\n serf_wan = {serf_wan}\n server = {server}\n \
         dns = {dns}\n grpc = -1\n grpc_tls = -1\n}}\nlimits {{\n http_max_conns_per_client = {CONNECTIONS_MAX}\n}}\n",
        others.join(", ")
    )
}

fn spawn(
    binary: &Binary,
    mode: ServerMode,
    dir: &Path,
    ports: Ports,
    config: &str,
) -> Result<(ChildProcess, Instant)> {
    let log = File::options().create(true).append(true).open(dir.join("log"))?;
    let mut command = Command::new(&binary.path);
    if binary.product == Product::Etcd {
        etcd::configure(&mut command, ports.http, ports.server);
        command.arg("--data-dir").arg(dir.join("data"));
    } else {
        configure_agent(&mut command, mode, dir, config);
    }
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .current_dir(dir);
    let launched = Instant::now();
    let child = ChildProcess::spawn(&mut command)
        .with_context(|| format!("failed to start {}", binary.path.display()))?;
    Ok((child, launched))
}

/// Adds the arguments of a Lictor or Consul agent.
fn configure_agent(command: &mut Command, mode: ServerMode, dir: &Path, config: &str) {
    command.args([
        "agent",
        "-bind",
        "127.0.0.1",
        "-client",
        "127.0.0.1",
        "-hcl",
        config,
    ]);
    match mode {
        ServerMode::Dev => command.arg("-dev"),
        ServerMode::Durable => command.args(["-server", "-bootstrap-expect=1"]),
        ServerMode::WithAcls => command.args(["-server", "-bootstrap-expect=1", "-hcl", ACL_CONFIG]),
        ServerMode::InitialMember => command.args(["-server", "-bootstrap-expect=3"]),
        ServerMode::Joining => command.arg("-server"),
        ServerMode::ClientAgent => &mut *command,
    };
    if mode != ServerMode::Dev {
        command.arg("-data-dir").arg(dir.join("data"));
    }
}
