//! Fair locks (etcd-style FIFO locks with a TTL) in a cluster: the holder, the waiters and their order
//! survive the failure of any server.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use lictor_tests::{Client, Cluster, Response, Server, skip, wait_until};
use rustix::process::Signal;
use serde_json::Value;

use crate::{FAST_PROMOTION_HCL, TIMEOUT};

fn with_fair_lock_cluster(test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no fair locks");
    }
    let hcl = format!("limits {{ http_max_conns_per_client = 5000 }}\n{FAST_PROMOTION_HCL}");
    Cluster::new(3, 3)?.with_hcl(&hcl).run_test(|cluster| {
        cluster.start()?;
        test(cluster)
    })
}

fn client(address: SocketAddr) -> Client {
    Client::new(address).with_timeout(Duration::from_secs(600))
}

fn lock_request(server: &Server, method: &str, path: &str) -> Result<Response> {
    client(server.http_addr()).request(method, &format!("/mod/v2/lock/{path}"), &[], b"")
}

fn granted_index(response: &Response) -> Result<u64> {
    ensure!(response.status == 200, "{} {}", response.status, response.text());
    response
        .text()
        .parse()
        .context("the index is missing or not a number")
}

/// Sends a blocking acquire request from a background thread.
fn spawn_acquire(server: &Server, path: &str) -> thread::JoinHandle<Result<Response>> {
    let (mut client, target) = (client(server.http_addr()), format!("/mod/v2/lock/{path}"));
    thread::spawn(move || client.request("POST", &target, &[], b""))
}

fn join_request(pending: thread::JoinHandle<Result<Response>>) -> Result<Response> {
    pending
        .join()
        .map_err(|_| anyhow!("the client thread panicked"))?
}

/// Returns the `value` with which the fair lock's holder and each waiter identified itself, in queue order.
fn lock_queue(server: &Server) -> Result<Vec<String>> {
    let entries = server.get("/v1/fair-locks")?.json()?;
    let entries = entries
        .as_array()
        .context("the response is not a JSON array")?
        .iter();
    Ok(entries
        .map(|entry| entry["Value"].as_str().unwrap_or("-").to_owned())
        .collect())
}

fn await_lock_queue(server: &Server, expected: &[&str]) -> Result<()> {
    wait_until(&format!("the lock queue to be {expected:?}"), TIMEOUT, || {
        let found = lock_queue(server)?;
        ensure!(found == expected, "{found:?}");
        Ok(Some(()))
    })
}

#[test]
fn all_servers_share_the_lock_and_report_their_grants() -> Result<()> {
    with_fair_lock_cluster(|cluster| {
        let servers = [0, 1, 2].map(|number| cluster.server(number));
        granted_index(&lock_request(servers[0], "POST", "l?ttl=60&value=0")?)?;
        let mut waiters = Vec::new();
        for turn in 1..9 {
            waiters.push((
                turn,
                spawn_acquire(servers[turn % 3], &format!("l?ttl=60&value={turn}")),
            ));
            wait_until("the next waiter to join the queue", TIMEOUT, || {
                Ok((self::lock_queue(servers[0])?.len() == turn + 1).then_some(()))
            })?;
        }

        for (turn, pending) in waiters {
            // Release through a server that serves neither the holder nor the next waiter.
            let other = servers[(turn + 1) % 3];
            let released = lock_request(other, "DELETE", &format!("l?value={}", turn - 1))?;
            ensure!(released.status == 200, "{} {}", released.status, released.text());
            let index = granted_index(&join_request(pending)?)?;
            let reported = lock_request(servers[turn % 3], "GET", "l?field=index")?.text();
            ensure!(
                reported == index.to_string(),
                "the server reports index {reported} after granting index {index}"
            );
        }
        Ok(())
    })
}

#[test]
fn waiter_is_removed_when_client_disconnects_from_follower() -> Result<()> {
    with_fair_lock_cluster(|cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let follower = cluster.server(cluster.others(leader)[0]);
        granted_index(&lock_request(follower, "POST", "l?ttl=600&value=holder")?)?;
        let mut disconnecting = follower.client().connect()?;
        std::io::Write::write_all(
            &mut disconnecting,
            b"POST /mod/v2/lock/l?ttl=600&value=gone HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n",
        )?;
        await_lock_queue(follower, &["holder", "gone"])?;
        let shared_waiter = spawn_acquire(cluster.server(leader), "l?ttl=600&value=twin");
        await_lock_queue(follower, &["holder", "gone", "twin"])?;
        let timed_out = lock_request(follower, "POST", "l?ttl=600&value=twin&timeout=1")?;
        ensure!(
            timed_out.status == 500,
            "{} {}",
            timed_out.status,
            timed_out.text()
        );

        drop(disconnecting);

        await_lock_queue(follower, &["holder", "twin"])?;
        ensure!(
            !shared_waiter.is_finished(),
            "a waiter shared by two requests was removed when one timed out"
        );
        lock_request(follower, "DELETE", "l?value=holder")?;
        granted_index(&join_request(shared_waiter)?)?;
        Ok(())
    })
}

/// Lock waiters connected to a follower outlive their TTL and a leader change, because the follower keeps
/// reporting them as alive to the current leader.
#[test]
fn waiters_on_follower_outlive_their_ttl_and_the_leader() -> Result<()> {
    with_fair_lock_cluster(|cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let others = cluster.others(leader);
        let follower = cluster.server(others[0]);
        granted_index(&lock_request(follower, "POST", "l?ttl=600&value=holder")?)?;
        let pending = [
            spawn_acquire(follower, "l?ttl=2&value=a"),
            spawn_acquire(follower, "l?ttl=1&value=b"),
        ];
        wait_until("two waiters to join the queue", TIMEOUT, || {
            Ok((lock_queue(follower)?.len() == 3).then_some(()))
        })?;
        let before = lock_queue(follower)?;
        let index = follower.get("/v1/fair-locks")?.index()?;

        let changed = follower.get(&format!("/v1/fair-locks?index={index}&wait=4s"))?;
        ensure!(
            changed.index()? == index,
            "keeping waiters alive should not change the fair lock index"
        );
        cluster.server_mut(leader).kill()?;
        cluster.await_leader(&others)?;
        let follower = cluster.server(others[0]);
        let changed = follower.get(&format!("/v1/fair-locks?index={index}&wait=4s"))?;
        ensure!(
            changed.index()? == index && lock_queue(follower)? == before,
            "{:?}",
            lock_queue(follower)?
        );

        lock_request(follower, "DELETE", "l?value=holder")?;
        for pending in pending {
            granted_index(&join_request(pending)?)?;
        }
        Ok(())
    })
}

/// An acknowledged renewal of a fair lock survives a leader change. A lock that is not renewed expires, but
/// never before its TTL.
#[test]
fn lock_survives_leader_crash_and_does_not_expire_early() -> Result<()> {
    const TTL: Duration = Duration::from_secs(3);
    with_fair_lock_cluster(|cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let others = cluster.others(leader);
        granted_index(&lock_request(cluster.server(leader), "POST", "l?ttl=3&value=a")?)?;
        let next = spawn_acquire(cluster.server(others[1]), "l?ttl=60&value=b");
        await_lock_queue(cluster.server(others[0]), &["a", "b"])?;
        let renewed = Instant::now();
        ensure!(lock_request(cluster.server(others[0]), "PUT", "l?ttl=3&value=a")?.status == 200);

        cluster.server_mut(leader).kill()?;
        granted_index(&join_request(next)?)?;

        ensure!(
            renewed.elapsed() >= TTL,
            "the lock expired early, after {:?}",
            renewed.elapsed()
        );
        Ok(())
    })
}

/// When a server crashes, its lock waiters stay queued for their TTL. A client that reconnects with the same
/// `value` keeps its position, and the other waiters expire.
#[test]
fn waiters_of_crashed_server_are_kept_for_their_ttl() -> Result<()> {
    with_fair_lock_cluster(|cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let others = cluster.others(leader);
        let (crashed, survivor) = (others[0], others[1]);
        granted_index(&lock_request(
            cluster.server(survivor),
            "POST",
            "l?ttl=600&value=holder",
        )?)?;
        let lost = [
            spawn_acquire(cluster.server(crashed), "l?ttl=600&value=back"),
            spawn_acquire(cluster.server(crashed), "l?ttl=5&value=gone"),
        ];
        wait_until("two waiters to join the queue", TIMEOUT, || {
            Ok((lock_queue(cluster.server(survivor))?.len() == 3).then_some(()))
        })?;

        cluster.server_mut(crashed).kill()?;
        for lost in lost {
            ensure!(
                join_request(lost).is_err(),
                "the request should fail when its server crashes"
            );
        }
        let server = cluster.server(survivor);
        let reconnected = spawn_acquire(server, "l?ttl=600&value=back");

        await_lock_queue(server, &["holder", "back"])?;
        lock_request(server, "DELETE", "l?value=holder")?;
        granted_index(&join_request(reconnected)?)?;
        Ok(())
    })
}

const CLIENTS: usize = 1000;

/// Lock holders and acquisition order as observed by all client threads, for checking mutual exclusion and
/// FIFO order.
#[derive(Default)]
struct Observations {
    holders: AtomicUsize,
    overlaps: AtomicUsize,
    done: AtomicUsize,
    /// Fair lock index and client number of each holder, in the order in which they acquired the lock.
    order: Mutex<Vec<(u64, usize)>>,
    attempts: AtomicU64,
}

impl Observations {
    /// Acquires the lock, records this client as its holder and releases the lock. Retries on the next server
    /// after a failure.
    fn acquire_and_release(&self, number: usize, servers: &[SocketAddr], deadline: Instant) -> Result<()> {
        let mut at = number;
        let mut send = |method: &str, path: String| loop {
            self.attempts.fetch_add(1, Ordering::Relaxed);
            let target = format!("/mod/v2/lock/{path}");
            match client(servers[at % servers.len()]).request(method, &target, &[], b"") {
                Ok(response) if response.status != 500 => return Ok(response),
                // The request failed because the server is down or there is no leader yet. Retry until the
                // deadline.
                failed if Instant::now() >= deadline => return failed,
                _ => {
                    at += 1;
                    thread::sleep(Duration::from_millis(20));
                }
            }
        };
        let index = granted_index(&send("POST", format!("l?ttl=600&value={number}"))?)?;
        if self.holders.fetch_add(1, Ordering::SeqCst) > 0 {
            self.overlaps.fetch_add(1, Ordering::SeqCst);
        }
        self.order
            .lock()
            .map_err(|_| anyhow!("a client thread panicked"))?
            .push((index, number));
        self.holders.fetch_sub(1, Ordering::SeqCst);
        let released = send("DELETE", format!("l?value={number}"))?;
        // 404 means that an earlier attempt released the lock but its response was lost.
        ensure!(
            matches!(released.status, 200 | 404),
            "{} {}",
            released.status,
            released.text()
        );
        self.done.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
}

#[test]
fn thousand_waiters_keep_their_order_across_leader_crash() -> Result<()> {
    with_fair_lock_cluster(|cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let servers = cluster.http_addrs(&[0, 1, 2]);
        let followers = cluster.others(leader);
        granted_index(&lock_request(
            cluster.server(followers[0]),
            "POST",
            "l?ttl=600&value=first",
        )?)?;
        let observations = Observations::default();
        let deadline = Instant::now() + 8 * TIMEOUT;

        thread::scope(|scope| -> Result<()> {
            let clients: Vec<_> = (0..CLIENTS)
                .map(|number| {
                    let (observations, servers) = (&observations, &servers);
                    scope.spawn(move || observations.acquire_and_release(number, servers, deadline))
                })
                .collect();
            let server = cluster.server(followers[0]);
            let order = wait_until("all clients to join the queue", 4 * TIMEOUT, || {
                let list = server.get("/v1/fair-locks")?.json()?;
                let list = list.as_array().context("the response is not a JSON array")?;
                Ok((list.len() == CLIENTS + 1).then(|| list.clone()))
            })?;
            ensure!(lock_request(server, "DELETE", "l?value=first")?.status == 200);
            wait_until(
                "a third of the clients to acquire and release the lock",
                4 * TIMEOUT,
                || Ok((observations.done.load(Ordering::SeqCst) > CLIENTS / 3).then_some(())),
            )?;
            cluster.server(leader).signal(rustix::process::Signal::KILL)?;
            for client in clients {
                client.join().map_err(|_| anyhow!("a client thread panicked"))??;
            }
            check_grant_order(&observations, &order[1..])
        })
    })
}

/// Checks that every client held the lock, one at a time and in queue order.
fn check_grant_order(observations: &Observations, waiters: &[Value]) -> Result<()> {
    let overlaps = observations.overlaps.load(Ordering::SeqCst);
    ensure!(
        overlaps == 0,
        "two clients held the lock simultaneously {overlaps} times"
    );
    let grant_order = observations
        .order
        .lock()
        .map_err(|_| anyhow!("a client thread panicked"))?
        .clone();
    let queue_order: Vec<(u64, usize)> = waiters
        .iter()
        .map(|entry| {
            let number = entry["Value"].as_str().and_then(|value| value.parse().ok());
            Ok((
                entry["Index"]
                    .as_u64()
                    .context("the index is missing or not a number")?,
                number.context("the waiter's value is not a client number")?,
            ))
        })
        .collect::<Result<_>>()?;
    let first_mismatch = grant_order
        .iter()
        .zip(&queue_order)
        .position(|(grant_order, queue_order)| grant_order != queue_order);
    ensure!(
        grant_order == queue_order,
        "{} of {CLIENTS} clients held the lock; grant order differs from queue order at \
         {first_mismatch:?}",
        grant_order.len()
    );
    ensure!(grant_order.is_sorted(), "the lock was not granted in index order");
    Ok(())
}

/// An acquire request that timed out while there was no leader must not be applied later. Its shorter TTL
/// would replace the TTL that the lock holder relies on.
#[test]
fn request_abandoned_without_leader_does_not_shorten_lease() -> Result<()> {
    with_fair_lock_cluster(|cluster| {
        let server = cluster.server(0);
        granted_index(&lock_request(server, "POST", "l?ttl=600&value=holder")?)?;
        for number in [1, 2] {
            cluster.server(number).pause()?;
        }
        wait_until("the server to report no leader", TIMEOUT, || {
            Ok((server.get("/v1/status/leader")?.json()? == "").then_some(()))
        })?;
        let rejected = lock_request(server, "POST", "l?ttl=300&value=holder&timeout=1")?;
        ensure!(rejected.status == 500, "{}", rejected.text());

        for number in [1, 2] {
            cluster.server(number).signal(Signal::CONT)?;
        }

        for _ in 0..10 {
            wait_until("a write to succeed", TIMEOUT, || {
                Ok(server.put("/v1/kv/k", "")?.is_true().then_some(()))
            })?;
        }
        let entries = server.get("/v1/fair-locks")?.json()?;
        ensure!(entries[0]["TTL"] == 600, "{entries}");
        Ok(())
    })
}

/// An acquire request that failed during a quorum loss but is committed afterwards must be removed from the
/// lock queue. With `ttl=0` (no expiry) and no client, it would otherwise hold the lock forever.
#[test]
fn failed_request_committed_after_long_outage_is_removed_from_queue() -> Result<()> {
    with_fair_lock_cluster(|cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let others = cluster.others(leader);
        for &number in &others {
            cluster.server(number).pause()?;
        }
        ensure!(lock_request(cluster.server(leader), "POST", "l?ttl=0")?.status == 500);

        cluster.server(others[0]).signal(Signal::CONT)?;

        await_lock_queue(cluster.server(leader), &[])
    })
}
