//! Implements the `acl` subcommands for tokens, policies, roles, auth methods and binding rules.
//!
//! Objects are handled as raw JSON, so that an update preserves fields that this client does not know.

mod binding;
mod explain;
mod given;
mod method;
mod policy;
mod role;
mod show;
mod template;
#[cfg(test)]
mod tests;
mod token;

use hyper::StatusCode;
use serde_json::{Map, Value};

use super::{Failure, Outcome, Ui};
use crate::args::acl::{
    AclCommand, AgentTokenArgs, BootstrapArgs, DeleteArgs, ReadArgs, ShowArgs, WhichArgs,
};
use crate::client::{Call, Client, ClientError};

/// Length of a full UUID. An ID of any other length is treated as a prefix.
const ID_CHARS: usize = 36;

/// Describes one kind of ACL object, such as tokens or policies.
struct Kind {
    /// Name used in API paths and messages.
    name: &'static str,
    /// API path that lists all objects of this kind.
    all: &'static str,
    /// JSON field that holds the object's ID.
    id: &'static str,
    /// Labels of the fields to print, in order. Removing the spaces from a label gives the JSON field name.
    labels: &'static [&'static str],
}

pub(crate) async fn run(command: AclCommand, ui: &mut Ui<'_>) -> Outcome {
    match command {
        AclCommand::AuthMethod(command) => method::run(command, ui).await,
        AclCommand::BindingRule(command) => binding::run(command, ui).await,
        AclCommand::Bootstrap(args) => bootstrap(&args, ui).await,
        AclCommand::Explain(args) => explain::run(*args, ui).await,
        AclCommand::Policy(command) => policy::run(command, ui).await,
        AclCommand::Role(command) => role::run(command, ui).await,
        AclCommand::SetAgentToken(args) => set_agent_token(&args, ui).await,
        AclCommand::TemplatedPolicy(command) => template::run(command, ui).await,
        AclCommand::Token(command) => token::run(command, ui).await,
    }
}

async fn bootstrap(args: &BootstrapArgs, ui: &mut Ui<'_>) -> Outcome {
    let body = match args.secret.as_deref() {
        None => String::new(),
        Some(file) => {
            let from = if file == "-" {
                file.to_owned()
            } else {
                format!("@{file}")
            };
            let secret = text(&from, ui)?;
            serde_json::json!({ "BootstrapSecret": secret.trim() }).to_string()
        }
    };
    let answer = ui
        .client(&args.show.client)?
        .send(Call::put("acl/bootstrap", body))
        .await;
    let row = answer.and_then(|answer| answer.json());
    let row = row.map_err(|error| Failure(format!("Failed ACL bootstrapping: {error}")))?;
    show::one(&token::KIND, &row, &args.show, ui)
}

async fn set_agent_token(args: &AgentTokenArgs, ui: &mut Ui<'_>) -> Outcome {
    let purpose = &*args.purpose;
    let path = match purpose {
        "recovery" => "agent/token/agent_recovery".to_owned(),
        _ => format!("agent/token/{purpose}"),
    };
    let body = serde_json::json!({ "Token": text(&args.secret, ui)?.trim() });
    let answer = ui
        .client(&args.client)?
        .send(Call::put(&path, body.to_string()))
        .await;
    answer.map_err(|error| Failure(format!("Failed to set ACL token {purpose:?}: {error}")))?;
    Ok(ui.line(format_args!("ACL token {purpose:?} set successfully"))?)
}

/// Reads a text argument that is a literal, `@FILE`, or `-` for standard input.
fn text(argument: &str, ui: &mut Ui<'_>) -> Result<String, Failure> {
    let text = String::from_utf8(ui.data(argument)?);
    text.map_err(|error| Failure::error(format_args!("{argument} is not valid UTF-8: {error}")))
}

/// Builds a JSON object from the fields that have a value.
fn fields<const N: usize>(given: [(&str, Option<String>); N]) -> Map<String, Value> {
    let given = given
        .into_iter()
        .filter_map(|(name, value)| Some((name.to_owned(), Value::String(value?))));
    given.collect()
}

/// Parses `NAME:VALUE` or `NAME=VALUE` pairs into a JSON object.
fn variables(given: &[String]) -> Result<Value, Failure> {
    let mut variables = Map::new();
    for pair in given {
        let (name, value) = pair
            .split_once([':', '='])
            .ok_or_else(|| Failure(format!("Invalid variable {pair:?}: expected NAME:VALUE")))?;
        variables.insert(name.to_owned(), value.into());
    }
    Ok(variables.into())
}

impl Kind {
    /// Returns the name for use within a sentence, such as "auth method".
    fn words(&self) -> String {
        self.name.replace('-', " ")
    }

    /// Returns the name for the start of a sentence, such as "Auth method".
    fn title(&self) -> String {
        let words = self.words();
        let (first, rest) = words.split_at(1);
        first.to_ascii_uppercase() + rest
    }

    async fn list(&self, args: &ShowArgs, ui: &mut Ui<'_>) -> Outcome {
        let rows: Result<Vec<Value>, _> = ui.client(&args.client)?.fetch(Call::get(self.all)).await;
        let rows =
            rows.map_err(|error| Failure(format!("Failed to retrieve the {} list: {error}", self.words())))?;
        show::all(self, &rows, args, ui)
    }

    async fn read(&self, args: &ReadArgs, ui: &mut Ui<'_>) -> Outcome {
        let row = self.find(&args.which, &mut ui.client(&args.show.client)?).await?;
        show::one(self, &row.into(), &args.show, ui)
    }

    async fn delete(&self, args: &DeleteArgs, ui: &mut Ui<'_>) -> Outcome {
        let mut client = ui.client(&args.client)?;
        let id = match args.which.id.as_str() {
            "" => self.id_of(&self.find(&args.which, &mut client).await?).to_owned(),
            id => self.whole_id(id, &mut client).await?,
        };
        self.delete_id(&id, &mut client, ui).await
    }

    async fn delete_id(&self, id: &str, client: &mut Client, ui: &mut Ui<'_>) -> Outcome {
        let Self { name, .. } = self;
        let deleted = client.send(Call::delete(&format!("acl/{name}/{id}"))).await;
        deleted.map_err(|error| Failure(format!("Error deleting {} {id:?}: {error}", self.words())))?;
        ui.line(format_args!("{} {id:?} deleted successfully", self.title()))?;
        Ok(())
    }

    /// Fetches an object by its ID, or by its name if no ID was specified.
    async fn find(&self, which: &WhichArgs, client: &mut Client) -> Result<Map<String, Value>, Failure> {
        match (which.id.as_str(), which.name.as_str()) {
            ("", "") => Err(Failure(
                "Must specify either the -id or -name parameters".to_owned(),
            )),
            ("", name) => self.fetch("name", name, client).await,
            (id, _) => {
                let id = self.whole_id(id, client).await?;
                self.fetch("ID", &id, client).await
            }
        }
    }

    /// Fetches the object whose `key_field` (`ID` or `name`) equals `key`. A lookup by name adds `name/` to
    /// the path, unless the name is the object's ID.
    async fn fetch(&self, by: &str, key: &str, client: &mut Client) -> Result<Map<String, Value>, Failure> {
        let below = if by == "name" && self.id != "Name" {
            "name/"
        } else {
            ""
        };
        let path = format!("acl/{}/{below}{key}", self.name);
        client.fetch(Call::get(&path)).await.map_err(|error| match error {
            ClientError::Refused {
                status: StatusCode::NOT_FOUND,
                ..
            } => Failure(format!("{} not found with {by} {key:?}", self.title())),
            error => Failure(format!(
                "Error reading {} with {by} {key:?}: {error}",
                self.words()
            )),
        })
    }

    /// Resolves an ID prefix to the full ID. Fails unless exactly one object matches.
    async fn whole_id(&self, part: &str, client: &mut Client) -> Result<String, Failure> {
        if part.len() == ID_CHARS {
            return Ok(part.to_owned());
        }
        let name = self.words();
        let failed = |why: String| Failure(format!("Error determining {name} ID: {why}"));
        let rows: Vec<Map<String, Value>> = client
            .fetch(Call::get(self.all))
            .await
            .map_err(|error| failed(error.to_string()))?;
        let mut found = rows
            .iter()
            .map(|row| self.id_of(row))
            .filter(|id| id.starts_with(part));
        match (found.next(), found.next()) {
            (Some(id), None) => Ok(id.to_owned()),
            (Some(_), Some(_)) => Err(failed(format!("Partial {name} ID is not unique"))),
            (None, _) => Err(failed(format!("No such {name} ID with prefix: {part}"))),
        }
    }

    fn id_of<'a>(&self, row: &'a Map<String, Value>) -> &'a str {
        row.get(self.id).and_then(Value::as_str).unwrap_or_default()
    }

    /// Creates an object and returns it as stored by the server.
    async fn create(&self, row: Map<String, Value>, client: &mut Client) -> Result<Value, Failure> {
        let answer = client
            .send(Call::put(
                &format!("acl/{}", self.name),
                Value::Object(row).to_string(),
            ))
            .await;
        let row = answer.and_then(|answer| answer.json());
        row.map_err(|error| Failure(format!("Failed to create new {}: {error}", self.words())))
    }

    /// Replaces the object that has the same ID and returns it as stored by the server.
    async fn update(&self, row: Map<String, Value>, client: &mut Client) -> Result<Value, Failure> {
        let id = self.id_of(&row).to_owned();
        let call = format!("acl/{}/{id}", self.name);
        let answer = client
            .send(Call::put(&call, Value::Object(row).to_string()))
            .await;
        let row = answer.and_then(|answer| answer.json());
        row.map_err(|error| Failure(format!("Error updating {} {id:?}: {error}", self.words())))
    }
}

/// Removes all fields except `ID` and `Name`.
fn clear(row: &mut Map<String, Value>) {
    row.retain(|field, _| field == "ID" || field == "Name");
}
