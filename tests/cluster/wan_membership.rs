//! WAN membership between the servers of two datacenters.

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cluster, Server, skip, wait_until};
use serde_json::Value;

use crate::{FAST_PROMOTION_HCL, TIMEOUT};

/// Returns the name and status of each WAN member, sorted by name.
fn members(server: &Server, query: &str) -> Result<Vec<(String, u64)>> {
    let members = server.get(&format!("/v1/agent/members?wan=1{query}"))?.json()?;
    let members = members
        .as_array()
        .context("the response has no JSON array of members")?;
    let member = |member: &Value| {
        let name = member["Name"]
            .as_str()
            .context("the response has no Name field")?;
        Ok((
            name.to_owned(),
            member["Status"]
                .as_u64()
                .context("the response has no Status field")?,
        ))
    };
    let mut members: Vec<_> = members.iter().map(member).collect::<Result<_>>()?;
    members.sort();
    Ok(members)
}

fn await_members(server: &Server, expected: &[(&str, u64)]) -> Result<()> {
    let expected: Vec<_> = expected
        .iter()
        .map(|(name, status)| ((*name).to_owned(), *status))
        .collect();
    wait_until("the expected WAN members", TIMEOUT, || {
        let found = members(server, "")?;
        ensure!(found == expected, "{found:?}");
        Ok(Some(()))
    })
}

#[test]
fn wan_join_shares_membership_but_does_not_forward_requests() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let mut other = Cluster::new(1, 1)?.with_hcl("datacenter = \"dc2\"");
    other.node_config_mut(0).name = "far".to_owned();
    Cluster::new(2, 2)?
        .with_hcl(FAST_PROMOTION_HCL)
        .run_test(|cluster| {
            cluster.start()?;
            let agent = cluster.start_client_agent("web-1")?;
            other.run_test(|other| {
                other.start()?;
                let local = cluster.server(0);
                let join = |server: &Server, to: &Server| {
                    let node_config = to.node_config();
                    server.put(
                        &format!(
                            "/v1/agent/join/{}:{}?wan=1",
                            node_config.address, node_config.server_port
                        ),
                        "",
                    )
                };
                await_members(local, &[("server-0.dc1", 1), ("server-1.dc1", 1)])?;

                let joined = join(other.server(0), local)?;

                ensure!(joined.status == 200, "{} {}", joined.status, joined.text());
                let all = [("far.dc2", 1), ("server-0.dc1", 1), ("server-1.dc1", 1)];
                await_members(local, &all)?;
                await_members(other.server(0), &all)?;
                // The second server and the client agent learn about the other datacenter's server only
                // indirectly, from the local server that it joined.
                await_members(cluster.server(1), &all)?;
                await_members(&agent, &all)?;
                let remote_members = members(local, "&filter=Tags.dc+==+dc2")?;
                ensure!(
                    remote_members == [("far.dc2".to_owned(), 1)],
                    "{remote_members:?}"
                );
                let lan = local.get("/v1/agent/members")?.json()?;
                ensure!(lan.as_array().map(Vec::len) == Some(3), "{lan}");
                ensure!(local.get("/v1/catalog/datacenters")?.text() == "[\"dc1\"]");
                ensure!(local.get("/v1/kv/k?dc=dc2")?.status == 500);

                // A WAN join to a server in the same datacenter also succeeds.
                let again = join(cluster.server(1), local)?;
                ensure!(again.status == 200, "{} {}", again.status, again.text());
                let unreachable = local.put("/v1/agent/join/127.0.0.1:1?wan=1", "")?;
                ensure!(
                    unreachable.status == 500 && unreachable.text().contains("Failed to join 127.0.0.1:1: "),
                    "{} {}",
                    unreachable.status,
                    unreachable.text()
                );

                other.server_mut(0).kill()?;
                await_members(local, &[("far.dc2", 4), ("server-0.dc1", 1), ("server-1.dc1", 1)])?;
                // The restarted server has lost its WAN members, and learns them again from the other datacenter.
                other.server_mut(0).relaunch()?;
                await_members(local, &all)?;
                await_members(other.server(0), &all)
            })
        })
}
