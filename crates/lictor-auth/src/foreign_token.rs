//! Decides whether a token may be sent to another datacenter.

use lictor_agent::{TokenKind, Tokens};
use lictor_node::NodeReader;

use crate::secret_comparison::Secret;

/// Returns whether `secret` must not be sent to another datacenter, because it belongs to a local token or is this
/// agent's recovery token. The request is then forwarded without a token, and runs as anonymous.
///
/// A secret that this datacenter does not know may be sent. A client agent cannot recognize local tokens, so its server
/// checks again.
pub async fn stays_in_datacenter(node: &NodeReader, agent_tokens: &Tokens, secret: &str) -> bool {
    let recovery = agent_tokens.get(TokenKind::AgentRecovery);
    !recovery.is_empty() && Secret::from(recovery) == Secret::from(secret.to_owned())
        || node.is_local_token(secret).await
}
