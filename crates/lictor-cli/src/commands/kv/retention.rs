//! Implements the `kv retention` subcommands, which manage the rules that retain earlier versions of keys.

use lictor_client::ApiRequest;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{CommandError, CommandResult, Ui, printable, strip_leading_slash};
use crate::args::OutputFormat;
use crate::args::kv::{RetentionCommand, RetentionListArgs, RetentionRuleArgs, RetentionSetArgs};
use crate::args::units::format_duration;
use crate::commands::table_output::print_table;
use crate::commands::{decode, print_json, query_failed};

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Rule {
    prefix: String,
    max_age: String,
    max_bytes: u64,
    floor: u64,
    bytes: u64,
}

pub(super) async fn run(command: RetentionCommand, ui: &mut Ui<'_>) -> CommandResult {
    match command {
        RetentionCommand::Set(args) => set(args, ui).await,
        RetentionCommand::List(args) => list(args, ui).await,
        RetentionCommand::Delete(args) => delete(args, ui).await,
        RetentionCommand::Purge(args) => purge(args, ui).await,
    }
}

async fn set(args: RetentionSetArgs, ui: &mut Ui<'_>) -> CommandResult {
    let mut body = json!({ "MaxAge": format_duration(args.max_age) });
    if let Some(max_bytes) = args.max_bytes {
        body["MaxBytes"] = max_bytes.as_u64().into();
    }
    let (path, name) = (path(&args.prefix), name(&args.prefix));
    let request = ApiRequest::put(&path, body.to_string().into_bytes());
    ui.client(&args.client)?.send(request).await.map_err(|error| {
        CommandError::error(format_args!(
            "Failed to set the retention rule for {name}: {error}"
        ))
    })?;
    Ok(ui.line(format_args!("Success! Retention rule set for: {name}"))?)
}

async fn list(args: RetentionListArgs, ui: &mut Ui<'_>) -> CommandResult {
    let path = path(&args.prefix.unwrap_or_default());
    let client = ui.client(&args.client)?;
    let rules: Value = client.fetch(ApiRequest::get(&path)).await.map_err(query_failed)?;
    if args.format == OutputFormat::Json {
        return print_json(ui, &rules);
    }
    let rules: Vec<Rule> = decode(&rules)?;
    if rules.is_empty() {
        return Ok(ui.warn("No retention rules found.")?);
    }
    let mut rows = vec![["Prefix", "MaxAge", "MaxBytes", "Floor", "Bytes"].map(str::to_owned)];
    rows.extend(rules.into_iter().map(|rule| {
        [
            printable(name(&rule.prefix)).into_owned(),
            rule.max_age,
            rule.max_bytes.to_string(),
            rule.floor.to_string(),
            rule.bytes.to_string(),
        ]
    }));
    Ok(print_table(ui, &rows)?)
}

async fn delete(args: RetentionRuleArgs, ui: &mut Ui<'_>) -> CommandResult {
    let (path, name) = (path(&args.prefix), name(&args.prefix));
    let request = ApiRequest::delete(&path);
    ui.client(&args.client)?.send(request).await.map_err(|error| {
        CommandError::error(format_args!(
            "Failed to delete the retention rule for {name}: {error}"
        ))
    })?;
    Ok(ui.line(format_args!(
        "Success! Deleted the retention rule and history of: {name}"
    ))?)
}

async fn purge(args: RetentionRuleArgs, ui: &mut Ui<'_>) -> CommandResult {
    let (path, name) = (path(&args.prefix), name(&args.prefix));
    let request = ApiRequest::put(&path, Vec::new()).with("purge", "");
    ui.client(&args.client)?.send(request).await.map_err(|error| {
        CommandError::error(format_args!("Failed to purge the history of {name}: {error}"))
    })?;
    Ok(ui.line(format_args!("Success! Purged the history of: {name}"))?)
}

fn path(prefix: &str) -> String {
    format!("kv-retention/{}", strip_leading_slash(prefix))
}

/// Returns the name of a rule in the output, which is `/` for the rule on all keys.
fn name(prefix: &str) -> &str {
    if prefix.is_empty() { "/" } else { prefix }
}
