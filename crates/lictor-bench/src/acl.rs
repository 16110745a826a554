//! Benchmarks requests with ACLs enabled and compares them with the same requests without ACLs.

use std::time::Instant;

use anyhow::{Result, ensure};

use crate::bench::Bench;
use crate::client_scripts::{Get, List, Put, Register};
use crate::http_client::{BlockingConnection, add_token, request};
use crate::load_generator::{LoadOptions, run_load};
use crate::metrics::{Metric, Sample, count_to_f64};
use crate::phase::Phase;
use crate::scenario_runner::{CLIENTS, LIST, SETTLE_TIME, SMALL, Scripts, clients, percentiles};
use crate::server_process::{Binary, Product, Server, ServerMode};

const POLICIES: usize = 1_000;
/// Number of ACL tokens that exist during the throughput scenarios. The memory scenario raises it to
/// `TOKENS_MANY`.
const TOKENS: usize = 10_000;
const TOKENS_MANY: usize = 100_000;
/// Number of policy updates in the `access-change` scenario.
const CHANGES: usize = 50;
/// Secret ID of the token that the clients use. It is also sent to the server without ACLs, so that the cost
/// of parsing the header does not affect the comparison.
const WORKER_TOKEN: &str = "5c0a7a4e-6a3d-4c57-8d6a-1b1f2f6f7c11";

/// A server with ACLs and all test data.
struct AclServer {
    server: Server,
    /// A server with the same keys and without ACLs. Only Lictor has one.
    control: Option<Server>,
    /// URL path of the policy of [`WORKER_TOKEN`].
    policy: String,
}

impl Bench {
    pub(crate) fn run_acl_phase(&mut self) {
        // Only Lictor is measured with `TOKENS_MANY` tokens, because Consul takes minutes to create them.
        let scenarios = self.selected(Phase::Acl).into_iter();
        let (shared, many_tokens): (Vec<_>, Vec<_>) =
            scenarios.partition(|one| one.includes(Product::Consul));
        let mut servers = self.alternate(&shared, Self::start_with_acls, |bench, id, acl, round| {
            // The list scenario has no control: a server without ACLs filters out no keys and
            // returns twice as many, so the results would not be comparable.
            let control = acl.control.as_ref().filter(|_| id != "access-recurse");
            bench.measure_against_control(&acl.server, control, round, || worker_scripts(id))
        });
        servers.retain(|&product, _| product == Product::Lictor);
        for binary in self.participants(&many_tokens) {
            self.attempt(&many_tokens, binary.product, |bench| {
                let running = servers.remove(&binary.product);
                let acl = running.map_or_else(|| bench.start_with_acls(&binary), Ok)?;
                bench.measure_many_tokens(&acl.server, &acl.policy)
            });
        }
    }

    fn start_with_acls(&self, binary: &Binary) -> Result<AclServer> {
        let server = Server::start(binary, ServerMode::WithAcls, &self.dir)?;
        self.send_numbered(&server, create_policy_request, POLICIES)?;
        self.send_numbered(&server, create_token_request, TOKENS)?;
        let mut admin = BlockingConnection::open(server.http())?;
        let created_policy = put(&mut admin, "/v1/acl/policy", &worker_policy(0))?;
        let policy = format!(
            "/v1/acl/policy/{}",
            created_policy.split('"').nth(3).unwrap_or_default()
        );
        let worker = format!(r#"{{"SecretID":"{WORKER_TOKEN}","Policies":[{{"Name":"worker"}}]}}"#);
        put(&mut admin, "/v1/acl/token", &worker)?;

        let control = (binary.product == Product::Lictor)
            .then(|| Server::start(binary, ServerMode::Durable, &self.dir))
            .transpose()?;
        for server in [&server].into_iter().chain(&control) {
            self.load(server, SMALL)?;
            self.load(server, LIST)?;
        }
        Ok(AclServer {
            server,
            control,
            policy,
        })
    }

    fn measure_many_tokens(&mut self, server: &Server, policy: &str) -> Result<()> {
        std::thread::sleep(SETTLE_TIME);
        let before = server.resident_bytes()?;
        self.send_numbered(server, create_token_request, TOKENS_MANY - TOKENS)?;
        std::thread::sleep(SETTLE_TIME);
        let bytes_per_token = (server.resident_bytes()? - before) / count_to_f64(TOKENS_MANY - TOKENS);
        self.record(
            "access-memory",
            server.product(),
            Sample::of(Metric::Memory, bytes_per_token),
        );

        let mut admin = BlockingConnection::open(server.http())?;
        let mut worker = BlockingConnection::open(server.http())?;
        let mut get = request("GET", &format!("/v1/kv/{}", SMALL.name(0)), b"");
        add_token(&mut get, WORKER_TOKEN);
        let mut latencies = Vec::with_capacity(CHANGES);
        for change in 1..=CHANGES {
            put(&mut admin, policy, &worker_policy(change))?;
            let started = Instant::now();
            ensure!(
                worker.round_trip(&get)?.status == 200,
                "failed to read a key with the benchmark clients' ACL token after its policy was updated"
            );
            latencies.push(started.elapsed());
        }
        self.record("access-change", server.product(), percentiles(latencies));
        Ok(())
    }

    /// Sends the requests `make(0)` to `make(count - 1)` from concurrent clients. Each must get status 200.
    pub(crate) fn send_numbered(
        &self,
        server: &Server,
        make: fn(usize) -> Vec<u8>,
        count: usize,
    ) -> Result<()> {
        let all = clients(CLIENTS, |n| Register::new(make, n, CLIENTS, count));
        let once = LoadOptions {
            window: None,
            ..self.load_options
        };
        run_load(server, all, once, 1.0)?;
        Ok(())
    }
}

fn put(connection: &mut BlockingConnection, target: &str, body: &str) -> Result<String> {
    let response = connection.round_trip(&request("PUT", target, body.as_bytes()))?;
    ensure!(
        response.status == 200,
        "PUT {target} failed: {}",
        response.excerpt()
    );
    Ok(String::from_utf8_lossy(response.body).into_owned())
}

/// Returns the client scripts of scenario `id`, with the ACL token [`WORKER_TOKEN`] added to their requests.
fn worker_scripts(id: &str) -> Scripts {
    match id {
        "access-get" => clients(CLIENTS, |n| {
            let mut get = Get::new(SMALL, "", n);
            add_token(&mut get.bytes, WORKER_TOKEN);
            get
        }),
        "access-put" => clients(CLIENTS, |_| {
            let mut put = Put::new(SMALL);
            add_token(&mut put.bytes, WORKER_TOKEN);
            put
        }),
        _ => clients(8, |_| {
            let mut list = List::new("/v1/kv/bench/list/?recurse", LIST.count / 2);
            add_token(&mut list.bytes, WORKER_TOKEN);
            list
        }),
    }
}

fn create_policy_request(n: usize) -> Vec<u8> {
    let body =
        format!(r#"{{"Name":"team-{n}","Rules":"key_prefix \"team/{n}/\" {{ policy = \"write\" }}"}}"#);
    request("PUT", "/v1/acl/policy", body.as_bytes())
}

fn create_token_request(n: usize) -> Vec<u8> {
    let body = format!(r#"{{"Policies":[{{"Name":"team-{}"}}]}}"#, n % POLICIES);
    request("PUT", "/v1/acl/token", body.as_bytes())
}

/// Returns the JSON of an ACL policy with 50 rules. One grants write access to the `SMALL` keys, and five
/// grant read access to half of the `LIST` keys. The other 44 are filler that varies with `change`.
fn worker_policy(change: usize) -> String {
    let rule = |prefix: &str, access| format!(r#"key_prefix \"{prefix}\" {{ policy = \"{access}\" }} "#);
    let mut rules = rule(SMALL.prefix, "write");
    rules.extend((0..5).map(|hundred| rule(&format!("{}0000{hundred}", LIST.prefix), "read")));
    rules.extend((change..change + 44).map(|n| rule(&format!("app/{n}/"), "read")));
    format!(r#"{{"Name":"worker","Rules":"{rules}"}}"#)
}
