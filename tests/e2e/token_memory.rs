//! The memory that a server needs for tokens which share a large policy.

use anyhow::{Result, ensure};
use lictor_tests::skip;
use serde_json::{Value, json};

use crate::acl::AclServer;

const TOKENS: u64 = 3000;
/// The limit on memory per token. It is generous, because the Raft log and the allocator add to the process's memory.
/// It still catches the bug: compiling the policy's rules separately for each token takes 18 kB.
const TOKEN_MAX_BYTES: u64 = 6000;

#[test]
fn tokens_with_the_same_policy_share_its_rules() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test measures Lictor's memory");
    }
    let mut acl = AclServer::start()?;
    let rules: Vec<_> = (0..200)
        .map(|number| format!(r#"key_prefix "app/{number}/" {{ policy = "read" }}"#))
        .collect();
    acl.create_token("large", &rules.join("\n"))?;
    let mut use_tokens = |count| {
        for _ in 0..count {
            let token =
                acl.admin_request("PUT", "/v1/acl/token", &json!({"Policies": [{"Name": "large"}]}))?;
            let text = |field: &str| token[field].as_str().unwrap_or_default().to_owned();
            ensure!(
                acl.request(&text("SecretID"), "GET", "/v1/kv/app/7/k", "")?
                    .status
                    == 404
            );
            acl.admin_request(
                "DELETE",
                &format!("/v1/acl/token/{}", text("AccessorID")),
                &Value::Null,
            )?;
        }
        acl.server.anonymous_kib()
    };

    let (before_kib, after_kib) = (use_tokens(300)?, use_tokens(TOKENS)?);

    let bytes = after_kib.saturating_sub(before_kib) * 1024 / TOKENS;
    ensure!(bytes <= TOKEN_MAX_BYTES, "each token left {bytes} bytes behind");
    Ok(())
}
