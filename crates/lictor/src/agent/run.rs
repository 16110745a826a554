//! Assembles the agent from its crates, runs it and shuts it down gracefully.

use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use lictor_agent::{Agent, CheckDefinition, Definitions, Held, Purpose, Secret, ServiceDefinition};
use lictor_cli::config::{self, RuntimeConfig};
use lictor_cli::{CONSUL_VERSION, Leave, LogFile, Monitors, Start};
use lictor_http::{AccessControl, Api, Audit, AuditSettings, Cors, Limits, Listener, Monitor, WhenDown};
use lictor_node::{Consistency, Node};
use lictor_proto::RaftId;
use lictor_store::{DataDir, DirIdentity};
use tokio::task::JoinHandle;

use super::cluster::{self, Member};
use super::listeners::Certificate;
use super::reload::Reloaded;
use super::{demo, listeners, place};

/// Free space that is required before writes to the audit log resume after a failure.
const AUDIT_ROOM_BYTES: usize = 64 << 10;
/// Interval between a server's attempts to register itself in the catalog.
const REGISTER_AGAIN: Duration = Duration::from_secs(1);

/// Runs a server or a client agent until a shutdown is requested.
pub(crate) async fn run(start: Start) -> anyhow::Result<()> {
    let config = &start.config;
    place::check(config)?;
    let audit = audit(config)?;
    lictor_agent::umask::close_new_files();
    let fresh = || draw_identity(config);
    let dir = DataDir::open(&start.data_dir, fresh)?;
    let (listeners, certificate) = listeners::bind(config).await?;
    if !config.server {
        return run_client(&start, &dir, listeners, certificate, audit).await;
    }
    let member = Member::open(config, &dir).await?;
    let node = member.node.clone();
    node.set_slow_after(config.log.slow_after);
    let agent = Agent::start(node.clone(), agent_config(&start, &dir)?)?;
    let joining = demo::join(config.demo.clone(), node.clone());
    let forming = if member.can_begin() {
        member.begin().await?;
        tokio::spawn(joining)
    } else {
        let begun = member.begin();
        tokio::spawn(async move { tokio::try_join!(begun, joining).map(|_| ()) })
    };
    if config.demo.is_some() {
        let node = node.clone();
        tokio::spawn(async move { node.make_http_address_known().await });
    }
    if leads_alone(&node, config).await? {
        agent.register_self().await?;
    } else {
        tokio::spawn(register(node.clone(), agent.clone()));
    }

    let api = Api {
        node: node.clone(),
        agent: agent.clone(),
        options: http_options(config, &start.monitors),
        audit,
    };
    let http =
        lictor_http::serve(listeners, api, limits(config)).context("failed to start the HTTP server")?;
    start.ready();
    let peers = node.peers().cloned();
    let reloaded = Reloaded::new(&start, &node, &agent, &http, certificate, peers.clone());
    let stopped = serve_until_stop(&start, reloaded, Some(forming)).await;

    http.shutdown().await;
    agent.stop().await;
    if let Ok(Leave::Yes) = stopped
        && !node.roster().members().is_sole_voter(node.raft_id())
        && let Err(error) = node.remove_member(node.raft_id()).await
    {
        tracing::warn!("this server stops without having left its cluster: {error}");
    }
    tokio::task::spawn_blocking(move || node.stop())
        .await
        .context("failed to stop the Raft pipeline")?;
    if let Some(peers) = peers {
        peers.stop().await;
    }
    stopped.map(drop)
}

/// Returns whether this server is the only voter, is the leader and has applied its whole log.
async fn leads_alone(node: &Node, config: &RuntimeConfig) -> anyhow::Result<bool> {
    let is_alone = || node.roster().members().is_sole_voter(node.raft_id());
    if !is_alone() {
        return Ok(false);
    }
    let read = node.read(Consistency::Default).await;
    // Check again, because the log may have added members that the checkpoint did not have.
    if !is_alone() {
        return Ok(false);
    }
    anyhow::ensure!(
        !node.is_led_elsewhere(&cluster::contacts(config)).await,
        "stale data directory: it dates from when this server was the only member, but another \
         server now leads the cluster; move the directory away and restart this server"
    );
    Ok(read.is_ok())
}

/// Runs a client agent, which manages this host's services and checks and forwards all other requests to a
/// server.
async fn run_client(
    start: &Start,
    dir: &DataDir,
    listeners: Vec<Listener>,
    certificate: Option<Certificate>,
    audit: Option<Audit>,
) -> anyhow::Result<()> {
    let config = &start.config;
    let agent_config = agent_config(start, dir)?;
    let me = lictor_agent::node_row(&cluster::identity(config, dir), &agent_config);
    let (node, peers) = cluster::client(config, dir, me)?;
    node.set_slow_after(config.log.slow_after);
    let agent = Agent::start(node.clone(), agent_config)?;
    let registering = agent.clone();
    tokio::spawn(async move { registering.register_self().await });

    let api = Api {
        node: node.clone(),
        agent: agent.clone(),
        options: http_options(config, &start.monitors),
        audit,
    };
    let http =
        lictor_http::serve(listeners, api, limits(config)).context("failed to start the HTTP server")?;
    start.ready();
    let reloaded = Reloaded::new(start, &node, &agent, &http, certificate, Some(peers.clone()));
    let stopped = serve_until_stop(start, reloaded, None).await;

    http.shutdown().await;
    agent.stop().await;
    if let Ok(Leave::Yes) = stopped
        && let Err(error) = node.depart().await
    {
        tracing::warn!("this agent stops without having left the cluster: {error}");
    }
    node.stop();
    peers.stop().await;
    stopped.map(drop)
}

/// Registers this server in the catalog once a leader is available, retrying until it succeeds.
async fn register(node: Node, agent: Agent) {
    loop {
        if node.read(Consistency::Default).await.is_ok() {
            match agent.register_self().await {
                Ok(()) => return,
                Err(error) => {
                    tracing::warn!(%error, "failed to register this server in the catalog; will retry")
                }
            }
        }
        tokio::time::sleep(REGISTER_AGAIN).await;
    }
}

/// Handles reload requests until a shutdown is requested or bootstrapping or joining the cluster fails.
async fn serve_until_stop(
    start: &Start,
    reloaded: Reloaded<'_>,
    mut forming: Option<JoinHandle<anyhow::Result<()>>>,
) -> anyhow::Result<Leave> {
    let control = &start.control;
    loop {
        let formed = async {
            match &mut forming {
                Some(task) => task.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            leave = control.stop_requested() => {
                if let Some(task) = forming {
                    task.abort();
                }
                return Ok(leave);
            }
            formed = formed => {
                formed.context("failed to bootstrap or join the cluster")??;
                forming = None;
            }
            reload = control.reload_requested() => {
                let outcome = reloaded.take_over(reload.config).await;
                let outcome = outcome.map_err(|error| format!("{error:#}"));
                // The requester may have disconnected.
                let _ = reload.done.send(outcome);
            }
        }
    }
}

fn draw_identity(config: &RuntimeConfig) -> DirIdentity {
    let draw = || uuid::Uuid::new_v4().to_string();
    // Raft ID 0 is invalid. `max` maps that one value in 2^64 to 1.
    let raft_id = RaftId(uuid::Uuid::new_v4().as_u64_pair().1.max(1));
    DirIdentity {
        node_id: config.node_id.clone().unwrap_or_else(draw),
        raft_id,
        cluster_id: draw(),
    }
}

fn agent_config(start: &Start, dir: &DataDir) -> anyhow::Result<lictor_agent::Config> {
    let config = &start.config;
    let (reload, leave) = (start.control.handle(), start.control.handle());
    let request_reload = move || {
        let reload = reload.clone();
        Box::pin(async move { reload.reload().await.map_err(|error| error.to_string()) }) as _
    };
    Ok(lictor_agent::Config {
        data_dir: Some(dir.path().to_owned()),
        is_client: !config.server,
        definitions: definitions(config).map_err(anyhow::Error::msg)?,
        version: CONSUL_VERSION.to_owned(),
        node_meta: config.node_meta.clone(),
        serf_lan_port: config.ports.serf_lan.unwrap_or_default(),
        output_max_bytes: config.limits.check_output_max_size,
        output_delay: Some(config.limits.check_update_interval),
        discards_output: config.discard_check_output,
        scripts: lictor_agent::Scripts {
            from_clients: config.enable_script_checks,
            from_files: config.enable_local_script_checks,
        },
        tokens: tokens(config),
        tokens_file: (config.access.as_ref())
            .is_some_and(|access| access.keeps_tokens)
            .then(|| dir.path().join("acl-tokens.json")),
        request_reload: Some(Arc::new(request_reload)),
        leave: Some(Arc::new(move || leave.stop(Leave::Yes))),
    })
}

/// Returns the agent's own ACL tokens from the configuration.
pub(super) fn tokens(config: &RuntimeConfig) -> Held {
    let tokens = config.access.iter().flat_map(|access| &access.tokens);
    let tokens = tokens.filter_map(|(name, secret)| Some((Purpose::named(name)?, Secret(secret.clone()))));
    tokens.collect()
}

/// The validators with which the CLI checks service and check definitions before the agent starts.
pub(crate) const DEFINITIONS: lictor_cli::config::Definitions = lictor_cli::config::Definitions {
    service: |value| {
        let read = ServiceDefinition::from_file(value.clone());
        read.map(drop).map_err(|error| error.in_file())
    },
    check: |value| {
        let read = CheckDefinition::from_file(value.clone());
        read.map(drop).map_err(|error| error.in_file())
    },
};

pub(super) fn definitions(config: &RuntimeConfig) -> Result<Definitions, String> {
    Definitions::from_json(config.services.clone(), config.checks.clone())
}

/// Opens the audit log, if it is enabled.
fn audit(config: &RuntimeConfig) -> anyhow::Result<Option<Audit>> {
    let Some(audit) = &config.audit else {
        return Ok(None);
    };
    let settings = AuditSettings {
        write: match &audit.file {
            None => Box::new(|text| {
                let mut out = io::stdout().lock();
                out.write_all(text).and_then(|()| out.flush())
            }),
            Some(settings) => {
                let opened = LogFile::open(settings.clone());
                let file = opened.and_then(|file| file.may_rotate().map(|()| file));
                let what = || {
                    format!(
                        "audit.sink.path: failed to open {} for writing and rotation",
                        settings.path.display()
                    )
                };
                let file = file.with_context(what)?;
                let mut was_full = false;
                Box::new(move |text| {
                    // After a failed write, keep failing until there is enough free space. Otherwise short
                    // records could fit while longer ones still fail.
                    if was_full {
                        file.has_room(AUDIT_ROOM_BYTES)?;
                    }
                    let written = file.write(text);
                    was_full = written.is_err();
                    written
                })
            }
        },
        is_enforced: audit.is_enforced,
        has_reads: audit.has_reads,
    };
    Audit::start(settings)
        .map(Some)
        .context("failed to start the audit log")
}

/// Returns the options of the HTTP API for this configuration.
pub(super) fn http_options(config: &RuntimeConfig, monitors: &Monitors) -> lictor_http::Options {
    let monitors = monitors.clone();
    lictor_http::Options {
        indent_json: config.dev,
        response_headers: Arc::new(config.response_headers.clone()),
        blocked_prefixes: config.block_endpoints.clone(),
        writers: config.allow_write_http_from.clone(),
        cors: Cors::new(config.cors.iter().cloned()),
        hosts: listeners::hosts(config),
        notes_authors: config.notes_authors,
        page: config.ui,
        page_home: config.ui_path.clone(),
        takes_unprintable_paths: config.unprintable_paths,
        access: config.access.as_ref().map(|access| AccessControl {
            allows_by_default: access.allows_by_default,
            guards_lists: access.guards_lists,
            initial_management: access.initial_management.clone(),
            bootstrap_reset: match &config.data_dir {
                config::DataDir::Kept(path) => Some(path.join("acl-bootstrap-reset")),
                config::DataDir::Temporary => None,
            },
            known_for: access.known_for,
            when_down: match access.when_down {
                config::DownPolicy::Allow => WhenDown::Allow,
                config::DownPolicy::Deny => WhenDown::Deny,
                config::DownPolicy::ExtendCache => WhenDown::ExtendCache,
                config::DownPolicy::AsyncCache => WhenDown::AsyncCache,
            },
        }),
        raft_kv_demo: config.demo.is_some(),
        monitor: Some(Monitor::new(move |level, is_json| monitors.watch(level, is_json))),
    }
}

/// Returns the maximum number of HTTP connections per client address.
pub(super) fn connections_per_client(config: &RuntimeConfig) -> u32 {
    u32::try_from(config.limits.http_max_conns_per_client).unwrap_or(u32::MAX)
}

fn limits(config: &RuntimeConfig) -> Limits {
    let defaults = Limits::default();
    Limits {
        connections_per_client: connections_per_client(config),
        header_max_bytes: config
            .limits
            .max_header_bytes
            .unwrap_or(defaults.header_max_bytes),
        kv_value_max_bytes: config.limits.kv_max_value_size,
        txn_body_max_bytes: config.limits.txn_max_req_len,
        txn_ops_max: config.limits.txn_max_ops,
        wait_default: config.limits.default_query_time,
        wait_max: config.limits.max_query_time,
        handshake_timeout: config.limits.https_handshake_timeout,
        drain_timeout: config.limits.leave_drain_time,
        requests: requests(config.limits.request_limits),
        ..defaults
    }
}

/// Converts the request rate limits, which apply to all clients combined.
fn requests(limits: config::RequestLimits) -> lictor_http::RequestLimits {
    lictor_http::RequestLimits {
        mode: match limits.mode {
            config::RequestMode::Disabled => lictor_http::RequestMode::Disabled,
            config::RequestMode::Permissive => lictor_http::RequestMode::Permissive,
            config::RequestMode::Enforcing => lictor_http::RequestMode::Enforcing,
        },
        read_rate: limits.read_rate,
        write_rate: limits.write_rate,
    }
}
