//! Sends the remaining TTLs of sessions and leases from a deposed leader to the next one. `lictor-session` explains why they
//! are valid there.
//!
//! The hand-over is an optimization. If it is lost or refused, each timer runs in full from the election.

use std::sync::Arc;

use lictor_core::{ProposeError, RetiredTimers};
use lictor_proto::v1::TimerHandover;

use crate::client_agent::heartbeat_relay::HeartbeatRelay;
use crate::published_state::Replica;
use crate::transport::leader_forwarding::RetryPolicy;
use crate::transport::{Transport, rpc_kind};

/// Sends and receives the timers of deposed leaders.
#[derive(Debug)]
pub(crate) struct Handovers {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    heartbeats: Arc<HeartbeatRelay>,
}

impl Handovers {
    pub(crate) fn new(
        replica: &Arc<Replica>,
        transport: &Arc<Transport>,
        heartbeats: &Arc<HeartbeatRelay>,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            heartbeats: Arc::clone(heartbeats),
        })
    }

    /// Spawns a task that sends `timers` to the next leader, which may be this server again.
    pub(crate) fn send(self: &Arc<Self>, timers: Box<RetiredTimers>) {
        let Some(measured_at) = timers.measured_at() else {
            return;
        };
        let (handovers, heartbeats, view) = (Arc::clone(self), self.heartbeats.take(), self.replica.view());
        self.transport.spawn(async move {
            let clock = handovers.replica.clock;
            let parts = clock.unblock(move || timers.parts(&heartbeats, &view)).await;
            for part in parts.unwrap_or_default() {
                let (handovers, part) = (&handovers, &part);
                let sent = handovers.transport.retry_on_leader(|leader, deadline| async move {
                    let part = TimerHandover {
                        age_ms: clock.now().ms_since(measured_at),
                        ..part.clone()
                    };
                    let Some(leader) = leader else {
                        return handovers.receive(&part);
                    };
                    let body = prost::Message::encode_to_vec(&part).into();
                    let (kind, retry) = (rpc_kind::TIMER_HANDOVER, RetryPolicy::Idempotent);
                    match handovers.transport.call_leader(leader, kind, body, retry, deadline).await {
                        Err(ProposeError::OutcomeUnknown) => Err(ProposeError::NoLeader),
                        result => result,
                    }
                });
                if let Err(error) = sent.await {
                    tracing::info!(%error, "failed to hand over the timers to the next leader; it restarts them in full");
                    return;
                }
            }
        });
    }

    /// Handles [`rpc_kind::TIMER_HANDOVER`].
    pub(crate) fn receive(&self, handover: &TimerHandover) -> Result<(), ProposeError> {
        let replica = &self.replica;
        if !replica.raft_status.is_serving() {
            return Err(ProposeError::NoLeader);
        }
        let event = replica
            .timers
            .inherit(handover, &replica.view(), || replica.clock.now());
        let reason = "another leader, a restore or several seconds without a leader came in between";
        let event = event.ok_or_else(|| ProposeError::Refused(reason.to_owned()))?;
        self.heartbeats
            .suspect(handover.silent_nodes.iter().map(|silent| &*silent.node));
        replica.notify(event);
        Ok(())
    }
}
