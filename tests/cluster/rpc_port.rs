//! Connections to the server RPC and Serf ports from clients that are not agents.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Result, ensure};
use lictor_tests::{Cluster, Load, wait_until};

use crate::{TIMEOUT, ensure_no_failed_writes, verify_histories, with_cluster, without_election};

/// First bytes sent on the invalid connections. `None` sends nothing.
const PREAMBLES: [Option<&[u8]>; 6] = [
    None,
    Some(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"),
    Some(b"L"),
    Some(b"LCTR\x01\x01\x03\x00\x40"),
    Some(b"LCTR\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff"),
    Some(&[0x16, 0x03, 0x01, 0xff, 0xff, 0x01, 0x00, 0xff, 0xff]),
];
/// Number of concurrent connections per port.
const CONNECTIONS_PER_PORT: usize = 120;
/// Read timeout for checking whether a connection is closed.
const POLL_TIMEOUT: Duration = Duration::from_millis(1);

/// Opens many connections to both ports of every server, and writes an invalid preamble to each, byte by
/// byte.
fn open_invalid_connections(cluster: &Cluster) -> Result<Vec<TcpStream>> {
    let mut connections = Vec::new();
    for number in cluster.all() {
        let node_config = cluster.server(number).node_config();
        for port in [node_config.server_port, node_config.serf_lan_port] {
            for i in 0..CONNECTIONS_PER_PORT {
                let mut stream = TcpStream::connect((node_config.address, port))?;
                let preamble = PREAMBLES[i % PREAMBLES.len()].unwrap_or_default();
                for byte in preamble {
                    // The server may close the connection at the first invalid byte, or because of its
                    // connection limit.
                    if stream.write_all(&[*byte]).is_err() {
                        break;
                    }
                }
                connections.push(stream);
            }
        }
    }
    Ok(connections)
}

/// Returns whether the server has closed the connection.
fn is_closed(stream: &mut TcpStream) -> Result<bool> {
    stream.set_read_timeout(Some(POLL_TIMEOUT))?;
    let mut buffer = [0; 256];
    loop {
        match stream.read(&mut buffer) {
            Ok(0) => return Ok(true),
            // Ignore the server's part of the handshake.
            Ok(_) => {}
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                return Ok(false);
            }
            Err(_) => return Ok(true),
        }
    }
}

/// Opens invalid connections, runs `while_open`, and waits until the servers have closed all of them,
/// including idle ones.
fn flood_ports(cluster: &Cluster, while_open: impl FnOnce() -> Result<()>) -> Result<()> {
    let mut connections = open_invalid_connections(cluster)?;
    while_open()?;
    wait_until("the servers to close the invalid connections", TIMEOUT, || {
        for stream in &mut connections {
            if !is_closed(stream)? {
                return Ok(None);
            }
        }
        Ok(Some(()))
    })
}

fn open_fds(cluster: &Cluster) -> Result<Vec<usize>> {
    let servers = cluster.all().into_iter();
    servers.map(|n| cluster.server(n).open_fds()).collect()
}

fn resident_kib(cluster: &Cluster) -> Result<Vec<u64>> {
    let servers = cluster.all().into_iter();
    servers.map(|n| cluster.server(n).resident_kib()).collect()
}

#[test]
fn invalid_connections_are_closed_and_leak_no_resources() -> Result<()> {
    with_cluster(3, |cluster| {
        cluster.await_leader(&[0, 1, 2])?;
        let baseline = open_fds(cluster)?;
        // Run one warm-up round before measuring memory, so that long-lived buffers and threads are
        // allocated. There are no writes, so any later growth comes from the invalid connections.
        flood_ports(cluster, || Ok(()))?;
        let memory = resident_kib(cluster)?;

        for _ in 0..3 {
            flood_ports(cluster, || Ok(()))?;
        }

        wait_until("the servers to release their file descriptors", TIMEOUT, || {
            let now = open_fds(cluster)?;
            Ok(now
                .iter()
                .zip(&baseline)
                .all(|(now, baseline)| *now <= baseline + 8)
                .then_some(()))
        })?;
        for (now, before) in resident_kib(cluster)?.iter().zip(&memory) {
            ensure!(
                *now < before + before / 4,
                "memory grew from {before} to {now} KiB"
            );
        }
        Ok(())
    })
}

#[test]
fn oversized_handshake_is_not_read() -> Result<()> {
    // This exceeds the socket buffers, so the write succeeds only if the server reads the message.
    const LENGTH: u32 = 64 << 20;
    with_cluster(1, |cluster| {
        let node_config = cluster.server(0).node_config();
        let mut stream = TcpStream::connect((node_config.address, node_config.server_port))?;
        stream.write_all(b"LCTR\x01\x01\x05\x00")?;
        let mut response = [0; 8];
        stream.read_exact(&mut response)?;
        ensure!(response.starts_with(b"LCTR\0"), "the preamble was rejected");

        stream.write_all(&LENGTH.to_le_bytes())?;
        let written = stream.write_all(&vec![0; usize::try_from(LENGTH)?]);

        ensure!(written.is_err(), "the server read the whole message");
        Ok(())
    })
}

#[test]
fn invalid_connections_do_not_disrupt_writes() -> Result<()> {
    with_cluster(3, |cluster| {
        without_election(|load| flood_ports_under_load(cluster, load))
    })
}

/// Floods the ports with invalid connections under write load. Returns whether the Raft term stayed the same,
/// in which case it also checks that no write failed.
fn flood_ports_under_load(cluster: &Cluster, load: &str) -> Result<bool> {
    let leader = cluster.await_leader(&[0, 1, 2])?;
    let term = crate::term(cluster, leader)?;
    let load = Load::start(load, &cluster.http_addrs(&[0, 1, 2]));
    load.await_more(50)?;

    for _ in 0..2 {
        flood_ports(cluster, || load.await_more(50))?;
    }

    let histories = load.stop(cluster)?;
    let leader = cluster.await_leader(&[0, 1, 2])?;
    let term_unchanged = crate::term(cluster, leader)? == term;
    if term_unchanged {
        ensure_no_failed_writes(&histories, "while invalid connections were open")?;
    }
    verify_histories(cluster, &[0, 1, 2], &histories)?;
    Ok(term_unchanged)
}
