//! Measures the replication of ACL tokens from a primary datacenter to a secondary, over a [`WanLink`].
//!
//! Each datacenter has one server. The primary gets its tokens before the secondary starts, and all scenarios share them.
//!
//! * **The initial replication** starts when the secondary acknowledges its replication token, and ends when
//!   `/v1/acl/replication` reports the policies and tokens. The link is then cut, and every token must read a key in
//!   the secondary.
//!   [`CONSUL_TOKEN_POLL_INTERVAL`] is deducted from Consul's time.
//! * **A deletion** is timed from sending the DELETE to the primary until the secondary responds to that token with status 403.
//! * **Its bytes** are all IP packets in both directions, from the DELETE until [`DELETION_PAUSE`] after that response. Headers,
//!   heartbeats and gossip are included, and nothing is deducted.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::bench::Bench;
use crate::client_scripts::Rng;
use crate::datacenters::{place, socket_address};
use crate::http_client::{BlockingConnection, add_token, request};
use crate::metrics::{Metric, Sample, count_to_f64};
use crate::scenario_runner::{SETTLE_TIME, percentiles};
use crate::server_process::{Binary, MANAGEMENT_TOKEN, Ports, Product, Server, ServerMode};
use crate::wan_link::{ROUND_TRIP, WanLink};

/// The number of tokens that the titles and targets of the scenarios assume.
pub(crate) const REPLICATED_TOKENS: usize = 50_000;
/// Each token links to one of these policies.
const POLICIES: usize = 100;
/// Number of deletions that are measured.
const DELETIONS: usize = 10;
/// Pause after each deletion. Consul replicates at most once per second, and the pause keeps that limit out of the measurement.
const DELETION_PAUSE: Duration = Duration::from_secs(1);
/// The longest time that Consul takes to notice a new replication token. Deducting all of it errs in Consul's favour.
const CONSUL_TOKEN_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between requests that wait for a change in the secondary. It bounds the error of the measured times.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum time for a change to reach the secondary.
const DEADLINE: Duration = Duration::from_secs(300);
/// The key that every token may read. [`Server::ready`] writes it in the primary.
const KEY: &str = "bench-ready";
/// The secondary's agent recovery token. It sets the replication token without a request to the primary.
const RECOVERY_TOKEN: &str = "7d1e4b52-93c6-4f0a-8b27-5e6a1c3d9f44";

impl Bench {
    pub(crate) fn run_acl_replication_phase(&mut self, binary: &Binary) -> Result<()> {
        ensure!(
            self.tokens > DELETIONS,
            "--tokens must be greater than {DELETIONS}"
        );
        let mut link = WanLink::new(1)?;
        let primary = self.start_primary(binary, &link)?;
        let secondary = self.start_secondary(binary, &link, &primary)?;
        std::thread::sleep(SETTLE_TIME);

        let initial = self.measure_initial_replication(&secondary, &link);
        let initial = link.verify().and(initial)?;
        self.record("wan-acl-first-copy", binary.product, initial);

        let deletions = measure_deletions(&primary, &secondary, &link);
        let (latency, bytes) = link.verify().and(deletions)?;
        self.record("wan-acl-delete", binary.product, latency);
        self.record("wan-acl-bytes", binary.product, bytes);
        Ok(())
    }

    fn start_primary(&self, binary: &Binary, link: &WanLink) -> Result<Server> {
        let (host, ports) = (Some(&link.origin), Ports::free()?);
        let primary = Server::launch_with(binary, ServerMode::WithAcls, &self.dir, ports, &[], |options| {
            place(options, host, &[(host, ports)]);
        })?;
        let primary = primary.ready()?;
        self.send_numbered(&primary, create_policy_request, POLICIES)?;
        self.send_numbered(&primary, create_token_request, self.tokens)?;
        Ok(primary)
    }

    /// Starts the secondary, and waits until it has a leader and a connection to the primary.
    fn start_secondary(&self, binary: &Binary, link: &WanLink, primary: &Server) -> Result<Server> {
        let (host, ports) = (Some(&link.remote[0]), Ports::free()?);
        let join = socket_address(Some(&link.origin), primary.ports().serf_wan);
        let hcl = secondary_config(join);
        let mut secondary =
            Server::launch_with(binary, ServerMode::Durable, &self.dir, ports, &[], |options| {
                place(options, host, &[(host, ports)]);
                options.hcl.push_str(&hcl);
            })?;
        secondary.wait_for_success(&management_request("GET", &format!("/v1/kv/{KEY}?dc=dc1"), ""))?;
        secondary.wait_for_success(&request("GET", "/v1/acl/replication", b""))?;
        await_status(&mut secondary.connect()?, |status| status["Enabled"] == true)?;
        Ok(secondary)
    }

    fn measure_initial_replication(&self, secondary: &Server, link: &WanLink) -> Result<Sample> {
        let mut connection = secondary.connect()?;
        let body = json!({"Token": MANAGEMENT_TOKEN}).to_string();
        let mut set_token = request("PUT", "/v1/agent/token/replication", body.as_bytes());
        add_token(&mut set_token, RECOVERY_TOKEN);
        expect_ok(&mut connection, &set_token).context("failed to set the replication token")?;
        let started = Instant::now();
        // Both products report an index only after they have stored all objects of that type.
        let status = await_status(&mut connection, |status| {
            ["ReplicatedIndex", "ReplicatedTokenIndex"]
                .iter()
                .all(|field| status[field].as_u64().is_some_and(|index| index > 0))
        })?;
        let mut elapsed = started.elapsed();

        // Cut the link before checking the tokens. Otherwise the secondary could pass the check by resolving a missing
        // token in the primary, or by replicating it during the check.
        link.set_cut(&link.remote[0], true);
        let write_key = management_request("PUT", &format!("/v1/kv/{KEY}"), "x");
        expect_ok(&mut connection, &write_key)
            .and_then(|()| self.send_numbered(secondary, read_key_request, self.tokens))
            .context("a token does not work in the secondary after the initial replication")?;
        link.set_cut(&link.remote[0], false);

        if secondary.product() == Product::Consul {
            ensure!(
                status["LastErrorMessage"] == "",
                "the initial replication includes a backoff after an error: {status}"
            );
            elapsed = elapsed.saturating_sub(CONSUL_TOKEN_POLL_INTERVAL);
        }
        Ok(Sample::of(Metric::Time, elapsed.as_secs_f64()))
    }
}

/// Returns the secondary's configuration. It has no replication token, so that replication starts only when the
/// measurement sets one, and Consul has no failed attempt to back off from.
fn secondary_config(primary: SocketAddr) -> String {
    format!(
        r#"datacenter = "dc2"
primary_datacenter = "dc1"
retry_join_wan = ["{primary}"]
retry_interval_wan = "1s"
acl {{
 enabled = true
 default_policy = "deny"
 enable_token_replication = true
 tokens {{
  agent_recovery = "{RECOVERY_TOKEN}"
 }}
}}"#
    )
}

/// Returns the latency of a deletion, and its mean bytes on the link.
fn measure_deletions(primary: &Server, secondary: &Server, link: &WanLink) -> Result<(Sample, Sample)> {
    let delete = |number| {
        let latency = delete_token(primary, secondary, number)?;
        std::thread::sleep(DELETION_PAUSE);
        Ok(latency)
    };
    // The first deletion is not measured, because replication may still be recovering from the link cut of the previous scenario.
    delete(0)?;
    std::thread::sleep(SETTLE_TIME);
    let before = link.bytes(&link.remote[0]);
    let latencies: Vec<Duration> = (1..=DELETIONS).map(delete).collect::<Result<_>>()?;
    let bytes = count_to_f64(link.bytes(&link.remote[0]) - before) / count_to_f64(DELETIONS);
    ensure!(
        latencies.iter().all(|&latency| latency >= ROUND_TRIP / 2),
        "a deletion did not cross the link"
    );
    Ok((percentiles(latencies), Sample::of(Metric::LinkBytes, bytes)))
}

/// Deletes a token in the primary, and returns the time from sending that request until the secondary refuses the token.
fn delete_token(primary: &Server, secondary: &Server, number: usize) -> Result<Duration> {
    let (mut admin, mut client) = (primary.connect()?, secondary.connect()?);
    let target = format!("/v1/acl/token/{}", TokenIds::of(number).accessor);
    let (delete, read) = (
        management_request("DELETE", &target, ""),
        read_key_request(number),
    );
    expect_ok(&mut client, &read).context("the secondary refused a token before its deletion")?;
    let started = Instant::now();
    expect_ok(&mut admin, &delete).context("failed to delete a token")?;
    poll_until("the secondary to refuse a deleted token", || {
        let response = client.round_trip(&read)?;
        ensure!(
            matches!(response.status, 200 | 403),
            "failed to read a key in the secondary: {}",
            response.excerpt()
        );
        Ok(response.status == 403)
    })?;
    Ok(started.elapsed())
}

/// Waits until the response of `/v1/acl/replication` satisfies `condition`, and returns it.
fn await_status(connection: &mut BlockingConnection, condition: impl Fn(&Value) -> bool) -> Result<Value> {
    let (read_status, mut status) = (request("GET", "/v1/acl/replication", b""), Value::Null);
    let outcome = poll_until("the expected status of ACL replication", || {
        status = serde_json::from_slice(connection.round_trip(&read_status)?.body)?;
        Ok(condition(&status))
    });
    outcome.with_context(|| format!("the last status was {status}"))?;
    Ok(status)
}

/// Polls `condition` at a fixed interval. The harness's `wait_until` backs off, which would add to the measured time.
fn poll_until(description: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    let started = Instant::now();
    while !condition()? {
        ensure!(
            started.elapsed() < DEADLINE,
            "timed out waiting for {description}"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn expect_ok(connection: &mut BlockingConnection, request: &[u8]) -> Result<()> {
    let response = connection.round_trip(request)?;
    ensure!(
        response.status == 200,
        "status {}: {}",
        response.status,
        response.excerpt()
    );
    Ok(())
}

/// The IDs of a token. They follow from its number, but are as incompressible as those that a server generates.
struct TokenIds {
    accessor: Uuid,
    secret: Uuid,
}

impl TokenIds {
    fn of(number: usize) -> Self {
        let mut rng = Rng::new(number);
        let [accessor, secret] = [[0; 16]; 2].map(|mut bytes| {
            rng.fill(&mut bytes);
            Uuid::from_bytes(bytes)
        });
        Self { accessor, secret }
    }
}

fn management_request(method: &str, target: &str, body: &str) -> Vec<u8> {
    let mut bytes = request(method, target, body.as_bytes());
    add_token(&mut bytes, MANAGEMENT_TOKEN);
    bytes
}

fn create_policy_request(number: usize) -> Vec<u8> {
    let rules =
        format!(r#"key "{KEY}" {{ policy = "read" }} key_prefix "team/{number}/" {{ policy = "write" }}"#);
    let policy = json!({"Name": format!("team-{number}"), "Rules": rules});
    management_request("PUT", "/v1/acl/policy", &policy.to_string())
}

fn create_token_request(number: usize) -> Vec<u8> {
    let ids = TokenIds::of(number);
    let token = json!({
        "AccessorID": ids.accessor.to_string(),
        "SecretID": ids.secret.to_string(),
        "Policies": [{"Name": format!("team-{}", number % POLICIES)}],
    });
    management_request("PUT", "/v1/acl/token", &token.to_string())
}

/// Returns a read of [`KEY`] with the token `number`.
fn read_key_request(number: usize) -> Vec<u8> {
    let mut bytes = request("GET", &format!("/v1/kv/{KEY}"), b"");
    add_token(&mut bytes, &TokenIds::of(number).secret.to_string());
    bytes
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn all_token_ids_are_distinct() {
        let tokens = (0..REPLICATED_TOKENS).map(TokenIds::of);

        let ids: BTreeSet<Uuid> = tokens.flat_map(|ids| [ids.accessor, ids.secret]).collect();

        assert_eq!(ids.len(), 2 * REPLICATED_TOKENS);
    }
}
