//! DNS names with a datacenter, the failover of prepared queries, and `translate_wan_addrs`.

use std::time::Duration;

use anyhow::{Result, ensure};
use lictor_tests::{Server, wait_until};
use serde_json::{Value, json};

use super::{
    OPEN, Transport, await_status, expect, in_namespaces, on_loopback, put, register_web,
    with_and_without_tls,
};
use crate::TIMEOUT;
use crate::degraded_clusters::{DelayingProxy, PROXY_ADDRESS};
use crate::dns::dig_at;

/// Each agent has a host of its own, so all can use one port.
const DNS_PORT: u16 = 8600;
const DNS: &str = "ports { dns = 8600 }";

fn expect_dns(agent: &Server, arguments: &str, expected: &str) -> Result<()> {
    wait_until(&format!("{arguments} to give {expected}"), TIMEOUT, || {
        let answer = dig_at(agent.node_config().address, DNS_PORT, arguments)?;
        ensure!(answer == expected, "the last answer was {answer}");
        Ok(Some(()))
    })
}

fn create_query(server: &Server, name: &str, service: &str, failover: &Value) -> Result<()> {
    let definition = json!({"Name": name, "Service": {"Service": service, "Failover": failover}});
    expect(
        &server
            .client()
            .request("POST", "/v1/query", &[], definition.to_string().as_bytes())?,
        200,
        "ID",
    )
}

/// Executes a query, and returns its datacenter, its number of failovers and the addresses of its nodes.
fn execute(agent: &Server, name: &str) -> Result<Value> {
    let result = agent.get(&format!("/v1/query/{name}/execute"))?.json()?;
    let nodes = result["Nodes"].as_array().into_iter().flatten();
    let addresses: Vec<_> = nodes
        .map(|instance| instance["Node"]["Address"].clone())
        .collect();
    Ok(json!([result["Datacenter"], result["Failovers"], addresses]))
}

with_and_without_tls!(dns_names_select_a_datacenter);
fn dns_names_select_a_datacenter(transport: Transport) -> Result<()> {
    in_namespaces(&[1, 1, 1], transport, DNS, |federation, agent| {
        register_web(federation.server(2, 0), "n", "10.2.0.1")?;
        register_web(federation.server(3, 0), "n", "10.3.0.1")?;
        create_query(federation.server(2, 0), "q", "web", &json!({}))?;
        for origin in [agent, federation.server(1, 0)] {
            for name in [
                "web.service.dc2",
                "WEB.Service.DC2",
                "web.service.dc2.dc",
                "n.node.dc2",
                "q.query.dc2",
            ] {
                expect_dns(origin, &format!("{name}.consul"), "0 10.2.0.1")?;
            }
            expect_dns(
                origin,
                "web.service.dc3.consul SRV",
                "0 1 1 80 n.node.dc3.consul.",
            )?;
            expect_dns(origin, "_web._tcp.dc3.consul SRV", "0 1 1 80 n.node.dc3.consul.")?;
            for name in [
                "web.service",
                "web.service.dc9",
                "other.service.dc2",
                "q.query.dc3",
                "dc9",
                "service.dc9",
            ] {
                expect_dns(origin, &format!("{name}.consul"), "NXDOMAIN")?;
            }
            // A resolver with QNAME minimization asks for these parent names first, and would give up after an NXDOMAIN.
            expect_dns(origin, "dc2.consul", "NOERROR")?;
            expect_dns(origin, "service.dc2.consul", "NOERROR")?;
            ensure!(!dig_at(origin.node_config().address, DNS_PORT, "-x 10.2.0.1")?.contains("node"));
        }

        federation.set_cut(1, 2, true)?;

        for origin in [agent, federation.server(1, 0)] {
            expect_dns(origin, "web.service.dc2.consul", "SERVFAIL")?;
            expect_dns(origin, "web.service.dc3.consul", "0 10.3.0.1")?;
        }
        Ok(())
    })
}

with_and_without_tls!(prepared_query_fails_over_only_without_a_healthy_instance);
fn prepared_query_fails_over_only_without_a_healthy_instance(transport: Transport) -> Result<()> {
    in_namespaces(&[1, 1, 1], transport, DNS, |federation, agent| {
        let one = federation.server(1, 0);
        create_query(
            one,
            "listed",
            "web",
            &json!({"Datacenters": ["dc9", "dc1", "dc2", "dc3"]}),
        )?;
        create_query(one, "nearest", "web", &json!({"NearestN": 2}))?;
        ensure!(execute(agent, "listed")? == json!(["dc3", 2, []]));
        expect_dns(agent, "listed.query.consul", "NXDOMAIN")?;

        register_web(federation.server(3, 0), "n", "10.3.0.1")?;
        ensure!(execute(agent, "listed")? == json!(["dc3", 2, ["10.3.0.1"]]));
        ensure!(execute(one, "nearest")?[2] == json!(["10.3.0.1"]));
        expect_dns(agent, "listed.query.consul SRV", "0 1 1 80 n.node.dc3.consul.")?;
        expect_dns(
            federation.server(2, 0),
            "listed.query.dc1.consul SRV",
            "0 1 1 80 n.node.dc3.consul.",
        )?;

        register_web(federation.server(2, 0), "n", "10.2.0.1")?;
        ensure!(execute(agent, "listed")? == json!(["dc2", 1, ["10.2.0.1"]]));
        federation.set_cut(1, 2, true)?;
        ensure!(execute(agent, "listed")? == json!(["dc3", 2, ["10.3.0.1"]]));
        await_status(one, "server-0.dc2", 4)?;
        expect_dns(one, "listed.query.consul", "0 10.3.0.1")?;

        register_web(one, "n", "10.1.0.1")?;
        ensure!(execute(agent, "listed")? == json!(["dc1", 0, ["10.1.0.1"]]));
        Ok(())
    })
}

/// The test runs twice, with the near and the far datacenter swapped, so that an order by name or by time of joining fails.
#[test]
fn list_of_datacenters_and_nearest_n_follow_the_round_trip_time() -> Result<()> {
    const ONE_WAY_DELAY: Duration = Duration::from_millis(150);
    for (near, far) in [(2, 3), (3, 2)] {
        on_loopback(&[1, 1, 1], |federation| {
            let port = federation.cluster_mut(far).node_config_mut(0).serf_wan_port;
            let _proxy = DelayingProxy::start(port, ONE_WAY_DELAY)?;
            (1..=3).for_each(|datacenter| federation.add_hcl(datacenter, OPEN));
            federation.add_hcl(far, &format!("advertise_addr_wan = \"{PROXY_ADDRESS}\""));
            federation.start()?;
            let (one, agent) = (
                federation.server(1, 0),
                federation.start_client_agent(1, "agent", "")?,
            );
            let [near_name, far_name] = [near, far].map(|number| format!("dc{number}"));
            // The first round trips are measured while the servers are still starting, so the estimates need time to settle.
            wait_until("the round-trip times to show the delay", TIMEOUT, || {
                let page = one.get("/v1/agent/metrics?format=prometheus")?;
                let [near, far] = [&near_name, &far_name].map(|name| {
                    page.metric::<f64>(&format!(
                        "lictor_datacenter_round_trip_seconds{{destination=\"{name}\"}}"
                    ))
                });
                let (near, far, delay) = (near?, far?, 2.0 * ONE_WAY_DELAY.as_secs_f64());
                ensure!(
                    near < delay / 4.0 && far >= delay,
                    "they are {near} and {far} seconds"
                );
                Ok(Some(()))
            })?;
            create_query(one, "one", "web", &json!({"NearestN": 1}))?;
            create_query(one, "two", "web", &json!({"NearestN": 2}))?;
            create_query(
                one,
                "mixed",
                "web",
                &json!({"NearestN": 1, "Datacenters": [far_name]}),
            )?;

            register_web(federation.server(far, 0), "n", "10.0.0.2")?;
            for origin in [one, &agent] {
                let listed = origin.get("/v1/catalog/datacenters")?.json()?;
                ensure!(listed == json!(["dc1", near_name, far_name]), "{listed}");
                ensure!(execute(origin, "one")? == json!([near_name, 1, []]));
                ensure!(execute(origin, "two")? == json!([far_name, 2, ["10.0.0.2"]]));
            }
            register_web(federation.server(near, 0), "n", "10.0.0.1")?;
            for query in ["one", "two", "mixed"] {
                ensure!(
                    execute(&agent, query)? == json!([near_name, 1, ["10.0.0.1"]]),
                    "{query}"
                );
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Returns the address of the node `n`, and the address and port of its service `web`. All routes must agree on them.
fn addresses(agent: &Server, datacenter: &str) -> Result<Value> {
    let get = |route: &str| agent.get(&format!("/v1/{route}?dc={datacenter}"))?.json();
    let (health, catalog) = (&get("health/service/web")?[0], &get("catalog/service/web")?[0]);
    let (node, services) = (get("catalog/node/n")?, get("catalog/node-services/n")?);
    let nodes = [
        &health["Node"],
        catalog,
        &node["Node"],
        &services["Node"],
        &get("catalog/nodes")?
            .as_array()
            .into_iter()
            .flatten()
            .find(|row| row["Node"] == "n")
            .cloned()
            .unwrap_or_default(),
    ]
    .map(|row| row["Address"].clone());
    ensure!(nodes.iter().all(|address| *address == nodes[0]), "{nodes:?}");
    let service = &health["Service"];
    ensure!(
        service["Address"] == catalog["ServiceAddress"] && service["Port"] == node["Services"]["web"]["Port"]
    );
    Ok(json!([nodes[0], service["Address"], service["Port"]]))
}

#[test]
fn only_an_agent_with_translate_wan_addrs_gets_the_wan_addresses_of_other_datacenters() -> Result<()> {
    in_namespaces(&[1, 1], Transport::Plaintext, DNS, |federation, plain| {
        let body = json!({
            "Node": "n", "Address": "10.2.0.1", "TaggedAddresses": {"wan": "192.0.2.1"},
            "Service": {
                "Service": "web", "Address": "10.2.0.2", "Port": 80,
                "TaggedAddresses": {"wan": {"Address": "192.0.2.2", "Port": 8080}}
            }
        });
        (1..=2).try_for_each(|at| {
            put(federation.server(at, 0), "/v1/catalog/register", body.to_string()).map(drop)
        })?;
        register_web(federation.server(2, 0), "untagged", "10.2.0.3")?;
        let far = json!({"Node": "n", "Address": "10.2.0.1", "SkipNodeUpdate": true, "Service": {"Service": "far", "Port": 81}});
        put(federation.server(2, 0), "/v1/catalog/register", far.to_string())?;
        create_query(federation.server(1, 0), "far", "far", &json!({"NearestN": 1}))?;
        let translating = federation.start_client_agent(
            1,
            "translating",
            "translate_wan_addrs = true ports { dns = 8601 }",
        )?;

        for _ in 0..2 {
            ensure!(addresses(&translating, "dc2")? == json!(["192.0.2.1", "192.0.2.2", 8080]));
            ensure!(addresses(plain, "dc2")? == json!(["10.2.0.1", "10.2.0.2", 80]));
            ensure!(addresses(&translating, "dc1")? == json!(["10.2.0.1", "10.2.0.2", 80]));
        }
        ensure!(
            execute(&translating, "far")?[2] == json!(["192.0.2.1"])
                && execute(plain, "far")?[2] == json!(["10.2.0.1"])
        );
        for target in ["/v1/agent/self", "/v1/kv/a", "/v1/kv/a?dc=dc2"] {
            ensure!(
                translating.get(target)?.header("X-Consul-Translate-Addresses") == Some("true"),
                "{target}"
            );
            ensure!(
                plain
                    .get(target)?
                    .header("X-Consul-Translate-Addresses")
                    .is_none(),
                "{target}"
            );
        }
        let dig = |arguments| dig_at(translating.node_config().address, 8601, arguments);
        ensure!(dig("web.service.dc2.consul")? == "0 10.2.0.3, 0 192.0.2.2");
        ensure!(
            dig("web.service.dc2.consul SRV")?
                == "0 1 1 80 untagged.node.dc2.consul., 0 1 1 8080 c0000202.addr.dc2.consul."
        );
        ensure!(dig("far.query.consul SRV")? == "0 1 1 81 c0000201.addr.dc2.consul.");
        ensure!(dig("n.node.dc2.consul")? == "0 192.0.2.1" && dig("n.node.consul")? == "0 10.2.0.1");
        expect_dns(plain, "n.node.dc2.consul", "0 10.2.0.1")
    })
}
