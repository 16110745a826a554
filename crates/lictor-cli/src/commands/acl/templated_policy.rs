//! Implements the `acl templated-policy` subcommands.

use std::collections::BTreeMap;

use lictor_client::ApiRequest;
use serde_json::Value;

use super::{CommandError, CommandResult, Ui, output, policy, require_name, variables};
use crate::args::OutputFormat;
use crate::args::acl::{NameReadArgs, OutputArgs, PreviewArgs, TemplatedPolicyCommand};
use crate::commands::print_json;

pub(super) async fn run(command: TemplatedPolicyCommand, ui: &mut Ui<'_>) -> CommandResult {
    match command {
        TemplatedPolicyCommand::List(args) => list(&args, ui).await,
        TemplatedPolicyCommand::Preview(args) => preview(&args, ui).await,
        TemplatedPolicyCommand::Read(args) => read(&args, ui).await,
    }
}

async fn list(args: &OutputArgs, ui: &mut Ui<'_>) -> CommandResult {
    let templates: Result<BTreeMap<String, Value>, _> = ui
        .client(&args.client)?
        .fetch(ApiRequest::get("acl/templated-policies"))
        .await;
    let templates = templates
        .map_err(|error| CommandError(format!("Failed to retrieve the templated policies: {error}")))?;
    if args.format == OutputFormat::Json {
        return print_json(ui, &templates);
    }
    for name in templates.keys() {
        ui.line(name)?;
    }
    Ok(())
}

async fn read(args: &NameReadArgs, ui: &mut Ui<'_>) -> CommandResult {
    let name = &args.name;
    require_name(name)?;
    let path = format!("acl/templated-policy/name/{name}");
    let template: Result<Value, _> = ui
        .client(&args.output.client)?
        .fetch(ApiRequest::get(&path))
        .await;
    let template = template
        .map_err(|error| CommandError(format!("Error reading templated policy {name:?}: {error}")))?;
    if args.output.format == OutputFormat::Json {
        return print_json(ui, &template);
    }
    let text = |field: &str| template[field].as_str().unwrap_or_default();
    let variables = if text("Schema").is_empty() { "none" } else { "name" };
    ui.line(format_args!(
        "Name:         {}\nDescription:  {}\nVariables:    {variables}\nRules:\n{}",
        text("TemplateName"),
        text("Description"),
        text("Template")
    ))?;
    Ok(())
}

async fn preview(args: &PreviewArgs, ui: &mut Ui<'_>) -> CommandResult {
    require_name(&args.name)?;
    let path = format!("acl/templated-policy/preview/{}", args.name);
    let request = ApiRequest::post(&path).with_body(Value::Object(variables(&args.var)?).to_string());
    let response = ui.client(&args.output.client)?.send(request).await;
    let row = response.and_then(|response| response.json());
    let row = row.map_err(|error| {
        CommandError(format!(
            "Failed to generate the templated policy preview: {error}"
        ))
    })?;
    output::print_object(&policy::KIND, &row, &args.output, ui)
}
