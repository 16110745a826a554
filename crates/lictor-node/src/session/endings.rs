//! Records why the most recent sessions and locks ended. Each such record is an *ending*. The leader also logs why sessions
//! end.
//!
//! Every server records the endings of the entries that it applies, in memory. A server that has restarted, loaded a
//! Raft snapshot or lost its leader has missed some, or applied them late. It merges the lists of the other servers
//! into its own.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use lictor_proto::v1::{
    LockEndReason, LockEnding, SessionEndReason, SessionEnding, SessionEndingList, SilenceStart,
};
use lictor_proto::{RaftId, SessionId, go_compat, lock_session_name};
use lictor_telemetry::LogLimiter;
use parking_lot::Mutex;
use prost::Message as _;

use crate::published_state::Replica;
use crate::session::last_holders::LastHolders;
use crate::transport::{Transport, rpc_kind};

/// Maximum number of endings in each list, and their total encoded size. The oldest are dropped.
const ENDINGS_MAX: usize = 1024;
const ENDINGS_MAX_BYTES: usize = 1024 * 1024;
/// A larger ending is only logged. Its node or check has a huge name, which ACL checks need in full.
const ENDING_MAX_BYTES: usize = 8 * 1024;
/// Maximum number of log lines per [`LOG_PERIOD`] for each [`Severity`].
const LOG_LINES_MAX: [u32; 3] = [10, 100, 100];
const LOG_PERIOD: Duration = Duration::from_secs(10);
/// Interval at which a server checks whether it should fetch the lists of the others.
const MERGE_INTERVAL: Duration = Duration::from_millis(500);
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// This server's record of session endings. The apply stage adds to it, and any thread may read it.
///
/// HTTP handlers reach this type without a permit, so its public methods must have no effects.
#[derive(Debug)]
pub struct SessionEndings {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    lists: Mutex<[BoundedList; 3]>,
    last_holders: Mutex<LastHolders>,
    logs: [LogLimiter; 3],
}

/// Each severity has a list and a rate limit of its own, so that routine endings displace no others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Severity {
    /// The session held no lock.
    Routine,
    /// A client destroyed a session that held locks, or deleted the key of its lock.
    DestroyedHolder,
    /// A session that held locks ended in another way.
    LostLocks,
}

impl Severity {
    fn of(ending: &SessionEnding) -> Self {
        match ending.reason() {
            _ if ending.deleted_lock.is_some() => Self::DestroyedHolder,
            _ if ending.locks.is_empty() && !ending.has_more_locks => Self::Routine,
            SessionEndReason::Destroyed => Self::DestroyedHolder,
            _ => Self::LostLocks,
        }
    }
}

/// The newest endings, by index and session ID.
#[derive(Debug, Default)]
struct BoundedList {
    endings: BTreeMap<(u64, Bytes), Arc<SessionEnding>>,
    len_bytes: usize,
}

impl SessionEndings {
    pub(crate) fn new(replica: &Arc<Replica>, transport: &Arc<Transport>) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            lists: Mutex::default(),
            last_holders: Mutex::default(),
            logs: LOG_LINES_MAX.map(|lines| LogLimiter::new(lines, LOG_PERIOD)),
        })
    }

    /// Records which locks were released or lost in the entries that have just been applied. Call it before [`Self::record`],
    /// which looks up the deleted locks of each session that has ended.
    pub(crate) fn record_locks(&self, endings: &mut Vec<LockEnding>) {
        if endings.is_empty() {
            return;
        }
        let (at_ms, mut last_holders) = (self.now_ms(), self.last_holders.lock());
        for ending in endings.drain(..) {
            last_holders.record(LockEnding { at_ms, ..ending });
        }
    }

    /// Records the endings of sessions in entries that have just been applied.
    pub(crate) fn record(&self, endings: impl IntoIterator<Item = SessionEnding>) {
        for mut ending in endings {
            ending.at_ms = self.now_ms();
            self.relate_to_locks(&mut ending);
            if self.replica.raft_status.is_serving() {
                self.log(&ending);
            }
            self.insert(ending);
        }
    }

    /// Returns the recent session endings that this server knows, newest first. They are not filtered by ACLs.
    pub fn list(&self) -> Vec<Arc<SessionEnding>> {
        let mut endings = Vec::new();
        for list in &*self.lists.lock() {
            endings.extend(list.endings.values().cloned());
        }
        // A session can appear twice: a server that missed the deletion of its lock's key has recorded it without
        // `deleted_lock`, in another list. Keep the record that has the deleted lock.
        endings.sort_by(|a, b| {
            (b.index, &a.id, b.deleted_lock.is_some()).cmp(&(a.index, &b.id, a.deleted_lock.is_some()))
        });
        endings.dedup_by(|a, b| (a.index, &a.id) == (b.index, &b.id));
        endings
    }

    /// Returns how the last holder of `key` released or lost the lock. If the holder's session ended, also returns the record
    /// of why.
    pub fn of_lock(&self, key: &[u8]) -> Option<(Arc<LockEnding>, Option<Arc<SessionEnding>>)> {
        let lock = self.last_holders.lock().get(key)?;
        let lists = self.lists.lock();
        let sessions = lists.iter().flat_map(|list| list.endings.values());
        let causes = sessions.filter(|ending| {
            lock.reason() == LockEndReason::SessionEnded
                && ending.id == lock.session
                && ending.index <= lock.index
        });
        let session = causes.max_by_key(|ending| ending.index).cloned();
        Some((lock, session))
    }

    /// Handles [`rpc_kind::SESSION_ENDINGS`].
    pub(crate) fn handle_request(&self) -> Bytes {
        let endings = self.list().into_iter().map(Arc::unwrap_or_clone).collect();
        let locks = self.last_holders.lock().list();
        let lock_endings = locks.into_iter().map(Arc::unwrap_or_clone).collect();
        SessionEndingList {
            endings,
            lock_endings,
        }
        .encode_to_vec()
        .into()
    }

    /// Returns the Unix time to record for an entry that has just been applied, or 0 for unknown. A server without a leader is
    /// replaying its log, so the entry may be hours old.
    fn now_ms(&self) -> u64 {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let now_ms = u64::try_from(now.unwrap_or_default().as_millis()).unwrap_or(u64::MAX);
        self.replica.leader().map_or(0, |_| now_ms)
    }

    fn relate_to_locks(&self, ending: &mut SessionEnding) {
        let mut last_holders = self.last_holders.lock();
        let deleted_key = last_holders.end_session(&ending.id);
        match ending.reason() {
            // A snapshot restore drops locks without a command that releases them, so record their endings here.
            SessionEndReason::Restored => {
                for key in &ending.locks {
                    last_holders.merge(LockEnding {
                        key: key.clone(),
                        session: ending.id.clone(),
                        index: ending.index,
                        at_ms: ending.at_ms,
                        reason: LockEndReason::SessionEnded.into(),
                        ..LockEnding::default()
                    });
                }
            }
            // When a lock's key is deleted, its holder notices and then destroys its session or lets it expire. Record the
            // deleted key, because that deletion is why the lock was lost.
            SessionEndReason::Destroyed | SessionEndReason::Expired
                if Severity::of(ending) == Severity::Routine =>
            {
                ending.deleted_lock = deleted_key;
            }
            _ => {}
        }
    }

    fn insert(&self, ending: SessionEnding) {
        self.lists.lock()[Severity::of(&ending) as usize].insert(ending);
    }

    fn log(&self, ending: &SessionEnding) {
        let Some(suppressed) = self.logs[Severity::of(ending) as usize].try_acquire(Instant::now()) else {
            return;
        };
        let (keys, has_more) = ending_locks(ending);
        let keys = keys.iter().map(|key| key.escape_ascii().to_string());
        let locks: Vec<_> = keys.chain(has_more.then(|| "...".to_owned())).collect();
        let destroyer = ending.destroyer.as_ref();
        let accessor = destroyer.and_then(|destroyer| SessionId::from_slice(&destroyer.accessor));
        macro_rules! log {
            ($level:ident) => {
                tracing::$level!(
                    id = %SessionId::from_slice(&ending.id).unwrap_or_default(),
                    name = ending.name,
                    node = ending.node,
                    reason = ending_reason(ending),
                    detail = describe_ending(ending),
                    client = destroyer.map(|destroyer| &*destroyer.address),
                    accessor_id = accessor.map(|accessor| accessor.to_string()),
                    locks = locks.join(","),
                    suppressed,
                    "session ended"
                )
            };
        }
        if Severity::of(ending) == Severity::LostLocks {
            log!(warn);
        } else {
            log!(info);
        }
    }

    /// Adds the endings that another server knows. Returns `None` if it does not respond.
    async fn merge_from(&self, server: RaftId) -> Option<()> {
        let (peers, deadline) = (self.transport.peers()?, Instant::now() + FETCH_TIMEOUT);
        let response = peers.call(server, rpc_kind::SESSION_ENDINGS, Bytes::new(), deadline);
        // Decoding a slice copies each field, so that no ending keeps the whole response in memory.
        let list = SessionEndingList::decode(&response.await.ok()?[..]).ok()?;
        for mut ending in list.endings {
            // A server of release 0.1.0 records the name of a `lock` session with the whole command line, which may contain
            // passwords. Shorten it as this release does.
            ending.name = lock_session_name::shorten(&ending.name).into_owned();
            self.insert(ending);
        }
        for ending in list.lock_endings {
            self.last_holders.lock().merge(ending);
        }
        Some(())
    }
}

impl BoundedList {
    /// Adds an ending. One that is already listed keeps the earliest known time.
    fn insert(&mut self, ending: SessionEnding) {
        let len_bytes = ending.encoded_len();
        if len_bytes > ENDING_MAX_BYTES {
            return;
        }
        match self.endings.entry((ending.index, ending.id.clone())) {
            Entry::Vacant(slot) => drop(slot.insert(Arc::new(ending))),
            Entry::Occupied(mut slot) => {
                let known_ms = slot.get().at_ms;
                if ending.at_ms == 0 || (1..=ending.at_ms).contains(&known_ms) {
                    return;
                }
                self.len_bytes -= slot.insert(Arc::new(ending)).encoded_len();
            }
        }
        self.len_bytes += len_bytes;
        while (self.endings.len() > ENDINGS_MAX || self.len_bytes > ENDINGS_MAX_BYTES)
            && let Some((_, oldest)) = self.endings.pop_first()
        {
            self.len_bytes -= oldest.encoded_len();
        }
    }
}

/// Merges the list of each other server once, and again whenever the leader changes, the state is replaced or this
/// process was stalled. Returns when the node is dropped.
pub(crate) async fn run_ending_merges(endings: Weak<SessionEndings>) {
    let (mut merged, mut merged_in) = (BTreeSet::new(), None);
    loop {
        let slept_at = Instant::now();
        tokio::time::sleep(MERGE_INTERVAL).await;
        let was_stalled = slept_at.elapsed() > 4 * MERGE_INTERVAL;
        let Some(endings) = endings.upgrade() else { return };
        let replica = &endings.replica;
        let period = (replica.leader(), replica.view().replaced_at());
        if merged_in.replace(period) != Some(period) || was_stalled {
            merged.clear();
        }
        for server in replica
            .membership()
            .servers()
            .map(|server| RaftId(server.raft_id))
        {
            let is_due = !merged.contains(&server) && endings.transport.link_to(server).is_alive();
            if is_due && endings.merge_from(server).await.is_some() {
                merged.insert(server);
            }
        }
    }
}

/// Returns the keys that a session held when it ended, or else the key that it had lost because a client deleted it. The flag
/// is `true` if the session had further keys.
pub fn ending_locks(ending: &SessionEnding) -> (&[Bytes], bool) {
    match &ending.deleted_lock {
        Some(deleted) => (std::slice::from_ref(&deleted.key), deleted.has_others),
        None => (&ending.locks, ending.has_more_locks),
    }
}

/// Returns the name of an ending's reason in the API and the log, such as `check-critical`.
pub fn ending_reason(ending: &SessionEnding) -> &'static str {
    match ending.reason() {
        _ if ending.deleted_lock.is_some() => "key-deleted",
        SessionEndReason::Destroyed => "destroyed",
        SessionEndReason::Expired => "expired",
        SessionEndReason::CheckCritical => "check-critical",
        SessionEndReason::CheckDeregistered => "check-deregistered",
        SessionEndReason::NodeFailed => "node-failed",
        SessionEndReason::NodeLeft => "node-left",
        SessionEndReason::NodeRemoved => "node-removed",
        SessionEndReason::NodeRenamed => "node-renamed",
        SessionEndReason::Restored => "restored",
    }
}

/// Explains an ending in one clause. The text reveals nothing that the session itself would not.
pub fn describe_ending(ending: &SessionEnding) -> String {
    let (check, node) = (&ending.check_id, &ending.node);
    match ending.reason() {
        SessionEndReason::Destroyed if ending.deleted_lock.is_some() => {
            "the key of its lock was deleted, after which a client destroyed the session".to_owned()
        }
        SessionEndReason::Expired if ending.deleted_lock.is_some() => {
            format!(
                "the key of its lock was deleted, after which the TTL of {} expired",
                ending.ttl
            )
        }
        SessionEndReason::Destroyed => "a client destroyed the session".to_owned(),
        SessionEndReason::Expired => describe_expiry(ending),
        SessionEndReason::CheckCritical => format!("check {check} became critical"),
        SessionEndReason::CheckDeregistered => format!("check {check} was deregistered"),
        SessionEndReason::NodeFailed => {
            format!("node {node} stopped responding")
        }
        SessionEndReason::NodeLeft => format!("node {node} left the cluster"),
        SessionEndReason::NodeRemoved => format!("node {node} was removed from the catalog"),
        SessionEndReason::NodeRenamed => format!("node {node} was registered under another name"),
        SessionEndReason::Restored => "a snapshot without the session was restored".to_owned(),
    }
}

fn describe_expiry(ending: &SessionEnding) -> String {
    let expired = format!("the TTL of {} expired", ending.ttl);
    let Some(silence) = ending.silence else {
        return expired;
    };
    let format = |ms: u64| {
        let tenths = i64::try_from(ms / 100).unwrap_or(i64::MAX);
        go_compat::format_duration(tenths.saturating_mul(100_000_000))
    };
    let age = format(silence.ms);
    // Report a stall or an outage in preference to the missing renewal. A correct client stops renewing once its renewals have
    // failed for one TTL, so the cluster and not the client caused the expiry.
    let outage = match silence.since() {
        _ if silence.stall_ms > 0 => {
            format!("the leader was stalled for at least {}", format(silence.stall_ms))
        }
        SilenceStart::Renewal => return format!("{expired}; the last renewal arrived {age} earlier"),
        SilenceStart::Creation => {
            return format!("{expired}; the session was created {age} earlier and never renewed");
        }
        SilenceStart::Takeover if silence.outage_ms > 0 => {
            format!(
                "the cluster had no leader for at least {}",
                format(silence.outage_ms)
            )
        }
        SilenceStart::Takeover => "the cluster lost its leader or was restored".to_owned(),
    };
    format!("{outage}, and {expired} without a renewal after that")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ending(index: u64, at_ms: u64) -> SessionEnding {
        SessionEnding {
            index,
            at_ms,
            ..SessionEnding::default()
        }
    }

    #[test]
    fn routine_endings_displace_no_session_that_lost_locks() {
        let replica = Replica::for_test();
        let endings = SessionEndings::new(&replica, &Transport::new(&replica));
        let holder = |index, reason: SessionEndReason| SessionEnding {
            locks: vec!["a".into()],
            reason: reason.into(),
            ..ending(index, 0)
        };
        endings.record([holder(1, SessionEndReason::Expired)]);

        endings.record((2..3000).map(|index| holder(index, SessionEndReason::Destroyed)));
        endings.record((3000..5000).map(|index| ending(index, 0)));

        let indexes: Vec<_> = endings.list().iter().map(|ending| ending.index).collect();
        assert_eq!(indexes.len(), 2 * ENDINGS_MAX + 1);
        assert_eq!(
            (indexes[0], &indexes[2 * ENDINGS_MAX - 1..]),
            (4999, &[1976, 1][..])
        );
    }

    #[test]
    fn large_endings_are_limited_by_their_size() {
        let mut list = BoundedList::default();

        for (index, len) in (0..).zip([[8000; 200], [500_000; 200]].concat()) {
            let node = "n".repeat(len);
            list.insert(SessionEnding {
                node,
                ..ending(index, 0)
            });
        }

        assert_eq!(list.endings.len(), 130);
    }

    #[test]
    fn earliest_known_time_is_kept() {
        let mut list = BoundedList::default();

        for (at_ms, expected) in [(0, 0), (900, 900), (0, 900), (950, 900), (7, 7)] {
            list.insert(ending(1, at_ms));

            let kept: Vec<_> = list.endings.values().collect();
            assert_eq!((kept.len(), kept[0].at_ms), (1, expected));
            assert_eq!(list.len_bytes, kept[0].encoded_len());
        }
    }
}
