//! Prepared queries: they are as durable as keys, and are deleted with their session.

use anyhow::{Context as _, Result, ensure};
use lictor_tests::Server;
use serde_json::Value;

fn create(server: &Server, query: &str) -> Result<String> {
    let created = server
        .client()
        .request("POST", "/v1/query", &[], query.as_bytes())?;
    ensure!(created.status == 200, "{} {}", created.status, created.text());
    Ok(created.json()?["ID"]
        .as_str()
        .context("the response has no ID field")?
        .to_owned())
}

/// Executes a prepared query and returns the sorted node names.
fn nodes(server: &Server, name: &str) -> Result<Vec<String>> {
    let response = server.get(&format!("/v1/query/{name}/execute"))?;
    ensure!(response.status == 200, "{} {}", response.status, response.text());
    let response = response.json()?;
    let nodes = response["Nodes"]
        .as_array()
        .context("the response has no Nodes field")?;
    let name = |entry: &Value| entry["Node"]["Node"].as_str().map(str::to_owned);
    let mut names: Vec<_> = nodes.iter().filter_map(name).collect();
    names.sort();
    Ok(names)
}

fn register(server: &Server, node: &str, status: &str) -> Result<()> {
    let body = format!(
        r#"{{"Node":"{node}","Address":"192.0.2.1","Service":{{"Service":"web","Tags":["{node}"]}},
            "Check":{{"Name":"c","ServiceID":"web","Status":"{status}"}}}}"#
    );
    let registered = server.put("/v1/catalog/register", body)?;
    ensure!(registered.is_true(), "{}", registered.text());
    Ok(())
}

#[test]
fn queries_survive_crash_and_snapshot_restore() -> Result<()> {
    let mut server = Server::start()?;
    for (node, status) in [("n1", "passing"), ("n2", "warning"), ("n3", "critical")] {
        register(&server, node, status)?;
    }
    let query = r#"{"Name":"web","Service":{"Service":"web","OnlyPassing":true}}"#;
    let id = create(&server, query)?;
    let template = r#"{"Name":"on-","Template":{"Type":"name_prefix_match"},
        "Service":{"Service":"web","Tags":["${name.suffix}"]}}"#;
    create(&server, template)?;
    ensure!(nodes(&server, "web")? == ["n1"]);
    ensure!(nodes(&server, "on-n2")? == ["n2"]);

    server.crash_and_restart()?;

    ensure!(
        nodes(&server, &id)? == ["n1"],
        "the query should be found by ID after the restart"
    );
    ensure!(
        nodes(&server, "on-n2")? == ["n2"],
        "the query template should survive the restart"
    );
    let snapshot = server.get("/v1/snapshot")?.body;
    ensure!(server.delete(&format!("/v1/query/{id}"))?.status == 200);
    ensure!(server.get("/v1/query/web/execute")?.status == 404);
    let restored = server.put("/v1/snapshot", snapshot)?;
    ensure!(restored.status == 200, "{}", restored.text());
    ensure!(nodes(&server, "web")? == ["n1"]);
    let stored = server.get(&format!("/v1/query/{id}"))?.json()?;
    ensure!(stored[0]["Service"]["OnlyPassing"] == true, "{stored}");
    Ok(())
}

#[test]
fn session_destroy_deletes_its_query_and_wakes_watchers() -> Result<()> {
    let server = Server::start()?;
    let session = server.create_session(r#"{"LockDelay":"0s"}"#)?;
    let id = create(
        &server,
        &format!(r#"{{"Session":"{session}","Service":{{"Service":"web"}}}}"#),
    )?;
    let index = server.get("/v1/query")?.index()?;
    let waiting = server.spawn_get(format!("/v1/query?index={index}&wait=60s"));

    ensure!(
        server
            .put(&format!("/v1/session/destroy/{session}"), "")?
            .is_true()
    );

    let response = waiting
        .join()
        .map_err(|_| anyhow::anyhow!("a watcher thread panicked"))??;
    ensure!(
        response.json()?.as_array().is_some_and(Vec::is_empty),
        "{}",
        response.text()
    );
    ensure!(server.get(&format!("/v1/query/{id}"))?.status == 404);
    Ok(())
}
