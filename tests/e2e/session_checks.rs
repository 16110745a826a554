//! Sessions bound to service checks. The agent syncs its local checks to the catalog, where a critical check
//! invalidates sessions.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use lictor_tests::{Server, wait_until};
use serde_json::json;

const SYNC_TIMEOUT: Duration = Duration::from_secs(20);

fn register(server: &Server, status: &str) -> Result<()> {
    let body = json!({"ID": "web-1", "Name": "web", "Port": 80, "Check": {"TTL": "300s", "Status": status}});
    let response = server.put("/v1/agent/service/register", body.to_string())?;
    ensure!(response.status == 200, "{}", response.text());
    await_status(server, status)
}

/// Waits until anti-entropy has synced the check's status to the catalog.
fn await_status(server: &Server, status: &str) -> Result<()> {
    wait_until("the check status to reach the catalog", SYNC_TIMEOUT, || {
        let checks = server.get("/v1/health/checks/web")?.json()?;
        Ok((checks[0]["Status"] == status).then_some(()))
    })
}

/// Creates a session that depends on the service's check, and acquires the key `l` with it.
fn create_bound_session(server: &Server) -> Result<String> {
    let session = server.create_session(
        r#"{"Name":"test1","LockDelay":"0s","Behavior":"release","Checks":["service:web-1"]}"#,
    )?;
    ensure!(server.put(&format!("/v1/kv/l?acquire={session}"), "x")?.is_true());
    Ok(session)
}

fn session_exists(server: &Server, session: &str) -> Result<bool> {
    Ok(server.get(&format!("/v1/session/info/{session}"))?.json()? != json!([]))
}

#[test]
fn critical_check_invalidates_session_and_releases_lock() -> Result<()> {
    let server = Server::start()?;
    register(&server, "passing")?;
    let session = create_bound_session(&server)?;
    let index = server.get("/v1/kv/l")?.index()?;
    let watch = server.spawn_get(format!("/v1/kv/l?index={index}&wait=60s"));
    server.await_waiting_requests(1)?;

    assert_eq!(server.put("/v1/agent/check/fail/service:web-1", "")?.status, 200);

    let response = watch.join().map_err(|_| anyhow!("a client thread panicked"))??;
    assert!(response.entry()?.get("Session").is_none());
    assert!(!session_exists(&server, &session)?);
    Ok(())
}

#[test]
fn warning_check_does_not_invalidate_session() -> Result<()> {
    let server = Server::start()?;
    register(&server, "passing")?;
    let session = create_bound_session(&server)?;

    server.put("/v1/agent/check/warn/service:web-1?note=slow", "")?;
    await_status(&server, "warning")?;

    assert!(session_exists(&server, &session)?);
    assert_eq!(server.get("/v1/kv/l")?.entry()?["Session"], json!(session));
    Ok(())
}

#[test]
fn session_with_critical_check_is_rejected() -> Result<()> {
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
fn deregistering_service_invalidates_session() -> Result<()> {
    let server = Server::start()?;
    register(&server, "passing")?;
    let session = create_bound_session(&server)?;

    server.put("/v1/agent/service/deregister/web-1", "")?;

    wait_until("the session to be invalidated", SYNC_TIMEOUT, || {
        Ok((!session_exists(&server, &session)?).then_some(()))
    })?;
    assert!(server.get("/v1/kv/l")?.entry()?.get("Session").is_none());
    Ok(())
}

#[test]
fn expired_ttl_check_invalidates_session() -> Result<()> {
    let server = Server::start()?;
    let body = json!({"ID": "web-1", "Name": "web", "Check": {"TTL": "3s", "Status": "passing"}});
    server.put("/v1/agent/service/register", body.to_string())?;
    await_status(&server, "passing")?;
    let session = create_bound_session(&server)?;

    wait_until("the session to be invalidated", SYNC_TIMEOUT, || {
        Ok((!session_exists(&server, &session)?).then_some(()))
    })?;

    assert_eq!(
        server.get("/v1/health/checks/web")?.json()?[0]["Status"],
        json!("critical")
    );
    Ok(())
}

#[test]
fn agent_services_survive_restart() -> Result<()> {
    let mut server = Server::start()?;
    register(&server, "passing")?;

    server.crash_and_restart()?;

    let services = wait_until("the service to be restored", SYNC_TIMEOUT, || {
        let services = server.get("/v1/agent/services")?.json()?;
        Ok(services.get("web-1").is_some().then_some(services))
    })?;
    assert_eq!(services["web-1"]["Service"], json!("web"));
    Ok(())
}

#[test]
fn services_can_be_filtered_by_mesh_fields() -> Result<()> {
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

    for (filter, expected) in [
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
        assert_eq!(found.keys().collect::<Vec<_>>(), expected, "{filter}");
    }
    Ok(())
}
