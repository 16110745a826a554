//! Lock queues (`?queue`) in a cluster: queue order and mutual exclusion survive a leader crash.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use lictor_tests::{Client, Cluster, Server, skip, wait_until};
use serde_json::Value;

use crate::{FAST_PROMOTION_HCL, TIMEOUT};

const CLIENTS: usize = 120;

fn with_lock_queue_cluster(test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no lock queues");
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

/// Returns the IDs of the waiting sessions, in queue order.
fn lock_queue(server: &Server) -> Result<Vec<String>> {
    let locks = server.get("/v1/locks")?.json()?;
    let is_test_key = |lock: &&Value| lock["Key"] == "l";
    let lock = locks
        .as_array()
        .context("the response is not a JSON array")?
        .iter()
        .find(is_test_key);
    let waiting = lock.and_then(|lock| lock["Waiting"].as_array()).cloned();
    let names = waiting.unwrap_or_default();
    Ok(names
        .iter()
        .map(|id| id.as_str().unwrap_or_default().to_owned())
        .collect())
}

fn new_session(server: &Server) -> Result<String> {
    server.create_session(r#"{"LockDelay":"0s"}"#)
}

#[derive(Default)]
struct Observations {
    holders: AtomicUsize,
    overlaps: AtomicUsize,
    done: AtomicUsize,
    /// Session IDs in the order in which they acquired the lock.
    order: Mutex<Vec<String>>,
}

impl Observations {
    /// Acquires the lock, records this session as its holder and releases the lock. Retries on the next
    /// server after a failure.
    fn acquire_and_release(
        &self,
        number: usize,
        session: &str,
        servers: &[SocketAddr],
        deadline: Instant,
    ) -> Result<()> {
        let mut at = number;
        let mut send = |query: String| loop {
            let target = format!("/v1/kv/l?{query}");
            match client(servers[at % servers.len()]).put(&target, session) {
                Ok(response) if response.status == 200 => return Ok(response),
                // The request failed because the server is down or there is no leader yet. Retry until the
                // deadline.
                failed if Instant::now() >= deadline => return failed,
                _ => {
                    at += 1;
                    thread::sleep(Duration::from_millis(20));
                }
            }
        };
        let granted = send(format!("acquire={session}&queue&wait=300s"))?;
        ensure!(granted.is_true(), "{}", granted.text());
        if self.holders.fetch_add(1, Ordering::SeqCst) > 0 {
            self.overlaps.fetch_add(1, Ordering::SeqCst);
        }
        let mut order = self
            .order
            .lock()
            .map_err(|_| anyhow!("a client thread panicked"))?;
        order.push(session.to_owned());
        drop(order);
        self.holders.fetch_sub(1, Ordering::SeqCst);
        // The result is `false` if an earlier attempt released the lock but its response was lost.
        send(format!("release={session}"))?;
        self.done.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
}

#[test]
fn lock_queue_keeps_its_order_across_leader_crash() -> Result<()> {
    with_lock_queue_cluster(|cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let servers = cluster.http_addrs(&[0, 1, 2]);
        let followers = cluster.others(leader);
        let server = cluster.server(followers[0]);
        let first = new_session(server)?;
        ensure!(
            server
                .put(&format!("/v1/kv/l?acquire={first}"), "first")?
                .is_true()
        );
        let sessions: Vec<_> = (0..CLIENTS).map(|_| new_session(server)).collect::<Result<_>>()?;
        let observations = Observations::default();
        let deadline = Instant::now() + 8 * TIMEOUT;

        let order = thread::scope(|scope| -> Result<Vec<String>> {
            let clients: Vec<_> = sessions
                .iter()
                .enumerate()
                .map(|(number, session)| {
                    let (observations, servers) = (&observations, &servers);
                    scope.spawn(move || observations.acquire_and_release(number, session, servers, deadline))
                })
                .collect();
            let order = wait_until("all clients to join the lock queue", 4 * TIMEOUT, || {
                let waiters = lock_queue(server)?;
                Ok((waiters.len() == CLIENTS).then_some(waiters))
            })?;
            ensure!(server.put(&format!("/v1/kv/l?release={first}"), "")?.is_true());
            wait_until(
                "a third of the clients to acquire and release the lock",
                4 * TIMEOUT,
                || Ok((observations.done.load(Ordering::SeqCst) > CLIENTS / 3).then_some(())),
            )?;
            cluster.server(leader).signal(rustix::process::Signal::KILL)?;
            for client in clients {
                client.join().map_err(|_| anyhow!("a client thread panicked"))??;
            }
            Ok(order)
        })?;

        let grant_order = observations
            .order
            .lock()
            .map_err(|_| anyhow!("a client thread panicked"))?
            .clone();
        ensure!(
            observations.overlaps.load(Ordering::SeqCst) == 0,
            "two sessions held the lock simultaneously"
        );
        let position_of: BTreeMap<_, _> = order.iter().zip(0..).collect();
        let positions: Vec<i32> = grant_order
            .iter()
            .map(|id| position_of.get(id).copied().unwrap_or(-1))
            .collect();
        ensure!(
            grant_order.len() == CLIENTS,
            "only {} sessions acquired the lock",
            grant_order.len()
        );
        ensure!(
            grant_order == order,
            "the lock was not granted in queue order: {positions:?}"
        );
        Ok(())
    })
}

/// A waiter on a follower is removed when its client disconnects or its wait times out. The other waiters
/// keep their positions.
#[test]
fn waiter_on_follower_is_removed_on_disconnect_or_timeout() -> Result<()> {
    with_lock_queue_cluster(|cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let follower = cluster.server(cluster.others(leader)[0]);
        let ids: Vec<_> = (0..4).map(|_| new_session(follower)).collect::<Result<_>>()?;
        ensure!(
            follower
                .put(&format!("/v1/kv/l?acquire={}", ids[0]), "v")?
                .is_true()
        );
        let mut disconnecting = follower.client().connect()?;
        let head = format!(
            "PUT /v1/kv/l?acquire={}&queue HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n",
            ids[1]
        );
        std::io::Write::write_all(&mut disconnecting, head.as_bytes())?;
        await_lock_queue(follower, &ids[1..2])?;
        let mut other = client(cluster.server(leader).http_addr());
        let target = format!("/v1/kv/l?acquire={}&queue&wait=300s", ids[2]);
        let pending = thread::spawn(move || other.put(&target, "third"));
        await_lock_queue(follower, &ids[1..3])?;

        let rejected = follower.put(&format!("/v1/kv/l?acquire={}&queue&wait=1s", ids[3]), "v")?;
        ensure!(rejected.is_false(), "{} {}", rejected.status, rejected.text());
        await_lock_queue(follower, &ids[1..3])?;
        drop(disconnecting);
        await_lock_queue(follower, &ids[2..3])?;
        ensure!(
            follower
                .put(&format!("/v1/kv/l?release={}", ids[0]), "")?
                .is_true()
        );

        let response = pending
            .join()
            .map_err(|_| anyhow!("the client thread panicked"))??;
        ensure!(response.is_true(), "{} {}", response.status, response.text());
        Ok(())
    })
}

fn await_lock_queue(server: &Server, expected: &[String]) -> Result<()> {
    wait_until(&format!("the lock queue to be {expected:?}"), TIMEOUT, || {
        let found = lock_queue(server)?;
        ensure!(found == expected, "{found:?}");
        Ok(Some(()))
    })
}
