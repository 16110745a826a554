//! Implements the `acl token` subcommands.

use serde_json::{Map, Value};

use super::{Failure, Kind, Outcome, Ui, fields, given, show};
use crate::args::acl::{
    TokenCloneArgs, TokenCommand, TokenCreateArgs, TokenIdArgs, TokenReadArgs, TokenUpdateArgs,
};
use crate::client::{Call, Client};

pub(super) const KIND: Kind = Kind {
    name: "token",
    all: "acl/tokens",
    id: "AccessorID",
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
const ANONYMOUS: (&str, &str) = ("anonymous", "00000000-0000-0000-0000-000000000002");

pub(super) async fn run(command: TokenCommand, ui: &mut Ui<'_>) -> Outcome {
    match command {
        TokenCommand::Clone(args) => clone(args, ui).await,
        TokenCommand::Create(args) => create(*args, ui).await,
        TokenCommand::Delete(args) => {
            let mut client = ui.client(&args.client)?;
            let id = id(&args.which, &mut client).await?;
            KIND.delete_id(&id, &mut client, ui).await
        }
        TokenCommand::List(args) => KIND.list(&args, ui).await,
        TokenCommand::Read(args) => read(&args, ui).await,
        TokenCommand::Update(args) => update(*args, ui).await,
    }
}

async fn id(which: &TokenIdArgs, client: &mut Client) -> Result<String, Failure> {
    match which.id.as_str() {
        "" => Err(Failure("Must specify the -id parameter".to_owned())),
        id => whole_id(id, client).await,
    }
}

/// Resolves an ID prefix, or the alias `anonymous`, to a full accessor ID.
pub(super) async fn whole_id(id: &str, client: &mut Client) -> Result<String, Failure> {
    match id {
        id if id == ANONYMOUS.0 => Ok(ANONYMOUS.1.to_owned()),
        id => KIND.whole_id(id, client).await,
    }
}

/// Fetches a token as a JSON object.
async fn fetch(id: &str, expanded: bool, client: &mut Client) -> Result<Map<String, Value>, Failure> {
    let path = format!("acl/token/{id}");
    let row = client
        .fetch(Call::get(&path).with_some("expanded", expanded.then_some("true")))
        .await;
    row.map_err(|error| Failure(format!("Error reading token {id:?}: {error}")))
}

async fn read(args: &TokenReadArgs, ui: &mut Ui<'_>) -> Outcome {
    let mut client = ui.client(&args.show.client)?;
    let mut id = match args.own {
        Some(true) => "self".to_owned(),
        _ => id(&args.which, &mut client).await?,
    };
    let expanded = args.expanded == Some(true);
    if expanded && id == "self" {
        // The server expands a token only when it is requested by accessor ID.
        id = KIND.id_of(&fetch(&id, false, &mut client).await?).to_owned();
    }
    let row = Value::Object(fetch(&id, expanded, &mut client).await?);
    if expanded {
        show::expanded(&KIND, &row, &args.show, ui)
    } else {
        show::one(&KIND, &row, &args.show, ui)
    }
}

async fn clone(args: TokenCloneArgs, ui: &mut Ui<'_>) -> Outcome {
    let mut client = ui.client(&args.show.client)?;
    let path = format!("acl/token/{}/clone", id(&args.which, &mut client).await?);
    let body = Value::Object(fields([("Description", args.description)]));
    let answer = client.send(Call::put(&path, body.to_string())).await;
    let row = answer.and_then(|answer| answer.json());
    let row = row.map_err(|error| Failure(format!("Error cloning token: {error}")))?;
    show::one(&KIND, &row, &args.show, ui)
}

async fn create(args: TokenCreateArgs, ui: &mut Ui<'_>) -> Outcome {
    let mut client = ui.client(&args.show.client)?;
    let mut row = fields([
        ("AccessorID", args.accessor),
        ("SecretID", args.secret),
        ("Description", args.description),
        ("ExpirationTTL", args.expires_ttl),
    ]);
    if args.local == Some(true) {
        row.insert("Local".to_owned(), true.into());
    }
    let given = given::read(&args.given, &args.roles, &mut client).await?;
    given::some(&KIND, &given)?;
    for (field, new) in given {
        given::add(&mut row, field, new);
    }
    let written = KIND.create(row, &mut client).await?;
    show::one(&KIND, &written, &args.show, ui)
}

async fn update(args: TokenUpdateArgs, ui: &mut Ui<'_>) -> Outcome {
    let mut client = ui.client(&args.show.client)?;
    let id = id(&args.which, &mut client).await?;
    let given = given::read(&args.given, &args.roles, &mut client).await?;
    let (more, more_roles) = args.append.given();
    let more = given::read(&more, &more_roles, &mut client).await?;
    let mut row = fetch(&id, false, &mut client).await?;
    row.extend(fields([("Description", args.description)]));
    let merge = [
        args.merge_policies,
        args.merge_roles,
        args.merge_service_identities,
        args.merge_node_identities,
    ];
    for (((field, new), (_, more)), merge) in given.into_iter().zip(more).zip(merge) {
        if !new.is_empty() && merge != Some(true) {
            row.remove(field);
        }
        given::add(&mut row, field, new);
        given::add(&mut row, field, more);
    }
    let written = KIND.update(row, &mut client).await?;
    show::one(&KIND, &written, &args.show, ui)
}
