//! The sender's rules for retrying a write. Servers and client agents share them.
//!
//! ```text
//! start ──> attempt ── completed ───────────────> respond
//!   ^         ├─ declined ──> retry               (it had no effect, and never will)
//!   ├─────────┼─ lost ──────> retry, in doubt     (unknown, if the write has no identity)
//!   │         └─ refused ───> respond             (unknown, if in doubt)
//! ```
//!
//! A write is *in doubt* once an attempt may have arrived but its response is missing. That attempt can still take effect
//! later, so only the result of a log entry ends the doubt. A write in doubt is retried only if it has an *identity*: a write
//! ID and a log index by which the leader recognizes the retry. See [`RecentWrites`](crate::RecentWrites).

use lictor_proto::LogIndex;

/// The attempts of one write.
#[derive(Debug, Clone, Copy, Default)]
pub struct WriteAttempts {
    /// The index that is sent as `since` in [`Attempt::Identified`], or `None` if the write is sent without an ID.
    since: Option<LogIndex>,
    /// Whether another process chose `since`. It may have sent attempts that this process does not know.
    is_relayed: bool,
    /// The number of attempts that may have had an effect, including one that is in flight.
    arrived: u32,
    has_lost_attempt: bool,
    /// The final status, once the write has completed or been abandoned.
    decided: Option<WriteStatus>,
}

/// The way in which to send an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attempt {
    /// Without a write ID. The leader could not recognize a retry, so the write is not retried if this attempt is lost.
    Unidentified,
    /// With a write ID, by which the leader recognizes a retry.
    Identified {
        /// A log index that was already committed before the write could first have reached a leader. Any entry of the write is
        /// above it.
        since: LogIndex,
        /// The number of earlier attempts that may have arrived.
        earlier: u32,
    },
}

/// The way in which an attempt has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptEnd {
    /// The response has the result of the write.
    Completed,
    /// The attempt had no effect, and another would be refused too.
    Refused,
    /// The attempt had no effect, but another may succeed.
    Declined,
    /// The attempt may have had an effect, or may still have one.
    Lost,
}

/// The sender's next step after an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Pass the response to the client.
    Respond,
    /// Make another attempt if there is time. Otherwise see [`WriteAttempts::is_in_doubt`].
    Retry,
    /// Report an unknown outcome.
    Unknown,
}

/// The state of a write as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteStatus {
    /// No attempt has had an effect, or ever will.
    NotApplied,
    /// An attempt may have been applied. A retry can find out whether it was.
    InDoubt,
    /// The result is known.
    Completed,
    /// An attempt may have been applied, and no retry can find out. The client gets an unknown outcome.
    Abandoned,
}

impl WriteAttempts {
    /// Creates the state of a write that another process, such as a client agent, has forwarded to this one. `is_repeat` tells
    /// whether an earlier attempt of that process may have been applied.
    pub fn relayed(since: LogIndex, is_repeat: bool) -> Self {
        Self {
            since: Some(since),
            is_relayed: true,
            arrived: is_repeat.into(),
            ..Self::default()
        }
    }

    /// Starts an attempt, which counts as lost unless [`Self::finish`] is called. `committed` is a recent committed index
    /// if the receiver has confirmed that it deduplicates writes.
    ///
    /// Returns `None` if the attempt could apply the write a second time, and must not be sent.
    pub fn start(&mut self, committed: Option<LogIndex>) -> Option<Attempt> {
        if self.arrived == 0 && !self.is_relayed {
            self.since = committed;
        }
        let attempt = match (self.since, self.arrived) {
            (None, 0) => Attempt::Unidentified,
            (Some(since), earlier) if committed.is_some() => Attempt::Identified { since, earlier },
            _ => return None,
        };
        (self.arrived, self.decided) = (self.arrived.saturating_add(1), None);
        Some(attempt)
    }

    /// Ends the attempt that was started last.
    pub fn finish(&mut self, end: AttemptEnd) -> Verdict {
        if matches!(end, AttemptEnd::Refused | AttemptEnd::Declined) {
            self.arrived = self.arrived.saturating_sub(1);
        }
        let (verdict, decided) = match end {
            AttemptEnd::Completed => (Verdict::Respond, Some(WriteStatus::Completed)),
            AttemptEnd::Refused if self.arrived == 0 => (Verdict::Respond, None),
            AttemptEnd::Declined => (Verdict::Retry, None),
            AttemptEnd::Lost if self.since.is_some() => (Verdict::Retry, None),
            AttemptEnd::Refused | AttemptEnd::Lost => (Verdict::Unknown, Some(WriteStatus::Abandoned)),
        };
        self.decided = decided;
        self.has_lost_attempt |= end == AttemptEnd::Lost;
        verdict
    }

    /// Returns whether an attempt may have had an effect. A sender that gives up must then report an unknown outcome.
    pub fn is_in_doubt(&self) -> bool {
        self.arrived > 0
    }

    /// Returns whether an attempt has ended as [`AttemptEnd::Lost`].
    pub fn has_lost_attempt(&self) -> bool {
        self.has_lost_attempt
    }

    /// Returns whether another process has forwarded the write to this one, and has chosen its ID and `since` index.
    pub fn is_relayed(&self) -> bool {
        self.is_relayed
    }

    /// Returns the state of the write.
    pub fn status(&self) -> WriteStatus {
        let open = if self.is_in_doubt() {
            WriteStatus::InDoubt
        } else {
            WriteStatus::NotApplied
        };
        self.decided.unwrap_or(open)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identified(since: u64, earlier: u32) -> Attempt {
        Attempt::Identified {
            since: LogIndex(since),
            earlier,
        }
    }

    #[test]
    fn bound_advances_until_an_attempt_may_have_arrived() {
        let mut attempts = WriteAttempts::default();
        assert_eq!(attempts.start(Some(LogIndex(5))), Some(identified(5, 0)));
        assert_eq!(attempts.finish(AttemptEnd::Declined), Verdict::Retry);
        assert_eq!(attempts.start(Some(LogIndex(7))), Some(identified(7, 0)));
        assert_eq!(attempts.finish(AttemptEnd::Lost), Verdict::Retry);
        assert_eq!(attempts.start(Some(LogIndex(9))), Some(identified(7, 1)));
        // The second attempt was never finished, as if it had been cancelled, so it counts as lost.
        assert_eq!(attempts.start(Some(LogIndex(9))), Some(identified(7, 2)));
        assert_eq!(attempts.finish(AttemptEnd::Completed), Verdict::Respond);
    }

    #[test]
    fn relayed_write_keeps_its_bound() {
        let mut attempts = WriteAttempts::relayed(LogIndex(5), false);
        assert_eq!(attempts.start(Some(LogIndex(9))), Some(identified(5, 0)));
    }

    #[test]
    fn refusal_is_passed_on_only_if_no_other_attempt_may_have_arrived() {
        for (is_repeat, verdict) in [(false, Verdict::Respond), (true, Verdict::Unknown)] {
            let mut attempts = WriteAttempts::relayed(LogIndex(5), is_repeat);
            attempts.start(Some(LogIndex(5)));
            assert_eq!(attempts.finish(AttemptEnd::Refused), verdict);
        }
    }

    #[test]
    fn write_is_repeated_only_between_receivers_that_deduplicate() {
        let mut attempts = WriteAttempts::default();
        assert_eq!(attempts.start(None), Some(Attempt::Unidentified));
        assert_eq!(attempts.finish(AttemptEnd::Lost), Verdict::Unknown);
        assert_eq!(attempts.start(Some(LogIndex(5))), None);

        let mut attempts = WriteAttempts::default();
        attempts.start(Some(LogIndex(5)));
        attempts.finish(AttemptEnd::Lost);
        assert_eq!(attempts.start(None), None);
        assert_eq!(attempts.status(), WriteStatus::InDoubt);
    }
}
