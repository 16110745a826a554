//! First-run experience: the dev mode startup banner and the `demo` command.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Options, Server, until};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{Program, SOON};

fn fresh() -> Result<Option<Server>> {
    if lictor_tests::is_consul()? {
        crate::skip("Consul has no demo command")?;
        return Ok(None);
    }
    let options = Options {
        dev: true,
        ..Options::default()
    };
    Server::with(options).map(Some)
}

fn holder(server: &Server) -> Result<Option<Value>> {
    let found = server.get("/v1/kv/demo/shop/leader")?;
    if found.status != 200 {
        return Ok(None);
    }
    let entry = found.entry()?;
    Ok(entry["Session"].is_string().then(|| entry["Value"].clone()))
}

#[test]
fn the_demo_moves_a_lock_fails_a_service_and_leaves_what_is_not_its_own() -> Result<()> {
    let Some(server) = fresh()? else { return Ok(()) };
    let program = Program::own(&server)?;
    let demo = program.start(&["demo"])?;
    server.put("/v1/kv/demo/mine", "1")?;

    let first = until("a demo worker to acquire the lock", SOON, || holder(&server))?;
    until("the other demo worker to acquire the lock", SOON, || {
        Ok(holder(&server)?.filter(|now| *now != first))
    })?;
    until("a demo service to become critical", SOON, || {
        let failing = server.get("/v1/health/state/critical")?.json()?;
        Ok((failing[0]["ServiceName"] == json!("demo-payments")).then_some(()))
    })?;
    demo.signal(Signal::INT)?;
    let (code, said, _) = demo.end()?;

    assert_eq!(code, Some(0), "{said}");
    assert!(said.contains("/ui/"), "{said}");
    assert_eq!(server.get("/v1/kv/?keys")?.json()?, json!(["demo/mine"]));
    assert_eq!(server.get("/v1/agent/services")?.json()?, json!({}));
    assert_eq!(server.get("/v1/session/list")?.json()?, json!([]));
    Ok(())
}

#[test]
fn a_demo_that_was_killed_is_followed_by_another() -> Result<()> {
    let Some(server) = fresh()? else { return Ok(()) };
    let program = Program::own(&server)?;
    let demo = program.start(&["demo"])?;
    until("a demo worker to acquire the lock", SOON, || holder(&server))?;
    let sessions = server.get("/v1/session/list")?.json()?;
    let killed = sessions[0]["ID"].as_str().context("the session ID is missing")?;
    drop(demo);

    let demo = program.start(&["demo"])?;
    until("a worker of the second demo to acquire the lock", SOON, || {
        let held_by = server.get("/v1/kv/demo/shop/leader")?.text();
        Ok((held_by.contains("Session") && !held_by.contains(killed)).then_some(()))
    })?;
    demo.signal(Signal::TERM)?;

    assert_eq!(demo.end()?.0, Some(0));
    assert_eq!(server.get("/v1/kv/?keys")?.json()?, json!([]));
    Ok(())
}

#[test]
fn the_lines_to_try_of_a_fresh_server_work_as_they_are_printed() -> Result<()> {
    let Some(server) = fresh()? else { return Ok(()) };
    let log = until("the server to print its startup banner", SOON, || {
        let log = server.log();
        Ok(log.contains(" demo -http-addr").then_some(log))
    })?;
    let page = log.lines().find_map(|line| line.trim().strip_prefix("Its page:"));
    let page = page
        .context("the startup banner has no web UI address")?
        .trim()
        .to_owned();
    let lines = log
        .lines()
        .map(|line| line.trim().trim_start_matches("Try:").trim());
    let lines = lines.skip_while(|line| !line.starts_with("curl"));
    // Limit the demo's duration, because by default it runs until interrupted.
    let lines: Vec<_> = lines
        .take(3)
        .map(|line| line.replace(" demo ", " demo -duration=1s "))
        .collect();

    let mut said = Vec::new();
    for line in lines.iter().chain([&format!("curl -sL {page}")]) {
        let done = Command::new("sh").args(["-c", line]).output()?;
        ensure!(
            done.status.success(),
            "{line}: {}",
            String::from_utf8_lossy(&done.stderr)
        );
        said.push(String::from_utf8(done.stdout)?);
    }

    assert_eq!(said[..2], ["true", "world"].map(str::to_owned));
    assert!(said[2].contains("The demo is over"), "{}", said[2]);
    assert!(said[3].contains("<title>"), "{}", said[3]);
    Ok(())
}
