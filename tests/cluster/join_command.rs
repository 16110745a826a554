//! Clusters that form through `join` at runtime, through join addresses that point in one direction only, or with
//! `bootstrap_expect` on only some servers.

use anyhow::{Result, ensure};
use lictor_tests::{Cluster, Server, join_address, run_binary};

use crate::FAST_PROMOTION_HCL;
use crate::bootstrap::{await_http, await_log_line, await_peers};
use crate::server_maintenance::await_voters;

/// Runs `lictor join` against `agent`, with the address of `other`.
pub(crate) fn join(agent: &Server, other: &Server) -> Result<()> {
    let http = format!("-http-addr={}", agent.http_addr());
    let output = run_binary(&["join", &http, &join_address(other.node_config())])?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

/// Launches one server for each `bootstrap_expect` value, in order. Each pair in `names` gives a server and a
/// server in its `retry_join`.
fn with_servers(
    expects: &[usize],
    names: &[(usize, usize)],
    test: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    Cluster::new(expects.len(), 0)?
        .with_hcl(FAST_PROMOTION_HCL)
        .run_test(|cluster| {
            for (number, &expect) in expects.iter().enumerate() {
                let named = names.iter().filter(|(from, _)| *from == number);
                let retry_join = named
                    .map(|(_, to)| join_address(cluster.node_config_mut(*to)))
                    .collect();
                let node_config = cluster.node_config_mut(number);
                (node_config.bootstrap_expect, node_config.retry_join) = (expect, retry_join);
                cluster.launch(number)?;
                await_http(cluster.server(number))?;
            }
            test(cluster)
        })
}

fn await_one_cluster(cluster: &mut Cluster) -> Result<()> {
    cluster.await_ready()?;
    await_voters(cluster, &cluster.all())?;
    cluster.await_leader(&cluster.all()).map(drop)
}

#[test]
fn join_on_running_servers_forms_one_cluster() -> Result<()> {
    for (expects, joins) in [
        ([3, 3, 3], [(0, 1), (0, 2)]),
        ([0, 0, 3], [(1, 0), (2, 1)]),
        ([1, 0, 3], [(0, 1), (2, 1)]),
    ] {
        with_servers(&expects, &[], |cluster| {
            for (from, to) in joins {
                join(cluster.server(from), cluster.server(to))?;
            }
            await_one_cluster(cluster)
        })?;
    }
    Ok(())
}

#[test]
fn bootstrap_expect_on_one_server_forms_a_cluster_in_either_join_direction() -> Result<()> {
    for expect in [3, 1] {
        for names in [[(1, 0), (2, 0)], [(0, 1), (0, 2)]] {
            with_servers(&[expect, 0, 0], &names, await_one_cluster)?;
        }
    }
    Ok(())
}

#[test]
fn different_values_of_bootstrap_expect_form_no_cluster_and_are_logged() -> Result<()> {
    with_servers(&[3, 2], &[(1, 0)], |cluster| {
        await_log_line(cluster.server(1), &["WARN", "server-0 has bootstrap_expect = 3"])?;
        await_peers(cluster.server(1), 0)
    })
}

#[test]
fn client_agent_introduces_servers_to_each_other() -> Result<()> {
    with_servers(&[3, 3, 3, 0], &[], |cluster| {
        let named: Vec<_> = (0..3)
            .map(|number| join_address(cluster.node_config_mut(number)))
            .collect();
        let mut node_config = lictor_tests::NodeConfig::standalone()?;
        node_config.retry_join = named[..2].to_vec();
        let mut agent = Server::launch(lictor_tests::ServerOptions {
            node_config: Some(node_config),
            client: true,
            ..lictor_tests::ServerOptions::default()
        })?;
        await_http(&agent)?;

        join(&agent, cluster.server(2))?;
        agent.await_ready()?;
        await_voters(cluster, &[0, 1, 2])?;
        join(&agent, cluster.server(3))?;

        await_one_cluster(cluster)
    })
}

#[test]
fn join_does_not_merge_two_clusters() -> Result<()> {
    with_servers(&[1, 1], &[], |cluster| {
        cluster.await_ready()?;
        let other = join_address(cluster.server(1).node_config());

        let response = cluster.server(0).put(&format!("/v1/agent/join/{other}"), "")?;

        let text = response.text();
        ensure!(
            response.status == 500 && text.contains("different clusters"),
            "{text}"
        );
        await_peers(cluster.server(0), 1)?;
        await_peers(cluster.server(1), 1)
    })
}
