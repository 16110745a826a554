//! ACL tasks of the leader: creates the built-in policies and tokens, and deletes expired tokens.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lictor_node::ProposeError;
use lictor_proto::Command;
use lictor_proto::v1::{AclBootstrap, AclDelete, AclPolicyRow, AclSet, AclTokenRow, acl_delete, acl_set};
use lictor_state::{Outcome, State};

use super::tokens::first;
use super::{ANONYMOUS, MANAGEMENT, READ_ONLY};
use crate::request::acl::{self, is_over, now_ns};
use crate::request::shared::Shared;

/// Poll interval until ACLs are initialized, and after a proposal fails.
const SOON: Duration = Duration::from_millis(50);
/// Poll interval once ACLs are initialized.
const LATER: Duration = Duration::from_secs(1);

const MANAGEMENT_TEXT: &str = "A built-in policy that grants read and write access to all Consul features";
const READ_ONLY_TEXT: &str = "A built-in policy that grants read-only access to all features";

/// Runs the ACL leader tasks until the server stops. `management` is the secret of the initial management
/// token, or empty if none is configured.
pub(crate) async fn keep(shared: Arc<Shared>, management: String) {
    // Create the initial management token at most once per term, so that an operator can delete it.
    let mut made_in = None;
    while !shared.is_stopping() {
        let status = shared.node.status();
        let due = {
            let state = shared.node.view();
            let is_made = made_in == Some(status.term);
            let management = if is_made { "" } else { &*management };
            status.is_leader.then(|| due(&state, management)).flatten()
        };
        if due.is_none() && status.is_leader {
            made_in = Some(status.term);
        }
        let is_founded = shared.node.view().acl_policy(&MANAGEMENT).is_some();
        let pause = match due {
            Some(command) => match shared.node.propose(command).await {
                Ok(Outcome::Failed(error)) => {
                    tracing::warn!(%error, "failed to initialize ACLs or to delete an expired token");
                    LATER
                }
                Ok(_) => continue,
                Err(ProposeError::Refused(why)) => {
                    tracing::info!(why, "access control waits for an upgrade of all servers");
                    LATER
                }
                Err(_) => SOON,
            },
            None if is_founded => LATER,
            None => SOON,
        };
        tokio::time::sleep(pause).await;
    }
}

/// Returns the next ACL initialization or token reaping command to propose, if any.
fn due(state: &State, management: &str) -> Option<Command> {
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
    if state.acl_policy(&MANAGEMENT).is_none() {
        return policy(
            MANAGEMENT,
            "global-management",
            MANAGEMENT_TEXT,
            all_rules("write"),
        );
    }
    if state.acl_policy(&READ_ONLY).is_none() {
        return policy(
            READ_ONLY,
            "builtin/global-read-only",
            READ_ONLY_TEXT,
            all_rules("read"),
        );
    }
    if state.acl_token(&ANONYMOUS).is_none() {
        return set(acl_set::Row::Token(AclTokenRow {
            accessor: Bytes::copy_from_slice(&ANONYMOUS),
            secret: acl::ANONYMOUS.to_owned(),
            description: "Anonymous Token".to_owned(),
            created_ns: now_ns(),
            ..AclTokenRow::default()
        }));
    }
    if !management.is_empty() && state.acl_token_of(management).is_none() {
        let token = first(management.to_owned(), "Initial Management Token");
        return match state.acl_bootstrap_index() {
            0 => Some(Command::AclBootstrap(AclBootstrap {
                token: Some(token),
                reset_index: 0,
            })),
            // ACLs are already bootstrapped, and a different token has been configured since.
            _ => set(acl_set::Row::Token(token)),
        };
    }
    let over = state.acl_tokens_by_end().next().filter(|token| is_over(token))?;
    let row = Some(acl_delete::Row::Token(over.accessor.clone()));
    Some(Command::AclDelete(AclDelete { row }))
}

/// Returns rules that grant `access` to every resource, formatted like Consul's built-in policies.
fn all_rules(access: &str) -> String {
    let of_names = |kind: &str| format!("\n{kind} \"\" {{\n\tpolicy = \"{access}\"\n}}");
    let single = |kind: &str| format!("\n{kind} = \"{access}\"");
    let service =
        format!("\nservice_prefix \"\" {{\n\tpolicy = \"{access}\"\n\tintentions = \"{access}\"\n}}");
    let (agent, event, key) = (
        of_names("agent_prefix"),
        of_names("event_prefix"),
        of_names("key_prefix"),
    );
    let (node, query, session) = (
        of_names("node_prefix"),
        of_names("query_prefix"),
        of_names("session_prefix"),
    );
    let (acl, keyring, operator) = (single("acl"), single("keyring"), single("operator"));
    let (mesh, peering) = (single("mesh"), single("peering"));
    [
        acl, agent, event, key, keyring, node, operator, mesh, peering, query, service, session,
    ]
    .concat()
}
