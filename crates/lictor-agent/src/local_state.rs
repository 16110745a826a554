//! The agent's local state: registered services and checks, check status, and timers. This module does no I/O
//! and reads no clock; time is a parameter.
//!
//! ```text
//! registrations, TTL updates, check results ──> LocalState ──> IDs to sync, IDs to persist
//!                                                   │
//!                            one timer heap: TTL expiry, check runs, deregistration
//! ```
//!
//! A TTL update does not touch the heap. The heap keeps the old, earlier deadline; when that timer fires, it
//! is rescheduled for the check's current deadline.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lictor_proto::go_compat::quote;
use lictor_proto::v1::{CheckRow, ServiceRow};
use lictor_state::CopyLimitExceeded;

use crate::service_definition::{
    CheckDefinition, CheckKind, Health, ServiceDefinition, check_copy_limit, nanos,
};
use crate::sync_queue::SyncQueue;
use crate::tokens::Secret;

/// Default delay before an output-only change is synced to the catalog (Consul's `check_update_interval`).
pub(crate) const OUTPUT_SYNC_DELAY: Duration = Duration::from_secs(300);
/// ID of the check that represents node maintenance mode.
pub(crate) const NODE_MAINTENANCE: &str = "_node_maintenance";
/// Prefix of the ID of the check that represents a service's maintenance mode.
pub(crate) const SERVICE_MAINTENANCE_PREFIX: &str = "_service_maintenance:";
/// Output of a check whose TTL has expired.
const EXPIRED: &str = "TTL expired";

/// An operation that the local state rejects. The messages match Consul's where Consul has the same error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LocalError {
    /// The check is not registered.
    #[error("Unknown check ID {}. Ensure that the check ID is passed, not the check name.", quote(.0.as_bytes()))]
    UnknownCheck(String),
    /// The service is not registered.
    #[error("Unknown service ID {}. Ensure that the service ID is passed, not the service name.", quote(.0.as_bytes()))]
    UnknownService(String),
    /// A check refers to a service that is not registered.
    #[error("ServiceID {} does not exist", quote(.0.as_bytes()))]
    NoSuchService(String),
    /// A TTL update was sent for a check that is not a TTL check.
    #[error("CheckID {} does not have associated TTL", quote(.0.as_bytes()))]
    NotTtl(String),
    /// A script check was registered through the API, but remote script checks are disabled.
    #[error(
        "Scripts are disabled on this agent from remote calls; to enable, configure 'enable_script_checks' to true"
    )]
    RemoteScriptsDisabled,
    /// A configuration file defines a script check, but script checks are disabled.
    #[error(
        "Scripts are disabled on this agent; to enable, configure 'enable_script_checks' or \
         'enable_local_script_checks' to true"
    )]
    ScriptsDisabled,
    /// The check has an ID that the agent uses for its own checks.
    #[error("CheckID {} is reserved for the agent's own checks; choose another ID", quote(.0.as_bytes()))]
    ReservedCheckId(String),
    /// The agent has reached its limit of services or checks.
    #[error("too many services and checks on this agent")]
    Full,
    /// A service would have too many checks for the size of its ID, name and tags.
    #[error(transparent)]
    TooLarge(#[from] CopyLimitExceeded),
}

/// Maximum number of services, and separately of checks, on one agent.
pub(crate) const ENTRIES_MAX: usize = 100_000;

/// The origin of a registration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Source {
    /// Registered through the HTTP API and persisted in the data directory.
    Api,
    /// Defined in a configuration file. Removed on reload if the file no longer defines it.
    Config,
}

/// Which registration sources may define script checks. A script check can run arbitrary commands as the
/// agent's user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ScriptPolicy {
    /// Allows script checks registered through the API (Consul's `enable_script_checks`).
    pub allow_remote: bool,
    /// Allows script checks in configuration files (Consul's `enable_local_script_checks`).
    pub allow_local: bool,
}

/// A service registered with this agent.
#[derive(Debug, Clone)]
pub(crate) struct LocalService {
    pub(crate) row: Arc<ServiceRow>,
    pub(crate) source: Source,
    /// IDs of the service's checks.
    pub(crate) checks: BTreeSet<String>,
    pub(crate) token: Secret,
}

/// A check registered with this agent.
#[derive(Debug, Clone)]
pub(crate) struct LocalCheck {
    pub(crate) definition: Arc<CheckDefinition>,
    pub(crate) row: Arc<CheckRow>,
    pub(crate) source: Source,
    /// Sequence number of this registration of the check. Timers and results carry it, so that those of an
    /// earlier registration with the same check ID can be ignored.
    generation: u64,
    health: Health,
    /// Expiry time of a TTL check.
    expires: Option<Instant>,
    /// Whether the check has received a TTL update since it was registered or last expired.
    has_ttl_update: bool,
    /// Start of the current uninterrupted critical period.
    critical_since: Option<Instant>,
    /// Consecutive successes or failures.
    streak: Streak,
    /// Whether an output-only change is waiting for its deferred sync to the catalog.
    output_deferred: bool,
    scheduled: ScheduledTimers,
}

/// Gives the unset durations of `row` the spelling that they have in `other`. The spelling depends on whether
/// a check was registered alone or inside its service, and is no reason to write the check.
pub(crate) fn align_unset_durations(row: &mut CheckRow, other: &CheckRow) {
    let is_unset = |duration: &str| matches!(duration, "" | "0s");
    for (own, other) in [
        (&mut row.interval, &other.interval),
        (&mut row.timeout, &other.timeout),
    ] {
        if is_unset(own) && is_unset(other) {
            own.clone_from(other);
        }
    }
}

/// Tracks which of a check's timers are in the timer heap, so that each kind is scheduled at most once.
#[derive(Debug, Clone, Copy, Default)]
struct ScheduledTimers {
    expire: bool,
    deregister: bool,
    output: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct Streak {
    successes: u32,
    failures: u32,
}

/// The purpose of a timer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TimerKind {
    /// Expire the TTL, unless it has been renewed.
    Expire,
    /// Run the check.
    Run,
    /// Deregister the service if the check has been critical for long enough.
    Deregister,
    /// Sync a deferred output change to the catalog.
    Output,
}

type Timer = Reverse<(Instant, TimerKind, u64, String)>;

/// Work that the check runner task must do after a check's timer fires.
#[derive(Debug)]
pub(crate) enum Action {
    /// Run the health check. `generation` identifies the check's registration and must be passed back with
    /// the result.
    Run {
        id: String,
        generation: u64,
        definition: Arc<CheckDefinition>,
    },
    /// The service was critical for too long and has been removed from the local state, along with these
    /// checks.
    Removed { service: String, checks: Vec<String> },
}

/// All services and checks registered with this agent.
#[derive(Debug, Clone)]
pub(crate) struct LocalState {
    node: String,
    /// Agent-wide limit on stored check output, in bytes.
    output_max_bytes: usize,
    /// How long the sync of an output-only change is deferred.
    pub(crate) output_delay: Duration,
    /// Whether check output is discarded instead of stored.
    pub(crate) discard_output: bool,
    scripts: ScriptPolicy,
    services: BTreeMap<String, LocalService>,
    checks: BTreeMap<String, LocalCheck>,
    timers: BinaryHeap<Timer>,
    generation: u64,
    pub(crate) sync: SyncQueue,
    unsaved: BTreeSet<String>,
    ttl_updated: bool,
    /// The deadline until which the check runner task is currently sleeping.
    sleep_deadline: Option<Instant>,
}

/// Check status carried over from a previous registration or loaded from disk.
#[derive(Debug, Clone)]
pub(crate) struct RestoredStatus {
    pub(crate) health: Health,
    pub(crate) output: String,
    /// The part of the TTL that has already elapsed.
    pub(crate) age: Duration,
}

impl LocalState {
    pub(crate) fn new(node: &str, output_max_bytes: usize, scripts: ScriptPolicy) -> Self {
        Self {
            node: node.to_owned(),
            output_max_bytes,
            output_delay: OUTPUT_SYNC_DELAY,
            discard_output: false,
            scripts,
            services: BTreeMap::new(),
            checks: BTreeMap::new(),
            timers: BinaryHeap::new(),
            generation: 0,
            sync: SyncQueue::default(),
            unsaved: BTreeSet::new(),
            ttl_updated: false,
            sleep_deadline: None,
        }
    }

    pub(crate) fn services(&self) -> &BTreeMap<String, LocalService> {
        &self.services
    }

    pub(crate) fn checks(&self) -> &BTreeMap<String, LocalCheck> {
        &self.checks
    }

    /// Returns the source and ACL token of a registration. A check without a token inherits its service's
    /// token.
    pub(crate) fn token_of(&self, service: &str, check: Option<&str>) -> (Option<Source>, &str) {
        let check = check.and_then(|check| self.checks.get(check));
        let service = self.services.get(service);
        let check_token = check.map(|check| (check.source, &check.definition.token));
        let service_token = service.map(|service| (service.source, &service.token));
        let candidates = [check_token, service_token].into_iter().flatten();
        let found = candidates
            .clone()
            .find(|(_, token)| !token.0.is_empty())
            .or(candidates.last());
        found.map_or((None, ""), |(source, token)| (Some(source), &token.0))
    }

    /// Registers or replaces a service. Ignores the checks embedded in `definition`. As in Consul, existing
    /// checks keep the name and tags that the service had when they were registered.
    ///
    /// # Errors
    ///
    /// Returns [`LocalError::Full`] if the service limit has been reached, or [`LocalError::TooLarge`] if the
    /// definition is too large for the service's existing checks.
    pub(crate) fn put_service(
        &mut self,
        definition: &ServiceDefinition,
        source: Source,
    ) -> Result<(), LocalError> {
        if self.services.len() >= ENTRIES_MAX && !self.services.contains_key(&definition.id) {
            return Err(LocalError::Full);
        }
        let id = definition.id.clone();
        let check_count = self.services.get(&id).map_or(0, |existing| existing.checks.len());
        check_copy_limit(&id, &definition.name, &definition.tags, check_count)?;
        let row = Arc::new(definition.to_row(&self.node));
        let existing = self.services.remove(&id);
        let has_changed = existing.as_ref().is_none_or(|existing| existing.row != row);
        let checks = existing.map(|existing| existing.checks).unwrap_or_default();
        self.sync.add_service(&id, has_changed);
        let service = LocalService {
            row,
            source,
            checks,
            token: definition.token.clone(),
        };
        self.services.insert(id, service);
        Ok(())
    }

    /// Rejects a check that has a reserved ID, or a script that `source` is not allowed to define.
    ///
    /// # Errors
    ///
    /// Returns [`LocalError::ReservedCheckId`], [`LocalError::RemoteScriptsDisabled`] or
    /// [`LocalError::ScriptsDisabled`].
    pub(crate) fn check_is_permitted(
        &self,
        definition: &CheckDefinition,
        source: Source,
    ) -> Result<(), LocalError> {
        // Only maintenance mode creates a check with a fixed status.
        if is_reserved(&definition.id) && !matches!(definition.kind, CheckKind::Fixed) {
            return Err(LocalError::ReservedCheckId(definition.id.clone()));
        }
        if !matches!(definition.kind, CheckKind::Script(_)) {
            return Ok(());
        }
        match source {
            Source::Api if !self.scripts.allow_remote => Err(LocalError::RemoteScriptsDisabled),
            Source::Config if !self.scripts.allow_local => Err(LocalError::ScriptsDisabled),
            _ => Ok(()),
        }
    }

    /// Registers or replaces a check. A periodic check first runs after `first_run_after`.
    ///
    /// # Errors
    ///
    /// Returns [`LocalError::NoSuchService`] if the check's service is not registered, [`LocalError::Full`]
    /// or [`LocalError::TooLarge`] if the agent or the service cannot have another check, or an error from
    /// [`Self::check_is_permitted`].
    pub(crate) fn put_check(
        &mut self,
        definition: CheckDefinition,
        source: Source,
        restored: Option<RestoredStatus>,
        first_run_after: Duration,
        now: Instant,
    ) -> Result<(), LocalError> {
        self.check_is_permitted(&definition, source)?;
        let service = match definition.service_id.as_str() {
            "" => None,
            id => Some(
                self.services
                    .get(id)
                    .ok_or_else(|| LocalError::NoSuchService(id.to_owned()))?,
            ),
        };
        if let Some(LocalService { row, checks, .. }) = service
            && !checks.contains(&definition.id)
        {
            check_copy_limit(&row.id, &row.service, &row.tags, checks.len() + 1)?;
        }
        if self.checks.len() >= ENTRIES_MAX && !self.checks.contains_key(&definition.id) {
            return Err(LocalError::Full);
        }
        let (mut health, mut output, mut age) = (
            definition.status.unwrap_or(Health::Critical),
            String::new(),
            Duration::ZERO,
        );
        if let Some(restored) = restored {
            (health, output, age) = (restored.health, restored.output, restored.age);
        }
        self.generation += 1;
        let id = definition.id.clone();
        let expires = match definition.kind {
            CheckKind::Ttl(ttl) => Some(now + nanos(ttl).saturating_sub(age)),
            _ => None,
        };
        let check = LocalCheck {
            row: Arc::new(definition.to_row(&self.node, service.map(|s| &*s.row), health, &output)),
            source,
            generation: self.generation,
            health,
            expires,
            has_ttl_update: false,
            critical_since: None,
            streak: Streak::default(),
            output_deferred: false,
            scheduled: ScheduledTimers {
                expire: expires.is_some(),
                ..ScheduledTimers::default()
            },
            definition: Arc::new(definition),
        };
        let mut schedule = |at, kind| {
            self.timers
                .push(Reverse((at, kind, check.generation, id.clone())));
        };
        if let Some(expires) = expires {
            schedule(expires, TimerKind::Expire);
        }
        if check.definition.kind.is_periodic() {
            schedule(now + first_run_after, TimerKind::Run);
        }
        self.ttl_updated |= check.expires.is_some();
        let existing = self.checks.get(&id);
        if existing.is_none() {
            self.sync.note_recovery(&id, None);
        }
        self.sync.add_check(
            &id,
            existing.is_none_or(|existing| check.must_overwrite(existing)),
        );
        self.insert_check(&id, check);
        self.on_status_change(&id, now);
        self.drop_stale_timers();
        Ok(())
    }

    /// Stores a check and links it to its service. A replaced check is unlinked from its previous service.
    fn insert_check(&mut self, id: &str, check: LocalCheck) {
        let service_id = check.row.service_id.clone();
        if let Some(old) = self.checks.insert(id.to_owned(), check)
            && old.row.service_id != service_id
            && let Some(service) = self.services.get_mut(&old.row.service_id)
        {
            service.checks.remove(id);
        }
        if let Some(service) = self.services.get_mut(&service_id) {
            service.checks.insert(id.to_owned());
        }
    }

    /// Removes a service and its checks. Returns the IDs of the removed checks.
    ///
    /// # Errors
    ///
    /// Returns [`LocalError::UnknownService`] if the service is not registered.
    pub(crate) fn remove_service(&mut self, id: &str) -> Result<Vec<String>, LocalError> {
        let service = self
            .services
            .remove(id)
            .ok_or_else(|| LocalError::UnknownService(id.to_owned()))?;
        let checks: Vec<String> = service.checks.into_iter().collect();
        for check in &checks {
            self.checks.remove(check);
            self.sync.add_check(check, true);
        }
        self.sync.add_service(id, true);
        Ok(checks)
    }

    /// Removes a check.
    ///
    /// # Errors
    ///
    /// Returns [`LocalError::UnknownCheck`] if the check is not registered.
    pub(crate) fn remove_check(&mut self, id: &str) -> Result<(), LocalError> {
        let check = self
            .checks
            .remove(id)
            .ok_or_else(|| LocalError::UnknownCheck(id.to_owned()))?;
        if let Some(service) = self.services.get_mut(&check.row.service_id) {
            service.checks.remove(id);
        }
        self.sync.add_check(id, true);
        Ok(())
    }

    /// Sets the status and output of a TTL check and resets its TTL.
    ///
    /// # Errors
    ///
    /// Returns [`LocalError::UnknownCheck`] if the check is not registered, or [`LocalError::NotTtl`] if it
    /// is not a TTL check.
    pub(crate) fn update_ttl(
        &mut self,
        id: &str,
        health: Health,
        output: &str,
        now: Instant,
    ) -> Result<(), LocalError> {
        let check = self
            .checks
            .get_mut(id)
            .ok_or_else(|| LocalError::UnknownCheck(id.to_owned()))?;
        let CheckKind::Ttl(ttl) = check.definition.kind else {
            return Err(LocalError::NotTtl(id.to_owned()));
        };
        let expires = now + nanos(ttl);
        (check.expires, check.has_ttl_update) = (Some(expires), true);
        if !std::mem::replace(&mut check.scheduled.expire, true) {
            self.timers.push(Reverse((
                expires,
                TimerKind::Expire,
                check.generation,
                id.to_owned(),
            )));
        }
        let output = truncate_output(output, check.definition.output_max_bytes(self.output_max_bytes));
        self.ttl_updated = true;
        self.set_status(id, health, &output, now);
        Ok(())
    }

    /// Records the result of a check run and schedules the next run. Ignores the result if the check was
    /// registered again during the run (`generation` differs).
    pub(crate) fn record_result(
        &mut self,
        id: &str,
        generation: u64,
        health: Health,
        output: &str,
        now: Instant,
    ) {
        let Some(check) = self
            .checks
            .get_mut(id)
            .filter(|check| check.generation == generation)
        else {
            return;
        };
        let timer = (
            now + check.definition.run_interval(),
            TimerKind::Run,
            generation,
            id.to_owned(),
        );
        self.timers.push(Reverse(timer));
        let health = check.streak.record(&check.definition, health, check.health);
        self.set_status(id, health, output, now);
    }

    /// Postpones a check run until `at`. Used when too many runs are in flight.
    pub(crate) fn postpone_run(&mut self, id: String, generation: u64, at: Instant) {
        self.timers.push(Reverse((at, TimerKind::Run, generation, id)));
    }

    /// Returns the deadline of the earliest timer.
    fn next_deadline(&self) -> Option<Instant> {
        self.timers.peek().map(|Reverse((at, ..))| *at)
    }

    /// Returns the earliest deadline and records that the runner task is sleeping until then.
    pub(crate) fn arm(&mut self) -> Option<Instant> {
        self.sleep_deadline = self.next_deadline();
        self.sleep_deadline
    }

    /// Returns `true` if a timer is due before the deadline that the runner task is sleeping until.
    pub(crate) fn must_rearm(&self) -> bool {
        match (self.next_deadline(), self.sleep_deadline) {
            (Some(next), Some(scheduled)) => next < scheduled,
            (next, None) => next.is_some(),
            (None, Some(_)) => false,
        }
    }

    /// Fires up to `limit` timers that are due. Returns the resulting work for the runner task.
    pub(crate) fn fire_timers(&mut self, now: Instant, limit: usize) -> Vec<Action> {
        let mut actions = Vec::new();
        for _ in 0..limit {
            let Some(Reverse((at, ..))) = self.timers.peek() else {
                break;
            };
            if *at > now {
                break;
            }
            let Some(Reverse((_, kind, generation, id))) = self.timers.pop() else {
                break;
            };
            if self
                .checks
                .get(&id)
                .is_some_and(|check| check.generation == generation)
            {
                actions.extend(self.fire_timer(kind, id, now));
            }
        }
        actions
    }

    fn fire_timer(&mut self, kind: TimerKind, id: String, now: Instant) -> Option<Action> {
        let check = self.checks.get_mut(&id)?;
        match kind {
            TimerKind::Run => {
                let (generation, definition) = (check.generation, Arc::clone(&check.definition));
                Some(Action::Run {
                    id,
                    generation,
                    definition,
                })
            }
            TimerKind::Expire => {
                check.scheduled.expire = false;
                let expires = check.expires?;
                if expires > now {
                    check.scheduled.expire = true;
                    self.timers.push(Reverse((expires, kind, check.generation, id)));
                    return None;
                }
                let output = match check.row.output.as_str() {
                    last if last.is_empty() || !check.has_ttl_update => EXPIRED.to_owned(),
                    last => format!("{EXPIRED} (last output before timeout follows): {last}"),
                };
                (check.expires, check.has_ttl_update) = (None, false);
                self.set_status(&id, Health::Critical, &output, now);
                None
            }
            TimerKind::Deregister => {
                check.scheduled.deregister = false;
                let deadline = check.critical_since? + check.definition.deregister_after()?;
                if deadline > now {
                    check.scheduled.deregister = true;
                    self.timers.push(Reverse((deadline, kind, check.generation, id)));
                    return None;
                }
                let service = check.row.service_id.clone();
                let checks = self.remove_service(&service).ok()?;
                Some(Action::Removed { service, checks })
            }
            TimerKind::Output => {
                check.scheduled.output = false;
                if std::mem::take(&mut check.output_deferred) {
                    self.sync.add_check(&id, false);
                }
                None
            }
        }
    }

    fn set_status(&mut self, id: &str, health: Health, output: &str, now: Instant) {
        let Some(check) = self.checks.get_mut(id) else {
            return;
        };
        let output = if self.discard_output { "" } else { output };
        let status_changed = check.health != health;
        if status_changed && health == Health::Critical {
            tracing::warn!(check = id, "Check is now critical");
        }
        if !status_changed && check.row.output == output {
            return;
        }
        if status_changed && check.health == Health::Critical {
            self.sync.note_recovery(id, Some(&check.row));
        }
        check.health = health;
        let row = Arc::make_mut(&mut check.row);
        health.as_str().clone_into(&mut row.status);
        output.clone_into(&mut row.output);
        self.unsaved.insert(id.to_owned());
        if status_changed || self.output_delay.is_zero() {
            check.output_deferred = false;
            self.sync.add_check(id, true);
            if status_changed {
                self.on_status_change(id, now);
            }
        } else {
            check.output_deferred = true;
            if !check.scheduled.output {
                check.scheduled.output = true;
                let timer = (
                    now + self.output_delay,
                    TimerKind::Output,
                    check.generation,
                    id.to_owned(),
                );
                self.timers.push(Reverse(timer));
            }
        }
    }

    /// Schedules the timers that a change of status requires.
    fn on_status_change(&mut self, id: &str, now: Instant) {
        let Some(check) = self.checks.get_mut(id) else {
            return;
        };
        let ScheduledTimers {
            expire, deregister, ..
        } = &mut check.scheduled;
        if check.health != Health::Critical {
            check.critical_since = None;
            if let (Some(expires), false) = (check.expires, *expire) {
                *expire = true;
                self.timers.push(Reverse((
                    expires,
                    TimerKind::Expire,
                    check.generation,
                    id.to_owned(),
                )));
            }
            return;
        }
        check.critical_since = Some(now);
        if let (Some(after), false, false) = (
            check.definition.deregister_after(),
            check.row.service_id.is_empty(),
            *deregister,
        ) {
            *deregister = true;
            self.timers.push(Reverse((
                now + after,
                TimerKind::Deregister,
                check.generation,
                id.to_owned(),
            )));
        }
    }

    /// Bounds the timer heap by dropping the timers of replaced or removed checks, which would otherwise stay
    /// in it until they fire.
    fn drop_stale_timers(&mut self) {
        if self.timers.len() > 8 * self.checks.len() + 1024 {
            let checks = &self.checks;
            self.timers.retain(|Reverse((_, _, generation, id))| {
                checks
                    .get(id)
                    .is_some_and(|check| check.generation == *generation)
            });
        }
    }

    /// Returns `true` if any check status needs to be persisted.
    pub(crate) fn has_unsaved(&self) -> bool {
        !self.unsaved.is_empty()
    }

    /// Takes the checks whose status or output has changed since it was last persisted.
    pub(crate) fn take_unsaved(&mut self) -> Vec<LocalCheck> {
        let ids = std::mem::take(&mut self.unsaved);
        ids.iter().filter_map(|id| self.checks.get(id).cloned()).collect()
    }

    /// Returns `true` if any TTL check has been registered or updated since the previous call.
    pub(crate) fn take_ttl_updated(&mut self) -> bool {
        std::mem::take(&mut self.ttl_updated)
    }
}

impl LocalCheck {
    /// Returns whether this registration, which replaces `existing`, is written to the catalog without a
    /// comparison. Each write also copies the service's current tags into the check, so the rule is Consul's:
    /// a check that is registered alone is compared before it inherits its previous status and output.
    fn must_overwrite(&self, existing: &Self) -> bool {
        let mut row = (*self.row).clone();
        align_unset_durations(&mut row, &existing.row);
        if self.definition.is_alone {
            let requested = self.definition.status.unwrap_or(Health::Critical);
            requested.as_str().clone_into(&mut row.status);
            row.output.clear();
        }
        row != *existing.row
    }

    pub(crate) fn health(&self) -> Health {
        self.health
    }

    pub(crate) fn output_is_deferred(&self) -> bool {
        self.output_deferred
    }

    /// Returns the current status, to be carried over when the check is registered again.
    pub(crate) fn status_snapshot(&self, now: Instant) -> RestoredStatus {
        let age = match (&self.definition.kind, self.expires) {
            (CheckKind::Ttl(ttl), Some(expires)) => {
                nanos(*ttl).saturating_sub(expires.saturating_duration_since(now))
            }
            _ => Duration::ZERO,
        };
        RestoredStatus {
            health: self.health,
            output: self.row.output.clone(),
            age,
        }
    }
}

impl Streak {
    /// Records one result and returns the new status, applying the check's success and failure thresholds.
    fn record(&mut self, definition: &CheckDefinition, result: Health, current: Health) -> Health {
        if result == Health::Passing {
            self.failures = 0;
            self.successes = self.successes.saturating_add(1);
            let enough = self.successes >= definition.success_before_passing;
            return if enough { Health::Passing } else { current };
        }
        self.successes = 0;
        self.failures = self.failures.saturating_add(1);
        let warning_from = match definition.failures_before_warning {
            0 => definition.failures_before_critical,
            from => from,
        };
        if self.failures >= definition.failures_before_critical {
            result
        } else if self.failures >= warning_from {
            Health::Warning
        } else {
            current
        }
    }
}

/// Truncates `output` to at most `max` bytes and, if it was longer, appends its original length.
fn truncate_output(output: &str, max: usize) -> String {
    if output.len() <= max {
        return output.to_owned();
    }
    let mut end = max;
    while !output.is_char_boundary(end) {
        end -= 1;
    }
    format!(
        "{} ... (captured {max} of {} bytes)",
        &output[..end],
        output.len()
    )
}

/// Returns whether `check_id` is reserved for one of an agent's own checks, other than the maintenance check of
/// the service instance `service_id`. A permission on that service must not suffice to use such an ID.
pub fn is_reserved_for_others(check_id: &str, service_id: &str) -> bool {
    is_reserved(check_id)
        && check_id.to_lowercase().strip_prefix(SERVICE_MAINTENANCE_PREFIX)
            != Some(&*service_id.to_lowercase())
}

/// Returns whether `check_id` is the ID of one of an agent's own checks. The catalog ignores the case of IDs.
fn is_reserved(check_id: &str) -> bool {
    let id = check_id.to_lowercase();
    id == "serfhealth" || id == NODE_MAINTENANCE || id.starts_with(SERVICE_MAINTENANCE_PREFIX)
}

#[cfg(test)]
mod tests;
