//! Sends and receives the contents of a Raft snapshot on a bulk stream.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_peer::{BulkReader, BulkWriter, Peers};
use lictor_proto::{LogIndex, RaftId};
use lictor_state::snapshot::{LoadedSnapshot, SnapshotLoader};
use lictor_state::{State, ValueLoader, snapshot};
use tokio::sync::mpsc;

use crate::published_state::Replica;
use crate::transport::rpc_kind;
use crate::transport::stream_timeout::with_idle_timeout;

/// Maximum pause between two chunks of a snapshot. It is far below the follower's stream idle timeout.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Number of chunks buffered between the encoding or decoding thread and the network task.
const CHUNK_BUFFER: usize = 4;

/// Throttles a snapshot transfer to a 25 % duty cycle while clients are writing, and not at all otherwise.
/// Writes thus keep their share of the bottleneck, be it network, disk or CPU.
pub(crate) struct SnapshotThrottle {
    /// Returns this server's applied index.
    applied: Box<dyn Fn() -> LogIndex + Send>,
    /// The applied index when the previous chunk was sent, and the time at which the pause after that chunk
    /// ended.
    last: (LogIndex, Instant),
}

impl SnapshotThrottle {
    pub(crate) fn for_replica(replica: &Arc<Replica>) -> Self {
        let replica = Arc::clone(replica);
        Self::new(move || replica.view.load().applied().0, Instant::now())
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

/// Streams a complete copy of the state machine and returns the number of bytes sent.
pub(crate) async fn stream_state(
    throttle: SnapshotThrottle,
    state: State,
    members: Vec<u8>,
    mut writer: BulkWriter,
) -> io::Result<u64> {
    let (chunks, mut encoded) = mpsc::channel::<Bytes>(CHUNK_BUFFER);
    let encoder = tokio::task::spawn_blocking(move || {
        let mut out = io::BufWriter::with_capacity(1 << 20, ChannelWriter(chunks, throttle));
        write_state(&state, members, &mut out)?;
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
pub(crate) fn write_state(state: &State, members: Vec<u8>, out: &mut impl io::Write) -> io::Result<()> {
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

/// Receives the Raft snapshot that `head` describes from another server. Its large values go to `values`.
pub(crate) async fn fetch_state(
    peers: &Peers,
    from: RaftId,
    head: &[u8],
    values: ValueLoader,
) -> io::Result<LoadedSnapshot> {
    let stream = peers.open_bulk_stream(from, rpc_kind::RAFT_SNAPSHOT, head).await;
    receive(stream.map_err(io::Error::other)?.reader, values).await
}

async fn receive(mut reader: BulkReader, values: ValueLoader) -> io::Result<LoadedSnapshot> {
    let (chunks, mut encoded) = mpsc::channel::<Bytes>(CHUNK_BUFFER);
    let decoder = tokio::task::spawn_blocking(move || {
        // The sender is an authenticated server that holds the same rows in its memory, so no limit applies.
        let mut receiver = SnapshotLoader::new(u64::MAX).with_values(values);
        while let Some(chunk) = encoded.blocking_recv() {
            receiver.push(&chunk)?;
        }
        receiver.finish()
    });
    while let Some(chunk) = with_idle_timeout(reader.read()).await? {
        if chunks.send(chunk).await.is_err() {
            // The decoder stopped at corrupt data or a failed write. The error is returned below.
            break;
        }
    }
    drop(chunks);
    Ok(decoder.await.map_err(io::Error::other)??)
}

#[cfg(test)]
mod tests {
    use futures_util::future::{self, BoxFuture};
    use lictor_peer::{
        AdmitError, BulkStream, ClusterId, Config, Handler, Identity, Limits, Peers, RemotePeer, Security,
    };
    use lictor_proto::v1::KvSet;
    use lictor_proto::{Command, Term};
    use lictor_state::{Effects, LargeValue, MemValueStore, ValueStore as _};
    use tokio::net::TcpListener;
    use tokio::task::JoinHandle;
    use uuid::Uuid;

    use super::*;
    use parking_lot::Mutex;

    /// A handler that passes each incoming stream to the test.
    struct StreamCollector(mpsc::Sender<BulkStream>);

    impl Handler for StreamCollector {
        fn admit(&self, _: &RemotePeer) -> Result<(), AdmitError> {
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

        let received = run_to_timeout(tokio::spawn(receive(ours.reader, ValueLoader::default()))).await;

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

    /// Transfers three values from the `source` store to the `target` store.
    async fn transfer(
        source: &Arc<MemValueStore>,
        target: &Arc<MemValueStore>,
    ) -> io::Result<LoadedSnapshot> {
        let loader = |store| ValueLoader::writing_to(Arc::<MemValueStore>::clone(store));
        let mut state = State::default();
        for n in 1..=3_u8 {
            let set = Command::KvSet(KvSet {
                key: n.to_string().into(),
                value: vec![n; 400_000].into(),
                ..KvSet::default()
            });
            state.apply(LogIndex(n.into()), Term(1), &set, &mut Effects::default());
        }
        for value in state.large_values() {
            loader(source).offload(value).unwrap();
        }
        let (ours, theirs, _peers) = stream().await;
        let throttle = SnapshotThrottle::new(LogIndex::default, Instant::now());
        let sending = async move {
            let BulkStream {
                reader: _reader,
                writer,
            } = theirs;
            stream_state(throttle, state, Vec::new(), writer).await
        };
        tokio::join!(sending, receive(ours.reader, loader(target))).1
    }

    fn stores() -> [Arc<MemValueStore>; 2] {
        [(); 2].map(|()| Arc::new(MemValueStore::new(4096)))
    }

    #[tokio::test]
    async fn received_values_go_to_the_value_store() {
        let [source, target] = stores();

        let state = transfer(&source, &target).await.unwrap().state;

        assert_eq!(state.large_values().filter_map(LargeValue::stub).count(), 3);
        assert_eq!(target.ids().len(), 3);
    }

    #[tokio::test]
    async fn full_disk_ends_a_transfer_and_releases_its_values() {
        let [source, target] = stores();
        target.set_capacity(Some(2));

        let error = transfer(&source, &target).await.unwrap_err();

        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert!(!error.to_string().contains("corrupt"), "{error}");
        assert_eq!(target.take_released().len(), 2);
    }

    #[tokio::test]
    async fn unreadable_value_fails_a_transfer() {
        let [source, target] = stores();
        source.set_unreadable(true);

        assert!(transfer(&source, &target).await.is_err());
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
