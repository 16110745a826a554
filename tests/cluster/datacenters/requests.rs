//! The routes that follow `?dc=`, and the responses that come back.

use std::io::{BufRead as _, BufReader, Write as _};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Federation, Server, wait_until};
use serde_json::json;

use super::{
    NO_PATH, OPEN, Transport, await_response, expect, federated, in_namespaces, on_loopback, put,
    register_web, with_and_without_tls,
};
use crate::TIMEOUT;

with_and_without_tls!(requests_are_executed_in_the_named_datacenter);
fn requests_are_executed_in_the_named_datacenter(transport: Transport) -> Result<()> {
    in_namespaces(&[3, 3, 1], transport, "", |federation, agent| {
        for (key, origin) in [("server", federation.server(1, 1)), ("agent", agent)] {
            check_keys(federation, origin, key)?;
            check_blocking_query(federation, origin, key)?;
            check_catalog(federation, origin, key)?;
            check_operator_routes(federation, origin)?;
            check_names(origin)?;
        }
        Ok(())
    })
}

fn check_keys(federation: &Federation, origin: &Server, key: &str) -> Result<()> {
    let (two, three) = (federation.server(2, 0), federation.server(3, 0));
    put(origin, &format!("/v1/kv/{key}?dc=dc2"), "two")?;
    put(origin, &format!("/v1/kv/{key}?dc=dc3"), "three")?;
    expect(&origin.get(&format!("/v1/kv/{key}"))?, 404, "")?;
    expect(&three.get(&format!("/v1/kv/{key}?raw"))?, 200, "three")?;
    for target in [
        format!("/v1/kv/{key}?"),
        "/v1/kv/missing?".to_owned(),
        "/v1/kv/?recurse&consistent&".to_owned(),
    ] {
        let (direct, forwarded) = (two.get(&target)?, origin.get(&format!("{target}dc=dc2"))?);
        ensure!(
            (direct.status, direct.index()?) == (forwarded.status, forwarded.index()?),
            "{target}"
        );
        ensure!(
            direct.body == forwarded.body && forwarded.header("X-Consul-Knownleader") == Some("true"),
            "{target}"
        );
    }
    ensure!(origin.put(&format!("/v1/kv/{key}?cas=0&dc=dc2"), "")?.is_false());
    let conflict = json!([{"KV": {"Verb": "check-not-exists", "Key": key}}]).to_string();
    expect(&origin.put("/v1/txn?dc=dc2", conflict)?, 409, "exists")?;
    let large = vec![b'x'; 500_000];
    put(origin, "/v1/kv/large?dc=dc2", &large)?;
    ensure!(origin.get("/v1/kv/large?raw&dc=dc2")?.body == large);
    ensure!(origin.delete("/v1/kv/large?dc=dc2")?.is_true());
    expect(&two.get("/v1/kv/large")?, 404, "")
}

fn check_blocking_query(federation: &Federation, origin: &Server, key: &str) -> Result<()> {
    let three = federation.server(3, 0);
    let index = origin.get(&format!("/v1/kv/{key}?dc=dc3"))?.index()?;
    let watch = origin.spawn_get(format!("/v1/kv/{key}?raw&dc=dc3&index={index}&wait=1m"));
    three.await_waiting_requests(1)?;
    put(three, &format!("/v1/kv/{key}"), "changed")?;
    expect(
        &watch.join().ok().context("the thread panicked")??,
        200,
        "changed",
    )
}

fn check_catalog(federation: &Federation, origin: &Server, name: &str) -> Result<()> {
    let node =
        |datacenter: &str| json!({"Node": name, "Address": "10.1.1.1", "Datacenter": datacenter}).to_string();
    let datacenter_of = |at: usize, name: &str| -> Result<_> {
        Ok(federation
            .server(at, 0)
            .get(&format!("/v1/catalog/node/{name}"))?
            .json()?["Node"]["Datacenter"]
            .clone())
    };
    // The body takes precedence over the parameter, and the parameter applies if the body names no datacenter.
    put(origin, "/v1/catalog/register?dc=dc2", node("dc3"))?;
    ensure!(datacenter_of(3, name)? == "dc3" && datacenter_of(2, name)?.is_null());
    put(origin, "/v1/catalog/register?dc=dc2", node(""))?;
    ensure!(datacenter_of(2, name)? == "dc2");
    put(origin, "/v1/catalog/deregister", node("dc3"))?;
    put(origin, "/v1/catalog/deregister?dc=dc2", node(""))?;
    ensure!(datacenter_of(3, name)?.is_null() && datacenter_of(2, name)?.is_null());
    expect(&origin.put("/v1/catalog/register", node("dc9"))?, 500, NO_PATH)?;

    let set = json!([{"Node": {"Verb": "set", "Node": {"Node": "by-txn", "Address": "10.1.1.2"}}}]);
    put(origin, "/v1/txn?dc=dc2", set.to_string())?;
    ensure!(datacenter_of(2, "by-txn")? == "dc2");
    register_web(federation.server(2, 0), "web-2", "10.2.0.1")?;
    expect(&origin.get("/v1/health/service/web?dc=dc2")?, 200, "10.2.0.1")?;
    expect(&origin.get("/v1/catalog/services?dc=dc2")?, 200, "web")?;
    ensure!(origin.get("/v1/health/service/web")?.json()? == json!([]));
    Ok(())
}

fn check_operator_routes(federation: &Federation, origin: &Server) -> Result<()> {
    let three = federation.server(3, 0);
    let address = three.node_config().address.to_string();
    for route in [
        "status/leader",
        "status/peers",
        "operator/raft/configuration",
        "operator/autopilot/state",
    ] {
        expect(&origin.get(&format!("/v1/{route}?dc=dc3"))?, 200, &address)?;
    }
    expect(&origin.get("/v1/coordinate/nodes?dc=dc3")?, 200, "")?;
    let name = format!("deploy-{}", origin.node());
    put(origin, &format!("/v1/event/fire/{name}?dc=dc3"), "")?;
    await_response(three, "/v1/event/list", 200, &name)?;
    ensure!(!origin.get("/v1/event/list?dc=dc3")?.text().contains(&name));
    let coordinates = origin.get("/v1/coordinate/datacenters")?.json()?;
    ensure!(
        coordinates[0]["Datacenter"] == "dc1" && coordinates.as_array().map(Vec::len) == Some(3),
        "{coordinates}"
    );
    Ok(())
}

fn check_names(origin: &Server) -> Result<()> {
    for unknown in ["dc9", "DC2", "dc9&dc=dc2"] {
        expect(
            &origin.get(&format!("/v1/kv/?recurse&dc={unknown}"))?,
            500,
            NO_PATH,
        )?;
        expect(&origin.put(&format!("/v1/kv/a?dc={unknown}"), "")?, 500, NO_PATH)?;
    }
    expect(&origin.get("/v1/kv/server?raw&dc=dc2&dc=dc9")?, 200, "two")?;
    expect(&origin.get("/v1/kv/server?dc=")?, 404, "")?;
    for route in [
        "agent/self",
        "agent/members",
        "event/list",
        "catalog/datacenters",
        "coordinate/datacenters",
    ] {
        expect(&origin.get(&format!("/v1/{route}?dc=dc9"))?, 200, "")?;
    }
    Ok(())
}

#[test]
fn snapshot_of_another_datacenter_is_saved_and_restored() -> Result<()> {
    federated(&[1, 1], |federation| {
        let (one, two) = (federation.server(1, 0), federation.server(2, 0));
        let agent = federation.start_client_agent(1, "agent", "")?;
        // Make the snapshot larger than every HTTP/2 flow-control window between the datacenters, so that it must be streamed.
        let mut rng = lictor_tests::Rng::new(1);
        for key in 0..12 {
            put(
                two,
                &format!("/v1/kv/{key}"),
                (0..400_000)
                    .map(|_| rng.below(256).to_le_bytes()[0])
                    .collect::<Vec<_>>(),
            )?;
        }
        let saved = agent.get("/v1/snapshot?dc=dc2")?;
        ensure!(
            saved.status == 200 && saved.body.len() > 4_000_000,
            "{}",
            saved.status
        );
        ensure!(two.delete("/v1/kv/?recurse")?.is_true());

        put(&agent, "/v1/snapshot?dc=dc2", &saved.body)?;
        expect(&two.get("/v1/kv/11")?, 200, "")?;
        expect(&one.get("/v1/kv/11")?, 404, "")?;

        put(one, "/v1/snapshot", &saved.body)?;
        expect(&one.get("/v1/kv/11")?, 200, "")?;
        federation.await_federated()
    })
}

#[test]
fn size_limits_of_the_origin_apply() -> Result<()> {
    on_loopback(&[1, 1], |federation| {
        federation.add_hcl(1, &format!("{OPEN} limits {{ kv_max_value_size = 2000 }}"));
        federation.add_hcl(2, &format!("{OPEN} limits {{ kv_max_value_size = 1000 }}"));
        federation.start()?;
        let (one, two) = (federation.server(1, 0), federation.server(2, 0));

        put(one, "/v1/kv/a?dc=dc2", [0; 2000])?;
        expect(
            &one.put("/v1/kv/a?dc=dc2", [0; 2001])?,
            413,
            "max size: 2000 bytes",
        )?;
        expect(
            &two.put("/v1/kv/a?dc=dc1", [0; 1001])?,
            413,
            "max size: 1000 bytes",
        )?;
        let forged = two.client().request(
            "PUT",
            "/v1/kv/a?dc=dc1",
            &[("X-Lictor-Size-Limits", "5000.5000")],
            &[0; 1001],
        )?;
        expect(&forged, 413, "")
    })
}

#[test]
fn caches_keep_the_datacenters_apart() -> Result<()> {
    federated(&[1, 1, 1], |federation| {
        let agent = federation.start_client_agent(1, "agent", "")?;
        for datacenter in 1..=3 {
            let server = federation.server(datacenter, 0);
            register_web(server, "web", &format!("10.{datacenter}.0.1"))?;
            for key in 0..100 {
                put(server, &format!("/v1/kv/list/dc{datacenter}-{key}"), "value")?;
            }
        }
        let check = |origin: &Server| {
            for datacenter in [1, 2, 3, 2, 1, 3] {
                let list = origin.get(&format!("/v1/kv/list/?recurse&dc=dc{datacenter}"))?;
                ensure!(list.body == federation.server(datacenter, 0).get("/v1/kv/list/?recurse")?.body);
                let cached = origin.get(&format!("/v1/health/service/web?cached&dc=dc{datacenter}"))?;
                expect(&cached, 200, &format!("10.{datacenter}.0.1"))?;
            }
            Ok(())
        };
        check(&agent)?;
        check(federation.server(1, 0))?;

        federation.server_mut(2, 0).kill()?;

        for origin in [&agent, federation.server(1, 0)] {
            await_response(origin, "/v1/health/service/web?dc=dc2", 500, "")?;
            expect(
                &origin.get("/v1/health/service/web?cached&dc=dc2")?,
                200,
                "10.2.0.1",
            )?;
            expect(&origin.get("/v1/health/service/other?cached&dc=dc2")?, 500, "")?;
        }
        Ok(())
    })
}

#[test]
fn changed_list_crosses_the_link_as_a_delta() -> Result<()> {
    federated(&[1, 1], |federation| {
        let (agent, two) = (
            federation.start_client_agent(1, "agent", "")?,
            federation.server(2, 0),
        );
        for key in 0..200 {
            put(two, &format!("/v1/kv/list/{key}"), "value")?;
        }
        for (round, origin) in [&agent, federation.server(1, 0)].into_iter().enumerate() {
            let index = origin.get("/v1/kv/list/?recurse&dc=dc2")?.index()?;
            let watch = origin.spawn_get(format!("/v1/kv/list/?recurse&dc=dc2&index={index}&wait=1m"));
            two.await_waiting_requests(1)?;

            put(two, "/v1/kv/list/7", format!("round {round}"))?;

            let changed = watch.join().ok().context("the thread panicked")??;
            ensure!(changed.body == two.get("/v1/kv/list/?recurse")?.body);
            ensure!(origin.metric("lictor_client_lists_total{result=\"delta\"}")? == 1);
        }
        Ok(())
    })
}

#[test]
fn event_stream_follows_a_key_in_another_datacenter() -> Result<()> {
    federated(&[1, 1], |federation| {
        let agent = federation.start_client_agent(1, "agent", "")?;
        put(&agent, "/v1/kv/a?dc=dc2", "1")?;
        let mut stream = agent.client().connect()?;
        stream.write_all(
            b"GET /v1/kv/a?dc=dc2 HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n",
        )?;
        let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
        ensure!(lines.any(|line| line.contains("\"MQ==\"")));

        put(federation.server(2, 0), "/v1/kv/a", "2")?;
        ensure!(lines.any(|line| line.contains("\"Mg==\"")));

        federation.server_mut(2, 0).kill()?;
        ensure!(lines.any(|line| line.contains("event: error")));
        Ok(())
    })
}

#[test]
fn forwarding_needs_no_leader_in_the_origin() -> Result<()> {
    federated(&[3, 1], |federation| {
        let agent = federation.start_client_agent(1, "agent", "")?;
        (0..2).try_for_each(|number| federation.server_mut(1, number).kill())?;
        let survivor = federation.server(1, 2);
        await_response(survivor, "/v1/status/leader", 200, "\"\"")?;
        await_response(&agent, "/v1/kv/local", 500, "No cluster leader")?;

        for origin in [survivor, &agent] {
            put(origin, "/v1/kv/a?dc=dc2", "1")?;
            put(
                origin,
                "/v1/catalog/register",
                json!({"Node": "n", "Address": "a", "Datacenter": "dc2"}).to_string(),
            )?;
            let index = origin.get("/v1/kv/a?consistent&dc=dc2")?.index()?;
            // dc1 has no leader, so a local blocking query would fail after 7 s. A query for dc2 must last for its
            // whole wait of 9 s.
            expect(
                &origin.get(&format!("/v1/kv/a?raw&dc=dc2&index={index}&wait=9s"))?,
                200,
                "1",
            )?;
        }
        Ok(())
    })
}

#[test]
fn metrics_describe_each_destination() -> Result<()> {
    federated(&[1, 1, 1], |federation| {
        let series = |name: &str, datacenter: &str| {
            format!("lictor_datacenter_{name}{{destination=\"{datacenter}\"}}")
        };
        let before = federation.server(1, 0).metric(&series("requests_total", "dc2"))?;
        federation.server_mut(2, 0).kill()?;
        let one = federation.server(1, 0);

        one.await_gauge(&series("reachable", "dc2"), |reachable| reachable == 0)?;
        expect(&one.get("/v1/kv/a?dc=dc2")?, 500, "")?;

        wait_until("the request to be counted", TIMEOUT, || {
            ensure!(one.metric(&series("requests_total", "dc2"))? == before + 1);
            ensure!(one.metric(&series("request_failures_total", "dc2"))? == 1);
            ensure!(
                one.metric(&series("reachable", "dc3"))? == 1
                    && one.metric(&series("has_leader", "dc3"))? == 1
            );
            Ok(Some(()))
        })
    })
}

#[test]
fn clients_that_stop_reading_delay_no_other_request() -> Result<()> {
    on_loopback(&[1, 1], |federation| {
        federation.add_hcl(1, &format!("{OPEN} limits {{ http_max_conns_per_client = 0 }}"));
        federation.add_hcl(2, OPEN);
        federation.start()?;
        let one = federation.server(1, 0);
        put(one, "/v1/kv/large?dc=dc2", vec![7; 500_000])?;
        let mut stalled = Vec::new();
        for _ in 0..200 {
            let mut stream = one.client().connect()?;
            // Request more data than the connection can buffer, and never read it, so that the responses stall.
            stream.write_all(&b"GET /v1/kv/large?dc=dc2 HTTP/1.1\r\nHost: localhost\r\n\r\n".repeat(20))?;
            stalled.push(stream);
        }

        for _ in 0..50 {
            put(one, "/v1/kv/small?dc=dc2", "1")?;
            expect(&one.get("/v1/kv/large?dc=dc2")?, 200, "")?;
        }
        Ok(())
    })
}

#[test]
fn datacenter_in_the_form_of_a_fair_lock_is_refused() -> Result<()> {
    federated(&[1, 1], |federation| {
        let acquire = |target: &str| {
            let headers = [("Content-Type", "application/x-www-form-urlencoded")];
            (federation.server(1, 0).client()).request(
                "POST",
                target,
                &headers,
                b"ttl=30&value=holder&dc=dc2",
            )
        };

        expect(&acquire("/mod/v2/lock/a")?, 400, "query string")?;

        expect(&acquire("/mod/v2/lock/a?dc=dc2")?, 200, "")?;
        expect(&federation.server(2, 0).get("/mod/v2/lock/a")?, 200, "holder")?;
        expect(&federation.server(1, 0).get("/mod/v2/lock/a")?, 404, "")
    })
}
