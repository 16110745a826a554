//! Delivers each user event to a client agent once, although heartbeat responses overlap.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;

/// Each heartbeat requests the user events since the previous response, plus this overlap. It exceeds the
/// latency of a response, so that no event is missed.
const EVENTS_OVERLAP: Duration = Duration::from_secs(3);
/// Number of user events remembered for deduplication. It exceeds the number that one response can contain.
const SEEN_EVENTS_MAX: usize = 512;

/// Deduplicates the user events that servers deliver in heartbeat responses.
#[derive(Debug, Default)]
pub(super) struct EventDeduplicator {
    /// Time of the first heartbeat.
    started: Option<Instant>,
    /// Time of the latest heartbeat response, or `None` before the first.
    last_response: Option<Instant>,
    /// The most recent events, kept so that each is delivered only once.
    seen: VecDeque<Bytes>,
}

impl EventDeduplicator {
    /// Returns the maximum age, in milliseconds, of the user events to request in the next heartbeat. Events
    /// from before this agent started are excluded.
    pub(super) fn window_ms(&mut self, now: Instant) -> u32 {
        let started = *self.started.get_or_insert(now);
        self.last_response.map_or(0, |last_response| {
            let window = now.duration_since(last_response) + EVENTS_OVERLAP;
            let window = window.min(now.duration_since(started));
            u32::try_from(window.as_millis()).unwrap_or(u32::MAX)
        })
    }

    /// Records the `received` events and returns those that were not seen before.
    pub(super) fn filter_unseen(&mut self, received: Vec<Bytes>, now: Instant) -> Vec<Bytes> {
        self.last_response = Some(now);
        let mut unseen = Vec::new();
        for event in received {
            if self.seen.contains(&event) {
                continue;
            }
            if self.seen.len() == SEEN_EVENTS_MAX {
                self.seen.pop_front();
            }
            self.seen.push_back(event.clone());
            unseen.push(event);
        }
        unseen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_deduplicated_in_bounded_memory() {
        let event = |number: usize| Bytes::from(number.to_string());
        let mut events = EventDeduplicator::default();
        let started = Instant::now();
        let later = |secs| started + Duration::from_secs(secs);
        assert_eq!(events.window_ms(started), 0);

        let unseen = events.filter_unseen(vec![event(1), event(2)], started);
        assert_eq!(unseen, [event(1), event(2)]);
        assert_eq!(
            events.filter_unseen(vec![event(2), event(3)], later(1)),
            [event(3)]
        );
        assert_eq!(
            events.window_ms(later(2)),
            2000,
            "the window must not reach back before the agent started"
        );
        for number in 0..2 * SEEN_EVENTS_MAX {
            events.filter_unseen(vec![event(number)], later(20));
        }
        assert_eq!(events.window_ms(later(21)), 4000);

        assert_eq!(events.seen.len(), SEEN_EVENTS_MAX);
    }
}
