//! Implements the `acl binding-rule` subcommands.

use serde_json::{Map, Value};

use super::{Failure, Kind, Outcome, Ui, clear, fields, show, variables};
use crate::args::acl::{BindingArgs, BindingCommand, BindingListArgs, BindingUpdateArgs};
use crate::client::{Call, Client};

const KIND: Kind = Kind {
    name: "binding-rule",
    all: "acl/binding-rules",
    id: "ID",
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

pub(super) async fn run(command: BindingCommand, ui: &mut Ui<'_>) -> Outcome {
    match command {
        BindingCommand::Create(args) => {
            let mut row = fields([("AuthMethod", Some(args.method))]);
            row.extend(given(args.rule)?);
            let written = KIND.create(row, &mut ui.client(&args.show.client)?).await?;
            show::one(&KIND, &written, &args.show, ui)
        }
        BindingCommand::Delete(args) => {
            let mut client = ui.client(&args.client)?;
            let id = whole_id(&args.id, &mut client).await?;
            KIND.delete_id(&id, &mut client, ui).await
        }
        BindingCommand::List(args) => list(&args, ui).await,
        BindingCommand::Read(args) => {
            let row = find(&args.id, &mut ui.client(&args.show.client)?).await?;
            show::one(&KIND, &row.into(), &args.show, ui)
        }
        BindingCommand::Update(args) => update(args, ui).await,
    }
}

async fn whole_id(id: &str, client: &mut Client) -> Result<String, Failure> {
    if id.is_empty() {
        return Err(Failure("Must specify the -id parameter".to_owned()));
    }
    KIND.whole_id(id, client).await
}

async fn find(id: &str, client: &mut Client) -> Result<Map<String, Value>, Failure> {
    let id = whole_id(id, client).await?;
    KIND.fetch("ID", &id, client).await
}

async fn list(args: &BindingListArgs, ui: &mut Ui<'_>) -> Outcome {
    let call = Call::get(KIND.all).with_some("authmethod", args.method.as_deref());
    let rows: Result<Vec<Value>, _> = ui.client(&args.show.client)?.fetch(call).await;
    let rows = rows.map_err(|error| Failure(format!("Failed to retrieve the binding rule list: {error}")))?;
    show::all(&KIND, &rows, &args.show, ui)
}

async fn update(args: BindingUpdateArgs, ui: &mut Ui<'_>) -> Outcome {
    let given = given(args.rule)?;
    let mut client = ui.client(&args.show.client)?;
    let mut row = find(&args.id, &mut client).await?;
    if args.no_merge == Some(true) {
        clear(&mut row);
    }
    row.extend(given);
    let written = KIND.update(row, &mut client).await?;
    show::one(&KIND, &written, &args.show, ui)
}

fn given(args: BindingArgs) -> Result<Map<String, Value>, Failure> {
    let mut row = fields([
        ("Description", args.description),
        ("BindType", args.bind_type),
        ("BindName", args.bind_name),
        ("Selector", args.selector),
    ]);
    if !args.bind_vars.is_empty() {
        row.insert("BindVars".to_owned(), variables(&args.bind_vars)?);
    }
    Ok(row)
}
