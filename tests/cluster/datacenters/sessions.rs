//! Sessions and locks in another datacenter.

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cli, Server, ServerOptions};
use serde_json::json;

use super::{
    OPEN, Transport, await_response, create_session, expect, federated, in_namespaces, put,
    with_and_without_tls,
};

with_and_without_tls!(session_from_another_datacenter_has_no_node_and_holds_locks);
fn session_from_another_datacenter_has_no_node_and_holds_locks(transport: Transport) -> Result<()> {
    in_namespaces(&[1, 3, 1], transport, "", |federation, agent| {
        let two = federation.server(2, 0);
        for (origin, shown) in [(agent, "agent.dc1"), (federation.server(1, 0), "server-0.dc1")] {
            let id = create_session(origin, "dc2", &json!({"TTL": "1m", "LockDelay": "0s"}))?;
            let session = two.get(&format!("/v1/session/info/{id}"))?.json()?[0].clone();
            ensure!(
                session["Node"] == shown && session["Nodeless"] == true && session["NodeChecks"] == json!([]),
                "{session}"
            );
            expect(
                &origin.get(&format!("/v1/session/node/{shown}?dc=dc2"))?,
                200,
                &id,
            )?;

            let acquired = put(origin, &format!("/v1/kv/lock?acquire={id}&explain&dc=dc2"), "")?;
            ensure!(acquired.header("X-Lictor-Fencing-Token").is_some());
            put(origin, &format!("/v1/session/renew/{id}?dc=dc2"), "")?;
            for elsewhere in ["dc1", "dc3"] {
                expect(
                    &origin.put(&format!("/v1/session/renew/{id}?dc={elsewhere}"), "")?,
                    404,
                    "not found",
                )?;
                expect(
                    &origin.put(&format!("/v1/kv/lock?acquire={id}&dc={elsewhere}"), "")?,
                    500,
                    "invalid session",
                )?;
                put(origin, &format!("/v1/session/destroy/{id}?dc={elsewhere}"), "")?;
            }
            ensure!(two.get("/v1/kv/lock")?.entry()?["Session"] == id);

            put(origin, &format!("/v1/session/destroy/{id}?dc=dc2"), "")?;
            ensure!(two.get("/v1/kv/lock")?.entry()?["Session"].is_null());
        }
        Ok(())
    })
}

#[test]
fn nodeless_session_needs_a_ttl_and_refuses_checks() -> Result<()> {
    federated(&[1, 1], |federation| {
        let create = |body: serde_json::Value| {
            federation
                .server(1, 0)
                .put("/v1/session/create?dc=dc2", body.to_string())
        };

        expect(
            &federation.server(1, 0).put("/v1/session/create?dc=dc2", "")?,
            400,
            "must have a TTL",
        )?;
        expect(&create(json!({"TTL": "0s"}))?, 400, "must have a TTL")?;
        expect(
            &create(json!({"TTL": "1m", "Checks": ["serfHealth"]}))?,
            400,
            "cannot have checks",
        )?;
        expect(
            &create(json!({"TTL": "1m", "NodeChecks": ["serfHealth"]}))?,
            400,
            "cannot have checks",
        )?;
        expect(
            &create(json!({"TTL": "1m", "ServiceChecks": [{"ID": "c"}]}))?,
            400,
            "cannot have checks",
        )?;
        expect(&create(json!({"TTL": "1s"}))?, 500, "Invalid Session TTL")?;
        expect(
            &create(json!({"TTL": "1m", "Checks": [], "NodeChecks": [], "ServiceChecks": []}))?,
            200,
            "ID",
        )
    })
}

#[test]
fn session_that_names_a_node_is_bound_to_it_also_through_a_client_agent() -> Result<()> {
    federated(&[1, 1], |federation| {
        let (agent, two) = (
            federation.start_client_agent(1, "agent", "")?,
            federation.server(2, 0),
        );
        let external = json!({"Node": "external", "Address": "10.0.0.1"}).to_string();
        put(two, "/v1/catalog/register", &external)?;
        expect(
            &agent.put("/v1/session/create?dc=dc2", r#"{"Node": "agent"}"#)?,
            500,
            "Missing node registration",
        )?;

        let id = create_session(&agent, "dc2", &json!({"Node": "external", "NodeChecks": []}))?;

        ensure!(two.get(&format!("/v1/session/info/{id}"))?.json()?[0]["Nodeless"].is_null());
        put(two, "/v1/catalog/deregister", &external)?;
        ensure!(two.get(&format!("/v1/session/info/{id}"))?.json()? == json!([]));
        Ok(())
    })
}

#[test]
fn no_change_of_the_catalog_ends_a_nodeless_session() -> Result<()> {
    federated(&[1, 1], |federation| {
        let id = create_session(federation.server(1, 0), "dc2", &json!({"TTL": "10m"}))?;
        let two = federation.server(2, 0);
        let node = |id: &str, name: &str| json!({"ID": id, "Node": name, "Address": "10.0.0.1", "Check": {"CheckID": "serfHealth", "Status": "critical"}});
        let node_id = "11111111-2222-4333-8444-555555555555";

        put(
            two,
            "/v1/catalog/register",
            node(node_id, "server-0.dc1").to_string(),
        )?;
        put(two, "/v1/catalog/register", node(node_id, "renamed").to_string())?;
        put(two, "/v1/catalog/register", node("", "server-0.dc1").to_string())?;
        put(
            two,
            "/v1/catalog/deregister",
            json!({"Node": "server-0.dc1"}).to_string(),
        )?;
        put(two, "/v1/snapshot", two.get("/v1/snapshot")?.body)?;
        federation.server_mut(2, 0).crash_and_restart()?;

        await_response(
            federation.server(1, 0),
            &format!("/v1/session/info/{id}?dc=dc2"),
            200,
            "\"Nodeless\":true",
        )
        .map(drop)
    })
}

#[test]
fn snapshot_for_consul_omits_a_nodeless_session_with_a_warning() -> Result<()> {
    federated(&[1, 1], |federation| {
        let (one, two) = (federation.server(1, 0), federation.server(2, 0));
        let id = create_session(one, "dc2", &json!({"TTL": "10m"}))?;
        put(one, &format!("/v1/kv/lock?acquire={id}&dc=dc2"), "value")?;
        let local = two.create_session("{}")?;
        let file = two.temp_dir().join("consul.snap");

        let output =
            Cli::lictor(two)?.run(&["snapshot", "save", "-format=consul", &file.display().to_string()])?;

        let warnings = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success() && warnings.contains("sessions from other datacenters"),
            "{output:?}"
        );
        let other = Server::start_with(ServerOptions {
            hcl: OPEN.to_owned(),
            ..ServerOptions::default()
        })?;
        put(&other, "/v1/snapshot", std::fs::read(file)?)?;
        let sessions = other.get("/v1/session/list")?.text();
        ensure!(sessions.contains(&local) && !sessions.contains(&id), "{sessions}");
        let key = other.get("/v1/kv/lock")?;
        ensure!(key.entry()?["Session"].is_null() && key.value()? == b"value");
        Ok(())
    })
}

#[test]
fn lock_command_runs_with_a_fencing_token_of_another_datacenter() -> Result<()> {
    federated(&[1, 1], |federation| {
        let agent = federation.start_client_agent(1, "agent", "")?;
        let lock = |origin: &Server, more: &[&str]| -> Result<u64> {
            let arguments = [
                &["lock", "-datacenter=dc2"],
                more,
                &["job", "echo $LICTOR_FENCING_TOKEN"],
            ]
            .concat();
            Ok(Cli::lictor(origin)?.output(&arguments)?.trim().parse()?)
        };

        let tokens = [
            lock(&agent, &[])?,
            lock(federation.server(2, 0), &[])?,
            lock(federation.server(1, 0), &[])?,
        ];

        ensure!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
        Cli::lictor(&agent)?.output(&["lock", "-datacenter=dc2", "-n=2", "pool", "true"])?;
        expect(&agent.get("/v1/kv/?recurse")?, 404, "")
    })
}

#[test]
fn request_from_another_datacenter_waits_in_a_lock_queue() -> Result<()> {
    federated(&[1, 1], |federation| {
        let (agent, two) = (
            federation.start_client_agent(1, "agent", "")?,
            federation.server(2, 0),
        );
        let (holder, waiter) = (
            two.create_session("{}")?,
            create_session(&agent, "dc2", &json!({"TTL": "1m"}))?,
        );
        put(two, &format!("/v1/kv/lock?acquire={holder}"), "")?;
        let (mut client, target) = (
            agent.client(),
            format!("/v1/kv/lock?acquire={waiter}&queue&wait=1m&dc=dc2"),
        );
        let waiting = std::thread::spawn(move || client.put(&target, ""));
        await_response(two, "/v1/locks", 200, &waiter)?;

        put(two, &format!("/v1/kv/lock?release={holder}"), "")?;

        ensure!(waiting.join().ok().context("the thread panicked")??.is_true());
        Ok(())
    })
}

#[test]
fn another_cluster_adopts_a_nodeless_session() -> Result<()> {
    federated(&[1, 1], |federation| {
        let (one, two) = (federation.server(1, 0), federation.server(2, 0));
        let session = create_session(one, "dc2", &json!({"TTL": "1m"}))?;
        let sessions = two.get("/v1/session/list")?.json()?;

        put(
            one,
            "/v1/operator/adopt",
            json!({"Sessions": sessions}).to_string(),
        )?;

        expect(
            &one.get(&format!("/v1/session/info/{session}"))?,
            200,
            r#""Nodeless":true"#,
        )
    })
}
