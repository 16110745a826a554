//! Delays of several seconds, which outlast the timeouts of clients and servers. They affect messages between
//! servers, client requests, and the notice that a client has disconnected.

use super::{Event, SECOND, World};
use crate::invariants::CheckResult;
use crate::network::LONG_DELAY_MAX;
use crate::request::Request;

/// A delayed event on a client's connection.
#[derive(Debug)]
pub(super) enum ConnectionEvent {
    /// The request reaches a server.
    Request(Box<Request>),
    /// The server notices that the client has closed the connection.
    Closed,
}

impl World {
    /// Occasionally starts a period of long delays, or ends the current one.
    pub(super) fn toggle_long_delays(&mut self) {
        if self.network.long_delayed_permille > 0 {
            if self.random.below(2) == 0 {
                self.trace(|| "ending the long delays".to_owned());
                self.network.long_delayed_permille = 0;
            }
        } else if self.random.below(12) == 0 {
            let permille = 1 + self.random.below(80);
            self.trace(|| format!("delaying {permille} of 1000 messages and requests by seconds"));
            self.network.long_delayed_permille = permille;
            self.stats.long_delay_periods += 1;
        }
    }

    /// Sends a client's request to a server, possibly after a long delay.
    pub(super) fn send_or_delay_request(
        &mut self,
        client: usize,
        request_id: u64,
        request: Request,
    ) -> CheckResult {
        let Some(after) = self.network.long_delay(&mut self.random) else {
            return self.deliver_request(client, request_id, request);
        };
        self.stats.delayed_requests += 1;
        let event = ConnectionEvent::Request(Box::new(request));
        self.schedule(after, Event::Connection(client, request_id, event));
        Ok(())
    }

    /// Closes the connection of a request that timed out. The server often notices that only after the
    /// client has sent its next request.
    pub(super) fn close_connection(&mut self, client: usize, request_id: u64) {
        let after = match self.random.below(4) {
            0 if !self.healed => self.random.below(LONG_DELAY_MAX),
            1 => self.random.below(SECOND / 5),
            _ => 0,
        };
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
