//! Best-effort broadcasts to all servers and client agents, which carry user events. Client agents receive
//! them in heartbeat responses.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::broadcast;

use crate::transport::{Transport, rpc_kind};

/// Number of broadcasts by which a slow subscriber may lag before it loses some.
const BROADCAST_BUFFER: usize = 256;
/// Maximum number of broadcasts buffered for client agents. It matches the size of an agent's user event
/// buffer.
const EVENTS_MAX: usize = 256;

/// Sends and receives best-effort broadcasts, which carry user events to all servers and client agents.
#[derive(Debug)]
pub struct Broadcasts {
    transport: Arc<Transport>,
    /// Delivers broadcasts from other servers to local subscribers.
    subscribers: broadcast::Sender<Bytes>,
    /// Recent broadcasts from servers, to be relayed to client agents, oldest first.
    events: Mutex<VecDeque<(Instant, Bytes)>>,
}

impl Broadcasts {
    pub(crate) fn new(transport: &Arc<Transport>) -> Arc<Self> {
        Arc::new(Self {
            transport: Arc::clone(transport),
            subscribers: broadcast::Sender::new(BROADCAST_BUFFER),
            events: Mutex::default(),
        })
    }

    /// Sends `body` to all other servers and client agents, which receive it through
    /// [`Self::subscribe_broadcasts`]. Delivery is best effort, and the call does not wait.
    pub fn broadcast(&self, body: &Bytes) {
        self.record_event(body.clone());
        self.transport.send_to_all_servers(rpc_kind::BROADCAST, body);
    }

    /// Subscribes to future broadcasts from other servers. A client agent receives the broadcasts of all
    /// servers.
    pub fn subscribe_broadcasts(&self) -> broadcast::Receiver<Bytes> {
        self.subscribers.subscribe()
    }

    /// Handles [`rpc_kind::BROADCAST`]: passes another server's broadcast to local subscribers and client
    /// agents.
    pub(crate) fn handle_broadcast(&self, body: Bytes) {
        self.record_event(body.clone());
        self.deliver(body);
    }

    /// Passes a broadcast to the local subscribers.
    pub(crate) fn deliver(&self, body: Bytes) {
        // Sending fails only if there are no subscribers.
        let _ = self.subscribers.send(body);
    }

    /// Buffers a broadcast from this or another server for delivery to client agents.
    fn record_event(&self, event: Bytes) {
        let mut events = self.events.lock();
        if events.len() == EVENTS_MAX {
            events.pop_front();
        }
        events.push_back((Instant::now(), event));
    }

    /// Returns the buffered broadcasts that are younger than `age_ms`.
    pub(crate) fn events_within(&self, age_ms: u32) -> Vec<Bytes> {
        let age = Duration::from_millis(age_ms.into());
        let events = self.events.lock();
        let events = events.iter().filter(|(at, _)| at.elapsed() < age);
        events.map(|(_, event)| event.clone()).collect()
    }
}
