//! Cluster tests with three servers in one process, connected over real sockets.

#![allow(
    clippy::unwrap_used,
    reason = "a panic on unwrap is the intended way to fail a test"
)]

mod stalls;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lictor_node::{
    Autopilot, Begin, Checkpoint, CheckpointError, Comparison, Consistency, Forming, Identity, Node, Options,
    ProposeError, VowStore, WriteSet,
};
use lictor_peer::{ClusterId, Limits, Peers, Security};
use lictor_proto::v1::txn_op::Op;
use lictor_proto::v1::{
    KvSet, KvSetTtl, KvTxnOp, KvVerb, Restore, ServerRow, SessionCreate, SessionRow, Txn, TxnOp, Vow,
};
use lictor_proto::{Command, ConsulIndex, LogIndex, RaftId, Term};
use lictor_raft::{Config, MemLog, SimDisk};
use lictor_state::{ApplyError, Effects, Outcome, Refused, State};
use tokio::net::TcpListener;
use uuid::Uuid;

const CLUSTER: Uuid = Uuid::from_u128(7);
/// Timeout for each test step, far above the expected duration.
const PATIENCE: Duration = Duration::from_secs(60);

/// A bootstrap store that persists nothing.
struct NoVows;

impl VowStore for NoVows {
    fn load(&self) -> io::Result<Option<Vow>> {
        Ok(None)
    }

    fn save(&self, _vow: Option<&Vow>) -> io::Result<()> {
        Ok(())
    }
}

/// A checkpoint that never reports anything as durable. The log is thus never compacted, and a server can
/// restart from an empty state.
struct NoCopy;

impl Checkpoint for NoCopy {
    fn write(&mut self, _: &WriteSet) -> Result<(), CheckpointError> {
        Ok(())
    }

    fn install(&mut self, _: &State, _: Option<&[u8]>) -> Result<LogIndex, CheckpointError> {
        self.flush()
    }

    fn flush(&mut self) -> Result<LogIndex, CheckpointError> {
        Ok(LogIndex(0))
    }

    fn space(&self) -> Result<(u64, u64), String> {
        Ok((u64::MAX, u64::MAX))
    }
}

struct Server {
    node: Node,
    peers: Peers,
    archives: PathBuf,
}

impl Server {
    async fn stop(self) {
        let node = self.node;
        tokio::task::spawn_blocking(move || node.stop()).await.unwrap();
        self.peers.stop().await;
    }
}

/// The identity and storage of a test server, which persist across restarts.
struct Place {
    id: RaftId,
    identity: Identity,
    archives: PathBuf,
    disk: SimDisk,
}

impl Place {
    fn row(&self) -> ServerRow {
        self.identity.server(self.id)
    }

    async fn start(&self, founders: &[ServerRow], incarnation: u64) -> Server {
        let listener = TcpListener::bind(("127.0.0.1", self.identity.server_port)).await;
        self.start_on(listener.unwrap(), founders, incarnation, |_| {})
    }

    fn start_on(
        &self,
        listener: TcpListener,
        founders: &[ServerRow],
        incarnation: u64,
        damage: impl FnOnce(&mut State),
    ) -> Server {
        self.start_with(listener, founders, incarnation, damage, NoCopy)
    }

    fn start_with(
        &self,
        listener: TcpListener,
        founders: &[ServerRow],
        incarnation: u64,
        damage: impl FnOnce(&mut State),
        checkpoint: impl Checkpoint,
    ) -> Server {
        let node = Node::new(Options {
            identity: self.identity.clone(),
            raft_id: self.id,
            limit_watches: 100,
            staging: self.archives.clone(),
        })
        .unwrap();
        let row = self.row();
        let forming = Arc::new(Forming::new(row.clone(), 3, NoVows).unwrap());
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
            security: Security::open(),
            limits: Limits::default(),
        };
        let peers = node.connect(forming, |handler| Peers::new(config, handler));
        peers.serve(listener);
        let mut begin = Begin::founding(Config::new(self.id, incarnation), founders.iter().cloned());
        damage(&mut begin.state);
        let log = MemLog::open(&self.disk).unwrap();
        node.begin(begin, log, checkpoint).unwrap();
        Server {
            node,
            peers,
            archives: self.archives.clone(),
        }
    }
}

/// Creates a server spec, and a listener on a port chosen by the operating system.
async fn place(folder: &Path, id: u64) -> (Place, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let place = Place {
        id: RaftId(id),
        identity: Identity {
            node: format!("n{id}"),
            node_id: Uuid::from_u128(id.into()).to_string(),
            datacenter: "dc1".to_owned(),
            address: "127.0.0.1".to_owned(),
            server_port: listener.local_addr().unwrap().port(),
            http_address: String::new(),
        },
        archives: folder.join(id.to_string()),
        disk: SimDisk::default(),
    };
    (place, listener)
}

/// Starts three servers and waits until each can serve reads.
async fn cluster(folder: &Path) -> (Vec<Place>, Vec<ServerRow>, Vec<Server>) {
    damaged_cluster(folder, |_, _| {}).await
}

/// Starts three servers, after `corrupt` has modified the initial state of each.
async fn damaged_cluster(
    folder: &Path,
    damage: impl Fn(RaftId, &mut State),
) -> (Vec<Place>, Vec<ServerRow>, Vec<Server>) {
    let (mut places, mut listeners) = (Vec::new(), Vec::new());
    for id in 1..=3 {
        let (place, listener) = place(folder, id).await;
        places.push(place);
        listeners.push(listener);
    }
    let founders: Vec<_> = places.iter().map(Place::row).collect();
    let started = places.iter().zip(listeners);
    let servers: Vec<_> = started
        .map(|(place, listener)| place.start_on(listener, &founders, 1, |state| damage(place.id, state)))
        .collect();
    for server in &servers {
        server.node.read(Consistency::Default).await.unwrap();
    }
    (places, founders, servers)
}

async fn set(node: &Node, key: &str, value: &str) {
    try_set(node, key, value).await.unwrap();
}

async fn try_set(node: &Node, key: &str, value: &str) -> Result<(), ProposeError> {
    let set = KvSet {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        flags: 0,
        cas: None,
        author: None,
    };
    node.propose(Command::KvSet(set)).await.map(|_| ())
}

/// Returns the value of `key` from a linearizable read.
async fn get(node: &Node, key: &str) -> Option<String> {
    let read = tokio::time::timeout(PATIENCE, node.read(Consistency::Default)).await;
    read.unwrap().unwrap();
    let view = node.view();
    let row = view.kv_get(key.as_bytes())?;
    Some(String::from_utf8_lossy(row.value()).into_owned())
}

async fn restore(node: &Node, archive: &[u8]) {
    let mut upload = node.upload().unwrap();
    upload.write(archive).unwrap();
    node.restore(upload).await.unwrap();
}

fn archive(node: &Node) -> Vec<u8> {
    let mut archive = Vec::new();
    node.save().unwrap().send(&mut archive).unwrap();
    archive
}

fn archives(server: &Server) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(&server.archives).into_iter().flatten();
    entries.map(|entry| entry.unwrap().path()).collect()
}

/// Returns the positions in `servers` of the leader and of the first follower.
fn roles(servers: &[Server]) -> (usize, usize) {
    let leads = |server: &Server| server.node.leader() == Some(server.node.raft_id());
    let leader = servers.iter().position(leads).unwrap();
    (leader, usize::from(leader == 0))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_that_are_removed_at_once_through_a_follower_go_one_after_the_other() {
    let folder = tempfile::tempdir().unwrap();
    let (_, _, servers) = cluster(folder.path()).await;
    for id in 4..9 {
        let row = place(folder.path(), id).await.0.row();
        let add = || vec![lictor_raft::MemberChange::AddLearner(RaftId(id))];
        let added = async {
            // Try each server, because any of them may be the leader.
            for server in servers.iter().cycle() {
                if server.node.change_members(add(), vec![row.clone()]).await.is_ok() {
                    break;
                }
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(PATIENCE, added).await.unwrap();
    }
    let node = &servers
        .iter()
        .find(|server| !server.node.status().is_leader)
        .unwrap()
        .node;

    let removals = (4..9).map(|id| node.remove_member(RaftId(id)));
    futures_util::future::try_join_all(removals).await.unwrap();

    node.read(Consistency::Default).await.unwrap();
    assert_eq!(node.roster().servers().count(), 3);
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_through_a_follower_is_explained_by_the_leader() {
    let folder = tempfile::tempdir().unwrap();
    let (_, _, servers) = cluster(folder.path()).await;
    let (_, follower) = roles(&servers);
    let node = &servers[follower].node;
    let cas = |cas| {
        Command::KvSet(KvSet {
            key: "k".into(),
            value: "v".into(),
            flags: 0,
            cas: Some(cas),
            author: None,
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
    assert_eq!(refused.refused, Some(Refused::Index { modify_index: index }));
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_decides_on_the_shortest_ttl_whoever_is_asked() {
    let folder = tempfile::tempdir().unwrap();
    let (_, _, servers) = cluster(folder.path()).await;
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
        let least = Duration::from_secs(seconds);
        servers[server].node.set_session_ttl_min(least);
    };

    set(follower, 1);
    let refused = servers[follower].node.propose(create()).await.unwrap_err();
    set(leader, 1);
    set(follower, 10);
    let taken = servers[follower].node.propose(create()).await.unwrap();

    assert_eq!(
        refused.to_string(),
        "Invalid Session TTL '1000000000', must be between [10s=24h0m0s]"
    );
    // The command passed TTL validation and reached the state machine, which rejected the unknown node.
    assert!(
        matches!(taken, Outcome::Failed(ApplyError::MissingNode)),
        "{taken:?}"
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
async fn a_restore_through_a_follower_reaches_all_servers() {
    let folder = tempfile::tempdir().unwrap();
    let (_, _, servers) = cluster(folder.path()).await;
    let (_, follower) = roles(&servers);
    set(&servers[follower].node, "k", "then").await;
    let archive = archive(&servers[follower].node);
    set(&servers[follower].node, "k", "now").await;

    restore(&servers[follower].node, &archive).await;

    let stale = servers[follower]
        .node
        .view()
        .kv_get(b"k")
        .unwrap()
        .value()
        .to_vec();
    assert_eq!(
        stale, b"then",
        "a restore must be visible on the server that received it"
    );
    for server in &servers {
        assert_eq!(get(&server.node, "k").await.as_deref(), Some("then"));
        assert_eq!(
            archives(server).len(),
            1,
            "the snapshot file must be kept for lagging servers"
        );
    }
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_was_away_during_a_restore_fetches_the_archive() {
    let folder = tempfile::tempdir().unwrap();
    let (places, founders, mut servers) = cluster(folder.path()).await;
    set(&servers[0].node, "k", "then").await;
    let archive = archive(&servers[0].node);
    set(&servers[0].node, "k", "now").await;
    let (leader, follower) = roles(&servers);
    let away = places
        .iter()
        .position(|place| place.id == servers[follower].node.raft_id())
        .unwrap();
    let leader = servers[leader].node.clone();
    servers.remove(follower).stop().await;

    restore(&leader, &archive).await;
    set(&leader, "after", "1").await;
    let back = places[away].start(&founders, 2).await;

    assert_eq!(get(&back.node, "after").await.as_deref(), Some("1"));
    assert_eq!(get(&back.node, "k").await.as_deref(), Some("then"));
    assert_eq!(archives(&back).len(), 1);
    for server in servers.into_iter().chain([back]) {
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_takes_a_state_in_place_of_an_archive_minds_its_timers() {
    let folder = tempfile::tempdir().unwrap();
    let (_, _, servers) = cluster(folder.path()).await;
    let (first, later) = roles(&servers);
    let (leader, without) = (&servers[first].node, &servers[later]);
    // Replace the staging directory with a file, so that this server cannot stage snapshots.
    let _ = std::fs::remove_dir_all(&without.archives);
    std::fs::write(&without.archives, b"in the way").unwrap();
    let set_ttl = KvSetTtl {
        set: Some(KvSet {
            key: "k".into(),
            value: "for a while".into(),
            flags: 0,
            cas: None,
            author: None,
        }),
        ttl_ms: 5000,
    };
    leader.propose(Command::KvSetTtl(set_ttl)).await.unwrap();
    let archive = archive(leader);
    restore(leader, &archive).await;
    let staged = archives(&servers[first]).pop().unwrap();
    let digest = hex::decode(staged.file_name().unwrap().as_encoded_bytes()).unwrap();
    lead(&servers, later).await;
    set(&without.node, "k", "for ever").await;

    let again = Restore {
        sha256: digest.into(),
    };
    without.node.propose(Command::Restore(again)).await.ok();

    assert_eq!(get(&without.node, "k").await.as_deref(), Some("for a while"));
    until("the restored key to expire", || {
        without.node.view().kv_get(b"k").is_none()
    })
    .await;
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_finds_the_archive_nowhere_takes_the_state_of_another() {
    let folder = tempfile::tempdir().unwrap();
    let (places, founders, mut servers) = cluster(folder.path()).await;
    set(&servers[0].node, "k", "then").await;
    let archive = archive(&servers[0].node);
    set(&servers[0].node, "k", "now").await;
    let (leader, follower) = roles(&servers);
    let leader = servers[leader].node.clone();
    let away = servers.remove(follower);
    let place = places
        .iter()
        .find(|place| place.id == away.node.raft_id())
        .unwrap();
    away.stop().await;
    restore(&leader, &archive).await;
    set(&leader, "after", "1").await;
    for path in servers.iter().flat_map(archives) {
        std::fs::remove_file(path).unwrap();
    }

    servers.push(place.start(&founders, 2).await);
    let back = &servers[2].node;
    assert_eq!(get(back, "after").await.as_deref(), Some("1"));
    assert_eq!(get(back, "k").await.as_deref(), Some("then"));
    for n in 0..10 {
        set(back, "later", &n.to_string()).await;
    }
    assert_eq!(compare(&servers).await.differing, []);
    servers.pop().unwrap().stop().await;

    // With all other servers stopped, the restarted server can fetch neither the file nor a state.
    for server in servers {
        server.stop().await;
    }
    let waiting = place.start(&founders, 3).await;
    until("the restarted server to load its commit index", || {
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

/// The transaction's results exceed the size limit of an RPC response.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_through_a_follower_that_reads_too_much_is_refused_or_said_to_be_done() {
    let folder = tempfile::tempdir().unwrap();
    let (_, _, servers) = cluster(folder.path()).await;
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
async fn operators_are_answered_by_every_server() {
    let folder = tempfile::tempdir().unwrap();
    let (_, _, servers) = cluster(folder.path()).await;
    let (leader, follower) = roles(&servers);
    let (was, node) = (servers[leader].node.raft_id(), &servers[follower].node);

    let census = node.census().await.unwrap();
    assert_eq!((census.leader, census.servers.len()), (was.0, 3));
    let wanted = Autopilot {
        min_quorum: 3,
        ..Autopilot::default()
    };
    assert!(!node.set_autopilot(&wanted, Some(1)).await.unwrap());
    assert!(node.set_autopilot(&wanted, Some(0)).await.unwrap());
    for server in &servers {
        server.node.read(Consistency::Consistent).await.unwrap();
        assert_eq!(*server.node.autopilot(), wanted);
    }
    let mut heard = servers[leader].node.heard();
    let hears = async {
        // Retry, because a broadcast can be lost when a connection drops.
        loop {
            node.broadcast(&"hello".into());
            if let Ok(word) = tokio::time::timeout(PATIENCE / 10, heard.recv()).await {
                break word.unwrap();
            }
        }
    };
    assert_eq!(tokio::time::timeout(PATIENCE, hears).await.unwrap(), "hello");

    node.hand_over(Some(node.raft_id())).await.unwrap();

    let census = tokio::time::timeout(PATIENCE, node.census()).await.unwrap();
    assert_eq!(census.unwrap().leader, node.raft_id().0);
    for server in servers {
        server.stop().await;
    }
}

/// Corrupts a state by adding a key that the other servers do not have.
fn damage(state: &mut State) {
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

async fn until(what: &str, mut done: impl FnMut() -> bool) {
    let wait = async {
        while !done() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(PATIENCE, wait)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting for {what}"));
}

/// Transfers leadership to `servers[at]` and waits until it is the leader.
async fn lead(servers: &[Server], at: usize) {
    let id = servers[at].node.raft_id();
    until("the leadership transfer", || {
        if servers[at].node.status().is_leader {
            return true;
        }
        if let Some(leader) = servers.iter().find(|server| server.node.status().is_leader) {
            leader.node.transfer_leadership(Some(id));
        }
        false
    })
    .await;
}

async fn compare(servers: &[Server]) -> Comparison {
    let compared = async {
        loop {
            let leader = servers.iter().find(|server| server.node.status().is_leader);
            if let Some(leader) = leader
                && let Ok(comparison) = leader.node.compare_states().await
            {
                break comparison;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(PATIENCE, compared).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_that_hold_the_same_have_nothing_to_rebuild() {
    let folder = tempfile::tempdir().unwrap();
    let (_, _, servers) = cluster(folder.path()).await;
    for n in 0..100 {
        set(&servers[n % 3].node, &format!("k/{n}"), "v").await;
    }

    let first = compare(&servers).await;
    set(&servers[0].node, "more", "v").await;
    let second = compare(&servers).await;

    assert_eq!((first.differing, second.differing), (vec![], vec![]));
    assert!(second.index > first.index);
    for server in servers {
        server.stop().await;
    }
}

/// Corrupts first a follower and then the leader, which is outvoted and transfers leadership.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_whose_state_differs_serves_nothing_until_it_has_rebuilt_it() {
    for leads in [1, 0] {
        let folder = tempfile::tempdir().unwrap();
        let (places, founders, mut servers) = damaged_cluster(folder.path(), |id, state| {
            if id == RaftId(1) {
                damage(state);
            }
        })
        .await;
        lead(&servers, leads).await;
        let writes = tokio::spawn({
            let node = servers[2].node.clone();
            async move {
                // Some of these writes overlap with the resync.
                for n in 0..500 {
                    // A write to a resyncing leader can have an unknown outcome. These writes are idempotent,
                    // so retry them.
                    while try_set(&node, &format!("k/{n}"), "v").await.is_err() {}
                }
            }
        });
        assert!(holds_ghost(&servers[0]));

        let comparison = compare(&servers).await;
        assert_eq!(comparison.differing, [RaftId(1)]);
        let mut read = servers[0].node.read(Consistency::Stale).await;
        while read.is_err() {
            read = servers[0].node.read(Consistency::Stale).await;
        }
        assert!(
            !holds_ghost(&servers[0]),
            "server served a read from its corrupt state"
        );
        writes.await.unwrap();

        set(&servers[0].node, "after", "v").await;
        assert_eq!(get(&servers[0].node, "k/499").await.as_deref(), Some("v"));
        assert_eq!(compare(&servers).await.differing, []);
        // The resynced server still has every entry that it acknowledged, so it can form a quorum with one
        // other server.
        servers.pop().unwrap().stop().await;
        set(&servers[0].node, "with two", "v").await;
        assert_eq!(get(&servers[1].node, "with two").await.as_deref(), Some("v"));
        servers.push(places[2].start(&founders, 2).await);
        set(&servers[2].node, "with three", "v").await;
        assert_eq!(compare(&servers).await.differing, []);
        for server in servers {
            server.stop().await;
        }
    }
}
