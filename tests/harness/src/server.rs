//! Launches and controls the server process under test.

use std::fs::{self, File};
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::client::{Client, Response};
use crate::ports::free_port;
use crate::wait::wait_until;

/// Timeout for a server to become ready. Consul needs about ten seconds to bootstrap.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
const GAUGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Node name of a standalone server.
pub(crate) const NODE_NAME: &str = "node-under-test";

/// The management token of servers on which `$LICTOR_TEST_ACLS` enables ACLs.
const SUITE_TOKEN: &str = "5017e000-1111-4222-8333-444444444444";

/// Returns the management token if the harness enables ACLs on a server with these options. It does so if
/// `$LICTOR_TEST_ACLS` is set and the test does not configure ACLs itself.
fn suite_token(options: &ServerOptions) -> Option<&'static str> {
    let is_enabled = std::env::var_os("LICTOR_TEST_ACLS").is_some() && !options.hcl.contains("acl {");
    is_enabled.then_some(SUITE_TOKEN)
}

/// Returns the path of the binary under test.
pub fn binary() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("LICTOR_BIN") {
        return fs::canonicalize(&path)
            .with_context(|| format!("failed to resolve LICTOR_BIN={}", path.display()));
    }
    // Cargo builds the binary for the tests of its package, which are in `target/PROFILE/deps`.
    let test = std::env::current_exe()?;
    let path = test
        .parent()
        .and_then(Path::parent)
        .context("the test executable is not in a Cargo target directory")?
        .join("lictor");
    ensure!(
        path.exists(),
        "{} is missing: build the lictor binary first, or set LICTOR_BIN",
        path.display()
    );
    Ok(path)
}

/// Returns whether the binary under test is Consul. Running the tests against Consul verifies that they
/// expect Consul's behaviour.
pub fn is_consul() -> Result<bool> {
    if std::env::var_os("LICTOR_BIN").is_none() {
        return Ok(false);
    }
    let output = Command::new(binary()?).arg("version").output()?;
    Ok(is_consul_version(&output.stdout))
}

/// Returns whether the output of `version` is Consul's. Lictor has the same first line if it is invoked as `consul`.
fn is_consul_version(output: &[u8]) -> bool {
    output.starts_with(b"Consul") && !String::from_utf8_lossy(output).contains("Lictor")
}

/// Returns the path of a real Consul binary, if available: `$CONSUL_BIN`, or else `consul` on `$PATH`.
pub fn consul_binary() -> Result<Option<PathBuf>> {
    let from_env = std::env::var_os("CONSUL_BIN").map(PathBuf::from);
    let path = from_env.or_else(|| {
        let dirs = std::env::var_os("PATH")?;
        std::env::split_paths(&dirs)
            .map(|dir| dir.join("consul"))
            .find(|path| path.is_file())
    });
    let Some(path) = path else {
        return Ok(None);
    };
    let output = Command::new(&path).arg("version").output();
    let output = output.with_context(|| path.display().to_string())?;
    Ok(is_consul_version(&output.stdout).then_some(path))
}

/// Runs the binary under test to completion and returns its output.
pub fn run_binary(args: &[&str]) -> Result<Output> {
    Ok(Command::new(binary()?).args(args).stdin(Stdio::null()).output()?)
}

/// A node's name, addresses and join settings.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    /// The node name.
    pub name: String,
    /// The bind and client address.
    pub address: Ipv4Addr,
    /// The HTTP API port.
    pub http_port: u16,
    /// The server RPC port.
    pub server_port: u16,
    /// The Serf LAN port, which other agents use to join.
    pub serf_lan_port: u16,
    /// The Serf WAN port, which other datacenters use.
    pub serf_wan_port: u16,
    /// The value of `-bootstrap-expect`.
    pub bootstrap_expect: usize,
    /// The `-retry-join` addresses, as `host:port`.
    pub retry_join: Vec<String>,
    /// The network namespace to run in, if any.
    pub namespace: Option<String>,
}

impl NodeConfig {
    /// Returns the configuration of a standalone server on loopback.
    pub fn standalone() -> Result<Self> {
        Ok(Self {
            name: NODE_NAME.to_owned(),
            address: Ipv4Addr::LOCALHOST,
            http_port: free_port()?,
            server_port: free_port()?,
            serf_lan_port: free_port()?,
            serf_wan_port: free_port()?,
            bootstrap_expect: 1,
            retry_join: Vec::new(),
            namespace: None,
        })
    }

    fn hcl(&self) -> String {
        format!(
            "ports {{\n http = {}\n server = {}\n serf_lan = {}\n serf_wan = {}\n dns = -1\n grpc = -1\n grpc_tls = -1\n}}\n",
            self.http_port, self.server_port, self.serf_lan_port, self.serf_wan_port
        )
    }
}

/// Options for launching a server.
#[derive(Debug, Clone, Default)]
pub struct ServerOptions {
    /// The node's name and addresses. Default: a standalone server on loopback.
    pub node_config: Option<NodeConfig>,
    /// The executable to run. Default: the binary under test.
    pub program: Option<PathBuf>,
    /// Extra HCL configuration.
    pub hcl: String,
    /// Extra command-line arguments.
    pub args: Vec<String>,
    /// The whole command line, in place of an agent's. For programs with other flags, such as etcd.
    pub command_line: Option<Vec<String>>,
    /// The working directory. Default: the process's temporary directory.
    pub working_dir: Option<PathBuf>,
    /// The data directory. Default: a new temporary directory.
    pub data_dir: Option<PathBuf>,
    /// Whether to run in `-dev` mode, without a data directory.
    pub dev: bool,
    /// Extra environment variables.
    pub env: Vec<(String, String)>,
    /// The hard limit on open files. Default: that of the test.
    pub open_files_max: Option<u64>,
    /// Whether to run a client agent instead of a server.
    pub client: bool,
    /// The ACL token used for readiness checks.
    pub token: String,
}

/// A server or client agent process, killed on drop.
#[derive(Debug)]
pub struct Server {
    child: Child,
    node_config: NodeConfig,
    options: ServerOptions,
    args: Vec<String>,
    data_dir: PathBuf,
    /// Temporary directory that contains the process's log, and its data directory unless the test specified
    /// one.
    temp: TempDir,
}

impl Server {
    /// Starts a standalone server with default options and waits until it is ready.
    pub fn start() -> Result<Self> {
        Self::start_with(ServerOptions::default())
    }

    /// Starts a server with the given options and waits until it is ready.
    pub fn start_with(options: ServerOptions) -> Result<Self> {
        let mut server = Self::launch(options)?;
        server.await_ready()?;
        Ok(server)
    }

    /// Spawns a server without waiting for it to become ready.
    pub fn launch(options: ServerOptions) -> Result<Self> {
        let temp = tempfile::Builder::new().prefix("lictor-test-").tempdir()?;
        let data_dir = options
            .data_dir
            .clone()
            .unwrap_or_else(|| temp.path().join("data"));
        let node_config = options
            .node_config
            .clone()
            .map_or_else(NodeConfig::standalone, Ok)?;
        let args = arguments(&node_config, &options, &data_dir)?;
        let child = spawn(&args, &node_config, &options, temp.path())?;
        Ok(Self {
            child,
            node_config,
            options,
            args,
            data_dir,
            temp,
        })
    }

    /// Waits until there is a leader and this node has its `serfHealth` check, which sessions require.
    pub fn await_ready(&mut self) -> Result<()> {
        let mut client = self.client().with_timeout(Duration::from_secs(5));
        let leader = wait_until("the server to become ready", START_TIMEOUT, || {
            if let Some(status) = self.child.try_wait()? {
                return Ok(Some(Err(status)));
            }
            let response = client.get("/v1/status/leader")?;
            let has_leader =
                response.status == 200 && response.json()?.as_str().is_some_and(|leader| !leader.is_empty());
            let target = format!(
                "/v1/health/node/{}?noforward&token={}",
                self.node_config.name, self.options.token
            );
            let health = client.get(&target)?;
            Ok((has_leader && health.text().contains("serfHealth")).then_some(Ok(())))
        })
        .with_context(|| self.log_tail())?;
        leader.map_err(|status| anyhow::anyhow!("the server exited with {status}: {}", self.log_tail()))
    }

    /// Returns the address of the HTTP API.
    pub fn http_addr(&self) -> SocketAddr {
        SocketAddr::from((self.node_config.address, self.node_config.http_port))
    }

    /// Returns the node's name and addresses.
    pub fn node_config(&self) -> &NodeConfig {
        &self.node_config
    }

    /// Returns the data directory.
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Returns the process's temporary directory, which contains its log in the file `log`.
    pub fn temp_dir(&self) -> &Path {
        self.temp.path()
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the node name.
    pub fn node(&self) -> &str {
        &self.node_config.name
    }

    /// Returns a new HTTP client for this server.
    pub fn client(&self) -> Client {
        Client::new(self.http_addr()).with_token(suite_token(&self.options))
    }

    /// Sends a GET request on a new connection.
    pub fn get(&self, target: &str) -> Result<Response> {
        self.client().get(target)
    }

    /// Sends a PUT request on a new connection.
    pub fn put(&self, target: &str, body: impl AsRef<[u8]>) -> Result<Response> {
        self.client().put(target, body)
    }

    /// Writes many keys. See [`Client::put_all`].
    pub fn put_all<V: AsRef<[u8]>>(&self, entries: impl IntoIterator<Item = (String, V)>) -> Result<()> {
        self.client().put_all(entries)
    }

    /// Sends a DELETE request on a new connection.
    pub fn delete(&self, target: &str) -> Result<Response> {
        self.client().delete(target)
    }

    /// Creates a session from a JSON body and returns its ID.
    pub fn create_session(&self, body: &str) -> Result<String> {
        let response = self.put("/v1/session/create", body)?;
        ensure!(response.status == 200, "{} {}", response.status, response.text());
        Ok(response.json()?["ID"]
            .as_str()
            .context("the response has no ID field")?
            .to_owned())
    }

    /// Sends a GET request on a new connection, and returns the connection without reading the response.
    pub fn send_get(&self, target: &str) -> Result<TcpStream> {
        let mut stream = self.client().connect()?;
        let token = self.client().token_header();
        write!(stream, "GET {target} HTTP/1.1\r\nHost: x\r\n{token}\r\n")?;
        Ok(stream)
    }

    /// Sends a GET request from a background thread.
    pub fn spawn_get(&self, target: String) -> std::thread::JoinHandle<Result<Response>> {
        let mut client = self.client().with_timeout(Duration::from_secs(120));
        std::thread::spawn(move || client.get(&target))
    }

    /// Waits until at least `count` requests wait at this server for a change or a lock. Consul has no such gauge, so
    /// this returns at once if it is the binary under test.
    pub fn await_waiting_requests(&self, count: usize) -> Result<()> {
        if is_consul()? {
            return Ok(());
        }
        self.await_gauge("lictor_http_requests_waiting", |waiting| waiting >= count)
    }

    /// Waits until `condition` holds for a gauge. `series` is its Prometheus name, with labels if it has any.
    ///
    /// # Errors
    ///
    /// Returns an error with the last value on timeout.
    pub fn await_gauge(&self, series: &str, condition: impl Fn(usize) -> bool) -> Result<()> {
        wait_until(&format!("the expected value of {series}"), GAUGE_TIMEOUT, || {
            let value = self.metric(series)?;
            ensure!(condition(value), "its value is {value}");
            Ok(Some(()))
        })
    }

    /// Returns the value of a gauge or counter. `series` is its Prometheus name, with any labels.
    pub fn metric(&self, series: &str) -> Result<usize> {
        let target = format!("/v1/agent/metrics?format=prometheus&token={}", self.options.token);
        self.get(&target)?.metric(series)
    }

    /// Returns the number of file descriptors that the process has open, except those of SST files. Every
    /// checkpoint opens more of those, until a compaction merges them.
    pub fn open_fds(&self) -> Result<usize> {
        let descriptors = fs::read_dir(format!("/proc/{}/fd", self.pid()))?;
        let files = descriptors.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
        Ok(files
            .filter(|file| file.extension() != Some("sst".as_ref()))
            .count())
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }

    /// Sends `SIGSTOP` and waits until every thread has stopped. Send `Signal::CONT` to resume.
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)?;
        wait_until("all threads to stop after SIGSTOP", STOP_TIMEOUT, || {
            for task in fs::read_dir(format!("/proc/{}/task", self.pid()))? {
                let stat = fs::read_to_string(task?.path().join("stat"))?;
                // In the `/proc` `stat` file, the thread state follows the parenthesized command name. `T`
                // means stopped.
                if !stat.rsplit(')').next().is_some_and(|rest| rest.starts_with(" T")) {
                    return Ok(None);
                }
            }
            Ok(Some(()))
        })
    }

    /// Kills the process with `SIGKILL` and reaps it.
    pub fn kill(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Waits for the process to exit.
    pub fn await_exit(&mut self) -> Result<ExitStatus> {
        wait_until("the server to exit", STOP_TIMEOUT, || {
            Ok(self.child.try_wait()?)
        })
        .with_context(|| self.log_tail())
    }

    /// Restarts a stopped server with the same arguments and data directory, without waiting for it.
    pub fn relaunch(&mut self) -> Result<()> {
        self.child = spawn(&self.args, &self.node_config, &self.options, self.temp.path())?;
        Ok(())
    }

    /// Restarts a stopped server with another executable, without waiting for it. `None` selects the binary
    /// under test.
    pub fn relaunch_as(&mut self, program: Option<PathBuf>) -> Result<()> {
        self.options.program = program;
        self.relaunch()
    }

    /// Restarts a stopped server with another node configuration and the same data directory, without waiting
    /// for it.
    pub fn relaunch_with_config(&mut self, node_config: NodeConfig) -> Result<()> {
        self.args = arguments(&node_config, &self.options, &self.data_dir)?;
        self.node_config = node_config;
        self.relaunch()
    }

    /// Restarts a stopped server with HCL configuration that overrides its earlier one, without waiting for it.
    pub fn relaunch_with_hcl(&mut self, hcl: &str) -> Result<()> {
        self.options.args.extend(["-hcl".to_owned(), hcl.to_owned()]);
        self.relaunch_with_config(self.node_config.clone())
    }

    /// Disables cleanup of the temporary directory with the log and data, and returns its path.
    pub fn keep_files(&mut self) -> &Path {
        self.temp.disable_cleanup(true);
        self.temp.path()
    }

    /// Kills the server, restarts it and waits until it is ready.
    pub fn crash_and_restart(&mut self) -> Result<()> {
        self.kill()?;
        self.relaunch()?;
        self.await_ready()
    }

    /// Returns the exit status, if the process has exited.
    pub fn exit_status(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
    }

    /// Returns whether the process has exited.
    pub fn has_exited(&mut self) -> Result<bool> {
        Ok(self.exit_status()?.is_some())
    }

    /// Returns the resident set size of the process, in KiB.
    pub fn resident_kib(&self) -> Result<u64> {
        self.memory_kib("VmRSS:")
    }

    /// Returns the anonymous part of the resident set, in KiB. It excludes file-backed pages.
    pub fn anonymous_kib(&self) -> Result<u64> {
        self.memory_kib("RssAnon:")
    }

    fn memory_kib(&self, kind: &str) -> Result<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid()))?;
        let line = status.lines().find_map(|line| line.strip_prefix(kind));
        let number = line.and_then(|line| line.trim().strip_suffix(" kB"));
        Ok(number
            .with_context(|| format!("the process status has no {kind} line"))?
            .trim()
            .parse()?)
    }

    /// Returns the server's combined stdout and stderr.
    pub fn log(&self) -> String {
        fs::read(self.temp.path().join("log"))
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            .unwrap_or_default()
    }

    /// Returns the last 20 lines of [`Self::log`].
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        format!(
            "last lines of the server log:\n{}",
            lines[lines.len().saturating_sub(20)..].join("\n")
        )
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Ignore errors, because the process may have exited already.
        let _ = self.kill();
    }
}

fn arguments(node_config: &NodeConfig, options: &ServerOptions, data_dir: &Path) -> Result<Vec<String>> {
    if let Some(command_line) = &options.command_line {
        return Ok(command_line.clone());
    }
    let address = node_config.address.to_string();
    let mut args: Vec<String> = [
        "agent",
        "-bind",
        &address,
        "-client",
        &address,
        "-node",
        &node_config.name,
    ]
    .map(str::to_owned)
    .into();
    if options.dev {
        args.push("-dev".to_owned());
    } else {
        if !options.client {
            args.push("-server".to_owned());
            args.push(format!("-bootstrap-expect={}", node_config.bootstrap_expect));
        }
        args.push("-data-dir".to_owned());
        args.push(
            data_dir
                .to_str()
                .context("the data directory path is not valid UTF-8")?
                .to_owned(),
        );
    }
    args.extend(["-hcl".to_owned(), node_config.hcl()]);
    for other in &node_config.retry_join {
        args.extend(["-retry-join".to_owned(), other.clone()]);
    }
    if !options.hcl.is_empty() {
        args.extend(["-hcl".to_owned(), options.hcl.clone()]);
    }
    if let Some(token) = suite_token(options) {
        let tokens = format!(r#"tokens {{ initial_management = "{token}" }}"#);
        let acl = format!(r#"acl {{ enabled = true default_policy = "deny" {tokens} }}"#);
        args.extend(["-hcl".to_owned(), acl]);
    }
    args.extend(options.args.iter().cloned());
    Ok(args)
}

fn spawn(args: &[String], node_config: &NodeConfig, options: &ServerOptions, dir: &Path) -> Result<Child> {
    let log = File::options().create(true).append(true).open(dir.join("log"))?;
    let binary = options.program.clone().map_or_else(binary, Ok)?;
    let mut command = match &node_config.namespace {
        // `ip netns exec` replaces itself with the server, so the child's PID is the server's.
        Some(namespace) => {
            let mut command = Command::new("ip");
            command.args(["netns", "exec", namespace]).arg(&binary);
            command
        }
        None => Command::new(&binary),
    };
    if let Some(files) = options.open_files_max {
        // The shell also replaces itself.
        let inner = std::mem::replace(&mut command, Command::new("sh"));
        command.args(["-c", &format!("ulimit -n {files} && exec \"$@\""), "sh"]);
        command.arg(inner.get_program()).args(inner.get_args());
    }
    command
        .args(args)
        .current_dir(options.working_dir.as_deref().unwrap_or(dir))
        // Keep the server's temporary files in the test directory, where they can be inspected and are
        // cleaned up.
        .env("TMPDIR", dir)
        .envs(options.env.iter().map(|(name, value)| (name, value)))
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .with_context(|| format!("failed to spawn {}", binary.display()))
}
