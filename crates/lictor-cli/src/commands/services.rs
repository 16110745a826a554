//! Implements the `services` subcommands, which register, deregister and export services.

mod config_file;
mod export;

use lictor_client::{ApiRequest, Client};
use serde_json::{Map, Value, json};

use super::{CommandError, CommandResult, Ui};
use crate::args::services::{DeregisterArgs, RegisterArgs, ServicesCommand};

pub(crate) async fn run(command: ServicesCommand, ui: &mut Ui<'_>) -> CommandResult {
    match command {
        ServicesCommand::Register(args) => register(*args, ui).await,
        ServicesCommand::Deregister(args) => deregister(&args, ui).await,
        ServicesCommand::Export(args) => export::run(&args, ui).await,
    }
}

async fn register(args: RegisterArgs, ui: &mut Ui<'_>) -> CommandResult {
    let services = match (args.files.as_slice(), &args.name) {
        ([], None) => {
            return Err(CommandError(
                "Service registration requires at least one argument or flags.".to_owned(),
            ));
        }
        ([], Some(_)) => vec![from_flags(&args)?],
        (files, None) => config_file::load_services(files)?,
        (_, Some(_)) => {
            return Err(CommandError(
                "Service registration requires arguments or -id, not both.".to_owned(),
            ));
        }
    };
    let client = ui.single_client(&args.client).await?;
    for service in services {
        let name = string_field(&service, "Name");
        let request = ApiRequest::put("agent/service/register", Value::Object(service).to_string());
        let registered = client.send(request).await;
        registered.map_err(|error| CommandError(format!("Error registering service {name:?}: {error}")))?;
        ui.line(format_args!("Registered service: {name}"))?;
    }
    Ok(())
}

fn from_flags(args: &RegisterArgs) -> Result<Map<String, Value>, CommandError> {
    let mut addresses = Map::new();
    for (name, address) in &args.tagged_address {
        let parsed = address
            .rsplit_once(':')
            .and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
        let (host, port) = parsed.ok_or_else(|| {
            CommandError(format!(
                "Failed to parse Tagged address: {address:?} is not HOST:PORT"
            ))
        })?;
        let host = host.trim_start_matches('[').trim_end_matches(']');
        addresses.insert(name.clone(), json!({ "Address": host, "Port": port }));
    }
    let meta: Map<_, _> = args
        .meta
        .iter()
        .map(|(name, value)| (name.clone(), json!(value)))
        .collect();
    let fields = [
        ("Kind", json!(args.kind)),
        ("ID", json!(args.id)),
        ("Name", json!(args.name)),
        ("Tags", json!(args.tag)),
        ("Port", json!(args.port)),
        ("Address", json!(args.address)),
        ("SocketPath", json!(args.socket)),
        ("TaggedAddresses", Value::Object(addresses)),
        ("Meta", Value::Object(meta)),
    ];
    let is_set = |value: &Value| match value {
        Value::Null => false,
        Value::Array(list) => !list.is_empty(),
        Value::Object(map) => !map.is_empty(),
        _ => true,
    };
    Ok(fields
        .into_iter()
        .filter(|(_, value)| is_set(value))
        .map(|(name, value)| (name.to_owned(), value))
        .collect())
}

async fn deregister(args: &DeregisterArgs, ui: &mut Ui<'_>) -> CommandResult {
    let client = ui.single_client(&args.client).await?;
    match (args.files.as_slice(), &args.id) {
        ([], None) => Err(CommandError(
            "Service deregistration requires at least one argument or -id.".to_owned(),
        )),
        ([], Some(id)) => remove(&client, id, "", ui).await,
        (files, None) => {
            for service in config_file::load_services(files)? {
                let (id, name) = (string_field(&service, "ID"), string_field(&service, "Name"));
                // The service ID defaults to the service name.
                let id = if id.is_empty() { &name } else { &id };
                if !id.is_empty() {
                    remove(&client, id, &name, ui).await?;
                }
            }
            Ok(())
        }
        (_, Some(_)) => Err(CommandError(
            "Service deregistration requires arguments or -id, not both.".to_owned(),
        )),
    }
}

async fn remove(client: &Client, id: &str, name: &str, ui: &mut Ui<'_>) -> CommandResult {
    let path = format!("agent/service/deregister/{id}");
    let removed = client.send(ApiRequest::put(&path, "")).await;
    removed.map_err(|error| CommandError(format!("Error deregistering service {name:?}: {error}")))?;
    ui.line(format_args!("Deregistered service: {id}"))?;
    Ok(())
}

fn string_field(service: &Map<String, Value>, name: &str) -> String {
    let value = service.get(name).and_then(Value::as_str);
    value.unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests;
