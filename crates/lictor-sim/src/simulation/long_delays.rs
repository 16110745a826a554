//! Delays of several seconds, which outlast the timeouts of clients and servers. They affect messages between
//! servers, client requests, and the notice that a client has disconnected.

use super::faults::FaultKind;
use super::{Event, SECOND, World};
use crate::invariants::CheckResult;
use crate::network::{LONG_DELAY_MAX, LongDelays};
use crate::random::fork;
use crate::request::Request;

/// A delayed event on a client's connection.
#[derive(Debug)]
pub(super) enum ConnectionEvent {
    /// The request reaches a server.
    Request(Box<Request>),
    /// The server notices that the client has closed the connection.
    Closed,
}

/// Starts a period of long delays.
pub(super) const LONG_DELAYS: FaultKind = FaultKind::new("long delays", |world, random| {
    let (permille, until) = (1 + random.below(80), world.now + random.below(3 * SECOND));
    world.trace(|| {
        format!(
            "delaying {permille} of 1000 messages and requests by seconds until {} ms",
            until / 1000
        )
    });
    let random = fork(random);
    world.network.long_delays = Some(LongDelays {
        permille,
        until,
        random,
    });
    world.stats.long_delay_periods += 1;
    Ok(())
});

/// Makes servers often notice a closed connection only after its client has sent the next request.
pub(super) const LATE_DISCONNECTS: FaultKind = FaultKind::new("late disconnects", |world, random| {
    world.network.late_disconnects = Some(fork(random));
    Ok(())
});

impl World {
    /// Sends a client's request to a server, possibly after a long delay.
    pub(super) fn send_or_delay_request(
        &mut self,
        client: usize,
        request_id: u64,
        request: Request,
    ) -> CheckResult {
        let Some(after) = self.network.long_delay(self.now) else {
            return self.deliver_request(client, request_id, request);
        };
        self.stats.delayed_requests += 1;
        let event = ConnectionEvent::Request(Box::new(request));
        self.schedule(after, Event::Connection(client, request_id, event));
        Ok(())
    }

    /// Closes the connection of a request that timed out.
    pub(super) fn close_connection(&mut self, client: usize, request_id: u64) {
        let late = self.network.late_disconnects.as_mut();
        let after = late.map_or(0, |random| match random.below(4) {
            0 => random.below(LONG_DELAY_MAX),
            1 => random.below(SECOND / 5),
            _ => 0,
        });
        self.schedule(
            after,
            Event::Connection(client, request_id, ConnectionEvent::Closed),
        );
    }

    pub(super) fn handle_connection_event(
        &mut self,
        client: usize,
        request_id: u64,
        event: ConnectionEvent,
    ) -> CheckResult {
        match event {
            ConnectionEvent::Request(request) => {
                if self.in_flight[client] != Some(request_id) {
                    self.close_connection(client, request_id);
                }
                self.deliver_request(client, request_id, *request)
            }
            ConnectionEvent::Closed => {
                for server in self.servers.values_mut().filter(|server| !server.paused) {
                    server.cancel_request(client, request_id);
                }
                Ok(())
            }
        }
    }
}
