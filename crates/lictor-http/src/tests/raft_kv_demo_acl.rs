//! ACL enforcement on the Raft-KV-Demo API. Its command line cannot enable ACLs, so no process test covers this.

use lictor_auth::AclSettings;
use lictor_proto::builtin_acl::{ANONYMOUS_ACCESSOR_ID, MANAGEMENT_POLICY_ID, READ_ONLY_POLICY_ID};

use super::{TestServer, wait_until};
use crate::{Limits, Options};

const ROUNDS_MAX: usize = 10;

#[tokio::test]
async fn anonymous_requests_are_denied_without_a_log_entry() {
    let options = Options {
        raft_kv_demo: true,
        acl: Some(AclSettings::default()),
        ..Options::default()
    };
    let server = TestServer::with(Limits::default(), options).await;
    wait_until("the leader has created the built-in ACL objects", || {
        let state = server.node.view();
        let policies = [MANAGEMENT_POLICY_ID, READ_ONLY_POLICY_ID];
        policies.iter().all(|id| state.acl_policy(id).is_some())
            && state.acl_token(&ANONYMOUS_ACCESSOR_ID).is_some()
    })
    .await;

    // The leader also writes entries of its own after its election. Those end, but those of a request would recur.
    for _ in 0..ROUNDS_MAX {
        let before = server.node.view().applied();
        for (method, target, body) in [
            ("GET", "/key?key=a", ""),
            ("POST", "/key", r#"{"key":"a","value":"1"}"#),
            ("DELETE", "/key/?key=a", ""),
            ("GET", "/join?id=n2&addr=127.0.0.1:1", ""),
            ("GET", "/remove?id=n1", ""),
            ("GET", "/remove?id=missing", ""),
        ] {
            let response = server.connect().await.request(method, target, body).await;
            assert_eq!(response.status, 403, "{method} {target}");
        }
        assert_eq!(server.node.view().kv_len(), 0);
        if server.node.view().applied() == before {
            return;
        }
    }
    panic!("every round of denied requests added a log entry");
}
