//! Lock requests at a server that has reached its limit of blocking queries.

use lictor_auth::AclSettings;
use lictor_node::Topic;
use lictor_proto::builtin_acl::ANONYMOUS_ACCESSOR_ID;
use lictor_state::WatchScope;

use super::{TestServer, wait_until};
use crate::{Limits, Options};

#[tokio::test]
async fn only_lock_requests_that_have_to_wait_are_refused() {
    let options = Options {
        acl: Some(AclSettings {
            default_allow: true,
            ..AclSettings::default()
        }),
        ..Options::default()
    };
    let server = TestServer::with(Limits::default(), options).await;
    wait_until("the leader has created the anonymous token", || {
        server.node.view().acl_token(&ANONYMOUS_ACCESSOR_ID).is_some()
    })
    .await;
    let mut client = server.connect().await;
    let mut targets = Vec::new();
    for _ in 0..2 {
        let created = client.put("/v1/session/create", "{}").await;
        let created: serde_json::Value = serde_json::from_str(created.text()).unwrap();
        targets.push(format!(
            "/v1/kv/a?queue&acquire={}",
            created["ID"].as_str().unwrap()
        ));
    }
    let watches = server.node.watches();
    let _held: Vec<_> = (0_u64..)
        .map_while(|at| {
            watches
                .register(&[Topic::Row(WatchScope::QueueEntry, &(!at).to_be_bytes())])
                .ok()
        })
        .collect();

    let granted = client.put(&targets[0], "").await;
    let fair = client.request("POST", "/mod/v2/lock/l?ttl=600", "").await;
    let queued = client.put(&targets[1], "").await;

    assert_eq!((granted.status, granted.text().trim()), (200, "true"));
    assert_eq!((fair.status, queued.status), (200, 429));
}
