//! The leader's ACL tasks: it creates the built-in policies and tokens, and reaps expired tokens.
//!
//! ```text
//! check due ── Action::CheckAcls ── Event::AclsChecked ─┬─ command proposed ── applied ── check due
//!                                                       └─ nothing to do ── 1 s ── check due
//! ```
//! At most one command is in flight, and each check sees the effect of the previous command. A lease is not
//! needed, because the commands of a deposed leader are never committed.

use std::fmt;
use std::time::Duration;

use lictor_proto::builtin_acl::{
    ANONYMOUS_ACCESSOR_ID, ANONYMOUS_SECRET, MANAGEMENT_POLICY_ID, READ_ONLY_POLICY_ID,
};
use lictor_proto::v1::{AclBootstrap, AclDelete, AclPolicyRow, AclSet, AclTokenRow, acl_delete, acl_set};
use lictor_proto::{Command, LogIndex, Term};
use lictor_state::State;

use crate::{Event, LeadershipEpoch};

/// Interval between checks while no command is due, or while the due command cannot succeed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before the next check if a command could not be proposed, for example during a leadership transfer.
const PROPOSE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The ID, name, description and access level of each built-in policy.
const POLICIES: [([u8; 16], &str, &str, &str); 2] = [
    (
        MANAGEMENT_POLICY_ID,
        "global-management",
        "A built-in policy that grants read and write access to all Consul features",
        "write",
    ),
    (
        READ_ONLY_POLICY_ID,
        "builtin/global-read-only",
        "A built-in policy that grants read-only access to all features",
        "read",
    ),
];

/// The ACL settings that the leader acts on. The `Debug` output omits the secret.
#[derive(Clone, Default)]
pub struct AclConfig {
    /// Secret of the initial management token (`acl.tokens.initial_management`), or empty if there is none.
    pub initial_management: String,
    /// Whether another datacenter is the primary. The leader then creates nothing, and reaps only local tokens.
    pub is_secondary: bool,
}

impl fmt::Debug for AclConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AclConfig").finish_non_exhaustive()
    }
}

/// The nondeterministic inputs of an [`AclCheck`], which the runtime supplies.
#[derive(Debug, Clone, Copy)]
pub struct AclCheckInputs {
    /// The wall-clock time, in nanoseconds since the Unix epoch.
    pub now_ns: u64,
    /// An unused UUID. It becomes the accessor ID if the check creates the initial management token.
    pub accessor_id: [u8; 16],
}

/// A request to find the next ACL command; see [`crate::Action::CheckAcls`].
#[derive(Debug)]
pub struct AclCheck {
    epoch: LeadershipEpoch,
    /// The secret is empty if the initial management token has already been ensured in this term.
    config: AclConfig,
}

/// The command that an [`AclCheck`] found to be due.
#[derive(Debug)]
pub struct DueAclCommand {
    /// Name of the built-in policy or token that the command creates, or `None` if it reaps a token.
    builtin: Option<&'static str>,
    command: Command,
}

impl AclCheck {
    /// Returns the event that reports the next ACL command for the leader to propose: the creation of a built-in object, or the
    /// deletion of expired tokens. It takes only a few lookups. A secondary datacenter creates nothing, and skips expired
    /// global tokens, because their deletion is replicated from the primary.
    pub fn run(&self, state: &State, inputs: AclCheckInputs) -> Event {
        let is_secondary = self.config.is_secondary;
        let missing =
            (!is_secondary).then(|| missing_builtin(state, &self.config.initial_management, inputs));
        let due = match missing.flatten() {
            Some((name, command)) => Some((Some(name), command)),
            None => reap_command(state, inputs.now_ns, is_secondary).map(|command| (None, command)),
        };
        let due = due.map(|(builtin, command)| Box::new(DueAclCommand { builtin, command }));
        Event::AclsChecked(self.epoch, due)
    }
}

/// Schedules the ACL checks of a server.
#[derive(Debug, Default)]
pub(crate) struct AclTasks {
    /// `None` while ACLs are disabled.
    config: Option<AclConfig>,
    /// The last term in which this server, as the leader, found all built-in policies and tokens. This server
    /// does not create the initial management token again in that term, so that an operator can delete the
    /// token.
    initialized_term: Option<Term>,
    /// Whether a reload has changed the initial management token since the last ACL check started.
    is_config_changed: bool,
    /// Time of the next check, and the index that must be applied before it. `None` while a check is in
    /// progress, and until this server first leads.
    next_check: Option<(Duration, LogIndex)>,
    /// The built-in policy or token that the previous command should have created.
    proposed_builtin: Option<&'static str>,
}

impl AclTasks {
    /// Enables the ACL checks, or applies a reloaded configuration. An unchanged one has no effect, so a
    /// reload does not recreate a deleted token.
    pub(crate) fn enable(&mut self, config: AclConfig) {
        let previous = self.config.as_ref().map(|previous| &previous.initial_management);
        if previous != Some(&config.initial_management) {
            self.initialized_term = None;
            self.is_config_changed = true;
        }
        self.config = Some(config);
    }

    /// Makes a check due at once. Called when this server starts to serve as the leader.
    pub(crate) fn restart(&mut self) {
        self.next_check = Some((Duration::ZERO, LogIndex(0)));
        self.proposed_builtin = None;
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.config.as_ref().and(self.next_check).map(|(at, _)| at)
    }

    /// Starts a check if one is due.
    pub(crate) fn start_check(
        &mut self,
        epoch: LeadershipEpoch,
        term: Term,
        applied: LogIndex,
        now: Duration,
    ) -> Option<AclCheck> {
        let config = self.config.as_ref()?;
        self.next_check
            .take_if(|(at, after)| *at <= now && *after <= applied)?;
        self.is_config_changed = false;
        let config = if self.initialized_term == Some(term) {
            AclConfig {
                initial_management: String::new(),
                is_secondary: config.is_secondary,
            }
        } else {
            config.clone()
        };
        Some(AclCheck { epoch, config })
    }

    /// Processes the result of an ACL check, and returns the command to propose. If the command reaches the
    /// log, the caller must call [`Self::record_proposed`].
    pub(crate) fn finish_check(
        &mut self,
        due: Option<&DueAclCommand>,
        term: Term,
        now: Duration,
    ) -> Option<Command> {
        let previous = self.proposed_builtin.take();
        self.next_check = Some((now + CHECK_INTERVAL, LogIndex(0)));
        if !self.is_config_changed && due.is_none_or(|due| due.builtin.is_none()) {
            self.initialized_term = Some(term);
        }
        let due = due?;
        if previous.is_some() && previous == due.builtin {
            tracing::warn!(
                name = previous,
                "failed to create built-in ACL policy or token: it conflicts with an existing one; will retry"
            );
            return None;
        }
        self.next_check = Some((now + PROPOSE_RETRY_DELAY, LogIndex(0)));
        Some(due.command.clone())
    }

    /// Records that the ACL command in `due` was appended to the log at `index`. The next ACL check runs as
    /// soon as that command is applied.
    pub(crate) fn record_proposed(&mut self, due: &DueAclCommand, index: LogIndex) {
        self.next_check = Some((Duration::ZERO, index));
        self.proposed_builtin = due.builtin;
    }
}

/// Returns the name of the first built-in policy or token that `state` lacks, and the command that creates it.
fn missing_builtin(
    state: &State,
    management: &str,
    inputs: AclCheckInputs,
) -> Option<(&'static str, Command)> {
    let create = |row| {
        Command::AclSet(Box::new(AclSet {
            row: Some(row),
            is_new: true,
            token_ttl_ns: 0,
        }))
    };
    let missing_policy = POLICIES
        .into_iter()
        .find(|(id, ..)| state.acl_policy(id).is_none());
    if let Some((id, name, description, access)) = missing_policy {
        let policy = AclPolicyRow {
            id: id.to_vec().into(),
            name: name.to_owned(),
            description: description.to_owned(),
            rules: all_rules(access),
            ..AclPolicyRow::default()
        };
        return Some((name, create(acl_set::Row::Policy(policy))));
    }
    if state.acl_token(&ANONYMOUS_ACCESSOR_ID).is_none() {
        let name = "Anonymous Token";
        let token = AclTokenRow {
            accessor: ANONYMOUS_ACCESSOR_ID.to_vec().into(),
            secret: ANONYMOUS_SECRET.to_owned(),
            description: name.to_owned(),
            created_ns: inputs.now_ns,
            ..AclTokenRow::default()
        };
        return Some((name, create(acl_set::Row::Token(token))));
    }
    if management.is_empty() || state.acl_token_by_secret(management).is_some() {
        return None;
    }
    let (name, accessor) = ("Initial Management Token", inputs.accessor_id.to_vec().into());
    let token = AclTokenRow::management(accessor, management.to_owned(), name, inputs.now_ns);
    let command = match state.acl_bootstrap_index() {
        0 => Command::AclBootstrap(Box::new(AclBootstrap {
            token: Some(token),
            reset_index: 0,
        })),
        // ACLs are already bootstrapped, and the token was deleted or a different one has been configured.
        _ => create(acl_set::Row::Token(token)),
    };
    Some((name, command))
}

/// Returns the command that deletes the token that expired first, if any has expired.
fn reap_command(state: &State, now_ns: u64, is_secondary: bool) -> Option<Command> {
    let mut expired = (state.acl_tokens_by_expiry()).take_while(|token| token.is_expired_at(now_ns));
    let expired = expired.find(|token| token.local || !is_secondary)?;
    let row = Some(acl_delete::Row::Token(expired.accessor.clone()));
    Some(Command::AclDelete(AclDelete {
        row,
        keeps_replicated_acls: false,
    }))
}

/// Returns rules that grant `access` to every resource, formatted like Consul's built-in policies.
fn all_rules(access: &str) -> String {
    let prefix_rule = |kind: &str| format!("\n{kind} \"\" {{\n\tpolicy = \"{access}\"\n}}");
    let singleton_rule = |kind: &str| format!("\n{kind} = \"{access}\"");
    let service =
        format!("\nservice_prefix \"\" {{\n\tpolicy = \"{access}\"\n\tintentions = \"{access}\"\n}}");
    let (agent, event, key) = (
        prefix_rule("agent_prefix"),
        prefix_rule("event_prefix"),
        prefix_rule("key_prefix"),
    );
    let (node, query, session) = (
        prefix_rule("node_prefix"),
        prefix_rule("query_prefix"),
        prefix_rule("session_prefix"),
    );
    let (acl, keyring, operator) = (
        singleton_rule("acl"),
        singleton_rule("keyring"),
        singleton_rule("operator"),
    );
    let (mesh, peering) = (singleton_rule("mesh"), singleton_rule("peering"));
    [
        acl, agent, event, key, keyring, node, operator, mesh, peering, query, service, session,
    ]
    .concat()
}

#[cfg(test)]
mod tests;
