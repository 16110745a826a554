//! Assembles the agent from its crates, runs it and shuts it down gracefully.

use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use lictor_agent::{Agent, CheckDefinition, Definitions, Secret, ServiceDefinition, TokenKind, TokenMap};
use lictor_cli::CONSUL_VERSION;
use lictor_config::{DefinitionValidators, InvalidDefinition, RuntimeConfig};
use lictor_http::{Api, Audit, AuditSettings, Cors, Limits, Listener, Monitor};
use lictor_node::{Consistency, Node};
use lictor_proto::RaftId;
use lictor_store::{DataDir, DirIdentity};
use tokio::task::JoinHandle;

use super::cluster_setup::{self, PendingServer};
use super::listeners::TlsConfigSender;
use super::reload::Reloader;
use super::retry_join::RetryJoinAddresses;
use super::startup::StartContext;
use super::storage_backend::Backend;
use super::{consul_import, dns, listeners, peer_security, raft_kv_demo, storage_backend};
use crate::lifecycle::{Leave, LogFile, Monitors};

/// Free space that is required before writes to the audit log resume after a failure.
const AUDIT_RESUME_FREE_BYTES: usize = 64 << 10;
/// Interval between a server's attempts to register itself in the catalog.
const REGISTER_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a server or a client agent until a shutdown is requested.
pub(super) async fn run(context: StartContext) -> anyhow::Result<()> {
    let config = &context.config;
    storage_backend::check(config)?;
    let audit = audit(config)?;
    lictor_agent::umask::restrict_to_owner();
    let new_identity = || generate_identity(config, &context.data_dir);
    let dir = DataDir::open(&context.data_dir, new_identity)?;
    consul_import::run(config, &dir)?;
    let (listeners, tls_sender) = listeners::bind(config)?;
    if !config.server {
        return run_client(&context, &dir, listeners, tls_sender, audit).await;
    }
    let Some((dir, backend, (listeners, tls_sender))) =
        open_storage(&context, dir, (listeners, tls_sender)).await?
    else {
        return Ok(());
    };
    let dns_listeners = dns::bind(&config.dns).await?;
    let server = PendingServer::open(config, &dir, backend)?;
    let (node, join_addresses) = (server.node.clone(), server.join_addresses.clone());
    node.set_slow_threshold(config.log.slow_threshold);
    let agent = Agent::start(node.clone(), agent_config(&context, &dir)?)?;
    // Client agents send their DNS lookups here until the peer transport stops, so this is dropped last.
    let dns = dns::start(&context, dns_listeners, &node, &agent)?;
    peer_security::start_auto_encrypt(config, &dir, &node, &agent)?;
    let joining = raft_kv_demo::join(config.raft_kv_demo.clone(), node.clone());
    let bootstrap_task = if server.can_start() {
        server.start().await?;
        tokio::spawn(joining)
    } else {
        let startup = server.start();
        tokio::spawn(async move { tokio::try_join!(startup, joining).map(|_| ()) })
    };
    if config.raft_kv_demo.is_some() {
        let node = node.clone();
        tokio::spawn(async move { node.members().advertise_http_address().await });
    }
    if is_sole_leader(&node, &join_addresses).await? {
        agent.register_self().await?;
    }
    tokio::spawn(stay_registered(node.clone(), agent.clone()));

    let http = serve_http(&context, listeners, &node, &agent, &dns, audit)?;
    context.announce_ready()?;
    let peers = node.peers().cloned();
    let reloader = Reloader::new(&context, &node, &agent, &http, &dns, tls_sender);
    let serving = serve_until_stop(&context, reloader, Some(bootstrap_task));
    let result = storage_backend::serve_until_rebuild(config, &node, Box::pin(serving)).await;

    http.shutdown().await;
    agent.stop().await;
    if let Ok(Leave::Yes) = result
        && let Err(error) = node.leave_as_server().await
    {
        tracing::warn!(%error, "failed to leave the cluster before shutdown; this server may still be a member");
    }
    tokio::task::spawn_blocking(move || node.stop())
        .await
        .context("failed to stop the Raft, log and apply threads")?;
    if let Some(peers) = peers {
        peers.stop().await;
    }
    result.map(drop)
}

/// Starts the HTTP server, which also exports the metrics of `dns`.
fn serve_http(
    context: &StartContext,
    listeners: Vec<Listener>,
    node: &Node,
    agent: &Agent,
    dns: &lictor_dns::Server,
    audit: Option<Audit>,
) -> anyhow::Result<lictor_http::Handle> {
    let config = &context.config;
    let api = Api {
        node: node.clone(),
        agent: agent.clone(),
        options: http_options(config, &context.monitors),
        audit,
    };
    let http =
        lictor_http::serve(listeners, api, limits(config)).context("failed to start the HTTP server")?;
    let dns = Arc::clone(dns.handler());
    http.export_metrics_of(move |encoder| dns.encode_metrics(encoder));
    super::telemetry::dump_on_signal(http.metrics_dumper())?;
    Ok(http)
}

/// The bound HTTP listeners, and the sender for their TLS configuration.
type Bound = (Vec<Listener>, Option<TlsConfigSender>);

/// Opens a server's storage, after repairing it if it is corrupt. Returns `None` if a shutdown is requested
/// during the repair.
#[cfg(feature = "durable")]
async fn open_storage(
    context: &StartContext,
    mut dir: DataDir,
    bound: Bound,
) -> anyhow::Result<Option<(DataDir, Backend, Bound)>> {
    let config = &context.config;
    let detail = match super::self_repair::open_backend(config, &dir)? {
        Ok(backend) => return Ok(Some((dir, backend, bound))),
        Err(detail) => detail,
    };
    // Refuse connections during the repair, so that clients try another server.
    drop(bound);
    tokio::select! {
        repaired = super::self_repair::repair(config, &mut dir, new_raft_id(), &detail) => repaired?,
        _ = context.control.stop_requested() => return Ok(None),
    }
    let bound = listeners::bind(config)?;
    let backend = Backend::open(config, &dir)?;
    Ok(Some((dir, backend, bound)))
}

/// Opens a server's in-memory storage.
#[cfg(not(feature = "durable"))]
#[expect(clippy::unused_async, reason = "has the signature of the durable variant")]
async fn open_storage(
    context: &StartContext,
    dir: DataDir,
    bound: Bound,
) -> anyhow::Result<Option<(DataDir, Backend, Bound)>> {
    let backend = Backend::open(&context.config, &dir)?;
    Ok(Some((dir, backend, bound)))
}

/// Returns whether this server is the only voter, is the leader and has applied its whole log.
async fn is_sole_leader(node: &Node, join_addresses: &RetryJoinAddresses) -> anyhow::Result<bool> {
    let is_alone = || node.membership().members().is_sole_voter(node.raft_id());
    if !is_alone() {
        return Ok(false);
    }
    let read = node.read(Consistency::Default).await;
    // Check again that this server is the only voter. The read waited for the Raft log to be replayed, which
    // may have added members that the stored state did not have.
    if !is_alone() {
        return Ok(false);
    }
    anyhow::ensure!(
        !node
            .members()
            .has_other_leader(&join_addresses.resolve_for_startup().await)
            .await,
        "stale data directory: it dates from when this server was the only member, but another \
         server now leads the cluster; move the directory away and restart this server"
    );
    Ok(read.is_ok())
}

/// Runs a client agent, which manages this host's services and checks and forwards all other requests to a
/// server.
async fn run_client(
    context: &StartContext,
    dir: &DataDir,
    listeners: Vec<Listener>,
    tls_sender: Option<TlsConfigSender>,
    audit: Option<Audit>,
) -> anyhow::Result<()> {
    let config = &context.config;
    let agent_config = agent_config(context, dir)?;
    let me = lictor_agent::node_row(&cluster_setup::identity(config, dir), &agent_config);
    let dns_listeners = dns::bind(&config.dns).await?;
    let (node, peers) = cluster_setup::start_client(config, dir, me)?;
    node.set_slow_threshold(config.log.slow_threshold);
    let agent = Agent::start(node.clone(), agent_config)?;
    let dns = dns::start(context, dns_listeners, &node, &agent)?;
    peer_security::start_auto_encrypt(config, dir, &node, &agent)?;
    if let Some((sender, tls)) = tls_sender
        .as_ref()
        .zip(listeners::tls(config, Some(peers.certificates()))?)
    {
        sender.send_replace(tls);
    }
    let registering = agent.clone();
    tokio::spawn(async move { registering.register_self().await });

    let http = serve_http(context, listeners, &node, &agent, &dns, audit)?;
    context.announce_ready()?;
    let reloader = Reloader::new(context, &node, &agent, &http, &dns, tls_sender);
    let result = serve_until_stop(context, reloader, None).await;

    http.shutdown().await;
    agent.stop().await;
    if let Ok(Leave::Yes) = result
        && let Err(error) = node.leave_as_client_agent().await
    {
        tracing::warn!(%error, "failed to leave the cluster before shutdown");
    }
    node.stop();
    peers.stop().await;
    result.map(drop)
}

/// Registers this server in the catalog at startup, and again if its node is missing after a time without a
/// leader. Autopilot deregisters a server that was unreachable for too long.
async fn stay_registered(node: Node, agent: Agent) {
    register(&node, &agent).await;
    loop {
        node.replica().leader_changed(node.leader()).await;
        while node.read(Consistency::Default).await.is_err() {
            tokio::time::sleep(REGISTER_RETRY_INTERVAL).await;
        }
        if node.view().node(&node.identity().node).is_none() {
            agent.request_full_sync();
        }
    }
}

/// Registers this server in the catalog once a leader is available, retrying until it succeeds.
async fn register(node: &Node, agent: &Agent) {
    loop {
        if node.read(Consistency::Default).await.is_ok() {
            match agent.register_self().await {
                Ok(()) => return,
                Err(error) => {
                    tracing::warn!(%error, "failed to register this server in the catalog; will retry");
                }
            }
        }
        tokio::time::sleep(REGISTER_RETRY_INTERVAL).await;
    }
}

/// Handles reload requests until a shutdown is requested or bootstrapping or joining the cluster fails.
async fn serve_until_stop(
    context: &StartContext,
    reloader: Reloader<'_>,
    mut bootstrap_task: Option<JoinHandle<anyhow::Result<()>>>,
) -> anyhow::Result<Leave> {
    let control = &context.control;
    loop {
        let formed = async {
            match &mut bootstrap_task {
                Some(task) => task.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            leave = control.stop_requested() => {
                if let Some(task) = bootstrap_task {
                    task.abort();
                }
                return Ok(leave);
            }
            formed = formed => {
                formed.context("failed to bootstrap or join the cluster")??;
                bootstrap_task = None;
            }
            reload = control.reload_requested() => {
                let outcome = reloader.apply(reload.config).await;
                let outcome = outcome.map_err(|error| format!("{error:#}"));
                // Ignore a send error: the API client that requested the reload may have disconnected.
                let _ = reload.done.send(outcome);
            }
        }
    }
}

fn generate_identity(config: &RuntimeConfig, data_dir: &std::path::Path) -> DirIdentity {
    let new_uuid = || uuid::Uuid::new_v4().to_string();
    DirIdentity {
        node_id: (config.node_id.clone())
            .or_else(|| lictor_agent::consul_state::node_id(data_dir))
            .unwrap_or_else(new_uuid),
        raft_id: new_raft_id(),
        cluster_id: new_uuid(),
    }
}

fn new_raft_id() -> RaftId {
    // Raft ID 0 is invalid, so use 1 in the unlikely case that the random number is 0.
    RaftId(uuid::Uuid::new_v4().as_u64_pair().1.max(1))
}

fn agent_config(context: &StartContext, dir: &DataDir) -> anyhow::Result<lictor_agent::Config> {
    let config = &context.config;
    let (reload, leave) = (context.control.handle(), context.control.handle());
    let request_reload = move || {
        let reload = reload.clone();
        Box::pin(async move {
            reload
                .reload()
                .await
                .map_err(|error| lictor_agent::ReloadError(error.into()))
        }) as _
    };
    Ok(lictor_agent::Config {
        data_dir: Some(dir.path().to_owned()),
        is_client: !config.server,
        definitions: definitions(config)?,
        version: CONSUL_VERSION.to_owned(),
        node_meta: config.node_meta.clone(),
        tagged_addresses: config.tagged_addresses.clone(),
        serf_lan_port: config.ports.serf_lan.unwrap_or_default(),
        reconnect_timeout: config.reconnect_timeout,
        output_max_bytes: config.limits.check_output_max_size,
        output_delay: Some(config.limits.check_update_interval),
        discard_output: config.discard_check_output,
        scripts: lictor_agent::ScriptPolicy {
            allow_remote: config.enable_script_checks,
            allow_local: config.enable_local_script_checks,
        },
        tokens: tokens(config),
        tokens_file: (config.acl.as_ref())
            .is_some_and(|acl| acl.persist_tokens)
            .then(|| dir.path().join("acl-tokens.json")),
        request_reload: Some(Arc::new(request_reload)),
        leave: Some(Arc::new(move || leave.stop(Leave::Yes))),
    })
}

/// Returns the agent's own ACL tokens from the configuration.
pub(super) fn tokens(config: &RuntimeConfig) -> TokenMap {
    let tokens = config.tokens.0.iter();
    let tokens =
        tokens.filter_map(|(name, secret)| Some((TokenKind::from_name(name)?, Secret(secret.clone()))));
    tokens.collect()
}

/// The validators for the service and check definitions in configuration files.
pub(crate) const DEFINITION_VALIDATORS: DefinitionValidators = DefinitionValidators {
    service: |value| {
        let read = ServiceDefinition::from_file(value.clone());
        read.map(drop)
            .map_err(|error| InvalidDefinition(error.config_file_message()))
    },
    check: |value| {
        let read = CheckDefinition::from_file(value.clone());
        read.map(drop)
            .map_err(|error| InvalidDefinition(error.config_file_message()))
    },
};

pub(super) fn definitions(config: &RuntimeConfig) -> Result<Definitions, lictor_agent::DefinitionListError> {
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
                let file = opened.and_then(|file| file.check_rotatable().map(|()| file));
                let error_context = || {
                    format!(
                        "audit.sink.path: failed to open {} for writing and rotation",
                        settings.path.display()
                    )
                };
                let file = file.with_context(error_context)?;
                let mut was_full = false;
                Box::new(move |text| {
                    // After a failed write to the audit log, keep failing until there is enough free disk
                    // space. Otherwise short audit records would be written while longer ones are still lost.
                    if was_full {
                        file.check_free_space(AUDIT_RESUME_FREE_BYTES)?;
                    }
                    let written = file.write(text);
                    was_full = written.is_err();
                    written
                })
            }
        },
        is_enforced: audit.is_enforced,
        log_reads: audit.include_reads,
    };
    Audit::start(settings)
        .map(Some)
        .context("failed to start the audit log")
}

/// Returns the options of the HTTP API for this configuration.
pub(super) fn http_options(config: &RuntimeConfig, monitors: &Monitors) -> lictor_http::Options {
    let (monitors, mut response_headers) = (monitors.clone(), config.response_headers.clone());
    if config.dns.settings.translate_wan_addrs {
        response_headers.extend(
            "true"
                .parse()
                .ok()
                .map(|value| (lictor_http::X_TRANSLATE_ADDRESSES, value)),
        );
    }
    lictor_http::Options {
        translate_wan_addrs: config.dns.settings.translate_wan_addrs,
        indent_json: config.dev,
        response_headers: Arc::new(response_headers),
        blocked_prefixes: config.block_endpoints.clone(),
        allow_write_from: config.allow_write_http_from.clone(),
        request_limits: config.limits.request_limits,
        hold_timeout: Some(config.requests.hold_timeout),
        discovery_max_stale: config.requests.discovery_max_stale,
        ignores_cached: !config.requests.use_cache,
        cors: Cors::new(config.cors.iter().cloned()),
        allowed_hosts: listeners::hosts(config),
        record_authors: config.record_modified_by,
        ui_enabled: config.ui,
        ui_content_path: config.ui_path.clone(),
        allow_unprintable_paths: config.allow_unprintable_paths,
        acl: config.acl.clone(),
        raft_kv_demo: config.raft_kv_demo.is_some(),
        debug_config: listeners::debug_config(config),
        telemetry: config.telemetry.clone(),
        https_expiries: super::member_settings::https_expiries(config),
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
        ..defaults
    }
}
