//! Data that Lictor stores and returns without acting on it: network coordinates and autopilot's Enterprise settings.

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cli, Response, Server};
use serde_json::json;

use crate::with_cluster;

pub(crate) fn set_coordinate(server: &Server, node: &str, height: f64) -> Result<Response> {
    let coordinate = json!({"Vec": ([0.5; 8]), "Error": 1.5, "Adjustment": 0.0, "Height": height});
    server.put(
        "/v1/coordinate/update",
        json!({"Node": node, "Coord": coordinate}).to_string(),
    )
}

#[test]
fn coordinate_is_replicated_wakes_queries_and_survives_a_restart() -> Result<()> {
    with_cluster(3, |cluster| {
        let (writer, reader) = (cluster.server(0), cluster.server(1));
        let node = writer.node().to_owned();
        let of_node = format!("/v1/coordinate/node/{node}");
        let registered_at =
            reader.get(&format!("/v1/catalog/node/{node}"))?.json()?["Node"]["ModifyIndex"].clone();
        let mut queries = Vec::new();
        for path in [&of_node, "/v1/coordinate/nodes"] {
            queries.push(reader.spawn_get(format!("{path}?wait=60s&index={}", reader.get(path)?.index()?)));
        }
        reader.await_waiting_requests(2)?;

        ensure!(set_coordinate(writer, &node, 0.25)?.status == 200);

        for query in queries {
            let response = query.join().ok().context("the thread panicked")??;
            assert_eq!(response.json()?[0]["Coord"]["Height"], 0.25);
        }
        // The restarted server compares its node with the catalog, and must find nothing to correct.
        cluster.server_mut(0).crash_and_restart()?;
        let writer = cluster.server(0);
        assert_eq!(writer.get(&of_node)?.json()?[0]["Coord"]["Height"], 0.25);
        ensure!(
            writer
                .put("/v1/agent/service/register", r#"{"Name": "web"}"#)?
                .status
                == 200
        );
        assert_eq!(
            writer.get(&format!("/v1/catalog/node/{node}"))?.json()?["Node"]["ModifyIndex"],
            registered_at
        );
        Ok(())
    })
}

#[test]
fn autopilot_keeps_enterprise_settings_and_takes_gos_boolean_forms() -> Result<()> {
    with_cluster(3, |cluster| {
        let cli = Cli::lictor(cluster.server(0))?;
        let set = |flags: &[&str]| {
            cli.output(&[&["operator", "autopilot", "set-config"], flags].concat())?;
            cluster
                .server(1)
                .get("/v1/operator/autopilot/configuration")?
                .json()
        };

        set(&[
            "-redundancy-zone-tag=zone",
            "-upgrade-version-tag=build",
            "-disable-upgrade-migration",
        ])?;

        for (value, expected) in [("=False", false), ("", true), ("=0", false), ("=1", true)] {
            let config = set(&[&format!("-cleanup-dead-servers{value}")])?;
            assert_eq!(config["CleanupDeadServers"], expected, "{value}");
            let fields = [
                "RedundancyZoneTag",
                "UpgradeVersionTag",
                "DisableUpgradeMigration",
            ];
            assert_eq!(
                fields.map(|name| config[name].clone()),
                [json!("zone"), json!("build"), json!(true)]
            );
        }
        Ok(())
    })
}
