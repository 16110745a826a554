//! Fencing tokens increase strictly from one holder of a lock to the next.

use std::thread;

use anyhow::{Context as _, Result, anyhow, ensure};
use lictor_tests::{Cluster, Response, Server, run_binary, wait_until};

use crate::{TIMEOUT, with_cluster};

const HEADER: &str = "X-Lictor-Fencing-Token";

/// Creates a session that outlives its server, and that deletes its keys when it is destroyed.
fn new_session(server: &Server) -> Result<String> {
    server.create_session(r#"{"LockDelay":"0s","Behavior":"delete","NodeChecks":[]}"#)
}

fn token(response: &Response) -> Result<u64> {
    ensure!(
        response.status == 200 && !response.is_false(),
        "{} {}",
        response.status,
        response.text()
    );
    let token = response
        .header(HEADER)
        .context("the response has no fencing token")?;
    Ok(token.parse()?)
}

fn acquire(server: &Server, session: &str) -> Result<u64> {
    token(&server.put(&format!("/v1/kv/l?acquire={session}&explain"), "v")?)
}

fn release(server: &Server, session: &str) -> Result<()> {
    ensure!(server.put(&format!("/v1/kv/l?release={session}"), "")?.is_true());
    Ok(())
}

fn acquire_fair(server: &Server, value: &str) -> Result<u64> {
    let target = format!("/mod/v2/lock/l?ttl=600&value={value}");
    token(&server.client().request("POST", &target, &[], b"")?)
}

fn release_fair(server: &Server, value: &str) -> Result<()> {
    ensure!(server.delete(&format!("/mod/v2/lock/l?value={value}"))?.status == 200);
    Ok(())
}

fn ensure_increasing(tokens: &[u64]) -> Result<()> {
    ensure!(
        tokens.is_sorted_by(|old, new| old < new),
        "the tokens do not increase strictly: {tokens:?}"
    );
    Ok(())
}

fn restore(server: &Server, snapshot: &Response) -> Result<()> {
    let restored = server.put("/v1/snapshot", &snapshot.body)?;
    ensure!(restored.status == 200, "{}", restored.text());
    Ok(())
}

#[test]
fn token_increases_across_deletes_overwrites_and_failover() -> Result<()> {
    with_cluster(3, |cluster| {
        let agent = cluster.start_client_agent("agent")?;
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let mut tokens = Vec::new();
        for server in [cluster.server(0), cluster.server(1), cluster.server(2), &agent] {
            let (deleting, overwritten) = (new_session(server)?, new_session(server)?);
            tokens.push(acquire(server, &deleting)?);
            ensure!(
                server
                    .put(&format!("/v1/session/destroy/{deleting}"), "")?
                    .is_true()
            );

            let held = acquire(server, &overwritten)?;
            ensure!(server.put("/v1/kv/l", "plain")?.is_true());
            ensure!(
                acquire(server, &overwritten)? == held,
                "the holder must keep its token"
            );
            tokens.push(held);

            let waiter = new_session(server)?;
            let (mut client, target) = (
                server.client(),
                format!("/v1/kv/l?acquire={waiter}&queue&explain"),
            );
            let pending = thread::spawn(move || client.put(&target, "queued"));
            wait_until("the session to join the lock queue", TIMEOUT, || {
                Ok((server.get("/v1/locks")?.json()?[0]["Waiting"][0] == waiter).then_some(()))
            })?;
            ensure!(server.delete("/v1/kv/l")?.is_true());
            tokens.push(token(
                &pending
                    .join()
                    .map_err(|_| anyhow!("the client thread panicked"))??,
            )?);
            release(server, &waiter)?;
        }
        let survivors = cluster.others(leader);
        let (before, after) = (new_session(&agent)?, new_session(&agent)?);
        let held = acquire(cluster.server(leader), &before)?;
        tokens.push(held);

        cluster.server_mut(leader).kill()?;

        let server = cluster.server(cluster.await_leader(&survivors)?);
        ensure!(
            acquire(server, &before)? == held,
            "the holder must keep its token"
        );
        release(server, &before)?;
        tokens.push(acquire(server, &after)?);
        ensure_increasing(&tokens)
    })
}

#[test]
fn token_increases_across_restore_and_restart() -> Result<()> {
    with_cluster(1, |cluster| {
        let server = cluster.server_mut(0);
        let (one, two) = (new_session(server)?, new_session(server)?);
        let (mut tokens, mut fair) = (vec![acquire(server, &one)?], vec![acquire_fair(server, "one")?]);
        let snapshot = server.get("/v1/snapshot")?;
        release(server, &one)?;
        release_fair(server, "one")?;
        tokens.push(acquire(server, &two)?);
        fair.push(acquire_fair(server, "two")?);

        restore(server, &snapshot)?;

        let restored = acquire(server, &one)?;
        server.crash_and_restart()?;
        ensure!(
            acquire(server, &one)? == restored,
            "the holder must keep its token"
        );
        tokens.push(restored);
        fair.push(acquire_fair(server, "one")?);
        release(server, &one)?;
        release_fair(server, "one")?;
        tokens.push(acquire(server, &two)?);
        fair.push(acquire_fair(server, "two")?);
        ensure_increasing(&tokens)?;
        ensure_increasing(&fair)
    })
}

/// Follows the runbook for a restore into another cluster.
#[test]
fn adopt_raises_tokens_after_restore_into_another_cluster() -> Result<()> {
    with_cluster(1, |cluster| {
        let old = cluster.server(0);
        let (one, two) = (new_session(old)?, new_session(old)?);
        acquire(old, &one)?;
        let snapshot = old.get("/v1/snapshot")?;
        release(old, &one)?;
        for number in 0..100 {
            old.put("/v1/kv/other", number.to_string())?;
        }
        let highest = acquire(old, &two)?;
        let new = Server::start()?;
        restore(&new, &snapshot)?;
        ensure!(
            acquire(&new, &one)? < highest,
            "the new cluster must start out behind"
        );

        let body = format!(r#"{{"IndexAbove":{highest}}}"#);
        ensure!(new.put("/v1/operator/adopt", body)?.is_true());

        let restored = acquire(&new, &one)?;
        release(&new, &one)?;
        ensure_increasing(&[highest, restored, acquire(&new, &two)?])
    })
}

/// Follows the runbook for permanent quorum loss.
#[test]
fn adopt_raises_tokens_after_recovery_from_quorum_loss() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let survivor = cluster.others(leader)[0];
        let (one, two) = (
            new_session(cluster.server(survivor))?,
            new_session(cluster.server(survivor))?,
        );
        acquire(cluster.server(survivor), &one)?;
        cluster.await_convergence(&[0, 1, 2])?;
        cluster.server_mut(survivor).kill()?;
        for number in 0..100 {
            ensure!(
                cluster
                    .server(leader)
                    .put("/v1/kv/other", number.to_string())?
                    .is_true()
            );
        }
        release(cluster.server(leader), &one)?;
        let highest = acquire(cluster.server(leader), &two)?;
        for number in cluster.others(survivor) {
            cluster.server_mut(number).kill()?;
        }
        let server = cluster.server_mut(survivor);
        let dir = server.data_dir().display().to_string();

        let report = String::from_utf8(run_binary(&["recover", "-dry-run", &dir])?.stdout)?;
        let last_entry = report
            .split_once("log ends with entry ")
            .and_then(|(_, rest)| rest.split(' ').next());
        let last_index: u64 = last_entry.with_context(|| report.clone())?.parse()?;
        ensure!(run_binary(&["recover", &dir])?.status.success());
        server.relaunch()?;
        server.await_ready()?;
        ensure!(
            acquire(server, &one)? < highest,
            "the recovered cluster must start out behind"
        );
        let body = format!(r#"{{"IndexAbove":{}}}"#, last_index + 1_000_000_000);
        ensure!(server.put("/v1/operator/adopt", body)?.is_true());

        let recovered = acquire(server, &one)?;
        server.crash_and_restart()?;
        release(server, &one)?;
        ensure_increasing(&[highest, recovered, acquire(server, &two)?])
    })
}

#[test]
fn token_of_a_transaction_is_read_from_the_key() -> Result<()> {
    with_cluster(1, |cluster| {
        let server = cluster.server(0);
        let (one, two) = (new_session(server)?, new_session(server)?);
        let unexplained = server.put(&format!("/v1/kv/l?acquire={one}"), "v")?;
        ensure!(unexplained.is_true() && unexplained.header(HEADER).is_none());
        let first = acquire(server, &one)?;
        release(server, &one)?;
        ensure!(
            server
                .get("/v1/kv/l?explain")?
                .entry()?
                .get("FencingToken")
                .is_none()
        );

        let txn = format!(r#"[{{"KV":{{"Verb":"lock","Key":"l","Session":"{two}"}}}}]"#);
        ensure!(server.put("/v1/txn", txn)?.status == 200);

        let entry = server.get("/v1/kv/l?explain")?.entry()?;
        let second = acquire(server, &two)?;
        ensure!(
            entry["Session"] == two && entry["FencingToken"] == second,
            "{entry}"
        );
        ensure!(server.get("/v1/kv/l")?.entry()?.get("FencingToken").is_none());
        ensure_increasing(&[first, second])
    })
}

#[test]
fn page_on_an_allowed_origin_can_request_and_read_the_token() -> Result<()> {
    Cluster::new(1, 1)?.with_hcl(r#"cors = "*""#).run_test(|cluster| {
        cluster.start()?;
        let server = cluster.server(0);

        let response = server.put(&format!("/v1/kv/l?acquire={}&explain", new_session(server)?), "v")?;

        token(&response)?;
        for (list, name) in [
            ("Access-Control-Allow-Headers", "x-lictor-explain"),
            ("Access-Control-Expose-Headers", HEADER),
            ("Access-Control-Expose-Headers", "X-Lictor-Modify-Index"),
        ] {
            let names = response.header(list).unwrap_or_default();
            ensure!(
                names.split(", ").any(|listed| listed == name),
                "{list} lacks {name}: {names}"
            );
        }
        Ok(())
    })
}

#[test]
fn lock_command_exports_the_token_to_its_child() -> Result<()> {
    with_cluster(1, |cluster| {
        let address = format!("-http-addr={}", cluster.server(0).http_addr());
        let run = || -> Result<u64> {
            let output = run_binary(&["lock", &address, "job", "echo $LICTOR_FENCING_TOKEN"])?;
            ensure!(output.status.success(), "{output:?}");
            let token = String::from_utf8(output.stdout)?.trim().parse();
            token.context("the child has no fencing token")
        };

        ensure_increasing(&[run()?, run()?, run()?])
    })
}
