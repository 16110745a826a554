//! Forwarding to recursors.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{RData, Record, RecordType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};

use super::{Fixture, node, query, service, summary};
use lictor_dns::Transport::Udp;

/// Returns a response with this code. For NOERROR, it answers an A query with 192.0.2.`host`.
fn response(packet: &[u8], code: ResponseCode, host: u8) -> Message {
    let mut response = Message::from_vec(packet).unwrap().into_response();
    response.metadata.response_code = code;
    let question = response.queries[0].clone();
    if code == ResponseCode::NoError && question.query_type == RecordType::A {
        let address = RData::A(Ipv4Addr::new(192, 0, 2, host).into());
        response.add_answer(Record::from_rdata(question.name, 300, address));
    }
    response
}

/// Starts a UDP recursor. It precedes each response with two forged ones, which must be ignored.
async fn recursor(code: ResponseCode, host: u8) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((len, peer)) = socket.recv_from(&mut buffer).await {
            let forged = || response(&buffer[..len], ResponseCode::NoError, 66);
            let (mut wrong_id, mut wrong_question) = (forged(), forged());
            wrong_id.metadata.id ^= 1;
            wrong_question.queries[0].query_type = RecordType::MX;
            for message in [wrong_id, wrong_question, response(&buffer[..len], code, host)] {
                socket.send_to(&message.to_vec().unwrap(), peer).await.unwrap();
            }
        }
    });
    address
}

async fn ask_udp(fixture: &Fixture, question: &str) -> String {
    let response = fixture.send(&query(question), Udp).await.0;
    assert_eq!(response.id, 0x1234);
    summary(&response)
}

#[tokio::test]
async fn recursors_are_tried_in_order_until_one_resolves_the_name() {
    let fixture = Fixture::new();
    let refusing = recursor(ResponseCode::Refused, 0).await;
    let denying = recursor(ResponseCode::NXDomain, 0).await;
    let (first, second) = (
        recursor(ResponseCode::NoError, 1).await,
        recursor(ResponseCode::NoError, 2).await,
    );
    assert!(!fixture.ask("consul A").await.recursion_available);

    for (recursors, expected) in [
        (vec![refusing, first, second], "A 192.0.2.1"),
        (vec![denying, first], "NXDOMAIN"),
        (vec![refusing], "SERVFAIL"),
    ] {
        fixture.configure(|settings| settings.recursors = recursors);
        assert_eq!(ask_udp(&fixture, "example.com A").await, expected);
    }
    assert_eq!(ask_udp(&fixture, "9.9.9.10.in-addr.arpa PTR").await, "SERVFAIL");
    assert!(fixture.ask("consul A").await.recursion_available);

    fixture
        .configure(|settings| (settings.recursors, settings.shuffle_recursors) = (vec![first, second], true));
    let mut seen = std::collections::BTreeSet::new();
    for _ in 0..64 {
        seen.insert(ask_udp(&fixture, "example.com A").await);
    }
    assert_eq!(seen.len(), 2);
}

#[tokio::test]
async fn tcp_query_is_forwarded_over_tcp() {
    let fixture = Fixture::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    fixture.configure(|settings| settings.recursors = vec![listener.local_addr().unwrap()]);
    tokio::spawn(async move {
        let mut stream = listener.accept().await.unwrap().0;
        let mut packet = vec![0; stream.read_u16().await.unwrap().into()];
        stream.read_exact(&mut packet).await.unwrap();
        let response = response(&packet, ResponseCode::NoError, 1).to_vec().unwrap();
        stream.write_all(&super::frame(&response)).await.unwrap();
    });

    fixture.expect(&[("example.com A", "A 192.0.2.1")]).await;
}

#[tokio::test]
async fn host_names_outside_the_domain_are_resolved_with_the_type_asked_for() {
    let fixture = Fixture::new();
    let recursor = recursor(ResponseCode::NoError, 1).await;
    fixture.configure(|settings| settings.recursors = vec![recursor]);
    fixture
        .register(node("a", "db.example.com"), Some(service("db", "")))
        .await;

    let cases = [
        ("db.service.consul A", "A 192.0.2.1, CNAME db.example.com."),
        ("a.node.consul A", "A 192.0.2.1, CNAME db.example.com."),
        ("db.service.consul AAAA", "CNAME db.example.com."),
        (
            "db.service.consul SRV",
            "SRV 1 1 80 db.example.com. + db.example.com. A 192.0.2.1",
        ),
    ];
    fixture.expect(&cases).await;
    assert_eq!(fixture.ask("db.service.consul A").await.answers[1].ttl, 0);
}

#[tokio::test]
async fn silent_recursor_times_out_and_holds_a_bounded_number_of_queries() {
    let fixture = Fixture::new();
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let recursors = vec![silent.local_addr().unwrap()];
    fixture.configure(|settings| {
        settings.recursors.clone_from(&recursors);
        settings.recursor_timeout = Duration::from_millis(10);
    });
    assert_eq!(ask_udp(&fixture, "example.com A").await, "SERVFAIL");

    fixture.configure(|settings| {
        (settings.recursors, settings.recursor_timeout) = (recursors, Duration::from_secs(3600));
    });
    let queries = (0..=256).map(|_| Box::pin(ask_udp(&fixture, "example.com A")));
    let (first, _, _waiting) = futures_util::future::select_all(queries).await;

    assert_eq!(first, "SERVFAIL");
    crate::assert_refused_once(&fixture.handler);
    assert_eq!(ask_udp(&fixture, "x.node.consul A").await, "NXDOMAIN SOA");
}
