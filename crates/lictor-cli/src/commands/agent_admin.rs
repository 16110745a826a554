//! Implements the `info` and `reload` commands, and a stub for the unsupported `exec` command.

use std::collections::BTreeMap;

use lictor_client::ApiRequest;
use serde::Deserialize;

use super::{CommandError, CommandResult, Ui, print_json};
use crate::args::OutputFormat;
use crate::args::agent_admin::{InfoArgs, ReloadArgs};

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AgentSelf {
    #[serde(default)]
    stats: BTreeMap<String, BTreeMap<String, String>>,
}

pub(crate) async fn info(args: &InfoArgs, ui: &mut Ui<'_>) -> CommandResult {
    let is_json = args.report.format == OutputFormat::Json;
    let explain = (is_json || args.lictor_version == Some(true)).then_some("");
    let request = ApiRequest::get("agent/self").with_optional("explain", explain);
    let agent_info: Result<AgentSelf, _> = ui.local_client(&args.report.client).await?.fetch(request).await;
    let agent_info = agent_info.map_err(|error| CommandError(format!("Error querying agent: {error}")))?;
    if is_json {
        return print_json(ui, &agent_info.stats);
    }
    for (group, values) in &agent_info.stats {
        ui.line(format_args!("{group}:"))?;
        for (name, value) in values {
            ui.line(format_args!("\t{name} = {value}"))?;
        }
    }
    Ok(())
}

pub(crate) async fn reload(args: &ReloadArgs, ui: &mut Ui<'_>) -> CommandResult {
    let client = ui.single_client(&args.client).await?;
    let reloaded = client.send(ApiRequest::put("agent/reload", "")).await;
    let response = reloaded.map_err(|error| CommandError(format!("Error reloading: {error}")))?;
    ui.line("Configuration reload triggered")?;
    if let Some(keys) = response.header("X-Lictor-Needs-Restart") {
        ui.warn(format_args!(
            "Warning: these changed keys were not applied, and need a restart of the agent: {keys}"
        ))?;
    }
    Ok(())
}

/// Always fails. Lictor deliberately does not support remote command execution.
pub(crate) fn exec() -> CommandResult {
    Err(CommandError(
        "exec is not supported: Lictor does not run commands on other hosts".to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    #[test]
    fn info_prints_sorted_sections() {
        let agent_info =
            r#"{"Config":{},"Stats":{"raft":{"term":"2","state":"Leader"},"agent":{"checks":"0"}}}"#;
        let result = run("lictor info", "", &[(200, agent_info)]);

        assert_eq!(result.requests, ["GET /v1/agent/self"]);
        assert_eq!(
            result.out,
            "agent:\n\tchecks = 0\nraft:\n\tstate = Leader\n\tterm = 2\n"
        );
    }

    #[test]
    fn reload_reports_the_agent_response() {
        let result = run("lictor reload", "", &[(200, "")]);
        assert_eq!(result.requests, ["PUT /v1/agent/reload"]);
        assert_eq!(result.out, "Configuration reload triggered\n");

        let result = run("lictor reload", "", &[(500, "bad file")]);
        assert_eq!(
            result.failure.as_deref(),
            Some("Error reloading: Unexpected response code: 500 (bad file)")
        );
    }

    #[test]
    fn exec_fails_with_a_one_line_message() {
        let result = run("lictor exec -node=a uptime", "", &[]);

        let error = result.failure.expect("the command should fail");
        assert!(
            error.starts_with("exec is not supported") && !error.contains('\n'),
            "{error}"
        );
    }
}
