//! ACL tasks of the leader: creates the built-in policies and tokens, and deletes expired tokens.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lictor_auth::{ANONYMOUS, is_expired, now_ns};
use lictor_node::ProposeError;
use lictor_proto::Command;
use lictor_proto::v1::{AclBootstrap, AclDelete, AclPolicyRow, AclSet, AclTokenRow, acl_delete, acl_set};
use lictor_state::{Outcome, State};

use super::tokens::management_token;
use super::{ANONYMOUS_ACCESSOR_ID, MANAGEMENT_POLICY_ID, READ_ONLY_POLICY_ID};
use crate::request::api_state::ApiState;

/// Poll interval until ACLs are initialized, and after a proposal fails.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Poll interval once ACLs are initialized.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(1);

const MANAGEMENT_DESCRIPTION: &str =
    "A built-in policy that grants read and write access to all Consul features";
const READ_ONLY_DESCRIPTION: &str = "A built-in policy that grants read-only access to all features";

/// Runs the ACL leader tasks until the server stops. `management` is the secret of the initial management
/// token, or empty if none is configured.
pub(crate) async fn run(api: Arc<ApiState>, management: String) {
    // Create the initial management token at most once per term, so that an operator can delete it.
    let mut initialized_term = None;
    while !api.is_stopping() {
        let status = api.node.status();
        let pending = {
            let state = api.node.view();
            let is_term_initialized = initialized_term == Some(status.term);
            let management = if is_term_initialized { "" } else { &*management };
            status
                .is_leader
                .then(|| next_command(&state, management))
                .flatten()
        };
        if pending.is_none() && status.is_leader {
            initialized_term = Some(status.term);
        }
        let is_initialized = api.node.view().acl_policy(&MANAGEMENT_POLICY_ID).is_some();
        let pause = match pending {
            Some(command) => match api.node.propose(command).await {
                Ok(Outcome::Failed(error)) => {
                    tracing::warn!(%error, "failed to initialize ACLs or to delete an expired token");
                    SLOW_POLL_INTERVAL
                }
                Ok(_) => continue,
                Err(ProposeError::Refused(cause)) => {
                    tracing::info!(
                        reason = cause,
                        "ACL initialization is waiting for all servers to be upgraded"
                    );
                    SLOW_POLL_INTERVAL
                }
                Err(_) => FAST_POLL_INTERVAL,
            },
            None if is_initialized => SLOW_POLL_INTERVAL,
            None => FAST_POLL_INTERVAL,
        };
        tokio::time::sleep(pause).await;
    }
}

/// Returns the next ACL initialization or token reaping command to propose, if any.
fn next_command(state: &State, management: &str) -> Option<Command> {
    let set = |row| {
        Some(Command::AclSet(AclSet {
            row: Some(row),
            is_new: true,
        }))
    };
    let policy = |id: [u8; 16], name: &str, description: &str, rules: String| {
        set(acl_set::Row::Policy(AclPolicyRow {
            id: Bytes::copy_from_slice(&id),
            name: name.to_owned(),
            description: description.to_owned(),
            rules,
            ..AclPolicyRow::default()
        }))
    };
    if state.acl_policy(&MANAGEMENT_POLICY_ID).is_none() {
        return policy(
            MANAGEMENT_POLICY_ID,
            "global-management",
            MANAGEMENT_DESCRIPTION,
            all_rules("write"),
        );
    }
    if state.acl_policy(&READ_ONLY_POLICY_ID).is_none() {
        return policy(
            READ_ONLY_POLICY_ID,
            "builtin/global-read-only",
            READ_ONLY_DESCRIPTION,
            all_rules("read"),
        );
    }
    if state.acl_token(&ANONYMOUS_ACCESSOR_ID).is_none() {
        return set(acl_set::Row::Token(AclTokenRow {
            accessor: Bytes::copy_from_slice(&ANONYMOUS_ACCESSOR_ID),
            secret: ANONYMOUS.to_owned(),
            description: "Anonymous Token".to_owned(),
            created_ns: now_ns(),
            ..AclTokenRow::default()
        }));
    }
    if !management.is_empty() && state.acl_token_by_secret(management).is_none() {
        let token = management_token(management.to_owned(), "Initial Management Token");
        return match state.acl_bootstrap_index() {
            0 => Some(Command::AclBootstrap(AclBootstrap {
                token: Some(token),
                reset_index: 0,
            })),
            // ACLs are already bootstrapped, and a different token has been configured since.
            _ => set(acl_set::Row::Token(token)),
        };
    }
    let expired = state
        .acl_tokens_by_expiry()
        .next()
        .filter(|token| is_expired(token))?;
    let row = Some(acl_delete::Row::Token(expired.accessor.clone()));
    Some(Command::AclDelete(AclDelete { row }))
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
