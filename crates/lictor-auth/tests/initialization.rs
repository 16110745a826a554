//! ACL requests wait while the leader initializes ACLs, because an ACL bootstrap needs the management policy.

use std::sync::Arc;
use std::time::Duration;

use lictor_agent::{Agent, Config};
use lictor_auth::{AclSettings, TokenResolver};
use lictor_node::{Identity, Node};
use lictor_proto::builtin_acl::MANAGEMENT_POLICY_ID;

#[tokio::test]
async fn initialization_is_pending_until_the_management_policy_exists() {
    let node = Node::in_memory(Identity {
        node: "n1".to_owned(),
        node_id: "11111111-2222-4333-8444-555555555555".to_owned(),
        datacenter: "dc1".to_owned(),
        address: "127.0.0.1".to_owned(),
        server_port: 8300,
        http_address: String::new(),
    })
    .unwrap();
    let agent = Agent::start(node.clone(), Config::default()).unwrap();
    let resolver = TokenResolver::new(&node, Arc::clone(agent.tokens()), AclSettings::default());
    assert!(resolver.is_management_policy_pending());

    node.enable_acl_tasks(String::new());

    let initialized = async {
        while resolver.is_management_policy_pending() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), initialized)
        .await
        .unwrap();
    assert!(node.view().acl_policy(&MANAGEMENT_POLICY_ID).is_some());
}
