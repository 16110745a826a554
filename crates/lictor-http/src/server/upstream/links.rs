//! The connections of a client agent to the server that it attends: HTTP/2, and so many that no request waits for another.
//!
//! ```text
//! small    writes, one key, a session ──┐
//! long     lists, snapshots, uploads ───┼──> connections of their own, a further one when all are full ──> server
//! waiting  blocking queries, streams ───┘
//! ```
//! HTTP/2 bounds what is under way of one answer and of all answers of a connection. The second bound is as large as the first
//! one for every stream together, so that a client that does not read holds up its own answer alone. How many requests a
//! connection carries is counted here and not left to HTTP/2, which would queue what is above it: a request in that
//! queue is sent even when its client has long given up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::client::{self, SendRequest};
use h2::{Ping, PingPong};
use lictor_node::Node;
use lictor_proto::RaftId;
use parking_lot::Mutex;
use tokio::runtime;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{Failure, LAST_WORDS, Lost};
use crate::request::metrics::Metrics;
use crate::server::conn::TUNNEL_STREAMS_MAX;

/// A connection in use is asked for a sign of life after this time, and given up after it once more.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Requests that are alike in what they hold up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    /// Answered soon, and in few bytes.
    Small,
    /// Many bytes, one way or the other.
    Long,
    /// Answered when something changes.
    Waiting,
}

/// What the requests of a lane may take.
struct Bounds {
    /// Connections.
    links: usize,
    /// Requests on each.
    streams: u32,
    /// Bytes of each answer that are under way, or wait here for the client.
    window: u32,
}

impl Lane {
    const ALL: [Self; 3] = [Self::Small, Self::Long, Self::Waiting];

    const fn bounds(self) -> Bounds {
        const KIB: u32 = 1024;
        match self {
            Self::Small => Bounds {
                links: 4,
                streams: 1024,
                window: 64 * KIB,
            },
            Self::Long => Bounds {
                links: 4,
                streams: 256,
                window: 256 * KIB,
            },
            Self::Waiting => Bounds {
                links: 32,
                streams: TUNNEL_STREAMS_MAX,
                window: 64 * KIB,
            },
        }
    }
}

/// All connections to the attended server.
#[derive(Debug)]
pub(super) struct Links {
    node: Node,
    metrics: Arc<Metrics>,
    /// Connections live here and not on the workers, which come and go with their own clients.
    runtime: runtime::Handle,
    lanes: [Connections; Lane::ALL.len()],
    /// This agent stops: nothing is waited for.
    stopping: CancellationToken,
}

/// Those of one lane.
#[derive(Debug, Default)]
struct Connections {
    /// Held for lookups alone.
    links: Mutex<Vec<Arc<Link>>>,
    /// Held while one is made, so that a crowd makes no more than it needs.
    making: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct Link {
    server: RaftId,
    /// The cluster key that it rests on, see [`Node::key_era`].
    era: u64,
    lane: Lane,
    usage: Arc<Usage>,
    sender: SendRequest<Bytes>,
    /// Closes the connection.
    _unused: DropGuard,
}

/// What a connection and its task know of each other.
#[derive(Debug, Default)]
struct Usage {
    /// Requests under way. Only grows while the lane is locked.
    open: AtomicUsize,
    is_over: AtomicBool,
}

impl Usage {
    fn open(&self) -> usize {
        self.open.load(Ordering::Acquire)
    }
}

/// Room for one request on a connection, to be held until its answer is over.
#[derive(Debug)]
pub(super) struct Seat {
    link: Arc<Link>,
    links: Arc<Links>,
}

impl Seat {
    pub(super) fn server(&self) -> RaftId {
        self.link.server
    }

    /// To send the one request that there is room for.
    pub(super) fn sender(&self) -> SendRequest<Bytes> {
        self.link.sender.clone()
    }

    /// The connection takes no more requests.
    pub(super) fn is_over(&self) {
        self.link.usage.is_over.store(true, Ordering::Release);
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.links.metrics.passed_on.fetch_sub(1, Ordering::Relaxed);
        if self.link.usage.open.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.links.give_back(self.link.lane);
        }
    }
}

impl Links {
    /// Must be called within the runtime that connections are to live on.
    pub(super) fn new(node: Node, metrics: Arc<Metrics>) -> Self {
        Self {
            node,
            metrics,
            runtime: runtime::Handle::current(),
            lanes: Default::default(),
            stopping: CancellationToken::new(),
        }
    }

    /// Gives up all that waits, now and from now on.
    pub(super) fn stop(&self) {
        self.stopping.cancel();
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.is_cancelled()
    }

    /// Room for a request, on a new connection if need be.
    ///
    /// # Errors
    /// All connections are full that the lane may have, or none could be made by the `deadline`.
    pub(super) async fn seat(self: &Arc<Self>, lane: Lane, deadline: Instant) -> Result<Seat, Failure> {
        if let Some(seat) = self.free_seat(lane) {
            return Ok(seat);
        }
        // Few requests get here, and those that wait long are not to keep room for it.
        let made = Box::pin(tokio::time::timeout_at(deadline.into(), self.new_seat(lane)));
        made.await.unwrap_or_else(|_| {
            Err(Failure::Lost(Lost {
                why: "timeout while connecting to a server".to_owned(),
                server: None,
            }))
        })
    }

    fn free_seat(self: &Arc<Self>, lane: Lane) -> Option<Seat> {
        let (server, era) = (self.node.attended()?, self.node.key_era());
        let mut links = self.lanes[lane as usize].links.lock();
        let is_over = |link: &Link| link.usage.is_over.load(Ordering::Acquire);
        links.retain(|link| !is_over(link) && link.server == server && link.era == era);
        let has_room = |link: &&Arc<Link>| link.usage.open() < lane.bounds().streams as usize;
        // The first ones are filled first, so that the last ones get empty.
        let link = links.iter().find(has_room)?;
        Some(self.seat_on(link))
    }

    fn seat_on(self: &Arc<Self>, link: &Arc<Link>) -> Seat {
        link.usage.open.fetch_add(1, Ordering::AcqRel);
        self.metrics.passed_on.fetch_add(1, Ordering::Relaxed);
        Seat {
            link: Arc::clone(link),
            links: Arc::clone(self),
        }
    }

    async fn new_seat(self: &Arc<Self>, lane: Lane) -> Result<Seat, Failure> {
        let connections = &self.lanes[lane as usize];
        let _making = connections.making.lock().await;
        if let Some(seat) = self.free_seat(lane) {
            return Ok(seat);
        }
        let count = connections.links.lock().len();
        if count >= lane.bounds().links {
            self.metrics.not_passed_on.one();
            return Err(Failure::Busy);
        }
        let connecting = self
            .runtime
            .spawn(connect(self.node.clone(), lane, self.stopping.clone()));
        let connected = connecting.await.unwrap_or_else(|error| {
            Err(Lost {
                why: error.to_string(),
                server: None,
            })
        });
        let link = Arc::new(connected.map_err(Failure::Lost)?);
        let seat = self.seat_on(&link);
        connections.links.lock().push(link);
        Ok(seat)
    }

    /// Closes connections that nobody uses, unless they may be needed again soon: the others are half full.
    fn give_back(&self, lane: Lane) {
        let mut links = self.lanes[lane as usize].links.lock();
        let open = |link: &Arc<Link>| link.usage.open();
        let room = lane.bounds().streams as usize;
        while links.len() > 1
            && links.iter().map(open).sum::<usize>() <= (links.len() - 1) * room / 2
            && let Some(empty) = links.iter().rposition(|link| open(link) == 0)
        {
            links.swap_remove(empty);
        }
    }
}

async fn connect(node: Node, lane: Lane, stopping: CancellationToken) -> Result<Link, Lost> {
    let era = node.key_era();
    let (server, stream) = node.open_tunnel().await.map_err(|error| Lost {
        why: error.to_string(),
        server: None,
    })?;
    let Bounds { streams, window, .. } = lane.bounds();
    let handshake = client::Builder::new()
        .enable_push(false)
        .initial_window_size(window)
        .initial_connection_window_size(window * streams)
        .initial_max_send_streams(streams as usize)
        // A client that leaves while its answer comes is no fault of the server, however often that happens.
        .max_local_error_reset_streams(None)
        .handshake(stream)
        .await;
    let (sender, mut connection) = handshake.map_err(|error| Lost {
        why: error.to_string(),
        server: Some(server),
    })?;
    let (usage, unused) = (Arc::<Usage>::default(), CancellationToken::new());
    let (in_use, closing) = (Arc::clone(&usage), unused.clone());
    tokio::spawn(async move {
        let pings = connection.ping_pong();
        let given_up = async {
            // Whoever waits has time to ask another server; other answers may still come.
            node.attends_another(server).await;
            tokio::time::sleep(LAST_WORDS).await;
        };
        let why = tokio::select! {
            ended = connection => ended.err().map_or_else(|| "connection closed".to_owned(), |error| error.to_string()),
            () = silence(pings, &in_use) => "ping timeout".to_owned(),
            () = given_up, if lane == Lane::Waiting => "agent switched to another server".to_owned(),
            () = stopping.cancelled(), if lane == Lane::Waiting => "agent is shutting down".to_owned(),
            () = closing.cancelled() => "connection is no longer needed".to_owned(),
        };
        in_use.is_over.store(true, Ordering::Release);
        tracing::debug!(%server, ?lane, why, "a connection to a server ended");
    });
    Ok(Link {
        server,
        era,
        lane,
        usage,
        sender,
        _unused: unused.drop_guard(),
    })
}

/// Resolves when the server owes a sign of life. Nobody minds that of a connection without requests.
async fn silence(pings: Option<PingPong>, in_use: &Usage) {
    let Some(mut pings) = pings else {
        return std::future::pending().await;
    };
    loop {
        tokio::time::sleep(SILENCE_MAX).await;
        if in_use.open() == 0 {
            continue;
        }
        let answered = tokio::time::timeout(SILENCE_MAX, pings.ping(Ping::opaque())).await;
        if !matches!(answered, Ok(Ok(_))) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The largest window of HTTP/2.
    const WINDOW_MAX: u64 = (1 << 31) - 1;

    #[test]
    fn answers_that_nobody_reads_leave_room_for_all_others() {
        for lane in Lane::ALL {
            let Bounds { streams, window, .. } = lane.bounds();
            assert!(u64::from(streams) * u64::from(window) <= WINDOW_MAX, "{lane:?}");
            assert!(streams <= TUNNEL_STREAMS_MAX, "{lane:?}");
        }
    }
}
