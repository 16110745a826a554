//! Harness for black-box tests: it runs the real binary and sends it raw HTTP.
//!
//! The harness depends on none of Lictor's crates, so it observes only behaviour that a user can observe. The
//! tests are in `tests/`: `e2e` covers each feature on one server, `crash` kills a server under load,
//! `cluster` runs several servers, and `robustness` checks the history of a cluster under random faults.
//!
//! ```text
//! Server ── process, ports and data directory; killed by PID on drop
//!   └─ Client ── blocking HTTP/1.1 client that preserves header case
//! Cluster ── several servers; waits for a leader and convergence, prints logs on failure
//! Federation ── several clusters as datacenters, with a firewall and cuts between them
//! Network ── a network namespace for each node, and a router that drops selected traffic
//! Cli ── runs client commands against a server, with pipes
//! Terminal ── a process with a pseudo-terminal on all three streams
//! Load ── write workers that check their acknowledged writes against the stored keys
//! Bank ── clients that transfer money and check the total balance
//! wait_until() ── polls a condition with a timeout, instead of sleeping
//! skip() ── reports that a test cannot run, and why
//! FakeS3 ── an in-memory S3-compatible object store
//! History ── the state that a client may observe after a crash
//! ```
//!
//! The binary under test is `$LICTOR_BIN`, or else `lictor` in the target directory of the running test.
//! `$LICTOR_BIN` may also point to Consul, to verify that the tests expect Consul's behaviour.
//! Lictor-specific tests then call [`skip()`].
//!
//! If `$LICTOR_TEST_ACLS` is set, servers start with ACLs enabled and the default policy `deny`, and their clients
//! send a management token.

mod bank_workload;
mod cli;
mod client;
mod cluster;
mod crash_history;
mod fake_s3;
mod federation;
mod network;
mod open_files;
mod ports;
mod repository;
mod rng;
mod server;
mod skip;
mod small_disk;
mod terminal;
mod wait;
mod write_workload;

pub use bank_workload::Bank;
pub use cli::{Cli, RunningCommand, format_time};
pub use client::{Client, Response, exchange};
pub use cluster::{Cluster, join_address, node_config, wan_address, wipe_data_dir};
pub use crash_history::{Effect, History, LockClaim, Row, Rows, check_counter};
pub use fake_s3::FakeS3;
pub use federation::Federation;
pub use network::{Flow, Network};
pub use open_files::has_open_files;
pub use ports::free_port;
pub use repository::repository_path;
pub use rng::Rng;
pub use server::{NodeConfig, Server, ServerOptions, binary, consul_binary, is_consul, run_binary};
pub use skip::{skip, skip_repetition_with_consul};
pub use small_disk::SmallDisk;
pub use terminal::Terminal;
pub use wait::wait_until;
pub use write_workload::{LAG_MESSAGE, Load, WriteHistory};
