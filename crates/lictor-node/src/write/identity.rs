//! Gives each client write an identity that all of its retries share, so that the leader applies the write only once.
//!
//! ```text
//! client agent ── OutgoingWrite ──(WriteIdentity)──> server ── RequestWrite ──(write ID)──> leader
//! ```
//!
//! The agent or server that accepts the request draws a random nonce. Each server that executes the request hashes the nonce
//! with the request's token. The write ID follows from that hash, and so does every ID that the handler generates. All attempts
//! of a request therefore build the same command, and the same response.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use lictor_core::{Attempt, AttemptEnd, ProposeError, Verdict, WriteAttempts, WriteStatus};
use lictor_proto::{LogIndex, Sha256, WriteId};
use parking_lot::Mutex;
use uuid::Uuid;

/// The highest attempt number of a request that waits for a lock. It bounds the size of the command, which lists the IDs of all
/// earlier attempts.
const QUEUE_ATTEMPT_MAX: u32 = 64;

tokio::task_local! {
    static REQUEST_WRITE: Arc<RequestWrite>;
}

/// The fields that are sent with each attempt of a forwarded write, from which a server recognizes a retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteIdentity {
    /// Random bytes that are the same in all attempts.
    pub nonce: [u8; 16],
    /// An index that was committed before the request was first sent.
    pub since: LogIndex,
    /// An index that was committed before this attempt was sent.
    pub sent_at: LogIndex,
    /// The number of this attempt; 0 if no earlier one may have arrived. The process that accepted the request uses the even
    /// numbers. A server that starts to execute an attempt, and then forwards it because it lags, uses the next odd number.
    pub attempt: u32,
}

/// A write that this process forwards to a server, and retries if that is safe.
#[derive(Debug)]
pub struct OutgoingWrite {
    nonce: [u8; 16],
    attempts: WriteAttempts,
    /// The identity with which this server received the write, if another process has forwarded it.
    received: Option<WriteIdentity>,
    mode: Mode,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    ExactlyOnce,
    /// Like `ExactlyOnce`, for a write that this server passes to another datacenter without executing it.
    Relayed,
    AtMostOnce,
    Idempotent,
}

/// The write of the request that a server is executing.
#[derive(Debug)]
pub struct RequestWrite {
    nonce: [u8; 16],
    received: Option<WriteIdentity>,
    /// The hash of the nonce and the token. Its first half is the write ID. Generated IDs are derived from the whole hash,
    /// whose second half appears in no log entry, so they cannot be computed from the write ID.
    seed: [u8; 32],
    attempts: Mutex<WriteAttempts>,
    /// Whether the request has proposed a command under this write ID. Any further command of the request gets a new ID.
    is_taken: AtomicBool,
    /// Whether the request has turned out to be read-only. Its response is then valid whatever became of earlier attempts.
    is_read_only: AtomicBool,
    /// Whether the caller passes the request to the leader if this server lags.
    can_divert: bool,
}

impl OutgoingWrite {
    /// Returns a write that is retried under the same write ID, if the servers deduplicate writes.
    pub fn exactly_once() -> Self {
        Self::new(Mode::ExactlyOnce)
    }

    /// Returns a client agent's write that this server passes to another datacenter. The agent has chosen `received.since` from
    /// that datacenter's log, and retries the write itself.
    pub fn relayed(received: WriteIdentity) -> Self {
        Self {
            nonce: received.nonce,
            attempts: WriteAttempts::relayed(received.since, received.attempt > 0),
            received: Some(received),
            mode: Mode::Relayed,
        }
    }

    /// Returns a write that is not retried once it may have arrived.
    pub fn at_most_once() -> Self {
        Self::new(Mode::AtMostOnce)
    }

    /// Returns a write that may take effect any number of times, such as a session's renewal.
    pub fn idempotent() -> Self {
        Self::new(Mode::Idempotent)
    }

    fn new(mode: Mode) -> Self {
        Self {
            nonce: rand::random(),
            attempts: WriteAttempts::default(),
            received: None,
            mode,
        }
    }

    /// Starts an attempt, and returns the identity to send with it. `committed` is a recent committed index if the receiver
    /// has confirmed that it deduplicates writes. Returns `None` if the attempt must not be sent to that receiver.
    pub fn start(&mut self, committed: Option<LogIndex>) -> Option<Option<WriteIdentity>> {
        let committed = committed.filter(|_| self.mode != Mode::AtMostOnce);
        let Attempt::Identified { since, earlier } = self.attempts.start(committed)? else {
            return Some(None);
        };
        Some(Some(match self.received {
            // Replace `sent_at` with a current index. The agent's dates from its first attempt, which may have waited for a
            // lock for minutes, so the leader's record of recent writes may no longer reach back to it.
            Some(received) if self.mode == Mode::Relayed => WriteIdentity {
                sent_at: committed?,
                ..received
            },
            Some(received) => {
                let has_executed = earlier > u32::from(received.attempt > 0);
                WriteIdentity {
                    attempt: received.attempt.saturating_add(has_executed.into()),
                    ..received
                }
            }
            None => WriteIdentity {
                nonce: self.nonce,
                since,
                sent_at: committed?,
                attempt: earlier.saturating_mul(2),
            },
        }))
    }

    /// Ends the attempt that was started last.
    pub fn finish(&mut self, end: AttemptEnd) -> Verdict {
        match end {
            AttemptEnd::Lost if self.mode == Mode::Idempotent => self.attempts.finish(AttemptEnd::Declined),
            // This server may use only one attempt number for a write that it has received, so it cannot retry. It reports the
            // unknown outcome to the process that accepted the request, which retries.
            AttemptEnd::Lost if self.received.is_some() => Verdict::Unknown,
            end => self.attempts.finish(end),
        }
    }

    /// Ends the attempt that was started last, with the result of a server that has run it as a [`RequestWrite`].
    pub fn finish_with<T>(&mut self, result: &Result<T, ProposeError>) -> Verdict {
        self.finish(match result {
            Ok(_) => AttemptEnd::Completed,
            Err(ProposeError::NoLeader | ProposeError::Stopping) => AttemptEnd::Declined,
            Err(ProposeError::OutcomeUnknown) => AttemptEnd::Lost,
            Err(_) => AttemptEnd::Refused,
        })
    }

    /// Returns whether an attempt with this identity is retried if it is lost.
    pub fn can_repeat(&self, identity: Option<&WriteIdentity>) -> bool {
        identity.is_some() || self.mode == Mode::Idempotent
    }

    /// Returns whether the write may take effect any number of times.
    pub fn is_idempotent(&self) -> bool {
        self.mode == Mode::Idempotent
    }

    /// Returns whether another process has forwarded the write to this one, and has chosen its identity.
    pub fn is_relayed(&self) -> bool {
        self.attempts.is_relayed()
    }

    /// Returns whether an attempt may have had an effect. A sender that gives up must then report an unknown outcome.
    pub fn is_in_doubt(&self) -> bool {
        self.attempts.is_in_doubt()
    }
}

impl RequestWrite {
    /// Creates the write of a request with the token `secret`. `received` is the identity that another process has sent.
    /// `can_divert` promises that the caller passes the request to the leader if this server lags.
    pub fn new(received: Option<WriteIdentity>, secret: &str, can_divert: bool) -> Arc<Self> {
        let nonce = received.map_or_else(rand::random, |received| received.nonce);
        let mut seed = Sha256::default();
        seed.update(nonce);
        seed.update(secret);
        let relayed = |received: WriteIdentity| WriteAttempts::relayed(received.since, received.attempt > 0);
        Arc::new(Self {
            nonce,
            received,
            seed: seed.finalize(),
            attempts: Mutex::new(received.map(relayed).unwrap_or_default()),
            is_taken: AtomicBool::new(false),
            is_read_only: AtomicBool::new(false),
            can_divert,
        })
    }

    /// Runs `request` with this write as its task-local context. The request's first command gets this write's ID, and
    /// [`Self::generate_id`] derives its IDs from this write.
    pub fn scope<F: Future>(self: Arc<Self>, request: F) -> impl Future<Output = F::Output> {
        REQUEST_WRITE.scope(self, request)
    }

    /// Returns a random UUID that is the same in all attempts of the current request. `purpose` tells the IDs of one request
    /// apart.
    pub fn generate_id(purpose: &str) -> Uuid {
        let derived = REQUEST_WRITE.try_with(|write| write.derive(purpose.as_bytes()));
        derived.map_or_else(
            |_| Uuid::new_v4(),
            |bytes| uuid::Builder::from_random_bytes(bytes).into_uuid(),
        )
    }

    /// Returns whether another attempt of the current request may have been applied.
    pub fn is_repeat() -> bool {
        REQUEST_WRITE
            .try_with(|write| write.attempt() > 0)
            .unwrap_or(false)
    }

    /// Records that the current request proposes nothing, although its route may.
    pub fn mark_read_only() {
        // A request that runs outside `scope` is never retried, and needs no mark.
        let _ = REQUEST_WRITE.try_with(|write| write.is_read_only.store(true, Ordering::Relaxed));
    }

    /// Runs `send`, which forwards the current request to another cluster under a new write ID.
    ///
    /// A retry of the request would get yet another ID, so that cluster would apply it twice. If an earlier attempt may have
    /// had an effect, this therefore returns `None` without running `send`.
    pub async fn pass_on<T>(send: impl Future<Output = (T, AttemptEnd)>) -> Option<T> {
        let Some(write) = Self::take() else {
            return Some(send.await.0);
        };
        {
            let mut attempts = write.attempts.lock();
            let is_repeat = std::mem::take(&mut *attempts).is_in_doubt();
            attempts.start(None);
            if is_repeat {
                attempts.finish(AttemptEnd::Lost);
                return None;
            }
        }
        let (result, end) = send.await;
        write.attempts.lock().finish(end);
        Some(result)
    }

    /// Returns the state of the write.
    pub fn status(&self) -> WriteStatus {
        match self.attempts.lock().status() {
            _ if self.is_read_only.load(Ordering::Relaxed) => WriteStatus::Completed,
            status => status,
        }
    }

    /// Returns whether this server has accepted the request itself, has got no response to an attempt, and is retrying the
    /// write.
    pub fn is_repeating(&self) -> bool {
        self.received.is_none() && self.attempts.lock().has_lost_attempt()
    }

    /// Returns whether another process has forwarded the request together with its write identity.
    pub fn is_relayed(&self) -> bool {
        self.received.is_some()
    }

    /// Returns the state with which to forward this write to another server, after this server has stopped executing it because
    /// it lags.
    pub fn to_outgoing(&self) -> OutgoingWrite {
        OutgoingWrite {
            nonce: self.nonce,
            attempts: *self.attempts.lock(),
            received: self.received,
            mode: Mode::ExactlyOnce,
        }
    }

    /// Returns the write of the current request, for its first command. Later calls return `None`.
    pub(crate) fn take() -> Option<Arc<Self>> {
        let take =
            |write: &Arc<Self>| (!write.is_taken.swap(true, Ordering::Relaxed)).then(|| Arc::clone(write));
        REQUEST_WRITE.try_with(take).ok().flatten()
    }

    pub(crate) fn id(&self) -> WriteId {
        WriteId(first_half(self.seed))
    }

    pub(crate) fn attempts(&self) -> &Mutex<WriteAttempts> {
        &self.attempts
    }

    pub(crate) fn can_divert(&self) -> bool {
        self.can_divert
    }

    /// Returns the identity of this attempt to join a lock queue, or `None` after too many attempts.
    ///
    /// A retry may wait on another server than the first attempt. Each server reports its own waiting requests to the leader by
    /// request ID, so each attempt needs its own ID, and the usual deduplication does not apply. Instead, the command lists the
    /// IDs of the earlier attempts and supersedes them. That works even if the wait has outlasted the leader's record of recent
    /// writes.
    pub(crate) fn queue_attempt(&self) -> Option<QueueAttempt> {
        let id = |attempt: u32| self.derive(&attempt.to_be_bytes());
        (self.attempt() <= QUEUE_ATTEMPT_MAX).then(|| QueueAttempt {
            id: WriteId(id(self.attempt())),
            earlier_ids: (0..self.attempt())
                .map(|attempt| Bytes::copy_from_slice(&id(attempt)))
                .collect(),
            attempts: (self
                .received
                .map(|received| WriteAttempts::relayed(received.sent_at, false)))
            .unwrap_or_default(),
        })
    }

    fn attempt(&self) -> u32 {
        self.received.map_or(0, |received| received.attempt)
    }

    fn derive(&self, purpose: &[u8]) -> [u8; 16] {
        let mut hash = Sha256::default();
        hash.update(self.seed);
        hash.update(purpose);
        first_half(hash.finalize())
    }
}

/// The identity of one server's attempt to join a lock queue.
#[derive(Debug)]
pub(crate) struct QueueAttempt {
    /// The write ID, which is also the request ID.
    pub(crate) id: WriteId,
    pub(crate) earlier_ids: Vec<Bytes>,
    pub(crate) attempts: WriteAttempts,
}

impl QueueAttempt {
    /// Returns a random identity, for a request that is never retried through another server.
    pub(crate) fn only() -> Self {
        Self {
            id: WriteId(rand::random()),
            earlier_ids: Vec::new(),
            attempts: WriteAttempts::default(),
        }
    }
}

fn first_half(hash: [u8; 32]) -> [u8; 16] {
    std::array::from_fn(|at| hash[at])
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMITTED: Option<LogIndex> = Some(LogIndex(5));

    fn next_identity(write: &mut OutgoingWrite) -> WriteIdentity {
        write.start(COMMITTED).unwrap().unwrap()
    }

    #[tokio::test]
    async fn attempts_share_their_ids_only_under_the_same_token() {
        let mut outgoing = OutgoingWrite::exactly_once();
        let first = next_identity(&mut outgoing);
        outgoing.finish(AttemptEnd::Lost);
        let second = next_identity(&mut outgoing);
        let ids = async |identity, secret| {
            let write = RequestWrite::new(Some(identity), secret, false);
            let generated = async { ["accessor", "secret"].map(RequestWrite::generate_id) };
            (write.id(), write.scope(generated).await)
        };
        let (id, generated) = ids(first, "a").await;
        assert_eq!(ids(second, "a").await, (id, generated));
        assert_ne!(generated[0], generated[1]);
        let (other_id, other_generated) = ids(second, "b").await;
        assert!(other_id != id && other_generated[0] != generated[0]);
    }

    #[test]
    fn server_that_passes_an_attempt_on_uses_a_number_that_its_agent_never_does() {
        let mut at_agent = OutgoingWrite::exactly_once();
        for expected in [0, 2, 4] {
            let identity = next_identity(&mut at_agent);
            at_agent.finish(AttemptEnd::Lost);
            let at_server = RequestWrite::new(Some(identity), "", true);
            assert_eq!(next_identity(&mut at_server.to_outgoing()).attempt, expected);

            at_server.attempts().lock().start(COMMITTED);
            let mut passed_on = at_server.to_outgoing();
            assert_eq!(next_identity(&mut passed_on).attempt, expected + 1);
            assert_eq!(passed_on.finish(AttemptEnd::Lost), Verdict::Unknown);
        }
    }
}
