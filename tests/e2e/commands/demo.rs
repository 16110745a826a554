//! First-run experience: the dev mode startup banner and the `demo` command.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Server, ServerOptions, skip, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{Cli, TIMEOUT};

fn start_dev_server() -> Result<Option<Server>> {
    if lictor_tests::is_consul()? {
        skip("Consul has no demo command")?;
        return Ok(None);
    }
    let options = ServerOptions {
        dev: true,
        ..ServerOptions::default()
    };
    Server::start_with(options).map(Some)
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
fn demo_moves_lock_fails_service_and_cleans_up_only_its_own_data() -> Result<()> {
    let Some(server) = start_dev_server()? else {
        return Ok(());
    };
    let program = Cli::lictor(&server)?;
    let demo = program.start(&["demo"])?;
    server.put("/v1/kv/demo/mine", "1")?;

    let first = wait_until("a demo worker to acquire the lock", TIMEOUT, || holder(&server))?;
    wait_until("the other demo worker to acquire the lock", TIMEOUT, || {
        Ok(holder(&server)?.filter(|now| *now != first))
    })?;
    wait_until("a demo service to become critical", TIMEOUT, || {
        let failing = server.get("/v1/health/state/critical")?.json()?;
        Ok((failing[0]["ServiceName"] == json!("demo-payments")).then_some(()))
    })?;
    demo.signal(Signal::INT)?;
    let (code, stdout, _) = demo.wait()?;

    assert_eq!(code, Some(0), "{stdout}");
    assert!(stdout.contains("/ui/"), "{stdout}");
    assert_eq!(server.get("/v1/kv/?keys")?.json()?, json!(["demo/mine"]));
    assert_eq!(server.get("/v1/agent/services")?.json()?, json!({}));
    assert_eq!(server.get("/v1/session/list")?.json()?, json!([]));
    Ok(())
}

#[test]
fn demo_can_run_again_after_being_killed() -> Result<()> {
    let Some(server) = start_dev_server()? else {
        return Ok(());
    };
    let program = Cli::lictor(&server)?;
    let demo = program.start(&["demo"])?;
    wait_until("a demo worker to acquire the lock", TIMEOUT, || holder(&server))?;
    let sessions = server.get("/v1/session/list")?.json()?;
    let killed = sessions[0]["ID"].as_str().context("the session ID is missing")?;
    drop(demo);

    let demo = program.start(&["demo"])?;
    wait_until("a worker of the second demo to acquire the lock", TIMEOUT, || {
        let held_by = server.get("/v1/kv/demo/shop/leader")?.text();
        Ok((held_by.contains("Session") && !held_by.contains(killed)).then_some(()))
    })?;
    demo.signal(Signal::TERM)?;

    assert_eq!(demo.wait()?.0, Some(0));
    assert_eq!(server.get("/v1/kv/?keys")?.json()?, json!([]));
    Ok(())
}

#[test]
fn commands_in_dev_mode_banner_work_as_printed() -> Result<()> {
    let Some(server) = start_dev_server()? else {
        return Ok(());
    };
    let log = wait_until("the server to print its startup banner", TIMEOUT, || {
        let log = server.log();
        Ok(log.contains(" demo -http-addr").then_some(log))
    })?;
    let ui_url = log.lines().find_map(|line| line.trim().strip_prefix("Web UI:"));
    let ui_url = ui_url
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

    let mut outputs = Vec::new();
    for line in lines.iter().chain([&format!("curl -sL {ui_url}")]) {
        let output = Command::new("sh").args(["-c", line]).output()?;
        ensure!(
            output.status.success(),
            "{line}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        outputs.push(String::from_utf8(output.stdout)?);
    }

    assert_eq!(outputs[..2], ["true", "world"].map(str::to_owned));
    assert!(outputs[2].contains("Demo finished"), "{}", outputs[2]);
    assert!(outputs[3].contains("<title>"), "{}", outputs[3]);
    Ok(())
}
