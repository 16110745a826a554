//! Implements the `acl policy` subcommands.

use serde_json::{Map, Value};

use super::{AclObjectKind, CommandError, CommandResult, Ui, clear_fields, fields, output, read_text_arg};
use crate::args::acl::{PolicyArgs, PolicyCommand, PolicyCreateArgs, PolicyUpdateArgs};

pub(super) const KIND: AclObjectKind = AclObjectKind {
    name: "policy",
    list_path: "acl/policies",
    id_field: "ID",
    labels: &["ID", "Name", "Description", "Datacenters"],
};

pub(super) async fn run(command: PolicyCommand, ui: &mut Ui<'_>) -> CommandResult {
    match command {
        PolicyCommand::Create(args) => create(args, ui).await,
        PolicyCommand::Delete(args) => KIND.delete(&args, ui).await,
        PolicyCommand::List(args) => KIND.list(&args, ui).await,
        PolicyCommand::Read(args) => KIND.read(&args, ui).await,
        PolicyCommand::Update(args) => update(args, ui).await,
    }
}

async fn create(args: PolicyCreateArgs, ui: &mut Ui<'_>) -> CommandResult {
    let mut row = fields([("Name", Some(args.name))]);
    row.extend(fields_from_args(args.policy, ui)?);
    let written = KIND.create(row, &ui.client(&args.output.client)?).await?;
    output::print_object(&KIND, &written, &args.output, ui)
}

async fn update(args: PolicyUpdateArgs, ui: &mut Ui<'_>) -> CommandResult {
    let changes = fields_from_args(args.policy, ui)?;
    let client = ui.client(&args.output.client)?;
    let mut row = KIND.find(&args.target, &client).await?;
    if args.no_merge == Some(true) {
        clear_fields(&mut row);
    }
    row.extend(fields([(
        "Name",
        Some(args.target.name).filter(|name| !name.is_empty()),
    )]));
    row.extend(changes);
    let written = KIND.update(row, &client).await?;
    output::print_object(&KIND, &written, &args.output, ui)
}

fn fields_from_args(args: PolicyArgs, ui: &mut Ui<'_>) -> Result<Map<String, Value>, CommandError> {
    let rules = args.rules.map(|rules| read_text_arg(&rules, ui)).transpose()?;
    let mut row = fields([("Description", args.description), ("Rules", rules)]);
    if !args.valid_datacenter.is_empty() {
        row.insert("Datacenters".to_owned(), args.valid_datacenter.into());
    }
    Ok(row)
}
