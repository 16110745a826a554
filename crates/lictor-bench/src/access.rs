//! Benchmarks requests with ACLs enabled and compares them with the same requests without ACLs.

use std::time::Instant;

use anyhow::{Result, ensure};

use crate::bench::{Bench, CLIENTS, LIST, PAUSE, SETTLE, SMALL, Scripts, clients, percentiles};
use crate::drive::{Pace, drive};
use crate::figures::{Figure, Sample, float};
use crate::rows::ROWS;
use crate::script::{Get, List, Put, Register};
use crate::server::{Binary, Mode, Product, Server};
use crate::wire::{Blocking, add_token, request};

/// Number of times each scenario is measured, alternating between the servers with and without ACLs.
const TURNS: usize = 10;
const POLICIES: usize = 1_000;
/// Number of tokens during the throughput scenarios. `TOKENS_MANY` is the number for the memory scenario.
const TOKENS: usize = 10_000;
const TOKENS_MANY: usize = 100_000;
/// Number of policy updates in the `access-change` scenario.
const CHANGES: usize = 50;
/// Secret ID of the token that the clients use. It is also sent to the server without ACLs, so that the cost
/// of parsing the header does not affect the comparison.
const WORKER: &str = "5c0a7a4e-6a3d-4c57-8d6a-1b1f2f6f7c11";

impl Bench {
    pub(crate) fn access(&mut self, binary: &Binary) -> Result<()> {
        let guarded = Server::start(binary, Mode::Guarded, &self.dir)?;
        self.fill(&guarded, policy, POLICIES)?;
        self.fill(&guarded, token, TOKENS)?;
        let mut admin = Blocking::open(guarded.http())?;
        let made = put(&mut admin, "/v1/acl/policy", &worker_policy(0))?;
        let worker = format!(r#"{{"SecretID":"{WORKER}","Policies":[{{"Name":"worker"}}]}}"#);
        put(&mut admin, "/v1/acl/token", &worker)?;

        let open = match binary.product {
            Product::Lictor => Some(Server::start(binary, Mode::Durable, &self.dir)?),
            Product::Consul => None,
        };
        for server in [&guarded].into_iter().chain(&open) {
            self.load(server, SMALL)?;
            self.load(server, LIST)?;
        }
        for turn in 0..TURNS {
            let rows = ROWS.iter().map(|row| (row, row.id));
            let of_work = rows.filter(|(_, id)| ["access-get", "access-put", "access-recurse"].contains(id));
            for (_, id) in of_work.filter(|(row, _)| self.wants(row)).collect::<Vec<_>>() {
                let measure = |server: &Server| {
                    std::thread::sleep(PAUSE);
                    drive(server, work(id), self.pace, 1.0)
                };
                // Without ACL filtering the list is twice as long, so the results would not be comparable.
                let beside = open.as_ref().filter(|_| id != "access-recurse");
                let before = beside.filter(|_| turn % 2 == 0).map(measure).transpose()?;
                let mut with = measure(&guarded)?;
                let after = beside.filter(|_| turn % 2 == 1).map(measure).transpose()?;
                let without = before.or(after).and_then(|without| without.get(Figure::Cpu));
                if let (Some(without), Some(cpu)) = (without, with.get(Figure::Cpu)) {
                    with.set(Figure::Kept, without / cpu);
                }
                self.note(id, binary.product, with);
            }
        }
        // Consul takes minutes to create this many tokens, so only Lictor is measured.
        let wants_many = ROWS
            .iter()
            .any(|row| row.id == "access-memory" && self.wants(row));
        if binary.product == Product::Lictor && wants_many {
            let id = made.split('"').nth(3).unwrap_or_default();
            self.many_tokens(&guarded, &mut admin, &format!("/v1/acl/policy/{id}"))?;
        }
        Ok(())
    }

    fn many_tokens(&mut self, server: &Server, admin: &mut Blocking, policy: &str) -> Result<()> {
        std::thread::sleep(SETTLE);
        let before = server.resident_bytes()?;
        self.fill(server, token, TOKENS_MANY - TOKENS)?;
        std::thread::sleep(SETTLE);
        let each = (server.resident_bytes()? - before) / float(TOKENS_MANY - TOKENS);
        self.note(
            "access-memory",
            server.product(),
            Sample::of(Figure::Memory, each),
        );

        let mut worker = Blocking::open(server.http())?;
        let mut get = request("GET", &format!("/v1/kv/{}", SMALL.name(0)), b"");
        add_token(&mut get, WORKER);
        let mut took = Vec::with_capacity(CHANGES);
        for change in 1..=CHANGES {
            put(admin, policy, &worker_policy(change))?;
            let begun = Instant::now();
            ensure!(
                worker.call(&get)?.status == 200,
                "read with the worker token failed after a policy update"
            );
            took.push(begun.elapsed());
        }
        self.note("access-change", server.product(), percentiles(took));
        Ok(())
    }

    fn fill(&self, server: &Server, make: fn(usize) -> Vec<u8>, count: usize) -> Result<()> {
        let all = clients(CLIENTS, |n| Register::new(make, n, CLIENTS, count));
        let once = Pace {
            window: None,
            ..self.pace
        };
        drive(server, all, once, 1.0)?;
        Ok(())
    }
}

fn put(connection: &mut Blocking, target: &str, body: &str) -> Result<String> {
    let answer = connection.call(&request("PUT", target, body.as_bytes()))?;
    ensure!(answer.status == 200, "{target}: {}", answer.excerpt());
    Ok(String::from_utf8_lossy(answer.body).into_owned())
}

/// Returns the client scripts of scenario `id`, authenticated with the worker token.
fn work(id: &str) -> Scripts {
    match id {
        "access-get" => clients(CLIENTS, |n| {
            let mut get = Get::new(SMALL, "", n);
            add_token(&mut get.bytes, WORKER);
            get
        }),
        "access-put" => clients(CLIENTS, |_| {
            let mut put = Put::new(SMALL);
            add_token(&mut put.bytes, WORKER);
            put
        }),
        _ => clients(8, |_| {
            let mut list = List::new("/v1/kv/bench/list/?recurse", LIST.count / 2);
            add_token(&mut list.bytes, WORKER);
            list
        }),
    }
}

fn policy(n: usize) -> Vec<u8> {
    let body =
        format!(r#"{{"Name":"team-{n}","Rules":"key_prefix \"team/{n}/\" {{ policy = \"write\" }}"}}"#);
    request("PUT", "/v1/acl/policy", body.as_bytes())
}

fn token(n: usize) -> Vec<u8> {
    let body = format!(r#"{{"Policies":[{{"Name":"team-{}"}}]}}"#, n % POLICIES);
    request("PUT", "/v1/acl/token", body.as_bytes())
}

/// Returns a policy with 50 rules. One grants write access to the `SMALL` keys, and five grant read access to
/// half of the `LIST` keys.
fn worker_policy(change: usize) -> String {
    let rule = |prefix: &str, access| format!(r#"key_prefix \"{prefix}\" {{ policy = \"{access}\" }} "#);
    let mut rules = rule(SMALL.prefix, "write");
    rules.extend((0..5).map(|hundred| rule(&format!("{}0000{hundred}", LIST.prefix), "read")));
    rules.extend((change..change + 44).map(|n| rule(&format!("app/{n}/"), "read")));
    format!(r#"{{"Name":"worker","Rules":"{rules}"}}"#)
}
