//! Implements `monitor`, which streams an agent's log to standard output.

use std::io::Write as _;

use lictor_client::ApiRequest;

use super::signals::ShutdownSignals;
use super::{CommandError, CommandResult, Ui};
use crate::args::OutputFormat;
use crate::args::agent_admin::MonitorArgs;

pub(crate) async fn run(args: &MonitorArgs, ui: &mut Ui<'_>) -> CommandResult {
    let client = ui.single_client(&args.client).await?;
    let mut signals = ShutdownSignals::new()?;
    let json = (args.log_json == Some(true) || args.format == OutputFormat::Json).then_some("true");
    let request = ApiRequest::get("agent/monitor")
        .with_optional("logjson", json)
        .with("loglevel", args.log_level.as_deref().unwrap_or("INFO"));
    let start_failed = |error| CommandError(format!("Error starting monitor: {error}"));
    let mut log = tokio::select! {
        log = client.stream(request) => log.map_err(start_failed)?,
        () = signals.next() => return Ok(()),
    };
    loop {
        let chunk = tokio::select! {
            chunk = log.next() => chunk,
            () = signals.next() => return Ok(()),
        };
        let Ok(Some(chunk)) = chunk else {
            return Err(CommandError(
                "The agent closed the log stream; it may have shut down.".to_owned(),
            ));
        };
        ui.out.write_all(&chunk)?;
        ui.out.flush()?;
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    #[test]
    fn prints_logs_until_the_agent_closes_the_stream() {
        for json in ["-log-json", "-format=json"] {
            let result = run(
                &format!("lictor monitor -log-level=debug {json}"),
                "",
                &[(200, "one\ntwo\n")],
            );

            assert_eq!(
                result.requests,
                ["GET /v1/agent/monitor?logjson=true&loglevel=debug"]
            );
            assert_eq!((result.out.as_str(), result.code), ("one\ntwo\n", 1));
        }
    }

    #[test]
    fn unknown_log_level_returns_the_agent_error() {
        let result = run(
            "lictor monitor -log-level=zz",
            "",
            &[(400, "Unknown log level: zz")],
        );

        let expected = "Error starting monitor: Unexpected response code: 400 (Unknown log level: zz)";
        assert_eq!(result.failure.as_deref(), Some(expected));
    }
}
