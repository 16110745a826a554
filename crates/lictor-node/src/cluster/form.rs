//! Bootstraps a new cluster or joins an existing one.
//!
//! ```text
//! new server ──hello to all known addresses──┬─ enough new servers, and this one has the lowest Raft ID: coordinator
//!                                            │     persists a bootstrap record of n servers ──prepare──> they persist it
//!                                            │     all n have accepted ──> committed ──> start as one of n voters
//!                                            ├─ holds a record whose cluster exists ──> committed ──> start
//!                                            └─ a cluster already exists ──join──> its leader adds a learner ──> start
//! ```
//!
//! # Why bootstrap cannot create two clusters
//!
//! A cluster starts only when all of its initial members have accepted the same bootstrap record, and each
//! server durably holds at most one record at a time. Only the coordinator commits a record, so it can safely
//! abort before that. Each attempt has a unique cluster ID, and an aborted attempt is never resumed. A member
//! discards its record only if the coordinator, queried directly after the member accepted it, no longer
//! holds that record. If two coordinators conflict, the one with the higher Raft ID aborts.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_peer::{CallError, NotSent, Peers};
use lictor_proto::v1::{
    Hello, HelloReply, Join, JoinReply, Promise, PromiseReply, ServerRow, Vow, join_reply,
};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Notify;

use super::{address, kind};
use crate::pipeline::now;

/// Timeout for one discovery RPC.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// Default interval between discovery rounds.
const ROUND: Duration = Duration::from_millis(200);
/// Minimum interval between log lines about the same problem.
const TELL_AGAIN: Duration = Duration::from_secs(10);
/// Maximum number of peers that discovery remembers.
const KNOWN_MAX: usize = 256;

/// Durable storage for the bootstrap record.
pub trait VowStore: Send + Sync + 'static {
    /// Returns the record that was saved last, if any.
    ///
    /// # Errors
    ///
    /// Returns an error if the record cannot be read.
    fn load(&self) -> io::Result<Option<Vow>>;

    /// Saves the record, or clears it if `None`. The change is durable when this returns.
    ///
    /// # Errors
    ///
    /// Returns an error if the record cannot be persisted.
    fn save(&self, vow: Option<&Vow>) -> io::Result<()>;
}

/// Sends RPCs to servers of which only the address is known. The simulator provides its own implementation.
pub trait Strangers: Sync {
    /// Sends an RPC of the given `kind` to the server at `address` (`host:port`) and returns the response
    /// body.
    fn call<'a>(
        &'a self,
        address: &'a str,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>>;
}

impl Strangers for Peers {
    fn call<'a>(
        &'a self,
        address: &'a str,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move { Ok(self.call_address(address, kind, body, deadline).await?.1) })
    }
}

/// Runs the bootstrap protocol. Holds this server's bootstrap record and the peers discovered so far.
pub struct Forming {
    me: ServerRow,
    expect: u32,
    store: Box<dyn VowStore>,
    state: Mutex<State>,
    /// Notified when a hello arrives, so that the next discovery round starts without waiting for the retry
    /// interval.
    greeted: Notify,
}

/// Retry settings for joining while no other server responds.
#[derive(Debug, Clone, Copy, Default)]
pub struct JoinPace {
    /// Interval after an attempt in which no server responded. Default: 200 ms.
    pub pause: Option<Duration>,
    /// Number of consecutive attempts without any response after which joining fails. `None` means unlimited.
    pub attempts_max: Option<u32>,
}

/// The reason why a server could neither bootstrap nor join a cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FormError {
    /// The bootstrap record could not be persisted.
    #[error("failed to write bootstrap record (file CLUSTER in the data directory): {0}")]
    Io(#[from] io::Error),
    /// No server responded in [`JoinRetry::attempts_max`] consecutive attempts.
    #[error("failed to join a cluster: no other server responded in {0} attempts (retry_max)")]
    Silence(u32),
}

#[derive(Debug, Default)]
struct State {
    vow: Option<Vow>,
    /// Discovered peers, by Raft ID.
    known: BTreeMap<u64, Met>,
}

/// The last known record of a peer.
#[derive(Debug)]
struct Met {
    server: ServerRow,
    /// When the peer last reported this record itself; `None` if unknown, which counts as oldest.
    heard: Option<Instant>,
}

impl fmt::Debug for Forming {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bootstrapper")
            .field("me", &self.me)
            .field("expect", &self.expect)
            .field("state", &self.state)
            .finish_non_exhaustive()
    }
}

/// How a server became a member of its cluster.
#[derive(Debug, Clone)]
pub enum Formed {
    /// The server is one of the initial members, which all start as voters.
    Founder {
        /// Cluster ID, a UUID in text form.
        cluster_id: String,
        /// All initial members.
        servers: Vec<ServerRow>,
    },
    /// The server joined an existing cluster and receives the state from the leader.
    Joined {
        /// Cluster ID, a UUID in text form.
        cluster_id: String,
        /// The members at the time of the join.
        servers: Vec<ServerRow>,
    },
}

impl Formed {
    fn of(vow: &Vow) -> Option<Self> {
        let (cluster_id, servers) = (vow.cluster_id.clone(), vow.servers.clone());
        Some(match vow.coordinator {
            _ if !vow.formed => return None,
            0 => Self::Joined { cluster_id, servers },
            _ => Self::Founder { cluster_id, servers },
        })
    }

    /// Returns the cluster ID, a UUID in text form.
    pub fn cluster_id(&self) -> &str {
        match self {
            Self::Founder { cluster_id, .. } | Self::Joined { cluster_id, .. } => cluster_id,
        }
    }
}

impl Forming {
    /// Creates a bootstrapper and loads the saved record. `expect` is the number of initial members
    /// (`bootstrap_expect`); with 0, this server only joins an existing cluster.
    ///
    /// # Errors
    ///
    /// Returns an error if the saved record cannot be read.
    pub fn new(me: ServerRow, expect: u32, store: impl VowStore) -> io::Result<Self> {
        let vow = store.load()?;
        let state = Mutex::new(State {
            vow,
            known: BTreeMap::new(),
        });
        Ok(Self {
            me,
            expect,
            store: Box::new(store),
            state,
            greeted: Notify::new(),
        })
    }

    /// Returns how this server became a member, or `None` if it is not one yet.
    pub fn formed(&self) -> Option<Formed> {
        self.state.lock().vow.as_ref().and_then(Formed::of)
    }

    /// Persists a committed bootstrap record with this server as the only member. Used when the cluster ID is
    /// already known from the server's state.
    ///
    /// # Errors
    ///
    /// Returns an error if the record cannot be persisted.
    pub fn note_alone(&self, cluster_id: &str) -> io::Result<()> {
        let vow = Vow {
            cluster_id: cluster_id.to_owned(),
            coordinator: self.me.raft_id,
            servers: vec![self.me.clone()],
            formed: true,
        };
        self.keep(&mut self.state.lock(), Some(vow))
    }

    fn keep(&self, state: &mut State, vow: Option<Vow>) -> io::Result<()> {
        self.store.save(vow.as_ref())?;
        state.vow = vow;
        Ok(())
    }

    /// Handles an RPC from another server's [`run`](Self::run), during or after bootstrap. Returns an empty
    /// body if the request is malformed or of another kind.
    pub fn answer(&self, kind: u16, body: Bytes) -> Bytes {
        let answer = match kind {
            kind::HELLO => Hello::decode(body).map(|hello| self.hello(hello).encode_to_vec()),
            kind::PROMISE => Promise::decode(body).map(|promise| self.promise(promise).encode_to_vec()),
            _ => return Bytes::new(),
        };
        answer.map(Bytes::from).unwrap_or_default()
    }

    /// Handles a hello from another server.
    fn hello(&self, hello: Hello) -> HelloReply {
        let mut state = self.state.lock();
        if let Some(server) = hello.server {
            self.meet(&mut state, server);
            self.greeted.notify_one();
        }
        let age_ms = |met: &Met| {
            let age = met.heard.map(|heard| now().duration_since(heard).as_millis());
            age.and_then(|ms| u64::try_from(ms).ok()).unwrap_or(u64::MAX)
        };
        HelloReply {
            server: Some(self.me.clone()),
            expect: self.expect,
            vow: state.vow.clone(),
            known: state.known.values().map(|met| met.server.clone()).collect(),
            known_age_ms: state.known.values().map(age_ms).collect(),
        }
    }

    /// Records a peer's own report of its address.
    fn meet(&self, state: &mut State, server: ServerRow) {
        let heard = Some(now());
        self.keep_met(state, Met { server, heard });
    }

    fn keep_met(&self, state: &mut State, met: Met) {
        let id = met.server.raft_id;
        let has_room = state.known.len() < KNOWN_MAX || state.known.contains_key(&id);
        if id != self.me.raft_id && has_room {
            state.known.insert(id, met);
        }
    }

    /// Merges the response to a hello sent at `sent_at`. A report about a third server is used only if it is
    /// newer than the local one, because the responder may not know that the server has moved.
    fn take_in(&self, state: &mut State, reply: &HelloReply, asked: Instant) {
        if let Some(server) = &reply.server {
            self.meet(state, server.clone());
        }
        let mut ages = reply.known_age_ms.iter().copied();
        for server in &reply.known {
            let age = ages.next().map(Duration::from_millis);
            let heard = age.and_then(|age| asked.checked_sub(age));
            let known = state.known.get(&server.raft_id);
            if known.is_none_or(|known| known.server != *server && known.heard < heard) {
                let server = server.clone();
                self.keep_met(state, Met { server, heard });
            }
        }
    }

    /// Handles a coordinator's request to accept its bootstrap record.
    fn promise(&self, promise: Promise) -> PromiseReply {
        let mut state = self.state.lock();
        let wanted = promise.vow.unwrap_or_default();
        let names_me = wanted
            .servers
            .iter()
            .any(|server| server.raft_id == self.me.raft_id);
        let fits = wanted.servers.len() == self.expect as usize && names_me && !wanted.formed;
        if state.vow.is_none()
            && fits
            && let Err(error) = self.keep(&mut state, Some(wanted.clone()))
        {
            tracing::error!(%error, "failed to persist bootstrap record");
        }
        PromiseReply {
            promised: state
                .vow
                .as_ref()
                .is_some_and(|vow| vow.cluster_id == wanted.cluster_id),
            vow: state.vow.clone(),
        }
    }

    /// Runs discovery until this server is a member of a cluster. `contacts` are the seed addresses, as
    /// `host:port`.
    ///
    /// # Errors
    ///
    /// Returns [`BootstrapError::Io`] if the bootstrap record cannot be persisted, and
    /// [`BootstrapError::NoResponse`] if the retry limit is reached.
    pub async fn form(
        &self,
        peers: &dyn Strangers,
        contacts: &[String],
        pace: JoinPace,
    ) -> Result<Formed, FormError> {
        let mut complaints = Complaints::default();
        let mut in_vain = 0;
        loop {
            if let Some(formed) = self.formed() {
                return Ok(formed);
            }
            // Read the record before sending hellos: a response that predates the record says nothing about
            // it.
            let vow = self.state.lock().vow.clone();
            let met = self.meet_all(peers, contacts, &mut complaints).await;
            self.settle(peers, vow, &met, &mut complaints).await?;
            if self.formed().is_some() {
                continue;
            }
            in_vain = if met.is_empty() && !contacts.is_empty() {
                in_vain + 1
            } else {
                0
            };
            if pace.attempts_max.is_some_and(|max| in_vain >= max) {
                return Err(FormError::Silence(in_vain));
            }
            let pause = pace.pause.filter(|_| met.is_empty()).unwrap_or(ROUND);
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.greeted.notified(), if pause > ROUND => {}
            }
        }
    }

    /// Exchanges addresses with the servers at `contacts` and all other known peers.
    pub async fn announce(&self, peers: &dyn Strangers, contacts: &[String]) {
        let mut unheard = Complaints {
            is_unheard: true,
            ..Complaints::default()
        };
        self.meet_all(peers, contacts, &mut unheard).await;
    }

    /// Sends a hello to every known address and returns one response per server.
    async fn meet_all(
        &self,
        peers: &dyn Strangers,
        contacts: &[String],
        complaints: &mut Complaints,
    ) -> Vec<HelloReply> {
        let mut addresses = contacts.to_vec();
        {
            let state = self.state.lock();
            let vowed = state.vow.iter().flat_map(|vow| &vow.servers);
            let others = state.known.values().map(|met| &met.server).chain(vowed);
            addresses.extend(
                others
                    .filter(|server| server.raft_id != self.me.raft_id)
                    .map(address),
            );
        }
        addresses.sort_unstable();
        addresses.dedup();
        let hello = Hello {
            server: Some(self.me.clone()),
            expect: self.expect,
        };
        let from = now();
        let asked = addresses
            .iter()
            .map(|to| ask::<HelloReply>(peers, to, kind::HELLO, &hello));
        let mut met: BTreeMap<u64, HelloReply> = BTreeMap::new();
        for (address, answer) in addresses.iter().zip(futures_util::future::join_all(asked).await) {
            match answer {
                Ok(reply) => {
                    self.take_in(&mut self.state.lock(), &reply, from);
                    if let Some(id) = reply.server.as_ref().map(|server| server.raft_id) {
                        met.insert(id, reply);
                    }
                }
                Err(CallError::NotSent(NotSent::Itself)) => {}
                Err(error) => complaints.tell(&format!("{address}: {error}")),
            }
        }
        met.into_values().collect()
    }

    /// Acts on the responses of one discovery round. `record` is the bootstrap record held at the start of
    /// the round.
    async fn settle(
        &self,
        peers: &dyn Strangers,
        vow: Option<Vow>,
        met: &[HelloReply],
        complaints: &mut Complaints,
    ) -> io::Result<()> {
        match vow {
            Some(vow) if Self::exists(&vow, met) => {
                self.keep(&mut self.state.lock(), Some(Vow { formed: true, ..vow }))
            }
            Some(vow) if vow.coordinator == self.me.raft_id => self.gather(peers, vow, met).await,
            Some(vow) => self.look_after(&vow, met, complaints),
            None => {
                if let Some(member) = met
                    .iter()
                    .find(|reply| reply.vow.as_ref().is_some_and(|vow| vow.formed))
                {
                    return self.join(peers, member, complaints).await;
                }
                self.found(met)
            }
        }
    }

    fn exists(vow: &Vow, met: &[HelloReply]) -> bool {
        let is_it = |other: &Vow| other.formed && other.cluster_id == vow.cluster_id;
        met.iter().any(|reply| reply.vow.as_ref().is_some_and(is_it))
    }

    /// Becomes the coordinator if enough new servers are available and this one has the lowest Raft ID.
    fn found(&self, met: &[HelloReply]) -> io::Result<()> {
        let fresh = met
            .iter()
            .filter(|reply| reply.expect == self.expect && reply.vow.is_none())
            .filter_map(|reply| reply.server.clone());
        let mut servers: Vec<ServerRow> = fresh.chain([self.me.clone()]).collect();
        servers.sort_unstable_by_key(|server| server.raft_id);
        let enough = self.expect > 0 && servers.len() >= self.expect as usize;
        if !enough || servers[0].raft_id != self.me.raft_id {
            return Ok(());
        }
        servers.truncate(self.expect as usize);
        let vow = Vow {
            cluster_id: uuid::Uuid::new_v4().to_string(),
            coordinator: self.me.raft_id,
            servers,
            // A single server needs no agreement from others.
            formed: self.expect == 1,
        };
        tracing::info!(servers = ?names(&vow.servers), "starting cluster bootstrap as coordinator");
        let mut state = self.state.lock();
        // This server may have accepted another coordinator's record in the meantime.
        if state.vow.is_none() {
            self.keep(&mut state, Some(vow))?;
        }
        Ok(())
    }

    /// Asks the other initial members to accept the coordinator's record, and commits it once all have.
    async fn gather(&self, peers: &dyn Strangers, vow: Vow, met: &[HelloReply]) -> io::Result<()> {
        if met
            .iter()
            .any(|reply| reply.vow.as_ref().is_some_and(|other| other.formed))
        {
            tracing::info!("aborting bootstrap: a cluster already exists");
            return self.keep(&mut self.state.lock(), None);
        }
        let promise = Promise {
            vow: Some(vow.clone()),
        };
        let others = vow
            .servers
            .iter()
            .filter(|server| server.raft_id != self.me.raft_id);
        let asked = others.map(|server| {
            let promise = &promise;
            async move { ask::<PromiseReply>(peers, &address(server), kind::PROMISE, promise).await }
        });
        let mut all = true;
        for answer in futures_util::future::join_all(asked).await {
            let Ok(reply) = answer else {
                all = false;
                continue;
            };
            all &= reply.promised;
            let other = reply.vow.filter(|other| other.cluster_id != vow.cluster_id);
            // Abort if the peer already belongs to a cluster or has accepted a coordinator with a lower Raft
            // ID.
            if other.is_some_and(|other| other.formed || other.coordinator < self.me.raft_id) {
                tracing::info!(
                    "aborting bootstrap: another server is bootstrapping or has bootstrapped a cluster"
                );
                return self.keep(&mut self.state.lock(), None);
            }
        }
        if all {
            tracing::info!(servers = ?names(&vow.servers), "cluster bootstrap complete");
            return self.keep(&mut self.state.lock(), Some(Vow { formed: true, ..vow }));
        }
        Ok(())
    }

    /// Checks on the coordinator of an accepted record, and discards the record if the coordinator has
    /// aborted.
    fn look_after(&self, vow: &Vow, met: &[HelloReply], complaints: &mut Complaints) -> io::Result<()> {
        let is_coordinator = |reply: &&HelloReply| {
            reply
                .server
                .as_ref()
                .is_some_and(|server| server.raft_id == vow.coordinator)
        };
        let Some(reply) = met.iter().find(is_coordinator) else {
            complaints.tell(&format!(
                "bootstrap with initial members {:?} is waiting for an unreachable coordinator; if \
                 that server is permanently lost, stop this server and empty its data directory, \
                 which holds no user data yet",
                names(&vow.servers)
            ));
            return Ok(());
        };
        let is_it = |other: &Vow| other.cluster_id == vow.cluster_id;
        if reply.vow.as_ref().is_some_and(is_it) {
            return Ok(());
        }
        tracing::info!("discarding bootstrap record: the coordinator aborted the bootstrap");
        self.keep(&mut self.state.lock(), None)
    }

    /// Sends a join request to an existing cluster.
    async fn join(
        &self,
        peers: &dyn Strangers,
        member: &HelloReply,
        complaints: &mut Complaints,
    ) -> io::Result<()> {
        let Some(mut to) = member.server.as_ref().map(address) else {
            return Ok(());
        };
        let join = Join {
            server: Some(self.me.clone()),
        };
        // Try the discovered member first, then the leader to which it redirects.
        for _ in 0..2 {
            let reply = match ask::<JoinReply>(peers, &to, kind::JOIN, &join).await {
                Ok(reply) => reply,
                Err(error) => {
                    complaints.tell(&format!("{to}: {error}"));
                    return Ok(());
                }
            };
            match reply.outcome() {
                join_reply::Outcome::Joined => {
                    tracing::info!(servers = ?names(&reply.servers), "joined the cluster");
                    let vow = Vow {
                        cluster_id: reply.cluster_id,
                        coordinator: 0,
                        servers: reply.servers,
                        formed: true,
                    };
                    let mut state = self.state.lock();
                    return if state.vow.is_none() {
                        self.keep(&mut state, Some(vow))
                    } else {
                        Ok(())
                    };
                }
                join_reply::Outcome::NotLeader => match reply.leader {
                    Some(leader) => to = address(&leader),
                    None => return Ok(()),
                },
                join_reply::Outcome::Refused
                | join_reply::Outcome::Later
                | join_reply::Outcome::Unspecified => {
                    complaints.tell(&format!("server {to} rejected the join request: {}", reply.text));
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

/// Sends an RPC to the server at `to` (`host:port`) and decodes the response.
pub(super) async fn ask<R: Message + Default>(
    peers: &dyn Strangers,
    to: &str,
    kind: u16,
    question: &impl Message,
) -> Result<R, CallError> {
    let body = Bytes::from(question.encode_to_vec());
    let deadline = now() + ASK_TIMEOUT;
    let answer = peers.call(to, kind, body, deadline).await?;
    let unreadable = |_| {
        NotSent::Unreachable(
            "failed to decode the response; the peer may run an incompatible version".to_owned(),
        )
    };
    Ok(R::decode(answer).map_err(unreadable)?)
}

fn names(servers: &[ServerRow]) -> Vec<&str> {
    servers.iter().map(|server| server.name.as_str()).collect()
}

/// Logs each distinct problem at most once per `LOG_REPEAT_INTERVAL`.
#[derive(Default)]
struct Complaints {
    told: BTreeMap<String, Instant>,
    /// Whether to log at debug level. Set when this server is already a member, so the problems do not
    /// prevent it from joining.
    is_unheard: bool,
}

impl Complaints {
    fn tell(&mut self, problem: &str) {
        if self.is_unheard {
            tracing::debug!("failed to contact server while searching for the leader: {problem}");
            return;
        }
        let now = now();
        self.told.retain(|_, told| now.duration_since(*told) < TELL_AGAIN);
        if !self.told.contains_key(problem) {
            tracing::warn!("no cluster yet; will retry bootstrap or join: {problem}");
            self.told.insert(problem.to_owned(), now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct NoVows;

    impl VowStore for NoVows {
        fn load(&self) -> io::Result<Option<Vow>> {
            Ok(None)
        }

        fn save(&self, _: Option<&Vow>) -> io::Result<()> {
            Ok(())
        }
    }

    fn server(raft_id: u64, port: u32) -> ServerRow {
        ServerRow {
            raft_id,
            port,
            ..ServerRow::default()
        }
    }

    fn port_of(forming: &Forming, id: u64) -> Option<u32> {
        forming.state.lock().known.get(&id).map(|met| met.server.port)
    }

    fn a_second_passes(forming: &Forming) {
        for met in forming.state.lock().known.values_mut() {
            met.heard = met
                .heard
                .and_then(|heard| heard.checked_sub(Duration::from_secs(1)));
        }
    }

    #[test]
    fn who_was_told_where_a_server_was_before_it_moved_makes_nobody_forget_where_it_is() {
        let hello = |of: ServerRow| Hello {
            server: Some(of),
            expect: 3,
        };
        let [stays, late] = [1, 2].map(|id| Forming::new(server(id, 1), 3, NoVows).unwrap());
        let ask = |from: &Forming, to: &Forming| {
            let asked = Instant::now();
            let reply = to.hello(hello(from.me.clone()));
            from.take_in(&mut from.state.lock(), &reply, asked);
        };
        stays.hello(hello(server(3, 30)));
        ask(&late, &stays);
        assert_eq!(port_of(&late, 3), Some(30));
        for forming in [&stays, &late] {
            a_second_passes(forming);
        }

        stays.hello(hello(server(3, 31)));
        ask(&stays, &late);

        assert_eq!(port_of(&stays, 3), Some(31));
        ask(&late, &stays);
        assert_eq!(port_of(&late, 3), Some(31));
        // An older build does not report the age of its entries.
        let old = HelloReply {
            known: vec![server(3, 30), server(4, 40)],
            ..HelloReply::default()
        };
        late.take_in(&mut late.state.lock(), &old, Instant::now());
        assert_eq!((port_of(&late, 3), port_of(&late, 4)), (Some(31), Some(40)));
    }
}
