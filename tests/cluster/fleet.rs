//! Thousands of client agents: no limit makes a live agent look dead, and the agents spread over the servers.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use lictor_peer::{AdmitError, BulkStream, ClusterId, Config, Handler, Limits, Peers, RemotePeer, Security};
use lictor_proto::RaftId;
use lictor_proto::v1::{AgentHeartbeat, AgentHeartbeatReply, ClientAgent, NodeRow, ServerRow};
use lictor_tests::{Cluster, Server, exchange, has_open_files, join_address, skip, wait_until};
use prost::Message as _;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::test_peer::{self, AGENT_HEARTBEAT, AGENT_TUNNEL, BoxFuture, FixedReply, TestPeer};
use crate::{TIMEOUT, with_cluster};

/// Longer than the time after which the leader declares a silent agent failed.
const BEYOND_FAILURE_TIMEOUT: &str = "15s";

/// Returns the transport of the agent with this number, and its heartbeat.
fn fake_agent(number: usize) -> (Peers, Bytes) {
    let identity = lictor_peer::Identity {
        node_id: uuid::Uuid::new_v4(),
        raft_id: RaftId(number as u64 + 1),
        name: format!("fake-{number}"),
        address: "127.0.0.1:1".to_owned(),
        datacenter: "dc1".to_owned(),
        version: "test".to_owned(),
    };
    let heartbeat = AgentHeartbeat {
        node: Some(NodeRow {
            node: identity.name.clone(),
            id: identity.node_id.to_string(),
            client: Some(ClientAgent::default()),
            ..NodeRow::default()
        }),
        ..AgentHeartbeat::default()
    };
    let config = Config {
        identity,
        cluster: None,
        security: Security::plaintext(),
        limits: Limits::default(),
    };
    let peers = Peers::new(config, Arc::<FixedReply>::default());
    (peers, heartbeat.encode_to_vec().into())
}

/// Runs `start` for `count` agents, a few at a time, and returns the results.
fn start_agents<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
    runtime: &Runtime,
    count: usize,
    start: impl Fn(usize) -> F,
) -> Result<Vec<T>> {
    runtime.block_on(async {
        let (mut started, mut starting) = (Vec::new(), JoinSet::new());
        while started.len() < count {
            while starting.len() < 8 && started.len() + starting.len() < count {
                starting.spawn(start(started.len() + starting.len()));
            }
            let result = starting.join_next().await.context("no agent is starting")??;
            started.push(result.with_context(|| format!("failed after {} agents", started.len()))?);
        }
        Ok(started)
    })
}

/// Fails if `session` ends within the time in which the leader would declare its agent failed.
fn ensure_session_survives(server: &Server, session: &str) -> Result<()> {
    let target = format!("/v1/session/info/{session}");
    let index = server.get(&target)?.index()?;
    let waited = server.get(&format!("{target}?index={index}&wait={BEYOND_FAILURE_TIMEOUT}"))?;
    ensure!(waited.text().contains(session), "the session has ended");
    Ok(())
}

const HEARTBEAT_CONNECTIONS: &str = "lictor_queue_depth{queue=\"heartbeat_connections\"}";
pub(crate) const TUNNEL_CONNECTIONS: &str = "lictor_queue_depth{queue=\"tunnel_connections\"}";

#[test]
fn one_server_accepts_1100_agents_with_three_tunnels_each() -> Result<()> {
    if !has_open_files(8192) {
        return skip("the test needs a limit of at least 8,192 open files");
    }
    with_cluster(1, |cluster| {
        let (runtime, address) = (Runtime::new()?, join_address(cluster.server(0).node_config()));

        let agents = start_agents(&runtime, 1100, |number| {
            let ((peers, heartbeat), address) = (fake_agent(number), address.clone());
            async move {
                let deadline = Instant::now() + TIMEOUT;
                let probe = peers.call_address(&address, AGENT_HEARTBEAT, heartbeat.clone(), deadline);
                let (remote, _) = probe.await?;
                let server = remote.identity.raft_id;
                peers.set_cluster(remote.cluster.context("the server has no cluster")?);
                peers.set_rpc_only_address(server, &address);
                peers.call(server, AGENT_HEARTBEAT, heartbeat, deadline).await?;
                let mut tunnels = Vec::new();
                for _ in 0..3 {
                    let mut tunnel = peers
                        .open_bulk_stream(server, AGENT_TUNNEL, &[])
                        .await?
                        .into_raw();
                    tunnel.wait_for_data().await?;
                    tokio::io::AsyncWriteExt::write_all(
                        &mut tunnel,
                        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0",
                    )
                    .await?;
                    tunnels.push(tunnel);
                }
                Ok((peers, tunnels))
            }
        })?;

        ensure!(
            cluster
                .start_client_agent("web-1")?
                .put("/v1/kv/a", "1")?
                .is_true()
        );
        drop(agents);
        Ok(())
    })
}

#[test]
fn new_agent_stays_alive_after_many_names_have_come_and_gone() -> Result<()> {
    with_cluster(1, |cluster| {
        let (runtime, address) = (Runtime::new()?, join_address(cluster.server(0).node_config()));
        start_agents(&runtime, 16 * 1024 + 100, |number| {
            let ((peers, heartbeat), address) = (fake_agent(number), address.clone());
            async move {
                let probe =
                    peers.call_address(&address, AGENT_HEARTBEAT, heartbeat, Instant::now() + TIMEOUT);
                ensure!(!AgentHeartbeatReply::decode(probe.await?.1)?.cluster_id.is_empty());
                Ok(())
            }
        })?;

        let agent = cluster.start_client_agent("web-1")?;
        let session = agent.create_session("{}")?;

        ensure_session_survives(cluster.server(0), &session)?;
        let unregistered = "lictor_queue_depth{queue=\"unregistered_agents\"}";
        cluster.server(0).await_gauge(unregistered, |count| count == 0)
    })
}

/// Opens HTTP connections to `server` until it refuses one.
fn fill_with_clients(server: &Server) -> Result<Vec<TcpStream>> {
    let mut held = Vec::new();
    while held.len() < 2000 {
        let mut stream = server.client().connect()?;
        let response = exchange(
            &mut stream,
            b"GET /v1/status/leader HTTP/1.1\r\nHost: localhost\r\n\r\n",
        );
        if !response.is_ok_and(|response| response.status == 200) {
            return Ok(held);
        }
        held.push(stream);
    }
    anyhow::bail!("the server accepted more connections than it may open files")
}

#[test]
fn servers_full_of_api_clients_accept_the_agents_and_the_return_of_a_failed_server() -> Result<()> {
    if lictor_tests::is_consul()? || !has_open_files(4096) {
        return skip("the test needs Lictor, and a limit of at least 4,096 open files");
    }
    let cluster = Cluster::new(3, 3)?.with_hcl("limits { http_max_conns_per_client = 900 }");
    cluster.run_test(|cluster| {
        for number in 0..3 {
            cluster.launch_with(number, |options| options.open_files_max = Some(1024))?;
        }
        cluster.await_ready()?;
        let agent = cluster.start_client_agent("web-1")?;
        let session = agent.create_session(r#"{"TTL":"10s"}"#)?;
        let upstream = upstream_of_only_agent(cluster)?;
        let survivors = cluster.others(upstream);
        let mut clients = cluster.server(survivors[0]).client();
        let index = clients.get(&format!("/v1/session/info/{session}"))?.index()?;
        let held: Vec<_> = survivors
            .iter()
            .map(|at| fill_with_clients(cluster.server(*at)))
            .collect::<Result<_>>()?;

        cluster.server_mut(upstream).kill()?;

        // A blocking query takes the one tunnel for which the server has reserved room. Renewals must share it.
        let watch = agent.spawn_get(format!("/v1/session/info/{session}?index={index}&wait=25s"));
        while !watch.is_finished() {
            wait_until("a renewal", TIMEOUT, || {
                let renewed = agent.put(&format!("/v1/session/renew/{session}"), "")?;
                Ok((renewed.status == 200).then_some(()))
            })?;
            let info = clients.get(&format!("/v1/session/info/{session}?index={index}&wait=2s"))?;
            ensure!(info.text().contains(&session), "the session has ended");
        }
        cluster.server_mut(upstream).relaunch()?;
        cluster.server_mut(upstream).await_ready()?;
        wait_until("the log line about the limit", TIMEOUT, || {
            Ok(cluster
                .server(survivors[0])
                .log()
                .contains("limit=api_connections")
                .then_some(()))
        })?;
        drop(held);
        Ok(())
    })
}

pub(crate) fn upstream_of_only_agent(cluster: &Cluster) -> Result<usize> {
    wait_until("one heartbeat connection", TIMEOUT, || {
        let counts = cluster
            .all()
            .into_iter()
            .map(|at| cluster.server(at).metric(HEARTBEAT_CONNECTIONS));
        let counts: Vec<_> = counts.collect::<Result<_>>()?;
        Ok(counts
            .iter()
            .position(|count| *count == 1)
            .filter(|_| counts.iter().sum::<usize>() == 1))
    })
}

/// Both take more than a minute, so they share their servers.
#[test]
fn idle_tunnels_close_and_agents_return_to_a_restarted_server() -> Result<()> {
    /// The chance that none of them ranks the restarted server above its own is below one in a million.
    const AGENTS: usize = 35;
    with_cluster(3, |cluster| {
        cluster.server_mut(0).kill()?;
        let agents = (0..AGENTS).map(|number| cluster.launch_client_agent(&format!("web-{number}"), ""));
        let mut agents: Vec<_> = agents.collect::<Result<_>>()?;
        cluster.server_mut(0).relaunch()?;
        for agent in &mut agents {
            agent.await_ready()?;
            agent.create_session("{}")?;
        }
        let total = |series| -> Result<usize> {
            cluster
                .all()
                .into_iter()
                .map(|at| cluster.server(at).metric(series))
                .sum()
        };
        ensure!(total(TUNNEL_CONNECTIONS)? > 0);
        let sessions = cluster.server(1).get("/v1/session/list")?;
        let before = cluster.server(0).metric(HEARTBEAT_CONNECTIONS)?;

        wait_until(
            "the tunnels to close and an agent to return",
            Duration::from_secs(300),
            || {
                let has_returned = cluster.server(0).metric(HEARTBEAT_CONNECTIONS)? > before;
                Ok((has_returned && total(TUNNEL_CONNECTIONS)? == 0).then_some(()))
            },
        )?;

        ensure!(cluster.server(1).get("/v1/session/list")?.body == sessions.body);
        for agent in &agents {
            ensure!(agent.get("/v1/kv/none")?.status == 404);
        }
        Ok(())
    })
}

#[test]
fn agent_of_a_full_server_renews_and_watches_over_a_connection_with_the_previous_key() -> Result<()> {
    const KEYS: [&str; 2] = [
        "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAE=",
        "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAI=",
    ];
    if lictor_tests::is_consul()? || !has_open_files(4096) {
        return skip("the test needs Lictor, and a limit of at least 4,096 open files");
    }
    let hcl = format!(
        "encrypt = \"{}\" limits {{ http_max_conns_per_client = 900 }}",
        KEYS[0]
    );
    Cluster::new(1, 1)?.with_hcl(&hcl).run_test(|cluster| {
        cluster.launch_with(0, |options| options.open_files_max = Some(1024))?;
        cluster.await_ready()?;
        let (server, agent) = (cluster.server(0), cluster.start_client_agent("web-1")?);
        let session = agent.create_session(r#"{"TTL":"60s"}"#)?;
        let _watch = agent.send_get("/v1/kv/none?index=1000000")?;
        server.await_waiting_requests(1)?;
        let mut operator = server.client();
        let key = format!(r#"{{"Key":"{}"}}"#, KEYS[1]);
        ensure!(
            operator
                .request("POST", "/v1/operator/keyring", &[], key.as_bytes())?
                .status
                == 200
        );
        let mut held = fill_with_clients(server)?;

        ensure!(operator.put("/v1/operator/keyring", &key)?.status == 200);

        wait_until("the agent to use the new key", TIMEOUT, || {
            Ok((agent.log().matches("updated keyring").count() > 0).then_some(()))
        })?;
        for _ in 0..20 {
            // Each connection that the agent closes makes room for another client.
            held.extend(fill_with_clients(server)?);
            ensure!(agent.put(&format!("/v1/session/renew/{session}"), "")?.status == 200);
            ensure!(agent.get("/v1/catalog/nodes?index=1000000&wait=100ms")?.status == 200);
        }
        Ok(())
    })
}

/// Runs a test on one server whose open file limit is so low that [`fill_with_clients`] reaches it.
fn with_small_server(test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? || !has_open_files(4096) {
        return skip("the test needs Lictor, and a limit of at least 4,096 open files");
    }
    let cluster = Cluster::new(1, 1)?.with_hcl("limits { http_max_conns_per_client = 900 }");
    cluster.run_test(|cluster| {
        cluster.launch_with(0, |options| options.open_files_max = Some(512))?;
        cluster.await_ready()?;
        test(cluster)
    })
}

#[test]
fn agent_of_a_full_server_renews_while_uploads_occupy_its_only_connection() -> Result<()> {
    /// The number of large requests that fill a connection.
    const UPLOADS: usize = 256;
    with_small_server(|cluster| {
        let (server, agent) = (cluster.server(0), cluster.launch_client_agent("web-1", "")?);
        // The agent forwards only lists, so it opens no connection for small requests.
        let session = wait_until("the agent to register", TIMEOUT, || {
            ensure!(agent.get("/v1/catalog/nodes")?.status == 200);
            server.create_session(r#"{"Node":"web-1","TTL":"60s"}"#).map(Some)
        })?;
        let _held = fill_with_clients(server)?;
        let start_upload = |_| {
            let mut stream = agent.client().connect()?;
            stream.write_all(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: 100000\r\n\r\nx")?;
            Ok(stream)
        };
        let _uploads: Vec<_> = (0..UPLOADS).map(start_upload).collect::<Result<_>>()?;
        agent.await_gauge("lictor_queue_depth{queue=\"forwarded\"}", |count| {
            count >= UPLOADS
        })?;

        let renewal = agent.put(&format!("/v1/session/renew/{session}"), "")?;

        ensure!(renewal.status == 200, "{}", renewal.text());
        Ok(())
    })
}

#[test]
fn agent_with_more_watchers_than_a_full_server_admits_does_not_flood_it_with_connections() -> Result<()> {
    const REFUSED: &str = "lictor_queue_refused_total{queue=\"api_connections\"}";
    with_small_server(|cluster| {
        let (server, agent) = (cluster.server(0), cluster.start_client_agent("web-1")?);
        agent.create_session("{}")?;
        let mut operator = server.client();
        ensure!(operator.get("/v1/status/leader")?.status == 200);
        let _held = fill_with_clients(server)?;

        // Blocking queries may take half of the streams of the open connections, which is at most 640.
        let watches = (0..850).map(|_| agent.send_get("/v1/kv/none?index=1000000"));
        let _watches: Vec<_> = watches.collect::<Result<_>>()?;
        agent.await_gauge("lictor_queue_depth{queue=\"forwarded\"}", |count| count >= 512)?;
        let started = Instant::now();
        let failed = agent.get("/v1/kv/none?index=1000000")?;

        ensure!(
            failed.status == 500
                && failed.text().contains(&join_address(server.node_config()))
                && failed
                    .text()
                    .ends_with("connection limit, raise its open file limit"),
            "{}",
            failed.text()
        );
        let refused: u64 = operator
            .get("/v1/agent/metrics?format=prometheus")?
            .metric(REFUSED)?;
        ensure!(
            refused < 20 * started.elapsed().as_secs(),
            "{refused} connections were refused"
        );
        Ok(())
    })
}

/// A server of a large cluster that is slow from its third heartbeat on, and takes a second to refuse a tunnel.
struct SlowServer {
    reply: Bytes,
    heartbeats: AtomicUsize,
    /// Receives the source of each heartbeat.
    sources: mpsc::Sender<SocketAddr>,
    /// Has one more reference for each tunnel that waits to be refused.
    tunnels: Arc<()>,
    tunnels_peak: AtomicUsize,
}

impl SlowServer {
    /// Serves at the address of the first server of `cluster`. Also returns the sources of the heartbeats.
    fn start(cluster: &mut Cluster) -> Result<(TestPeer, Arc<Self>, mpsc::Receiver<SocketAddr>)> {
        let (identity, cluster_id) = (test_peer::identity("server-0")?, uuid::Uuid::new_v4());
        let reply = AgentHeartbeatReply {
            cluster_id: cluster_id.to_string(),
            servers: vec![ServerRow {
                raft_id: identity.raft_id.0,
                address: "127.0.0.1".to_owned(),
                port: cluster.node_config_mut(0).serf_lan_port.into(),
                ..ServerRow::default()
            }],
            leader_notified: true,
            agents: 10_000,
            ..AgentHeartbeatReply::default()
        };
        let (sender, sources) = mpsc::channel();
        let handler = Arc::new(Self {
            reply: reply.encode_to_vec().into(),
            heartbeats: AtomicUsize::new(0),
            sources: sender,
            tunnels: Arc::default(),
            tunnels_peak: AtomicUsize::new(0),
        });
        let server = TestPeer::new(identity, Security::plaintext(), Arc::<Self>::clone(&handler))?;
        server.serve(ClusterId(cluster_id), &join_address(cluster.node_config_mut(0)))?;
        Ok((server, handler, sources))
    }
}

impl Handler for SlowServer {
    fn admit(&self, _: &RemotePeer) -> Result<(), AdmitError> {
        Ok(())
    }

    fn on_raft_message(&self, _: RaftId, _: Bytes) {}

    fn on_rpc(&self, remote: &Arc<RemotePeer>, kind: u16, _: Bytes) -> BoxFuture<Bytes> {
        if kind != AGENT_HEARTBEAT {
            return Box::pin(std::future::pending());
        }
        // The receiver is gone once the test has ended.
        let _ = self.sources.send(remote.socket);
        let (is_slow, reply) = (
            self.heartbeats.fetch_add(1, Ordering::Relaxed) >= 2,
            self.reply.clone(),
        );
        Box::pin(async move {
            if is_slow {
                tokio::time::sleep(Duration::from_millis(3500)).await;
            }
            reply
        })
    }

    fn on_bulk_stream(&self, _: &Arc<RemotePeer>, _: u16, _: Bytes, stream: BulkStream) -> BoxFuture<()> {
        let waiting = Arc::clone(&self.tunnels);
        self.tunnels_peak
            .fetch_max(Arc::strong_count(&waiting) - 1, Ordering::Relaxed);
        Box::pin(async move {
            tokio::time::sleep(Duration::from_secs(1)).await;
            drop((waiting, stream));
        })
    }

    fn on_connected(&self, _: RaftId) {}

    fn on_unreachable(&self, _: RaftId) {}
}

/// The reconnections of all agents would keep the servers overloaded until the sessions are lost.
#[test]
fn agent_of_a_large_cluster_keeps_its_connection_to_a_slow_server() -> Result<()> {
    let mut cluster = Cluster::new(1, 1)?;
    let (_server, _, sources) = SlowServer::start(&mut cluster)?;

    let _agent = cluster.launch_client_agent("web-1", "")?;
    let sources = (0..5).map(|_| sources.recv_timeout(TIMEOUT));
    let sources = sources.collect::<Result<Vec<_>, _>>()?;

    // The first heartbeat belongs to the search for a server.
    ensure!(
        sources[2..].iter().all(|source| *source == sources[1]),
        "the agent has reconnected: {sources:?}"
    );
    Ok(())
}

#[test]
fn requests_that_time_out_start_no_further_connection_attempts() -> Result<()> {
    let mut cluster = Cluster::new(1, 1)?;
    let (_server, handler, sources) = SlowServer::start(&mut cluster)?;
    let agent = cluster.launch_client_agent("web-1", "")?;
    sources.recv_timeout(TIMEOUT)?;
    wait_until("the agent's HTTP API", TIMEOUT, || {
        agent.get("/v1/agent/version").map(Some)
    })?;

    let watches = (0..150).map(|_| {
        // The deadlines span more than one attempt, so many of them pass during an attempt.
        std::thread::sleep(Duration::from_millis(10));
        agent.spawn_get("/v1/kv/none?index=1000000".to_owned())
    });
    for watch in watches.collect::<Vec<_>>() {
        let response = watch.join().ok().context("the client has panicked")??;
        ensure!(response.status == 500, "{}", response.text());
    }

    let peak = handler.tunnels_peak.load(Ordering::Relaxed);
    ensure!(
        (1..=3).contains(&peak),
        "{peak} attempts at once, for three classes of requests"
    );
    Ok(())
}
