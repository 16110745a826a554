//! Implements `services export`, which adds cluster peers or partitions as consumers of a service in the
//! `exported-services` config entry.

use hyper::StatusCode;
use lictor_client::ApiRequest;
use serde_json::{Map, Value, json};

use super::{CommandError, CommandResult, Ui};
use crate::args::services::ExportArgs;

const CONFIG_ENTRY_PATH: &str = "config/exported-services/default";

pub(super) async fn run(args: &ExportArgs, ui: &mut Ui<'_>) -> CommandResult {
    if args.name.is_empty() {
        return Err(CommandError("Missing the required -name flag".to_owned()));
    }
    let names = |list: &str| -> Vec<String> {
        let names = list.split(',').map(str::trim);
        names.filter(|name| !name.is_empty()).map(str::to_owned).collect()
    };
    let (peers, partitions) = (names(&args.consumer_peers), names(&args.consumer_partitions));
    if peers.is_empty() && partitions.is_empty() {
        return Err(CommandError(
            "Missing the required -consumer-peers or -consumer-partitions flag".to_owned(),
        ));
    }
    let client = ui.client(&args.client)?;
    let failed = |error| {
        CommandError(format!(
            "Error reading config entry exported-services/default: {error}"
        ))
    };
    let response = client
        .send(ApiRequest::get(CONFIG_ENTRY_PATH))
        .await
        .map_err(failed)?;
    let mut entry: Map<String, Value> = if response.status == StatusCode::NOT_FOUND {
        Map::new()
    } else {
        response.json().map_err(failed)?
    };
    let index = entry.get("ModifyIndex").and_then(Value::as_u64).unwrap_or(0);
    entry.insert("Kind".to_owned(), json!("exported-services"));
    entry.insert("Name".to_owned(), json!("default"));
    let new_consumers: Vec<Value> = peers
        .iter()
        .map(|name| json!({ "Peer": name }))
        .chain(partitions.iter().map(|name| json!({ "Partition": name })))
        .collect();
    add_consumers(&mut entry, &args.name, new_consumers);
    let request = ApiRequest::put("config", Value::Object(entry).to_string()).with("cas", index.to_string());
    let written = client.send(request).await;
    let written = written.map_err(|error| CommandError(format!("Error writing config entry: {error}")))?;
    if !written.is_true() {
        return Err(CommandError(
            "The exported-services config entry was modified concurrently; please try again".to_owned(),
        ));
    }
    let mut consumers = Vec::new();
    if !peers.is_empty() {
        consumers.push(format!("cluster peers {:?}", peers.join(",")));
    }
    if !partitions.is_empty() {
        consumers.push(format!("partitions {:?}", partitions.join(",")));
    }
    ui.line(format_args!(
        "Successfully exported service {:?} to {}",
        args.name,
        consumers.join(" and to ")
    ))?;
    Ok(())
}

/// Adds consumers to `service` in the config entry, skipping those that are already listed.
fn add_consumers(entry: &mut Map<String, Value>, service: &str, new_consumers: Vec<Value>) {
    let mut services = match entry.remove("Services") {
        Some(Value::Array(services)) => services,
        _ => Vec::new(),
    };
    let existing = services.iter_mut().find(|existing| existing["Name"] == service);
    match existing.and_then(|existing| existing["Consumers"].as_array_mut()) {
        Some(consumers) => {
            for consumer in new_consumers {
                if !consumers.contains(&consumer) {
                    consumers.push(consumer);
                }
            }
        }
        None => services.push(json!({ "Name": service, "Consumers": new_consumers })),
    }
    entry.insert("Services".to_owned(), Value::Array(services));
}
