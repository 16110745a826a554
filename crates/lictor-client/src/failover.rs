//! Chooses among the addresses of a client, and moves requests away from an agent that has failed.
//!
//! ```text
//! first request ──> survey all addresses ──> chosen agent ── an error, or 2 s without a response ──> probe it
//!                            ^                    ^───────────────── it has a leader ─────────────────┤
//!                            └──────────────────────────────────────── otherwise ────────────────────┘
//! ```
//!
//! A *probe* asks one agent whether it has a leader, and a *survey* asks all agents. Both hold a lock, so they run in their
//! own tasks. Otherwise a watch that its owner has stopped polling could hold that lock, and block all other requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::agent::Agent;
use crate::{ApiRequest, ClientError};

/// Time without a response after which the client asks the agent whether it has a leader. TCP keepalive is not enough,
/// because the kernel of a paused agent still acknowledges it.
const PROBE_AFTER: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const SURVEY_TIMEOUT: Duration = Duration::from_secs(3);
/// Once enough addresses have responded to a survey, the time for which it still waits for the others.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(500);

/// The agents of a client, of which there is at least one.
#[derive(Debug)]
pub(crate) struct Agents {
    all: Vec<Arc<Agent>>,
    /// The position of the agent in use.
    chosen: AtomicUsize,
    /// Whether `chosen` is valid. With several addresses, it is not until the first request has asked all of them for
    /// their leader.
    is_chosen: AtomicBool,
    has_responded: AtomicBool,
    /// When the last probe began. Locked for the duration of a probe or survey, so that concurrent requests share it.
    probed_at: Mutex<Option<Instant>>,
}

/// For each agent, whether it has a leader. `None` if it has not responded.
type Reports = Vec<Option<Result<bool, ClientError>>>;

impl Agents {
    pub(crate) fn new(all: Vec<Arc<Agent>>) -> Self {
        Self {
            is_chosen: (all.len() == 1).into(),
            all,
            chosen: AtomicUsize::default(),
            has_responded: AtomicBool::default(),
            probed_at: Mutex::default(),
        }
    }

    pub(crate) fn current(&self) -> &Arc<Agent> {
        &self.all[self.chosen()]
    }

    /// Returns whether any request has succeeded, which shows that the address is right.
    pub(crate) fn has_responded(&self) -> bool {
        self.has_responded.load(Ordering::Relaxed)
    }

    /// Runs `send` at the chosen agent. After a failure, switches agents unless the chosen one still reports a leader,
    /// and retries if that is safe for `request`. Makes at most as many attempts as there are addresses.
    pub(crate) async fn run<'a, T, F: Future<Output = Result<T, ClientError>>>(
        self: &'a Arc<Self>,
        request: &ApiRequest,
        target: &str,
        send: impl Fn(&'a Agent) -> F,
    ) -> Result<T, ClientError> {
        if !self.is_chosen.load(Ordering::Acquire) {
            let choosing = tokio::spawn(Arc::clone(self).choose_first());
            choosing
                .await
                .map_err(|error| ClientError::NoAgent(vec![error.to_string()]))??;
        }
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
                Err(error @ ClientError::OtherCluster(_)) => error,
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

    async fn choose_first(self: Arc<Self>) -> Result<(), ClientError> {
        let _surveying = self.probed_at.lock().await;
        if self.is_chosen.load(Ordering::Acquire) {
            return Ok(());
        }
        self.current().cluster.iter().for_each(|cluster| cluster.forget());
        let reports = self.survey(false).await;
        let mut errors = reports
            .iter()
            .flatten()
            .filter_map(|report| report.as_ref().err());
        if let Some(error) = errors.find(|error| matches!(error, ClientError::OtherCluster(_))) {
            return Err(error.clone());
        }
        let is_minority = self.has_one_voter() && 2 * responses(&reports) < self.all.len();
        if !is_minority && self.choose(&reports) {
            self.is_chosen.store(true, Ordering::Release);
            return Ok(());
        }
        let reasons = reports.iter().zip(&self.all).map(|(report, agent)| match report {
            Some(Err(error @ ClientError::Transport { .. })) => error.to_string(),
            Some(Err(error)) => format!("{}: {error}", agent.address),
            Some(Ok(_)) => format!(
                "{} is in a cluster of one server, which may have lost its data",
                agent.address
            ),
            None => format!("{} did not respond", agent.address),
        });
        Err(ClientError::NoAgent(reasons.collect()))
    }

    /// Returns whether the cluster that has responded has a single voter. That may be a server that has lost its data
    /// and has bootstrapped alone, which would grant locks that the real cluster has granted already. The client
    /// therefore waits longer for the other addresses, and refuses that cluster if most of them have not responded.
    fn has_one_voter(&self) -> bool {
        self.current()
            .cluster
            .iter()
            .any(|cluster| cluster.has_one_voter())
    }

    /// Completes when a request must stop waiting for the agent at `position`, because the client has switched to
    /// another. A write that is not safe to retry keeps waiting while that agent responds to probes, because no other
    /// agent knows its outcome.
    async fn abandoned(self: &Arc<Self>, position: usize, request: &ApiRequest) {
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
    async fn check(self: &Arc<Self>, position: usize, since: Instant) {
        let this = Arc::clone(self);
        let checking = tokio::spawn(async move {
            let mut probed_at = this.probed_at.lock().await;
            if this.chosen() != position || *probed_at > Some(since) {
                return;
            }
            *probed_at = Some(Instant::now());
            if this.probe(position).await != Some(true) {
                this.choose(&this.survey(true).await);
                // Update the time again, so that the requests that have failed during this survey do not each start another.
                *probed_at = Some(Instant::now());
            }
        });
        // The task fails only if the runtime is shutting down.
        let _ = checking.await;
    }

    /// Returns whether an agent has a leader, or `None` if it does not respond.
    async fn probe(&self, position: usize) -> Option<bool> {
        timeout(PROBE_TIMEOUT, has_leader(&self.all[position]))
            .await
            .ok()?
            .ok()
    }

    /// Asks every agent, on a new connection, whether it has a leader. With `is_urgent`, stops at the first agent that has one.
    async fn survey(&self, is_urgent: bool) -> Reports {
        self.all.iter().for_each(|agent| agent.disconnect());
        let ask = |position: usize| async move { (position, has_leader(&self.all[position]).await) };
        let mut asking: FuturesUnordered<_> = (0..self.all.len()).map(ask).collect();
        let (mut reports, mut deadline) = (vec![None; self.all.len()], Instant::now() + SURVEY_TIMEOUT);
        while let Ok(Some((position, report))) = timeout_at(deadline, asking.next()).await {
            if matches!(reports[position].insert(report), Ok(true)) && is_urgent {
                break;
            }
            let responses_min = if self.has_one_voter() && !is_urgent {
                self.all.len() / 2 + 1
            } else {
                1
            };
            if responses(&reports) >= responses_min {
                deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
            }
        }
        reports
    }

    /// Moves to the best agent. Returns `false` if none has responded.
    fn choose(&self, reports: &Reports) -> bool {
        let Some(best) = best(reports, self.chosen()) else {
            return false;
        };
        self.chosen.store(best, Ordering::Release);
        let others = self
            .all
            .iter()
            .enumerate()
            .filter(|(position, _)| *position != best);
        others.for_each(|(_, agent)| agent.disconnect());
        true
    }
}

fn responses(reports: &Reports) -> usize {
    reports.iter().flatten().flatten().count()
}

/// Prefers an agent with a leader, then the `current` one, and then the first.
fn best(reports: &Reports, current: usize) -> Option<usize> {
    let rank = |(position, report): (usize, &Option<Result<bool, ClientError>>)| {
        Some((!*report.as_ref()?.as_ref().ok()?, position != current, position))
    };
    Some(reports.iter().enumerate().filter_map(rank).min()?.2)
}

/// Asks an agent whether it has a leader. The request omits `?dc`, so it concerns the agent's own datacenter.
async fn has_leader(agent: &Agent) -> Result<bool, ClientError> {
    let request = ApiRequest::get("status/leader");
    let response = agent.send(&request, &request.target(std::iter::empty())).await?;
    Ok(!response.require_found()?.json::<String>()?.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_with_a_leader_is_preferred_and_then_the_current_one() {
        let best =
            |reports: [Option<bool>; 3], current| best(&reports.map(|report| report.map(Ok)).into(), current);

        assert_eq!(best([Some(false), Some(true), Some(true)], 0), Some(1));
        assert_eq!(best([Some(false), None, Some(false)], 2), Some(2));
        assert_eq!(best([None; 3], 0), None);
    }
}
