//! The rows of a snapshot on their way to a follower that is too far behind for the log.
//!
//! ```text
//! leader                                            follower
//! raft: WantSnapshot ─> apply pins its state
//!                       SnapshotReady{id} ─ raft ─> Install{id} ─> opens a stream, names the id
//! pinned state ─> frames ─────────── bulk ────────> rows, checked ─> apply puts them in place of its state
//! SnapshotSent ─> raft                              Installed ─> raft
//! ```
//! A view is pinned by cloning the state, which shares all rows; writes go on. It is let go when it was fetched, when it
//! was not fetched for a minute or its stream stands still, and when this server leads no more. A follower gives
//! up a stream that stands still too: while it installs it takes no entries, and with it the cluster may stand.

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
use lictor_state::snapshot::{self, Received, Receiver};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::mpsc;

use super::stall::moving;
use super::{Roster, kind};
use crate::node::Shared;
use crate::pipeline::ApplyWork;

/// The longest rest between two pieces of a snapshot, far below what a follower takes for a stream that stands still.
const REST_MAX: Duration = Duration::from_millis(100);
/// Pieces of a stream between the thread that packs or unpacks and the one that sends or receives.
const PIECES: usize = 4;
/// The most that a snapshot may hold, unpacked.
const SNAPSHOT_MAX_BYTES: u64 = 64 << 30;

/// Views that followers may fetch, by their numbers: for whom, the state, and its encoded members.
pub(crate) type Pinned = Mutex<BTreeMap<u64, (RaftId, State, Vec<u8>)>>;

/// How fast rows are sent: as fast as they are taken, and a quarter of the time while clients write. Whatever is scarce, be it
/// network, disk or processor, writes keep their share of it.
pub(super) struct Pace {
    /// How far this server has applied.
    applied: Box<dyn Fn() -> LogIndex + Send>,
    /// What that was at the last piece, and when the rest after it ended.
    last: (LogIndex, Instant),
}

impl Pace {
    pub(super) fn of(shared: &Arc<Shared>) -> Self {
        let shared = Arc::clone(shared);
        Self::new(move || shared.view.load().applied().0, Instant::now())
    }

    fn new(applied: impl Fn() -> LogIndex + Send + 'static, now: Instant) -> Self {
        Self {
            last: (applied(), now),
            applied: Box::new(applied),
        }
    }

    /// How long to rest after a piece that is taken now.
    fn rest(&mut self, now: Instant) -> Duration {
        let applied = (self.applied)();
        let rest = if applied == self.last.0 {
            Duration::ZERO
        } else {
            (3 * now.duration_since(self.last.1)).min(REST_MAX)
        };
        self.last = (applied, now + rest);
        rest
    }
}

/// The view that a follower asks for by the head of a stream: its number, the state and the members.
pub(crate) fn asked_for(shared: &Shared, by: RaftId, head: &[u8]) -> Option<(u64, State, Vec<u8>)> {
    let view = SnapshotDescriptor::decode(head).ok()?.id;
    let (_, state, members) = shared
        .pinned
        .lock()
        .get(&view)
        .filter(|(to, ..)| *to == by)?
        .clone();
    shared.tell(Event::Fetching(view));
    Some((view, state, members))
}

/// Sends a pinned view to the follower that asks for it.
pub(super) async fn send(shared: Arc<Shared>, to: RaftId, head: Bytes, stream: BulkStream) {
    // Closing the stream tells the follower that there is none.
    let Some((view, state, members)) = asked_for(&shared, to, &head) else {
        return;
    };
    let started = Instant::now();
    let sent = send_rows(Pace::of(&shared), state, members, stream.writer).await;
    match &sent {
        Ok(bytes) => tracing::info!(%to, bytes, took = ?started.elapsed(), "sent a snapshot"),
        Err(error) => tracing::warn!(%to, %error, "a snapshot could not be sent"),
    }
    shared.metrics.snapshots_sent.one(sent.is_ok());
    shared.tell(Event::Fetched(view, sent.is_ok()));
}

/// Sends all rows. Answers how many bytes that were.
pub(super) async fn send_rows(
    pace: Pace,
    state: State,
    members: Vec<u8>,
    mut writer: BulkWriter,
) -> io::Result<u64> {
    let (pieces, mut packed) = mpsc::channel::<Bytes>(PIECES);
    let pack = tokio::task::spawn_blocking(move || {
        let mut out = io::BufWriter::with_capacity(1 << 20, ToChannel(pieces, pace));
        write(&state, members, &mut out)?;
        io::Write::flush(&mut out)
    });
    let mut bytes = 0;
    while let Some(piece) = packed.recv().await {
        bytes += piece.len() as u64;
        moving(writer.write(&piece)).await?;
    }
    pack.await.map_err(io::Error::other)??;
    moving(writer.finish()).await?;
    Ok(bytes)
}

/// Writes all rows, and the members with them.
pub(crate) fn write(state: &State, members: Vec<u8>, out: &mut impl io::Write) -> io::Result<()> {
    let mut meta = state.meta();
    meta.conf_state = members.into();
    snapshot::write(state, &meta, out).map(drop)
}

/// Writes into a channel, waiting while it is full.
struct ToChannel(mpsc::Sender<Bytes>, Pace);

impl io::Write for ToChannel {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = Bytes::copy_from_slice(bytes);
        self.0
            .blocking_send(piece)
            .map_err(|_| io::ErrorKind::BrokenPipe)?;
        std::thread::sleep(self.1.rest(Instant::now()));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Fetches a snapshot and hands it to apply by `deliver`, which says whether apply takes work still. Runs on the
/// transport's runtime.
pub(crate) async fn install(
    shared: Arc<Shared>,
    from: RaftId,
    position: LogPosition,
    descriptor: Vec<u8>,
    deliver: impl FnOnce(ApplyWork) -> bool + Send,
) {
    let started = Instant::now();
    let fetched = match shared.link.get() {
        Some(link) => link.fetch(from, kind::SNAPSHOT, descriptor.into()).await,
        None => Err("peer transport is not configured".to_owned()),
    };
    let fetched = fetched.and_then(|received| {
        let members = Roster::decode(&received.meta.conf_state);
        let (index, term) = received.state.applied();
        match members {
            Some(members) if (LogPosition { index, term }) == position => Ok((received.state, members)),
            Some(_) => Err("snapshot ends at a different log position than the leader announced".to_owned()),
            None => Err("snapshot contains a corrupt membership record".to_owned()),
        }
    });
    shared.metrics.snapshots_received.one(fetched.is_ok());
    let delivered = match fetched {
        Ok((state, roster)) => {
            tracing::info!(%from, %position, took = ?started.elapsed(), "fetched a snapshot");
            let work = ApplyWork::Install {
                state: Box::new(state),
                roster: Box::new(roster),
                position,
            };
            deliver(work)
        }
        Err(why) => {
            tracing::warn!(%from, %position, why, "a snapshot could not be fetched");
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

/// Fetches rows by a stream of this kind.
pub(super) async fn fetch(peers: &Peers, from: RaftId, kind: u16, head: &[u8]) -> Result<Received, String> {
    let stream = peers.bulk(from, kind, head).await;
    receive(stream.map_err(|error| error.to_string())?.reader).await
}

async fn receive(mut reader: BulkReader) -> Result<Received, String> {
    let (pieces, mut packed) = mpsc::channel::<Bytes>(PIECES);
    let unpack = tokio::task::spawn_blocking(move || {
        let mut receiver = Receiver::new(SNAPSHOT_MAX_BYTES);
        while let Some(piece) = packed.blocking_recv() {
            receiver.push(&piece)?;
        }
        receiver.finish()
    });
    while let Some(piece) = moving(reader.read()).await.map_err(|error| error.to_string())? {
        if pieces.send(piece).await.is_err() {
            // It has stopped at damage, and says so below.
            break;
        }
    }
    drop(pieces);
    let unpacked = unpack.await.map_err(|error| error.to_string())?;
    unpacked.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use futures_util::future::{self, BoxFuture};
    use lictor_peer::{ClusterId, Config, Handler, Identity, Limits, Peers, Remote, Security};
    use lictor_proto::v1::KvSet;
    use lictor_proto::{Command, Term};
    use lictor_state::Effects;
    use tokio::net::TcpListener;
    use tokio::task::JoinHandle;
    use uuid::Uuid;

    use super::*;

    /// Hands out the streams that are opened to it.
    struct Streams(mpsc::Sender<BulkStream>);

    impl Handler for Streams {
        fn admit(&self, _: &Remote) -> Result<(), String> {
            Ok(())
        }

        fn raft(&self, _: RaftId, _: Bytes) {}

        fn call(&self, _: &Arc<Remote>, _: u16, _: Bytes) -> BoxFuture<'static, Bytes> {
            Box::pin(future::ready(Bytes::new()))
        }

        fn bulk(&self, _: &Arc<Remote>, _: u16, _: Bytes, stream: BulkStream) -> BoxFuture<'static, ()> {
            self.0.try_send(stream).unwrap();
            Box::pin(future::pending())
        }

        fn connected(&self, _: RaftId) {}

        fn unreachable(&self, _: RaftId) {}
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
            security: Security::open(),
            limits: Limits::default(),
        };
        Peers::new(config, Arc::new(Streams(streams)))
    }

    /// A stream between two servers, both its ends, and what keeps it.
    async fn stream() -> (BulkStream, BulkStream, [Peers; 2]) {
        let (streams, mut opened) = mpsc::channel(1);
        let (here, there) = (peers(1, streams.clone()), peers(2, streams));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        there.serve(listener);
        here.set_address(RaftId(2), &address);
        let ours = here.bulk(RaftId(2), kind::SNAPSHOT, b"").await.unwrap();
        let theirs = opened.recv().await.unwrap();
        (ours, theirs, [here, there])
    }

    /// Has the time that it waits for pass at once, until it is done.
    async fn given_up<T>(task: JoinHandle<T>) -> T {
        let began = std::time::Instant::now();
        while !task.is_finished() {
            assert!(
                began.elapsed() < Duration::from_secs(60),
                "stalled transfer did not time out"
            );
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        task.await.unwrap()
    }

    #[tokio::test]
    async fn a_sender_that_stands_still_is_given_up() {
        let (ours, mut theirs, _peers) = stream().await;
        let mut rows = Vec::new();
        let state = State::default();
        snapshot::write(&state, &state.meta(), &mut rows).unwrap();
        theirs.writer.write(&rows[..rows.len() / 2]).await.unwrap();
        tokio::time::pause();

        let received = given_up(tokio::spawn(receive(ours.reader))).await;

        assert_eq!(received.err().as_deref(), Some("timed out"));
    }

    #[tokio::test]
    async fn a_receiver_that_stands_still_is_given_up() {
        let mut state = State::default();
        let mut noise = 1_u64;
        // More than any connection holds.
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

        let pace = Pace::new(LogIndex::default, Instant::now());
        let sending = send_rows(pace, state, Vec::new(), theirs.writer);
        let sent = given_up(tokio::spawn(sending)).await;

        assert_eq!(sent.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn a_sender_rests_three_times_as_long_as_it_worked_while_clients_write() {
        let (applied, began) = (Arc::new(Mutex::new(0)), Instant::now());
        let shown = Arc::clone(&applied);
        let mut pace = Pace::new(move || LogIndex(*shown.lock()), began);
        let mut rest_at = |ms, index| {
            *applied.lock() = index;
            pace.rest(began + Duration::from_millis(ms)).as_millis()
        };

        assert_eq!(rest_at(5, 0), 0);
        assert_eq!(rest_at(12, 1), 21);
        assert_eq!(rest_at(36, 2), 9, "pause time must not count as work time");
        assert_eq!(rest_at(50, 2), 0);
        assert_eq!(rest_at(9000, 3), REST_MAX.as_millis());
    }
}
