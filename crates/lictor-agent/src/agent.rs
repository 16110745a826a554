//! The running agent: its background tasks and the operations that the HTTP API calls.
//!
//! Three tasks run until [`Agent::stop`]: the runner runs checks and expires TTLs, the anti-entropy task
//! syncs local state to the catalog, and the saver persists check status. Registrations are persisted by the
//! caller's task before they return.
//!
//! Lock order: `registrations` (held across disk writes), then `local` (held only for in-memory lookups and
//! updates).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Deref;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use lictor_node::{Node, ProposeError};
use lictor_proto::Command;
use lictor_proto::v1::{CheckRow, NodeRow, ServiceRow};
use parking_lot::Mutex;
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::alias_check::AliasAuthorizer;
use crate::anti_entropy::SyncProgress;
use crate::catalog_diff::SelfEntries;
use crate::connect_ca::CertificateAuthority;
use crate::local_state::{
    LocalError, LocalState, NODE_MAINTENANCE, OUTPUT_SYNC_DELAY, RestoredStatus, SERVICE_MAINTENANCE_PREFIX,
    ScriptPolicy, Source,
};
use crate::node_row::build_self_entries;
use crate::service_definition::{
    CheckDefinition, CheckKind, DefinitionError, Health, OUTPUT_MAX_BYTES, ServiceDefinition,
    check_copy_limit,
};
use crate::state_files::{Store, StoredCheck};
use crate::tokens::{Secret, TokenKind, TokenMap, Tokens};
use crate::user_events::{Event, Events};
use crate::{anti_entropy, check_runner, check_status_saver};

/// An error returned by an agent operation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The operation is invalid for the agent's local state. The messages match Consul's.
    #[error(transparent)]
    Local(#[from] LocalError),
    /// The agent's state files could not be read or written.
    #[error("failed to access agent state files: {0}")]
    Disk(#[from] io::Error),
}

/// Service and check definitions from the configuration files.
#[derive(Debug, Clone, Default)]
pub struct Definitions {
    /// Services, including their embedded checks.
    pub services: Vec<ServiceDefinition>,
    /// Standalone checks, for the node or for services defined elsewhere.
    pub checks: Vec<CheckDefinition>,
}

/// An invalid definition in a configuration, with its position in the list.
#[derive(Debug, thiserror::Error)]
pub enum DefinitionListError {
    /// An entry of `services` is invalid.
    #[error("services[{}]: {}", .0, .1.config_file_message())]
    Service(usize, DefinitionError),
    /// An entry of `checks` is invalid.
    #[error("checks[{}]: {}", .0, .1.config_file_message())]
    Check(usize, DefinitionError),
}

impl Definitions {
    /// Parses the `services` and `checks` lists of a configuration.
    ///
    /// # Errors
    ///
    /// Returns the position of the first invalid definition, and the reason.
    pub fn from_json(services: Vec<Value>, checks: Vec<Value>) -> Result<Self, DefinitionListError> {
        let services = services.into_iter().enumerate().map(|(index, value)| {
            ServiceDefinition::from_file(value).map_err(|error| DefinitionListError::Service(index, error))
        });
        let checks = checks.into_iter().enumerate().map(|(index, value)| {
            CheckDefinition::from_file(value).map_err(|error| DefinitionListError::Check(index, error))
        });
        Ok(Self {
            services: services.collect::<Result<_, _>>()?,
            checks: checks.collect::<Result<_, _>>()?,
        })
    }

    /// Returns all checks, including those embedded in services.
    fn all_checks(&self) -> impl Iterator<Item = &CheckDefinition> {
        let service_checks = self.services.iter().flat_map(|service| &service.checks);
        service_checks.chain(&self.checks)
    }
}

/// The reason why the process rejected its new configuration.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct ReloadError(pub Box<dyn std::error::Error + Send + Sync>);

/// Callback that makes the process reload its configuration, for `/v1/agent/reload`. The process passes the
/// new definitions to [`Agent::reload`] before the future resolves.
pub type ReloadCallback =
    Arc<dyn Fn() -> Pin<Box<dyn Future<Output = Result<Vec<String>, ReloadError>> + Send>> + Send + Sync>;
/// Callback that starts a graceful shutdown, for `/v1/agent/leave`.
pub type LeaveCallback = Arc<dyn Fn() + Send + Sync>;

/// Startup configuration of an agent.
#[derive(Clone, Default)]
pub struct Config {
    /// Data directory. The agent stores its files under `agent/`. If `None`, nothing is persisted.
    pub data_dir: Option<PathBuf>,
    /// Whether this is a client agent, which does not run Raft.
    pub is_client: bool,
    /// Services and checks defined in the configuration files.
    pub definitions: Definitions,
    /// Version reported in the node metadata and in the `consul` service.
    pub version: String,
    /// User-defined node metadata (Consul's `node_meta`).
    pub node_meta: BTreeMap<String, String>,
    /// Serf LAN port reported in member lists.
    pub serf_lan_port: u16,
    /// The time after a client agent's failure at which the leader deregisters its node. Zero selects the default.
    pub reconnect_timeout: std::time::Duration,
    /// The node's tagged addresses. If `lan` or `wan` is missing, the node's address stands in for it.
    pub tagged_addresses: BTreeMap<String, String>,
    /// Maximum check output to store, in bytes. 0 selects [`OUTPUT_MAX_BYTES`].
    pub output_max_bytes: usize,
    /// How long syncing a check's new output to the catalog is deferred if its status is unchanged. Defaults
    /// to five minutes.
    pub output_delay: Option<Duration>,
    /// Whether check output is discarded instead of stored.
    pub discard_output: bool,
    /// Which registration sources may define script checks.
    pub scripts: ScriptPolicy,
    /// The agent's own ACL tokens (Consul's `acl.tokens`).
    pub tokens: TokenMap,
    /// File for tokens that are set through the API. `None` disables token persistence.
    pub tokens_file: Option<PathBuf>,
    /// Callback that reloads the configuration. If `None`, a reload request does nothing.
    pub request_reload: Option<ReloadCallback>,
    /// Callback that shuts the process down. If `None`, a leave request does nothing.
    pub leave: Option<LeaveCallback>,
}

/// Handle to the local agent. Clones share the same state.
#[derive(Clone)]
pub struct Agent(AgentReader);

/// A read-only handle to the local agent. An [`Agent`] dereferences to one. HTTP handlers use it without a permit, so
/// its methods must have no effects.
#[derive(Clone)]
pub struct AgentReader {
    pub(crate) shared: Arc<Shared>,
}

impl Deref for Agent {
    type Target = AgentReader;

    fn deref(&self) -> &AgentReader {
        &self.0
    }
}

/// State shared by the agent's tasks.
pub(crate) struct Shared {
    pub(crate) node: Node,
    self_entries: Mutex<Arc<SelfEntries>>,
    pub(crate) local: Mutex<LocalState>,
    pub(crate) store: Store,
    /// Serializes registration changes, so that files and memory are updated in the same order.
    pub(crate) registrations: tokio::sync::Mutex<()>,
    pub(crate) wake_sync: Notify,
    /// Triggers a full anti-entropy sync with the catalog.
    pub(crate) wake_full: Notify,
    pub(crate) sync_progress: watch::Sender<SyncProgress>,
    pub(crate) wake_runner: Notify,
    pub(crate) wake_saver: Notify,
    pub(crate) stop: CancellationToken,
    services_changed: watch::Sender<u64>,
    events: Events,
    ca: CertificateAuthority,
    tokens: Arc<Tokens>,
    pub(crate) alias_authorizer: OnceLock<AliasAuthorizer>,
    tasks: TaskTracker,
    version: String,
    serf_lan_port: u16,
    /// Maximum check output to store, in bytes.
    pub(crate) output_max_bytes: usize,
    request_reload: Option<ReloadCallback>,
    leave: Option<LeaveCallback>,
}

impl Agent {
    /// Loads persisted registrations and starts the agent's tasks. Must be called within a tokio runtime.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Disk`] if the state files cannot be opened, or [`Error::Local`] if a definition
    /// cannot be registered.
    pub fn start(node: Node, config: Config) -> Result<Self, Error> {
        let store = Store::open(config.data_dir.as_deref())?;
        let ca = CertificateAuthority::open(config.data_dir.as_deref())?;
        let tokens = Tokens::open(config.tokens.clone(), config.tokens_file.clone())?;
        let self_entries = build_self_entries(node.identity(), &config);
        let configured = Some(config.output_max_bytes).filter(|&bytes| bytes > 0);
        let output_max_bytes = configured.unwrap_or(OUTPUT_MAX_BYTES);
        let mut local = LocalState::new(&self_entries.node.node, output_max_bytes, config.scripts);
        local.output_delay = config.output_delay.unwrap_or(OUTPUT_SYNC_DELAY);
        local.discard_output = config.discard_output;
        let now = Instant::now();
        let stored = store.load();
        let health: BTreeMap<&str, &RestoredStatus> = stored
            .checks
            .iter()
            .map(|(check, restored)| (check.definition.id.as_str(), restored))
            .collect();
        for service in stored.services {
            local.put_service(&service, Source::Api)?;
        }
        put_definitions(
            &mut local,
            config.definitions,
            &|id| health.get(id).copied().cloned(),
            now,
        )?;
        for (check, restored) in stored.checks {
            let StoredCheck {
                source: Source::Api,
                definition,
                ..
            } = check
            else {
                continue;
            };
            let id = definition.id.clone();
            if let Err(error) = put_check(&mut local, definition, Source::Api, Some(restored), now) {
                tracing::warn!(check = id, %error, "failed to restore persisted check; skipping it");
            }
        }
        local.sync.compare_all();
        let shared = Arc::new(Shared {
            node,
            self_entries: Mutex::new(Arc::new(self_entries)),
            local: Mutex::new(local),
            store,
            registrations: tokio::sync::Mutex::default(),
            wake_sync: Notify::new(),
            wake_full: Notify::new(),
            sync_progress: watch::Sender::default(),
            wake_runner: Notify::new(),
            wake_saver: Notify::new(),
            stop: CancellationToken::new(),
            services_changed: watch::channel(0).0,
            events: Events::default(),
            ca,
            tokens: Arc::new(tokens),
            alias_authorizer: OnceLock::new(),
            tasks: TaskTracker::new(),
            version: config.version,
            serf_lan_port: config.serf_lan_port,
            output_max_bytes,
            request_reload: config.request_reload,
            leave: config.leave,
        });
        for task in [Task::Run, Task::Sync, Task::Save] {
            drop(spawn(&shared, task));
        }
        shared.tasks.close();
        Ok(Self(AgentReader { shared }))
    }

    /// Registers this node, its `serfHealth` check and (on a server) the `consul` service in the catalog.
    /// Retries until a leader is available. Sessions can be created on the node afterwards.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::Stopping`] if the agent or the node shuts down first.
    pub async fn register_self(&self) -> Result<(), ProposeError> {
        anti_entropy::register_self(&self.shared).await
    }

    /// Starts a full sync of the local services and checks to the catalog, without waiting for it.
    pub fn request_full_sync(&self) {
        self.shared.wake_full.notify_one();
    }

    /// Stops the agent's tasks and waits for them to persist any pending state.
    pub async fn stop(&self) {
        self.shared.stop.cancel();
        self.shared.tasks.wait().await;
    }

    /// Registers or replaces a service. Existing checks that the new definition omits are kept, unless
    /// `replace_checks` is set.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Local`] if the registration is rejected, or [`Error::Disk`] if it cannot be
    /// persisted.
    pub async fn register_service(
        &self,
        mut service: ServiceDefinition,
        replace_checks: bool,
    ) -> Result<(), Error> {
        let _guard = self.shared.registrations.lock().await;
        let checks = std::mem::take(&mut service.checks);
        let now = Instant::now();
        let (saved, removed) = self.shared.update_local(|local| {
            checks
                .iter()
                .try_for_each(|check| local.check_is_permitted(check, Source::Api))?;
            let named: BTreeSet<&String> = checks.iter().map(|check| &check.id).collect();
            let existing = local
                .services()
                .get(&service.id)
                .into_iter()
                .flat_map(|existing| &existing.checks);
            let unnamed = existing.filter(|id| !named.contains(id));
            let (removed, kept): (Vec<String>, _) = if replace_checks {
                (unnamed.cloned().collect(), 0)
            } else {
                (Vec::new(), unnamed.count())
            };
            // Check the final size first, so that a rejected registration changes nothing.
            check_copy_limit(&service.id, &service.name, &service.tags, named.len() + kept)?;
            for id in &removed {
                local.remove_check(id)?;
            }
            local.put_service(&service, Source::Api)?;
            let mut saved = Vec::with_capacity(checks.len());
            for check in checks {
                let id = check.id.clone();
                let restored = local
                    .checks()
                    .get(&id)
                    .map(|existing| existing.status_snapshot(now));
                put_check(local, check, Source::Api, restored, now)?;
                saved.extend(local.checks().get(&id).map(StoredCheck::from));
            }
            Ok::<_, LocalError>((saved, removed))
        })?;
        self.shared.notify_services_changed();
        self.shared
            .with_store(move |store| {
                store.save_service(&service)?;
                saved.iter().try_for_each(|check| store.save_check(check))?;
                removed.iter().try_for_each(|id| store.remove_check(id))
            })
            .await
    }

    /// Deregisters a service and its checks.
    ///
    /// # Errors
    ///
    /// Returns [`LocalError::UnknownService`] if the service is not registered, or [`Error::Disk`] if its
    /// files cannot be removed.
    pub async fn deregister_service(&self, id: &str) -> Result<(), Error> {
        let _guard = self.shared.registrations.lock().await;
        let checks = self.shared.update_local(|local| local.remove_service(id))?;
        self.shared.notify_services_changed();
        self.shared.delete_service_files(id.to_owned(), checks).await
    }

    /// Registers or replaces a check. A replaced check keeps its current status.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Local`] if the check is rejected, for example because its service is not registered,
    /// or [`Error::Disk`] if it cannot be persisted.
    pub async fn register_check(&self, check: CheckDefinition) -> Result<(), Error> {
        let _guard = self.shared.registrations.lock().await;
        let id = check.id.clone();
        let saved = self.shared.update_local(|local| {
            let now = Instant::now();
            let restored = local
                .checks()
                .get(&id)
                .map(|existing| existing.status_snapshot(now));
            put_check(local, check, Source::Api, restored, now)?;
            Ok::<_, LocalError>(local.checks().get(&id).map(StoredCheck::from))
        })?;
        self.shared
            .with_store(move |store| saved.iter().try_for_each(|check| store.save_check(check)))
            .await
    }

    /// Deregisters a check.
    ///
    /// # Errors
    ///
    /// Returns [`LocalError::UnknownCheck`] if the check is not registered, or [`Error::Disk`] if its file
    /// cannot be removed.
    pub async fn deregister_check(&self, id: &str) -> Result<(), Error> {
        let _guard = self.shared.registrations.lock().await;
        self.shared.update_local(|local| local.remove_check(id))?;
        let id = id.to_owned();
        self.shared.with_store(move |store| store.remove_check(&id)).await
    }

    /// Sets the status and output of a TTL check and resets its TTL.
    ///
    /// # Errors
    ///
    /// Returns [`LocalError::UnknownCheck`] if the check is not registered, or [`LocalError::NotTtl`] if it
    /// is not a TTL check.
    pub fn update_ttl(&self, check: &str, health: Health, output: &str) -> Result<(), LocalError> {
        self.shared
            .update_local(|local| local.update_ttl(check, health, output, Instant::now()))
    }

    /// Enables or disables maintenance mode for a service, or for the node if `service` is `None`. As in
    /// Consul, maintenance mode is implemented as a critical check, which is synced with `token`.
    ///
    /// # Errors
    ///
    /// Returns [`LocalError::UnknownService`] if the service is not registered, or [`Error::Disk`] if the
    /// change cannot be persisted.
    pub async fn set_maintenance(
        &self,
        service: Option<&str>,
        enable: bool,
        reason: &str,
        token: Secret,
    ) -> Result<(), Error> {
        let id = match service {
            None => NODE_MAINTENANCE.to_owned(),
            Some(service) if self.service(service).is_some() => {
                format!("{SERVICE_MAINTENANCE_PREFIX}{service}")
            }
            Some(service) => return Err(LocalError::UnknownService(service.to_owned()).into()),
        };
        let is_enabled = self.shared.local.lock().checks().contains_key(&id);
        if is_enabled == enable {
            return Ok(());
        }
        if !enable {
            return self.deregister_check(&id).await;
        }
        let (name, subject) = match service {
            None => ("Node Maintenance Mode", "node"),
            Some(_) => ("Service Maintenance Mode", "service"),
        };
        let notes = match reason {
            "" => format!(
                "Maintenance mode is enabled for this {subject}, but no reason was provided. This is a default message."
            ),
            reason => reason.to_owned(),
        };
        let (name, service_id) = (name.to_owned(), service.unwrap_or_default().to_owned());
        let status = Some(Health::Critical);
        self.register_check(CheckDefinition {
            id,
            name,
            notes,
            service_id,
            status,
            token,
            ..CheckDefinition::default()
        })
        .await
    }

    /// Applies a reloaded configuration: agent tokens, service and check definitions, and node metadata. If
    /// any definition is rejected, nothing changes.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Local`] if a definition is rejected, or [`Error::Disk`] if the token file cannot be
    /// read.
    pub async fn reload(
        &self,
        definitions: Definitions,
        node_meta: BTreeMap<String, String>,
        tokens: TokenMap,
    ) -> Result<(), Error> {
        let _guard = self.shared.registrations.lock().await;
        let tokens = self.shared.tokens.with_persisted(tokens)?;
        let now = Instant::now();
        let removed_checks = self.shared.update_local(|local| {
            definitions
                .all_checks()
                .try_for_each(|check| local.check_is_permitted(check, Source::Config))?;
            let existing: BTreeMap<String, RestoredStatus> = local
                .checks()
                .iter()
                .map(|(id, check)| (id.clone(), check.status_snapshot(now)))
                .collect();
            let before = local.clone();
            let removed_checks = remove_stale_definitions(local, &definitions);
            put_definitions(local, definitions, &|id| existing.get(id).cloned(), now)
                .inspect_err(|_| *local = before)?;
            self.shared.tokens.replace(tokens);
            Ok::<_, LocalError>(removed_checks)
        })?;
        self.shared.notify_services_changed();
        let removed = self
            .shared
            .with_store(move |store| removed_checks.iter().try_for_each(|id| store.remove_check(id)));
        if let Err(error) = removed.await {
            tracing::warn!(%error, "failed to delete state files of checks removed from the configuration");
        }
        self.update_node_meta(node_meta);
        Ok(())
    }

    fn update_node_meta(&self, meta: BTreeMap<String, String>) {
        let current = self.shared.self_entries();
        let meta = with_builtin_meta(meta, &self.shared.version);
        if current.node.meta == meta {
            return;
        }
        let mut changed = (*current).clone();
        changed.node.meta = meta;
        *self.shared.self_entries.lock() = Arc::new(changed);
        let agent = self.clone();
        // Registering the node in the catalog waits for a Raft leader, so it runs in the background and does
        // not block the reload.
        tokio::spawn(async move { agent.register_self().await });
    }

    /// Delivers a user event to this agent.
    pub fn receive_event(&self, event: Event) {
        self.shared.events.receive(event);
    }

    /// Returns the agent's own ACL tokens.
    pub fn tokens(&self) -> &Arc<Tokens> {
        &self.shared.tokens
    }

    /// Sets one of the agent's tokens and triggers a full anti-entropy sync with it.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Disk`] if the token cannot be persisted. The token then stays in effect until the
    /// agent stops or reloads.
    pub async fn set_token(&self, kind: TokenKind, secret: Secret) -> Result<(), Error> {
        let tokens = Arc::clone(&self.shared.tokens);
        let result = tokio::task::spawn_blocking(move || tokens.set(kind, secret)).await;
        self.shared.wake_full.notify_one();
        Ok(result.map_err(io::Error::other)??)
    }

    /// Asks the process to reload its configuration and apply the reloadable settings. Returns the changed keys
    /// that require a restart.
    ///
    /// # Errors
    ///
    /// Returns an error if the process rejects the new configuration.
    pub async fn request_reload(&self) -> Result<Vec<String>, ReloadError> {
        match &self.shared.request_reload {
            Some(request) => request().await,
            None => Ok(Vec::new()),
        }
    }

    /// Starts a graceful shutdown of the process.
    pub fn leave(&self) {
        if let Some(leave) = &self.shared.leave {
            leave();
        }
    }
}

impl AgentReader {
    /// Returns the secret of the agent's default token, which is empty if there is none.
    pub fn default_token(&self) -> String {
        self.shared.tokens.get(TokenKind::Default)
    }

    /// Waits until the catalog has the current state of `check`, or of all local services and checks if
    /// `check` is `None`. As in Consul, a failure is not reported: without a leader, this returns after about
    /// seven seconds, and anti-entropy syncs the state later.
    pub async fn wait_for_sync(&self, check: Option<&str>) {
        anti_entropy::wait_for_sync(&self.shared, check).await;
    }

    /// Returns the local service with the given ID.
    pub fn service(&self, id: &str) -> Option<Arc<ServiceRow>> {
        self.shared
            .local
            .lock()
            .services()
            .get(id)
            .map(|service| Arc::clone(&service.row))
    }

    /// Returns all local services, sorted by ID.
    pub fn services(&self) -> Vec<Arc<ServiceRow>> {
        self.shared
            .local
            .lock()
            .services()
            .values()
            .map(|service| Arc::clone(&service.row))
            .collect()
    }

    /// Returns the local check with the given ID.
    pub fn check(&self, id: &str) -> Option<Arc<CheckRow>> {
        self.shared
            .local
            .lock()
            .checks()
            .get(id)
            .map(|check| Arc::clone(&check.row))
    }

    /// Returns all local checks, sorted by ID.
    pub fn checks(&self) -> Vec<Arc<CheckRow>> {
        self.shared
            .local
            .lock()
            .checks()
            .values()
            .map(|check| Arc::clone(&check.row))
            .collect()
    }

    /// Returns a receiver that is notified whenever the local services change.
    pub fn watch_services(&self) -> watch::Receiver<u64> {
        self.shared.services_changed.subscribe()
    }

    /// Returns this server's Connect certificate authority.
    pub fn certificate_authority(&self) -> &CertificateAuthority {
        &self.shared.ca
    }

    /// Returns the version that this agent reports.
    pub fn version(&self) -> &str {
        &self.shared.version
    }

    /// Returns the Serf LAN port reported in member lists.
    pub fn serf_lan_port(&self) -> u16 {
        self.shared.serf_lan_port
    }

    /// Returns the catalog row of this agent's node.
    pub fn own_node(&self) -> NodeRow {
        self.shared.self_entries().node.clone()
    }

    /// Returns the buffer of user events that this agent has received.
    pub fn events(&self) -> &Events {
        &self.shared.events
    }
}

impl Shared {
    /// Returns the secret of the ACL token to propose `command` with. The token supplied at registration
    /// takes precedence over the agent's own tokens.
    pub(crate) fn token_for(&self, command: &Command) -> String {
        let first = |kinds: &[TokenKind]| {
            let mut tokens = kinds.iter().map(|kind| self.tokens.get(*kind));
            tokens.find(|token| !token.is_empty()).unwrap_or_default()
        };
        let Command::Register(register) = command else {
            return first(&[TokenKind::Agent, TokenKind::Default]);
        };
        let check = register.checks.first();
        let service = match (&register.service, check) {
            (Some(service), _) => &service.id,
            (None, Some(check)) => &check.service_id,
            (None, None) => "",
        };
        let local = self.local.lock();
        match local.token_of(service, check.map(|check| check.check_id.as_str())) {
            (_, token) if !token.is_empty() => token.to_owned(),
            (Some(Source::Config), _) => first(&[
                TokenKind::ConfigFileServiceRegistration,
                TokenKind::Default,
                TokenKind::Agent,
            ]),
            (Some(Source::Api), _) if !service.is_empty() => first(&[TokenKind::Default, TokenKind::Agent]),
            _ => first(&[TokenKind::Agent, TokenKind::Default]),
        }
    }

    /// Returns the catalog entries that the agent registers for itself: its node, its `serfHealth` check and,
    /// on a server, the `consul` service.
    pub(crate) fn self_entries(&self) -> Arc<SelfEntries> {
        Arc::clone(&self.self_entries.lock())
    }

    /// Mutates the local state, then wakes each background task that has new work.
    pub(crate) fn update_local<T>(&self, change: impl FnOnce(&mut LocalState) -> T) -> T {
        let (result, sync, save, rearm) = {
            let mut local = self.local.lock();
            let result = change(&mut local);
            (
                result,
                local.sync.has_pending(),
                local.has_unsaved(),
                local.must_rearm(),
            )
        };
        for (is_due, task) in [
            (sync, &self.wake_sync),
            (save, &self.wake_saver),
            (rearm, &self.wake_runner),
        ] {
            if is_due {
                task.notify_one();
            }
        }
        result
    }

    /// Notifies the receivers returned by [`Agent::watch_services`].
    pub(crate) fn notify_services_changed(&self) {
        self.services_changed.send_modify(|count| *count += 1);
    }

    /// Runs file I/O on tokio's blocking thread pool.
    pub(crate) async fn with_store(
        &self,
        work: impl FnOnce(&Store) -> io::Result<()> + Send + 'static,
    ) -> Result<(), Error> {
        let store = self.store.clone();
        let result = tokio::task::spawn_blocking(move || work(&store)).await;
        Ok(result.map_err(io::Error::other)??)
    }

    /// Deletes the state files of a service and its checks.
    pub(crate) async fn delete_service_files(&self, id: String, checks: Vec<String>) -> Result<(), Error> {
        self.with_store(move |store| {
            store.remove_service(&id)?;
            checks.iter().try_for_each(|check| store.remove_check(check))
        })
        .await
    }
}

enum Task {
    Run,
    Sync,
    Save,
}

fn spawn(shared: &Arc<Shared>, task: Task) -> tokio::task::JoinHandle<()> {
    let task_shared = Arc::clone(shared);
    shared.tasks.spawn(async move {
        match task {
            Task::Run => check_runner::run(&task_shared).await,
            Task::Sync => anti_entropy::run(&task_shared).await,
            Task::Save => check_status_saver::run(&task_shared).await,
        }
    })
}

/// Formats a time like Consul's telemetry output: `2026-01-02 03:04:05 +0000 UTC`.
pub fn timestamp(at: SystemTime) -> String {
    let at = OffsetDateTime::from(at);
    let (date, hour, minute, second) = (at.date(), at.hour(), at.minute(), at.second());
    format!("{date} {hour:02}:{minute:02}:{second:02} +0000 UTC")
}

/// Formats a time as RFC 3339 in UTC, as used in JSON responses.
pub fn rfc3339(at: SystemTime) -> String {
    // Formatting fails only for years after 9999.
    OffsetDateTime::from(at).format(&Rfc3339).unwrap_or_default()
}

/// Registers a check and schedules its first run at a random point within its interval, to spread the load.
fn put_check(
    local: &mut LocalState,
    check: CheckDefinition,
    source: Source,
    restored: Option<RestoredStatus>,
    now: Instant,
) -> Result<(), LocalError> {
    let offset = match check.kind {
        // Alias checks are cheap to evaluate, so their first result is not delayed.
        CheckKind::Alias(_) => Duration::ZERO,
        _ if check.kind.is_periodic() => check.run_interval().mul_f64(random_fraction()),
        _ => Duration::ZERO,
    };
    local.put_check(check, source, restored, offset, now)
}

/// Returns a random number in `[0, 1)`.
fn random_fraction() -> f64 {
    use std::hash::{BuildHasher as _, Hasher as _, RandomState};

    let random = RandomState::new().build_hasher().finish();
    f64::from(u32::try_from(random >> 32).unwrap_or(0)) / (f64::from(u32::MAX) + 1.0)
}

/// Adds the node metadata keys that Consul sets automatically.
pub(crate) fn with_builtin_meta(
    mut meta: BTreeMap<String, String>,
    version: &str,
) -> BTreeMap<String, String> {
    meta.insert("consul-network-segment".to_owned(), String::new());
    meta.insert("consul-version".to_owned(), version.to_owned());
    meta
}

fn put_definitions(
    local: &mut LocalState,
    definitions: Definitions,
    restored: &dyn Fn(&str) -> Option<RestoredStatus>,
    now: Instant,
) -> Result<(), LocalError> {
    let mut checks = definitions.checks;
    for mut service in definitions.services {
        checks.append(&mut service.checks);
        local.put_service(&service, Source::Config)?;
    }
    for check in checks {
        let existing = restored(&check.id);
        put_check(local, check, Source::Config, existing, now)?;
    }
    Ok(())
}

/// Removes the services and checks that came from configuration files and are not in `definitions`. Returns
/// the IDs of the removed checks.
fn remove_stale_definitions(local: &mut LocalState, definitions: &Definitions) -> Vec<String> {
    let from_config = |source: Source| source == Source::Config;
    let service_ids: BTreeSet<&String> = definitions.services.iter().map(|service| &service.id).collect();
    let check_ids: BTreeSet<&String> = definitions.all_checks().map(|check| &check.id).collect();
    let services: Vec<String> = local
        .services()
        .iter()
        .filter(|(id, service)| from_config(service.source) && !service_ids.contains(id))
        .map(|(id, _)| id.clone())
        .collect();
    let mut checks: Vec<String> = local
        .checks()
        .iter()
        .filter(|(id, check)| from_config(check.source) && !check_ids.contains(id))
        .map(|(id, _)| id.clone())
        .collect();
    for check in &checks {
        // Cannot fail: the ID was just read from the local state.
        let _ = local.remove_check(check);
    }
    for service in &services {
        checks.extend(local.remove_service(service).unwrap_or_default());
    }
    checks
}
