//! A client agent's pool of HTTP/2 connections to its upstream server. The pool grows so that requests do not
//! queue behind each other.
//!
//! ```text
//! small     writes, single keys, sessions ──┐
//! large     lists, snapshots, uploads ──────┼──> separate connections per class, more when all are full ──> server
//! blocking  blocking queries, streams ──────┘
//! ```
//!
//! HTTP/2 has a flow-control window per stream and one per connection. The connection window is the sum of
//! all stream windows, so a client that stops reading stalls only its own response. The pool counts the
//! streams on each connection itself. HTTP/2 would queue requests above the limit, and would send them even
//! if their clients had long since disconnected.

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

/// Ping interval for connections in use, and also the ping timeout.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// A class of requests that occupy a connection in a similar way. Each class has its own connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    /// Requests that complete quickly and transfer little data.
    Small,
    /// Requests with a large request or response body.
    Long,
    /// Requests that block until something changes.
    Waiting,
}

/// The connection limits of one request class.
struct Bounds {
    /// Maximum number of connections.
    links: usize,
    /// Maximum concurrent requests per connection.
    streams: u32,
    /// Flow-control window per response: the bytes that may be in transit or buffered for the client.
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

/// The connections to the upstream server, grouped by request class.
#[derive(Debug)]
pub(super) struct Links {
    node: Node,
    metrics: Arc<Metrics>,
    /// The runtime that drives the connections. They are shared by all workers, so they do not run on any one
    /// of them.
    runtime: runtime::Handle,
    lanes: [Connections; Lane::ALL.len()],
    /// Cancelled when this agent shuts down.
    stopping: CancellationToken,
}

/// The connections of one request class.
#[derive(Debug, Default)]
struct Connections {
    /// Locked only briefly, never across an await.
    links: Mutex<Vec<Arc<Link>>>,
    /// Held while connecting, so that a burst of requests opens no more connections than it needs.
    making: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct Link {
    server: RaftId,
    /// Generation of the cluster key with which the connection was authenticated. The connection is not
    /// reused after the key changes.
    era: u64,
    lane: Lane,
    usage: Arc<Usage>,
    sender: SendRequest<Bytes>,
    /// Closes the connection when dropped.
    _unused: DropGuard,
}

/// State shared between a pooled connection and the task that drives it.
#[derive(Debug, Default)]
struct Usage {
    /// Number of requests in flight. Incremented only while the class's connection list is locked, or before
    /// the connection is added to it.
    open: AtomicUsize,
    is_over: AtomicBool,
}

impl Usage {
    fn open(&self) -> usize {
        self.open.load(Ordering::Acquire)
    }
}

/// A permit for one request on a pooled connection. Must be held until the response is complete.
#[derive(Debug)]
pub(super) struct Seat {
    link: Arc<Link>,
    links: Arc<Links>,
}

impl Seat {
    pub(super) fn server(&self) -> RaftId {
        self.link.server
    }

    /// Returns a handle for sending the one request that this permit allows.
    pub(super) fn sender(&self) -> SendRequest<Bytes> {
        self.link.sender.clone()
    }

    /// Marks the connection as closed, so that it is not used for further requests.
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
    /// Creates an empty pool. Must be called within the runtime that will drive the connections.
    pub(super) fn new(node: Node, metrics: Arc<Metrics>) -> Self {
        Self {
            node,
            metrics,
            runtime: runtime::Handle::current(),
            lanes: Default::default(),
            stopping: CancellationToken::new(),
        }
    }

    /// Closes the connections for blocking requests, including any that are opened later.
    pub(super) fn stop(&self) {
        self.stopping.cancel();
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.is_cancelled()
    }

    /// Acquires a permit for one request, opening a new connection if necessary.
    ///
    /// # Errors
    ///
    /// Returns an error if the class has its maximum number of connections and all are full, or if no
    /// connection can be established before `deadline`.
    pub(super) async fn seat(self: &Arc<Self>, lane: Lane, deadline: Instant) -> Result<Seat, Failure> {
        if let Some(seat) = self.free_seat(lane) {
            return Ok(seat);
        }
        // Box this rare path, so that it does not enlarge the future of every blocking query.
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
        // Fill the earliest connections first, so that later ones become idle and can be closed.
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

    /// Closes idle connections, as long as the remaining ones would be at most half full.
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
        // Clients that disconnect during a response cause stream resets. No number of them indicates a faulty
        // server.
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
            // Blocking requests can be retried on the new server. Other classes keep their connection,
            // because their responses may still arrive.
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

/// Completes when a ping fails or times out. Idle connections are not pinged.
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

    /// The maximum HTTP/2 flow-control window.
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
