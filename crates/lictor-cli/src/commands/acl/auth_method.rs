//! Implements the `acl auth-method` subcommands.

use lictor_client::Client;
use serde_json::{Map, Value, json};

use super::{
    AclObjectKind, CommandError, CommandResult, Ui, clear_fields, fields, output, read_text_arg, require_name,
};
use crate::args::acl::{AuthMethodArgs, AuthMethodCommand, AuthMethodUpdateArgs};

const KIND: AclObjectKind = AclObjectKind {
    name: "auth-method",
    list_path: "acl/auth-methods",
    id_field: "Name",
    labels: &[
        "Name",
        "Type",
        "DisplayName",
        "Description",
        "MaxTokenTTL",
        "TokenLocality",
        "TokenNameFormat",
    ],
};

pub(super) async fn run(command: AuthMethodCommand, ui: &mut Ui<'_>) -> CommandResult {
    match command {
        AuthMethodCommand::Create(args) => {
            let mut row = fields([("Name", Some(args.name)), ("Type", Some(args.kind))]);
            apply_args(&mut row, args.method, ui)?;
            let written = KIND.create(row, &ui.client(&args.output.client)?).await?;
            output::print_object(&KIND, &written, &args.output, ui)
        }
        AuthMethodCommand::Delete(args) => {
            require_name(&args.name)?;
            let client = ui.client(&args.client)?;
            KIND.delete_id(&args.name, &client, ui).await
        }
        AuthMethodCommand::List(args) => KIND.list(&args, ui).await,
        AuthMethodCommand::Read(args) => {
            let row = find(&args.name, &ui.client(&args.output.client)?).await?;
            output::print_object(&KIND, &row.into(), &args.output, ui)
        }
        AuthMethodCommand::Update(args) => update(*args, ui).await,
    }
}

async fn find(name: &str, client: &Client) -> Result<Map<String, Value>, CommandError> {
    require_name(name)?;
    KIND.fetch("name", name, client).await
}

async fn update(args: AuthMethodUpdateArgs, ui: &mut Ui<'_>) -> CommandResult {
    let client = ui.client(&args.output.client)?;
    let mut row = find(&args.name, &client).await?;
    if args.no_merge == Some(true) {
        clear_fields(&mut row);
    }
    apply_args(&mut row, args.method, ui)?;
    let written = KIND.update(row, &client).await?;
    output::print_object(&KIND, &written, &args.output, ui)
}

/// Overwrites the fields of `row` that were set on the command line.
fn apply_args(row: &mut Map<String, Value>, args: AuthMethodArgs, ui: &mut Ui<'_>) -> CommandResult {
    row.extend(fields([
        ("Description", args.description),
        ("DisplayName", args.display_name),
        ("MaxTokenTTL", args.max_token_ttl),
        ("TokenLocality", args.token_locality),
        ("TokenNameFormat", args.token_name_format),
    ]));
    if let Some(config) = args.config {
        let config: Value = serde_json::from_str(&read_text_arg(&config, ui)?)
            .map_err(|error| CommandError(format!("Error parsing JSON configuration file: {error}")))?;
        row.insert("Config".to_owned(), config);
    }
    let ca_cert = args
        .kubernetes_ca_cert
        .map(|pem| read_text_arg(&pem, ui))
        .transpose()?;
    let kubernetes = fields([
        ("Host", args.kubernetes_host),
        ("CACert", ca_cert),
        ("ServiceAccountJWT", args.kubernetes_service_account_jwt),
    ]);
    if !kubernetes.is_empty() {
        let config = row.entry("Config").or_insert_with(|| json!({}));
        if let Value::Object(config) = config {
            config.extend(kubernetes);
        }
    }
    Ok(())
}
