//! Joining, the list of WAN members, and the replacement of servers and whole clusters.

use std::io::Write as _;
use std::net::TcpListener;

use anyhow::{Result, ensure};
use lictor_tests::{
    Cli, Federation, NodeConfig, Server, ServerOptions, exchange, run_binary, wait_until, wipe_data_dir,
};
use serde_json::json;

use super::security::KEYS;
use super::{
    NO_PATH, OPEN, Transport, UNREACHABLE, await_datacenters, await_response, await_status, expect,
    federated, in_namespaces, on_loopback, put, wan_member, with_and_without_tls,
};
use crate::TIMEOUT;
use crate::bootstrap::await_log_line;

/// Starts each datacenter without `retry_join_wan`.
fn start_apart(federation: &mut Federation, count: usize) -> Result<()> {
    for datacenter in 1..=count {
        federation.launch(datacenter, OPEN)?;
    }
    (1..=count).try_for_each(|datacenter| federation.cluster_mut(datacenter).await_ready())
}

fn join_wan(server: &Server, address: &str) -> Result<lictor_tests::Response> {
    server.put(&format!("/v1/agent/join/{address}?wan=1"), "")
}

with_and_without_tls!(one_address_introduces_all_servers_of_all_datacenters);
fn one_address_introduces_all_servers_of_all_datacenters(transport: Transport) -> Result<()> {
    in_namespaces(&[3, 3, 1], transport, "", |federation, agent| {
        // Only dc1's address is configured in dc2 and dc3, so they must learn about each other through dc1.
        let server = federation.server(3, 0);
        await_datacenters(server, &["dc3", "dc1", "dc2"])?;
        for (datacenter, number) in [(1, 0), (1, 1), (1, 2), (2, 0), (2, 1), (2, 2), (3, 0)] {
            let name = format!("server-{number}.dc{datacenter}");
            await_status(server, &name, 1)?;
            let member = wan_member(server, &name)?;
            let address = format!(
                "{}:{}",
                member["Addr"].as_str().unwrap_or_default(),
                member["Port"]
            );
            ensure!(address == federation.wan_address(datacenter, number), "{member}");
            ensure!(member["Tags"]["dc"] == format!("dc{datacenter}"), "{member}");
        }
        await_datacenters(agent, &["dc1", "dc2", "dc3"])?;
        ensure!(agent.get("/v1/agent/members?wan=1")?.json()?.is_null());
        ensure!(server.get("/v1/agent/members")?.json()?.as_array().map(Vec::len) == Some(1));
        let table = Cli::lictor(server)?.output(&["members", "-wan"])?;
        ensure!(
            table.lines().count() == 8 && table.contains("server-2.dc2"),
            "{table}"
        );
        Ok(())
    })
}

#[test]
fn join_command_returns_once_both_sides_list_each_other() -> Result<()> {
    on_loopback(&[1, 1], |federation| {
        start_apart(federation, 2)?;
        let (one, two) = (federation.server(1, 0), federation.server(2, 0));
        expect(&one.get("/v1/kv/a?dc=dc2")?, 500, NO_PATH)?;

        Cli::lictor(one)?.output(&["join", "-wan", &federation.wan_address(2, 0)])?;

        ensure!(one.get("/v1/catalog/datacenters")?.json()? == json!(["dc1", "dc2"]));
        ensure!(two.get("/v1/catalog/datacenters")?.json()? == json!(["dc2", "dc1"]));
        put(one, "/v1/kv/a?dc=dc2", "1")?;
        put(two, "/v1/kv/a?dc=dc1", "2")?;
        expect(&join_wan(one, &federation.wan_address(1, 0))?, 200, "")
    })
}

#[test]
fn joins_are_refused_with_consuls_texts() -> Result<()> {
    on_loopback(&[1, 1, 1], |federation| {
        federation.add_hcl(3, "ports { serf_wan = -1 }");
        start_apart(federation, 3)?;
        let agent = federation.start_client_agent(1, "agent", OPEN)?;
        let (one, address) = (federation.server(1, 0), federation.wan_address(2, 0));

        expect(
            &join_wan(&agent, &address)?,
            500,
            "Must be a server to join WAN cluster",
        )?;
        expect(
            &join_wan(federation.server(3, 0), &address)?,
            500,
            "WAN Federation is disabled",
        )?;
        let disabled = format!("127.0.0.1:{}", federation.server(3, 0).node_config().server_port);
        expect(&join_wan(one, &disabled)?, 500, "WAN Federation is disabled")?;
        expect(
            &one.put(&format!("/v1/agent/join/{address}"), "")?,
            500,
            "part of wrong datacenter",
        )?;
        expect(&join_wan(one, &federation.wan_address(3, 0))?, 500, "refused")?;
        await_datacenters(one, &["dc1"])
    })
}

#[test]
fn retry_join_wan_continues_after_the_server_has_reached_itself() -> Result<()> {
    on_loopback(&[1, 1], |federation| {
        let addresses = [federation.wan_address(1, 0), federation.wan_address(2, 0)];
        federation.launch(1, &format!("{OPEN} retry_join_wan = {addresses:?}"))?;
        await_log_line(
            federation.server(1, 0),
            &["failed to join another datacenter", &addresses[1]],
        )?;

        federation.launch(2, OPEN)?;

        federation.await_federated()
    })
}

#[test]
fn busy_default_port_is_a_warning_and_federation_uses_the_server_port() -> Result<()> {
    federated(&[1], |federation| {
        // Occupy the default WAN port. If binding fails, another process holds the port, which serves the test equally well.
        let _holder = TcpListener::bind("127.0.0.1:8302");
        let node = NodeConfig::standalone()?;
        let ports = format!(
            "ports {{ http = {} server = {} serf_lan = {} dns = -1 }}",
            node.http_port, node.server_port, node.serf_lan_port
        );
        let arguments = [
            "agent",
            "-dev",
            "-datacenter=dc2",
            "-node",
            &node.name,
            "-hcl",
            &ports,
            "-retry-join-wan",
        ];
        let arguments = arguments
            .into_iter()
            .map(str::to_owned)
            .chain([federation.wan_address(1, 0)]);
        let two = Server::start_with(ServerOptions {
            command_line: Some(arguments.collect()),
            node_config: Some(node),
            ..ServerOptions::default()
        })?;

        await_log_line(&two, &["failed to bind the default WAN port"])?;
        await_response(federation.server(1, 0), "/v1/kv/a?dc=dc2", 404, "").map(drop)
    })
}

#[test]
fn other_datacenters_dial_the_advertised_wan_address() -> Result<()> {
    on_loopback(&[1, 1], |federation| {
        federation.add_hcl(1, OPEN);
        federation.add_hcl(
            2,
            &format!("{OPEN} serf_wan = \"127.0.0.2\" advertise_addr_wan = \"127.0.0.2\""),
        );
        federation.start()?;
        let one = federation.server(1, 0);

        ensure!(wan_member(one, "server-0.dc2")?["Addr"] == "127.0.0.2");
        expect(&one.get("/v1/status/leader?dc=dc2")?, 200, "127.0.0.1:")
    })
}

#[test]
fn restart_remembers_a_datacenter_that_is_down() -> Result<()> {
    federated(&[1, 1], |federation| {
        put(federation.server(2, 0), "/v1/kv/a", "1")?;
        federation.server_mut(2, 0).kill()?;

        federation.server_mut(1, 0).crash_and_restart()?;

        ensure!(federation.server(1, 0).get("/v1/catalog/datacenters")?.json()? == json!(["dc1", "dc2"]));
        expect(
            &federation.server(1, 0).get("/v1/kv/?recurse&dc=dc2")?,
            500,
            UNREACHABLE,
        )?;
        await_status(federation.server(1, 0), "server-0.dc2", 4)?;
        federation.server_mut(2, 0).relaunch()?;
        await_response(federation.server(1, 0), "/v1/kv/a?raw&dc=dc2", 200, "1").map(drop)
    })
}

#[test]
fn restarted_server_knows_the_other_datacenters_from_its_first_request() -> Result<()> {
    on_loopback(&[3, 1], |federation| {
        let join = format!("retry_join_wan = [\"{}\"]", federation.wan_address(1, 0));
        let hcl = format!("{OPEN}\nencrypt = \"{}\"", KEYS[0]);
        federation.launch(1, &hcl)?;
        federation.cluster_mut(1).await_ready()?;
        // After the restart, the server replays these entries before the one that adds dc2.
        for number in 0..2000 {
            put(federation.server(1, 0), &format!("/v1/kv/{number}"), "")?;
        }
        federation.launch(2, &format!("{hcl}\n{join}"))?;
        federation.await_federated()?;
        put(federation.server(1, 0), "/v1/kv/a?dc=dc2", "1")?;

        federation.server_mut(1, 0).kill()?;
        federation.server_mut(1, 0).relaunch()?;

        let node = json!({"Datacenter": "dc2", "Node": "n", "Address": "10.2.0.1"}).to_string();
        let requests = [
            ("GET /v1/kv/a?raw&dc=dc2", "", "1"),
            ("GET /v1/catalog/datacenters", "", "dc2"),
            ("GET /v1/operator/keyring", "", "dc2"),
            ("PUT /v1/catalog/register", &*node, "true"),
        ];
        // The server binds its port before it opens its storage, so these requests are already waiting when it starts to serve.
        let mut streams = Vec::new();
        for (line, body, _) in requests {
            let connect = || Ok(federation.server(1, 0).client().connect().ok());
            let mut stream = wait_until("the port to be open", TIMEOUT, connect)?;
            write!(
                stream,
                "{line} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            )?;
            streams.push(stream);
        }
        for (mut stream, (_, _, text)) in streams.into_iter().zip(requests) {
            expect(&exchange(&mut stream, b"")?, 200, text)?;
        }
        Ok(())
    })
}

#[test]
fn later_servers_are_learned_and_removed_ones_have_left() -> Result<()> {
    federated(&[1, 3], |federation| {
        let cluster = federation.cluster_mut(2);
        let added = cluster.add_server()?;
        cluster.launch_with(added, |options| {
            options.hcl = format!("datacenter = \"dc2\" {OPEN}");
        })?;
        await_status(federation.server(1, 0), "server-3.dc2", 1)?;

        put(federation.server(2, 1), "/v1/agent/leave", "")?;

        await_status(federation.server(1, 0), "server-1.dc2", 3)?;
        put(federation.server(1, 0), "/v1/kv/a?dc=dc2", "1").map(drop)
    })
}

#[test]
fn datacenter_goes_when_its_last_server_leaves_and_returns_with_it() -> Result<()> {
    federated(&[1, 1], |federation| {
        put(federation.server(2, 0), "/v1/agent/leave", "")?;

        let one = federation.server(1, 0);
        ensure!(one.get("/v1/catalog/datacenters")?.json()? == json!(["dc1"]));
        ensure!(wan_member(one, "server-0.dc2")?["Status"] == 3);
        expect(&one.get("/v1/kv/a?dc=dc2")?, 500, NO_PATH)?;
        federation.server_mut(2, 0).await_exit()?;
        federation.server_mut(2, 0).relaunch()?;
        federation.await_federated()
    })
}

#[test]
fn force_leave_retires_a_datacenter_everywhere_and_prune_forgets_it() -> Result<()> {
    federated(&[1, 1, 1], |federation| {
        let cli = Cli::lictor(federation.server(1, 0))?;
        cli.output(&["force-leave", "-wan", "server-0.dc2"])?;
        ensure!(
            wan_member(federation.server(1, 0), "server-0.dc2")?["Status"] == 1,
            "a live server must stay"
        );
        federation.server_mut(2, 0).kill()?;
        let (one, three) = (federation.server(1, 0), federation.server(3, 0));
        await_status(one, "server-0.dc2", 4)?;
        await_status(three, "server-0.dc2", 4)?;

        cli.output(&["force-leave", "-wan", "server-0.dc2"])?;

        ensure!(one.get("/v1/catalog/datacenters")?.json()? == json!(["dc1", "dc3"]));
        ensure!(three.get("/v1/catalog/datacenters")?.json()? == json!(["dc3", "dc1"]));
        ensure!(wan_member(one, "server-0.dc2")?["Status"] == 3);
        expect(&one.get("/v1/kv/a?dc=dc2")?, 500, NO_PATH)?;
        cli.output(&["force-leave", "-wan", "-prune", "server-0.dc2"])?;
        ensure!(wan_member(one, "server-0.dc2")?.is_null() && wan_member(three, "server-0.dc2")?.is_null());
        expect(
            &one.put("/v1/agent/force-leave/server-0.dc2?wan=1", "")?,
            500,
            "No node found",
        )
    })
}

#[test]
fn force_leave_wan_without_a_datacenter_removes_no_local_server() -> Result<()> {
    federated(&[3, 3], |federation| {
        federation.server_mut(1, 2).kill()?;
        federation.cluster(1).await_leader(&[0, 1])?;
        let one = federation.server(1, 0);

        let response = one.put("/v1/agent/force-leave/server-2?wan=1&prune=1", "")?;

        expect(&response, 500, "No node found with name 'server-2'")?;
        expect(&one.get("/v1/operator/raft/configuration")?, 200, "server-2")
    })
}

#[test]
fn wan_members_at_a_client_agent_give_advice() -> Result<()> {
    federated(&[1, 1], |federation| {
        let agent = federation.start_client_agent(1, "agent", "")?;

        let (_, error) = Cli::lictor(&agent)?.failure(&["members", "-wan"])?;

        ensure!(error.contains("set -http-addr to a server"), "{error}");
        Ok(())
    })
}

#[test]
fn rebuilt_datacenter_is_refused_until_force_leave() -> Result<()> {
    federated(&[1, 1], |federation| {
        put(federation.server(2, 0), "/v1/kv/a", "1")?;
        federation.server_mut(2, 0).kill()?;
        wipe_data_dir(federation.server(2, 0))?;
        federation.server_mut(2, 0).relaunch()?;
        federation.server_mut(2, 0).await_ready()?;
        let (one, two) = (federation.server(1, 0), federation.server(2, 0));

        await_response(one, "/v1/kv/?recurse&dc=dc2", 500, "force-leave -wan NODE.dc2")?;
        await_log_line(
            two,
            &[
                "failed to join another datacenter",
                "another cluster is known as datacenter dc2",
            ],
        )?;
        expect(&one.put("/v1/kv/b?dc=dc2", "")?, 500, UNREACHABLE)?;
        expect(&two.get("/v1/kv/a?dc=dc1")?, 500, NO_PATH)?;

        put(one, "/v1/agent/force-leave/server-0.dc2?wan=1", "")?;

        federation.await_federated()?;
        expect(&one.get("/v1/kv/a?dc=dc2")?, 404, "")
    })
}

#[test]
fn second_cluster_with_the_same_name_is_never_mixed_in() -> Result<()> {
    on_loopback(&[1, 1], |federation| {
        start_apart(federation, 2)?;
        let twin = Server::start_with(ServerOptions {
            hcl: format!("{OPEN} datacenter = \"dc2\""),
            ..ServerOptions::default()
        })?;
        let (one, twin_address) = (
            federation.server(1, 0),
            lictor_tests::wan_address(twin.node_config()),
        );
        expect(&join_wan(one, &federation.wan_address(2, 0))?, 200, "")?;

        expect(
            &join_wan(one, &twin_address)?,
            500,
            "another cluster is known as datacenter dc2",
        )?;
        expect(
            &join_wan(&twin, &federation.wan_address(1, 0))?,
            500,
            "another cluster is known as datacenter dc2",
        )?;
        expect(
            &join_wan(&twin, &federation.wan_address(2, 0))?,
            500,
            "different clusters that are both named",
        )?;

        put(one, "/v1/kv/a?dc=dc2", "1")?;
        expect(&federation.server(2, 0).get("/v1/kv/a")?, 200, "")?;
        await_datacenters(&twin, &["dc2"])
    })
}

#[test]
fn recovered_datacenter_replaces_its_predecessor() -> Result<()> {
    federated(&[1, 3], |federation| {
        put(federation.server(1, 0), "/v1/kv/a?dc=dc2", "1")?;
        federation.cluster(2).await_convergence(&[0, 1, 2])?;
        (0..3).try_for_each(|number| federation.server_mut(2, number).kill())?;

        let output = run_binary(&[
            "recover",
            &federation.server(2, 1).data_dir().display().to_string(),
        ])?;
        ensure!(output.status.success(), "{output:?}");
        federation.server_mut(2, 1).relaunch()?;

        await_response(federation.server(1, 0), "/v1/kv/a?raw&dc=dc2", 200, "1")?;
        ensure!(wan_member(federation.server(1, 0), "server-0.dc2")?.is_null());
        await_response(federation.server(2, 1), "/v1/kv/a?dc=dc1", 404, "").map(drop)
    })
}

#[test]
fn recovered_clone_does_not_replace_a_datacenter_that_runs() -> Result<()> {
    federated(&[1, 1], |federation| {
        let (one, two) = (federation.server(1, 0), federation.server(2, 0));
        // Wait until dc1 knows that dc2 has a leader. Its first probe may have reached dc2 before the election, and the
        // next one follows a second later.
        one.await_gauge(r#"lictor_datacenter_has_leader{destination="dc2"}"#, |value| {
            value == 1
        })?;
        let data_dir = crate::identity::clone_data_dir(two)?;
        let output = run_binary(&["recover", &data_dir.display().to_string()])?;
        ensure!(output.status.success(), "{output:?}");

        let clone = Server::start_with(ServerOptions {
            hcl: format!("{OPEN} datacenter = \"dc2\""),
            data_dir: Some(data_dir),
            ..ServerOptions::default()
        })?;

        await_response(&clone, "/v1/kv/a?dc=dc1", 500, "is still running")?;
        put(one, "/v1/kv/a?dc=dc2", "1")?;
        expect(&two.get("/v1/kv/a")?, 200, "")
    })
}

#[test]
fn restore_neither_imports_nor_drops_datacenters() -> Result<()> {
    federated(&[1, 1], |federation| {
        let (one, staging) = (
            federation.server(1, 0),
            Server::start_with(ServerOptions {
                hcl: OPEN.to_owned(),
                ..ServerOptions::default()
            })?,
        );
        put(one, "/v1/kv/a", "production")?;
        let (of_production, of_staging) = (one.get("/v1/snapshot")?.body, staging.get("/v1/snapshot")?.body);

        put(&staging, "/v1/snapshot", of_production)?;
        put(one, "/v1/snapshot", of_staging)?;

        expect(&staging.get("/v1/kv/a?raw")?, 200, "production")?;
        ensure!(staging.get("/v1/catalog/datacenters")?.json()? == json!(["dc1"]));
        ensure!(one.get("/v1/catalog/datacenters")?.json()? == json!(["dc1", "dc2"]));
        wait_until("dc2 to respond", TIMEOUT, || {
            put(one, "/v1/kv/a?dc=dc2", "1").map(|_| Some(()))
        })
    })
}
