//! Holds thousands of blocking queries open, one per client connection (a *watcher*). The watchers use plain
//! sockets without their own tasks or buffers, so that the measured cost is the server's. An etcd watcher has one
//! watch stream on its own connection.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::client_scripts::KeyRange;
use crate::etcd;
use crate::http_client::{BlockingConnection, Buffer, Protocol, request};
use crate::server_process::Server;
use crate::workloads::write_request;

/// The `wait` parameter of the blocking queries, longer than any measurement.
const WAIT: &str = "10m";
/// Polling interval when waiting for the responses of all watchers. With blocking reads, the server would
/// have to wake this thread 10,000 times.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A set of client connections (watchers) numbered `0..n`, each with a blocking query on an existing key.
pub(crate) struct Watchers {
    connections: Vec<BlockingConnection>,
    protocol: Protocol,
    keys: KeyRange,
    /// Whether all watchers watch key 0. Otherwise watcher `n` watches key `n`.
    same_key: bool,
    writer: BlockingConnection,
    /// Receive buffer shared by all watchers, whose responses are read one at a time.
    buffer: Buffer,
    writes: u64,
}

impl Watchers {
    /// Connects the watchers to `servers` round-robin and sends their blocking queries.
    pub(crate) fn open(servers: &[Server], keys: KeyRange, same_key: bool) -> Result<Self> {
        let first = servers.first().context("no server to connect to")?;
        let mut watchers = Self {
            connections: Vec::new(),
            protocol: first.protocol(),
            keys,
            same_key,
            writer: first.connect()?,
            buffer: Buffer::default(),
            writes: 0,
        };
        let index = watchers.newest_index()?;
        for (n, server) in (0..keys.count).zip(servers.iter().cycle()) {
            let mut connection = server
                .connect()
                .with_context(|| format!("failed to connect watcher {n}"))?;
            connection.send(&watchers.query(n, index))?;
            if watchers.protocol == Protocol::Grpc {
                // etcd confirms the creation of a watch.
                connection.receive_with(&mut watchers.buffer)?;
            }
            watchers.connections.push(connection);
        }
        Ok(watchers)
    }

    pub(crate) fn count(&self) -> usize {
        self.connections.len()
    }

    /// Returns an index on which a query for any watched key blocks. It is the modify index of a new write to
    /// an unwatched key, so no watched key has a higher one. An etcd watch needs no index.
    fn newest_index(&mut self) -> Result<u64> {
        if self.protocol == Protocol::Grpc {
            return Ok(0);
        }
        let target = format!("/v1/kv/{}-newest", self.keys.prefix);
        self.writes += 1;
        self.writer
            .round_trip(&request("PUT", &target, self.writes.to_string().as_bytes()))?;
        let response = self.writer.round_trip(&request("GET", &target, b""))?;
        response.index.context("response has no X-Consul-Index header")
    }

    fn query(&self, n: usize, index: u64) -> Vec<u8> {
        let key = self.keys.name(if self.same_key { 0 } else { n });
        match self.protocol {
            Protocol::Http => request("GET", &format!("/v1/kv/{key}?index={index}&wait={WAIT}"), b""),
            Protocol::Grpc => etcd::watch(key),
        }
    }

    /// Receives the response of watcher `n`, by polling if `poll_interval` is set and with a blocking read
    /// otherwise.
    fn receive_response(&mut self, n: usize, poll_interval: Option<Duration>) -> Result<()> {
        let connection = &mut self.connections[n];
        let response = match poll_interval {
            None => connection.receive_with(&mut self.buffer)?,
            Some(interval) => connection.poll_with(&mut self.buffer, interval)?,
        };
        ensure!(
            response.status == 200
                && memchr::memmem::find(response.body, self.keys.prefix.as_bytes()).is_some(),
            "watcher {n} did not receive its key: HTTP status {}: {}",
            response.status,
            response.excerpt()
        );
        Ok(())
    }

    fn wait_again(&mut self, n: usize, index: u64) -> Result<()> {
        // An etcd watch stays open after an event.
        if self.protocol == Protocol::Grpc {
            return Ok(());
        }
        let query = self.query(n, index);
        Ok(self.connections[n].send(&query)?)
    }

    /// Writes the key of watcher `n`. Returns the time from sending the write to receiving the watcher's
    /// response.
    pub(crate) fn wake_one(&mut self, n: usize) -> Result<Duration> {
        let bytes = self.write_request(n);
        let sent = Instant::now();
        self.writer.send(&bytes)?;
        self.receive_response(n, None)?;
        let elapsed = sent.elapsed();
        self.receive_write_response()?;
        let index = self.newest_index()?;
        self.wait_again(n, index)?;
        Ok(elapsed)
    }

    /// Writes the key that all watchers watch. Returns the time from sending the write to receiving the last
    /// watcher's response.
    pub(crate) fn wake_all(&mut self) -> Result<Duration> {
        let bytes = self.write_request(0);
        let sent = Instant::now();
        self.writer.send(&bytes)?;
        for n in 0..self.count() {
            self.receive_response(n, Some(POLL_INTERVAL))?;
        }
        let elapsed = sent.elapsed();
        self.receive_write_response()?;
        let index = self.newest_index()?;
        for n in 0..self.count() {
            self.wait_again(n, index)?;
        }
        Ok(elapsed)
    }

    fn write_request(&mut self, n: usize) -> Vec<u8> {
        self.writes += 1;
        let value = format!("change {}", self.writes);
        write_request(self.protocol, &self.keys.name(n), value.as_bytes())
    }

    fn receive_write_response(&mut self) -> Result<()> {
        let response = self.writer.receive()?;
        ensure!(
            response.status == 200,
            "write failed with HTTP status {}: {}",
            response.status,
            response.excerpt()
        );
        Ok(())
    }
}
