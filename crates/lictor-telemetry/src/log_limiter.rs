//! Rate limiting for log messages.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Allows a fixed number of log messages per time window, and counts the suppressed ones.
#[derive(Debug)]
pub struct LogLimiter {
    limit: u32,
    period: Duration,
    window: Mutex<Window>,
}

#[derive(Debug)]
struct Window {
    since: Option<Instant>,
    passed: u32,
    suppressed: u64,
}

impl LogLimiter {
    /// Creates a limiter that allows at most `limit` messages per `period`.
    pub const fn new(limit: u32, period: Duration) -> Self {
        Self {
            limit,
            period,
            window: Mutex::new(Window::NEW),
        }
    }

    /// Returns `None` if the message should be suppressed. Otherwise returns the number of messages
    /// suppressed since the last allowed one.
    pub fn try_acquire(&self, now: Instant) -> Option<u64> {
        let mut window = self.window.lock();
        window.advance(now, self.period);
        let is_allowed = window.passed < self.limit;
        window.count(is_allowed)
    }
}

/// Allows one log message per subject and time window, so that a frequent subject does not hide the others.
#[derive(Debug)]
pub struct SubjectLogLimiter {
    subjects_max: usize,
    period: Duration,
    /// The window, and the hashes of the subjects that were logged in it.
    window: Mutex<(Window, Vec<u64>)>,
}

impl SubjectLogLimiter {
    /// Creates a limiter that allows messages about at most `subjects_max` subjects per `period`.
    pub const fn new(subjects_max: usize, period: Duration) -> Self {
        Self {
            subjects_max,
            period,
            window: Mutex::new((Window::NEW, Vec::new())),
        }
    }

    /// Like [`LogLimiter::try_acquire`]. The count includes the suppressed messages of all subjects.
    pub fn try_acquire(&self, subject: impl Hash, now: Instant) -> Option<u64> {
        let mut hasher = DefaultHasher::new();
        subject.hash(&mut hasher);
        let (window, logged) = &mut *self.window.lock();
        if window.advance(now, self.period) {
            logged.clear();
        }
        let is_allowed = logged.len() < self.subjects_max && !logged.contains(&hasher.finish());
        logged.extend(is_allowed.then(|| hasher.finish()));
        window.count(is_allowed)
    }
}

impl Window {
    const NEW: Self = Self {
        since: None,
        passed: 0,
        suppressed: 0,
    };

    /// Starts a new window if this one has ended, and returns whether it had.
    fn advance(&mut self, now: Instant, period: Duration) -> bool {
        let has_ended = self
            .since
            .is_none_or(|since| now.saturating_duration_since(since) >= period);
        if has_ended {
            (self.since, self.passed) = (Some(now), 0);
        }
        has_ended
    }

    fn count(&mut self, is_allowed: bool) -> Option<u64> {
        self.passed += u32::from(is_allowed);
        self.suppressed += u64::from(!is_allowed);
        is_allowed.then(|| std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_subject_hides_no_other_up_to_the_limit() {
        let (limiter, start) = (SubjectLogLimiter::new(2, Duration::from_secs(10)), Instant::now());
        let passed =
            |subject: char, seconds| limiter.try_acquire(subject, start + Duration::from_secs(seconds));

        assert_eq!(
            [
                passed('a', 0),
                passed('a', 1),
                passed('b', 2),
                passed('c', 3),
                passed('c', 10)
            ],
            [Some(0), None, Some(1), None, Some(1)]
        );
    }

    #[test]
    fn excess_messages_are_suppressed_and_counted() {
        let (limiter, start) = (LogLimiter::new(2, Duration::from_secs(10)), Instant::now());
        let passed = |seconds| limiter.try_acquire(start + Duration::from_secs(seconds));

        assert_eq!(
            [passed(0), passed(1), passed(2), passed(9)],
            [Some(0), Some(0), None, None]
        );
        assert_eq!([passed(10), passed(11), passed(12)], [Some(2), Some(0), None]);
    }
}
