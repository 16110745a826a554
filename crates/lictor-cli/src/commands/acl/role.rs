//! Implements the `acl role` subcommands.

use super::{Kind, Outcome, Ui, clear, fields, given, show};
use crate::args::acl::{RoleCommand, RoleCreateArgs, RoleUpdateArgs, RolesArgs};

pub(super) const KIND: Kind = Kind {
    name: "role",
    all: "acl/roles",
    id: "ID",
    labels: &["ID", "Name", "Description"],
};

pub(super) async fn run(command: RoleCommand, ui: &mut Ui<'_>) -> Outcome {
    match command {
        RoleCommand::Create(args) => create(args, ui).await,
        RoleCommand::Delete(args) => KIND.delete(&args, ui).await,
        RoleCommand::List(args) => KIND.list(&args, ui).await,
        RoleCommand::Read(args) => KIND.read(&args, ui).await,
        RoleCommand::Update(args) => update(args, ui).await,
    }
}

async fn create(args: RoleCreateArgs, ui: &mut Ui<'_>) -> Outcome {
    let mut client = ui.client(&args.show.client)?;
    let mut row = fields([("Name", Some(args.name)), ("Description", args.description)]);
    let given = given::read(&args.given, &RolesArgs::default(), &mut client).await?;
    given::some(&KIND, &given)?;
    for (field, new) in given {
        given::add(&mut row, field, new);
    }
    let written = KIND.create(row, &mut client).await?;
    show::one(&KIND, &written, &args.show, ui)
}

async fn update(args: RoleUpdateArgs, ui: &mut Ui<'_>) -> Outcome {
    let mut client = ui.client(&args.show.client)?;
    let given = given::read(&args.given, &RolesArgs::default(), &mut client).await?;
    let mut row = KIND.find(&args.which, &mut client).await?;
    if args.no_merge == Some(true) {
        clear(&mut row);
    }
    let name = Some(args.which.name).filter(|name| !name.is_empty());
    row.extend(fields([("Name", name), ("Description", args.description)]));
    for (field, new) in given {
        given::add(&mut row, field, new);
    }
    let written = KIND.update(row, &mut client).await?;
    show::one(&KIND, &written, &args.show, ui)
}
