//! Lock requests that repeat or share the request of a waiter, through another server.

use std::io::Write as _;
use std::net::TcpStream;
use std::thread::{self, JoinHandle};

use anyhow::{Context as _, Result, anyhow, ensure};
use lictor_tests::{Response, Server, wait_until};
use serde_json::{Value, json};

use crate::{TIMEOUT, with_cluster};

fn spawn(server: &Server, method: &'static str, target: String) -> JoinHandle<Result<Response>> {
    let mut client = server.client().with_timeout(4 * TIMEOUT);
    thread::spawn(move || client.request(method, &target, &[], b""))
}

fn join(pending: JoinHandle<Result<Response>>) -> Result<Response> {
    pending
        .join()
        .map_err(|_| anyhow!("the client thread panicked"))?
}

/// Sends a request that stays open until the returned connection is dropped.
fn open(server: &Server, method: &str, target: &str) -> Result<TcpStream> {
    let mut stream = server.client().connect()?;
    write!(
        stream,
        "{method} {target} HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n"
    )?;
    Ok(stream)
}

/// Returns the list at `target` once it satisfies `is_ready`.
fn await_list(
    server: &Server,
    target: &str,
    is_ready: impl Fn(&Response, &Value) -> bool,
) -> Result<Response> {
    wait_until(&format!("{target} to change"), TIMEOUT, || {
        let response = server.get(target)?;
        let list = response.json()?;
        ensure!(is_ready(&response, &list), "{list}");
        Ok(Some(response))
    })
}

/// Makes `value=a` wait for a held fair lock with `first_ttl` through one server, and then with `second_ttl`
/// through another. Returns the connection of the first request, and the second request.
fn share_entry(
    servers: [&Server; 2],
    name: &str,
    [first_ttl, second_ttl]: [u64; 2],
) -> Result<(TcpStream, JoinHandle<Result<Response>>)> {
    let target = |ttl: u64, value: &str| format!("/mod/v2/lock/{name}?ttl={ttl}&value={value}");
    ensure!(join(spawn(servers[1], "POST", target(600, "holder")))?.status == 200);
    let first = open(servers[0], "POST", &target(first_ttl, "a"))?;
    let queued = await_list(servers[1], "/v1/fair-locks", |_, list| {
        let mut entries = list.as_array().into_iter().flatten();
        entries.any(|entry| entry["Name"] == name && entry["Value"] == "a")
    })?;
    let (queued_at, second) = (
        queued.index()?,
        spawn(servers[1], "POST", target(second_ttl, "a")),
    );
    await_list(servers[1], "/v1/fair-locks", |response, _| {
        response.index().is_ok_and(|index| index > queued_at)
    })?;
    Ok((first, second))
}

fn release_holder(server: &Server, name: &str) -> Result<()> {
    ensure!(
        server
            .delete(&format!("/mod/v2/lock/{name}?value=holder"))?
            .status
            == 200
    );
    Ok(())
}

#[test]
fn shared_fair_lock_entry_is_granted_the_longest_lease() -> Result<()> {
    with_cluster(3, |cluster| {
        let servers = [cluster.server(0), cluster.server(1)];
        for (name, ttls) in [("longer", [5, 600]), ("shorter", [600, 5])] {
            let (_first, second) = share_entry(servers, name, ttls)?;

            release_holder(servers[1], name)?;

            ensure!(join(second)?.status == 200);
            let times = servers[1]
                .get(&format!("/v1/locks/times?fair-lock={name}"))?
                .json()?;
            let left_ms = times["FairLocks"][name]
                .as_u64()
                .context("the lease has expired")?;
            ensure!(
                left_ms > 500_000,
                "a request for 600 s got a lease of {left_ms} ms"
            );
        }
        Ok(())
    })
}

#[test]
fn shared_fair_lock_entry_keeps_its_position_when_the_first_request_leaves() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let followers = cluster.others(leader);
        let servers = [cluster.server(followers[0]), cluster.server(followers[1])];
        let (first, second) = share_entry(servers, "l", [3, 600])?;

        drop(first);
        // Use the expiry of another lock to wait for longer than the first request's TTL. It goes to the
        // leader, because a waiter with a short TTL makes its server report all of its waiters more often.
        for value in ["timer", "next"] {
            let target = format!("/mod/v2/lock/clock?ttl=6&value={value}");
            ensure!(join(spawn(cluster.server(leader), "POST", target))?.status == 200);
        }
        release_holder(servers[1], "l")?;

        let response = join(second)?;
        ensure!(
            response.status == 200,
            "the waiter lost its position: {}",
            response.text()
        );
        Ok(())
    })
}

#[test]
fn retry_through_another_server_takes_over_the_position_of_its_session() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let followers = cluster.others(leader);
        let (lost, survivor) = (followers[0], followers[1]);
        let new_session = || {
            cluster
                .server(leader)
                .create_session(r#"{"LockDelay":"0s","NodeChecks":[]}"#)
        };
        let (holder, first, gone, second) = (new_session()?, new_session()?, new_session()?, new_session()?);
        let queue = |session: &str| format!("/v1/kv/l?acquire={session}&queue&wait=200s");
        ensure!(cluster.server(leader).put(&queue(&holder), "")?.is_true());
        let mut connections = Vec::new();
        for (at, (number, session)) in [(lost, &first), (lost, &gone), (leader, &second)]
            .into_iter()
            .enumerate()
        {
            connections.push(open(cluster.server(number), "PUT", &queue(session))?);
            await_list(cluster.server(leader), "/v1/locks", |_, locks| {
                locks[0]["Waiting"][at] == *session
            })?;
        }

        cluster.server_mut(lost).kill()?;
        let server = cluster.server(survivor);
        let retry = spawn(server, "PUT", queue(&first));

        // The waiters of the lost server expire together, and only one of their sessions has retried.
        let locks = await_list(server, "/v1/locks", |_, locks| {
            let waiting = locks[0]["Waiting"].as_array();
            waiting.is_some_and(|waiting| waiting.len() == 2 && !waiting.contains(&json!(gone)))
        })?;
        ensure!(server.put(&format!("/v1/kv/l?release={holder}"), "")?.is_true());
        ensure!(
            server.get("/v1/kv/l")?.entry()?["Session"] == first,
            "the second waiter overtook the first: {}",
            locks.text()
        );
        ensure!(join(retry)?.is_true());
        Ok(())
    })
}
