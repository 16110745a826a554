//! Implements the `acl token` subcommands.

use lictor_client::{ApiRequest, Client};
use serde_json::{Map, Value};

use super::templated_policy_flags::{self, TemplateUpdate};
use super::{
    AclObjectKind, CommandError, CommandResult, Ui, fields, output, policy_and_role_flags, read_text_arg,
};
use crate::args::acl::{
    TokenCloneArgs, TokenCommand, TokenCreateArgs, TokenIdArgs, TokenReadArgs, TokenUpdateArgs,
};

pub(super) const KIND: AclObjectKind = AclObjectKind {
    name: "token",
    list_path: "acl/tokens",
    id_field: "AccessorID",
    labels: &[
        "AccessorID",
        "SecretID",
        "Description",
        "Local",
        "Auth Method",
        "Create Time",
        "Expiration Time",
    ],
};

/// The CLI alias and the accessor ID of the anonymous token.
const ANONYMOUS: (&str, &str) = (
    "anonymous",
    crate::commands::incomplete_results::ANONYMOUS_ACCESSOR_ID,
);

pub(super) async fn run(command: TokenCommand, ui: &mut Ui<'_>) -> CommandResult {
    match command {
        TokenCommand::Clone(args) => clone(args, ui).await,
        TokenCommand::Create(args) => create(*args, ui).await,
        TokenCommand::Delete(args) => {
            let client = ui.client(&args.client)?;
            let id = required_id(&args.target, &client).await?;
            KIND.delete_id(&id, &client, ui).await
        }
        TokenCommand::List(args) => KIND.list(&args, ui).await,
        TokenCommand::Read(args) => read(&args, ui).await,
        TokenCommand::Update(args) => update(*args, ui).await,
    }
}

async fn required_id(selector: &TokenIdArgs, client: &Client) -> Result<String, CommandError> {
    match selector.id.as_str() {
        "" => Err(CommandError("Must specify the -id parameter".to_owned())),
        id => resolve_id(id, client).await,
    }
}

/// Resolves an ID prefix, or the alias `anonymous`, to a full accessor ID.
pub(super) async fn resolve_id(id: &str, client: &Client) -> Result<String, CommandError> {
    match id {
        id if id == ANONYMOUS.0 => Ok(ANONYMOUS.1.to_owned()),
        id => KIND.resolve_id(id, client).await,
    }
}

/// Fetches a token as a JSON object.
async fn fetch(id: &str, expanded: bool, client: &Client) -> Result<Map<String, Value>, CommandError> {
    let path = format!("acl/token/{id}");
    let row = client
        .fetch(ApiRequest::get(&path).with_optional("expanded", expanded.then_some("true")))
        .await;
    row.map_err(|error| CommandError(format!("Error reading token {id:?}: {error}")))
}

async fn read(args: &TokenReadArgs, ui: &mut Ui<'_>) -> CommandResult {
    let client = ui.client(&args.output.client)?;
    let mut id = match args.own {
        Some(true) => "self".to_owned(),
        _ => required_id(&args.target, &client).await?,
    };
    let expanded = args.expanded == Some(true);
    if expanded && id == "self" {
        // The server expands a token only when it is requested by accessor ID, so look up the ID of `self`
        // first.
        id = KIND.id_of(&fetch(&id, false, &client).await?).to_owned();
    }
    let row = Value::Object(fetch(&id, expanded, &client).await?);
    if expanded {
        output::print_expanded_token(&KIND, &row, &args.output, ui)
    } else {
        output::print_object(&KIND, &row, &args.output, ui)
    }
}

async fn clone(args: TokenCloneArgs, ui: &mut Ui<'_>) -> CommandResult {
    let client = ui.client(&args.output.client)?;
    let path = format!("acl/token/{}/clone", required_id(&args.target, &client).await?);
    let body = Value::Object(fields([("Description", args.description)]));
    let response = client.send(ApiRequest::put(&path, body.to_string())).await;
    let row = response.and_then(|response| response.json());
    let row = row.map_err(|error| CommandError(format!("Error cloning token: {error}")))?;
    output::print_object(&KIND, &row, &args.output, ui)
}

async fn create(args: TokenCreateArgs, ui: &mut Ui<'_>) -> CommandResult {
    let client = ui.client(&args.output.client)?;
    let secret = args
        .secret
        .as_deref()
        .map(|text| read_text_arg(text, ui))
        .transpose()?;
    let is_secret_hidden = secret != args.secret;
    let secret = secret.map(|secret| secret.trim().to_owned());
    // Reject an empty file. The server would generate a secret, but the output hides it, so the user would never learn it.
    if is_secret_hidden && secret.as_deref() == Some("") {
        return Err(CommandError::error("The file or input of -secret is empty"));
    }
    let mut row = fields([
        ("AccessorID", args.accessor),
        ("SecretID", secret),
        ("Description", args.description),
        ("ExpirationTTL", args.expires_ttl),
    ]);
    if args.local == Some(true) {
        row.insert("Local".to_owned(), true.into());
    }
    let grants = policy_and_role_flags::from_args(&args.grants, &args.roles, &client).await?;
    let templates = templated_policy_flags::from_args(&args.templates)?;
    policy_and_role_flags::attach_to_new(&KIND, &mut row, grants, templates)?;
    let mut written = KIND.create(row, &client).await?;
    // Hide a secret that came from a file or stdin, so that it does not end up in the log of the script that runs this command.
    if let Some(secret) = written.get_mut("SecretID").filter(|_| is_secret_hidden) {
        *secret = "<hidden>".into();
    }
    output::print_object(&KIND, &written, &args.output, ui)
}

async fn update(args: TokenUpdateArgs, ui: &mut Ui<'_>) -> CommandResult {
    let templates = TemplateUpdate::from_args(args.templates)?;
    let client = ui.client(&args.output.client)?;
    let id = required_id(&args.target, &client).await?;
    let grants = policy_and_role_flags::from_args(&args.grants, &args.roles, &client).await?;
    let (appended, appended_roles) = args.append.into_parts();
    let appended = policy_and_role_flags::from_args(&appended, &appended_roles, &client).await?;
    let mut row = fetch(&id, false, &client).await?;
    row.extend(fields([("Description", args.description)]));
    let merge = [
        args.merge_policies,
        args.merge_roles,
        args.merge_service_identities,
        args.merge_node_identities,
    ];
    for (((field, new), (_, appended)), merge) in grants.into_iter().zip(appended).zip(merge) {
        if !new.is_empty() && merge != Some(true) {
            row.remove(field);
        }
        policy_and_role_flags::add(&mut row, field, new);
        policy_and_role_flags::add(&mut row, field, appended);
    }
    templates.apply(&mut row);
    let written = KIND.update(row, &client).await?;
    output::print_object(&KIND, &written, &args.output, ui)
}
