//! Implements `event`, which fires a user event.

use lictor_client::ApiRequest;
use lictor_filter::compile_regex;
use serde::Deserialize;

use super::{CommandError, CommandResult, Ui};
use crate::args::cluster::EventArgs;

#[derive(Debug, Deserialize)]
struct FireEventResponse {
    #[serde(rename = "ID")]
    id: String,
}

pub(crate) async fn run(args: EventArgs, ui: &mut Ui<'_>) -> CommandResult {
    let usage_error = |text: &str| CommandError(text.to_owned());
    let Some(name) = args.name.filter(|name| !name.is_empty()) else {
        return Err(usage_error("Event name must be specified"));
    };
    for (filter, pattern) in [
        ("node", &args.node),
        ("service", &args.service),
        ("tag", &args.tag),
    ] {
        let compiled = pattern
            .as_deref()
            .map_or(Ok(()), |text| compile_regex(text).map(drop));
        compiled
            .map_err(|error| CommandError(format!("Failed to compile {filter} filter regexp: {error}")))?;
    }
    if args.tag.is_some() && args.service.is_none() {
        return Err(usage_error("Cannot provide tag filter without service filter."));
    }
    let mut payload = args.payload;
    let data = payload.pop().unwrap_or_default();
    if !payload.is_empty() {
        return Err(usage_error("Too many command line arguments."));
    }
    let path = format!("event/fire/{name}");
    let request = ApiRequest::put(&path, data)
        .with_optional("node", args.node)
        .with_optional("service", args.service)
        .with_optional("tag", args.tag);
    let event: Result<FireEventResponse, _> = ui.client(&args.client)?.fetch(request).await;
    let event = event.map_err(|error| CommandError(format!("Error firing event: {error}")))?;
    ui.line(format_args!("Event ID: {}", event.id))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    #[test]
    fn event_is_sent_with_its_filters() {
        let result = run(
            "lictor event -name=deploy -node=^a -service=web -tag=v1 now",
            "",
            &[(200, r#"{"ID":"e-1"}"#)],
        );

        assert_eq!(
            result.requests,
            ["PUT /v1/event/fire/deploy?node=%5Ea&service=web&tag=v1 now"]
        );
        assert_eq!(result.out, "Event ID: e-1\n");
    }

    #[test]
    fn invalid_arguments_are_rejected_before_any_request() {
        for (line, expected) in [
            ("lictor event", "Event name must be specified"),
            ("lictor event -name=a b c", "Too many command line arguments."),
            (
                "lictor event -name=a -tag=x",
                "Cannot provide tag filter without service filter.",
            ),
            (
                "lictor event -name=a -node=(",
                "Failed to compile node filter regexp: ",
            ),
        ] {
            let failed = run(line, "", &[]).failure.expect(line);
            assert!(failed.starts_with(expected), "{failed}");
        }
    }
}
