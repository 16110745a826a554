//! The workload for the lifetime checkers. It renews one session at a steady rate without waiting for responses,
//! and creates sessions and keys that it leaves to expire.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use lictor_node::Node;
use lictor_proto::v1::{KvSet, KvSetTtl, NodeRow, Register, SessionCreate, SessionRow};
use lictor_proto::{Command, LogIndex, SessionId, Term};
use lictor_state::State;
use parking_lot::Mutex;

use super::repeated_writes::Response;
use super::{Event, World};
use crate::invariants::{CheckResult, ExpiryChecker, InvariantViolation, Timer, TimerKind};
use crate::random::fork;
use crate::server::Process;

/// The catalog node of the renewed sessions.
const RENEWED_NODE: &str = "renewed";
/// The catalog node of the sessions that are never renewed.
const IDLE_NODE: &str = "idle";
/// Time for which renewals continue after the session may have expired, so that they race with its expiry.
const LATE_RENEWALS_MS: u64 = 500;

/// The state of the workload.
#[derive(Debug, Default)]
pub(super) struct Lifetimes {
    session: SessionId,
    /// The renewals that were acknowledged since the last step, with their send times.
    acknowledged: Arc<Mutex<Vec<(SessionId, u64)>>>,
    expiries: ExpiryChecker,
    healthy: Option<HealthyLeader>,
}

/// A leader that has kept up with its log since the faults ended.
#[derive(Debug)]
struct HealthyLeader {
    term: Term,
    since_ms: u64,
    /// The end of its log at the last step.
    last: LogIndex,
}

impl World {
    /// Runs one step of the workload and of its checks.
    pub(super) fn step_lifetimes(&mut self) -> CheckResult {
        let next = 50_000 + self.random.below(150_000);
        self.schedule(next, Event::Lifetimes);
        for (id, sent) in std::mem::take(&mut *self.lifetimes.acknowledged.lock()) {
            self.model.renewals.on_renewal_acknowledged(id, sent)?;
        }
        self.check_expiries()?;
        if self.healed || self.now < self.quiet_until {
            return Ok(());
        }
        let random = &mut fork(&mut self.random);
        let (server, now) = (self.pick_mostly_leader(random), self.now / 1000);
        if now > self.model.renewals.valid_until(self.lifetimes.session) + LATE_RENEWALS_MS {
            let ttl_ms = 200 + self.random.below(600);
            let id = self.create_session(server, RENEWED_NODE, ttl_ms)?;
            self.lifetimes.session = id;
            self.model.renewals.on_create_requested(id, 2 * ttl_ms, now);
            return Ok(());
        }
        match self.random.below(30) {
            0 => {
                let ttl_ms = 200 + self.random.below(1_500 * self.lifetime_factor());
                self.create_session(server, IDLE_NODE, ttl_ms).map(drop)
            }
            1 | 2 => self.set_key_with_ttl(server),
            _ => self.renew(server),
        }
    }

    /// Returns the factor by which timers last longer than usual, so that a timer outlives several faults in the runs that
    /// inject one fault at a time.
    fn lifetime_factor(&self) -> u64 {
        if self.single_faults.is_some() { 3 } else { 1 }
    }

    fn create_session(
        &mut self,
        server: u64,
        node_name: &str,
        ttl_ms: u64,
    ) -> Result<SessionId, InvariantViolation> {
        let id = SessionId(u128::from(self.random.next_u64()).to_be_bytes());
        let register = Command::Register(Box::new(Register {
            node: Some(NodeRow {
                node: node_name.to_owned(),
                address: "127.0.0.1".to_owned(),
                ..NodeRow::default()
            }),
            ..Register::default()
        }));
        let session = Some(SessionRow {
            id: id.0.to_vec().into(),
            node: node_name.to_owned(),
            ttl_ms,
            ..SessionRow::default()
        });
        self.run_request(server, |node| async move {
            if node.propose(register).await.is_ok() {
                // Ignore the result: the workload replaces a session whose renewals fail.
                let _ = node
                    .propose(Command::SessionCreate(SessionCreate { session }))
                    .await;
            }
        })?;
        Ok(id)
    }

    /// Writes a key whose TTL is long enough to span leader changes.
    fn set_key_with_ttl(&mut self, server: u64) -> CheckResult {
        let set = Some(KvSet {
            key: format!("expiring/{}", self.sequence).into(),
            ..KvSet::default()
        });
        let ttl_ms = 1_000 + self.random.below(6_000 * self.lifetime_factor());
        self.run_request(server, |node| async move {
            // Ignore the result: the checker looks only at keys that exist.
            let _ = node.propose(Command::KvSetTtl(KvSetTtl { set, ttl_ms })).await;
        })
    }

    fn renew(&mut self, server: u64) -> CheckResult {
        let (id, now) = (self.lifetimes.session, self.now / 1000);
        let leader = self
            .servers
            .get(&server)
            .filter(|server| !server.paused && server.has_lease());
        let node = leader
            .and_then(|server| server.process.as_ref())
            .map(Process::node);
        if node.is_some_and(|node| node.status().is_leader && node.view().session(id).is_some()) {
            self.stats.renewals_at_leader += 1;
            self.model.renewals.on_renewal_at_leader(id, now);
        }
        let acknowledged = Arc::clone(&self.lifetimes.acknowledged);
        let (responses, sent) = (Arc::clone(&self.writes.responses), self.now);
        self.run_request(server, |node| async move {
            match node.sessions().renew_session(id, None).await {
                Ok(Some(_)) => acknowledged.lock().push((id, now)),
                Ok(None) => {}
                Err(error) => {
                    let error = format!("renewal: {error}");
                    responses.lock().push(Response::Failure { server, sent, error });
                }
            }
        })
    }

    /// Starts a request on a server if it is running. The request is polled at once, so that it sees the
    /// server as the caller did.
    pub(super) fn run_request<F>(&mut self, server: u64, request: impl FnOnce(Node) -> F) -> CheckResult
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.with_process(server, |process| {
            let mut request = request(process.node().clone()).boxed();
            if (&mut request).now_or_never().is_none() {
                process.spawn(request);
            }
        })
    }

    /// Records the timers of every server. Once the faults have ended, checks those of the leader.
    fn check_expiries(&mut self) -> CheckResult {
        let now = self.now / 1000;
        for server in self.servers.values() {
            let Some(state) = server.state() else { continue };
            let generation = (server.incarnation, state.replaced_at().0);
            self.lifetimes
                .expiries
                .observe(server.id, generation, timers(&state), now);
        }
        let previous = self.lifetimes.healthy.take();
        let Some(leader) = self.leader().filter(|_| self.healed) else {
            return Ok(());
        };
        let process = self
            .servers
            .get(&leader)
            .and_then(|server| server.process.as_ref());
        let status = process.map(|process| process.node().status());
        let Some(status) = status.filter(|status| status.is_leader) else {
            return Ok(());
        };
        let previous =
            previous.filter(|previous| previous.term == status.term && previous.last <= status.applied);
        let since_ms = previous.map_or(now, |previous| previous.since_ms);
        self.lifetimes.healthy = Some(HealthyLeader {
            term: status.term,
            since_ms,
            last: status.last,
        });
        self.lifetimes.expiries.check_leader(leader, since_ms, now)
    }
}

/// Returns the timers in `state` that no client renews.
pub(super) fn timers(state: &State) -> impl Iterator<Item = Timer> {
    let timer = |kind, name: &Bytes, index, duration_ms| Timer {
        kind,
        name: name.clone(),
        index,
        duration_ms,
    };
    let sessions = state.sessions_of_node(IDLE_NODE);
    let sessions =
        sessions.map(move |row| timer(TimerKind::Session, &row.id, row.create_index, 2 * row.ttl_ms));
    let delays = state.lock_delays();
    let delays = delays.map(move |row| timer(TimerKind::LockDelay, &row.key, row.set_index, row.delay_ms));
    let ttls = state.kv_ttls();
    let ttls = ttls.map(move |row| timer(TimerKind::KeyTtl, &row.key, row.set_index, row.ttl_ms));
    sessions.chain(delays).chain(ttls)
}
