//! Cluster tests with three servers in one process, connected over real sockets.

#![allow(
    clippy::unwrap_used,
    reason = "a panic on unwrap is the intended way to fail a test"
)]

mod large_values;
mod pipeline_stalls;
mod repeated_writes;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use lictor_node::{
    AutopilotConfig, CheckpointError, CheckpointStore, Consistency, ConsistencyReport, Identity,
    InitialState, Node, NodeOptions, ProposeError, RebuildReason, WriteSet,
};
use lictor_peer::{ClusterId, Limits, Peers, Security};
use lictor_proto::v1::txn_op::Op;
use lictor_proto::v1::{KvSet, KvTxnOp, KvVerb, ServerRow, SessionCreate, SessionRow, Txn, TxnOp};
use lictor_proto::{Command, ConsulIndex, LogIndex, RaftId, Term};
use lictor_raft::{Config, MemLog, SimDisk};
use lictor_state::{ApplyError, Effects, MemValueStore, Outcome, RefusalReason, State, ValueStore};
use tokio::net::TcpListener;
use uuid::Uuid;

const CLUSTER: Uuid = Uuid::from_u128(7);
/// Timeout for each test step, far above the expected duration.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A checkpoint store that never reports anything as durable. The log is thus never compacted, and a server
/// can restart from an empty state.
struct NullCheckpoint;

impl CheckpointStore for NullCheckpoint {
    fn write(&mut self, _: &WriteSet) -> Result<(), CheckpointError> {
        Ok(())
    }

    fn install(&mut self, _: &State, _: Option<&[u8]>) -> Result<LogIndex, CheckpointError> {
        self.flush()
    }

    fn flush(&mut self) -> Result<LogIndex, CheckpointError> {
        Ok(LogIndex(0))
    }
}

struct Server {
    node: Node,
    peers: Peers,
    staging_dir: PathBuf,
}

impl Server {
    async fn stop(self) {
        let node = self.node;
        tokio::task::spawn_blocking(move || node.stop()).await.unwrap();
        self.peers.stop().await;
    }
}

/// The identity and storage of a test server, which persist across restarts.
struct ServerSpec {
    id: RaftId,
    identity: Identity,
    staging_dir: PathBuf,
    disk: SimDisk,
}

impl ServerSpec {
    fn row(&self) -> ServerRow {
        self.identity.to_member(self.id)
    }

    async fn start(&self, initial_members: &[ServerRow], incarnation: u64) -> Server {
        let listener = TcpListener::bind(("127.0.0.1", self.identity.server_port)).await;
        self.start_on(listener.unwrap(), initial_members, incarnation, |_| {})
    }

    fn start_on(
        &self,
        listener: TcpListener,
        initial_members: &[ServerRow],
        incarnation: u64,
        corrupt: impl FnOnce(&mut State),
    ) -> Server {
        self.start_with(listener, initial_members, incarnation, corrupt, NullCheckpoint)
    }

    fn start_with(
        &self,
        listener: TcpListener,
        initial_members: &[ServerRow],
        incarnation: u64,
        corrupt: impl FnOnce(&mut State),
        checkpoint: impl CheckpointStore,
    ) -> Server {
        let mut initial =
            InitialState::bootstrap(Config::new(self.id, incarnation), initial_members.iter().cloned());
        corrupt(&mut initial.state);
        self.start_from(listener, initial, checkpoint)
    }

    fn start_from(
        &self,
        listener: TcpListener,
        initial: InitialState,
        checkpoint: impl CheckpointStore,
    ) -> Server {
        let node = Node::new(NodeOptions {
            identity: self.identity.clone(),
            raft_id: self.id,
            limit_watches: 100,
            staging_dir: self.staging_dir.clone(),
        })
        .unwrap();
        let row = self.row();
        let config = lictor_peer::Config {
            identity: lictor_peer::Identity {
                node_id: Uuid::parse_str(&row.node_id).unwrap(),
                raft_id: self.id,
                name: row.name,
                address: format!("127.0.0.1:{}", row.port),
                datacenter: "dc1".to_owned(),
                version: row.version,
            },
            cluster: Some(ClusterId(CLUSTER)),
            security: Security::plaintext(),
            limits: Limits::default(),
        };
        let peers = node.connect(|handler| Peers::new(config, handler));
        peers.serve(listener);
        let log = MemLog::open(&self.disk).unwrap();
        node.start(initial, log, checkpoint).unwrap();
        Server {
            node,
            peers,
            staging_dir: self.staging_dir.clone(),
        }
    }
}

/// Creates a server spec, and a listener on a port chosen by the operating system.
async fn new_spec(dir: &Path, id: u64) -> (ServerSpec, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let spec = ServerSpec {
        id: RaftId(id),
        identity: Identity {
            node: format!("n{id}"),
            node_id: Uuid::from_u128(id.into()).to_string(),
            datacenter: "dc1".to_owned(),
            address: "127.0.0.1".to_owned(),
            server_port: listener.local_addr().unwrap().port(),
            http_address: String::new(),
        },
        staging_dir: dir.join(id.to_string()),
        disk: SimDisk::default(),
    };
    (spec, listener)
}

/// Starts three servers and waits until each can serve reads.
async fn cluster(dir: &Path) -> (Vec<ServerSpec>, Vec<ServerRow>, Vec<Server>) {
    corrupted_cluster(dir, |_, _| {}).await
}

/// Starts three servers, after `corrupt` has modified the initial state of each.
async fn corrupted_cluster(
    dir: &Path,
    corrupt: impl Fn(RaftId, &mut State),
) -> (Vec<ServerSpec>, Vec<ServerRow>, Vec<Server>) {
    let (mut specs, mut listeners) = (Vec::new(), Vec::new());
    for id in 1..=3 {
        let (spec, listener) = new_spec(dir, id).await;
        specs.push(spec);
        listeners.push(listener);
    }
    let initial_members: Vec<_> = specs.iter().map(ServerSpec::row).collect();
    let started = specs.iter().zip(listeners);
    let servers: Vec<_> = started
        .map(|(spec, listener)| spec.start_on(listener, &initial_members, 1, |state| corrupt(spec.id, state)))
        .collect();
    for server in &servers {
        server.node.read(Consistency::Default).await.unwrap();
    }
    (specs, initial_members, servers)
}

async fn set(node: &Node, key: &str, value: &str) {
    try_set(node, key, value).await.unwrap();
}

async fn try_set(node: &Node, key: &str, value: &str) -> Result<(), ProposeError> {
    let set = KvSet {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..KvSet::default()
    };
    node.propose(Command::KvSet(set)).await.map(|_| ())
}

/// Returns the value of `key` from a linearizable read.
async fn get(node: &Node, key: &str) -> Option<String> {
    let read = tokio::time::timeout(TIMEOUT, node.read(Consistency::Default)).await;
    read.unwrap().unwrap();
    let view = node.view();
    let row = view.kv_get(key.as_bytes())?;
    Some(String::from_utf8_lossy(&row.value().read_cached().unwrap()).into_owned())
}

async fn restore(node: &Node, snapshot: &[u8]) {
    let mut upload = node.restorer().upload().unwrap();
    upload.write(snapshot).unwrap();
    node.restorer().restore(None, None, upload).await.unwrap();
}

fn save_snapshot(node: &Node) -> Vec<u8> {
    let mut snapshot = Vec::new();
    node.save().unwrap().write_to(&mut snapshot).unwrap();
    snapshot
}

fn staged_files(server: &Server) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(&server.staging_dir).into_iter().flatten();
    entries.map(|entry| entry.unwrap().path()).collect()
}

/// Returns the positions in `servers` of the leader and of the first follower.
fn roles(servers: &[Server]) -> (usize, usize) {
    let is_leader = |server: &Server| server.node.leader() == Some(server.node.raft_id());
    let leader = servers.iter().position(is_leader).unwrap();
    (leader, usize::from(leader == 0))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_removals_through_follower_are_serialized() {
    let dir = tempfile::tempdir().unwrap();
    let (_, _, servers) = cluster(dir.path()).await;
    for id in 4..9 {
        let row = new_spec(dir.path(), id).await.0.row();
        let added = async {
            // Try each server, because any of them may be the leader.
            for server in servers.iter().cycle() {
                if server.node.add_learner(row.clone()).await.is_ok() {
                    break;
                }
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, added).await.unwrap();
    }
    let node = &servers
        .iter()
        .find(|server| !server.node.status().is_leader)
        .unwrap()
        .node;

    let removals = (4..9).map(|id| node.members().remove_member(None, RaftId(id)));
    futures_util::future::try_join_all(removals).await.unwrap();

    node.read(Consistency::Default).await.unwrap();
    assert_eq!(node.membership().servers().count(), 3);
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_write_returns_explained_outcome() {
    let dir = tempfile::tempdir().unwrap();
    let (_, _, servers) = cluster(dir.path()).await;
    let (_, follower) = roles(&servers);
    let node = &servers[follower].node;
    let cas = |cas| {
        Command::KvSet(KvSet {
            key: "k".into(),
            value: "v".into(),
            cas: Some(cas),
            ..KvSet::default()
        })
    };

    let done = node.propose_explained(cas(0)).await.unwrap();
    let index = node.view().kv_get(b"k").unwrap().modify_index();
    let refused = node.propose_explained(cas(0)).await.unwrap();

    let Outcome::Explained(done) = done else {
        panic!("{done:?}")
    };
    assert_eq!((done.done, done.modify_index), (true, Some(ConsulIndex(index))));
    let Outcome::Explained(refused) = refused else {
        panic!("{refused:?}")
    };
    assert_eq!(
        refused.refused,
        Some(RefusalReason::IndexMismatch { modify_index: index })
    );
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_minimum_session_ttl_applies_to_all_servers() {
    let dir = tempfile::tempdir().unwrap();
    let (_, _, servers) = cluster(dir.path()).await;
    let (leader, follower) = roles(&servers);
    let create = || {
        let row = SessionRow {
            id: vec![7; 16].into(),
            node: "unknown".to_owned(),
            ttl: "1s".to_owned(),
            ttl_ms: 1000,
            ..SessionRow::default()
        };
        Command::SessionCreate(SessionCreate { session: Some(row) })
    };
    let set = |server: usize, seconds| {
        let min_ttl = Duration::from_secs(seconds);
        servers[server].node.set_session_ttl_min(min_ttl);
    };

    set(follower, 1);
    let refused = servers[follower].node.propose(create()).await.unwrap_err();
    set(leader, 1);
    set(follower, 10);
    let accepted = servers[follower].node.propose(create()).await.unwrap();

    assert_eq!(
        refused.to_string(),
        "Invalid Session TTL '1000000000', must be between [10s=24h0m0s]"
    );
    // The command passed TTL validation and reached the state machine, which rejected the unknown node.
    assert!(
        matches!(accepted, Outcome::Failed(ApplyError::MissingNode)),
        "{accepted:?}"
    );
    for server in [leader, follower] {
        let known = servers[server].node.view().session_ttl_min();
        assert_eq!(
            known,
            Duration::from_secs(1),
            "the leader's minimum TTL must be replicated"
        );
    }
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_through_follower_reaches_all_servers() {
    let dir = tempfile::tempdir().unwrap();
    let (_, _, servers) = cluster(dir.path()).await;
    let (_, follower) = roles(&servers);
    set(&servers[follower].node, "k", "then").await;
    let snapshot = save_snapshot(&servers[follower].node);
    set(&servers[follower].node, "k", "now").await;

    restore(&servers[follower].node, &snapshot).await;

    let stale = servers[follower]
        .node
        .view()
        .kv_get(b"k")
        .unwrap()
        .value()
        .read_cached()
        .unwrap()
        .to_vec();
    assert_eq!(
        stale, b"then",
        "a restore must be visible on the server that received it"
    );
    for server in &servers {
        assert_eq!(get(&server.node, "k").await.as_deref(), Some("then"));
        assert_eq!(
            staged_files(server).len(),
            1,
            "the snapshot file must be kept for lagging servers"
        );
    }
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_offline_during_restore_fetches_snapshot_file() {
    let dir = tempfile::tempdir().unwrap();
    let (specs, initial_members, mut servers) = cluster(dir.path()).await;
    set(&servers[0].node, "k", "then").await;
    let snapshot = save_snapshot(&servers[0].node);
    set(&servers[0].node, "k", "now").await;
    let (leader, follower) = roles(&servers);
    let offline = specs
        .iter()
        .position(|spec| spec.id == servers[follower].node.raft_id())
        .unwrap();
    let leader = servers[leader].node.clone();
    servers.remove(follower).stop().await;

    restore(&leader, &snapshot).await;
    set(&leader, "after", "1").await;
    let restarted = specs[offline].start(&initial_members, 2).await;

    assert_eq!(get(&restarted.node, "after").await.as_deref(), Some("1"));
    assert_eq!(get(&restarted.node, "k").await.as_deref(), Some("then"));
    assert_eq!(staged_files(&restarted).len(), 1);
    for server in servers.into_iter().chain([restarted]) {
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_requests_its_rebuild_if_no_peer_has_the_snapshot_file() {
    let dir = tempfile::tempdir().unwrap();
    let (specs, initial_members, mut servers) = cluster(dir.path()).await;
    set(&servers[0].node, "k", "then").await;
    let snapshot = save_snapshot(&servers[0].node);
    set(&servers[0].node, "k", "now").await;
    let (leader, follower) = roles(&servers);
    let leader = servers[leader].node.clone();
    let offline = servers.remove(follower);
    let spec = specs
        .iter()
        .find(|spec| spec.id == offline.node.raft_id())
        .unwrap();
    offline.stop().await;
    restore(&leader, &snapshot).await;
    set(&leader, "after", "1").await;
    for path in servers.iter().flat_map(staged_files) {
        std::fs::remove_file(path).unwrap();
    }

    servers.push(spec.start(&initial_members, 2).await);
    let restarted = &servers[2].node;
    let reason = tokio::time::timeout(TIMEOUT, restarted.needs_rebuild())
        .await
        .unwrap();
    assert!(matches!(reason, RebuildReason::MissingRestoreFile(_)), "{reason}");
    servers.pop().unwrap().stop().await;

    // With all other servers stopped, the restarted server must block at the restore entry.
    for server in servers {
        server.stop().await;
    }
    let waiting = spec.start(&initial_members, 3).await;
    wait_until("the restarted server to load its commit index", || {
        waiting.node.status().commit > LogIndex(1)
    })
    .await;
    let status = waiting.node.status();
    assert!(
        status.applied < status.commit,
        "expected apply to block at the restore entry: applied={} commit={}",
        status.applied,
        status.commit
    );
    waiting.stop().await;
}

/// Sends transactions through a follower whose results exceed the size limit of the leader's RPC response.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_transaction_with_oversized_results_is_rejected_or_reported_as_applied() {
    let dir = tempfile::tempdir().unwrap();
    let (_, _, servers) = cluster(dir.path()).await;
    let (leader, follower) = roles(&servers);
    let (leader, follower) = (&servers[leader].node, &servers[follower].node);
    let large = "v".repeat(512 << 10);
    for n in 0..80 {
        set(leader, &format!("large/{n}"), &large).await;
    }
    let op = |verb: KvVerb, key: &str, value: &str| TxnOp {
        op: Some(Op::Kv(KvTxnOp {
            verb: verb.into(),
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ..KvTxnOp::default()
        })),
    };
    let txn = |ops| {
        Command::Txn(Txn {
            ops,
            ..Txn::default()
        })
    };
    let all = |key| txn(vec![op(KvVerb::Set, key, "v"), op(KvVerb::GetTree, "large/", "")]);

    let Ok(Outcome::Txn(refused)) = follower.propose(all("through a follower")).await else {
        panic!("expected a transaction outcome from the follower");
    };
    assert_eq!((refused.errors.len(), refused.errors[0].op_index), (1, 1));
    assert_eq!(get(follower, "through a follower").await, None);

    let Ok(Outcome::Txn(done)) = leader.propose(all("at the leader")).await else {
        panic!("expected a transaction outcome from the leader");
    };
    assert_eq!((done.results.len(), done.errors.len()), (81, 0));

    // The size of values that the transaction writes itself is known only after it has been applied.
    let mut ops = vec![op(KvVerb::Set, "own", &large)];
    ops.extend((0..40).map(|_| op(KvVerb::Get, "own", "")));
    let done = follower.propose(txn(ops)).await;
    assert!(
        matches!(done, Err(ProposeError::ResultsTooLarge(20_000_000..))),
        "{done:?}"
    );
    assert_eq!(get(follower, "own").await, Some(large));
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_transaction_is_reported_as_applied_if_the_leader_cannot_read_its_results() {
    let dir = tempfile::tempdir().unwrap();
    let (_, _, servers) = cluster(dir.path()).await;
    let (leader, follower) = roles(&servers);
    let (leader, follower) = (&servers[leader].node, &servers[follower].node);
    let large = "v".repeat(10_000);
    set(leader, "large", &large).await;
    let disk = Arc::new(MemValueStore::new(1));
    for value in leader.view().large_values() {
        value
            .move_to(&(Arc::clone(&disk) as Arc<dyn ValueStore>))
            .unwrap();
    }
    let set_and_get = |key: &'static str| {
        let op = |(verb, key): (KvVerb, &'static str)| TxnOp {
            op: Some(Op::Kv(KvTxnOp {
                verb: verb.into(),
                key: key.into(),
                ..KvTxnOp::default()
            })),
        };
        follower.propose(Command::Txn(Txn {
            ops: [(KvVerb::Set, key), (KvVerb::Get, "large")].map(op).into(),
            ..Txn::default()
        }))
    };

    let readable = set_and_get("first").await;
    disk.set_unreadable(true);
    let unreadable = set_and_get("second").await.unwrap_err().to_string();

    assert!(matches!(readable, Ok(Outcome::Txn(txn)) if txn.results[1].value() == &large));
    assert!(
        unreadable.starts_with("transaction was applied") && unreadable.ends_with("injected fault"),
        "{unreadable}"
    );
    assert_eq!(get(follower, "second").await, Some(String::new()));
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_server_handles_operator_requests() {
    let dir = tempfile::tempdir().unwrap();
    let (_, _, servers) = cluster(dir.path()).await;
    let (leader, follower) = roles(&servers);
    let (old_leader, node) = (servers[leader].node.raft_id(), &servers[follower].node);

    let health = node.server_health().await.unwrap();
    assert_eq!((health.leader, health.servers.len()), (old_leader.0, 3));
    let wanted = AutopilotConfig {
        min_quorum: 3,
        ..AutopilotConfig::default()
    };
    assert!(
        !node
            .members()
            .set_autopilot(None, &wanted, Some(1))
            .await
            .unwrap()
    );
    assert!(
        node.members()
            .set_autopilot(None, &wanted, Some(0))
            .await
            .unwrap()
    );
    for server in &servers {
        server.node.read(Consistency::Consistent).await.unwrap();
        assert_eq!(*server.node.autopilot_config(), wanted);
    }
    let mut broadcasts = servers[leader].node.subscribe_broadcasts();
    let receive = async {
        // Retry, because a broadcast can be lost when a connection drops.
        loop {
            node.broadcasts().broadcast(&"hello".into());
            if let Ok(message) = tokio::time::timeout(TIMEOUT / 10, broadcasts.recv()).await {
                break message.unwrap();
            }
        }
    };
    assert_eq!(tokio::time::timeout(TIMEOUT, receive).await.unwrap(), "hello");

    node.members()
        .request_leadership_transfer(None, Some(node.raft_id()))
        .await
        .unwrap();

    let health = tokio::time::timeout(TIMEOUT, node.server_health()).await.unwrap();
    assert_eq!(health.unwrap().leader, node.raft_id().0);
    for server in servers {
        server.stop().await;
    }
}

/// Corrupts one server's state machine by adding a key that the other servers do not have.
fn add_ghost_key(state: &mut State) {
    let ghost = KvSet {
        key: "ghost".into(),
        value: "v".into(),
        ..KvSet::default()
    };
    state.apply(
        LogIndex(1),
        Term(1),
        &Command::KvSet(ghost),
        &mut Effects::default(),
    );
}

fn holds_ghost(server: &Server) -> bool {
    server.node.view().kv_get(b"ghost").is_some()
}

async fn wait_until(description: &str, mut done: impl FnMut() -> bool) {
    let wait = async {
        while !done() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting for {description}"));
}

/// Transfers leadership to `servers[at]` and waits until it is the leader.
async fn make_leader(servers: &[Server], at: usize) {
    let id = servers[at].node.raft_id();
    wait_until("the leadership transfer", || {
        if servers[at].node.status().is_leader {
            return true;
        }
        if let Some(leader) = servers.iter().find(|server| server.node.status().is_leader) {
            leader.node.members().transfer_leadership(Some(id));
        }
        false
    })
    .await;
}

async fn check_consistency(servers: &[Server]) -> ConsistencyReport {
    let compared = async {
        loop {
            let leader = servers.iter().find(|server| server.node.status().is_leader);
            if let Some(leader) = leader
                && let Ok(report) = leader.node.consistency_checker().check_consistency().await
            {
                break report;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, compared).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn identical_states_pass_consistency_check() {
    let dir = tempfile::tempdir().unwrap();
    let (_, _, servers) = cluster(dir.path()).await;
    for n in 0..100 {
        set(&servers[n % 3].node, &format!("k/{n}"), "v").await;
    }

    let first = check_consistency(&servers).await;
    set(&servers[0].node, "more", "v").await;
    let second = check_consistency(&servers).await;

    assert_eq!((first.differing, second.differing), (vec![], vec![]));
    assert!(second.index > first.index);
    for server in servers {
        server.stop().await;
    }
}

/// Runs twice: with corrupt data on a follower, and on the leader. In the second run, the followers' matching
/// state hashes form the majority.
#[tokio::test(flavor = "multi_thread")]
async fn only_the_server_with_a_corrupt_state_requests_its_rebuild() {
    for leader_index in [1, 0] {
        let dir = tempfile::tempdir().unwrap();
        let (_, _, servers) = corrupted_cluster(dir.path(), |id, state| {
            if id == RaftId(1) {
                add_ghost_key(state);
            }
        })
        .await;
        make_leader(&servers, leader_index).await;
        assert!(holds_ghost(&servers[0]));

        let report = check_consistency(&servers).await;

        assert_eq!(report.differing, [RaftId(1)]);
        let reasons = servers
            .iter()
            .map(|server| server.node.needs_rebuild().now_or_never());
        let expected = [Some(RebuildReason::StateMismatch(report.index)), None, None];
        assert_eq!(reasons.collect::<Vec<_>>(), expected);
        for server in servers {
            server.stop().await;
        }
    }
}
