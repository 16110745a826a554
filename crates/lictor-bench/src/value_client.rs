//! Writes and reads large values, over HTTP or etcd's gRPC API, and verifies every byte that is read.
//!
//! A value is a function of its key's number and of a version, so the client needs no copy of the data.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::task::{JoinSet, LocalSet};

use crate::client_scripts::{KeyRange, Rng, expect_ok, expect_true};
use crate::etcd;
use crate::http_client::{Connection, Protocol};
use crate::load_generator::{MeasurementWindow, sample};
use crate::metrics::Sample;
use crate::scenario_runner::CLIENTS;
use crate::server_process::Server;
use crate::workloads::{read_request, write_request};

pub(crate) const LARGE_VALUE_BYTES: usize = 16 * 1024;
/// The names of the keys. Their number is an option of the benchmark, up to this count.
pub(crate) const KEYS: KeyRange = KeyRange::flat("bench/values/", 10_000_000);

/// The request to send for each key.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Operation {
    /// Writes this version of the key's value.
    Write(usize),
    /// Reads the key, and fails unless it holds this version of its value.
    Read(usize),
}

/// Performs `operation` for each key number of `keys`, with [`CLIENTS`] concurrent clients on one thread.
pub(crate) fn run(
    server: &Server,
    operation: Operation,
    keys: impl Iterator<Item = usize> + 'static,
) -> Result<Sample> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let keys = Rc::new(RefCell::new(keys));
    LocalSet::new().block_on(&runtime, async {
        let mut clients = Vec::with_capacity(CLIENTS);
        for _ in 0..CLIENTS {
            clients.push(Client::connect(server).await?);
        }
        let (before, start) = (server.usage()?, Instant::now());
        let mut tasks = JoinSet::new();
        for client in clients {
            let keys = Rc::clone(&keys);
            tasks.spawn_local(client.run(operation, move || keys.borrow_mut().next()));
        }
        let mut latencies = Vec::new();
        while let Some(result) = tasks.join_next().await {
            latencies.extend(result??);
        }
        let window = MeasurementWindow {
            start,
            end: Instant::now(),
            before,
            after: server.usage()?,
        };
        sample(latencies, &window, 1.0)
    })
}

struct Client {
    connection: Connection,
    protocol: Protocol,
}

impl Client {
    async fn connect(server: &Server) -> Result<Self> {
        let protocol = server.protocol();
        let connection = Connection::open(server.http()).await?.with_protocol(protocol);
        Ok(Self { connection, protocol })
    }

    /// Takes key numbers from `next` until none is left, and returns the latency of each request.
    async fn run(
        mut self,
        operation: Operation,
        mut next: impl FnMut() -> Option<usize>,
    ) -> Result<Vec<Duration>> {
        let (Operation::Write(version) | Operation::Read(version)) = operation;
        let (mut value, mut latencies) = (vec![0; LARGE_VALUE_BYTES], Vec::new());
        while let Some(number) = next() {
            let key = KEYS.name(number);
            fill_value(&mut value, number, version);
            let started = Instant::now();
            match operation {
                Operation::Write(_) => self.write(&key, &value).await,
                Operation::Read(_) => self.verify(&key, &value).await,
            }
            .with_context(|| format!("request for key {key} failed"))?;
            latencies.push(started.elapsed());
        }
        Ok(latencies)
    }

    async fn write(&mut self, key: &str, value: &[u8]) -> Result<()> {
        let put = write_request(self.protocol, key, value);
        let response = self.connection.round_trip(&put).await?;
        match self.protocol {
            Protocol::Http => expect_true(&response),
            Protocol::Grpc => Ok(()),
        }
    }

    async fn verify(&mut self, key: &str, expected: &[u8]) -> Result<()> {
        let get = read_request(self.protocol, key, "");
        let response = self.connection.round_trip(&get).await?;
        expect_ok(&response)?;
        let is_equal = match self.protocol {
            Protocol::Http => has_value(response.body, expected),
            Protocol::Grpc => etcd::value(response.body)? == expected,
        };
        ensure!(is_equal, "the value differs from the one that was written");
        Ok(())
    }
}

fn fill_value(value: &mut [u8], number: usize, version: usize) {
    Rng::new(version * KEYS.count + number).fill(value);
}

/// Returns whether the JSON of a KV entry has `expected` as its value.
fn has_value(json: &[u8], expected: &[u8]) -> bool {
    const FIELD: &[u8] = br#""Value":""#;
    let encoded = base64_simd::STANDARD.encode_to_string(expected);
    memchr::memmem::find(json, FIELD)
        .and_then(|at| json[at + FIELD.len()..].strip_prefix(encoded.as_bytes()))
        .is_some_and(|rest| rest.starts_with(b"\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_value_is_accepted() {
        let json = br#"[{"Key":"k","Value":"YWJjZGVm","Flags":0}]"#;

        assert!(has_value(json, b"abcdef"));
        assert!(!has_value(json, b"abcdeg"));
        assert!(!has_value(json, b"abc"));
        assert!(!has_value(br#"[{"Key":"k","Value":null}]"#, b"abcdef"));
    }

    #[test]
    fn value_is_determined_by_key_and_version() {
        let value = |number, version| {
            let mut value = [0; 64];
            fill_value(&mut value, number, version);
            value
        };

        assert_eq!(value(1, 0), value(1, 0));
        assert_ne!(value(1, 0), value(2, 0));
        assert_ne!(value(1, 0), value(1, 1));
        assert_ne!(value(1, 0), value(0, 1));
    }
}
