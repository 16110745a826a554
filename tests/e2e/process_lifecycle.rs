//! Startup, shutdown, and cleanup of closed connections.

use std::fs;
use std::io::{Read as _, Write as _};
use std::time::Duration;

use anyhow::{Result, anyhow};
use lictor_tests::{Server, ServerOptions, skip, wait_until};
use rustix::process::Signal;

#[test]
fn shutdown_responds_to_blocking_queries() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul drops blocking queries on shutdown");
    }
    for signal in [Signal::INT, Signal::TERM] {
        let mut server = Server::start()?;
        server.put("/v1/kv/k", "v")?;
        let index = server.get("/v1/kv/k")?.index()?;
        let watches: Vec<_> = (0..10)
            .map(|_| server.spawn_get(format!("/v1/kv/k?index={index}&wait=5m")))
            .collect();
        server.await_waiting_requests(10)?;

        server.signal(signal)?;
        let status = server.await_exit()?;

        assert!(status.success(), "{signal:?}: {status}");
        for watch in watches {
            let response = watch.join().map_err(|_| anyhow!("a client thread panicked"))??;
            assert!(
                response.status == 200 || response.status >= 500,
                "{}",
                response.status
            );
        }
    }
    Ok(())
}

/// Starts a server that serves its open connections for a minute after a shutdown has begun.
fn start_with_long_drain() -> Result<Server> {
    Server::start_with(ServerOptions {
        hcl: "performance { leave_drain_time = \"20m\" }".to_owned(),
        ..ServerOptions::default()
    })
}

/// Sends SIGTERM, and waits until the server accepts no new connection.
fn begin_shutdown(server: &Server) -> Result<()> {
    server.signal(Signal::TERM)?;
    wait_until("the listener to close", Duration::from_secs(60), || {
        Ok(server.client().connect().is_err().then_some(()))
    })
}

/// A client sends its next write just as the server begins to shut down. If the server closed the connection, the client could
/// not know whether the write was applied.
#[test]
fn shutdown_serves_one_more_request_on_an_open_connection() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul closes idle connections at once");
    }
    let mut server = start_with_long_drain()?;
    let request = b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nv";
    let mut stream = server.client().connect()?;
    stream.write_all(request)?;
    stream.peek(&mut [0])?;

    begin_shutdown(&server)?;
    stream.write_all(request)?;
    let mut responses = String::new();
    stream.read_to_string(&mut responses)?;

    assert_eq!(responses.matches("HTTP/1.1 200 OK").count(), 2, "{responses}");
    assert_eq!(responses.matches("Connection: close").count(), 1, "{responses}");
    assert!(server.await_exit()?.success());
    Ok(())
}

/// A request is in progress when the server begins to shut down. Without the header, its client would send another request on a
/// connection that is about to be closed.
#[test]
fn shutdown_is_announced_in_the_response_to_a_request_in_progress() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul closes idle connections at once");
    }
    let mut server = start_with_long_drain()?;
    let mut stream = server.client().connect()?;
    stream.write_all(
        b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n",
    )?;
    stream.peek(&mut [0])?;

    begin_shutdown(&server)?;
    stream.write_all(b"v")?;
    let mut responses = String::new();
    stream.read_to_string(&mut responses)?;

    assert!(responses.contains("HTTP/1.1 200 OK"), "{responses}");
    assert!(responses.contains("Connection: close"), "{responses}");
    assert!(server.await_exit()?.success());
    Ok(())
}

/// The server releases a blocking query's resources when its client disconnects.
#[test]
fn abandoned_blocking_queries_release_their_connections() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul keeps abandoned queries until their wait time elapses");
    }
    let server = Server::start()?;
    server.put("/v1/kv/k", "v")?;
    let index = server.get("/v1/kv/k")?.index()?;
    let before = server.open_fds()?;

    let mut polls = Vec::new();
    for n in 0..100 {
        let mut stream = server.client().connect()?;
        let path = if n % 2 == 0 { "k" } else { "?recurse" };
        let separator = if n % 2 == 0 { '?' } else { '&' };
        write!(
            stream,
            "GET /v1/kv/{path}{separator}index={index}&wait=10m HTTP/1.1\r\nHost: x\r\n\r\n"
        )?;
        polls.push(stream);
    }
    // Expect slightly fewer connections than were opened, because earlier ones may close in the meantime.
    wait_until(
        "the server to accept the connections",
        Duration::from_secs(10),
        || Ok((server.open_fds()? >= before + 90).then_some(())),
    )?;
    drop(polls);

    wait_until(
        "the server to close the connections",
        Duration::from_secs(10),
        || Ok((server.open_fds()? <= before + 2).then_some(())),
    )
}

#[test]
fn pid_file_is_written_and_removed_on_exit() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("pid");
    let args = vec!["-pid-file".to_owned(), file.display().to_string()];
    let mut server = Server::start_with(ServerOptions {
        args,
        ..ServerOptions::default()
    })?;

    assert_eq!(fs::read_to_string(&file)?.trim(), server.pid().to_string());
    server.signal(Signal::INT)?;
    server.await_exit()?;

    assert!(!file.exists());
    Ok(())
}

#[test]
fn log_format_matches_consul() -> Result<()> {
    let plain = Server::start()?.log();
    let has_consul_format = |line: &str| {
        let (time, rest) = line.split_once(' ').unwrap_or_default();
        time.len() == 24 && time.ends_with('Z') && rest.starts_with("[INFO]  agent: ")
    };
    assert!(plain.lines().any(has_consul_format), "{plain}");

    let server = Server::start_with(ServerOptions {
        args: vec!["-log-json".to_owned()],
        ..ServerOptions::default()
    })?;
    let log = server.log();
    let mut objects = log.lines().filter_map(|line| serde_json::from_str(line).ok());

    let has_consul_format = |line: serde_json::Value| {
        let names = ["@level", "@message", "@module", "@timestamp"];
        names.iter().all(|name| line[name].is_string())
    };
    assert!(objects.any(has_consul_format), "{log}");
    Ok(())
}

#[test]
fn http_api_responds_soon_after_start() -> Result<()> {
    let server = Server::launch(ServerOptions::default())?;

    let response = wait_until("the server to respond", Duration::from_secs(20), || {
        Ok(Some(server.get("/v1/status/leader")?))
    })?;

    assert_eq!(response.status, 200);
    Ok(())
}

#[test]
fn endpoints_polled_by_consul_test_harness_respond() -> Result<()> {
    let server = Server::start()?;

    let roots = wait_until(
        "a Connect CA root to be available",
        Duration::from_secs(20),
        || {
            let roots = server.get("/v1/agent/connect/ca/roots")?.json()?;
            Ok(roots["Roots"]
                .as_array()
                .is_some_and(|list| !list.is_empty())
                .then_some(roots))
        },
    )?;
    assert!(roots["ActiveRootID"].as_str().is_some_and(|id| !id.is_empty()));
    let info = server.get("/v1/agent/self")?.json()?;
    assert_eq!(info["Config"]["NodeName"], serde_json::json!(server.node()));
    Ok(())
}

#[test]
fn dev_mode_prints_its_address_and_leaves_no_files() -> Result<()> {
    let mut server = Server::start_with(ServerOptions {
        dev: true,
        ..ServerOptions::default()
    })?;

    assert!(server.put("/v1/kv/k", "v")?.is_true());
    assert!(
        server.log().contains(&server.http_addr().port().to_string()),
        "{}",
        server.log()
    );
    if !lictor_tests::is_consul()? {
        let ui_url = format!("http://{}/ui/", server.http_addr());
        wait_until(
            "the startup banner to be printed",
            Duration::from_secs(10),
            || Ok(server.log().contains(&ui_url).then_some(())),
        )?;
    }
    server.signal(Signal::INT)?;
    server.await_exit()?;

    let remaining: Vec<_> = fs::read_dir(server.temp_dir())?
        .filter_map(|entry| Some(entry.ok()?.file_name()))
        .collect();
    assert_eq!(remaining, ["log"]);
    Ok(())
}
