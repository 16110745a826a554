//! Prepares the process for the agent: loads the configuration, starts logging and the runtime, and converts
//! the result of the run into an exit code.

use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use lictor_cli::{RaftKvDemoArgs, VERSION, program_name};
use lictor_config::{
    ConfigError, ConfigSources, DataDir, ListenAddr, RaftKvDemoConfig, RuntimeConfig, connectable_addr,
};
use serde_json::{Map, Value};
use tempfile::TempDir;

use super::run::{self, DEFINITION_VALIDATORS};
use crate::lifecycle::{self, ConfigWatcher, Control, LogLevelHandle, Monitors, PidFile, PortsFile, Watches};

/// Time that remaining runtime tasks get to finish after the server has stopped.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The HTTP address that CLI commands connect to by default.
const DEFAULT_HTTP: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8500);

/// The configuration and process-level handles that a server is started with.
#[derive(Debug)]
pub(crate) struct StartContext {
    /// The resolved agent configuration.
    pub(crate) config: RuntimeConfig,
    /// The data directory. It exists, and may contain unrelated files.
    pub(crate) data_dir: PathBuf,
    /// Delivers shutdown and reload requests.
    pub(crate) control: Control,
    /// Changes the log level at runtime.
    pub(crate) log_level: LogLevelHandle,
    /// Streams log lines to clients of `/v1/agent/monitor`.
    pub(crate) monitors: Monitors,
    /// Runs the watches defined in the configuration.
    pub(crate) watches: Watches,
    /// Reports the ports to a test, if `ports_file` is set.
    ports_file: Option<PortsFile>,
}

impl StartContext {
    /// Starts the configured watches and announces readiness in the log, to systemd and, in development mode, with a banner
    /// and the ports file. Call it once the HTTP listeners are serving.
    pub(crate) fn announce_ready(&self) -> anyhow::Result<()> {
        if let Some(file) = &self.ports_file {
            file.publish(&self.config)?;
        }
        self.watches.apply(&self.config, &self.control);
        for listen in &self.config.http {
            tracing::info!(address = %listen, "serving HTTP");
        }
        for listen in &self.config.https {
            tracing::info!(address = %listen, "serving HTTPS");
        }
        if let Some(socket) = std::env::var_os("NOTIFY_SOCKET")
            && let Err(error) = lifecycle::systemd_notify::ready(&socket)
        {
            tracing::warn!(%error, "failed to notify systemd that the agent is ready");
        }
        // Testcontainers' modules for Consul wait for this text.
        tracing::info!("Consul agent running!");
        if self.config.dev && !self.config.log.json && !self.config.log.to_stderr {
            // Ignore the error: stdout may be closed.
            let _ = io::stdout().write_all(banner(&self.config, &program_name()).as_bytes());
        }
        Ok(())
    }
}

/// Returns the startup banner of development mode, with the web UI's URL and three example commands that can
/// be run as printed.
fn banner(config: &RuntimeConfig, program: &str) -> String {
    let tcp = config.http.iter().find_map(|listen| match listen {
        ListenAddr::Tcp(address) => Some(connectable_addr(*address)),
        ListenAddr::Unix(_) => None,
    });
    let (base, addr_flag) = match (tcp, config.http.first()) {
        (Some(address), _) if address == DEFAULT_HTTP => (format!("http://{address}"), String::new()),
        (Some(address), _) => (format!("http://{address}"), format!(" -http-addr={address}")),
        (None, Some(ListenAddr::Unix(path))) => (
            format!("--unix-socket {} http://localhost", path.display()),
            format!(" -http-addr=unix://{}", path.display()),
        ),
        (None, _) => return String::new(),
    };
    let ui_line = if config.ui && tcp.is_some() {
        format!("    Web UI:    {base}/ui/\n")
    } else {
        String::new()
    };
    format!(
        "==> Lictor v{VERSION} is ready; node {:?}, development mode: data is not persisted\n{ui_line}    \
         Try:       curl -X PUT -d world {base}/v1/kv/demo/hello\n               \
         curl '{base}/v1/kv/demo/hello?raw'\n               \
         {program} demo{addr_flag}\n",
        config.node_name
    )
}

/// Runs the agent. Returns exit code 0 after a graceful shutdown and 1 on error.
pub(crate) fn run(mut sources: ConfigSources) -> ExitCode {
    sources.environment = environment();
    sources.validators = Some(DEFINITION_VALIDATORS);
    exit_code(try_run(sources, None))
}

/// Runs the agent for `lictor raft-kv-demo`, which emulates a node of the separate Raft-KV-Demo KV server.
/// Returns the same exit codes as [`run()`].
pub(crate) fn run_demo(args: RaftKvDemoArgs) -> ExitCode {
    let sources = args.into_sources().map_err(Into::into);
    exit_code(sources.and_then(|(sources, demo)| try_run(sources, Some(demo))))
}

fn exit_code(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("==> {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn try_run(mut sources: ConfigSources, demo: Option<RaftKvDemoConfig>) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let hangup = runtime.block_on(async { lifecycle::catch_signals() })?;
    let watcher = ConfigWatcher::new(&sources);
    let mut config = sources.load()?;
    let ports_file = config
        .status_files
        .ports
        .as_deref()
        .map(PortsFile::prepare)
        .transpose()?;
    if let Some(file) = &ports_file {
        sources.environment.insert("ports".to_owned(), file.defaults());
        config = sources.load()?;
    }
    config.raft_kv_demo = demo;
    let monitors = Monitors::default();
    let log_level = lifecycle::start_logging(&config.log, &monitors)?;
    lifecycle::abort_on_panic();
    tracing::info!(
        version = VERSION,
        node = config.node_name,
        datacenter = config.datacenter,
        "starting agent"
    );
    log_config_warnings(&config);
    let (data_dir, temporary) = open_data_dir(&config)?;
    let pid_file = config
        .status_files
        .pid
        .as_deref()
        .map(PidFile::create)
        .transpose()?;

    let has_other_outputs = config.log.file.is_some() || config.log.syslog_facility.is_some();
    let result = runtime.block_on(async {
        let control = Control::new(sources);
        lifecycle::watch_signals(control.handle(), hangup, &config)?;
        watcher.start(&config, control.handle());
        Box::pin(run::run(StartContext {
            config,
            data_dir,
            control,
            log_level: log_level.clone(),
            monitors,
            watches: Watches::default(),
            ports_file,
        }))
        .await
    });
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    drop((pid_file, temporary));
    match &result {
        // The error is also printed to stderr, but service units often discard stderr if the log goes elsewhere.
        Err(error) if has_other_outputs => tracing::error!(error = format!("{error:#}"), "agent stopped"),
        _ => tracing::info!("agent stopped"),
    }
    log_level.flush();
    result
}

/// Returns the settings from environment variables, keyed by configuration key.
fn environment() -> Map<String, Value> {
    // `ETCD_CORS` is etcd's environment variable for the `cors` setting.
    let cors = std::env::var("ETCD_CORS").ok();
    cors.map(|cors| ("cors".to_owned(), cors.into()))
        .into_iter()
        .collect()
}

/// Logs the configuration keys that are ignored, and other configuration warnings.
fn log_config_warnings(config: &RuntimeConfig) {
    if !config.unsupported_keys.is_empty() {
        let keys = config.unsupported_keys.join(", ");
        tracing::warn!(
            keys,
            "ignoring configuration keys for Consul features that Lictor does not implement"
        );
    }
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
}

fn open_data_dir(config: &RuntimeConfig) -> Result<(PathBuf, Option<TempDir>), ConfigError> {
    match &config.data_dir {
        DataDir::Persistent(path) => match std::fs::create_dir_all(path) {
            Ok(()) => Ok((path.clone(), None)),
            Err(error) => Err(ConfigError::Invalid(format!(
                "data_dir: failed to create directory {}: {error}",
                path.display()
            ))),
        },
        DataDir::Temporary => match tempfile::Builder::new().prefix("lictor-dev-").tempdir() {
            Ok(dir) => Ok((dir.path().to_owned(), Some(dir))),
            Err(error) => Err(ConfigError::Invalid(format!(
                "-dev: failed to create a temporary directory: {error}"
            ))),
        },
    }
}
