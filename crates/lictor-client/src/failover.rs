//! Chooses among the addresses of a client, and moves requests away from an agent that has failed.
//!
//! ```text
//! first request ──> survey all addresses ──> chosen agent ── an error, or 2 s without a response ──> probe it
//!                            ^                    ^───────────────── it has a leader ─────────────────┤
//!                            └──────────────────────────────────────── otherwise ────────────────────┘
//! ```
//!
//! A survey also asks each agent for its cluster. A lock would otherwise have two holders after a failover to another one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::agent::Agent;
use crate::{ApiRequest, ApiResponse, ClientError};

/// Time without a response after which the agent is probed. A paused process still acknowledges TCP's keepalive probes.
const PROBE_AFTER: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of the first survey, and of each later one.
const FIRST_SURVEY_TIMEOUT: Duration = Duration::from_secs(10);
const SURVEY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a survey waits for the other addresses once one has responded.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(500);

/// The agents of a client, of which there is at least one.
#[derive(Debug)]
pub(crate) struct Agents {
    all: Vec<Arc<Agent>>,
    /// The position of the agent in use.
    chosen: AtomicUsize,
    /// Whether `chosen` is valid. With several addresses, that takes a survey.
    is_chosen: AtomicBool,
    has_responded: AtomicBool,
    /// Locked for the duration of a probe or survey, so that concurrent requests share it.
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    cluster: Cluster,
    /// The positions of the agents that belonged to that cluster when they last responded.
    members: Vec<usize>,
    /// When the last complete probe began.
    probed_at: Option<Instant>,
}

/// The identity of a cluster.
#[derive(Debug, Clone, Default)]
struct Cluster {
    /// Consul reports none.
    id: Option<String>,
    voters: Vec<String>,
}

impl Cluster {
    fn is_same(&self, other: &Self) -> bool {
        match (&self.id, &other.id) {
            (Some(id), Some(other)) => id == other,
            _ => self.voters.iter().any(|voter| other.voters.contains(voter)),
        }
    }
}

/// An agent's response to a survey.
#[derive(Debug)]
struct Report {
    position: usize,
    cluster: Cluster,
    has_leader: bool,
}

impl Agents {
    pub(crate) fn new(all: Vec<Arc<Agent>>) -> Self {
        Self {
            is_chosen: (all.len() == 1).into(),
            all,
            chosen: AtomicUsize::default(),
            has_responded: AtomicBool::default(),
            known: Mutex::default(),
        }
    }

    pub(crate) fn current(&self) -> &Arc<Agent> {
        &self.all[self.chosen()]
    }

    /// Returns whether any request has succeeded, which shows that the address is right.
    pub(crate) fn has_responded(&self) -> bool {
        self.has_responded.load(Ordering::Relaxed)
    }

    /// Runs `send` at the chosen agent. If that fails and `request` allows it, runs it again, at most once for each address.
    pub(crate) async fn run<'a, T, F: Future<Output = Result<T, ClientError>>>(
        &'a self,
        request: &ApiRequest,
        target: &str,
        send: impl Fn(&'a Agent) -> F,
    ) -> Result<T, ClientError> {
        self.choose_first().await?;
        let mut repeats_left = self.all.len() - 1;
        loop {
            let position = self.chosen();
            let agent = &self.all[position];
            let result = tokio::select! {
                biased;
                result = send(agent) => result,
                () = self.abandoned(position, request), if self.all.len() > 1 => {
                    Err(agent.transport_error(request, target, "the agent has stopped responding".to_owned(), true))
                }
            };
            let error = match result {
                Err(error) if error.is_retryable() && self.all.len() > 1 => error,
                result => {
                    self.has_responded.fetch_or(result.is_ok(), Ordering::Relaxed);
                    return result;
                }
            };
            self.check(position, Instant::now()).await;
            let may_succeed = self.chosen() != position || matches!(error, ClientError::Transport { .. });
            let is_safe = request.is_idempotent || !error.is_outcome_unknown();
            if !may_succeed || !is_safe || repeats_left == 0 {
                return Err(error);
            }
            repeats_left -= 1;
        }
    }

    fn chosen(&self) -> usize {
        self.chosen.load(Ordering::Acquire)
    }

    async fn choose_first(&self) -> Result<(), ClientError> {
        if self.is_chosen.load(Ordering::Acquire) {
            return Ok(());
        }
        let mut known = self.known.lock().await;
        if self.is_chosen.load(Ordering::Acquire) {
            return Ok(());
        }
        let reports = self.survey(FIRST_SURVEY_TIMEOUT, |_| false).await?;
        let first = &reports[0];
        if let Some(other) = reports
            .iter()
            .find(|other| !other.cluster.is_same(&first.cluster))
        {
            let [first, other] = [first, other].map(|report| &self.all[report.position].address);
            return Err(ClientError::Setup(format!(
                "{first} and {other} belong to different clusters; list only the addresses of one cluster"
            )));
        }
        known.cluster = first.cluster.clone();
        self.choose(&mut known, &reports);
        self.is_chosen.store(true, Ordering::Release);
        Ok(())
    }

    /// Waits until a request must leave the agent at `position`. A write that cannot be repeated stays for as long as that agent
    /// responds to probes, because only the agent can report its outcome.
    async fn abandoned(&self, position: usize, request: &ApiRequest) {
        loop {
            let since = Instant::now();
            sleep(PROBE_AFTER).await;
            self.check(position, since).await;
            if self.chosen() != position && (request.is_idempotent || self.probe(position).await.is_none()) {
                return;
            }
        }
    }

    /// Replaces the agent at `position` if it is silent or has no leader, and another one is better. Does nothing if it has
    /// been replaced already, or has been probed after `since`.
    async fn check(&self, position: usize, since: Instant) {
        let mut known = self.known.lock().await;
        if self.chosen() != position || known.probed_at > Some(since) {
            return;
        }
        let started = Instant::now();
        if self.probe(position).await != Some(true) {
            let is_enough = |report: &Report| report.has_leader && report.cluster.is_same(&known.cluster);
            if let Ok(reports) = self.survey(SURVEY_TIMEOUT, is_enough).await {
                self.choose(&mut known, &reports);
            }
        }
        known.probed_at = Some(started);
    }

    /// Returns whether an agent has a leader, or `None` if it does not respond.
    async fn probe(&self, position: usize) -> Option<bool> {
        timeout(PROBE_TIMEOUT, has_leader(&self.all[position]))
            .await
            .ok()?
            .ok()
    }

    /// Asks all agents on new connections, and stops early at a report that `is_enough`. Returns at least one report, in the
    /// order of the addresses.
    async fn survey(
        &self,
        limit: Duration,
        is_enough: impl Fn(&Report) -> bool,
    ) -> Result<Vec<Report>, ClientError> {
        let ask = |position: usize| async move { (position, report(&self.all[position], position).await) };
        let mut asking: FuturesUnordered<_> = (0..self.all.len()).map(ask).collect();
        let mut errors: Vec<_> = self
            .all
            .iter()
            .map(|agent| format!("{} did not respond", agent.address))
            .collect();
        let (mut reports, mut deadline) = (Vec::new(), Instant::now() + limit);
        while let Ok(Some((position, result))) = timeout_at(deadline, asking.next()).await {
            match result {
                Ok(report) => {
                    deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
                    let is_done = is_enough(&report);
                    reports.push(report);
                    if is_done {
                        break;
                    }
                }
                Err(error @ ClientError::Transport { .. }) => errors[position] = error.to_string(),
                Err(error) => errors[position] = format!("{}: {error}", self.all[position].address),
            }
        }
        reports.sort_by_key(|report| report.position);
        if reports.is_empty() {
            return Err(ClientError::NoAgent(errors));
        }
        Ok(reports)
    }

    fn choose(&self, known: &mut Known, reports: &[Report]) {
        if let Some(position) = known.best(reports, self.chosen()) {
            self.chosen.store(position, Ordering::Release);
        }
        let others = self
            .all
            .iter()
            .enumerate()
            .filter(|(position, _)| *position != self.chosen());
        others.for_each(|(_, agent)| agent.disconnect());
    }
}

impl Known {
    /// Takes in the reports, and returns the position of the best agent of the known cluster.
    fn best(&mut self, reports: &[Report], current: usize) -> Option<usize> {
        // A recovery from quorum loss gives a cluster a new ID at its old addresses. An address that has never been seen to
        // belong to the cluster proves no such thing.
        let same = reports
            .iter()
            .find(|report| report.cluster.is_same(&self.cluster));
        let successor = reports
            .iter()
            .find(|report| self.members.contains(&report.position));
        self.cluster = same.or(successor)?.cluster.clone();
        self.members
            .retain(|member| reports.iter().all(|report| report.position != *member));
        let members = reports
            .iter()
            .filter(|report| report.cluster.is_same(&self.cluster));
        self.members.extend(members.clone().map(|report| report.position));
        let best = members.min_by_key(|report| (!report.has_leader, report.position != current))?;
        Some(best.position)
    }
}

async fn report(agent: &Agent, position: usize) -> Result<Report, ClientError> {
    agent.disconnect();
    let response = status(agent, ApiRequest::get("status/peers").with("explain", "")).await?;
    let cluster = Cluster {
        id: response.header("X-Lictor-Cluster").map(str::to_owned),
        voters: response.json()?,
    };
    if cluster.voters.is_empty() {
        return Err(ClientError::InvalidResponse(
            "the agent has not joined a cluster".to_owned(),
        ));
    }
    Ok(Report {
        position,
        cluster,
        has_leader: has_leader(agent).await?,
    })
}

async fn has_leader(agent: &Agent) -> Result<bool, ClientError> {
    let leader: String = status(agent, ApiRequest::get("status/leader")).await?.json()?;
    Ok(!leader.is_empty())
}

/// Sends a request about the agent's own datacenter.
async fn status(agent: &Agent, request: ApiRequest) -> Result<ApiResponse, ClientError> {
    let target = request.target(std::iter::empty());
    agent.send(&request, &target).await?.require_found()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(position: usize, id: &str, has_leader: bool) -> Report {
        let cluster = Cluster {
            id: Some(id.to_owned()),
            voters: vec!["127.0.0.1:8300".to_owned()],
        };
        Report {
            position,
            cluster,
            has_leader,
        }
    }

    fn known() -> Known {
        Known {
            cluster: report(0, "a", true).cluster,
            members: vec![0, 1],
            probed_at: None,
        }
    }

    #[test]
    fn agent_with_a_leader_is_preferred_and_then_the_current_one() {
        assert_eq!(
            known().best(&[report(0, "a", false), report(1, "a", true)], 0),
            Some(1)
        );
        assert_eq!(
            known().best(&[report(0, "a", false), report(1, "a", false)], 1),
            Some(1)
        );
    }

    #[test]
    fn another_cluster_is_followed_only_if_it_has_replaced_the_known_one() {
        assert_eq!(known().best(&[report(2, "b", true)], 0), None);
        assert_eq!(
            known().best(&[report(0, "b", true), report(1, "a", false)], 0),
            Some(1)
        );
        assert_eq!(known().best(&[report(1, "b", true)], 0), Some(1));
    }

    #[test]
    fn address_that_has_moved_to_another_cluster_is_not_followed_later() {
        let mut known = known();
        known.best(&[report(0, "b", true), report(1, "a", true)], 0);

        assert_eq!(known.best(&[report(0, "b", true)], 1), None);
    }

    #[test]
    fn clusters_without_ids_are_the_same_if_they_share_a_voter() {
        let cluster = |voters: [&str; 2]| Cluster {
            id: None,
            voters: voters.map(str::to_owned).into(),
        };

        assert!(cluster(["a", "b"]).is_same(&cluster(["b", "c"])));
        assert!(!cluster(["a", "b"]).is_same(&cluster(["c", "d"])));
    }
}
