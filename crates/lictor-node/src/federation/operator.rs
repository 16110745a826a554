//! Joining and leaving a federation, reports on it, and the removal of another datacenter's servers.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use lictor_core::{GreetingResult, ProposeError};
use lictor_proto::v1::federation_change::Change;
use lictor_proto::v1::{DatacenterContact, FederationChange, WanJoinFailure, WanRemoval, WanServer};

use crate::federation::greetings::RECORD_TIMEOUT;
use crate::federation::{Federation, FederationRefused};
use crate::membership::join_command::{JoinError, join_each_address};
use crate::write::Precondition;

/// Maximum number of addresses that [`Federation::join_failures`] returns.
const JOIN_FAILURES_MAX: usize = 16;

/// A server of another datacenter, for the member list.
#[derive(Debug, Clone)]
pub struct WanMember {
    /// The name of its datacenter.
    pub datacenter: String,
    /// Its record in the table.
    pub server: WanServer,
    /// Whether the server counts as alive: its datacenter responds, and does not report it as unreachable.
    pub is_alive: bool,
}

impl From<FederationRefused> for JoinError {
    fn from(refusal: FederationRefused) -> Self {
        Self::Refused(refusal.to_string())
    }
}

impl Federation {
    /// Federates with the datacenter of the servers at `contact` (`host:port`), for `join -wan`. Waits until both sides have
    /// stored each other. Succeeds if one server replies.
    ///
    /// # Errors
    ///
    /// Returns a [`JoinError`] if no server responds there, if either side refuses the other, or if this datacenter has no
    /// leader.
    pub async fn join_wan(self: &Arc<Self>, contact: &str) -> Result<(), JoinError> {
        self.check_enabled()?;
        join_each_address(contact, |address| async move {
            let greeting = self.step(|discovery, context| discovery.introduction(context));
            let (peer, reply) = match self
                .greet_once(&address, &greeting.ok_or(FederationRefused::Disabled)?)
                .await
            {
                GreetingResult::Reply(peer, reply, _) => (peer, reply),
                GreetingResult::OwnCluster => return Ok(()),
                GreetingResult::Refused(reason) => return Err(JoinError::Refused(reason)),
                GreetingResult::Timeout => return Err(JoinError::Refused("i/o timeout".to_owned())),
            };
            self.step(|discovery, context| {
                discovery.observe(&peer, reply.description.unwrap_or_default(), context)
            });
            if self.wait_until_stored(&peer).await {
                return Ok(());
            }
            Err(JoinError::Refused(format!(
                "failed to store datacenter {}: this datacenter has no leader",
                peer.datacenter
            )))
        })
        .await
    }

    /// Notifies the other datacenters that this server, the last of its cluster, has left.
    pub(crate) async fn leave(self: &Arc<Self>) {
        let links = self.datacenters().into_iter().map(|datacenter| datacenter.link());
        let addresses: Vec<_> = links
            .filter_map(|link| Some(link.chosen()?.address.clone()))
            .collect();
        let Some(greeting) = self.step(|discovery, context| {
            discovery.leave();
            discovery.introduction(context)
        }) else {
            return;
        };
        let greetings = join_all(
            addresses
                .iter()
                .map(|address| self.greet_once(address, &greeting)),
        );
        // Leave even if a datacenter does not respond. That datacenter then lists this server as failed instead of left.
        let _ = tokio::time::timeout(RECORD_TIMEOUT, greetings).await;
    }

    /// Returns the servers of the other datacenters, including those that have left most recently.
    pub fn wan_members(self: &Arc<Self>) -> Vec<WanMember> {
        let published = self.current();
        let rows = published.membership.federation().all();
        let members = rows.flat_map(|row| {
            let link = published
                .datacenters
                .get(&row.name)
                .map(|datacenter| datacenter.link());
            row.servers.iter().map(move |server| WanMember {
                datacenter: row.name.clone(),
                is_alive: !server.has_left && link.as_ref().is_some_and(|link| link.is_alive(server.raft_id)),
                server: server.clone(),
            })
        });
        members.collect()
    }

    /// Returns the state of this server's connection to each other datacenter, ordered by name.
    pub(crate) fn contacts(self: &Arc<Self>) -> Vec<DatacenterContact> {
        let membership = self.replica.membership();
        let contact = |name: &String| {
            let Some(datacenter) = self.datacenter(name) else {
                let error = format!(
                    "{} on this server, because ports.serf_wan is -1",
                    FederationRefused::Disabled
                );
                return self.address().is_none().then(|| DatacenterContact {
                    name: name.clone(),
                    error,
                    ..DatacenterContact::default()
                });
            };
            let link = datacenter.link();
            let error = || link.last_refusal.clone().unwrap_or_else(|| "timeout".to_owned());
            Some(DatacenterContact {
                name: name.clone(),
                error: datacenter.outage().map(|_| error()).unwrap_or_default(),
                has_leader: link.chosen().map(|_| link.has_leader),
                round_trip_us: link.round_trip.and_then(|time| time.as_micros().try_into().ok()),
            })
        };
        membership
            .federation()
            .listed()
            .filter_map(|row| contact(&row.name))
            .collect()
    }

    /// Returns the addresses in `retry_join_wan` at which no known datacenter responds, with their errors.
    pub(crate) fn join_failures(&self) -> Vec<WanJoinFailure> {
        let failure = |(address, error): (&str, &str)| WanJoinFailure {
            address: address.to_owned(),
            error: error.to_owned(),
        };
        if self.has_unresolved_seeds.load(Ordering::Relaxed) {
            return vec![failure(("", "its names and providers yield no address"))];
        }
        let (Some(discovery), membership) = (self.discovery.get(), self.replica.membership()) else {
            return Vec::new();
        };
        let discovery = discovery.lock();
        let failed = discovery.failed_seeds(membership.federation());
        failed.take(JOIN_FAILURES_MAX).map(failure).collect()
    }

    /// Marks a server of another datacenter as having left. With `prune`, also removes it from the member list. A server
    /// that is running returns with its next greeting.
    pub async fn force_leave_wan(
        &self,
        precondition: Option<&Precondition<'_>>,
        member: &WanMember,
        prune: bool,
    ) -> Result<(), ProposeError> {
        let change = Some(Change::Removed(WanRemoval {
            datacenter: member.datacenter.clone(),
            name: member.server.name.clone(),
            prune,
        }));
        self.members
            .federate(precondition, vec![FederationChange { change }])
            .await
    }
}
