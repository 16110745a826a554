//! Implements the `join`, `leave` and `force-leave` commands.

use lictor_client::ApiRequest;

use super::{CommandError, CommandResult, Ui};
use crate::args::cluster::{ForceLeaveArgs, JoinArgs, LeaveArgs};

pub(crate) async fn join(args: &JoinArgs, ui: &mut Ui<'_>) -> CommandResult {
    if args.addresses.is_empty() {
        return Err(CommandError(
            "At least one address to join must be specified.".to_owned(),
        ));
    }
    let client = ui.single_client(&args.client).await?;
    let mut joined = 0;
    for address in &args.addresses {
        let path = format!("agent/join/{address}");
        match client
            .send(ApiRequest::put(&path, "").with_flag("wan", args.wan))
            .await
        {
            Ok(_) => joined += 1,
            Err(error) => ui.warn(format_args!("Error joining address '{address}': {error}"))?,
        }
    }
    if joined == 0 {
        return Err(CommandError("Failed to join any nodes.".to_owned()));
    }
    ui.line(format_args!(
        "Successfully joined cluster by contacting {joined} nodes."
    ))?;
    Ok(())
}

pub(crate) async fn leave(args: &LeaveArgs, ui: &mut Ui<'_>) -> CommandResult {
    if !args.rest.is_empty() {
        return Err(CommandError(format!(
            "Error found unexpected args: [{}]",
            args.rest.join(" ")
        )));
    }
    let client = ui.single_client(&args.client).await?;
    let result = client.send(ApiRequest::put("agent/leave", "")).await;
    result.map_err(|error| CommandError(format!("Error leaving: {error}")))?;
    ui.line("Graceful leave complete")?;
    Ok(())
}

pub(crate) async fn force_leave(args: &ForceLeaveArgs, ui: &mut Ui<'_>) -> CommandResult {
    let [name] = args.name.as_slice() else {
        return Err(CommandError(
            "A single node name must be specified to force leave.".to_owned(),
        ));
    };
    let path = format!("agent/force-leave/{name}");
    let request = ApiRequest::put(&path, "")
        .with_flag("prune", args.prune)
        .with_flag("wan", args.wan);
    let result = ui.local_client(&args.client).await?.send(request).await;
    result.map_err(|error| CommandError(format!("Error force leaving: {error}")))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    #[test]
    fn join_counts_successes_and_reports_failures() {
        let result = run("lictor join -wan a:1 b", "", &[(200, ""), (500, "no such host")]);

        assert_eq!(
            result.requests,
            ["PUT /v1/agent/join/a%3A1?wan=1", "PUT /v1/agent/join/b?wan=1"]
        );
        assert_eq!(result.out, "Successfully joined cluster by contacting 1 nodes.\n");
        let expected = "Error joining address 'b': Unexpected response code: 500 (no such host)\n";
        assert_eq!((result.err.as_str(), result.code), (expected, 0));
    }

    #[test]
    fn join_fails_if_no_address_succeeds() {
        let result = run("lictor join a", "", &[(500, "x")]);
        assert_eq!(result.failure.as_deref(), Some("Failed to join any nodes."));

        let result = run("lictor join", "", &[]);
        assert_eq!(
            result.failure.as_deref(),
            Some("At least one address to join must be specified.")
        );
    }

    #[test]
    fn leave_prints_a_confirmation() {
        let result = run("lictor leave", "", &[(200, "")]);

        assert_eq!(
            (result.requests, result.out.as_str()),
            (
                vec!["PUT /v1/agent/leave".to_owned()],
                "Graceful leave complete\n"
            )
        );
        let result = run("lictor leave x", "", &[]);
        assert_eq!(
            result.failure.as_deref(),
            Some("Error found unexpected args: [x]")
        );
    }

    #[test]
    fn force_leave_prints_nothing_on_success() {
        let result = run("lictor force-leave -prune n", "", &[(200, "")]);
        assert_eq!(result.requests, ["PUT /v1/agent/force-leave/n?prune=1"]);
        assert_eq!((result.out.as_str(), result.failure), ("", None));

        let result = run(
            "lictor force-leave n",
            "",
            &[(500, "agent: No node found with name 'n'")],
        );
        let expected =
            "Error force leaving: Unexpected response code: 500 (agent: No node found with name 'n')";
        assert_eq!(result.failure.as_deref(), Some(expected));
    }
}
