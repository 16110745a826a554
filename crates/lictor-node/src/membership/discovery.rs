//! Runs this server's [`LocalMember`] state machine: calls it for each message and tick, and carries out its effects.
//!
//! Any task may call the machine, under a lock. A bootstrap record is written under that lock too, so no message can
//! overtake it.

use std::fmt;
use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use lictor_core::{
    BootstrapStore, JoinSettings, LocalMember, MEMBER_TICK, MemberContext, MemberEffect, ProposeError,
    address,
};
use lictor_peer::{NotSentReason, RpcError};
use lictor_proto::v1::{BootstrapRecord, Hello, Join, JoinReply, ProbeReply, ServerRow};
use lictor_raft::Input;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;

use crate::clock::now;
use crate::membership::join_addresses::JoinAddresses;
use crate::published_state::Replica;
use crate::transport::{Transport, leader_reply, rpc_kind};

/// Timeout for a greeting.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a join request. The leader may wait for three seconds until the change is safe.
const JOIN_TIMEOUT: Duration = Duration::from_secs(6);

/// The reason why a server could neither bootstrap nor join a cluster.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum BootstrapError {
    /// The bootstrap record could not be persisted, for this reason.
    #[error("failed to write bootstrap record (file CLUSTER in the data directory): {0}")]
    Io(String),
    /// No server responded in [`JoinSettings::attempts_max`] consecutive attempts.
    #[error("failed to join a cluster: no other server responded in {0} attempts (retry_max)")]
    NoResponse(u32),
}

/// The shell around the state machine.
pub(crate) struct Discovery {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    member: Mutex<LocalMember>,
    store: OnceLock<Box<dyn BootstrapStore>>,
    /// The durable record of this server's cluster, or the reason why it will have none.
    outcome: watch::Sender<Option<Result<BootstrapRecord, BootstrapError>>>,
}

impl fmt::Debug for Discovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Discovery")
            .field("member", &self.member)
            .finish_non_exhaustive()
    }
}

impl Discovery {
    pub(crate) fn new(replica: &Arc<Replica>, transport: &Arc<Transport>) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            member: Mutex::default(),
            store: OnceLock::new(),
            outcome: watch::Sender::new(None),
        })
    }

    /// Starts the machine of the server `me` from the record in `store`. Call it once, before any message can arrive.
    pub(crate) fn load(
        &self,
        me: ServerRow,
        settings: JoinSettings,
        store: Box<dyn BootstrapStore>,
    ) -> io::Result<()> {
        let incarnation = uuid::Uuid::new_v4().as_u64_pair().1;
        let member = LocalMember::new(me, incarnation, settings, store.load()?);
        self.outcome.send_replace(member.cluster().cloned().map(Ok));
        *self.member.lock() = member;
        self.store.get_or_init(|| store);
        Ok(())
    }

    /// Returns the record of this server's cluster, or `None` if it has not bootstrapped or joined one.
    pub(crate) fn cluster(&self) -> Option<BootstrapRecord> {
        self.outcome.borrow().clone()?.ok()
    }

    /// Waits until this server has bootstrapped or joined a cluster.
    pub(crate) async fn wait_for_cluster(&self) -> Result<BootstrapRecord, BootstrapError> {
        let mut outcomes = self.outcome.subscribe();
        loop {
            if let Some(outcome) = outcomes.borrow_and_update().clone() {
                return outcome;
            }
            // The wait cannot fail, because `self` owns the sender.
            let _ = outcomes.changed().await;
        }
    }

    /// Calls the machine and carries out the effects.
    pub(crate) fn step<T>(
        self: &Arc<Self>,
        call: impl FnOnce(&mut LocalMember, MemberContext<'_>) -> T,
    ) -> T {
        let mut member = self.member.lock();
        let context = MemberContext {
            now: self.replica.clock.elapsed(),
            membership: &self.replica.membership(),
            leader: self.replica.leader(),
            link: &|peer| self.transport.link_to(peer),
            new_cluster_id: &|| uuid::Uuid::new_v4().to_string(),
        };
        let result = call(&mut member, context);
        for effect in member.take_effects() {
            if !self.has_failed() {
                self.carry_out(effect);
            }
        }
        result
    }

    fn has_failed(&self) -> bool {
        matches!(*self.outcome.borrow(), Some(Err(_)))
    }

    fn carry_out(self: &Arc<Self>, effect: MemberEffect) {
        let this = Arc::clone(self);
        match effect {
            MemberEffect::Save(record) => {
                let saved = self
                    .store
                    .get()
                    .map_or(Ok(()), |store| store.save(record.as_ref()));
                self.outcome.send_replace(match saved {
                    Ok(()) => record.filter(|record| record.is_complete).map(Ok),
                    Err(error) => Some(Err(BootstrapError::Io(error.to_string()))),
                });
            }
            MemberEffect::Greet(to, hello) => self.transport.spawn(async move {
                let result = this
                    .call_hello(&to, &hello)
                    .await
                    .map_err(|error| error.to_string());
                this.step(|member, context| member.handle_hello_result(&to, result, context));
            }),
            MemberEffect::Join(leader, join) => self.transport.spawn(async move {
                let result = this.call_join(&leader, &join).await;
                this.step(|member, context| member.handle_join_result(&leader, result, context));
            }),
            MemberEffect::Connect(server) => self.transport.connect_to(&server),
            MemberEffect::Halt => {
                self.replica.raft_status.set_clone();
                self.replica.notify(Input::Halt);
                self.transport.link.get().inspect(|link| link.close());
            }
            MemberEffect::GiveUp(attempts) => {
                self.outcome
                    .send_replace(Some(Err(BootstrapError::NoResponse(attempts))));
            }
        }
    }

    /// Handles [`rpc_kind::HELLO`].
    pub(crate) fn handle_hello(self: &Arc<Self>, hello: &Hello) -> Bytes {
        let response = self.step(|member, context| member.handle_hello(hello, context));
        // The response may show a record that could not be saved.
        if self.has_failed() {
            Bytes::new()
        } else {
            response.encode_to_vec().into()
        }
    }

    /// Returns this server's response to [`rpc_kind::PROBE`].
    pub(crate) fn probe_reply(self: &Arc<Self>) -> ProbeReply {
        ProbeReply {
            applied: self.replica.raft_status.applied_index().0,
            silences: self.step(|member, context| member.peers.silences(context)),
        }
    }

    /// Greets the server at `to` (`host:port`) outside the machine's rounds, and returns its response. Returns `None` if
    /// the address is this server's own.
    pub(crate) async fn greet(
        self: &Arc<Self>,
        to: &str,
        is_invitation: bool,
    ) -> Result<Option<Hello>, RpcError> {
        let hello = self.step(|member, context| member.hello(is_invitation, context));
        let response = self.call_hello(to, &hello).await?;
        self.step(|member, context| member.handle_hello_result(to, Ok(response.clone()), context));
        Ok(response)
    }

    /// Sends `hello` to the server at `to`. Returns `None` if the address is this server's own.
    pub(crate) async fn call_hello(&self, to: &str, hello: &Hello) -> Result<Option<Hello>, RpcError> {
        let response = match self
            .call(to.to_owned(), rpc_kind::HELLO, hello, HELLO_TIMEOUT)
            .await
        {
            Err(RpcError::NotSent(NotSentReason::SelfConnection)) => return Ok(None),
            response => Hello::decode(response?)
                .ok()
                .filter(|hello| hello.server.is_some()),
        };
        let malformed =
            "failed to decode the response; the peer may be stopping, or run an incompatible version";
        Ok(Some(response.ok_or_else(|| {
            NotSentReason::Unreachable(malformed.to_owned())
        })?))
    }

    /// Sends a join request to `leader`.
    pub(crate) async fn call_join(&self, leader: &ServerRow, join: &Join) -> Result<JoinReply, ProposeError> {
        let response = self
            .call(address(leader), rpc_kind::JOIN, join, JOIN_TIMEOUT)
            .await;
        leader_reply::decode(response.map_err(|_| ProposeError::NoLeader)?)
    }

    async fn call(
        &self,
        to: String,
        kind: u16,
        request: &impl Message,
        timeout: Duration,
    ) -> Result<Bytes, RpcError> {
        let link = self.transport.link.get().ok_or(NotSentReason::UnknownPeer)?;
        link.call_address(to, kind, request.encode_to_vec().into(), now() + timeout)
            .await
    }
}

/// Ticks the machine and supplies it with the join addresses, until the node stops or is dropped.
pub(crate) async fn run_discovery(discovery: Weak<Discovery>, join_addresses: impl JoinAddresses) {
    let mut lookup = None;
    while let Some(discovery) = discovery
        .upgrade()
        .filter(|discovery| !discovery.replica.raft_status.is_stopping())
    {
        let (needs_addresses, clone) = discovery.step(|member, context| {
            member.tick(context);
            (
                member.needs_join_addresses(context),
                member.clone_address(context.now).map(str::to_owned),
            )
        });
        let own = || address(&discovery.replica.identity.to_member(discovery.replica.me));
        discovery
            .replica
            .settings
            .set_clone(clone.map(|clone| (own(), clone)));
        if needs_addresses && lookup.is_none() {
            lookup = Some(join_addresses.resolve());
        }
        // A slow lookup must not delay the ticks.
        let next_tick = tokio::time::Instant::now() + MEMBER_TICK;
        if let Some(running) = &mut lookup
            && let Ok(addresses) = tokio::time::timeout_at(next_tick, running).await
        {
            lookup = None;
            discovery.step(|member, context| member.set_join_addresses(addresses, context));
        }
        drop(discovery);
        tokio::time::sleep_until(next_tick).await;
    }
}
