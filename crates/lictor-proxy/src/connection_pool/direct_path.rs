//! The *direct path*: a client agent's extra connection to the leader. Requests that only the leader can answer use it
//! instead of the agent's upstream server, which saves a round trip.
//!
//! ```text
//! closed ── two requests ──> opening: random delay, dial ──> open ── idle, or another leader ──> closed
//!    ^                               │ refused or unreachable    │ lost, or a ping is late
//!    └─────────── back-off ──────────┴───────────────────────────┘
//! ```
//!
//! The path is only an optimization. No request waits for it to open, and the requests in flight continue at the upstream
//! server when it closes. A leader that is slow but responds to pings keeps them, because a repeat would add to its load.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use h2::{Ping, PingPong};
use lictor_node::Destination;
use lictor_proto::RaftId;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    ConnPool, ConnUsage, IDLE_TIMEOUT, PING_INTERVAL, PooledConn, RequestClass, StreamPermit, handshake,
};

const CLASS: RequestClass = RequestClass::Small;
/// How long requests wait on a silent connection before the agent pings the leader.
const PING_AFTER: Duration = Duration::from_millis(100);
/// Timeout of a ping to the leader, before the allowance for a slow link. If the leader is paused, its requests thus
/// move to the upstream server at about the time at which a new leader is elected.
const PING_TIMEOUT: Duration = Duration::from_millis(400);
/// The most that a slow link adds to [`PING_TIMEOUT`].
const PING_ALLOWANCE_MAX: Duration = Duration::from_secs(1);
/// The delay after a first failure. It doubles with each further one, up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The state of a client agent's direct connection to the leader.
#[derive(Debug, Default)]
pub(super) struct DirectPath {
    phase: Phase,
    schedule: DialSchedule,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Closed,
    Opening,
    Open(Arc<PooledConn>, Arc<Signals>),
}

/// The signals between the task that drives the connection to the leader and the requests that use it.
#[derive(Debug, Default)]
struct Signals {
    /// Notified by each request.
    used: Notify,
    /// Cancelled when the requests must continue at the upstream server.
    abandoned: CancellationToken,
}

/// Decides when to dial the leader.
#[derive(Debug, Default)]
struct DialSchedule {
    last_request: Option<Instant>,
    /// The last failure to use the direct path: the leader's ID, the time, and the delay before that leader is dialed again.
    failure: Option<(RaftId, Instant, Duration)>,
}

/// The task that opens and drives one connection.
struct Driver {
    pool: Weak<ConnPool>,
    destination: Destination,
    leader: RaftId,
    signals: Arc<Signals>,
    usage: Arc<ConnUsage>,
    /// True until this task has closed the path. It keeps the task from closing a newer connection afterwards.
    is_current: AtomicBool,
}

impl ConnPool {
    /// Acquires a stream on the connection to the leader, if that is open and has capacity. If it is closed, may start
    /// to open it for later requests.
    ///
    /// If the returned token is cancelled before the response arrives, the caller must retry the request at the upstream server.
    pub(crate) fn acquire_direct(self: &Arc<Self>) -> Option<(StreamPermit, CancellationToken)> {
        let leader = self.destination.direct_leader()?;
        let path = &mut *self.direct.lock();
        match &path.phase {
            Phase::Open(conn, signals) if conn.key_generation != self.destination.key_generation() => {
                signals.abandoned.cancel();
            }
            Phase::Open(conn, signals) => {
                let has_room = conn.usage.open() < self.limits(CLASS).streams as usize;
                // `try_acquire` marks the connection to the upstream server as used, so that it is not closed as idle.
                // Otherwise all agents would have to dial their upstream servers at once when the leader fails.
                if conn.server == leader && has_room && self.try_acquire(CLASS).is_some() {
                    signals.used.notify_one();
                    return Some((self.permit_on(conn), signals.abandoned.clone()));
                }
            }
            Phase::Closed => {
                if path.schedule.record_request(leader, Instant::now()) {
                    path.phase = Phase::Opening;
                    self.runtime.spawn(Driver::new(self, leader).run());
                }
            }
            Phase::Opening => {}
        }
        None
    }
}

impl DialSchedule {
    /// Records a request that finds the path closed, and returns whether to dial the leader. Dials only if the previous request
    /// was less than [`IDLE_TIMEOUT`] ago, because the connection would otherwise be closed as idle before its first use.
    fn record_request(&mut self, leader: RaftId, now: Instant) -> bool {
        let is_frequent = (self.last_request.replace(now)).is_some_and(|last| now - last < IDLE_TIMEOUT);
        let is_backing_off =
            (self.failure).is_some_and(|(failed, at, delay)| failed == leader && now - at < delay);
        is_frequent && !is_backing_off
    }

    /// Records a failure and doubles the backoff. Returns whether this is the first failure of a series.
    ///
    /// A successful dial does not reset the backoff. On a link that passes handshakes but drops large packets, the
    /// agent would otherwise reopen the path every second, and delay requests each time.
    fn record_failure(&mut self, leader: RaftId, now: Instant) -> bool {
        let earlier =
            (self.failure).filter(|(failed, at, _)| *failed == leader && now - *at < 3 * BACKOFF_MAX);
        let delay = earlier.map_or(BACKOFF_MIN, |(.., delay)| BACKOFF_MAX.min(2 * delay));
        self.failure = Some((leader, now, delay));
        earlier.is_none()
    }
}

impl Driver {
    fn new(pool: &Arc<ConnPool>, leader: RaftId) -> Self {
        Self {
            pool: Arc::downgrade(pool),
            destination: pool.destination.clone(),
            leader,
            signals: Arc::default(),
            usage: Arc::default(),
            is_current: true.into(),
        }
    }

    async fn run(self) {
        let superseded = async {
            tokio::select! {
                () = self.destination.direct_leader_replaced(self.leader) => {}
                () = self.signals.abandoned.cancelled() => {}
            }
        };
        let mut connection = pin!(self.connect_and_drive());
        tokio::select! {
            biased;
            () = superseded => self.close(None),
            result = &mut connection => return self.close(result.err().as_deref()),
        }
        // The path is closed to new requests. Keep driving the connection for the responses that are partly sent to
        // their API clients, because those requests cannot be retried.
        if self.usage.open() > 0 {
            drop(connection.await);
        }
    }

    /// Opens the path, and returns once the connection is no longer needed. Returns the reason if it fails.
    async fn connect_and_drive(&self) -> Result<(), String> {
        sleep(self.destination.direct_dial_delay()).await;
        let (dialed, key_generation) = (Instant::now(), self.destination.key_generation());
        let stream = self.destination.open_direct_tunnel(self.leader).await;
        let stream = stream.map_err(|error| error.to_string())?;
        let handshake = handshake(stream, CLASS.limits(false), Arc::clone(&self.usage));
        let (sender, mut connection) = handshake.await.map_err(|error| error.to_string())?;
        let (pings, unused) = (connection.ping_pong(), CancellationToken::new());
        let conn = Arc::new(PooledConn {
            server: self.leader,
            key_generation,
            class: CLASS,
            usage: Arc::clone(&self.usage),
            sender,
            _close_guard: unused.clone().drop_guard(),
        });
        if let Some(pool) = self.pool.upgrade() {
            pool.direct.lock().phase = Phase::Open(conn, Arc::clone(&self.signals));
            tracing::debug!(leader_id = %self.leader, "opened a direct connection to the leader");
        }
        let ping_timeout = PING_TIMEOUT + dialed.elapsed().min(PING_ALLOWANCE_MAX);
        tokio::select! {
            biased;
            ended = connection => Err(ended.err().map_or_else(|| "connection closed".to_owned(), |error| error.to_string())),
            () = unused.cancelled() => Ok(()),
            result = self.ping_while_waiting(pings, ping_timeout) => result,
        }
    }

    /// Pings the leader when requests are in flight and no data has arrived for [`PING_AFTER`]. Closes the path if a
    /// ping times out. Returns `Ok` once the connection is idle, or an error once it is dead.
    async fn ping_while_waiting(
        &self,
        pings: Option<PingPong>,
        ping_timeout: Duration,
    ) -> Result<(), String> {
        let mut pings = pings.ok_or("the connection cannot be pinged")?;
        while self.usage.open() > 0 || timeout(IDLE_TIMEOUT, self.signals.used.notified()).await.is_ok() {
            let before = self.usage.bytes_received();
            sleep(PING_AFTER).await;
            if self.usage.open() == 0 || self.usage.bytes_received() != before {
                continue;
            }
            let mut pong = pin!(pings.ping(Ping::opaque()));
            let pong = if let Ok(pong) = timeout(ping_timeout, &mut pong).await {
                pong
            } else {
                self.close(Some("ping timeout"));
                // Give the pong more time before dropping the connection. On a slow link, it may only be queued behind
                // a large response that an API client is still receiving.
                timeout(PING_INTERVAL, pong).await.map_err(|_| "ping timeout")?
            };
            pong.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Closes the path, and moves its requests to the upstream server. Only the first call has an effect.
    fn close(&self, failure: Option<&str>) {
        self.signals.abandoned.cancel();
        let Some(pool) = self
            .pool
            .upgrade()
            .filter(|_| self.is_current.swap(false, Ordering::Relaxed))
        else {
            return;
        };
        let mut path = pool.direct.lock();
        path.phase = Phase::Closed;
        if let Some(error) = failure
            && path.schedule.record_failure(self.leader, Instant::now())
        {
            tracing::info!(
                leader = self.destination.direct_address(self.leader),
                error,
                "failed to reach the leader directly; requests go through the upstream server meanwhile"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: RaftId = RaftId(1);

    #[test]
    fn only_a_second_request_within_the_idle_timeout_dials() {
        let (mut schedule, start) = (DialSchedule::default(), Instant::now());

        let dials = [0, 40, 80, 100]
            .map(|seconds| schedule.record_request(LEADER, start + Duration::from_secs(seconds)));

        assert_eq!(dials, [false, false, false, true]);
    }

    #[test]
    fn unreachable_leader_is_dialed_ever_more_rarely_and_its_successor_at_once() {
        let (mut schedule, start) = (DialSchedule::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);

        let dials = (0..200).filter(|&second| {
            let is_due = schedule.record_request(LEADER, at(second));
            if is_due {
                assert_eq!(schedule.record_failure(LEADER, at(second)), second == 1);
            }
            is_due
        });

        assert_eq!(dials.collect::<Vec<_>>(), [1, 2, 4, 8, 16, 32, 64, 124, 184]);
        assert!(schedule.record_request(RaftId(2), at(200)));
    }
}
