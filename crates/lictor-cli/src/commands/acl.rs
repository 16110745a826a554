//! Implements the `acl` subcommands for tokens, policies, roles, auth methods and binding rules.
//!
//! Objects are handled as raw JSON, so that an update preserves fields that this client does not know.

mod auth_method;
mod binding_rule;
mod explain;
mod output;
mod policy;
mod policy_and_role_flags;
pub(super) mod replication;
mod role;
mod templated_policy;
mod templated_policy_flags;
#[cfg(test)]
mod tests;
mod token;

use hyper::StatusCode;
use lictor_client::{ApiRequest, Client, ClientError};
use lictor_proto::{SessionId, builtin_acl};
use serde_json::{Map, Value};

use super::{CommandError, CommandResult, Ui};
use crate::args::acl::{
    AclCommand, AgentTokenArgs, BootstrapArgs, DeleteArgs, IdOrNameArgs, OutputArgs, ReadArgs,
};

/// Length of a full UUID. An ID of any other length is treated as a prefix.
const ID_CHARS: usize = 36;

/// Describes one kind of ACL object, such as tokens or policies.
struct AclObjectKind {
    /// Name used in API paths and messages.
    name: &'static str,
    /// API path that lists all objects of this kind.
    list_path: &'static str,
    /// JSON field that holds the object's ID.
    id_field: &'static str,
    /// Labels of the fields to print, in order. Removing the spaces from a label gives the JSON field name.
    labels: &'static [&'static str],
}

pub(crate) async fn run(command: AclCommand, ui: &mut Ui<'_>) -> CommandResult {
    match command {
        AclCommand::AuthMethod(command) => auth_method::run(command, ui).await,
        AclCommand::BindingRule(command) => binding_rule::run(command, ui).await,
        AclCommand::Bootstrap(args) => bootstrap(&args, ui).await,
        AclCommand::Explain(args) => explain::run(*args, ui).await,
        AclCommand::Policy(command) => policy::run(command, ui).await,
        AclCommand::Replication(command) => replication::run(command, ui).await,
        AclCommand::Role(command) => role::run(command, ui).await,
        AclCommand::SetAgentToken(args) => set_agent_token(&args, ui).await,
        AclCommand::TemplatedPolicy(command) => templated_policy::run(command, ui).await,
        AclCommand::Token(command) => token::run(command, ui).await,
    }
}

async fn bootstrap(args: &BootstrapArgs, ui: &mut Ui<'_>) -> CommandResult {
    let body = match args.secret.as_deref() {
        None => String::new(),
        Some(file) => {
            let source = if file == "-" {
                file.to_owned()
            } else {
                format!("@{file}")
            };
            let secret = read_text_arg(&source, ui)?;
            serde_json::json!({ "BootstrapSecret": secret.trim() }).to_string()
        }
    };
    let response = ui
        .client(&args.output.client)?
        .send(ApiRequest::put("acl/bootstrap", body))
        .await;
    let row = response.and_then(|response| response.json());
    let row = row.map_err(|error| CommandError(format!("Failed ACL bootstrapping: {error}")))?;
    output::print_object(&token::KIND, &row, &args.output, ui)
}

async fn set_agent_token(args: &AgentTokenArgs, ui: &mut Ui<'_>) -> CommandResult {
    let token_kind = &*args.kind;
    let path = match token_kind {
        "recovery" => "agent/token/agent_recovery".to_owned(),
        _ => format!("agent/token/{token_kind}"),
    };
    let body = serde_json::json!({ "Token": read_text_arg(&args.secret, ui)?.trim() });
    let response = ui
        .single_client(&args.client)
        .await?
        .send(ApiRequest::put(&path, body.to_string()))
        .await;
    response.map_err(|error| CommandError(format!("Failed to set ACL token {token_kind:?}: {error}")))?;
    Ok(ui.line(format_args!("ACL token {token_kind:?} set successfully"))?)
}

/// Reads a text argument that is a literal, `@FILE`, or `-` for standard input.
fn read_text_arg(argument: &str, ui: &mut Ui<'_>) -> Result<String, CommandError> {
    let text = String::from_utf8(ui.read_data_arg(argument)?);
    text.map_err(|error| CommandError::error(format_args!("{argument} is not valid UTF-8: {error}")))
}

/// Builds a JSON object from the fields that have a value.
fn fields<const N: usize>(values: [(&str, Option<String>); N]) -> Map<String, Value> {
    let values = values
        .into_iter()
        .filter_map(|(name, value)| Some((name.to_owned(), Value::String(value?))));
    values.collect()
}

/// Parses `NAME:VALUE` or `NAME=VALUE` pairs into a JSON object.
fn variables(values: &[String]) -> Result<Map<String, Value>, CommandError> {
    let mut variables = Map::new();
    for pair in values {
        let (name, value) = pair
            .split_once([':', '='])
            .ok_or_else(|| CommandError(format!("Invalid variable {pair:?}: expected NAME:VALUE")))?;
        variables.insert(name.to_owned(), value.into());
    }
    Ok(variables)
}

impl AclObjectKind {
    /// Returns the name for use within a sentence, such as "auth method".
    fn display_name(&self) -> String {
        self.name.replace('-', " ")
    }

    /// Returns the name for the start of a sentence, such as "Auth method".
    fn title(&self) -> String {
        let name = self.display_name();
        let (first, rest) = name.split_at(1);
        first.to_ascii_uppercase() + rest
    }

    async fn list(&self, args: &OutputArgs, ui: &mut Ui<'_>) -> CommandResult {
        let rows: Result<Vec<Value>, _> = ui
            .client(&args.client)?
            .fetch(ApiRequest::get(self.list_path))
            .await;
        let rows = rows.map_err(|error| {
            CommandError(format!(
                "Failed to retrieve the {} list: {error}",
                self.display_name()
            ))
        })?;
        output::print_list(self, &rows, args, ui)
    }

    async fn read(&self, args: &ReadArgs, ui: &mut Ui<'_>) -> CommandResult {
        let row = self.find(&args.target, &ui.client(&args.output.client)?).await?;
        output::print_object(self, &row.into(), &args.output, ui)
    }

    async fn delete(&self, args: &DeleteArgs, ui: &mut Ui<'_>) -> CommandResult {
        let client = ui.client(&args.client)?;
        let id = match args.target.id.as_str() {
            "" => self.id_of(&self.find(&args.target, &client).await?).to_owned(),
            id => self.resolve_id(id, &client).await?,
        };
        self.delete_id(&id, &client, ui).await
    }

    async fn delete_id(&self, id: &str, client: &Client, ui: &mut Ui<'_>) -> CommandResult {
        let Self { name, .. } = self;
        let deleted = client.send(ApiRequest::delete(&format!("acl/{name}/{id}"))).await;
        deleted.map_err(|error| {
            CommandError(format!("Error deleting {} {id:?}: {error}", self.display_name()))
        })?;
        ui.line(format_args!("{} {id:?} deleted successfully", self.title()))?;
        Ok(())
    }

    /// Fetches an object by its ID, or by its name if no ID was specified.
    async fn find(
        &self,
        selector: &IdOrNameArgs,
        client: &Client,
    ) -> Result<Map<String, Value>, CommandError> {
        match (selector.id.as_str(), selector.name.as_str()) {
            ("", "") => Err(CommandError(
                "Must specify either the -id or -name parameters".to_owned(),
            )),
            ("", name) => self.fetch("name", name, client).await,
            (id, _) => {
                let id = self.resolve_id(id, client).await?;
                self.fetch("ID", &id, client).await
            }
        }
    }

    /// Fetches the ACL object whose `key_field` (`ID` or `name`) equals `key`. A lookup by name uses
    /// `acl/KIND/name/KEY`, except for auth methods, which are identified by name and use `acl/KIND/KEY`.
    async fn fetch(
        &self,
        key_field: &str,
        key: &str,
        client: &Client,
    ) -> Result<Map<String, Value>, CommandError> {
        let name_segment = if key_field == "name" && self.id_field != "Name" {
            "name/"
        } else {
            ""
        };
        let path = format!("acl/{}/{name_segment}{key}", self.name);
        client
            .fetch(ApiRequest::get(&path))
            .await
            .map_err(|error| match error {
                ClientError::Status {
                    status: StatusCode::NOT_FOUND,
                    ..
                } => CommandError(format!("{} not found with {key_field} {key:?}", self.title())),
                error => CommandError(format!(
                    "Error reading {} with {key_field} {key:?}: {error}",
                    self.display_name()
                )),
            })
    }

    /// Resolves an ID prefix to the full ID. Fails unless exactly one object matches. As in Consul, the name of a
    /// built-in object also stands for its ID.
    async fn resolve_id(&self, prefix: &str, client: &Client) -> Result<String, CommandError> {
        let builtin = match (self.name, prefix) {
            ("policy", "global-management") => Some(builtin_acl::MANAGEMENT_POLICY_ID),
            ("policy", "builtin/global-read-only") => Some(builtin_acl::READ_ONLY_POLICY_ID),
            ("token", "anonymous") => Some(builtin_acl::ANONYMOUS_ACCESSOR_ID),
            _ => None,
        };
        if let Some(id) = builtin {
            return Ok(SessionId(id).to_string());
        }
        if prefix.len() == ID_CHARS {
            return Ok(prefix.to_owned());
        }
        let name = self.display_name();
        let failed = |reason: String| CommandError(format!("Error determining {name} ID: {reason}"));
        let rows: Vec<Map<String, Value>> = client
            .fetch(ApiRequest::get(self.list_path))
            .await
            .map_err(|error| failed(error.to_string()))?;
        let mut matching = rows
            .iter()
            .map(|row| self.id_of(row))
            .filter(|id| id.starts_with(prefix));
        match (matching.next(), matching.next()) {
            (Some(id), None) => Ok(id.to_owned()),
            (Some(_), Some(_)) => Err(failed(format!("Partial {name} ID is not unique"))),
            (None, _) => Err(failed(format!("No such {name} ID with prefix: {prefix}"))),
        }
    }

    fn id_of<'a>(&self, row: &'a Map<String, Value>) -> &'a str {
        row.get(self.id_field).and_then(Value::as_str).unwrap_or_default()
    }

    /// Creates an object and returns it as stored by the server.
    async fn create(&self, row: Map<String, Value>, client: &Client) -> Result<Value, CommandError> {
        let response = client
            .send(ApiRequest::put(
                &format!("acl/{}", self.name),
                Value::Object(row).to_string(),
            ))
            .await;
        let row = response.and_then(|response| response.json());
        row.map_err(|error| CommandError(format!("Failed to create new {}: {error}", self.display_name())))
    }

    /// Replaces the object that has the same ID and returns it as stored by the server.
    async fn update(&self, row: Map<String, Value>, client: &Client) -> Result<Value, CommandError> {
        let id = self.id_of(&row).to_owned();
        let path = format!("acl/{}/{id}", self.name);
        let response = client
            .send(ApiRequest::put(&path, Value::Object(row).to_string()))
            .await;
        let row = response.and_then(|response| response.json());
        row.map_err(|error| CommandError(format!("Error updating {} {id:?}: {error}", self.display_name())))
    }
}

/// Removes all fields except `ID` and `Name`.
fn clear_fields(row: &mut Map<String, Value>) {
    row.retain(|field, _| field == "ID" || field == "Name");
}

fn require_name(name: &str) -> CommandResult {
    if name.is_empty() {
        return Err(CommandError("Must specify the -name parameter".to_owned()));
    }
    Ok(())
}
