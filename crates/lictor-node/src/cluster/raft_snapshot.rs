//! Streams a Raft snapshot to a follower that is too far behind to catch up from the log.
//!
//! ```text
//! leader                                                follower
//! Raft requests a snapshot ─> apply pins its state
//!                     SnapshotReady{id} ─ Raft message ─> Install{id} ─> opens a stream for that ID
//! pinned state ─> frames ──────────────── bulk stream ──> verified rows ─> apply replaces its state
//! SnapshotSent ─> Raft                                    Installed ─> Raft
//! ```
//! Pinning is a copy-on-write clone of the state, so writes continue. The leader releases the snapshot when
//! the transfer ends or stalls, when the follower does not start it within a minute, or when the leader steps
//! down. The follower also aborts a stalled transfer, because it accepts no entries while installing, which
//! can block the quorum.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_core::Event;
use lictor_peer::{BulkReader, BulkStream, BulkWriter, Peers};
use lictor_proto::v1::SnapshotDescriptor;
use lictor_proto::{LogIndex, RaftId};
use lictor_raft::{Input, LogPosition};
use lictor_state::State;
use lictor_state::snapshot::{self, LoadedSnapshot, SnapshotLoader};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::mpsc;

use super::stream_timeout::with_idle_timeout;
use super::{ClusterMembership, rpc_kind};
use crate::node::Shared;
use crate::pipeline::ApplyWork;

/// Maximum pause between two chunks of a snapshot. It is far below the follower's stream idle timeout.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Number of chunks buffered between the encoding or decoding thread and the network task.
const CHUNK_BUFFER: usize = 4;
/// Maximum uncompressed size of a Raft snapshot.
const SNAPSHOT_MAX_BYTES: u64 = 64 << 30;

/// Pinned Raft snapshots by ID: the follower, the state and the encoded membership.
pub(crate) type PinnedSnapshots = Mutex<BTreeMap<u64, (RaftId, State, Vec<u8>)>>;

/// Throttles a snapshot transfer to a 25 % duty cycle while clients are writing, and not at all otherwise.
/// Writes thus keep their share of the bottleneck, be it network, disk or CPU.
pub(super) struct SnapshotThrottle {
    /// Returns this server's applied index.
    applied: Box<dyn Fn() -> LogIndex + Send>,
    /// The applied index at the previous chunk, and the end of the pause that followed it.
    last: (LogIndex, Instant),
}

impl SnapshotThrottle {
    pub(super) fn for_node(shared: &Arc<Shared>) -> Self {
        let shared = Arc::clone(shared);
        Self::new(move || shared.view.load().applied().0, Instant::now())
    }

    fn new(applied: impl Fn() -> LogIndex + Send + 'static, now: Instant) -> Self {
        Self {
            last: (applied(), now),
            applied: Box::new(applied),
        }
    }

    /// Returns how long to pause after a chunk that was sent at `now`.
    fn pause(&mut self, now: Instant) -> Duration {
        let applied = (self.applied)();
        let pause = if applied == self.last.0 {
            Duration::ZERO
        } else {
            (3 * now.duration_since(self.last.1)).min(PAUSE_MAX)
        };
        self.last = (applied, now + pause);
        pause
    }
}

/// Looks up the pinned snapshot that `follower` requests in a stream header and marks its transfer as
/// started. Returns the ID, the state and the encoded membership.
pub(crate) fn start_transfer(
    shared: &Shared,
    follower: RaftId,
    head: &[u8],
) -> Option<(u64, State, Vec<u8>)> {
    let snapshot_id = SnapshotDescriptor::decode(head).ok()?.id;
    let (_, state, members) = shared
        .pinned
        .lock()
        .get(&snapshot_id)
        .filter(|(to, ..)| *to == follower)?
        .clone();
    shared.notify(Event::SnapshotFetchStarted(snapshot_id));
    Some((snapshot_id, state, members))
}

/// Sends a pinned Raft snapshot to the follower that requests it.
pub(super) async fn send(shared: Arc<Shared>, to: RaftId, head: Bytes, stream: BulkStream) {
    // Closing the stream signals to the follower that the snapshot is not available.
    let Some((snapshot_id, state, members)) = start_transfer(&shared, to, &head) else {
        return;
    };
    let started = Instant::now();
    let sent = stream_state(SnapshotThrottle::for_node(&shared), state, members, stream.writer).await;
    match &sent {
        Ok(bytes) => tracing::info!(
        peer = shared.membership.load().name(to),
        peer_id = %to,
        bytes,
        duration = ?started.elapsed(),
        "sent Raft snapshot"
        ),
        Err(error) => tracing::warn!(
        peer = shared.membership.load().name(to),
        peer_id = %to,
        %error,
        "failed to send Raft snapshot"
        ),
    }
    shared.metrics.snapshots_sent.record(sent.is_ok());
    shared.notify(Event::SnapshotFetchFinished(snapshot_id, sent.is_ok()));
}

/// Streams the whole state and returns the number of bytes sent.
pub(super) async fn stream_state(
    throttle: SnapshotThrottle,
    state: State,
    members: Vec<u8>,
    mut writer: BulkWriter,
) -> io::Result<u64> {
    let (chunks, mut encoded) = mpsc::channel::<Bytes>(CHUNK_BUFFER);
    let encoder = tokio::task::spawn_blocking(move || {
        let mut out = io::BufWriter::with_capacity(1 << 20, ChannelWriter(chunks, throttle));
        write(&state, members, &mut out)?;
        io::Write::flush(&mut out)
    });
    let mut bytes = 0;
    while let Some(chunk) = encoded.recv().await {
        bytes += chunk.len() as u64;
        with_idle_timeout(writer.write(&chunk)).await?;
    }
    encoder.await.map_err(io::Error::other)??;
    with_idle_timeout(writer.finish()).await?;
    Ok(bytes)
}

/// Encodes the whole state and the membership to `out`.
pub(crate) fn write(state: &State, members: Vec<u8>, out: &mut impl io::Write) -> io::Result<()> {
    let mut meta = state.meta();
    meta.conf_state = members.into();
    snapshot::write(state, &meta, out).map(drop)
}

/// A throttled writer that sends chunks to a channel and blocks while the channel is full.
struct ChannelWriter(mpsc::Sender<Bytes>, SnapshotThrottle);

impl io::Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = Bytes::copy_from_slice(bytes);
        self.0
            .blocking_send(chunk)
            .map_err(|_| io::ErrorKind::BrokenPipe)?;
        std::thread::sleep(self.1.pause(Instant::now()));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Fetches a Raft snapshot and passes it to the apply stage through `deliver`, which returns `false` if that
/// stage has stopped. Runs on the transport's runtime.
pub(crate) async fn install(
    shared: Arc<Shared>,
    from: RaftId,
    position: LogPosition,
    descriptor: Vec<u8>,
    deliver: impl FnOnce(ApplyWork) -> bool + Send,
) {
    let started = Instant::now();
    let fetched = match shared.transport.get() {
        Some(transport) => {
            transport
                .fetch(from, rpc_kind::RAFT_SNAPSHOT, descriptor.into())
                .await
        }
        None => Err(io::Error::other("peer transport is not configured")),
    };
    let fetched = fetched.and_then(|received| {
        let members = ClusterMembership::decode(&received.meta.conf_state);
        let (index, term) = received.state.applied();
        match members {
            Some(members) if (LogPosition { index, term }) == position => Ok((received.state, members)),
            Some(_) => Err(io::Error::other(
                "snapshot ends at a different log position than the leader announced",
            )),
            None => Err(io::Error::other("snapshot contains a corrupt membership record")),
        }
    });
    shared.metrics.snapshots_received.record(fetched.is_ok());
    let delivered = match fetched {
        Ok((state, membership)) => {
            tracing::info!(
            peer = membership.name(from),
            peer_id = %from,
            %position,
            duration = ?started.elapsed(),
            "received Raft snapshot"
            );
            let work = ApplyWork::InstallSnapshot {
                state: Box::new(state),
                membership: Box::new(membership),
                position,
            };
            deliver(work)
        }
        Err(error) => {
            tracing::warn!(
            peer = shared.membership.load().name(from),
            peer_id = %from,
            %position,
            %error,
            "failed to fetch Raft snapshot"
            );
            shared
                .raft
                .push(Input::Installed { position, ok: false }.into())
                .is_ok()
        }
    };
    if !delivered {
        tracing::debug!("discarding Raft snapshot because the server is shutting down");
    }
}

/// Opens a stream of the given `kind` to `from` and receives a complete state on it.
pub(super) async fn fetch(peers: &Peers, from: RaftId, kind: u16, head: &[u8]) -> io::Result<LoadedSnapshot> {
    let stream = peers.open_bulk_stream(from, kind, head).await;
    receive(stream.map_err(io::Error::other)?.reader).await
}

async fn receive(mut reader: BulkReader) -> io::Result<LoadedSnapshot> {
    let (chunks, mut encoded) = mpsc::channel::<Bytes>(CHUNK_BUFFER);
    let decoder = tokio::task::spawn_blocking(move || {
        let mut receiver = SnapshotLoader::new(SNAPSHOT_MAX_BYTES);
        while let Some(chunk) = encoded.blocking_recv() {
            receiver.push(&chunk)?;
        }
        receiver.finish()
    });
    while let Some(chunk) = with_idle_timeout(reader.read()).await? {
        if chunks.send(chunk).await.is_err() {
            // The decoder stopped at corrupt data. The error is returned below.
            break;
        }
    }
    drop(chunks);
    let decoded = decoder.await.map_err(io::Error::other)?;
    decoded.map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use futures_util::future::{self, BoxFuture};
    use lictor_peer::{ClusterId, Config, Handler, Identity, Limits, Peers, RemotePeer, Security};
    use lictor_proto::v1::KvSet;
    use lictor_proto::{Command, Term};
    use lictor_state::Effects;
    use tokio::net::TcpListener;
    use tokio::task::JoinHandle;
    use uuid::Uuid;

    use super::*;

    /// A handler that passes each incoming stream to the test.
    struct StreamCollector(mpsc::Sender<BulkStream>);

    impl Handler for StreamCollector {
        fn admit(&self, _: &RemotePeer) -> Result<(), String> {
            Ok(())
        }

        fn on_raft_message(&self, _: RaftId, _: Bytes) {}

        fn on_rpc(&self, _: &Arc<RemotePeer>, _: u16, _: Bytes) -> BoxFuture<'static, Bytes> {
            Box::pin(future::ready(Bytes::new()))
        }

        fn on_bulk_stream(
            &self,
            _: &Arc<RemotePeer>,
            _: u16,
            _: Bytes,
            stream: BulkStream,
        ) -> BoxFuture<'static, ()> {
            self.0.try_send(stream).unwrap();
            Box::pin(future::pending())
        }

        fn on_connected(&self, _: RaftId) {}

        fn on_unreachable(&self, _: RaftId) {}
    }

    fn peers(id: u64, streams: mpsc::Sender<BulkStream>) -> Peers {
        let config = Config {
            identity: Identity {
                node_id: Uuid::from_u128(id.into()),
                raft_id: RaftId(id),
                name: format!("n{id}"),
                address: String::new(),
                datacenter: "dc1".to_owned(),
                version: String::new(),
            },
            cluster: Some(ClusterId(Uuid::from_u128(7))),
            security: Security::plaintext(),
            limits: Limits::default(),
        };
        Peers::new(config, Arc::new(StreamCollector(streams)))
    }

    /// Returns both ends of a stream between two servers, and the transports that keep it open.
    async fn stream() -> (BulkStream, BulkStream, [Peers; 2]) {
        let (streams, mut opened) = mpsc::channel(1);
        let (here, there) = (peers(1, streams.clone()), peers(2, streams));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        there.serve(listener);
        here.set_address(RaftId(2), &address);
        let ours = here
            .open_bulk_stream(RaftId(2), rpc_kind::RAFT_SNAPSHOT, b"")
            .await
            .unwrap();
        let theirs = opened.recv().await.unwrap();
        (ours, theirs, [here, there])
    }

    /// Advances the paused clock until `task` finishes, and returns its result.
    async fn run_to_timeout<T>(task: JoinHandle<T>) -> T {
        let started = std::time::Instant::now();
        while !task.is_finished() {
            assert!(
                started.elapsed() < Duration::from_secs(60),
                "stalled transfer did not time out"
            );
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        task.await.unwrap()
    }

    #[tokio::test]
    async fn stalled_sender_times_out() {
        let (ours, mut theirs, _peers) = stream().await;
        let mut rows = Vec::new();
        let state = State::default();
        snapshot::write(&state, &state.meta(), &mut rows).unwrap();
        theirs.writer.write(&rows[..rows.len() / 2]).await.unwrap();
        tokio::time::pause();

        let received = run_to_timeout(tokio::spawn(receive(ours.reader))).await;

        assert_eq!(
            received.err().map(|error| error.kind()),
            Some(io::ErrorKind::TimedOut)
        );
    }

    #[tokio::test]
    async fn stalled_receiver_times_out() {
        let mut state = State::default();
        let mut noise = 1_u64;
        // Write more data than the connection can buffer.
        for n in 1..=100_u64 {
            let value: Vec<u8> = std::iter::repeat_with(|| {
                noise ^= noise << 13;
                noise ^= noise >> 7;
                noise ^= noise << 17;
                noise.to_le_bytes()
            })
            .take(64 << 10)
            .flatten()
            .collect();
            let set = Command::KvSet(KvSet {
                key: n.to_string().into(),
                value: value.into(),
                ..KvSet::default()
            });
            state.apply(LogIndex(n), Term(1), &set, &mut Effects::default());
        }
        let (_ours, theirs, _peers) = stream().await;
        tokio::time::pause();

        let throttle = SnapshotThrottle::new(LogIndex::default, Instant::now());
        let sending = stream_state(throttle, state, Vec::new(), theirs.writer);
        let sent = run_to_timeout(tokio::spawn(sending)).await;

        assert_eq!(sent.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn sender_pauses_three_times_its_work_time_while_clients_write() {
        let (applied, started) = (Arc::new(Mutex::new(0)), Instant::now());
        let applied_handle = Arc::clone(&applied);
        let mut throttle = SnapshotThrottle::new(move || LogIndex(*applied_handle.lock()), started);
        let mut pause_at = |ms, index| {
            *applied.lock() = index;
            throttle.pause(started + Duration::from_millis(ms)).as_millis()
        };

        assert_eq!(pause_at(5, 0), 0);
        assert_eq!(pause_at(12, 1), 21);
        assert_eq!(pause_at(36, 2), 9, "pause time must not count as work time");
        assert_eq!(pause_at(50, 2), 0);
        assert_eq!(pause_at(9000, 3), PAUSE_MAX.as_millis());
    }
}
