//! Adaptive busy polling: decides whether a thread should spin briefly before it sleeps.
//!
//! Waking a sleeping thread takes longer than handling a small request, especially on virtual machines. A
//! client that sends each request as soon as it has the previous response makes the server's threads sleep
//! and wake for every request. Spinning avoids that cost, but wastes CPU if no work arrives. So [`BusyPoll`]
//! keeps a score: it disables polling after repeated misses and retries it occasionally.

use std::time::{Duration, Instant};

/// Maximum time to poll. It covers a write on a typical disk plus a round trip to a client on the same
/// machine.
const LONGEST: Duration = Duration::from_micros(500);
/// Upper bound of the score. Polling is enabled while the score is positive. A hit adds [`HIT_SCORE`], and a
/// miss subtracts 1.
const SCORE_MAX: u8 = 8;
const GAIN: u8 = 2;
/// While the score is zero, one wait in this many still polls.
const TRY_EVERY: u8 = 32;

/// Tracks the success of busy polling for one kind of wait on one thread.
#[derive(Debug, Default)]
pub struct Linger {
    score: u8,
    skipped: u8,
}

impl Linger {
    /// Returns the deadline for polling during this wait, or `None` if the thread should sleep immediately.
    /// After polling, call [`Self::record_hit`] or [`Self::record_miss`].
    pub fn until(&mut self, now: Instant) -> Option<Instant> {
        if self.score == 0 {
            self.skipped += 1;
            if self.skipped < TRY_EVERY {
                return None;
            }
            self.skipped = 0;
        }
        Some(now + LONGEST)
    }

    /// Records that work arrived while polling.
    pub fn paid(&mut self) {
        self.score = (self.score + GAIN).min(SCORE_MAX);
    }

    /// Records that polling reached its deadline without any work.
    pub fn was_in_vain(&mut self) {
        self.score = self.score.saturating_sub(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tried(linger: &mut Linger, occasions: u32, pays: bool) -> u32 {
        let now = Instant::now();
        let mut tried = 0;
        for _ in 0..occasions {
            if linger.until(now).is_some() {
                tried += 1;
                if pays {
                    linger.paid();
                } else {
                    linger.was_in_vain();
                }
            }
        }
        tried
    }

    #[test]
    fn polling_in_vain_is_given_up_and_tried_again_now_and_then() {
        let mut linger = Linger::default();
        tried(&mut linger, 100, true);

        let first = tried(&mut linger, 64, false);
        let later = tried(&mut linger, 3200, false);

        assert!(first <= u32::from(SCORE_MAX) + 2, "{first}");
        assert_eq!(later, 100);
    }

    #[test]
    fn polling_that_pays_goes_on() {
        let mut linger = Linger::default();
        tried(&mut linger, u32::from(TRY_EVERY), true);

        assert_eq!(tried(&mut linger, 1000, true), 1000);
    }
}
