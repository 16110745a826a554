//! Compares writes under a retention rule with the same writes on a server that keeps no history.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::bench::Bench;
use crate::client_scripts::Put;
use crate::http_client::{BlockingConnection, request};
use crate::scenario_runner::{CLIENTS, PAUSE, SMALL, clients};
use crate::server_process::{Binary, Product, Server, ServerMode};

const SCENARIO: &str = "history-put";
/// Time for which a rejected rule is retried. A new leader accepts rules only after it has raised the cluster
/// version.
const RULE_DEADLINE: Duration = Duration::from_secs(15);

impl Bench {
    pub(crate) fn run_history_phase(&mut self, binary: &Binary) -> Result<()> {
        let server = Server::start(binary, ServerMode::Durable, &self.dir)?;
        let rule = format!("/v1/kv-retention/{}", SMALL.prefix);
        create_rule(&server, &rule)?;
        let control = Server::start(binary, ServerMode::Durable, &self.dir)?;
        self.load(&server, SMALL)?;
        self.load(&control, SMALL)?;
        for round in 0..self.rounds {
            let puts = || clients(CLIENTS, |_| Put::new(SMALL));
            let sample = self.measure_against_control(&server, Some(&control), round, puts)?;
            self.record(SCENARIO, Product::Lictor, sample);
        }
        // The rule's `Bytes` and `Floor` show that versions were kept, and whether trimming had started.
        let mut connection = BlockingConnection::open(server.http())?;
        let rules = connection.round_trip(&request("GET", &rule, b""))?.excerpt();
        self.note(format!("{SCENARIO}: the rule after the last round is {rules}"));
        Ok(())
    }
}

/// Creates the retention rule at the URL path `rule`.
fn create_rule(server: &Server, rule: &str) -> Result<()> {
    let mut connection = BlockingConnection::open(server.http())?;
    let (create, started) = (request("PUT", rule, br#"{"MaxAge":"1h"}"#), Instant::now());
    loop {
        let response = connection.round_trip(&create)?;
        match response.status {
            200 => return Ok(()),
            status => ensure!(
                started.elapsed() < RULE_DEADLINE,
                "failed to create a retention rule: HTTP status {status}: {}",
                response.excerpt()
            ),
        }
        std::thread::sleep(PAUSE);
    }
}
