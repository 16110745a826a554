//! The DNS handler must not panic on any packet. It must not respond to a response, and everything that it sends
//! must be a valid message that echoes the ID and fits the client's buffer.

#![no_main]
#![expect(clippy::expect_used, reason = "a failed step must be reported as a crash")]

use std::net::Ipv4Addr;
use std::sync::LazyLock;

use hickory_proto::op::Message;
use lictor_dns::{Client, Handler, Settings, Transport};
use lictor_node::{Identity, Node};
use lictor_proto::Command;
use lictor_proto::v1::{NodeRow, Register, ServiceRow};
use tokio::runtime::{Builder, Runtime};

static SERVER: LazyLock<(Runtime, Handler)> = LazyLock::new(|| {
    let runtime = Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("failed to build the runtime");
    let node = Node::in_memory(Identity {
        node: "server".to_owned(),
        node_id: "11111111-2222-3333-4444-555555555555".to_owned(),
        datacenter: "dc1".to_owned(),
        address: "127.0.0.1".to_owned(),
        server_port: 8300,
        http_address: String::new(),
    });
    let node = node.expect("failed to start the node");
    for (service, address) in [
        ("consul", ""),
        ("web", ""),
        ("web", "fd00::1"),
        ("alias", "web.service.consul"),
    ] {
        let registered = runtime.block_on(node.propose(register(service, address)));
        registered.expect("failed to register a service");
    }
    let settings = Settings {
        allow_stale: true,
        udp_answer_limit: 3,
        enable_additional_node_meta_txt: true,
        ..Settings::default()
    };
    let handler = Handler::new(node, None, "consul", Some("test"), settings);
    (runtime, handler.expect("the domains should be valid"))
});

fn register(service: &str, address: &str) -> Command {
    Command::Register(Box::new(Register {
        node: Some(NodeRow {
            node: "a".to_owned(),
            address: "10.0.0.1".to_owned(),
            meta: [("key".to_owned(), "v".repeat(500))].into(),
            ..NodeRow::default()
        }),
        service: Some(ServiceRow {
            node: "a".to_owned(),
            id: format!("{service}{address}"),
            service: service.to_owned(),
            address: address.to_owned(),
            ..ServiceRow::default()
        }),
        ..Register::default()
    }))
}

libfuzzer_sys::fuzz_target!(|packet: &[u8]| {
    let (runtime, handler) = &*SERVER;
    let client = Client {
        address: Ipv4Addr::LOCALHOST.into(),
        transport: Transport::Udp,
    };
    let response = runtime.block_on(handler.respond(packet, client));
    assert_eq!(response.is_some(), packet.len() >= 12 && packet[2] & 0x80 == 0);
    if let Some(response) = response {
        let max_bytes = Message::from_vec(packet).map_or(12, |query| query.max_payload());
        assert!(response.len() <= max_bytes.into());
        assert_eq!(response[..2], packet[..2]);
        Message::from_vec(&response).expect("the response should be a valid message");
    }
});
