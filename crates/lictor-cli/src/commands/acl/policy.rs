//! Implements the `acl policy` subcommands.

use serde_json::{Map, Value};

use super::{Failure, Kind, Outcome, Ui, clear, fields, show, text};
use crate::args::acl::{PolicyArgs, PolicyCommand, PolicyCreateArgs, PolicyUpdateArgs};

pub(super) const KIND: Kind = Kind {
    name: "policy",
    all: "acl/policies",
    id: "ID",
    labels: &["ID", "Name", "Description", "Datacenters"],
};

pub(super) async fn run(command: PolicyCommand, ui: &mut Ui<'_>) -> Outcome {
    match command {
        PolicyCommand::Create(args) => create(args, ui).await,
        PolicyCommand::Delete(args) => KIND.delete(&args, ui).await,
        PolicyCommand::List(args) => KIND.list(&args, ui).await,
        PolicyCommand::Read(args) => KIND.read(&args, ui).await,
        PolicyCommand::Update(args) => update(args, ui).await,
    }
}

async fn create(args: PolicyCreateArgs, ui: &mut Ui<'_>) -> Outcome {
    let mut row = fields([("Name", Some(args.name))]);
    row.extend(given(args.policy, ui)?);
    let written = KIND.create(row, &mut ui.client(&args.show.client)?).await?;
    show::one(&KIND, &written, &args.show, ui)
}

async fn update(args: PolicyUpdateArgs, ui: &mut Ui<'_>) -> Outcome {
    let given = given(args.policy, ui)?;
    let mut client = ui.client(&args.show.client)?;
    let mut row = KIND.find(&args.which, &mut client).await?;
    if args.no_merge == Some(true) {
        clear(&mut row);
    }
    row.extend(fields([(
        "Name",
        Some(args.which.name).filter(|name| !name.is_empty()),
    )]));
    row.extend(given);
    let written = KIND.update(row, &mut client).await?;
    show::one(&KIND, &written, &args.show, ui)
}

fn given(args: PolicyArgs, ui: &mut Ui<'_>) -> Result<Map<String, Value>, Failure> {
    let rules = args.rules.map(|rules| text(&rules, ui)).transpose()?;
    let mut row = fields([("Description", args.description), ("Rules", rules)]);
    if !args.valid_datacenter.is_empty() {
        row.insert("Datacenters".to_owned(), args.valid_datacenter.into());
    }
    Ok(row)
}
