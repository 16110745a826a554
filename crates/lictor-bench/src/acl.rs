//! Benchmarks requests with ACLs enabled and compares them with the same requests without ACLs.

use std::time::Instant;

use anyhow::{Result, ensure};

use crate::client_scripts::{Get, List, Put, Register};
use crate::http_client::{BlockingConnection, add_token, request};
use crate::load_generator::{LoadOptions, run_load};
use crate::metrics::{Metric, Sample, count_to_f64};
use crate::scenario_runner::{
    Bench, CLIENTS, LIST, PAUSE, SETTLE_TIME, SMALL, Scripts, clients, percentiles,
};
use crate::scenarios::SCENARIOS;
use crate::server_process::{Binary, Product, Server, ServerMode};

/// Number of times each scenario is measured, alternating between the servers with and without ACLs.
const ALTERNATIONS: usize = 10;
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

impl Bench {
    pub(crate) fn run_acl_phase(&mut self, binary: &Binary) -> Result<()> {
        let acl_server = Server::start(binary, ServerMode::WithAcls, &self.dir)?;
        self.create_objects(&acl_server, create_policy_request, POLICIES)?;
        self.create_objects(&acl_server, create_token_request, TOKENS)?;
        let mut admin = BlockingConnection::open(acl_server.http())?;
        let created_policy = put(&mut admin, "/v1/acl/policy", &worker_policy(0))?;
        let worker = format!(r#"{{"SecretID":"{WORKER_TOKEN}","Policies":[{{"Name":"worker"}}]}}"#);
        put(&mut admin, "/v1/acl/token", &worker)?;

        let plain_server = match binary.product {
            Product::Lictor => Some(Server::start(binary, ServerMode::Durable, &self.dir)?),
            Product::Consul | Product::Etcd => None,
        };
        for server in [&acl_server].into_iter().chain(&plain_server) {
            self.load(server, SMALL)?;
            self.load(server, LIST)?;
        }
        for turn in 0..ALTERNATIONS {
            let scenarios = SCENARIOS.iter().map(|scenario| (scenario, scenario.id));
            let throughput_scenarios =
                scenarios.filter(|(_, id)| ["access-get", "access-put", "access-recurse"].contains(id));
            for (_, id) in throughput_scenarios
                .filter(|(scenario, _)| self.is_selected(scenario))
                .collect::<Vec<_>>()
            {
                let measure = |server: &Server| {
                    std::thread::sleep(PAUSE);
                    run_load(server, worker_scripts(id), self.load_options, 1.0)
                };
                // The list scenario has no baseline: a server without ACLs filters out no keys and returns
                // twice as many, so the results would not be comparable.
                let baseline_server = plain_server.as_ref().filter(|_| id != "access-recurse");
                let before = baseline_server
                    .filter(|_| turn % 2 == 0)
                    .map(measure)
                    .transpose()?;
                let mut with = measure(&acl_server)?;
                let after = baseline_server
                    .filter(|_| turn % 2 == 1)
                    .map(measure)
                    .transpose()?;
                let without = before.or(after).and_then(|without| without.get(Metric::Cpu));
                if let (Some(without), Some(cpu)) = (without, with.get(Metric::Cpu)) {
                    with.set(Metric::BaselineRatio, without / cpu);
                }
                self.record(id, binary.product, with);
            }
        }
        // Only Lictor is measured with `TOKENS_MANY` tokens, because Consul takes minutes to create them.
        let wants_many = SCENARIOS
            .iter()
            .any(|scenario| scenario.id == "access-memory" && self.is_selected(scenario));
        if binary.product == Product::Lictor && wants_many {
            let id = created_policy.split('"').nth(3).unwrap_or_default();
            self.measure_many_tokens(&acl_server, &mut admin, &format!("/v1/acl/policy/{id}"))?;
        }
        Ok(())
    }

    fn measure_many_tokens(
        &mut self,
        server: &Server,
        admin: &mut BlockingConnection,
        policy: &str,
    ) -> Result<()> {
        std::thread::sleep(SETTLE_TIME);
        let before = server.resident_bytes()?;
        self.create_objects(server, create_token_request, TOKENS_MANY - TOKENS)?;
        std::thread::sleep(SETTLE_TIME);
        let bytes_per_token = (server.resident_bytes()? - before) / count_to_f64(TOKENS_MANY - TOKENS);
        self.record(
            "access-memory",
            server.product(),
            Sample::of(Metric::Memory, bytes_per_token),
        );

        let mut worker = BlockingConnection::open(server.http())?;
        let mut get = request("GET", &format!("/v1/kv/{}", SMALL.name(0)), b"");
        add_token(&mut get, WORKER_TOKEN);
        let mut latencies = Vec::with_capacity(CHANGES);
        for change in 1..=CHANGES {
            put(admin, policy, &worker_policy(change))?;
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

    fn create_objects(&self, server: &Server, make: fn(usize) -> Vec<u8>, count: usize) -> Result<()> {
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
