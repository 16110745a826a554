//! The deadline of a forwarded read. It is fixed when the read arrives, and applies to all attempts together.
//!
//! A server that responds enforces the deadline itself, because each attempt carries the time that has already
//! passed. The server cannot know how long an attempt was in transit, so the agent repeats one whose response is late. The
//! agent's own timer covers a server that has stalled or is cut off.

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lictor_node::{Destination, hold_timeout};
use lictor_proto::limits::wait_jitter_max;
use parking_lot::Mutex;
use tokio::time::{sleep, sleep_until};

use crate::ForwardedRequest;
use crate::connection_pool::ConnUsage;

/// Time allowed for the transit of a response that a server sends at the last moment.
const TRANSIT_GRACE: Duration = Duration::from_millis(500);
/// How late a response may be before the query is repeated. The rest of [`TRANSIT_GRACE`] is left for that attempt.
const REPEAT_AFTER: Duration = Duration::from_millis(250);

/// The connection of a read's latest attempt, if there has been one.
pub(crate) type LatestConn = Mutex<Option<Arc<ConnUsage>>>;

/// The conditions under which the agent stops waiting for the response to a read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadDeadline {
    arrived: Instant,
    /// The latest time at which a working server responds. `None` if the request has no valid `?wait`: the
    /// server then applies its own default, which the agent does not know, or rejects the request.
    latest: Option<Instant>,
    is_stale: bool,
}

impl ReadDeadline {
    pub(crate) fn new(request: &ForwardedRequest, arrived: Instant) -> Self {
        Self {
            arrived,
            latest: request
                .wait
                .and_then(|wait| arrived.checked_add(longest_response_time(wait))),
            is_stale: request.is_stale,
        }
    }

    /// Waits until the read must fail, and returns the error message.
    pub(crate) async fn passed(self, destination: &Destination, conn: &LatestConn) -> String {
        let reason = tokio::select! {
            () = self.leader_lost(destination) => "No cluster leader",
            () = self.overdue(conn) => "rpc error making call: i/o deadline reached",
        };
        destination
            .server()
            .map_or_else(|| destination.explain_missing_server(), |_| reason.to_owned())
    }

    /// Waits until the response is overdue. A server that is still sending other responses may
    /// finish its backlog, because an error would only make the client add to its load.
    ///
    /// Only data on the read's own connection extends the wait. After a short network outage, that connection may wait
    /// for seconds to retransmit while the others already work again, and their traffic must not keep the read waiting.
    async fn overdue(self, conn: &LatestConn) {
        let Some(latest) = self.latest else {
            return pending().await;
        };
        sleep_until(latest.into()).await;
        loop {
            let before = conn.lock().clone().map(|conn| (conn.bytes_received(), conn));
            // Box this rarely used timer, so that it does not enlarge the future of every blocking query.
            Box::pin(sleep(TRANSIT_GRACE)).await;
            if before.is_none_or(|(bytes, conn)| conn.bytes_received() == bytes) {
                return;
            }
        }
    }

    /// Waits until the agent has lost contact with the leader, and the read has been held for as long as a
    /// server would hold it. Never returns for a stale read.
    pub(crate) async fn leader_lost(self, destination: &Destination) {
        if self.is_stale {
            return pending().await;
        }
        let held_until = self.arrived + hold_timeout();
        loop {
            destination.leader_contact_lost().await;
            if Instant::now() >= held_until {
                return;
            }
            // Box this rarely used timer, so that it does not enlarge the future of every blocking query.
            Box::pin(sleep_until(held_until.into())).await;
        }
    }
}

/// Waits until the attempt that was sent at `sent` must be repeated. Never returns for an attempt that was sent after
/// that time, because the server responds to it without waiting.
pub(crate) async fn attempt_late(request: &ForwardedRequest, sent: Instant) {
    let due = request.wait.and_then(|wait| {
        request
            .arrived
            .checked_add(wait + wait_jitter_max(wait) + REPEAT_AFTER)
    });
    match due.filter(|due| sent < *due) {
        Some(due) => sleep_until(due.into()).await,
        None => pending().await,
    }
}

/// Returns the longest time that a working server can take to respond to a query with this `?wait`.
fn longest_response_time(wait: Duration) -> Duration {
    (wait + wait_jitter_max(wait)).max(hold_timeout())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_time_covers_wait_jitter_and_the_hold_timeout() {
        let millis = |wait| longest_response_time(Duration::from_millis(wait)).as_millis();

        assert_eq!([16_000, 1].map(millis), [17_000, 7000]);
    }
}
