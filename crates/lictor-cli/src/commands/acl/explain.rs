//! Implements `acl explain`, which shows whether a token is allowed an operation and which rule decides.

use lictor_client::ApiRequest;
use serde_json::Value;

use super::{CommandError, CommandResult, Ui, token};
use crate::args::OutputFormat;
use crate::args::acl::ExplainArgs;
use crate::commands::print_json;

pub(super) async fn run(args: ExplainArgs, ui: &mut Ui<'_>) -> CommandResult {
    let client = ui.client(&args.client)?;
    let accessor = match args.accessor_id {
        Some(id) => Some(token::resolve_id(&id, &client).await?),
        None => None,
    };
    let resource = args.resource.into_resource().map(|(kind, name)| match name {
        Some(name) if args.prefix == Some(true) => (format!("{kind}_prefix"), name),
        name => (kind.to_owned(), name.unwrap_or_default()),
    });
    let mut request = ApiRequest::get("acl/explain");
    if let Some((kind, name)) = &resource {
        request = request.with(kind, name);
    }
    let request = request
        .with_optional("access", args.access)
        .with_optional("accessor", accessor);
    let response: Value = client
        .fetch(request)
        .await
        .map_err(|error| CommandError(format!("Error fetching token permissions: {error}")))?;
    if args.format == OutputFormat::Json {
        return print_json(ui, &response);
    }
    let text = |field: &str| response[field].as_str().unwrap_or_default();
    let Some(rules) = response["Rules"].as_array() else {
        let allowed = if response["Allow"] == true {
            "allowed"
        } else {
            "denied"
        };
        let segment = match response["Segment"].as_str() {
            Some(name) => format!(" on {name:?}"),
            None => String::new(),
        };
        ui.line(format_args!(
            "{allowed}: {}:{}{segment}",
            text("Resource"),
            text("Access")
        ))?;
        ui.line(format_reason(&response))?;
        return Ok(());
    };
    for rule in rules {
        ui.line(format_reason(rule))?;
    }
    ui.line(format_args!(
        "otherwise by the default policy {:?}",
        text("DefaultPolicy")
    ))?;
    Ok(())
}

/// Formats the deciding rule and its source, such as a policy or the default policy.
fn format_reason(row: &Value) -> String {
    let source = row["Source"].as_str().unwrap_or_default();
    match row["Rule"].as_str() {
        Some(rule) => format!("by {rule} of {source}"),
        None => format!("by the {source}"),
    }
}
