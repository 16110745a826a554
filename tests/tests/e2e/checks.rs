//! Sessions bound to service checks. The agent syncs its local checks to the catalog, where a critical check
//! invalidates sessions.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use lictor_tests::{Server, until};
use serde_json::json;

const SYNC: Duration = Duration::from_secs(20);

fn register(server: &Server, status: &str) -> Result<()> {
    let body = json!({"ID": "web-1", "Name": "web", "Port": 80, "Check": {"TTL": "300s", "Status": status}});
    let response = server.put("/v1/agent/service/register", body.to_string())?;
    ensure!(response.status == 200, "{}", response.text());
    await_status(server, status)
}

/// Waits until anti-entropy has synced the check's status to the catalog.
fn await_status(server: &Server, status: &str) -> Result<()> {
    until("the check status to reach the catalog", SYNC, || {
        let checks = server.get("/v1/health/checks/web")?.json()?;
        Ok((checks[0]["Status"] == status).then_some(()))
    })
}

/// Creates a session that depends on the service's check, and acquires the key `l` with it.
fn bound(server: &Server) -> Result<String> {
    let session = server
        .session(r#"{"Name":"test1","LockDelay":"0s","Behavior":"release","Checks":["service:web-1"]}"#)?;
    ensure!(server.put(&format!("/v1/kv/l?acquire={session}"), "x")?.is_true());
    Ok(session)
}

fn lives(server: &Server, session: &str) -> Result<bool> {
    Ok(server.get(&format!("/v1/session/info/{session}"))?.json()? != json!([]))
}

#[test]
fn a_critical_check_ends_the_session_and_frees_its_lock() -> Result<()> {
    let server = Server::start()?;
    register(&server, "passing")?;
    let session = bound(&server)?;
    let index = server.get("/v1/kv/l")?.index()?;
    let watch = server.watch(format!("/v1/kv/l?index={index}&wait=60s"));
    server.await_open_connections(1)?;

    assert_eq!(server.put("/v1/agent/check/fail/service:web-1", "")?.status, 200);

    let woken = watch.join().map_err(|_| anyhow!("a client thread panicked"))??;
    assert!(woken.entry()?.get("Session").is_none());
    assert!(!lives(&server, &session)?);
    Ok(())
}

#[test]
fn a_warning_ends_nothing() -> Result<()> {
    let server = Server::start()?;
    register(&server, "passing")?;
    let session = bound(&server)?;

    server.put("/v1/agent/check/warn/service:web-1?note=slow", "")?;
    await_status(&server, "warning")?;

    assert!(lives(&server, &session)?);
    assert_eq!(server.get("/v1/kv/l")?.entry()?["Session"], json!(session));
    Ok(())
}

#[test]
fn a_session_on_a_critical_check_is_refused() -> Result<()> {
    let server = Server::start()?;
    register(&server, "critical")?;

    let response = server.put("/v1/session/create", r#"{"Checks":["service:web-1"]}"#)?;

    assert_eq!(response.status, 500);
    assert!(
        response
            .text()
            .contains("Check 'service:web-1' is in critical state"),
        "{}",
        response.text()
    );
    Ok(())
}

#[test]
fn deregistering_the_service_ends_the_session() -> Result<()> {
    let server = Server::start()?;
    register(&server, "passing")?;
    let session = bound(&server)?;

    server.put("/v1/agent/service/deregister/web-1", "")?;

    until("the session to be invalidated", SYNC, || {
        Ok((!lives(&server, &session)?).then_some(()))
    })?;
    assert!(server.get("/v1/kv/l")?.entry()?.get("Session").is_none());
    Ok(())
}

#[test]
fn a_ttl_check_that_is_not_updated_turns_critical_and_ends_the_session() -> Result<()> {
    let server = Server::start()?;
    let body = json!({"ID": "web-1", "Name": "web", "Check": {"TTL": "3s", "Status": "passing"}});
    server.put("/v1/agent/service/register", body.to_string())?;
    await_status(&server, "passing")?;
    let session = bound(&server)?;

    until("the session to be invalidated", SYNC, || {
        Ok((!lives(&server, &session)?).then_some(()))
    })?;

    assert_eq!(
        server.get("/v1/health/checks/web")?.json()?[0]["Status"],
        json!("critical")
    );
    Ok(())
}

#[test]
fn services_of_the_agent_survive_a_restart() -> Result<()> {
    let mut server = Server::start()?;
    register(&server, "passing")?;

    server.crash_and_restart()?;

    let services = until("the service to be restored", SYNC, || {
        let services = server.get("/v1/agent/services")?.json()?;
        Ok(services.get("web-1").is_some().then_some(services))
    })?;
    assert_eq!(services["web-1"]["Service"], json!("web"));
    Ok(())
}

#[test]
fn services_are_filtered_by_what_they_say_of_a_mesh() -> Result<()> {
    let server = Server::start()?;
    let proxy = json!({"DestinationServiceName": "web", "Upstreams": [{"DestinationName": "db", "LocalBindPort": 9}]});
    for service in [
        json!({"Service": "native", "Connect": {"Native": true}}),
        json!({"Service": "plain"}),
        json!({"Service": "proxy", "Kind": "connect-proxy", "Port": 1, "Proxy": proxy}),
    ] {
        let body = json!({"Node": "far", "Address": "192.0.2.1", "Service": service});
        ensure!(server.put("/v1/catalog/register", body.to_string())?.is_true());
    }

    for (filter, wanted) in [
        ("Connect.Native==true", &["native"][..]),
        ("Connect.Native==false", &["plain", "proxy"]),
        ("Proxy.DestinationServiceName==web", &["proxy"]),
        ("Proxy.Upstreams.LocalBindPort==9", &["proxy"]),
        ("Proxy.Upstreams+is+empty", &["native", "plain"]),
    ] {
        let found = server
            .get(&format!("/v1/catalog/node/far?filter={filter}"))?
            .json()?;
        let found = found["Services"].as_object().cloned().unwrap_or_default();
        assert_eq!(found.keys().collect::<Vec<_>>(), wanted, "{filter}");
    }
    Ok(())
}
