//! What the leader does for access control: makes what must be there from the start, and removes tokens whose time is over.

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

/// How often it looks: at first, and once all is there.
const SOON: Duration = Duration::from_millis(50);
const LATER: Duration = Duration::from_secs(1);

const MANAGEMENT_TEXT: &str = "A built-in policy that grants read and write access to all Consul features";
const READ_ONLY_TEXT: &str = "A built-in policy that grants read-only access to all features";

/// Runs until the server stops. `management` is the secret of a token that may do everything; empty for none.
pub(crate) async fn keep(shared: Arc<Shared>, management: String) {
    // Once in a term: who deletes that token is to be rid of it.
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

/// The next thing that has to be written.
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
            // Another was configured since.
            _ => set(acl_set::Row::Token(token)),
        };
    }
    let over = state.acl_tokens_by_end().next().filter(|token| is_over(token))?;
    let row = Some(acl_delete::Row::Token(over.accessor.clone()));
    Some(Command::AclDelete(AclDelete { row }))
}

/// The rules of a policy that grants this everywhere, laid out as Consul shows its own.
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
