//! Every server handles every request with the same result, forwarding to the leader where necessary.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lictor_tests::{LAG_MESSAGE, wait_until};
use serde_json::json;

use crate::{TIMEOUT, with_cluster};

#[test]
fn write_is_immediately_visible_on_all_servers() -> Result<()> {
    with_cluster(3, |cluster| {
        let mut clients: Vec<_> = (0..3).map(|n| cluster.server(n).client()).collect();
        for round in 0..60 {
            let writer = round % 3;
            let value = round.to_string();
            ensure!(clients[writer].put("/v1/kv/k", &value)?.is_true());

            // Even a stale read sees the write on the server that accepted it, unless that server lags.
            let own = clients[writer].get("/v1/kv/k?stale")?;
            ensure!(
                own.value().is_ok_and(|own| own == value.as_bytes())
                    || cluster.server(writer).log().contains(LAG_MESSAGE),
                "a stale read missed a write through the same server: {}",
                own.text()
            );
            for (reader, client) in clients.iter_mut().enumerate() {
                for mode in ["default", "consistent"] {
                    let response = client.get(&format!("/v1/kv/k?{mode}"))?;
                    ensure!(
                        response.value()? == value.as_bytes(),
                        "{mode} read on server {reader} missed the write: {}",
                        response.text()
                    );
                }
            }
        }
        Ok(())
    })
}

#[test]
fn transactions_and_cas_work_on_every_server() -> Result<()> {
    with_cluster(3, |cluster| {
        for number in 0..3 {
            let server = cluster.server(number);
            let body = json!([
                {"KV": {"Verb": "set", "Key": format!("t/{number}/a"), "Value": STANDARD.encode("1")}},
                {"KV": {"Verb": "get", "Key": format!("t/{number}/a")}},
            ]);
            let response = server.put("/v1/txn", body.to_string())?;
            ensure!(response.status == 200, "{} {}", response.status, response.text());
            let index = &response.json()?["Results"][1]["KV"]["ModifyIndex"];
            let key = format!("/v1/kv/t/{number}/a");
            ensure!(server.put(&format!("{key}?cas={index}"), "2")?.is_true());
            ensure!(server.put(&format!("{key}?cas={index}"), "3")?.is_false());
            let check = json!([{"KV": {"Verb": "check-index", "Key": format!("t/{number}/a"), "Index": 1}}]);
            let rejected = server.put("/v1/txn", check.to_string())?;
            ensure!(rejected.status == 409, "{} {}", rejected.status, rejected.text());
            ensure!(server.delete(&format!("/v1/kv/t/{number}?recurse"))?.is_true());
            ensure!(server.get(&key)?.status == 404);
        }
        cluster.await_convergence(&[0, 1, 2]).map(|_| ())
    })
}

#[test]
fn explain_headers_are_returned_by_every_server() -> Result<()> {
    with_cluster(3, |cluster| {
        let holder = cluster.server(0).create_session(r#"{"LockDelay":"30s"}"#)?;
        let other = cluster.server(0).create_session("{}")?;
        let acquired = cluster.server(0).put(&format!("/v1/kv/l?acquire={holder}"), "")?;
        ensure!(acquired.is_true());
        let expect_rejection = |n: usize, reason: &str| {
            let response = cluster
                .server(n)
                .put(&format!("/v1/kv/l?acquire={other}&explain"), "")?;
            let header = response.header("X-Lictor-Refused").unwrap_or_default();
            ensure!(
                response.is_false() && header.starts_with(reason),
                "{n}: {header:?}"
            );
            Ok(())
        };
        for n in 0..3 {
            let server = cluster.server(n);
            let written = server.put("/v1/kv/k?explain", n.to_string())?;
            let index = server.get("/v1/kv/k")?.index()?.to_string();
            ensure!(
                written.header("X-Lictor-Modify-Index") == Some(index.as_str()),
                "{n}: {written:?}"
            );
            expect_rejection(n, &format!("held; session={holder}"))?;
        }
        let destroyed = cluster
            .server(1)
            .put(&format!("/v1/session/destroy/{holder}"), "")?;
        ensure!(destroyed.is_true());
        for n in 0..3 {
            expect_rejection(n, "lock-delay; remaining=")?;
        }
        Ok(())
    })
}

#[test]
fn key_with_ttl_expires_when_written_through_any_server() -> Result<()> {
    with_cluster(3, |cluster| {
        for n in 0..3 {
            let server = cluster.server(n);
            ensure!(server.put(&format!("/v1/kv/brief/{n}?ttl=1s"), "1")?.is_true());
        }
        for n in 0..3 {
            let server = cluster.server((n + 1) % 3);
            let found = server.get(&format!("/v1/kv/brief/{n}"))?;
            let target = format!("/v1/kv/brief/{n}?index={}&wait=60s", found.index()?);
            ensure!(found.status == 404 || server.get(&target)?.status == 404);
        }
        Ok(())
    })
}

#[test]
fn lock_is_exclusive_across_servers() -> Result<()> {
    with_cluster(3, |cluster| {
        let sessions = (0..3)
            .map(|n| {
                cluster
                    .server(n)
                    .create_session(r#"{"LockDelay":"0s","TTL":"60s"}"#)
            })
            .collect::<Result<Vec<_>>>()?;
        for holder in 0..3 {
            let acquire = |n: usize| {
                cluster
                    .server(n)
                    .put(&format!("/v1/kv/lock?acquire={}", sessions[n]), "")
            };
            ensure!(acquire(holder)?.is_true());
            for other in cluster.others(holder) {
                ensure!(acquire(other)?.is_false(), "the lock was granted to two sessions");
                let renewed = cluster
                    .server(other)
                    .put(&format!("/v1/session/renew/{}", sessions[holder]), "")?;
                ensure!(renewed.status == 200, "{} {}", renewed.status, renewed.text());
            }
            // The holder's session can release the lock through any server.
            let other = (holder + 1) % 3;
            let release = format!("/v1/kv/lock?release={}", sessions[holder]);
            ensure!(cluster.server(other).put(&release, "")?.is_true());
        }
        Ok(())
    })
}

#[test]
fn write_on_any_server_wakes_blocking_queries_on_all() -> Result<()> {
    with_cluster(3, |cluster| {
        ensure!(cluster.server(0).put("/v1/kv/w/k", "0")?.is_true());
        for writer in 0..3 {
            let mut watches = Vec::new();
            for reader in 0..3 {
                for query in ["w/k?", "w/?recurse&", "w/k?stale&", "w/k?consistent&"] {
                    // The local state may lag behind a write through another server, so get the index from a
                    // default read.
                    let index = cluster.server(reader).get("/v1/kv/w/k")?.index()?;
                    let server = cluster.server(reader);
                    watches.push((
                        reader,
                        query,
                        server.spawn_get(format!("/v1/kv/{query}index={index}&wait=60s")),
                    ));
                }
                cluster.server(reader).await_waiting_requests(4)?;
            }

            let value = format!("by {writer}");
            ensure!(cluster.server(writer).put("/v1/kv/w/k", &value)?.is_true());

            for (reader, query, watch) in watches {
                let response = watch.join().map_err(|_| anyhow!("a client thread panicked"))??;
                ensure!(
                    response.status == 200 && response.text().contains(&STANDARD.encode(&value)),
                    "blocking query {query} on server {reader} missed the write: {} {}",
                    response.status,
                    response.text()
                );
            }
        }
        Ok(())
    })
}

#[test]
fn all_servers_return_identical_errors() -> Result<()> {
    with_cluster(3, |cluster| {
        let unknown = "11111111-2222-3333-4444-555555555555";
        let big = "x".repeat(600_000);
        let requests: Vec<(&str, String, &str)> = vec![
            ("PUT", format!("/v1/kv/k?acquire={unknown}"), "v"),
            ("PUT", format!("/v1/kv/k?release={unknown}"), "v"),
            ("PUT", format!("/v1/session/renew/{unknown}"), ""),
            ("PUT", format!("/v1/session/destroy/{unknown}"), ""),
            ("PUT", "/v1/session/renew/nonsense".to_owned(), ""),
            ("PUT", "/v1/session/create".to_owned(), r#"{"TTL":"1s"}"#),
            (
                "PUT",
                "/v1/session/create".to_owned(),
                r#"{"Behavior":"nonsense"}"#,
            ),
            ("PUT", "/v1/session/create".to_owned(), r#"{"Node":"nobody"}"#),
            (
                "PUT",
                "/v1/session/create".to_owned(),
                r#"{"NodeChecks":["none"]}"#,
            ),
            ("PUT", "/v1/kv/k?cas=x".to_owned(), "v"),
            ("PUT", "/v1/kv/".to_owned(), "v"),
            ("PUT", "/v1/kv/k".to_owned(), &big),
            (
                "PUT",
                "/v1/txn".to_owned(),
                r#"[{"KV":{"Verb":"nonsense","Key":"k"}}]"#,
            ),
            (
                "PUT",
                "/v1/txn".to_owned(),
                r#"[{"KV":{"Verb":"get","Key":"missing"}},{"KV":{"Verb":"check-index","Key":"k","Index":9}}]"#,
            ),
            (
                "PUT",
                "/v1/catalog/register".to_owned(),
                r#"{"Node":"n","Address":""}"#,
            ),
            ("PUT", "/v1/catalog/deregister".to_owned(), "{}"),
            ("GET", "/v1/kv/missing".to_owned(), ""),
            ("GET", "/v1/kv/k?stale&consistent".to_owned(), ""),
        ];
        for (method, target, body) in requests {
            let responses = (0..3)
                .map(|n| {
                    cluster
                        .server(n)
                        .client()
                        .request(method, &target, &[], body.as_bytes())
                        .map(|response| (response.status, response.text()))
                })
                .collect::<Result<Vec<_>>>()?;
            ensure!(
                responses.iter().all(|response| *response == responses[0]),
                "{method} {target} {}: {responses:?}",
                &body[..body.len().min(100)]
            );
        }
        Ok(())
    })
}

#[test]
fn without_quorum_writes_fail_and_stale_reads_succeed() -> Result<()> {
    with_cluster(3, |cluster| {
        ensure!(cluster.server(0).put("/v1/kv/k", "v")?.is_true());
        cluster.await_convergence(&[0, 1, 2])?;
        let healthy = cluster.server(0).get("/v1/kv/k?stale")?;
        ensure!(healthy.header("X-Consul-Knownleader") == Some("true"));
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let survivor = cluster.others(leader)[0];
        for number in cluster.others(survivor) {
            cluster.server_mut(number).kill()?;
        }

        // Each request waits for a leader until it times out, so send them concurrently.
        let server = cluster.server(survivor);
        let (write, read) = std::thread::scope(|scope| {
            let write = scope.spawn(|| server.put("/v1/kv/k", "w"));
            let read = scope.spawn(|| server.get("/v1/kv/k?consistent"));
            (write.join(), read.join())
        });
        for response in [write, read] {
            let response = response.map_err(|_| anyhow!("a client thread panicked"))??;
            ensure!(response.status == 500, "{} {}", response.status, response.text());
        }
        let stale = server.get("/v1/kv/k?stale")?;

        ensure!(stale.value()? == b"v");
        ensure!(
            stale.header("X-Consul-Knownleader") == Some("false"),
            "{:?}",
            stale.headers
        );
        let last_contact_ms: u64 = stale.header("X-Consul-Lastcontact").unwrap_or("0").parse()?;
        ensure!(
            Duration::from_millis(last_contact_ms) > Duration::ZERO,
            "{:?}",
            stale.headers
        );
        let again = server.put("/v1/kv/k", "w")?;
        ensure!(again.text() == "No cluster leader", "{}", again.text());
        Ok(())
    })
}

/// Some responses report `KnownLeader` in the body as well as in the `X-Consul-KnownLeader` header. The two
/// must agree.
#[test]
fn known_leader_in_body_matches_header() -> Result<()> {
    with_cluster(2, |cluster| {
        let await_known_leader = |known: &str| {
            wait_until(
                "KnownLeader to have the expected value in the header and the body",
                TIMEOUT,
                || {
                    let response = known_leader_flags(cluster.server(0))?;
                    ensure!(response == (known.to_owned(), known.to_owned()), "{response:?}");
                    Ok(Some(()))
                },
            )
        };
        await_known_leader("true")?;

        cluster.server(1).pause()?;

        let lost = await_known_leader("false");
        cluster.server(1).signal(rustix::process::Signal::CONT)?;
        lost
    })
}

/// Returns the known-leader flag from the header and from the body of one response.
fn known_leader_flags(server: &lictor_tests::Server) -> Result<(String, String)> {
    let response = server.get("/v1/operator/usage?stale")?;
    let header = response
        .header("X-Consul-Knownleader")
        .unwrap_or_default()
        .to_owned();
    Ok((header, response.json()?["KnownLeader"].to_string()))
}
