//! Tests of the handler and the sockets, on an in-memory server. `tests/differential/dns.py` compares further cases
//! with Consul, and `tests/cluster/dns.rs` covers ACLs, client agents and outages.

#![expect(clippy::unwrap_used, reason = "a failed step must fail the test")]

mod malformed;
mod records;
mod recursion;
mod sizes;
mod sockets;

use std::net::Ipv4Addr;
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, Record, RecordType};
use lictor_node::{Identity, Node};
use lictor_proto::Command;
use lictor_proto::v1::{CheckRow, NodeRow, PreparedQueryRow, PreparedQuerySet, Register, ServiceRow};
use lictor_state::Outcome;

use lictor_dns::{Client, Handler, Settings, Soa, Transport};

/// A server with a handler for `consul` and `example.test`.
struct Fixture {
    node: Node,
    handler: Handler,
}

fn defaults() -> Settings {
    Settings {
        allow_stale: true,
        udp_answer_limit: 3,
        enable_additional_node_meta_txt: true,
        soa: Soa {
            refresh: 3600,
            retry: 600,
            expire: 86_400,
            min_ttl: 0,
        },
        recursor_timeout: Duration::from_secs(60),
        ..Settings::default()
    }
}

impl Fixture {
    fn new() -> Self {
        let node = Node::in_memory(Identity {
            node: "agent".to_owned(),
            node_id: "11111111-2222-3333-4444-555555555555".to_owned(),
            datacenter: "dc1".to_owned(),
            address: "127.0.0.1".to_owned(),
            server_port: 8300,
            http_address: String::new(),
        });
        let node = node.unwrap();
        Self {
            handler: Self::handler(&node),
            node,
        }
    }

    fn handler(node: &Node) -> Handler {
        Handler::new(node.clone(), None, "consul", Some("Example.test."), defaults()).unwrap()
    }

    fn configure(&self, change: impl FnOnce(&mut Settings)) {
        let mut settings = defaults();
        change(&mut settings);
        self.handler.set_settings(settings);
    }

    async fn propose(&self, command: Command) {
        let outcome = self.node.propose(command).await.unwrap();
        assert!(!matches!(outcome, Outcome::Failed(_)), "{outcome:?}");
    }

    async fn register(&self, node: NodeRow, service: Option<ServiceRow>) {
        self.register_with_check(node, service, None).await;
    }

    /// Registers rows. The check, given by its status, belongs to the service if there is one.
    async fn register_with_check(&self, node: NodeRow, service: Option<ServiceRow>, status: Option<&str>) {
        let service_id = service
            .as_ref()
            .map(|service| service.id.clone())
            .unwrap_or_default();
        let check = status.map(|status| CheckRow {
            node: node.node.clone(),
            check_id: format!("check:{service_id}"),
            service_id,
            status: status.to_owned(),
            ..CheckRow::default()
        });
        self.propose(Command::Register(Box::new(Register {
            service: service.map(|service| ServiceRow {
                node: node.node.clone(),
                ..service
            }),
            node: Some(node),
            checks: Vec::from_iter(check),
            ..Register::default()
        })))
        .await;
    }

    /// Stores a prepared query whose ID consists of the byte `id`.
    async fn prepare(&self, id: u8, name: &str, definition_json: &str) {
        let query = PreparedQueryRow {
            id: vec![id; 16].into(),
            name: name.to_owned(),
            is_template: definition_json.contains("Template"),
            definition_json: definition_json.to_owned(),
            ..PreparedQueryRow::default()
        };
        self.propose(Command::PreparedQuerySet(PreparedQuerySet { query: Some(query) }))
            .await;
    }

    /// Returns the response to `query` and its size.
    async fn send(&self, query: &Message, transport: Transport) -> (Message, usize) {
        let response = self
            .handler
            .respond(&query.to_vec().unwrap(), client(transport))
            .await
            .unwrap();
        (Message::from_vec(&response).unwrap(), response.len())
    }

    /// Sends a question such as `web.service.consul SRV` over TCP.
    async fn ask(&self, question: &str) -> Message {
        self.send(&query(question), Transport::Tcp).await.0
    }

    /// Asserts the [`summary`] of the response to each question.
    async fn expect(&self, cases: &[(&str, &str)]) {
        for (question, expected) in cases {
            assert_eq!(summary(&self.ask(question).await), *expected, "{question}");
        }
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.node.stop();
    }
}

fn client(transport: Transport) -> Client {
    Client {
        address: Ipv4Addr::new(10, 0, 0, 2).into(),
        transport,
    }
}

fn node(name: &str, address: &str) -> NodeRow {
    NodeRow {
        node: name.to_owned(),
        address: address.to_owned(),
        ..NodeRow::default()
    }
}

fn service(name: &str, address: &str) -> ServiceRow {
    ServiceRow {
        id: format!("{name}-{address}"),
        service: name.to_owned(),
        address: address.to_owned(),
        port: 80,
        weight_passing: 1,
        weight_warning: 1,
        ..ServiceRow::default()
    }
}

/// Builds a query from a name and a type, separated by a space.
fn query(question: &str) -> Message {
    let (name, record_type) = question.rsplit_once(' ').unwrap();
    let record_type = match record_type {
        "IXFR" => RecordType::IXFR,
        other => other.parse().unwrap(),
    };
    let mut message = Message::new(0x1234, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(
        Name::from_labels(name.split('.').map(str::as_bytes)).unwrap(),
        record_type,
    ));
    message
}

/// Prefixes a message with its length, for TCP.
fn frame(message: &[u8]) -> Vec<u8> {
    [&u16::try_from(message.len()).unwrap().to_be_bytes(), message].concat()
}

fn with_edns(mut query: Message, payload_bytes: u16) -> Message {
    query.edns.insert(Edns::new()).set_max_payload(payload_bytes);
    query
}

/// Describes a response as its sorted answers, then `+` and its sorted additional records with their owners. A
/// response without answers is described by its code, with `NODATA` for NOERROR, and `SOA` if it has that record.
fn summary(response: &Message) -> String {
    let sorted = |records: &[Record], with_owner: bool| {
        let lines = records.iter().map(|record| {
            let owner = if with_owner {
                format!("{} ", record.name)
            } else {
                String::new()
            };
            format!("{owner}{} {}", record.record_type(), record.data)
        });
        let mut lines: Vec<_> = lines.collect();
        lines.sort();
        lines.join(", ")
    };
    let mut text = sorted(&response.answers, false);
    if text.is_empty() {
        text = format!("{:?}", response.response_code)
            .to_uppercase()
            .replace("NOERROR", "NODATA");
        if response
            .authorities
            .iter()
            .any(|record| record.record_type() == RecordType::SOA)
        {
            text += " SOA";
        }
    }
    match sorted(&response.additionals, true) {
        none if none.is_empty() => text,
        additionals => format!("{text} + {additionals}"),
    }
}

fn assert_refused_once(handler: &Handler) {
    let mut encoder = lictor_telemetry::MetricsEncoder::default();
    handler.encode_metrics(&mut encoder);
    let page = encoder.prometheus();
    assert!(page.contains("\nlictor_dns_refused_total 1\n"), "{page}");
}
