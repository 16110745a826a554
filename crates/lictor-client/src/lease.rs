//! [`Lease`], the local belief that a session or a lock is still held.
//!
//! Each query of a lease compares its expiry time with the clock, so the loss is reported on time even if the renewing
//! task is starved. A lease that has expired stays lost, even if an acknowledgement arrives afterwards.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::clock::BootTime;
use crate::{ApiRequest, Client, Loss, Outage};

/// Interval at which [`Lease::lost`] reads the clock. tokio's timers stop while the machine is suspended, so one long
/// timer would report the loss too late.
const CLOCK_INTERVAL: Duration = Duration::from_millis(100);
/// This long before a lease expires, the client asks the agent for its leader, in order to report the cause of the loss.
const DIAGNOSIS_LEAD: Duration = Duration::from_secs(1);
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_millis(750);
/// Maximum delay of the report of a loss, while the cluster is asked why the session has ended.
const EXPLANATION_TIMEOUT: Duration = Duration::from_millis(250);

/// A local deadline until which a session or a lock counts as held. Clones share their state.
#[derive(Debug, Clone)]
pub(crate) struct Lease {
    state: watch::Sender<State>,
    /// Builds the [`Loss`] to report if the lease expires during the given outage.
    expiry: fn(Outage) -> Loss,
}

#[derive(Debug)]
struct State {
    expires: BootTime,
    /// The loss to report if the lease reaches `expires`.
    cause: Loss,
    /// Whether the session or lock is known to be lost. `expires` is then at most [`EXPLANATION_TIMEOUT`] away. The holder is
    /// notified at that time, so that the cluster can first be asked for a more exact `cause`.
    has_ended: bool,
}

impl Lease {
    pub(crate) fn new(expires: BootTime, expiry: fn(Outage) -> Loss) -> Self {
        let state = watch::Sender::new(State {
            expires,
            cause: expiry(Outage::Paused),
            has_ended: false,
        });
        Self { state, expiry }
    }

    pub(crate) fn is_held(&self) -> bool {
        let state = self.state.borrow();
        !state.has_ended && !state.expires.remaining().is_zero()
    }

    pub(crate) async fn lost(&self) -> Loss {
        let mut changes = self.state.subscribe();
        loop {
            let remaining = self.remaining();
            if remaining.is_zero() {
                return self.state.borrow().cause.clone();
            }
            // Check the state again, whether it has changed or the timer has fired.
            let _ = timeout(remaining.min(CLOCK_INTERVAL), changes.changed()).await;
        }
    }

    /// Moves the expiry to `expires`, unless the lease is lost.
    pub(crate) fn extend(&self, expires: BootTime) {
        self.change(|state| {
            if !state.has_ended {
                (state.expires, state.cause) = (expires, (self.expiry)(Outage::Paused));
            }
        });
    }

    /// Records why the lease has not been extended.
    pub(crate) fn note(&self, outage: Outage) {
        self.change(|state| {
            if !state.has_ended {
                state.cause = (self.expiry)(outage);
            }
        });
    }

    /// Ends the lease. [`Self::lost`] reports `cause` after at most `delay`.
    pub(crate) fn end(&self, cause: Loss, delay: Duration) {
        self.change(|state| {
            *state = State {
                expires: state.expires.min(BootTime::now() + delay),
                cause,
                has_ended: true,
            };
        });
    }

    /// Runs `work` until the lease expires, or until `work` returns a loss. `work` must keep extending the lease.
    pub(crate) async fn keep(&self, client: &Client, session: &str, work: impl Future<Output = Loss>) {
        let loss = tokio::select! {
            loss = work => loss,
            () = self.diagnose_until_expired(client) => return,
        };
        if matches!(loss, Loss::Unconfirmed(_)) {
            return self.end(loss, Duration::ZERO);
        }
        // A key that was released or deleted looks the same whether a client did that or the session has ended. Mark
        // the lease as lost now, but delay the report briefly to ask the cluster about the session.
        self.end(loss.clone(), EXPLANATION_TIMEOUT);
        let explained = timeout(EXPLANATION_TIMEOUT, client.session_loss(session)).await;
        self.end(explained.ok().flatten().unwrap_or(loss), Duration::ZERO);
    }

    /// Returns when the lease has expired. Shortly before that, asks the agent for its leader and records the result as
    /// the cause. A renewal that hangs returns no error, so the loss would otherwise have no explanation.
    async fn diagnose_until_expired(&self, client: &Client) {
        while !self.remaining().is_zero() {
            if let Some(until_due) = self.remaining().checked_sub(DIAGNOSIS_LEAD) {
                sleep(until_due).await;
                continue;
            }
            let leader = timeout(
                DIAGNOSIS_TIMEOUT,
                client.fetch::<String>(ApiRequest::get("status/leader")),
            )
            .await;
            let has_reason = self.state.borrow().cause != (self.expiry)(Outage::Paused);
            match leader {
                Ok(Ok(leader)) if leader.is_empty() => self.note(Outage::NoLeader),
                Ok(Ok(_)) if has_reason => {}
                Ok(Ok(_)) => self.note(Outage::LeaderSilent),
                Ok(Err(error)) => self.note((&error).into()),
                Err(_) => self.note(Outage::Silent),
            }
            sleep(self.remaining().min(DIAGNOSIS_LEAD)).await;
        }
    }

    fn remaining(&self) -> Duration {
        self.state.borrow().expires.remaining()
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        self.state.send_modify(|state| {
            if !state.expires.remaining().is_zero() {
                change(state);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::SUSPENDED;

    const HOUR: Duration = Duration::from_secs(3600);

    #[tokio::test]
    async fn suspension_ends_a_lease_while_a_task_waits_for_it() {
        let lease = Lease::new(BootTime::now() + HOUR, Loss::NotRenewed);
        let suspend = async { SUSPENDED.set(HOUR) };

        let (loss, ()) = tokio::join!(biased; timeout(Duration::from_secs(30), lease.lost()), suspend);

        assert_eq!(loss, Ok(Loss::NotRenewed(Outage::Paused)));
    }

    #[tokio::test]
    async fn late_acknowledgement_does_not_revive_a_lease() {
        let lease = Lease::new(BootTime::now() + HOUR, Loss::NotRenewed);
        lease.note(Outage::NoLeader);
        SUSPENDED.set(HOUR);

        lease.extend(BootTime::now() + HOUR);

        assert!(!lease.is_held());
        assert_eq!(lease.lost().await, Loss::NotRenewed(Outage::NoLeader));
    }

    #[tokio::test]
    async fn lease_is_not_held_while_its_loss_awaits_an_explanation() {
        let lease = Lease::new(BootTime::now() + HOUR, Loss::Unconfirmed);

        lease.end(Loss::Released, HOUR);
        assert!(!lease.is_held());
        lease.end(Loss::SessionEnded(None), Duration::ZERO);

        assert_eq!(lease.lost().await, Loss::SessionEnded(None));
    }
}
