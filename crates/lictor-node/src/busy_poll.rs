//! Adaptive busy polling: decides whether a thread should spin briefly before it sleeps.
//!
//! Waking a sleeping thread takes longer than handling a small request, especially on virtual machines. A
//! client that sends each request as soon as it has the previous response makes the server's threads sleep
//! and wake for every request. Spinning avoids that cost, but wastes CPU if no work arrives. So [`BusyPoll`]
//! keeps a score: it disables polling after repeated misses and retries it occasionally.

use std::time::{Duration, Instant};

/// Maximum time to poll. It covers the round trip to a client on the same machine or network.
const POLL_DURATION_MAX: Duration = Duration::from_micros(500);
/// Upper bound of the score that measures how often busy polling finds work. Polling is enabled while the
/// score is positive. A hit adds [`HIT_SCORE`], and a miss subtracts 1.
const SCORE_MAX: u8 = 8;
const HIT_SCORE: u8 = 2;
/// While busy polling is disabled, one wait in this many still polls, to detect when it pays off again.
const PROBE_EVERY: u8 = 32;

/// Tracks the success of busy polling for one kind of wait on one thread.
#[derive(Debug, Default)]
pub struct BusyPoll {
    score: u8,
    skipped: u8,
}

impl BusyPoll {
    /// Returns the deadline for polling during this wait, or `None` if the thread should sleep immediately.
    /// After polling, call [`Self::record_hit`] or [`Self::record_miss`].
    pub fn deadline(&mut self, now: Instant) -> Option<Instant> {
        if self.score == 0 {
            self.skipped += 1;
            if self.skipped < PROBE_EVERY {
                return None;
            }
            self.skipped = 0;
        }
        Some(now + POLL_DURATION_MAX)
    }

    /// Records that work arrived while polling.
    pub fn record_hit(&mut self) {
        self.score = (self.score + HIT_SCORE).min(SCORE_MAX);
    }

    /// Records that polling reached its deadline without any work.
    pub fn record_miss(&mut self) {
        self.score = self.score.saturating_sub(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_polls(busy_poll: &mut BusyPoll, waits: u32, is_hit: bool) -> u32 {
        let now = Instant::now();
        let mut polls = 0;
        for _ in 0..waits {
            if busy_poll.deadline(now).is_some() {
                polls += 1;
                if is_hit {
                    busy_poll.record_hit();
                } else {
                    busy_poll.record_miss();
                }
            }
        }
        polls
    }

    #[test]
    fn polling_is_disabled_after_misses_and_retried_occasionally() {
        let mut busy_poll = BusyPoll::default();
        count_polls(&mut busy_poll, 100, true);

        let first = count_polls(&mut busy_poll, 64, false);
        let later = count_polls(&mut busy_poll, 3200, false);

        assert!(first <= u32::from(SCORE_MAX) + 2, "{first}");
        assert_eq!(later, 100);
    }

    #[test]
    fn polling_continues_while_it_hits() {
        let mut busy_poll = BusyPoll::default();
        count_polls(&mut busy_poll, u32::from(PROBE_EVERY), true);

        assert_eq!(count_polls(&mut busy_poll, 1000, true), 1000);
    }
}
