//! Compatibility with Raft-KV-Demo, a separate Raft key-value server that Lictor can replace: its flags, HTTP
//! API and membership changes.

mod demo_cluster;
mod membership;

use anyhow::{Context, Result};
use lictor_tests::{Server, is_consul, run_binary, skip};

use self::demo_cluster::DemoCluster;

#[test]
fn key_endpoint_writes_reads_and_deletes() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no /key endpoint");
    }
    let node = DemoCluster::bootstrap(1)?;

    let stored = node.request(1, "POST", "/key", r#"{"key":"raft","value":"paxos"}"#)?;
    assert_eq!((stored.status, stored.text().as_str()), (200, ""));
    for level in ["default", "stale", "consistent"] {
        for path in ["/key", "/key/"] {
            let response = node.request(1, "GET", &format!("{path}?key=raft&level={level}"), "")?;
            assert_eq!(
                (response.status, response.text().as_str()),
                (200, "paxos"),
                "{path} {level}"
            );
            assert_eq!(response.header("Content-Type"), Some("text/plain; charset=utf-8"));
            assert_eq!(response.header("X-Consul-Knownleader"), Some("true"));
        }
    }
    let deleted = node.request(1, "DELETE", "/key/?key=raft", "")?;
    assert_eq!((deleted.status, deleted.text().as_str()), (200, ""));
    let response = node.get(1, "raft", "consistent")?;
    assert_eq!((response.status, response.text().as_str()), (404, ""));
    Ok(())
}

#[test]
fn invalid_requests_are_rejected_without_changes() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no /key endpoint");
    }
    let node = DemoCluster::bootstrap(1)?;
    node.post(1, "a", "1")?;
    for (method, target, body, status) in [
        ("GET", "/key?key=a&level=strong", "", 400),
        ("GET", "/key?key=a&level=Stale", "", 400),
        ("GET", "/key?level=default", "", 400),
        ("GET", "/key?key=&level=stale", "", 400),
        ("GET", "/key?key=%zz", "", 400),
        ("GET", "/key?key=a", "", 200),
        ("HEAD", "/key?key=a", "", 200),
        ("POST", "/key", "", 400),
        ("POST", "/key", "key=a&value=2", 400),
        ("POST", "/key", r#"{"key":"a","value":2}"#, 400),
        ("POST", "/key", r#"{"value":"2"}"#, 400),
        ("DELETE", "/key", "", 400),
        ("DELETE", "/key?key=nobody-has-it", "", 200),
        ("PUT", "/key?key=a", "2", 405),
        ("GET", "/key/a", "", 404),
        ("GET", "/nothing-here", "", 404),
        ("GET", "/join", "", 400),
        ("GET", "/join?id=x", "", 400),
        ("GET", "/join?id=x&addr=nowhere", "", 400),
        ("GET", "/remove", "", 400),
        ("POST", "/remove?id=nobody", "", 200),
        ("GET", "/remove?id=node1", "", 500),
    ] {
        let response = node.request(1, method, target, body)?;
        assert_eq!(response.status, status, "{method} {target} {body}");
    }
    let large = format!(r#"{{"key":"a","value":"{}"}}"#, "x".repeat(600 * 1024));
    assert_eq!(node.request(1, "POST", "/key", &large)?.status, 413);
    assert_eq!(node.get(1, "a", "consistent")?.text(), "1");
    assert_eq!(node.members(1)?, ["node1"]);
    Ok(())
}

#[test]
fn key_endpoint_and_kv_api_share_one_keyspace() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no /key endpoint");
    }
    let node = DemoCluster::bootstrap(1)?;
    node.post(1, "raft", "paxos")?;
    let read = node.request(1, "GET", "/v1/kv/raft", "")?;
    assert_eq!(read.value()?, b"paxos");
    let index = read.index()?;

    let watch = std::thread::scope(|scope| {
        let watch =
            scope.spawn(|| node.request(1, "GET", &format!("/v1/kv/raft?index={index}&wait=60s"), ""));
        node.post(1, "raft", "multi-paxos")?;
        watch
            .join()
            .map_err(|_| anyhow::anyhow!("the watcher thread panicked"))?
    })?;
    assert_eq!(watch.value()?, b"multi-paxos");

    node.request(1, "PUT", "/v1/kv/other", "x")?;
    assert_eq!(node.get(1, "other", "default")?.text(), "x");
    let encoded_key = "%E5%88%86%20%2Fa%3F%26%3D";
    node.post(1, "\u{5206} /a?&=", "\u{5f0f}")?;
    assert_eq!(node.get(1, encoded_key, "default")?.text(), "\u{5f0f}");
    Ok(())
}

#[test]
fn regular_agent_has_no_demo_endpoints() -> Result<()> {
    let server = Server::start()?;
    for target in ["/key?key=a", "/join?id=a&addr=b:1", "/remove?id=a"] {
        assert_eq!(server.get(target)?.status, 404, "{target}");
    }
    Ok(())
}

#[test]
fn redirects_include_cors_headers() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no /key endpoint");
    }
    let mut demo_cluster = DemoCluster::bootstrap(1)?;
    let leader = demo_cluster.haddr(1);
    demo_cluster.add()?;
    demo_cluster.start(2, &["-join", &leader, "-cors=*"])?;
    demo_cluster.await_voter(2)?;

    let response = demo_cluster.get(2, "a", "default")?;
    assert_eq!(
        (response.status, response.header("Access-Control-Allow-Origin")),
        (307, Some("*"))
    );
    Ok(())
}

#[test]
fn invalid_flags_fail_startup() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no raft-kv-demo mode");
    }
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let data = data.to_str().context("the path is not valid UTF-8")?;
    let (raddr, haddr) = (lictor_tests::free_port()?, lictor_tests::free_port()?);
    let (raddr, haddr) = (format!("localhost:{raddr}"), format!("localhost:{haddr}"));
    let dead = format!("localhost:{}", lictor_tests::free_port()?);
    let common = [
        "raft-kv-demo",
        "-raddr",
        &raddr,
        "-haddr",
        &haddr,
        "-data-dir",
        data,
        "-log-level=off",
    ];
    for (flags, expected) in [
        (
            &["-bootstrap", "-join", &dead][..],
            "-bootstrap and -join are mutually exclusive",
        ),
        (
            &["-join", &dead, "-join-timeout=1s"],
            "failed to join the cluster through",
        ),
        (&["-raddr", "8080"], "-raddr: \"8080\""),
        (&["-nope"], "-nope"),
    ] {
        let output = run_binary(&[&common[..], flags].concat())?;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(1), "{flags:?}: {stderr}");
        assert!(stderr.contains(expected), "{flags:?}: {stderr}");
    }
    Ok(())
}
