//! Implements `operator version`, which shows the version of each server and the cluster version, the feature
//! level that all servers support.

use lictor_client::ApiRequest;
use serde::Deserialize;

use super::{CommandResult, Ui};
use crate::args::OutputFormat;
use crate::args::agent_admin::ReportArgs;
use crate::commands::table_output::print_table;
use crate::commands::{decode, print_json, query_failed};

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct VersionReport {
    level: u32,
    servers: Vec<ServerVersion>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ServerVersion {
    node: String,
    version: String,
    level: u32,
}

pub(super) async fn run(args: &ReportArgs, ui: &mut Ui<'_>) -> CommandResult {
    let client = ui.client(&args.client)?;
    let response = client.fetch(ApiRequest::get("operator/version")).await;
    let report: serde_json::Value = response.map_err(query_failed)?;
    if args.format == OutputFormat::Json {
        return print_json(ui, &report);
    }
    let VersionReport { level, servers } = decode(&report)?;
    let highest = servers.iter().map(|server| server.level).max().unwrap_or(level);
    let behind = servers.iter().filter(|server| server.level < highest);
    let behind: Vec<_> = behind.map(|server| server.node.as_str()).collect();
    let status = if behind.is_empty() {
        "supported by all servers".to_owned()
    } else {
        format!("upgrade these servers to raise it: {}", behind.join(", "))
    };
    ui.line(format_args!("Cluster version {level}: {status}\n"))?;
    let header = ["Node", "Build", "Max Cluster Version"].map(str::to_owned);
    let row = |server: ServerVersion| [server.node, server.version, server.level.to_string()];
    let rows: Vec<_> = std::iter::once(header)
        .chain(servers.into_iter().map(row))
        .collect();
    print_table(ui, &rows)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    #[test]
    fn lists_servers_that_block_a_cluster_version_upgrade() {
        let response = r#"{"Level":0,"Servers":[
            {"ID":"i-1","Node":"n1","Version":"0.2.0","Level":1},
            {"ID":"i-2","Node":"n2","Version":"0.1.0","Level":0}]}"#;
        let result = run("lictor operator version", "", &[(200, response)]);

        assert_eq!(result.requests, ["GET /v1/operator/version"]);
        let expected = "Cluster version 0: upgrade these servers to raise it: n2\n\nNode  Build  Max Cluster \
         Version\nn1    0.2.0  1\nn2    0.1.0  0\n";
        assert_eq!(result.out, expected);

        let single_server = r#"{"Level":1,"Servers":[{"ID":"i-1","Node":"n1","Version":"0.2.0","Level":1}]}"#;
        let result = run("lictor operator version", "", &[(200, single_server)]);
        assert!(
            result
                .out
                .starts_with("Cluster version 1: supported by all servers\n"),
            "{}",
            result.out
        );
    }
}
