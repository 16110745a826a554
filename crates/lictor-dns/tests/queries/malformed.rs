//! Packets that are not well-formed queries.

use hickory_proto::op::{Message, MessageType, OpCode, ResponseCode};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::{Fixture, client, node, query, service, with_edns};
use lictor_dns::Transport::Udp;

#[tokio::test]
async fn malformed_query_gets_an_error_and_a_response_gets_nothing() {
    let fixture = Fixture::new();
    let code = async |packet: &[u8]| {
        let response = Message::from_vec(&fixture.handler.respond(packet, client(Udp)).await?).unwrap();
        assert_eq!(response.id, 0x1234);
        Some(u16::from(response.response_code))
    };
    let changed = |change: fn(&mut Message)| {
        let mut message = with_edns(query("consul A"), 1232);
        change(&mut message);
        message.to_vec().unwrap()
    };
    let valid = changed(|_| {});
    let pointer_loop = [&valid[..12], &[0xc0, 12, 0, 1, 0, 1]].concat();

    assert_eq!(code(&valid[..11]).await, None);
    assert_eq!(
        code(&changed(
            |message| message.metadata.message_type = MessageType::Response
        ))
        .await,
        None
    );
    for len in 12..valid.len() {
        assert_eq!(
            code(&valid[..len]).await,
            Some(ResponseCode::FormErr.into()),
            "{len}"
        );
    }
    for (packet, expected) in [
        (pointer_loop, ResponseCode::FormErr),
        (changed(|message| message.queries.clear()), ResponseCode::FormErr),
        (
            changed(|message| message.queries.extend_from_within(..)),
            ResponseCode::FormErr,
        ),
        (
            changed(|message| message.metadata.op_code = OpCode::Status),
            ResponseCode::NotImp,
        ),
        (
            changed(|message| message.metadata.op_code = OpCode::Update),
            ResponseCode::NotImp,
        ),
        (
            changed(|message| _ = message.edns.as_mut().unwrap().set_version(1)),
            ResponseCode::BADVERS,
        ),
    ] {
        assert_eq!(code(&packet).await, Some(expected.into()));
    }
}

/// Generates queries from meaningful labels, some of them with changed bytes or a missing end.
fn packets() -> impl Strategy<Value = Vec<u8>> {
    const LABELS: &[&str] = &[
        "web", "alias", "a", "service", "node", "query", "addr", "dc1", "dc", "_", "_web", "_tcp",
        "0a000001", "é", "1",
    ];
    let question = (
        vec(select(LABELS), 0..5),
        select(&["consul", "example.test", "0.0.10.in-addr.arpa", "ip6.arpa", "com"][..]),
        select(&["A", "AAAA", "SRV", "TXT", "ANY", "PTR", "NS", "SOA", "CNAME"][..]),
    );
    let damage = (
        vec(any::<(Index, u8)>(), 0..3),
        prop::option::weighted(0.1, any::<Index>()),
    );
    (question, any::<Option<u16>>(), damage).prop_map(
        |((mut labels, domain, kind), payload, (changes, end))| {
            labels.push(domain);
            let mut message = query(&format!("{} {kind}", labels.join(".")));
            if let Some(payload) = payload {
                message = with_edns(message, payload);
            }
            let mut packet = message.to_vec().unwrap();
            for (at, byte) in changes {
                *at.get_mut(&mut packet) = byte;
            }
            packet.truncate(end.map_or(usize::MAX, |end| end.index(packet.len())));
            packet
        },
    )
}

#[test]
fn any_packet_gets_a_valid_response_within_its_limit_or_nothing() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let fixture = Fixture::new();
    for row in [
        service("web", ""),
        service("web", "fd00::1"),
        service("alias", "web.service.consul"),
    ] {
        runtime.block_on(fixture.register(node("a", "10.0.0.1"), Some(row)));
    }

    let packets = prop_oneof![9 => packets(), 1 => vec(any::<u8>(), 0..80)];
    proptest!(ProptestConfig::with_cases(10_000), |(packet in packets)| {
        let response = runtime.block_on(fixture.handler.respond(&packet, client(Udp)));

        prop_assert_eq!(response.is_some(), packet.len() >= 12 && packet[2] & 0x80 == 0);
        if let Some(response) = response {
            let max_bytes = Message::from_vec(&packet).map_or(12, |query| query.max_payload());
            prop_assert!(response.len() <= max_bytes.into());
            prop_assert_eq!(&response[..2], &packet[..2]);
            prop_assert_eq!(Message::from_vec(&response).unwrap().message_type, MessageType::Response);
        }
    });
}
