//! `limits.request_limits` and `limits.rpc_rate`, and the requests that they must not starve.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cluster, Server, run_binary, wait_until};
use serde_json::json;

use crate::TIMEOUT;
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
        let is_limited = |method, target: &str, body: &str| {
            (0..100).try_fold(false, |found, _| {
                Ok::<_, anyhow::Error>(found || send(method, target, body)? == 503)
            })
        };

        // A transaction that fails releases nothing, and is an ordinary write.
        for second in ["unlock", "check-session", "check-index"] {
            let op = |verb| json!({"KV": {"Verb": verb, "Key": "b", "Session": session, "Index": 1}});
            ensure!(
                is_limited("PUT", "/v1/txn", &json!([op("unlock"), op(second)]).to_string())?,
                "{second}"
            );
        }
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
        for key in ["a", "c"] {
            ensure!(
                agent
                    .put(&format!("/v1/kv/{key}?acquire={session}"), "")?
                    .is_true()
            );
        }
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
        let unlock = json!([{"KV": {"Verb": "unlock", "Key": "c", "Session": session}}]).to_string();
        ensure!(agent.put("/v1/txn", unlock.as_str())?.status == 200);
        ensure!(
            agent
                .put(&format!("/v1/session/destroy/{session}"), "")?
                .is_true()
        );
        // Nothing is held any more.
        for (target, body) in [
            (&*format!("/v1/kv/a?release={session}"), ""),
            (&format!("/v1/session/destroy/{session}"), ""),
            ("/v1/txn", &unlock),
            ("/v1/txn", r#"[{"KV": {"Verb": "get", "Key": "a"}}]"#),
            ("/mod/v2/leader/app?ttl=60&name=n", ""),
        ] {
            ensure!(agent.put(target, body)?.status == 429, "{target}");
        }
        reload(agent, "rpc_rate = -1")?;
        ensure!(statuses(agent)? == [200; 4]);
        Ok(())
    })
}

#[test]
fn lock_command_retries_a_monitor_query_that_exceeds_the_rate() -> Result<()> {
    with_agent(|server, agent, file| {
        let done = file.with_extension("done");
        let child = format!(
            "for _ in $(seq 1200); do [ -e {} ] && break; sleep 0.05; done",
            done.display()
        );
        let address = format!("-http-addr={}", agent.http_addr());
        let reload = |limits: &str| {
            fs::write(file, format!("limits {{ {limits} }}"))?;
            agent.put("/v1/agent/reload", "")
        };

        let output = std::thread::scope(|scope| {
            let lock = scope
                .spawn(|| run_binary(&["lock", &address, "-verbose", "-monitor-retry=60", "app", &child]));
            wait_until("the lock", TIMEOUT, || {
                Ok((server.get("/v1/kv/app/.lock")?.status == 200).then_some(()))
            })?;
            reload("rpc_rate = 0.001 rpc_max_burst = 1")?;
            agent.get("/v1/kv/app/.lock")?;
            let before = refused(agent)?;
            // Each write wakes the monitor, which sends its next query.
            wait_until("a refused query", TIMEOUT, || {
                server.put("/v1/kv/app/.lock", format!("{:?}", std::time::Instant::now()))?;
                Ok((refused(agent)? > before + 1.0).then_some(()))
            })?;
            reload("rpc_rate = -1")?;
            fs::write(&done, "")?;
            lock.join().map_err(|_| anyhow::anyhow!("the thread panicked"))?
        })?;

        let log = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
        ensure!(
            log.contains("Child terminated, releasing lock") && !log.contains("Lock lost"),
            "{log}"
        );
        Ok(())
    })
}

/// Returns the number of requests that have exceeded a rate limit of `agent`.
fn refused(agent: &Server) -> Result<f64> {
    let page = agent.get("/v1/agent/metrics?format=prometheus")?.text();
    let value = page
        .lines()
        .find_map(|line| line.strip_prefix("consul_client_rpc_exceeded "));
    Ok(value.context("the metric is missing")?.parse()?)
}
