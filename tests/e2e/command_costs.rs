//! The time and memory that a catalog registration needs grow no faster than the request.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lictor_tests::{Server, is_consul, skip, wait_until};
use serde_json::{Value, json};

fn list(count: usize, item: impl Fn(usize) -> Value) -> Vec<Value> {
    (0..count).map(item).collect()
}

#[test]
fn request_that_multiplies_its_own_size_is_rejected() -> Result<()> {
    const GROWTH_MAX_KIB: u64 = 64 * 1024;
    if is_consul()? {
        return skip("Consul has no such limit");
    }
    let server = Server::start()?;
    let (tags, long) = (
        list(2000, |number| json!(number.to_string())),
        "n".repeat(200_000),
    );
    let checks = |service: &str| {
        list(
            1000,
            |number| json!({"CheckID": number.to_string(), "ServiceID": service}),
        )
    };
    let ttl_checks = list(1000, |_| json!({"TTL": "1h"}));
    let set_checks = list(
        100,
        |number| json!({"Check": {"Verb": "set", "Check": {"Node": "n", "CheckID": number.to_string(), "ServiceID": "stored"}}}),
    );
    for setup in [
        json!({"Node": "n", "Address": "a", "Service": {"Service": "stored", "Tags": vec![""; 40_000]}}),
        json!({"Node": long, "Address": "a", "Check": {"Name": "c", "Status": "passing"}}),
    ] {
        ensure!(server.put("/v1/catalog/register", setup.to_string())?.is_true());
    }
    let before_kib = server.anonymous_kib()?;

    for (path, body) in [
        (
            "catalog/register",
            json!({"Node": "n", "Address": "a", "Service": {"Service": "s", "Tags": tags}, "Checks": checks("s")}),
        ),
        (
            "catalog/register",
            json!({"Node": "n", "Address": "a", "Checks": checks("stored")}),
        ),
        (
            "catalog/register",
            json!({"Node": long, "Address": "a", "Checks": checks("")}),
        ),
        ("txn", json!(set_checks)),
        (
            "session/create",
            json!({"Node": long, "NodeChecks": vec!["c"; 1000]}),
        ),
        (
            "agent/service/register",
            json!({"Name": "s", "Tags": tags, "Checks": ttl_checks}),
        ),
        (
            "agent/service/register",
            json!({"Name": "s", "ID": long, "Checks": ttl_checks}),
        ),
    ] {
        let body = body.to_string();
        let response = server.put(&format!("/v1/{path}"), &body)?;

        let growth_kib = server.anonymous_kib()?.saturating_sub(before_kib);
        ensure!(
            response.status == 413 && growth_kib < GROWTH_MAX_KIB,
            "{path} with {} bytes: status {}, memory grew by {growth_kib} KiB",
            body.len(),
            response.status
        );
    }
    Ok(())
}

/// A node check affects every service on its node. The services must be visited once per request, not once
/// per check, which would make the second registration several hundred times slower than the first.
#[test]
fn time_to_register_node_checks_does_not_multiply_with_the_services_of_the_node() -> Result<()> {
    const RATIO_MAX: u32 = 10;
    if is_consul()? {
        return skip("this test measures Lictor's state machine");
    }
    let server = Server::start()?;
    for node in ["empty", "busy"] {
        ensure!(
            server
                .put(
                    "/v1/catalog/register",
                    json!({"Node": node, "Address": "a"}).to_string()
                )?
                .is_true()
        );
    }
    for batch in 0..50 {
        let services = list(100, |number| {
            let name = format!("{batch}-{number}");
            json!({"Service": {"Verb": "set", "Node": "busy", "Service": {"ID": name, "Service": name}}})
        });
        let response = server.put("/v1/txn", json!(services).to_string())?;
        ensure!(response.status == 200, "{}", response.text());
    }
    let register = |node: &str, attempt: usize| -> Result<Duration> {
        let checks = list(
            3000,
            |number| json!({"CheckID": number.to_string(), "Output": attempt.to_string()}),
        );
        let body = json!({"Node": node, "SkipNodeUpdate": true, "Checks": checks}).to_string();
        let started = Instant::now();
        ensure!(server.put("/v1/catalog/register", body)?.is_true());
        Ok(started.elapsed())
    };

    // Use the fastest of several attempts, which is the one least affected by other processes.
    let (mut empty, mut busy) = (Duration::MAX, Duration::MAX);
    for attempt in 0..4 {
        empty = empty.min(register("empty", attempt)?);
        busy = busy.min(register("busy", attempt)?);
    }

    ensure!(
        busy < RATIO_MAX * empty,
        "{busy:?} on a node with 5,000 services, {empty:?} on a node without"
    );
    Ok(())
}

/// The copies of the tags in the checks exceed the size of a Raft log entry.
#[test]
fn agent_syncs_a_service_with_many_tags_and_checks() -> Result<()> {
    let server = Server::start()?;
    let checks = list(50, |_| json!({"TTL": "1h"}));
    let service = json!({"Name": "web", "Tags": ["t".repeat(100_000)], "Checks": checks});

    let response = server.put("/v1/agent/service/register", service.to_string())?;

    ensure!(response.status == 200, "{}", response.text());
    wait_until(
        "the checks to appear in the catalog",
        Duration::from_secs(20),
        || {
            let checks = server.get("/v1/health/checks/web")?.json()?;
            Ok((checks[49]["ServiceTags"] == service["Tags"]).then_some(()))
        },
    )
}
