//! Membership changes through the Raft-KV-Demo compatibility API: nodes that join, stop, crash, are removed
//! and rejoin.

use anyhow::{Context, Result, ensure};
use lictor_tests::{is_consul, skip, wait_until};
use rustix::process::Signal;

use super::demo_cluster::{DemoCluster, TIMEOUT};

#[test]
fn shortest_join_timeout_allows_one_attempt() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no /join endpoint");
    }
    let mut nodes = DemoCluster::bootstrap(1)?;
    nodes.add()?;

    nodes.start(2, &["-join", &nodes.haddr(1), "-join-timeout=1ns"])?;

    nodes.await_voter(2)
}

#[test]
fn followers_redirect_requests_to_the_leader() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no /key endpoint");
    }
    let nodes = DemoCluster::bootstrap(3)?;
    nodes.post(1, "raft", "paxos")?;
    let leader = nodes.haddr(1);
    let body = r#"{"key":"via","value":"follower"}"#;
    let join = format!("/join?id=node3&addr={}", nodes.raddr(3));
    for follower in [2, 3] {
        for (method, target, body) in [
            ("GET", "/key?key=raft&level=default", ""),
            ("GET", "/key/?level=consistent&key=ra%66t&x", ""),
            ("GET", "/key?key=nothing", ""),
            ("POST", "/key", body),
            ("DELETE", "/key/?key=raft", ""),
            ("GET", &join, ""),
            ("GET", "/remove?id=nobody", ""),
        ] {
            let response = nodes.request(follower, method, target, body)?;
            assert_eq!(response.status, 307, "{method} {target}");
            assert_eq!(
                response.header("Location"),
                Some(format!("http://{leader}{target}").as_str()),
                "{method}"
            );
            assert!(response.body.is_empty(), "{method} {target}");
        }
    }
    assert_eq!(
        nodes.get(1, "via", "consistent")?.status,
        404,
        "a redirected write should not be stored"
    );

    assert_eq!(
        nodes.request_following_redirects(3, "POST", "/key", body)?.status,
        200
    );
    assert_eq!(
        nodes
            .request_following_redirects(2, "GET", "/key?key=via&level=consistent", "")?
            .text(),
        "follower"
    );
    assert_eq!(
        nodes.request_following_redirects(2, "GET", &join, "")?.status,
        200,
        "joining an existing member should succeed"
    );
    nodes.await_value(&[1, 2, 3], "via", "follower")?;
    assert_eq!(
        nodes
            .request_following_redirects(3, "DELETE", "/key/?key=via", "")?
            .status,
        200
    );
    assert_eq!(nodes.get(1, "via", "consistent")?.status, 404);
    Ok(())
}

#[test]
fn nodes_restart_with_or_without_bootstrap_and_join_flags() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no /key endpoint");
    }
    let mut nodes = DemoCluster::bootstrap(3)?;
    nodes.post(1, "raft", "paxos")?;
    nodes.stop(2)?;
    assert_eq!(nodes.post(1, "while-down", "1")?.status, 200);
    nodes.start(2, &[])?;
    nodes.await_value(&[2], "while-down", "1")?;

    for number in [1, 2, 3] {
        nodes.stop(number)?;
    }
    // A node that is already a cluster member ignores both `-bootstrap` and `-join`.
    let member = nodes.haddr(2);
    nodes.start(1, &["-bootstrap", "-join", &member])?;
    nodes.start(2, &["-join", &member])?;
    nodes.start(3, &[])?;

    let leader = nodes.await_leader(&[1, 2, 3])?;
    assert_eq!(nodes.get(leader, "raft", "consistent")?.text(), "paxos");
    assert_eq!(nodes.members(leader)?, ["node1", "node2", "node3"]);
    Ok(())
}

#[test]
fn node_without_flags_waits_to_be_joined() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no /join endpoint");
    }
    let mut nodes = DemoCluster::bootstrap(2)?;
    nodes.add()?;
    nodes.post(1, "raft", "paxos")?;
    nodes.start(3, &[])?;
    assert_eq!(nodes.get(3, "raft", "stale")?.status, 404);
    let rejected = nodes.post(3, "raft", "x")?;
    assert_eq!(
        (rejected.status, rejected.header("Retry-After")),
        (503, Some("1"))
    );

    let misnamed =
        nodes.request_following_redirects(2, "GET", &format!("/join?id=x&addr={}", nodes.raddr(3)), "")?;
    assert_eq!(misnamed.status, 500);
    assert_eq!(nodes.members(1)?, ["node1", "node2"]);
    let target = format!("/join?id=node3&addr={}", nodes.raddr(3));
    let joined = nodes.request_following_redirects(2, "POST", &target, "")?;
    assert_eq!((joined.status, joined.body.len()), (200, 0));

    nodes.await_value(&[3], "raft", "paxos")?;
    let response = nodes.get(3, "raft", "default")?;
    assert_eq!(
        response.header("Location"),
        Some(format!("http://{}/key?key=raft&level=default", nodes.haddr(1)).as_str())
    );
    nodes.await_voter(3)
}

#[test]
fn failed_join_leaves_single_node_cluster_available() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no /join endpoint");
    }
    let mut nodes = DemoCluster::bootstrap(1)?;
    nodes.add()?;
    let dead = format!("/join?id=node2&addr={}", nodes.raddr(2));
    assert_eq!(nodes.request(1, "GET", &dead, "")?.status, 500);
    let address_in_use = format!("/join?id=node2&addr={}", nodes.raddr(1));
    assert_eq!(nodes.request(1, "GET", &address_in_use, "")?.status, 500);
    let join_self = format!("/join?id=node1&addr={}", nodes.raddr(1));
    assert_eq!(nodes.request(1, "GET", &join_self, "")?.status, 200);

    assert_eq!(nodes.post(1, "still", "here")?.status, 200);
    assert_eq!(nodes.get(1, "still", "consistent")?.text(), "here");
    assert_eq!(nodes.members(1)?, ["node1"]);
    Ok(())
}

#[test]
fn removed_node_does_not_disrupt_cluster_and_can_rejoin() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no /remove endpoint");
    }
    let mut nodes = DemoCluster::bootstrap(3)?;
    nodes.post(1, "raft", "paxos")?;
    nodes.await_value(&[3], "raft", "paxos")?;
    assert_eq!(
        nodes
            .request_following_redirects(2, "GET", "/remove?id=node3", "")?
            .status,
        200
    );
    assert_eq!(nodes.members(1)?, ["node1", "node2"]);
    nodes.post(1, "raft", "multi-paxos")?;

    assert_eq!(nodes.get(3, "raft", "stale")?.text(), "paxos");
    wait_until("the removed node to learn of its removal", TIMEOUT, || {
        Ok((nodes.get(3, "raft", "default")?.status == 503).then_some(()))
    })?;
    for (method, target) in [
        ("GET", "/key?key=raft&level=consistent"),
        ("DELETE", "/key?key=raft"),
    ] {
        assert_eq!(
            nodes.request(3, method, target, "")?.status,
            503,
            "{method} {target}"
        );
    }
    assert_eq!(
        nodes.await_leader(&[1])?,
        1,
        "the removed node should not cause an election"
    );
    assert_eq!(
        nodes.request(1, "GET", "/remove?id=node3", "")?.status,
        200,
        "removing the node again should succeed"
    );

    let join = format!("/join?id=node3&addr={}", nodes.raddr(3));
    assert_eq!(nodes.request(1, "GET", &join, "")?.status, 200);
    nodes.await_value(&[3], "raft", "multi-paxos")?;

    // A removed and stopped node can also rejoin with `-join`, through a follower.
    assert_eq!(nodes.request(1, "GET", "/remove?id=node3", "")?.status, 200);
    nodes.stop(3)?;
    nodes.post(1, "raft", "zab")?;
    let member = nodes.haddr(2);
    nodes.start(3, &["-join", &member])?;
    nodes.await_value(&[3], "raft", "zab")?;
    nodes.await_voter(3)
}

#[test]
fn removed_node_rejoins_under_unknown_leader() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no /remove endpoint");
    }
    let mut nodes = DemoCluster::bootstrap(3)?;
    assert_eq!(nodes.request(1, "GET", "/remove?id=node3", "")?.status, 200);
    nodes.add()?;
    let member = nodes.haddr(1);
    nodes.start(4, &["-join", &member])?;
    nodes.await_voter(4)?;
    wait_until("node4 to become the leader", TIMEOUT, || {
        let leader = nodes.await_leader(&[1, 2, 4])?;
        if leader != 4 {
            nodes.transfer_leadership(leader, 4)?;
        }
        Ok((leader == 4).then_some(()))
    })?;

    let join = format!("/join?id=node3&addr={}", nodes.raddr(3));
    assert_eq!(
        nodes.request_following_redirects(2, "GET", &join, "")?.status,
        200
    );
    assert_eq!(nodes.post(4, "raft", "paxos")?.status, 200);
    nodes.await_value(&[3], "raft", "paxos")
}

#[test]
fn wiped_node_replaces_its_old_member_entry() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no /join endpoint");
    }
    let mut nodes = DemoCluster::bootstrap(3)?;
    nodes.post(1, "raft", "paxos")?;
    nodes.kill(3)?;
    nodes.wipe(3)?;

    let member = nodes.haddr(1);
    nodes.start(3, &["-join", &member])?;

    nodes.await_voter(3)?;
    nodes.await_value(&[3], "raft", "paxos")?;
    assert_eq!(nodes.members(1)?, ["node1", "node2", "node3"]);
    Ok(())
}

#[test]
fn leader_crash_loses_no_writes() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no /key endpoint");
    }
    let mut nodes = DemoCluster::bootstrap(3)?;
    for number in 0..20 {
        assert_eq!(nodes.post(1, &format!("k{number}"), "v")?.status, 200);
    }
    nodes.kill(1)?;

    let leader = nodes.await_leader(&[2, 3])?;
    for number in 0..20 {
        let response = nodes.get(leader, &format!("k{number}"), "consistent")?;
        assert_eq!(response.text(), "v", "k{number}");
    }
    assert_eq!(
        nodes
            .request_following_redirects(5 - leader, "POST", "/key", r#"{"key":"after","value":"1"}"#)?
            .status,
        200
    );
    nodes.start(1, &[])?;
    nodes.await_value(&[1], "after", "1")
}

#[test]
fn leader_can_be_removed_until_one_node_remains() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no /remove endpoint");
    }
    let nodes = DemoCluster::bootstrap(3)?;
    nodes.post(1, "raft", "paxos")?;
    assert_eq!(nodes.request(1, "GET", "/remove?id=node1", "")?.status, 200);

    let leader = nodes.await_leader(&[2, 3])?;
    let other = 5 - leader;
    assert_eq!(nodes.post(leader, "raft", "zab")?.status, 200);
    assert_eq!(nodes.get(1, "raft", "stale")?.text(), "paxos");
    let remove_other = format!("/remove?id={}", DemoCluster::name(other));
    assert_eq!(nodes.request(leader, "GET", &remove_other, "")?.status, 200);
    assert_eq!(nodes.post(leader, "alone", "1")?.status, 200);
    let last = format!("/remove?id={}", DemoCluster::name(leader));
    assert_eq!(nodes.request(leader, "GET", &last, "")?.status, 500);
    assert_eq!(nodes.get(leader, "alone", "consistent")?.text(), "1");
    Ok(())
}

#[test]
fn without_quorum_only_stale_reads_succeed() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no /key endpoint");
    }
    let mut nodes = DemoCluster::bootstrap(2)?;
    nodes.post(1, "raft", "paxos")?;
    nodes.kill(2)?;

    let rejected = nodes.post(1, "raft", "lost")?;
    assert_eq!(
        (rejected.status, rejected.header("Retry-After")),
        (503, Some("1"))
    );
    for level in ["default", "consistent"] {
        assert_eq!(nodes.get(1, "raft", level)?.status, 503, "{level}");
    }
    assert_eq!(nodes.get(1, "raft", "stale")?.status, 200);
    nodes.start(2, &[])?;
    let leader = nodes.await_leader(&[1, 2])?;
    assert_eq!(nodes.post(leader, "raft", "zab")?.status, 200);
    Ok(())
}

/// A leader that was paused during an election returns old values only for stale reads.
#[test]
fn resumed_old_leader_serves_no_stale_values() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no /key endpoint");
    }
    let nodes = DemoCluster::bootstrap(3)?;
    nodes.post(1, "raft", "old")?;
    nodes.signal(1, Signal::STOP)?;
    let leader = nodes.await_leader(&[2, 3])?;
    assert_eq!(nodes.post(leader, "raft", "new")?.status, 200);
    assert_eq!(nodes.get(5 - leader, "raft", "default")?.status, 307);
    nodes.signal(1, Signal::CONT)?;

    for level in ["default", "consistent"] {
        let response = nodes.get(1, "raft", level)?;
        let is_up_to_date = match response.status {
            200 => response.text() == "new",
            307 | 503 => true,
            _ => false,
        };
        ensure!(is_up_to_date, "{level}: {} {}", response.status, response.text());
    }
    assert_eq!(
        nodes
            .request_following_redirects(1, "GET", "/key?key=raft&level=consistent", "")?
            .text(),
        "new"
    );
    nodes.await_value(&[1], "raft", "new")
}

#[test]
fn redirect_uses_current_http_address_of_leader() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no /key endpoint");
    }
    let mut nodes = DemoCluster::bootstrap(3)?;
    nodes.stop(1)?;
    let leader = nodes.await_leader(&[2, 3])?;
    nodes.stop(leader)?;
    nodes.change_http_port(leader)?;
    nodes.start(leader, &[])?;
    nodes.start(1, &[])?;

    // The other nodes know the current leader's HTTP address, even if it has changed.
    let write_response = wait_until("a write to succeed", TIMEOUT, || {
        let write_response =
            nodes.request_following_redirects(5 - leader, "POST", "/key", r#"{"key":"a","value":"1"}"#)?;
        Ok((write_response.status == 200).then_some(write_response))
    })?;
    assert!(write_response.body.is_empty());
    wait_until("redirects to use the new HTTP address", TIMEOUT, || {
        let to = nodes.await_leader(&[1, 2, 3])?;
        if to != leader {
            nodes.transfer_leadership(to, leader)?;
            return Ok(None);
        }
        let response = nodes.get(5 - leader, "a", "default")?;
        let location = response
            .header("Location")
            .context("the response is not a redirect")?;
        Ok(location
            .starts_with(&format!("http://{}/", nodes.haddr(leader)))
            .then_some(()))
    })
}

/// An address passed to `/join` takes precedence over the one that the node advertises.
#[test]
fn join_can_override_the_http_address() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no /join endpoint");
    }
    let mut nodes = DemoCluster::bootstrap(1)?;
    nodes.add()?;
    nodes.start(2, &[])?;
    let target = format!("/join?id=node2&addr={}&http=front.example:80", nodes.raddr(2));
    assert_eq!(nodes.request(1, "GET", &target, "")?.status, 200);
    assert_eq!(nodes.request(1, "GET", "/remove?id=node1", "")?.status, 200);
    assert_eq!(nodes.await_leader(&[2])?, 2);
    let rejoin = format!("/join?id=node1&addr={}", nodes.raddr(1));
    assert_eq!(nodes.request(2, "GET", &rejoin, "")?.status, 200);

    let location = wait_until("the follower to redirect to the leader", TIMEOUT, || {
        Ok(nodes
            .get(1, "a", "default")?
            .header("Location")
            .map(str::to_owned))
    })?;
    assert_eq!(location, "http://front.example:80/key?key=a&level=default");
    Ok(())
}
