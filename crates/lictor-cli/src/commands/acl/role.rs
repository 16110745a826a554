//! Implements the `acl role` subcommands.

use super::templated_policy_flags::{self, TemplateUpdate};
use super::{AclObjectKind, CommandResult, Ui, clear_fields, fields, output, policy_and_role_flags};
use crate::args::acl::{RoleCommand, RoleCreateArgs, RoleUpdateArgs, RolesArgs};

pub(super) const KIND: AclObjectKind = AclObjectKind {
    name: "role",
    list_path: "acl/roles",
    id_field: "ID",
    labels: &["ID", "Name", "Description"],
};

pub(super) async fn run(command: RoleCommand, ui: &mut Ui<'_>) -> CommandResult {
    match command {
        RoleCommand::Create(args) => create(*args, ui).await,
        RoleCommand::Delete(args) => KIND.delete(&args, ui).await,
        RoleCommand::List(args) => KIND.list(&args, ui).await,
        RoleCommand::Read(args) => KIND.read(&args, ui).await,
        RoleCommand::Update(args) => update(*args, ui).await,
    }
}

async fn create(args: RoleCreateArgs, ui: &mut Ui<'_>) -> CommandResult {
    let client = ui.client(&args.output.client)?;
    let mut row = fields([("Name", Some(args.name)), ("Description", args.description)]);
    let grants = policy_and_role_flags::from_args(&args.grants, &RolesArgs::default(), &client).await?;
    let templates = templated_policy_flags::from_args(&args.templates)?;
    policy_and_role_flags::attach_to_new(&KIND, &mut row, grants, templates)?;
    let written = KIND.create(row, &client).await?;
    output::print_object(&KIND, &written, &args.output, ui)
}

async fn update(args: RoleUpdateArgs, ui: &mut Ui<'_>) -> CommandResult {
    let templates = TemplateUpdate::from_args(args.templates)?;
    let client = ui.client(&args.output.client)?;
    let grants = policy_and_role_flags::from_args(&args.grants, &RolesArgs::default(), &client).await?;
    let mut row = KIND.find(&args.target, &client).await?;
    if args.no_merge == Some(true) {
        clear_fields(&mut row);
    }
    let name = Some(args.target.name).filter(|name| !name.is_empty());
    row.extend(fields([("Name", name), ("Description", args.description)]));
    for (field, new) in grants {
        policy_and_role_flags::add(&mut row, field, new);
    }
    templates.apply(&mut row);
    let written = KIND.update(row, &client).await?;
    output::print_object(&KIND, &written, &args.output, ui)
}
