//! Configuration reload in a running agent.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use lictor_tests::{Options, Server, until};
use rustix::process::Signal;

use crate::skip;

const PATIENCE: std::time::Duration = std::time::Duration::from_secs(20);

fn started_with(file: &Path, text: &str) -> Result<Server> {
    fs::write(file, text)?;
    let args = vec!["-config-file".to_owned(), file.display().to_string()];
    Server::with(Options {
        args,
        ..Options::default()
    })
}

#[test]
fn a_reload_takes_over_what_can_change_and_names_the_rest() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul reloads a different subset of http_config");
    }
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("a.hcl");
    let server = started_with(&file, "node_meta = { rack = \"1\" }\nservice { name = \"a\" }\n")?;
    fs::write(
        &file,
        "node_meta = { rack = \"2\" }\nservice { name = \"b\" }\nmax_query_time = \"5s\"\n\
         http_config { block_endpoints = [\"/v1/event\"] response_headers = { X-A = \"b\" } }\n",
    )?;

    assert_eq!(server.put("/v1/agent/reload", "")?.status, 200);

    assert_eq!(server.get("/v1/event/list")?.status, 403);
    assert_eq!(server.get("/v1/status/leader")?.header("X-A"), Some("b"));
    until(
        "the reloaded services and node metadata to reach the catalog",
        PATIENCE,
        || {
            let node = server
                .get(&format!("/v1/catalog/node/{}", server.node()))?
                .json()?;
            let is_new = node["Node"]["Meta"]["rack"] == "2" && node["Services"].get("b").is_some();
            Ok((is_new && node["Services"].get("a").is_none()).then_some(()))
        },
    )?;
    let log = server.log();
    let told = log.lines().find(|line| line.contains("from the next start on"));
    let told = told.context("the log does not name the settings that require a restart")?;
    assert!(
        told.contains("max_query_time") && !told.contains("node_meta"),
        "{told}"
    );
    Ok(())
}

#[test]
fn a_reload_with_a_mistake_changes_nothing() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul applies part of an invalid reload");
    }
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("a.hcl");
    let server = started_with(&file, "node_meta = { rack = \"1\" }\nservice { name = \"a\" }\n")?;
    for mistake in [
        "nope = 1",
        "check { name = \"c\" ttl = \"9s\" service_id = \"nobody\" }",
        "check { name = \"c\" args = [\"true\"] interval = \"9s\" }",
    ] {
        let text = format!(
            "node_meta = {{ rack = \"2\" }}\nlog_level = \"err\"\nservice {{ name = \"b\" }}\n{mistake}\n"
        );
        fs::write(&file, text)?;

        let refused = server.put("/v1/agent/reload", "")?;

        assert_eq!(refused.status, 500, "{mistake}: {}", refused.text());
        assert_eq!(refused.text().trim().lines().count(), 1);
        let services = server.get("/v1/agent/services")?.json()?;
        assert!(
            services.get("a").is_some() && services.get("b").is_none(),
            "{services}"
        );
        assert_eq!(server.get("/v1/agent/self")?.json()?["Meta"]["rack"], "1");
    }
    server.signal(Signal::HUP)?;
    until("the failed reload to be logged", PATIENCE, || {
        Ok(server.log().contains("configuration not reloaded").then_some(()))
    })
}

#[test]
fn watches_run_their_programs_at_changes_and_follow_a_reload() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (file, seen) = (dir.path().join("a.hcl"), dir.path().join("seen"));
    let watch = |key: &str| {
        let program = format!("(cat; echo $CONSUL_INDEX) >> {}", seen.display());
        format!("watches = [{{ type = \"key\" key = \"{key}\" args = [\"sh\", \"-c\", \"{program}\"] }}]\n")
    };
    let server = started_with(&file, &watch("w/a"))?;
    let is_told = |what: &str| {
        until(what, PATIENCE, || {
            let text = fs::read_to_string(&seen).unwrap_or_default();
            Ok(text.contains(&format!("\"Value\":\"{what}\"")).then_some(()))
        })
    };

    server.put("/v1/kv/w/a", "one")?;
    is_told("b25l")?;

    fs::write(&file, watch("w/b"))?;
    assert_eq!(server.put("/v1/agent/reload", "")?.status, 200);
    server.put("/v1/kv/w/a", "two")?;
    server.put("/v1/kv/w/b", "three")?;
    is_told("dGhyZWU=")?;
    assert!(!fs::read_to_string(&seen)?.contains("dHdv"));
    Ok(())
}
