//! ACL enforcement on the Raft-KV-Demo API. Its command line cannot enable ACLs, so no process test covers this.

use lictor_auth::AclSettings;

use super::TestServer;
use crate::{Limits, Options};

#[tokio::test]
async fn anonymous_requests_are_denied_without_a_log_entry() {
    let options = Options {
        raft_kv_demo: true,
        acl: Some(AclSettings::default()),
        ..Options::default()
    };
    let server = TestServer::with(Limits::default(), options).await;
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

    assert_eq!(server.node.view().applied(), before);
}
