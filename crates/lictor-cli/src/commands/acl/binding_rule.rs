//! Implements the `acl binding-rule` subcommands.

use lictor_client::{ApiRequest, Client};
use serde_json::{Map, Value};

use super::{AclObjectKind, CommandError, CommandResult, Ui, clear_fields, fields, output, variables};
use crate::args::acl::{BindingArgs, BindingCommand, BindingListArgs, BindingUpdateArgs};

const KIND: AclObjectKind = AclObjectKind {
    name: "binding-rule",
    list_path: "acl/binding-rules",
    id_field: "ID",
    labels: &[
        "ID",
        "AuthMethod",
        "Description",
        "BindType",
        "BindName",
        "BindVars",
        "Selector",
    ],
};

pub(super) async fn run(command: BindingCommand, ui: &mut Ui<'_>) -> CommandResult {
    match command {
        BindingCommand::Create(args) => {
            let mut row = fields([("AuthMethod", Some(args.method))]);
            row.extend(fields_from_args(args.rule)?);
            let written = KIND.create(row, &ui.client(&args.output.client)?).await?;
            output::print_object(&KIND, &written, &args.output, ui)
        }
        BindingCommand::Delete(args) => {
            let client = ui.client(&args.client)?;
            let id = resolve_id(&args.id, &client).await?;
            KIND.delete_id(&id, &client, ui).await
        }
        BindingCommand::List(args) => list(&args, ui).await,
        BindingCommand::Read(args) => {
            let row = find(&args.id, &ui.client(&args.output.client)?).await?;
            output::print_object(&KIND, &row.into(), &args.output, ui)
        }
        BindingCommand::Update(args) => update(args, ui).await,
    }
}

async fn resolve_id(id: &str, client: &Client) -> Result<String, CommandError> {
    if id.is_empty() {
        return Err(CommandError("Must specify the -id parameter".to_owned()));
    }
    KIND.resolve_id(id, client).await
}

async fn find(id: &str, client: &Client) -> Result<Map<String, Value>, CommandError> {
    let id = resolve_id(id, client).await?;
    KIND.fetch("ID", &id, client).await
}

async fn list(args: &BindingListArgs, ui: &mut Ui<'_>) -> CommandResult {
    let request = ApiRequest::get(KIND.list_path).with_optional("authmethod", args.method.as_deref());
    let rows: Result<Vec<Value>, _> = ui.client(&args.output.client)?.fetch(request).await;
    let rows =
        rows.map_err(|error| CommandError(format!("Failed to retrieve the binding rule list: {error}")))?;
    output::print_list(&KIND, &rows, &args.output, ui)
}

async fn update(args: BindingUpdateArgs, ui: &mut Ui<'_>) -> CommandResult {
    let changes = fields_from_args(args.rule)?;
    let client = ui.client(&args.output.client)?;
    let mut row = find(&args.id, &client).await?;
    if args.no_merge == Some(true) {
        clear_fields(&mut row);
    }
    row.extend(changes);
    let written = KIND.update(row, &client).await?;
    output::print_object(&KIND, &written, &args.output, ui)
}

fn fields_from_args(args: BindingArgs) -> Result<Map<String, Value>, CommandError> {
    let mut row = fields([
        ("Description", args.description),
        ("BindType", args.bind_type),
        ("BindName", args.bind_name),
        ("Selector", args.selector),
    ]);
    if !args.bind_vars.is_empty() {
        row.insert("BindVars".to_owned(), variables(&args.bind_vars)?.into());
    }
    Ok(row)
}
