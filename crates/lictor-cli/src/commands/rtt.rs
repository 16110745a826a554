//! Implements `rtt`, which estimates the round-trip time between two nodes from their network coordinates.

use lictor_client::{ApiRequest, Client};
use serde::Deserialize;
use serde_json::json;

use super::{CommandError, CommandResult, Ui, print_json};
use crate::args::OutputFormat;
use crate::args::cluster::RttArgs;

/// A Vivaldi network coordinate: a Euclidean position, a height that models the access link, and an
/// adjustment term. All values are in seconds.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Coordinate {
    vec: Vec<f64>,
    adjustment: f64,
    height: f64,
}

impl Coordinate {
    /// Returns the estimated round-trip time to `other`, in seconds.
    fn distance(&self, other: &Self) -> f64 {
        let squares = self.vec.iter().zip(&other.vec).map(|(a, b)| (a - b) * (a - b));
        let raw = squares.sum::<f64>().sqrt() + self.height + other.height;
        let adjusted = raw + self.adjustment + other.adjustment;
        if adjusted > 0.0 { adjusted } else { raw }
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NodeCoordinate {
    node: String,
    coord: Coordinate,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AreaCoordinates {
    datacenter: String,
    #[serde(rename = "AreaID")]
    id: String,
    #[serde(default)]
    coordinates: Vec<NodeCoordinate>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AgentSelf {
    config: AgentSelfConfig,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AgentSelfConfig {
    datacenter: String,
    node_name: String,
}

pub(crate) async fn run(args: &RttArgs, ui: &mut Ui<'_>) -> CommandResult {
    if !(1..=2).contains(&args.nodes.len()) {
        return Err(CommandError("One or two node names must be specified".to_owned()));
    }
    let wan = args.wan == Some(true);
    let client = connect(args, ui).await?;
    let mut names = args.nodes.clone();
    if names.len() == 1 {
        let agent_info: Result<AgentSelf, _> = client.fetch(ApiRequest::get("agent/self")).await;
        let local_agent =
            agent_info.map_err(|error| CommandError(format!("Unable to look up agent info: {error}")))?;
        let local_agent = local_agent.config;
        names.push(if wan {
            format!("{}.{}", local_agent.node_name, local_agent.datacenter)
        } else {
            local_agent.node_name
        });
    }
    let mut coordinates = Vec::new();
    let kind = if wan {
        let parsed: Option<Vec<_>> = names.iter().map(|name| name.rsplit_once('.')).collect();
        let Some(parsed) = parsed else {
            return Err(CommandError(
                "Node names must be specified as <node name>.<datacenter> with -wan".to_owned(),
            ));
        };
        let areas: Vec<AreaCoordinates> = fetch(&client, "coordinate/datacenters").await?;
        for ((node, datacenter), name) in parsed.into_iter().zip(&names) {
            let mut found = areas
                .iter()
                .filter(|area| area.datacenter == datacenter && area.id == "wan")
                .flat_map(|area| &area.coordinates);
            let matches_node = |entry: &&NodeCoordinate| {
                entry.node == node
                    || entry
                        .node
                        .rsplit_once('.')
                        .is_some_and(|(bare_name, _)| bare_name == node)
            };
            coordinates.push(
                found
                    .find(matches_node)
                    .map(|entry| entry.coord.clone())
                    .ok_or(name),
            );
        }
        "WAN"
    } else {
        let entries: Vec<NodeCoordinate> = fetch(&client, "coordinate/nodes").await?;
        for name in &names {
            let found = entries.iter().find(|entry| entry.node == *name);
            coordinates.push(found.map(|entry| entry.coord.clone()).ok_or(name));
        }
        "LAN"
    };
    let coordinates: Result<Vec<Coordinate>, _> = coordinates.into_iter().collect();
    let coordinates =
        coordinates.map_err(|name| CommandError(format!("Could not find a coordinate for node {name:?}")))?;
    let ms = coordinates[0].distance(&coordinates[1]) * 1000.0;
    if args.format == OutputFormat::Json {
        return print_json(ui, &json!({"Nodes": names, "RTTMs": ms, "Coordinates": kind}));
    }
    ui.line(format_args!(
        "Estimated {} <-> {} rtt: {ms:.3} ms (using {kind} coordinates)",
        names[0], names[1]
    ))?;
    Ok(())
}

async fn connect(args: &RttArgs, ui: &mut Ui<'_>) -> Result<Client, CommandError> {
    // WAN coordinates and the default second node come from the agent itself, so `-datacenter` must not name another one.
    if args.wan == Some(true) || args.nodes.len() == 1 {
        ui.local_client(&args.client).await
    } else {
        ui.client(&args.client)
    }
}

async fn fetch<T: serde::de::DeserializeOwned>(client: &Client, path: &str) -> Result<T, CommandError> {
    let found = client.fetch(ApiRequest::get(path)).await;
    found.map_err(|error| CommandError(format!("Error getting coordinates: {error}")))
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    const NODES: &str = r#"[{"Node":"a","Coord":{"Vec":[0.003,0],"Error":1.5,"Adjustment":0,"Height":0.00001}},
        {"Node":"b","Coord":{"Vec":[0,0.004],"Error":1.5,"Adjustment":0.001,"Height":0.00001}}]"#;

    #[test]
    fn rtt_sums_distance_heights_and_adjustments() {
        let result = run("lictor rtt a b", "", &[(200, NODES)]);

        assert_eq!(result.requests, ["GET /v1/coordinate/nodes"]);
        assert_eq!(
            result.out,
            "Estimated a <-> b rtt: 6.020 ms (using LAN coordinates)\n"
        );
    }

    #[test]
    fn single_node_is_measured_from_the_local_agent() {
        let agent_info = r#"{"Config":{"Datacenter":"dc1","NodeName":"a"}}"#;
        let result = run("lictor rtt a", "", &[(200, agent_info), (200, NODES)]);

        assert_eq!(
            result.out,
            "Estimated a <-> a rtt: 0.020 ms (using LAN coordinates)\n"
        );
    }

    #[test]
    fn wan_flag_uses_datacenter_coordinates() {
        let areas = r#"[{"Datacenter":"dc1","AreaID":"wan","Coordinates":[{"Node":"a.dc1","Coord":{"Vec":[0],"Adjustment":0,"Height":0.00001}}]}]"#;
        let result = run("lictor rtt -wan a.dc1 a.dc1", "", &[(200, areas)]);

        assert_eq!(result.requests, ["GET /v1/coordinate/datacenters"]);
        assert_eq!(
            result.out,
            "Estimated a.dc1 <-> a.dc1 rtt: 0.020 ms (using WAN coordinates)\n"
        );
    }

    #[test]
    fn unknown_node_and_extra_arguments_are_errors() {
        let result = run("lictor rtt a c", "", &[(200, NODES)]);
        assert_eq!(
            result.failure.as_deref(),
            Some("Could not find a coordinate for node \"c\"")
        );

        let result = run("lictor rtt a b c", "", &[]);
        assert_eq!(
            result.failure.as_deref(),
            Some("One or two node names must be specified")
        );
    }
}
