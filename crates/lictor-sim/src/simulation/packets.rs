//! Carries packets between machines, by address.

use std::sync::Arc;

use lictor_node::SimMember;

use super::{Event, World};
use crate::invariants::CheckResult;
use crate::request::{Packet, PeerMessage, ProcessId, Route};
use crate::server::{ServerEvent, SimServer, host_address};

impl World {
    /// Puts a packet of the machine `from` on the network.
    pub(super) fn send_packet(&mut self, from: u64, route: &Route, body: &PeerMessage) {
        let Some(sender) = self.machine(from).and_then(SimServer::sender).map(Arc::clone) else {
            return;
        };
        if matches!(body, PeerMessage::Rpc { kind, .. } if *kind == SimMember::PROBE) {
            self.record_probe(from);
        }
        let is_at = |machine: &SimServer, address: &str| host_address(machine.host) == address;
        let (to, is_stream) = match route {
            // The handshake fails if another server has taken the address.
            Route::Stream(id, address) => (
                self.machines().find(|to| to.raft_id == *id && is_at(to, address)),
                true,
            ),
            Route::OneShot(address) => (
                self.machines()
                    .find(|to| to.sender().is_some() && is_at(to, address)),
                false,
            ),
            Route::Reply(machine, is_stream) => (self.machine(*machine), *is_stream),
        };
        let (to, incarnation) = (
            to.map(|to| to.id),
            to.filter(|_| !is_stream).map(|to| to.incarnation),
        );
        let mut stall = self.network.stall_delay(from, to.unwrap_or(0), self.now);
        if let (PeerMessage::Rpc { request_id, .. }, true) = (body, is_stream)
            && let Some(delay) = self.network.reset()
        {
            self.stats.responses_lost += 1;
            stall += delay;
            let reset = Event::Server {
                id: from,
                incarnation: sender.process.incarnation,
                server_event: ServerEvent::Reset(*request_id),
            };
            self.schedule(1_000, reset);
        }
        for after in self.network.delivery_delays(body, self.now, &mut self.random) {
            let (sender, body) = (Arc::clone(&sender), body.clone());
            let packet = Packet {
                sender,
                is_stream,
                body,
            };
            self.schedule(
                stall + after,
                Event::Arrival {
                    to,
                    incarnation,
                    packet,
                },
            );
        }
    }

    /// Delivers a packet. If the receiver is unreachable, a request fails at its sender.
    pub(super) fn receive_packet(
        &mut self,
        to: Option<u64>,
        incarnation: Option<u64>,
        packet: Packet,
    ) -> CheckResult {
        let from = packet.sender.process;
        let receiver = to
            .and_then(|to| self.machine(to)?.sender())
            .map(|receiver| receiver.process);
        let receiver = receiver.filter(|to| {
            incarnation.is_none_or(|expected| expected == to.incarnation)
                && !self.network.is_blocked(from.machine, to.machine)
        });
        match (receiver, &packet.body) {
            (Some(to), _) => {
                self.record_delivery(from.machine);
                let is_sender_running = self.is_running(from);
                self.deliver(
                    to.machine,
                    to.incarnation,
                    ServerEvent::Packet {
                        packet,
                        is_sender_running,
                    },
                )
            }
            (None, PeerMessage::Rpc { request_id, .. } | PeerMessage::Fetch { request_id, .. }) => self
                .deliver(
                    from.machine,
                    from.incarnation,
                    ServerEvent::Unreachable(*request_id),
                ),
            (None, _) => Ok(()),
        }
    }

    pub(super) fn is_running(&self, process: ProcessId) -> bool {
        let current = self.machine(process.machine).and_then(SimServer::sender);
        current.is_some_and(|current| current.process == process)
    }
}
