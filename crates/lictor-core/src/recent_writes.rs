//! Deduplicates retried writes. Every server keeps a memory of the writes that it has applied recently, and the leader consults
//! its own before it proposes a write.
//!
//! The memory is not replicated state, and the state machine never reads it. It has every write above its *floor*, a log index
//! that rises as old writes are forgotten. Each attempt of a write carries `since`, an index that was committed before the
//! write was first sent. The leader proposes an attempt only if
//!
//! * `since` is not below the floor, so that the memory would have the write if it had been applied;
//! * the write is neither in the memory nor in flight;
//! * it is still the leader of the term in which it made these checks. By then, it had applied all entries of earlier terms.
//!
//! A duplicate that arrives after its write has been forgotten fails the first condition, and so is never applied twice. If
//! another server remembers more, the leader can continue with a higher `since`: see [`RecentWrites::absent_through`].

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use lictor_proto::{LogIndex, WriteId};
use lictor_state::Outcome;
use rustc_hash::FxBuildHasher;

use crate::ProposeError;

/// Time for which a write is remembered, unless a limit on the size is reached first.
const RETENTION: Duration = Duration::from_secs(30);
/// Limit on the memory for the IDs. That is enough for about 580,000 writes.
const IDS_MAX_BYTES: usize = 16 << 20;
/// Limit on the size of the outcomes that are not a plain `true` or `false`.
const OUTCOMES_MAX_BYTES: usize = 16 << 20;
/// Maximum number of writes in one generation, a group of writes that are forgotten together. It fills a hash table of 8,192
/// slots.
const GENERATION_WRITES: usize = 7168;
/// Time after which a generation accepts no more writes.
const GENERATION_SPAN: Duration = Duration::from_secs(5);
/// Size of the outcomes at which a generation accepts no more writes.
const GENERATION_OUTCOME_BYTES: usize = 1 << 20;
/// The minimum size that a generation counts against [`IDS_MAX_BYTES`]. This bounds the number of generations, each of which a
/// lookup may have to search.
const GENERATION_MIN_BYTES: usize = 16 << 10;

/// The log index of a write's entry, and its result.
pub type RememberedResult = (LogIndex, Result<Outcome, ProposeError>);

/// The leader's decision about an attempt.
#[derive(Debug)]
pub enum Admission {
    /// The write was never applied, and is now in flight. The caller must call [`RecentWrites::release`] once its
    /// proposal has a result.
    Claimed,
    /// The write has been applied.
    Applied(RememberedResult),
    /// Another attempt is in flight.
    InFlight,
    /// The write may have been applied and forgotten.
    Unverifiable,
}

/// The recently applied writes, and those that this server has in flight as the leader.
#[derive(Debug, Default)]
pub struct RecentWrites {
    floor: LogIndex,
    /// The last entry whose writes have been recorded. It can trail the applied index.
    end: LogIndex,
    /// Oldest first.
    generations: VecDeque<Generation>,
    in_flight: HashSet<WriteId, FxBuildHasher>,
    /// The sum of [`Generation::id_bytes`] over all generations but the newest.
    id_bytes: usize,
    outcome_bytes: usize,
}

/// A group of consecutive writes that are forgotten together. Clients cannot choose write IDs, so the maps can use a fast hash
/// function without risking collision attacks.
#[derive(Debug)]
struct Generation {
    first: LogIndex,
    last: LogIndex,
    started_at: Duration,
    writes: HashMap<WriteId, Record, FxBuildHasher>,
    outcomes: HashMap<WriteId, Outcome, FxBuildHasher>,
    outcome_bytes: usize,
}

#[derive(Debug, Clone, Copy)]
struct Record {
    /// The distance of the write's index from [`Generation::first`].
    offset: u32,
    kind: Kind,
}

#[derive(Debug, Clone, Copy)]
enum Kind {
    Bool(bool),
    /// The outcome is that of a successful transaction, and is in [`Generation::outcomes`] until it is discarded.
    Transaction,
    /// Any other outcome. It is also in [`Generation::outcomes`] until it is discarded.
    Other,
}

impl RecentWrites {
    /// Decides whether the leader may propose an attempt of the write `id`. `since` is an index that was committed before the
    /// write was first sent, and `commit` is the leader's commit index.
    pub fn admit(&mut self, id: WriteId, since: LogIndex, commit: LogIndex) -> Admission {
        if let Some(result) = self.find(id, since) {
            Admission::Applied(result)
        } else if !self.covers(since) || since > commit {
            // `since` can exceed the commit index only if it comes from another log, for example the one before
            // `lictor recover`.
            Admission::Unverifiable
        } else if self.in_flight.insert(id) {
            Admission::Claimed
        } else {
            Admission::InFlight
        }
    }

    /// Returns whether every write that was applied above the index `since` is still remembered.
    pub fn covers(&self, since: LogIndex) -> bool {
        since >= self.floor
    }

    /// Returns the index up to which the write `id` has certainly not been applied, given that it is not at or below `since`.
    /// Returns `None` if the write was applied, or if this server does not remember all writes above `since`.
    pub fn absent_through(&self, id: WriteId, since: LogIndex) -> Option<LogIndex> {
        (self.covers(since) && self.find(id, since).is_none()).then_some(self.end)
    }

    /// Notes that [`Self::record`] has been called for all writes up to `index`.
    pub fn finish_through(&mut self, index: LogIndex) {
        self.end = self.end.max(index);
    }

    /// Marks a write as no longer in flight, which lets a retry proceed. If the write was applied, call [`Self::record`] first,
    /// or the retry would apply it again.
    pub fn release(&mut self, id: WriteId) {
        self.in_flight.remove(&id);
    }

    /// Returns the result of the write `id`, if it is remembered and has an index above `since`.
    pub fn find(&self, id: WriteId, since: LogIndex) -> Option<RememberedResult> {
        let newest_first = self.generations.iter().rev();
        newest_first
            .take_while(|generation| generation.last > since)
            .find_map(|generation| generation.find(id))
    }

    /// Remembers the outcome of the entry at `index`. Calls must be in log order.
    pub fn record(&mut self, id: WriteId, index: LogIndex, outcome: &Outcome, now: Duration) {
        if self
            .generations
            .back()
            .is_none_or(|newest| newest.is_closed(index, now))
        {
            self.id_bytes += self.generations.back().map_or(0, Generation::id_bytes);
            self.generations.push_back(Generation::new(index, now));
            self.trim(now);
        }
        if let Some(newest) = self.generations.back_mut() {
            self.outcome_bytes += newest.insert(id, index, outcome);
        }
    }

    /// Records that the writes up to `index` are unknown, because this server has loaded their result at startup or from a Raft
    /// snapshot instead of applying them.
    pub fn skip_to(&mut self, index: LogIndex) {
        self.floor = self.floor.max(index);
    }

    /// Forgets the writes that are too old, and the oldest ones above the limits.
    pub fn trim(&mut self, now: Duration) {
        while let Some(oldest) = self.generations.front()
            && (now >= oldest.started_at + GENERATION_SPAN + RETENTION || self.id_bytes > IDS_MAX_BYTES)
        {
            self.floor = self.floor.max(oldest.last);
            self.id_bytes = self.id_bytes.saturating_sub(oldest.id_bytes());
            self.outcome_bytes -= oldest.outcome_bytes;
            self.generations.pop_front();
        }
        for generation in &mut self.generations {
            if self.outcome_bytes <= OUTCOMES_MAX_BYTES {
                break;
            }
            self.outcome_bytes -= std::mem::take(&mut generation.outcome_bytes);
            generation.outcomes = HashMap::default();
        }
    }

    /// Returns the approximate number of bytes that the remembered writes use.
    pub fn len_bytes(&self) -> usize {
        self.id_bytes + self.generations.back().map_or(0, Generation::id_bytes) + self.outcome_bytes
    }
}

impl Generation {
    fn new(first: LogIndex, now: Duration) -> Self {
        Self {
            first,
            last: first,
            started_at: now,
            writes: HashMap::default(),
            outcomes: HashMap::default(),
            outcome_bytes: 0,
        }
    }

    fn is_closed(&self, index: LogIndex, now: Duration) -> bool {
        self.writes.len() >= GENERATION_WRITES
            || self.outcome_bytes >= GENERATION_OUTCOME_BYTES
            || now >= self.started_at + GENERATION_SPAN
            || u32::try_from(index.0.saturating_sub(self.first.0)).is_err()
    }

    /// Returns the size of `writes`, which has a control byte for each slot, and leaves an eighth of them empty.
    fn id_bytes(&self) -> usize {
        let slots = self.writes.capacity() / 7 * 8;
        (slots * (size_of::<(WriteId, Record)>() + 1)).max(GENERATION_MIN_BYTES)
    }

    /// Returns the number of bytes that the outcome adds.
    fn insert(&mut self, id: WriteId, index: LogIndex, outcome: &Outcome) -> usize {
        let kind = match outcome {
            Outcome::Bool(done) => Kind::Bool(*done),
            Outcome::Txn(txn) if txn.errors.is_empty() => Kind::Transaction,
            _ => Kind::Other,
        };
        let offset = u32::try_from(index.0.saturating_sub(self.first.0)).unwrap_or(u32::MAX);
        self.writes.insert(id, Record { offset, kind });
        self.last = index;
        if matches!(kind, Kind::Bool(_)) {
            return 0;
        }
        let (outcome, bytes) = outcome.retained();
        if bytes > OUTCOMES_MAX_BYTES / 2 {
            return 0;
        }
        self.outcomes.insert(id, outcome);
        self.outcome_bytes += bytes;
        bytes
    }

    fn find(&self, id: WriteId) -> Option<RememberedResult> {
        let record = self.writes.get(&id)?;
        let stored = || self.outcomes.get(&id).cloned();
        let result = match record.kind {
            Kind::Bool(done) => Ok(Outcome::Bool(done)),
            Kind::Transaction => stored().ok_or_else(|| {
                ProposeError::ResultsUnavailable(
                    "the response was lost, and the leader no longer has it".to_owned(),
                )
            }),
            Kind::Other => stored().ok_or(ProposeError::Unverifiable),
        };
        Some((LogIndex(self.first.0 + u64::from(record.offset)), result))
    }
}

#[cfg(test)]
mod tests {
    use lictor_state::{KvFields, KvRow, TxnOutcome, TxnResult};

    use super::*;

    const NOW: Duration = Duration::ZERO;
    const COMMIT: LogIndex = LogIndex(u64::MAX);

    fn id(number: u64) -> WriteId {
        WriteId(u128::from(number).to_le_bytes())
    }

    #[test]
    fn write_is_claimed_once_and_then_has_its_result() {
        let mut recent = RecentWrites::default();
        assert!(matches!(
            recent.admit(id(1), LogIndex(4), COMMIT),
            Admission::Claimed
        ));
        assert!(matches!(
            recent.admit(id(1), LogIndex(4), COMMIT),
            Admission::InFlight
        ));
        recent.record(id(1), LogIndex(5), &Outcome::Bool(false), NOW);
        recent.release(id(1));
        let admission = recent.admit(id(1), LogIndex(4), COMMIT);
        assert!(matches!(
            admission,
            Admission::Applied((LogIndex(5), Ok(Outcome::Bool(false))))
        ));
    }

    #[test]
    fn duplicate_is_not_claimed_after_its_write_is_forgotten() {
        let mut recent = RecentWrites::default();
        recent.record(id(1), LogIndex(5), &Outcome::Bool(true), NOW);
        recent.trim(RETENTION);
        assert!(recent.find(id(1), LogIndex(4)).is_some());
        recent.trim(RETENTION + GENERATION_SPAN);
        assert_eq!(recent.len_bytes(), 0);
        assert!(matches!(
            recent.admit(id(1), LogIndex(4), COMMIT),
            Admission::Unverifiable
        ));
        assert!(matches!(
            recent.admit(id(2), LogIndex(5), COMMIT),
            Admission::Claimed
        ));
    }

    #[test]
    fn entries_that_were_skipped_or_are_from_another_history_prove_nothing() {
        let mut recent = RecentWrites::default();
        recent.skip_to(LogIndex(10));
        for since in [9, 21] {
            assert!(matches!(
                recent.admit(id(1), LogIndex(since), LogIndex(20)),
                Admission::Unverifiable
            ));
        }
    }

    #[test]
    fn write_is_absent_only_from_entries_that_have_been_recorded() {
        let mut recent = RecentWrites::default();
        assert_eq!(recent.absent_through(id(1), LogIndex(4)), Some(LogIndex(0)));
        recent.skip_to(LogIndex(4));
        recent.record(id(2), LogIndex(5), &Outcome::Bool(true), NOW);
        recent.finish_through(LogIndex(6));
        assert_eq!(recent.absent_through(id(1), LogIndex(4)), Some(LogIndex(6)));
        assert_eq!(recent.absent_through(id(1), LogIndex(3)), None);
        assert_eq!(recent.absent_through(id(2), LogIndex(4)), None);
    }

    #[test]
    fn oldest_writes_are_forgotten_at_the_limit() {
        let mut recent = RecentWrites::default();
        for index in 1..=700_000 {
            recent.record(id(index), LogIndex(index), &Outcome::Bool(true), NOW);
        }
        assert!(recent.len_bytes() <= IDS_MAX_BYTES + (256 << 10));
        assert!(matches!(
            recent.admit(id(1), LogIndex(0), COMMIT),
            Admission::Unverifiable
        ));
        assert!(matches!(
            recent.admit(id(150_000), LogIndex(149_999), COMMIT),
            Admission::Applied(_)
        ));
    }

    #[test]
    fn transaction_is_known_as_applied_after_its_results_are_discarded() {
        let value = vec![0; 3000];
        let row = KvRow::new(&KvFields {
            key: b"key",
            value: value[..].into(),
            ..KvFields::default()
        });
        let results = vec![
            TxnResult::Kv {
                row,
                with_value: true
            };
            64
        ];
        let outcome = Outcome::Txn(TxnOutcome {
            results,
            errors: Vec::new(),
        });
        let mut recent = RecentWrites::default();
        for index in 1..=200 {
            recent.record(id(index), LogIndex(index), &outcome, NOW);
        }
        assert!(recent.outcome_bytes <= OUTCOMES_MAX_BYTES + 2 * GENERATION_OUTCOME_BYTES);
        let result = |index| recent.find(id(index), LogIndex(0)).map(|(_, result)| result);
        assert!(matches!(
            result(1),
            Some(Err(ProposeError::ResultsUnavailable(_)))
        ));
        assert!(matches!(result(200), Some(Ok(Outcome::Txn(txn))) if txn.results.len() == 64));
    }
}
