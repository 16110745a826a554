//! Implements the `operator autopilot` subcommands.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_client::ApiRequest;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{CommandError, CommandResult, Ui};
use crate::args::OutputFormat;
use crate::args::agent_admin::ReportArgs;
use crate::args::operator::{AutopilotCommand, SetConfigArgs};
use crate::args::units::format_duration;
use crate::commands::print_json;

const CONFIG_PATH: &str = "operator/autopilot/configuration";

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AutopilotState {
    healthy: bool,
    failure_tolerance: i64,
    #[serde(default)]
    optimistic_failure_tolerance: i64,
    leader: String,
    #[serde(default)]
    voters: Vec<String>,
    #[serde(default)]
    servers: BTreeMap<String, AutopilotServer>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AutopilotServer {
    name: String,
    address: String,
    version: String,
    status: String,
    #[serde(default)]
    node_type: String,
    node_status: String,
    healthy: bool,
    last_contact: Option<String>,
    last_term: u64,
    last_index: u64,
    not_promoted_reason: Option<String>,
    #[serde(default)]
    meta: Option<BTreeMap<String, String>>,
}

pub(super) async fn run(command: AutopilotCommand, ui: &mut Ui<'_>) -> CommandResult {
    match command {
        AutopilotCommand::GetConfig(args) => get_config(&args, ui).await,
        AutopilotCommand::SetConfig(args) => set_config(args, ui).await,
        AutopilotCommand::State(args) => state(&args, ui).await,
    }
}

async fn get_config(args: &ReportArgs, ui: &mut Ui<'_>) -> CommandResult {
    let found: Result<Map<String, Value>, _> =
        ui.client(&args.client)?.fetch(ApiRequest::get(CONFIG_PATH)).await;
    let settings =
        found.map_err(|error| CommandError(format!("Error querying Autopilot configuration: {error}")))?;
    if args.format == OutputFormat::Json {
        return print_json(ui, &settings);
    }
    for name in [
        "CleanupDeadServers",
        "LastContactThreshold",
        "MaxTrailingLogs",
        "MinQuorum",
        "ServerStabilizationTime",
    ] {
        let value = settings.get(name).map_or(String::new(), |value| match value {
            Value::String(text) => text.clone(),
            other => other.to_string(),
        });
        ui.line(format_args!("{name} = {value}"))?;
    }
    let text = |name: &str| settings.get(name).and_then(Value::as_str).unwrap_or_default();
    let migrations = settings.get("DisableUpgradeMigration").and_then(Value::as_bool);
    ui.line(format_args!(
        "RedundancyZoneTag = {:?}",
        text("RedundancyZoneTag")
    ))?;
    ui.line(format_args!(
        "DisableUpgradeMigration = {}",
        migrations.unwrap_or(false)
    ))?;
    ui.line(format_args!(
        "UpgradeVersionTag = {:?}",
        text("UpgradeVersionTag")
    ))?;
    Ok(())
}

/// Reads the autopilot configuration, applies the given flags, and writes it back with check-and-set.
async fn set_config(args: SetConfigArgs, ui: &mut Ui<'_>) -> CommandResult {
    let client = ui.client(&args.client)?;
    let found: Result<Map<String, Value>, _> = client.fetch(ApiRequest::get(CONFIG_PATH)).await;
    let mut settings =
        found.map_err(|error| CommandError(format!("Error querying Autopilot configuration: {error}")))?;
    let duration = |flag: Option<Duration>| flag.map(|flag| json!(format_duration(flag)));
    for (name, value) in [
        ("CleanupDeadServers", args.cleanup_dead_servers.map(Value::from)),
        ("LastContactThreshold", duration(args.last_contact_threshold)),
        ("MaxTrailingLogs", args.max_trailing_logs.map(Value::from)),
        ("MinQuorum", args.min_quorum.map(Value::from)),
        (
            "ServerStabilizationTime",
            duration(args.server_stabilization_time),
        ),
        ("RedundancyZoneTag", args.redundancy_zone_tag.map(Value::from)),
        (
            "DisableUpgradeMigration",
            args.disable_upgrade_migration.map(Value::from),
        ),
        ("UpgradeVersionTag", args.upgrade_version_tag.map(Value::from)),
    ] {
        if let Some(value) = value {
            settings.insert(name.to_owned(), value);
        }
    }
    let index = settings.get("ModifyIndex").and_then(Value::as_u64).unwrap_or(0);
    let request =
        ApiRequest::put(CONFIG_PATH, Value::Object(settings).to_string()).with("cas", index.to_string());
    let written = client.send(request).await;
    let written =
        written.map_err(|error| CommandError(format!("Error setting Autopilot configuration: {error}")))?;
    if !written.is_true() {
        return Err(CommandError(
            "Configuration could not be atomically updated, please try again".to_owned(),
        ));
    }
    ui.line("Configuration updated!")?;
    Ok(())
}

async fn state(args: &ReportArgs, ui: &mut Ui<'_>) -> CommandResult {
    let client = ui.client(&args.client)?;
    let failed = |error| CommandError(format!("Error querying Autopilot state: {error}"));
    let response = client.send(ApiRequest::get("operator/autopilot/state")).await;
    let response = response
        .and_then(lictor_client::ApiResponse::require_found)
        .map_err(failed)?;
    if args.format == OutputFormat::Json {
        return print_json(ui, &response.json::<Value>().map_err(failed)?);
    }
    let state: AutopilotState = response.json().map_err(failed)?;
    ui.line(format_args!("Healthy:                      {}", state.healthy))?;
    ui.line(format_args!(
        "Failure Tolerance:            {}",
        state.failure_tolerance
    ))?;
    ui.line(format_args!(
        "Optimistic Failure Tolerance: {}",
        state.optimistic_failure_tolerance
    ))?;
    ui.line(format_args!("Leader:                       {}", state.leader))?;
    ui.line("Voters:")?;
    for id in &state.voters {
        ui.line(format_args!("   {id}"))?;
    }
    ui.line("Servers:")?;
    for (id, server) in &state.servers {
        print_server(id, server, ui)?;
    }
    ui.line("")?;
    Ok(())
}

fn print_server(id: &str, server: &AutopilotServer, ui: &mut Ui<'_>) -> CommandResult {
    ui.line(format_args!("   {id}"))?;
    for (name, value) in [
        ("Name", server.name.clone()),
        ("Address", server.address.clone()),
        ("Version", server.version.clone()),
        ("Status", server.status.clone()),
        ("Node Type", server.node_type.clone()),
        ("Node Status", server.node_status.clone()),
        ("Healthy", server.healthy.to_string()),
        (
            "Last Contact",
            server.last_contact.clone().unwrap_or_else(|| "<none>".to_owned()),
        ),
        ("Last Term", server.last_term.to_string()),
        ("Last Index", server.last_index.to_string()),
    ] {
        ui.line(format_args!("      {:16} {value}", format!("{name}:")))?;
    }
    if let Some(reason) = &server.not_promoted_reason {
        ui.line(format_args!("      Not Promoted:    {reason}"))?;
    }
    if let Some(meta) = server.meta.as_ref().filter(|meta| !meta.is_empty()) {
        ui.line("      Meta")?;
        for (name, value) in meta {
            ui.line(format_args!("         {name:?}: {value:?}"))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    const CONFIG_JSON: &str = r#"{"CleanupDeadServers":true,"LastContactThreshold":"200ms","MaxTrailingLogs":250,"MinQuorum":0,
        "ServerStabilizationTime":"10s","RedundancyZoneTag":"","DisableUpgradeMigration":false,"UpgradeVersionTag":"",
        "CreateIndex":4,"ModifyIndex":40}"#;

    #[test]
    fn get_config_prints_the_settings() {
        let result = run("lictor operator autopilot get-config", "", &[(200, CONFIG_JSON)]);

        assert_eq!(result.requests, ["GET /v1/operator/autopilot/configuration"]);
        let expected_output = "CleanupDeadServers = true\nLastContactThreshold = 200ms\nMaxTrailingLogs = 250\nMinQuorum = 0\n\
                     ServerStabilizationTime = 10s\nRedundancyZoneTag = \"\"\nDisableUpgradeMigration = false\n\
                     UpgradeVersionTag = \"\"\n";
        assert_eq!(result.out, expected_output);
    }

    #[test]
    fn set_config_changes_only_given_flags_using_cas() {
        let line = "lictor operator autopilot set-config -cleanup-dead-servers=false -server-stabilization-time=20s -min-quorum=3";
        let result = run(line, "", &[(200, CONFIG_JSON), (200, "true")]);

        assert_eq!(result.out, "Configuration updated!\n");
        let written = &result.requests[1];
        let (target, body) = written
            .split_once(" {")
            .expect("the request should have a JSON body");
        assert_eq!(target, "PUT /v1/operator/autopilot/configuration?cas=40");
        let body: serde_json::Value =
            serde_json::from_str(&format!("{{{body}")).expect("the body should be valid JSON");
        assert_eq!(body["CleanupDeadServers"], false);
        assert_eq!(body["ServerStabilizationTime"], "20s");
        assert_eq!(body["MinQuorum"], 3);
        assert_eq!(body["MaxTrailingLogs"], 250);

        let result = run(line, "", &[(200, CONFIG_JSON), (200, "false")]);
        assert!(
            result
                .failure
                .expect("a failed check-and-set should be an error")
                .contains("try again")
        );
    }

    #[test]
    fn state_is_printed_as_text_or_json() {
        let response = r#"{"Healthy":true,"FailureTolerance":1,"OptimisticFailureTolerance":1,"Leader":"i-1","Voters":["i-1"],
            "Servers":{"i-1":{"ID":"i-1","Name":"n","Address":"127.0.0.1:1","NodeStatus":"alive","Version":"1.20.6",
            "LastContact":"0s","LastTerm":2,"LastIndex":37,"Healthy":true,"Status":"leader","NodeType":"voter","Meta":{"a":"b"}}}}"#;
        let result = run("lictor operator autopilot state", "", &[(200, response)]);
        let expected_output = "Healthy:                      true\nFailure Tolerance:            1\nOptimistic Failure Tolerance: 1\n\
                     Leader:                       i-1\nVoters:\n   i-1\nServers:\n   i-1\n      Name:            n\n\
                     \x20     Address:         127.0.0.1:1\n      Version:         1.20.6\n      Status:          leader\n\
                     \x20     Node Type:       voter\n      Node Status:     alive\n      Healthy:         true\n\
                     \x20     Last Contact:    0s\n      Last Term:       2\n      Last Index:      37\n      Meta\n\
                     \x20        \"a\": \"b\"\n\n";
        assert_eq!(result.out, expected_output);

        let result = run(
            "lictor operator autopilot state -format=json",
            "",
            &[(200, response)],
        );
        assert!(
            result.out.starts_with("{\n    \"Healthy\": true,\n"),
            "{}",
            result.out
        );
    }
}
