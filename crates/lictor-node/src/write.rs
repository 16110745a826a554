//! Proposes commands: checks them on the leader, submits them to the Raft thread and waits for their results.
//! A follower forwards them to the leader.

pub(crate) mod deduplication;
pub(crate) mod forward;
pub(crate) mod identity;
pub(crate) mod pending_proposals;
mod recall;
pub(crate) mod repetition;
pub(crate) mod session_ttl;
pub(crate) mod state_quota;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lictor_core::{Event, ProposeError};
use lictor_proto::limits::{CLEANUP_ROW_BYTES, CLEANUP_ROWS_MAX, SESSION_TTL_MIN};
use lictor_proto::v1::{KvLock, SessionCreate, SessionTtlMinSet};
use lictor_proto::{Command, SessionId, Term, WriteId};
use lictor_raft::{Proposal, ProposalId};
use lictor_state::{KvWriteDetails, Outcome, RefusalReason};
use lictor_telemetry::request_trace;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::clock::{now, unix_time_ns};
use crate::published_state::Replica;
use crate::read::{Consistency, Reads};
use crate::transport::Transport;
use crate::value_repair::ValueRepairer;
use crate::write::deduplication::{Claim, Deduplicator, IdentifiedAttempt};
use crate::write::identity::RequestWrite;
use crate::write::pending_proposals::{PendingProposals, ProposalClass, ProposalResult, ResultDetail};
use crate::write::repetition::Write;
use crate::write::state_quota::StateQuota;

/// A condition on this server's state that the caller has checked, such as the permission for a write. It is
/// checked again if the write has to wait, for example for a leader.
pub type Precondition<'a> = dyn Fn() -> bool + Send + Sync + 'a;

/// A write that has waited for this long checks its [`Precondition`] again.
const RECHECK_AFTER: Duration = Duration::from_millis(5);

/// Submits commands to the Raft log.
#[derive(Debug)]
pub(crate) struct Proposer {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    pub(crate) values: Arc<ValueRepairer>,
    reads: Arc<Reads>,
    pub(crate) pending: PendingProposals,
    pub(crate) recent: Deduplicator,
    pub(crate) quota: StateQuota,
    /// Locally configured minimum session TTL. The effective value is the leader's, which is replicated in
    /// the state.
    session_ttl_min: Mutex<Duration>,
    /// Limits the work of the unapplied client commands, in the units of [`CLEANUP_ROWS_MAX`].
    work_permits: Semaphore,
    /// Limits the threads and the memory with which the results of forwarded transactions are read from disk.
    result_reads: Arc<Semaphore>,
}

impl Proposer {
    pub(crate) fn new(
        replica: &Arc<Replica>,
        transport: &Arc<Transport>,
        values: &Arc<ValueRepairer>,
        reads: &Arc<Reads>,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            values: Arc::clone(values),
            reads: Arc::clone(reads),
            pending: PendingProposals::new(),
            recent: Deduplicator::default(),
            quota: StateQuota::default(),
            session_ttl_min: Mutex::new(SESSION_TTL_MIN),
            work_permits: Semaphore::new(CLEANUP_ROWS_MAX),
            result_reads: Arc::new(Semaphore::new(forward::RESULT_READS_MAX)),
        })
    }

    /// Proposes a command, forwarding it to the leader if necessary, and waits until it is applied on this
    /// server.
    pub(crate) async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        self.propose_if(None, command, ResultDetail::Plain).await
    }

    /// Proposes a command like [`Self::propose`], with the requested level of detail in the result. Fails if
    /// `precondition` stops holding while the command waits for a leader.
    pub(crate) async fn propose_if(
        &self,
        precondition: Option<&Precondition<'_>>,
        command: Command,
        detail: ResultDetail,
    ) -> Result<Outcome, ProposeError> {
        let (request, raft_status) = (RequestWrite::take(), &self.replica.raft_status);
        if request.is_none() && raft_status.is_serving() && raft_status.is_sole_voter() {
            return self.propose_local(Some(Cow::Owned(command)), detail, None).await;
        }
        let own_attempts = Mutex::default();
        let write = Write {
            id: request
                .as_ref()
                .map_or_else(|| WriteId(rand::random()), |request| request.id()),
            attempts: request
                .as_ref()
                .map_or(&own_attempts, |request| request.attempts()),
            command: Some(&command),
            detail,
            precondition,
            is_cancelled: &|| false,
            awaits_local_apply: request.as_ref().is_some_and(|request| request.can_divert()),
        };
        self.send(write).await
    }

    /// Implements `NodeReader::remembered_outcome`.
    pub(crate) async fn remembered_outcome(&self) -> Option<Outcome> {
        let request = RequestWrite::take()?;
        let write = Write {
            id: request.id(),
            attempts: request.attempts(),
            command: None,
            detail: ResultDetail::Plain,
            precondition: None,
            is_cancelled: &|| false,
            awaits_local_apply: false,
        };
        self.send(write).await.ok()
    }

    /// Checks a precondition again if the write has been waiting since it was last checked at `since`. Catches
    /// up with the leader first, because other servers may have committed changes in the meantime.
    pub(crate) async fn recheck(
        &self,
        precondition: Option<&Precondition<'_>>,
        since: Instant,
    ) -> Result<(), ProposeError> {
        let Some(holds) = precondition.filter(|_| now() - since >= RECHECK_AFTER) else {
            return Ok(());
        };
        self.check(holds).await
    }

    /// Checks a precondition after catching up with the leader.
    pub(crate) async fn check(&self, holds: &Precondition<'_>) -> Result<(), ProposeError> {
        if self.reads.try_read(Consistency::Default).is_none() {
            // Box this rarely needed future to keep the future of every write small.
            let read = Box::pin(self.reads.read(Consistency::Default)).await;
            read.map_err(|_| ProposeError::NoLeader)?;
        }
        if holds() {
            return Ok(());
        }
        let text = "the request lost its permission while it was waiting";
        Err(ProposeError::Refused(text.to_owned()))
    }

    /// Proposes a command if this server is the leader, unless another attempt of its write has been applied. Never
    /// forwards. Without a command, only returns the result of such an attempt.
    pub(crate) async fn propose_local(
        &self,
        command: Option<Cow<'_, Command>>,
        detail: ResultDetail,
        attempt: Option<IdentifiedAttempt>,
    ) -> ProposalResult {
        let raft_status = &self.replica.raft_status;
        let term = raft_status.serving_term().ok_or(ProposeError::NoLeader)?;
        let recalled = match attempt {
            // Box this rarely needed future to keep the future of every write small.
            Some(attempt) if self.recent.needs_recall(attempt) => Some(Box::pin(self.recall(attempt)).await),
            attempt => attempt.map(Ok),
        };
        let claim = recalled.map(|attempt| self.recent.claim(attempt?, raft_status.commit_index()));
        let claim = match claim.transpose() {
            Ok(claim) => claim,
            Err((index, result)) => {
                request_trace::record_write(index.0);
                return result;
            }
        };
        let mut command = command.ok_or(ProposeError::Unverifiable)?;
        if let Some(grant) = self.recent.earlier_grant(&command) {
            return Ok(grant);
        }
        // The precheck can refuse a lock without a log entry, which leaves no outcome to deduplicate against. A retry must not
        // be refused that way: its client would get `false`, and a delayed earlier attempt could then still take the lock.
        let is_repeat = attempt.is_some_and(|attempt| attempt.is_repeat);
        if let Some(result) = self.precheck(&mut command, detail, is_repeat).await? {
            return Ok(result);
        }
        let _work = self.reserve_work(&command).await?;
        let _reservation = self.quota.admit(&self.replica.view(), &command)?;

        let data = encode_entry(&command, detail, attempt);
        drop(command);
        if !Command::fits_in_entry(data.len()) {
            return Err(ProposeError::TooLarge(data.len()));
        }
        self.submit(ProposalClass::Client, data.len(), claim, |id| {
            Event::Propose(term, Proposal { id, data })
        })
        .await
    }

    /// Runs the leader's checks of a command. Returns its outcome if it is certain to fail, and needs no log entry.
    async fn precheck(
        &self,
        command: &mut Cow<'_, Command>,
        detail: ResultDetail,
        is_repeat: bool,
    ) -> Result<Option<Outcome>, ProposeError> {
        self.replica
            .check_cluster_version(command.min_cluster_version())?;
        if let Command::KvLock(lock) = &**command
            && !is_repeat
            && self.reads.can_serve_lease_read()
            && self.is_held_by_another(lock)
        {
            return Ok(Some(match detail {
                ResultDetail::Plain => Outcome::Bool(false),
                ResultDetail::Explained => Outcome::Explained(KvWriteDetails::refused(
                    self.replica.view().refusal_reason(command),
                )),
            }));
        }
        if let Command::SessionCreate(SessionCreate { session: Some(row) }) = &**command {
            self.replicate_session_ttl_min().await?;
            session_ttl::check(row, self.replica.view().session_ttl_min())?;
        }
        if matches!(**command, Command::AclSet(_))
            && let Command::AclSet(set) = command.to_mut()
        {
            set.start_token_ttl(unix_time_ns());
        }
        if matches!(**command, Command::AclDelete(_))
            && let Command::AclDelete(delete) = command.to_mut()
        {
            delete.keeps_replicated_acls = self.replica.has_replicated_acls();
        }
        self.check_acl_owner(command)?;
        self.check_disk(command)?;
        if !matches!(
            **command,
            Command::KvLock(_) | Command::KvLockEnqueue(_) | Command::Txn(_)
        ) {
            return Ok(None);
        }
        // A retry is proposed even during a lock-delay, so that its refusal is in the log. The failed check leaves its
        // `checked_at` index unset, so the state machine refuses it too.
        self.check_lock_delays(command.to_mut(), detail)
            .filter(|_| !is_repeat)
            .transpose()
    }

    /// Waits until the work that `command` causes beyond its own size fits in the limit: the locks that it
    /// releases by invalidating sessions, and the bytes that it copies between rows. Otherwise a write could
    /// wait behind any number of such commands. A command without such work does not wait.
    async fn reserve_work(&self, command: &Command) -> Result<Option<SemaphorePermit<'_>>, ProposeError> {
        let rows = {
            let view = self.replica.view();
            let copied_bytes = view
                .check_copy_limit(command)
                .map_err(|error| ProposeError::Refused(error.to_string()))?;
            (view.estimate_cleanup_rows(command) + copied_bytes / CLEANUP_ROW_BYTES).min(CLEANUP_ROWS_MAX)
        };
        Ok(match u32::try_from(rows) {
            Ok(rows @ 1..) => self.work_permits.acquire_many(rows).await.ok(),
            _ => None,
        })
    }

    /// In a secondary datacenter, refuses to write or delete a global ACL object, which only the primary may change. Such a
    /// command can come from a login, or from a server whose configuration lacks `primary_datacenter`.
    fn check_acl_owner(&self, command: &Command) -> Result<(), ProposeError> {
        let Some(primary) = self.replica.acl_primary.get() else {
            return Ok(());
        };
        let is_global = match command {
            Command::AclSet(set) => set.is_global(),
            Command::AclDelete(delete) => self.replica.view().deletes_global_acl(delete),
            command => matches!(command, Command::AclBootstrap(_)),
        };
        if !is_global {
            return Ok(());
        }
        Err(ProposeError::Refused(format!(
            "policies, roles and global tokens can be written only in the primary datacenter {primary}"
        )))
    }

    /// Returns an error if there is no disk space for `command`. The error names the history if a purge would free space.
    fn check_disk(&self, command: &Command) -> Result<(), ProposeError> {
        let (status, view) = (&self.replica.raft_status, || self.replica.view());
        status.check_disk_for(|| view().is_essential(command)).map_err(|error| match (error, view().history_bytes()) {
            (ProposeError::Storage(text), bytes @ 1..) if status.check_disk().is_ok() => ProposeError::Storage(format!(
                "{text}. Deleted keys under a retention rule stay in the history, which holds {bytes} bytes. \
                         After deleting keys, free their space with `lictor kv retention purge PREFIX`"
            )),
            (error, _) => error,
        })
    }

    /// Checks a command against the active lock-delays, and returns the rejection if one applies. Otherwise
    /// stamps the command with the index up to which lock-delays were checked, so that apply can detect newer
    /// ones.
    fn check_lock_delays(&self, command: &mut Command, detail: ResultDetail) -> Option<ProposalResult> {
        self.replica.timers.with_keys(|timers| {
            let now = self.replica.clock.now();
            let rejection = timers.check_command(command, now).err()?;
            let (Command::KvLock(lock), ResultDetail::Explained) = (command, detail) else {
                return Some(Err(ProposeError::LockDelay(rejection)));
            };
            let remaining_ms = timers.lock_delay_remaining_ms(&lock.key, now);
            let reason = Some(RefusalReason::LockDelay { remaining_ms });
            Some(Ok(Outcome::Explained(KvWriteDetails::refused(reason))))
        })
    }

    /// Implements `Node::set_session_ttl_min`.
    pub(crate) fn set_session_ttl_min(&self, min_ttl: Duration) {
        *self.session_ttl_min.lock() = min_ttl;
    }

    /// Replicates this leader's configured minimum session TTL if the state has a different one.
    async fn replicate_session_ttl_min(&self) -> Result<(), ProposeError> {
        let configured = *self.session_ttl_min.lock();
        if self.replica.view().session_ttl_min() == configured {
            return Ok(());
        }
        let ms = u64::try_from(configured.as_millis()).unwrap_or(u64::MAX);
        let set = Command::SessionTtlMinSet(SessionTtlMinSet { ms });
        self.propose_in_term(self.replica.raft_status.term(), set)
            .await
            .map(|_| ())
    }

    /// Proposes a command that this server derived as the leader of `term`. The command is rejected in any
    /// other term.
    pub(crate) async fn propose_in_term(
        &self,
        term: Term,
        command: Command,
    ) -> Result<Outcome, ProposeError> {
        self.replica.raft_status.check_disk()?;
        let data = command.to_entry_bytes();
        self.submit(ProposalClass::Internal, data.len(), None, |id| {
            Event::ProposeInTerm(term, Proposal { id, data })
        })
        .await
    }

    /// Reserves queue capacity for `bytes`, sends the event to the Raft thread and waits for the result.
    pub(crate) async fn submit(
        &self,
        class: ProposalClass,
        bytes: usize,
        claim: Option<Claim>,
        event: impl FnOnce(ProposalId) -> Event,
    ) -> ProposalResult {
        let permit = self.pending.reserve(class, bytes).await?;
        let (id, receiver) = self.pending.register(permit, claim);
        if self.replica.inbox.push(event(id)).is_err() {
            self.pending.complete(id, Err(ProposeError::Stopping));
        }
        let (index, result) = receiver.await.map_err(|_| ProposeError::OutcomeUnknown)?;
        request_trace::record_write(index.0);
        result
    }

    /// Returns whether a different session holds the lock, so that applying `lock` would fail. Call it only
    /// when a local read is linearizable. Under contention, this rejects the losing requests without a log
    /// entry or an fsync.
    fn is_held_by_another(&self, lock: &KvLock) -> bool {
        let view = self.replica.view();
        let holder = view.kv_get(&lock.key).and_then(|row| view.lock_holder(row));
        let session_exists = || SessionId::parse(&lock.session).is_some_and(|id| view.session(id).is_some());
        // An unknown session must produce an error instead of a plain failure, so leave that case to the
        // apply stage.
        holder.is_some_and(|holder| holder != lock.session) && session_exists()
    }
}

/// Encodes the log entry for one attempt of a write.
fn encode_entry(command: &Command, detail: ResultDetail, attempt: Option<IdentifiedAttempt>) -> Vec<u8> {
    command.to_entry_bytes_with(
        attempt.map(|attempt| attempt.id),
        detail == ResultDetail::Explained,
    )
}
