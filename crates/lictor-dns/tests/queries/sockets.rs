//! The UDP and TCP servers.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::{Fixture, defaults, query, summary};
use lictor_dns::{Listener, Server, Settings};

const TIMEOUT: Duration = Duration::from_secs(60);
const LITERAL: &str = "0a000001.addr.consul A";

async fn start(fixture: &Fixture, ip: IpAddr) -> (Server, SocketAddr) {
    // A port that is free for TCP may be taken for UDP.
    for _ in 0..100 {
        if let Ok(listener) = Listener::bind((ip, 0).into()).await {
            let address = listener.address();
            return (
                Server::start(vec![listener], Fixture::handler(&fixture.node)).unwrap(),
                address,
            );
        }
    }
    panic!("failed to bind {ip}");
}

fn framed(question: &str) -> Vec<u8> {
    super::frame(&query(question).to_vec().unwrap())
}

async fn read_response(stream: &mut TcpStream) -> String {
    let mut packet = vec![0; timeout(TIMEOUT, stream.read_u16()).await.unwrap().unwrap().into()];
    stream.read_exact(&mut packet).await.unwrap();
    summary(&Message::from_vec(&packet).unwrap())
}

async fn assert_closes(stream: &mut TcpStream) {
    assert!(timeout(TIMEOUT, stream.read_u8()).await.unwrap().is_err());
}

#[tokio::test]
async fn wildcard_socket_responds_from_the_address_that_was_asked() {
    let fixture = Fixture::new();
    let (_server, address) = start(&fixture, Ipv4Addr::UNSPECIFIED.into()).await;
    let (socket, asked) = (
        UdpSocket::bind("127.0.0.1:0").await.unwrap(),
        ([127, 0, 0, 9], address.port()).into(),
    );

    for packet in [Vec::new(), vec![0; 5], query(LITERAL).to_vec().unwrap()] {
        socket.send_to::<SocketAddr>(&packet, asked).await.unwrap();
    }

    let mut buffer = [0; 512];
    let (len, source) = timeout(TIMEOUT, socket.recv_from(&mut buffer))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        (source, &*summary(&Message::from_vec(&buffer[..len]).unwrap())),
        (asked, "A 10.0.0.1")
    );
}

#[tokio::test]
async fn waiting_query_delays_no_other() {
    let fixture = Fixture::new();
    let (server, address) = start(&fixture, Ipv4Addr::LOCALHOST.into()).await;
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let recursor = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let forward_to = |address| {
        server.handler().set_settings(Settings {
            recursors: vec![address],
            recursor_timeout: Duration::from_secs(3600),
            ..defaults()
        });
    };

    forward_to(silent.local_addr().unwrap());
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream
        .write_all(&[framed("example.com A"), framed(LITERAL)].concat())
        .await
        .unwrap();
    assert_eq!(read_response(&mut stream).await, "A 10.0.0.1");

    forward_to(recursor.local_addr().unwrap());
    let (socket, mut buffer) = (UdpSocket::bind("127.0.0.1:0").await.unwrap(), [0; 512]);
    for question in ["example.com A", LITERAL] {
        socket
            .send_to(&query(question).to_vec().unwrap(), address)
            .await
            .unwrap();
    }
    let len = timeout(TIMEOUT, socket.recv(&mut buffer)).await.unwrap().unwrap();
    assert_eq!(summary(&Message::from_vec(&buffer[..len]).unwrap()), "A 10.0.0.1");
    let (len, agent) = recursor.recv_from(&mut buffer).await.unwrap();
    let response = Message::from_vec(&buffer[..len]).unwrap().into_response();
    recursor
        .send_to(&response.to_vec().unwrap(), agent)
        .await
        .unwrap();
    let len = timeout(TIMEOUT, socket.recv(&mut buffer)).await.unwrap().unwrap();
    assert_eq!(summary(&Message::from_vec(&buffer[..len]).unwrap()), "NODATA");
}

#[tokio::test]
async fn pipelined_queries_are_answered_after_a_half_close() {
    let fixture = Fixture::new();
    let (_server, address) = start(&fixture, Ipv4Addr::LOCALHOST.into()).await;
    let mut stream = TcpStream::connect(address).await.unwrap();

    stream.write_all(&framed(LITERAL).repeat(100)).await.unwrap();
    stream.shutdown().await.unwrap();

    for _ in 0..100 {
        assert_eq!(read_response(&mut stream).await, "A 10.0.0.1");
    }
    assert_closes(&mut stream).await;
}

#[tokio::test]
async fn connections_are_bounded_in_number_and_idle_time() {
    let fixture = Fixture::new();
    let (server, address) = start(&fixture, Ipv4Addr::LOCALHOST.into()).await;
    let mut streams = Vec::new();
    for _ in 0..=256 {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(&framed(LITERAL)).await.unwrap();
        assert_eq!(read_response(&mut stream).await, "A 10.0.0.1");
        streams.push(stream);
    }

    // The oldest connection gets no further response, because the newest replaced it.
    let _ = streams[0].write_all(&framed(LITERAL)).await;
    assert_closes(&mut streams[0]).await;
    crate::assert_refused_once(server.handler());
    let mut newest = streams.pop().unwrap();
    newest.write_all(&framed(LITERAL)[..5]).await.unwrap();
    assert_closes(&mut newest).await;
}
