//! The identity of a client's write, on its way from the process that accepted it to the server that executes it.
//!
//! ```text
//! client agent ── OutgoingWrite ──(WriteIdentity)──> server ── RequestWrite ──(write ID)──> leader
//! ```
//!
//! The first process draws a random nonce. Each server that executes the request hashes the nonce with the request's token.
//! The write ID follows from that hash, and so does every ID that the handler generates. All attempts of a request
//! therefore build the same command, and the same response.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use lictor_core::{Attempt, AttemptEnd, ProposeError, Verdict, WriteAttempts, WriteStatus};
use lictor_proto::{LogIndex, Sha256, WriteId};
use parking_lot::Mutex;
use uuid::Uuid;

/// The highest number that an attempt to wait for a lock may have. Its command lists all earlier ones.
const QUEUE_ATTEMPT_MAX: u32 = 64;

tokio::task_local! {
    static REQUEST_WRITE: Arc<RequestWrite>;
}

/// The identity that travels with one attempt of a forwarded request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteIdentity {
    /// Random bytes that are the same in all attempts.
    pub nonce: [u8; 16],
    /// An index that was committed before the request was first sent.
    pub since: LogIndex,
    /// An index that was committed before this attempt was sent.
    pub sent_at: LogIndex,
    /// 0 if no other attempt may have arrived. The first process counts in even numbers, and leaves the odd ones to a
    /// server that passes an attempt on after it has begun to execute it.
    pub attempt: u32,
}

/// A write that this process forwards to a server, and repeats if it can.
#[derive(Debug)]
pub struct OutgoingWrite {
    nonce: [u8; 16],
    attempts: WriteAttempts,
    /// The identity with which this server received the write, if it is not the first process.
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
    /// The hash of the nonce and the token. Its first half is the write ID. The second half appears in no log entry.
    seed: [u8; 32],
    attempts: Mutex<WriteAttempts>,
    /// Whether a command has taken the identity. Further commands of the request get their own.
    is_taken: AtomicBool,
    /// Whether the request has turned out to change nothing, so that its response is valid in any attempt.
    is_read_only: AtomicBool,
    /// Whether the caller passes the request to the leader if this server lags.
    can_divert: bool,
}

impl OutgoingWrite {
    /// Returns a write that is repeated under one identity, if the servers support that.
    pub fn exactly_once() -> Self {
        Self::new(Mode::ExactlyOnce)
    }

    /// Returns a client agent's write that this server passes to another datacenter. The agent has chosen `received.since` from
    /// that datacenter's log, and repeats the write itself.
    pub fn relayed(received: WriteIdentity) -> Self {
        Self {
            nonce: received.nonce,
            attempts: WriteAttempts::relayed(received.since, received.attempt > 0),
            received: Some(received),
            mode: Mode::Relayed,
        }
    }

    /// Returns a write that is not repeated once it may have arrived.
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
            // The agent's index is as old as its first attempt, which may have waited for a lock for minutes.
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
            // This server has no further number for an attempt. The first process repeats the write.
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

    /// Returns whether an attempt with this identity is repeated if it is lost.
    pub fn can_repeat(&self, identity: Option<&WriteIdentity>) -> bool {
        identity.is_some() || self.mode == Mode::Idempotent
    }

    /// Returns whether the write may take effect any number of times.
    pub fn is_idempotent(&self) -> bool {
        self.mode == Mode::Idempotent
    }

    /// Returns whether another process has chosen the identity of the write.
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

    /// Runs `request`. Its first command gets this identity, and so do the IDs from [`Self::generate_id`].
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
        // A request without a write is sent only once, and needs no mark.
        let _ = REQUEST_WRITE.try_with(|write| write.is_read_only.store(true, Ordering::Relaxed));
    }

    /// Runs `send`, which passes the current request to another cluster under an identity of its own. That cluster cannot
    /// recognize a further attempt of this request, so there must be none. Returns `None` without running `send` if an earlier
    /// attempt may have had an effect.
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

    /// Returns whether this server has lost an attempt of its own client's write, and is repeating it.
    pub fn is_repeating(&self) -> bool {
        self.received.is_none() && self.attempts.lock().has_lost_attempt()
    }

    /// Returns whether another process has sent the identity.
    pub fn is_relayed(&self) -> bool {
        self.received.is_some()
    }

    /// Returns the write for passing the request on, after this server has stopped executing it.
    pub fn to_outgoing(&self) -> OutgoingWrite {
        OutgoingWrite {
            nonce: self.nonce,
            attempts: *self.attempts.lock(),
            received: self.received,
            mode: Mode::ExactlyOnce,
        }
    }

    /// Returns the write of the current request, unless a command has taken it.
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
    /// Each server reports its own waiting requests to the leader, so each attempt needs a request ID of its own. Its command
    /// supersedes the earlier ones instead. That also works after a wait that is longer than the memory of writes.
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
    /// Returns the identity of a request that no other server executes.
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
