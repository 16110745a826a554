//! The workloads that all products support, and their translation into Consul's HTTP API or etcd's gRPC API.

use anyhow::{Result, ensure};

use crate::client_scripts::{
    Get, KeyRange, List, LockCycle, Mixed, OperationStatus, Put, Rng, Script, SessionCycle, TXN_OPS, Txn,
    VALUE_BYTES, session_id,
};
use crate::etcd;
use crate::http_client::{Protocol, Response, request};
use crate::scenario_runner::{Scripts, clients};
use crate::server_process::Server;

/// Longer than any measurement, so that the lease of a lock needs no renewal.
const LOCK_LEASE_TTL_SECONDS: i64 = 3600;
/// The TTL that [`SessionCycle`] uses.
const CYCLE_LEASE_TTL_SECONDS: i64 = 60;

/// The operation that each client of a measurement repeats.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Workload {
    Put(KeyRange),
    /// Reads random keys with this query string. etcd's reads are serializable for `?stale`, and linearizable otherwise.
    Get(KeyRange, &'static str),
    Mixed(KeyRange),
    List(KeyRange),
    /// Writes each key once, in transactions.
    Load(KeyRange),
    Txn(KeyRange),
    SessionCycle,
    LockCycle,
}

impl Workload {
    /// Returns the scripts of `count` clients of `server`.
    pub(crate) fn scripts(self, count: usize, server: &Server) -> Result<Scripts> {
        let sessions = match self {
            Self::LockCycle => create_sessions(server, count)?,
            _ => Vec::new(),
        };
        if server.protocol() == Protocol::Grpc {
            let leases = sessions.iter().map(|lease| lease.parse());
            let leases: Vec<i64> = leases.collect::<Result<_, _>>()?;
            return Ok(clients(count, |n| EtcdScript {
                workload: self,
                bytes: Vec::new(),
                rng: Rng::unique(),
                step: 0,
                lease: leases.get(n).copied().unwrap_or_default(),
                next_key: n * TXN_OPS,
                stride: count * TXN_OPS,
                expected_keys: None,
            }));
        }
        Ok(match self {
            Self::Put(keys) => clients(count, |_| Put::new(keys)),
            Self::Get(keys, query) => clients(count, |n| Get::new(keys, query, n)),
            Self::Mixed(keys) => clients(count, |n| Mixed::new(keys, n)),
            Self::List(keys) => clients(count, |_| {
                List::new(&format!("/v1/kv/{}?recurse", keys.prefix), keys.count)
            }),
            Self::Load(keys) => clients(count, |n| Txn::load(keys, n, count)),
            Self::Txn(keys) => clients(count, |n| Txn::endless(keys, n, count)),
            Self::SessionCycle => clients(count, |_| SessionCycle::default()),
            Self::LockCycle => clients(count, |n| LockCycle::new(&sessions[n])),
        })
    }
}

/// Returns a request that writes `value` to `key`.
pub(crate) fn write_request(protocol: Protocol, key: &str, value: &[u8]) -> Vec<u8> {
    match protocol {
        Protocol::Http => request("PUT", &format!("/v1/kv/{key}"), value),
        Protocol::Grpc => etcd::put(key.to_owned(), value.to_vec()),
    }
}

/// Returns a request that reads `key`. `query` has the same meaning as in [`Workload::Get`].
pub(crate) fn read_request(protocol: Protocol, key: &str, query: &str) -> Vec<u8> {
    match protocol {
        Protocol::Http => request("GET", &format!("/v1/kv/{key}{query}"), b""),
        Protocol::Grpc => etcd::get(key.to_owned(), query == "?stale"),
    }
}

/// Creates sessions or etcd leases for locks, and returns their IDs.
pub(crate) fn create_sessions(server: &Server, count: usize) -> Result<Vec<String>> {
    let mut connection = server.connect()?;
    let create = |_| match server.protocol() {
        Protocol::Http => {
            let create = request("PUT", "/v1/session/create", b"{\"LockDelay\":\"0s\"}");
            session_id(connection.round_trip(&create)?.body)
        }
        Protocol::Grpc => {
            let grant = etcd::lease("LeaseGrant", LOCK_LEASE_TTL_SECONDS);
            Ok(etcd::result(connection.round_trip(&grant)?.body)?.to_string())
        }
    };
    (0..count).map(create).collect()
}

/// One etcd client that runs a workload.
struct EtcdScript {
    workload: Workload,
    bytes: Vec<u8>,
    rng: Rng,
    /// The number of responses that the current operation has received.
    step: usize,
    lease: i64,
    /// Number of the first key in the next transaction. It advances by `stride`.
    next_key: usize,
    stride: usize,
    /// The number of keys that the response must have, if the last request was a read.
    expected_keys: Option<usize>,
}

impl EtcdScript {
    fn value(&mut self) -> Vec<u8> {
        let mut value = vec![0; VALUE_BYTES];
        self.rng.fill(&mut value);
        value
    }

    fn put(&mut self, keys: KeyRange) -> Vec<u8> {
        etcd::put(keys.name(self.rng.below(keys.count)), self.value())
    }

    fn get(&mut self, keys: KeyRange, query: &str) -> Vec<u8> {
        self.expected_keys = Some(1);
        read_request(Protocol::Grpc, &keys.name(self.rng.below(keys.count)), query)
    }

    fn txn(&mut self, keys: KeyRange) -> Vec<u8> {
        if self.next_key >= keys.count {
            self.next_key %= self.stride;
        }
        let numbers = self.next_key..self.next_key + TXN_OPS;
        self.next_key += self.stride;
        // etcd rejects a transaction that writes a key twice, so the last one wraps around to the first keys.
        etcd::put_all(numbers.map(|number| (keys.name(number % keys.count), self.value())))
    }
}

impl Script for EtcdScript {
    fn protocol(&self) -> Protocol {
        Protocol::Grpc
    }

    fn next(&mut self) -> Option<&[u8]> {
        self.bytes = match (self.workload, self.step) {
            (Workload::Put(keys), _) => self.put(keys),
            (Workload::Get(keys, query), _) => self.get(keys, query),
            (Workload::Mixed(keys), _) => match self.rng.below(10) {
                0 => self.put(keys),
                _ => self.get(keys, ""),
            },
            (Workload::List(keys), _) => {
                self.expected_keys = Some(keys.count);
                etcd::list(keys.prefix)
            }
            (Workload::Load(keys), _) if self.next_key >= keys.count => return None,
            (Workload::Load(keys) | Workload::Txn(keys), _) => self.txn(keys),
            (Workload::SessionCycle, 0) => etcd::lease("LeaseGrant", CYCLE_LEASE_TTL_SECONDS),
            (Workload::SessionCycle, 1) => etcd::lease("LeaseKeepAlive", self.lease),
            (Workload::SessionCycle, _) => etcd::lease("LeaseRevoke", self.lease),
            (Workload::LockCycle, 0) => etcd::acquire(format!("lock/{}", self.lease), self.lease),
            (Workload::LockCycle, _) => etcd::delete(format!("lock/{}", self.lease)),
        };
        Some(&self.bytes)
    }

    fn check_response(&mut self, response: &Response<'_>) -> Result<OperationStatus> {
        if let Some(expected) = self.expected_keys.take() {
            let found = etcd::count(response.body)?;
            ensure!(
                found == expected,
                "etcd returned {found} keys, expected {expected}"
            );
        }
        let steps = match self.workload {
            Workload::SessionCycle => {
                self.lease = etcd::result(response.body)?;
                3
            }
            Workload::LockCycle => {
                ensure!(
                    etcd::result(response.body)? == 1,
                    "etcd did not acquire or release the lock"
                );
                2
            }
            _ => 1,
        };
        self.step = (self.step + 1) % steps;
        Ok(if self.step == 0 {
            OperationStatus::Done
        } else {
            OperationStatus::More
        })
    }
}
