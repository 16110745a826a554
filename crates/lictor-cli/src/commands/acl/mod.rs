//! `acl`: tokens, and the policies and roles that they get their rights by. Rows stay as the server has them, so that an
//! update keeps fields that nobody here knows.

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

/// How long an id is that is not abbreviated.
const ID_CHARS: usize = 36;

/// One of the tables of access control.
struct Kind {
    /// As paths and texts have it.
    name: &'static str,
    /// Where all rows are.
    all: &'static str,
    /// The field with the id.
    id: &'static str,
    /// What is printed of a row, in order. Fields have these names without blanks.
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

/// Text that is given itself, as `@FILE`, or as `-` for standard input.
fn text(argument: &str, ui: &mut Ui<'_>) -> Result<String, Failure> {
    let text = String::from_utf8(ui.data(argument)?);
    text.map_err(|error| Failure::error(format_args!("{argument} is not valid UTF-8: {error}")))
}

/// The fields of a row that were given.
fn fields<const N: usize>(given: [(&str, Option<String>); N]) -> Map<String, Value> {
    let given = given
        .into_iter()
        .filter_map(|(name, value)| Some((name.to_owned(), Value::String(value?))));
    given.collect()
}

/// What is given as `NAME:VALUE` or `NAME=VALUE`.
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
    /// The name within a line.
    fn words(&self) -> String {
        self.name.replace('-', " ")
    }

    /// The name at the beginning of a line.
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

    /// The row with that id, or else with that name.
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

    /// The row with this id or name, which is a part of the path where it is not the id.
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

    /// The id that begins like this.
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

    /// Writes a row that is new.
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

    /// Writes a row in the place of the one with its id.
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

/// Leaves only what says which row it is.
fn clear(row: &mut Map<String, Value>) {
    row.retain(|field, _| field == "ID" || field == "Name");
}
