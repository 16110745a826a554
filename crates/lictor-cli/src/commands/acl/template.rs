//! Implements the `acl templated-policy` subcommands.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{Failure, Outcome, Ui, policy, show, variables};
use crate::args::Output;
use crate::args::acl::{NameReadArgs, PreviewArgs, ShowArgs, TemplateCommand};
use crate::client::Call;
use crate::commands::json;

pub(super) async fn run(command: TemplateCommand, ui: &mut Ui<'_>) -> Outcome {
    match command {
        TemplateCommand::List(args) => list(&args, ui).await,
        TemplateCommand::Preview(args) => preview(&args, ui).await,
        TemplateCommand::Read(args) => read(&args, ui).await,
    }
}

fn check(name: &str) -> Outcome {
    if name.is_empty() {
        return Err(Failure("Must specify the -name parameter".to_owned()));
    }
    Ok(())
}

async fn list(args: &ShowArgs, ui: &mut Ui<'_>) -> Outcome {
    let all: Result<BTreeMap<String, Value>, _> = ui
        .client(&args.client)?
        .fetch(Call::get("acl/templated-policies"))
        .await;
    let all = all.map_err(|error| Failure(format!("Failed to retrieve the templated policies: {error}")))?;
    if args.format == Output::Json {
        return json(ui, &all);
    }
    for name in all.keys() {
        ui.line(name)?;
    }
    Ok(())
}

async fn read(args: &NameReadArgs, ui: &mut Ui<'_>) -> Outcome {
    let name = &args.name;
    check(name)?;
    let path = format!("acl/templated-policy/name/{name}");
    let found: Result<Value, _> = ui.client(&args.show.client)?.fetch(Call::get(&path)).await;
    let found =
        found.map_err(|error| Failure(format!("Error reading templated policy {name:?}: {error}")))?;
    if args.show.format == Output::Json {
        return json(ui, &found);
    }
    let text = |field: &str| found[field].as_str().unwrap_or_default();
    let variables = if text("Schema").is_empty() { "none" } else { "name" };
    ui.line(format_args!(
        "Name:         {}\nDescription:  {}\nVariables:    {variables}\nRules:\n{}",
        text("TemplateName"),
        text("Description"),
        text("Template")
    ))?;
    Ok(())
}

async fn preview(args: &PreviewArgs, ui: &mut Ui<'_>) -> Outcome {
    check(&args.name)?;
    let path = format!("acl/templated-policy/preview/{}", args.name);
    let call = Call::post(&path).with_body(variables(&args.var)?.to_string());
    let answer = ui.client(&args.show.client)?.send(call).await;
    let row = answer.and_then(|answer| answer.json());
    let row = row.map_err(|error| {
        Failure(format!(
            "Failed to generate the templated policy preview: {error}"
        ))
    })?;
    show::one(&policy::KIND, &row, &args.show, ui)
}
