//! The deadline of a forwarded read. It is fixed when the read arrives, and applies to all attempts together.
//!
//! A server that responds enforces the deadline itself, because each attempt carries the time that has already
//! passed. The agent's own timer covers a server that has stalled or is cut off.

use std::future::pending;
use std::time::{Duration, Instant};

use lictor_node::{Consistency, Node};
use lictor_proto::go_compat;
use tokio::time::{sleep, sleep_until};

use super::RETRY_TIMEOUT;
use super::connection_pool::ConnPool;
use crate::request::context;
use crate::request::query_string::Query;

/// Time allowed for the transit of a response that a server sends at the last moment.
const TRANSIT_GRACE: Duration = Duration::from_millis(500);

/// The conditions under which the agent stops waiting for the response to a read.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReadDeadline {
    arrived: Instant,
    /// The latest time at which a working server responds. `None` if the request has no valid `?wait`: the
    /// server then applies its own default, which the agent does not know, or rejects the request.
    latest: Option<Instant>,
    is_stale: bool,
}

impl ReadDeadline {
    pub(super) fn new(query: Query<'_>, arrived: Instant) -> Self {
        Self {
            arrived,
            latest: longest_response_time(query).and_then(|time| arrived.checked_add(time)),
            is_stale: matches!(context::consistency(query), Ok(Consistency::Stale)),
        }
    }

    /// Waits until the read must fail, and returns the error message.
    pub(super) async fn passed(self, node: &Node, pool: &ConnPool) -> String {
        let reason = tokio::select! {
            () = self.leader_lost(node) => "No cluster leader",
            () = self.overdue(pool) => "rpc error making call: i/o deadline reached",
        };
        node.upstream_server()
            .map_or_else(|| node.explain_missing_server(), |_| reason.to_owned())
    }

    /// Waits until the response is overdue. A server that is still sending other responses may
    /// finish its backlog, because an error would only make the client add to its load.
    async fn overdue(self, pool: &ConnPool) {
        let Some(latest) = self.latest else {
            return pending().await;
        };
        sleep_until(latest.into()).await;
        loop {
            let before = pool.responses_received();
            // Box this rarely used timer, so that it does not enlarge the future of every blocking query.
            Box::pin(sleep(TRANSIT_GRACE)).await;
            if pool.responses_received() == before {
                return;
            }
        }
    }

    /// Waits until the agent has lost contact with the leader, and the read has been held for as long as a
    /// server would hold it. Never returns for a stale read.
    pub(super) async fn leader_lost(self, node: &Node) {
        if self.is_stale {
            return pending().await;
        }
        let held_until = self.arrived + RETRY_TIMEOUT;
        loop {
            node.leader_contact_lost().await;
            if Instant::now() >= held_until {
                return;
            }
            // Box this rarely used timer, so that it does not enlarge the future of every blocking query.
            Box::pin(sleep_until(held_until.into())).await;
        }
    }
}

/// Returns the longest time that a working server can take to respond, if the query has a valid `?wait`.
fn longest_response_time(query: Query<'_>) -> Option<Duration> {
    let nanos = go_compat::parse_duration(&query.non_empty("wait")?).ok()?;
    let wait = Duration::from_nanos(u64::try_from(nanos).ok().filter(|nanos| *nanos > 0)?);
    Some((wait + wait / 16).max(RETRY_TIMEOUT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_time_covers_wait_jitter_and_the_hold_timeout() {
        let millis =
            |query: &str| longest_response_time(Query::new(query.as_bytes())).map(|time| time.as_millis());

        assert_eq!(millis("index=1&wait=16s"), Some(17_000));
        assert_eq!(millis("wait=0m16%2E0s&wait=1s"), Some(17_000));
        assert_eq!(millis("wait=1ms"), Some(7000));
        assert!(millis("wait=2562047h").is_some());
        for query in ["index=1", "wait=", "wait=0", "wait=-1s", "wait=10", "wait=junk"] {
            assert_eq!(millis(query), None, "{query}");
        }
    }
}
