//! Implements `maint`, which shows or toggles maintenance mode for the node or a service.

use std::collections::BTreeMap;

use lictor_client::{ApiRequest, Client};
use serde::{Deserialize, Serialize};

use super::{CommandError, CommandResult, Ui, print_json, query_failed};
use crate::args::OutputFormat;
use crate::args::agent_admin::MaintArgs;

/// ID of the check that marks a node as being in maintenance mode.
const NODE_CHECK: &str = "_node_maintenance";
/// ID prefix of the checks that mark a service as being in maintenance mode.
const SERVICE_CHECK_PREFIX: &str = "_service_maintenance:";

#[derive(Debug, Deserialize, Serialize)]
struct Check {
    #[serde(rename = "Node")]
    node: String,
    #[serde(rename = "CheckID")]
    id: String,
    #[serde(rename = "Notes")]
    notes: String,
    #[serde(rename = "ServiceID")]
    service: String,
}

pub(crate) async fn run(args: &MaintArgs, ui: &mut Ui<'_>) -> CommandResult {
    let (enable, disable) = (args.enable == Some(true), args.disable == Some(true));
    let usage_error = |text: &str| Err(CommandError(text.to_owned()));
    if enable && disable {
        return usage_error("Only one of -enable or -disable may be provided");
    }
    if !enable && !args.reason.is_empty() {
        return usage_error("Reason may only be provided with -enable");
    }
    if !enable && !disable && !args.service.is_empty() {
        return usage_error("Service requires either -enable or -disable");
    }
    let client = ui.single_client(&args.client).await?;
    if !enable && !disable {
        return print_status(&client, args.format, ui).await;
    }
    let service = (!args.service.is_empty()).then_some(args.service.as_str());
    let path = match service {
        Some(id) => format!("agent/service/maintenance/{id}"),
        None => "agent/maintenance".to_owned(),
    };
    let reason = (!args.reason.is_empty()).then_some(args.reason.as_str());
    let request = ApiRequest::put(&path, "")
        .with("enable", enable.to_string())
        .with_optional("reason", reason);
    let target = if service.is_some() { "service" } else { "node" };
    let operation = if enable { "enabling" } else { "disabling" };
    let result = client.send(request).await;
    result.map_err(|error| CommandError(format!("Error {operation} {target} maintenance: {error}")))?;
    let new_state = if enable { "enabled" } else { "disabled" };
    match service {
        Some(id) => ui.line(format_args!("Service maintenance is now {new_state} for {id:?}"))?,
        None => ui.line(format_args!("Node maintenance is now {new_state}"))?,
    }
    Ok(())
}

/// Prints the node and services that are in maintenance mode, if any.
async fn print_status(client: &Client, format: OutputFormat, ui: &mut Ui<'_>) -> CommandResult {
    let checks: BTreeMap<String, Check> = client
        .fetch(ApiRequest::get("agent/checks"))
        .await
        .map_err(query_failed)?;
    let mut checks: Vec<_> = checks.into_values().collect();
    checks.retain(|check| check.id == NODE_CHECK || check.id.starts_with(SERVICE_CHECK_PREFIX));
    if format == OutputFormat::Json {
        return print_json(ui, &checks);
    }
    for check in checks {
        if check.id == NODE_CHECK {
            ui.line("Node:")?;
            ui.line(format_args!("  Name:   {}", check.node))?;
        } else {
            ui.line("Service:")?;
            ui.line(format_args!("  ID:     {}", check.service))?;
        }
        ui.line(format_args!("  Reason: {}\n", check.notes))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    #[test]
    fn toggles_node_and_service_maintenance() {
        for (line, expected_request, expected_output) in [
            (
                "lictor maint -enable -reason=why",
                "PUT /v1/agent/maintenance?enable=true&reason=why",
                "Node maintenance is now enabled\n",
            ),
            (
                "lictor maint -disable",
                "PUT /v1/agent/maintenance?enable=false",
                "Node maintenance is now disabled\n",
            ),
            (
                "lictor maint -enable -service=web",
                "PUT /v1/agent/service/maintenance/web?enable=true",
                "Service maintenance is now enabled for \"web\"\n",
            ),
        ] {
            let result = run(line, "", &[(200, "")]);
            assert_eq!(
                (result.requests, result.out.as_str()),
                (vec![expected_request.to_owned()], expected_output)
            );
        }
    }

    #[test]
    fn lists_nodes_and_services_in_maintenance() {
        let checks = r#"{"_node_maintenance":{"Node":"n","CheckID":"_node_maintenance","Notes":"why","ServiceID":""},
            "_service_maintenance:web":{"Node":"n","CheckID":"_service_maintenance:web","Notes":"z","ServiceID":"web"},
            "other":{"Node":"n","CheckID":"other","Notes":"","ServiceID":""}}"#;
        let result = run("lictor maint", "", &[(200, checks)]);

        assert_eq!(
            result.out,
            "Node:\n  Name:   n\n  Reason: why\n\nService:\n  ID:     web\n  Reason: z\n\n"
        );
    }

    #[test]
    fn conflicting_flags_are_rejected() {
        for (line, expected) in [
            (
                "lictor maint -enable -disable",
                "Only one of -enable or -disable may be provided",
            ),
            (
                "lictor maint -disable -reason=x",
                "Reason may only be provided with -enable",
            ),
            (
                "lictor maint -service=x",
                "Service requires either -enable or -disable",
            ),
        ] {
            assert_eq!(run(line, "", &[]).failure.as_deref(), Some(expected));
        }
    }
}
