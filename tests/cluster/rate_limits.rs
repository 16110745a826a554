//! `limits.request_limits` and `limits.rpc_rate`, and the requests that they must not starve.

use std::fs;

use anyhow::{Result, ensure};
use lictor_tests::{Cluster, Server};
use serde_json::json;

use crate::tls_settings::run;

/// Starts a server and a client agent. Both read the returned file at a reload.
fn with_agent(test: impl FnOnce(&Server, &Server, &std::path::Path) -> Result<()>) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("limits.hcl");
    fs::write(&file, "ui = false")?;
    run(Cluster::new(2, 1)?, |cluster| {
        let server_address = lictor_tests::join_address(cluster.node_config_mut(0));
        for number in 0..2 {
            cluster.node_config_mut(number).retry_join = vec![server_address.clone(); number];
            cluster.launch_with(number, |options| {
                options.args = vec![format!("-config-file={}", file.display())];
                options.client = number == 1;
            })?;
        }
        cluster.await_ready()?;
        test(cluster.server(0), cluster.server(1), &file)
    })
}

#[test]
fn writer_above_the_limit_starves_no_renewal_release_or_read() -> Result<()> {
    // The burst of 10 writes covers the preparation, and at most one more is allowed per second.
    let hcl = r#"limits { request_limits { mode = "enforcing" write_rate = 1 } }"#;
    run(Cluster::new(1, 1)?.with_hcl(hcl), |cluster| {
        cluster.start()?;
        let server = cluster.server(0);
        let session = server.create_session(r#"{"TTL": "60s"}"#)?;
        for key in ["a", "b"] {
            ensure!(
                server
                    .put(&format!("/v1/kv/{key}?acquire={session}"), "")?
                    .is_true()
            );
        }
        let send = |method: &str, target: &str, body: &str| {
            Ok::<_, anyhow::Error>(
                server
                    .client()
                    .request(method, target, &[], body.as_bytes())?
                    .status,
            )
        };
        ensure!(send("POST", "/mod/v2/lock/fair?ttl=60&value=v", "")? == 200);
        ensure!(send("PUT", "/mod/v2/leader/app?ttl=60&name=n", "")? == 200);
        let unlock = json!([{"KV": {"Verb": "unlock", "Key": "b", "Session": session}}]).to_string();
        let is_limited = |method, target: &str, body| {
            (0..100).try_fold(false, |found, _| {
                Ok::<_, anyhow::Error>(found || send(method, target, body)? == 503)
            })
        };

        for (method, target, body) in [
            ("PUT", format!("/v1/session/renew/{session}"), ""),
            (
                "PUT",
                "/v1/txn".to_owned(),
                r#"[{"KV": {"Verb": "get", "Key": "a"}}]"#,
            ),
            ("PUT", "/mod/v2/lock/fair?ttl=60&value=v".to_owned(), ""),
            ("PUT", "/mod/v2/leader/app?ttl=60&name=n".to_owned(), ""),
            ("DELETE", "/mod/v2/lock/fair?value=v".to_owned(), ""),
            ("DELETE", "/mod/v2/leader/app?name=n".to_owned(), ""),
            ("PUT", format!("/v1/kv/a?release={session}"), ""),
            ("PUT", "/v1/txn".to_owned(), &unlock),
            ("PUT", format!("/v1/session/destroy/{session}"), ""),
        ] {
            ensure!(is_limited("PUT", "/v1/kv/other", "")?);
            let status = send(method, &target, body)?;
            ensure!(status == 200, "{method} {target}: {status}");
        }

        // A release of a lock that is not held is an ordinary write.
        ensure!(is_limited("PUT", &format!("/v1/kv/a?release={session}"), "")?);
        ensure!(is_limited("PUT", "/v1/txn", &unlock)?);
        ensure!(is_limited("PUT", &format!("/v1/session/destroy/{session}"), "")?);
        Ok(())
    })
}

#[test]
fn rpc_rate_limits_the_clients_of_each_agent_and_is_reloadable() -> Result<()> {
    with_agent(|server, agent, file| {
        let session = agent.create_session(r#"{"TTL": "60s"}"#)?;
        ensure!(agent.put(&format!("/v1/kv/a?acquire={session}"), "")?.is_true());
        let reload = |member: &Server, limits: &str| {
            fs::write(file, format!("limits {{ {limits} }}"))?;
            ensure!(member.put("/v1/agent/reload", "")?.status == 200);
            Ok(())
        };
        let statuses = |member: &Server| {
            (0..4)
                .map(|_| Ok(member.get("/v1/kv/a")?.status))
                .collect::<Result<Vec<_>>>()
        };

        reload(server, "rpc_rate = 0.001 rpc_max_burst = 3")?;
        ensure!(statuses(server)? == [200, 200, 200, 429]);
        ensure!(
            statuses(agent)? == [200; 4],
            "the server's rpc_rate applied to forwarded requests"
        );
        reload(agent, "rpc_rate = 0.001 rpc_max_burst = 2")?;
        ensure!(statuses(agent)? == [200, 200, 429, 429]);

        let refused = agent.put("/v1/kv/b", "")?;
        ensure!(refused.status == 429 && refused.body.is_empty());
        ensure!(agent.get("/v1/agent/self")?.status == 200);
        ensure!(agent.put(&format!("/v1/session/renew/{session}"), "")?.status == 200);
        ensure!(agent.put(&format!("/v1/kv/a?release={session}"), "")?.is_true());
        reload(agent, "rpc_rate = -1")?;
        ensure!(statuses(agent)? == [200; 4]);
        Ok(())
    })
}
