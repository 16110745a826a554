//! User events: a bounded buffer of the most recently fired events, for listing and blocking queries.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use uuid::Uuid;

/// Capacity of the event buffer, as in Consul.
const EVENTS_MAX: usize = 256;

/// A user event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// Unique event ID.
    pub id: Uuid,
    /// Event name, which clients filter by.
    pub name: String,
    /// Opaque payload.
    pub payload: Bytes,
    /// Regular expression for node names. Empty matches all nodes.
    pub node_filter: String,
    /// Regular expression for service names. Empty matches all services.
    pub service_filter: String,
    /// Regular expression for service tags. Empty matches all tags.
    pub tag_filter: String,
    /// Sequence number assigned on receipt (Consul's `LTime`). 0 in the response to the client that fired the
    /// event.
    pub ltime: u64,
}

/// The most recent user events that this agent has received.
#[derive(Debug)]
pub struct Events {
    buffer: Mutex<EventBuffer>,
    changed: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct EventBuffer {
    events: VecDeque<Event>,
    ltime: u64,
}

impl Default for Events {
    fn default() -> Self {
        Self {
            buffer: Mutex::default(),
            changed: watch::channel(0).0,
        }
    }
}

impl Events {
    /// Appends an event, evicts the oldest one if the buffer is full, and notifies watchers.
    pub(crate) fn receive(&self, mut event: Event) {
        let ltime = {
            let mut buffer = self.buffer.lock();
            buffer.ltime += 1;
            event.ltime = buffer.ltime;
            if buffer.events.len() == EVENTS_MAX {
                buffer.events.pop_front();
            }
            buffer.events.push_back(event);
            buffer.ltime
        };
        self.changed.send_replace(ltime);
    }

    /// Returns the buffered events with the given name, oldest first. An empty name matches all events.
    pub fn list(&self, name: &str) -> Vec<Event> {
        let buffer = self.buffer.lock();
        buffer
            .events
            .iter()
            .filter(|event| name.is_empty() || event.name == name)
            .cloned()
            .collect()
    }

    /// Returns a receiver that is notified of each new event.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }
}

impl Event {
    /// Returns a hash of the event ID. As in Consul, the hash of the newest event is the blocking query index
    /// of an event list.
    pub fn index(&self) -> u64 {
        let (high, low) = self.id.as_u64_pair();
        (high ^ low).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(name: &str) -> Event {
        Event {
            id: Uuid::new_v4(),
            name: name.into(),
            payload: Bytes::new(),
            node_filter: String::new(),
            service_filter: String::new(),
            tag_filter: String::new(),
            ltime: 0,
        }
    }

    #[test]
    fn buffer_keeps_newest_events_in_order() {
        let events = Events::default();
        let watch = events.watch();

        for at in 0..300 {
            events.receive(event(if at % 2 == 0 { "even" } else { "odd" }));
        }

        let all = events.list("");
        assert_eq!(all.len(), EVENTS_MAX);
        assert!(all.is_sorted_by_key(|event| event.ltime));
        assert_eq!(all[0].ltime, 45);
        assert_eq!(events.list("odd").len(), EVENTS_MAX / 2);
        assert!(events.list("none").is_empty());
        assert!(watch.has_changed().unwrap());
    }
}
