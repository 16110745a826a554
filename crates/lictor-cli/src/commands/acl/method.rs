//! Implements the `acl auth-method` subcommands.

use serde_json::{Map, Value, json};

use super::{Failure, Kind, Outcome, Ui, clear, fields, show, text};
use crate::args::acl::{MethodArgs, MethodCommand, MethodUpdateArgs};
use crate::client::Client;

const KIND: Kind = Kind {
    name: "auth-method",
    all: "acl/auth-methods",
    id: "Name",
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

pub(super) async fn run(command: MethodCommand, ui: &mut Ui<'_>) -> Outcome {
    match command {
        MethodCommand::Create(args) => {
            let mut row = fields([("Name", Some(args.name)), ("Type", Some(args.kind))]);
            add(&mut row, args.method, ui)?;
            let written = KIND.create(row, &mut ui.client(&args.show.client)?).await?;
            show::one(&KIND, &written, &args.show, ui)
        }
        MethodCommand::Delete(args) => {
            check(&args.name)?;
            let mut client = ui.client(&args.client)?;
            KIND.delete_id(&args.name, &mut client, ui).await
        }
        MethodCommand::List(args) => KIND.list(&args, ui).await,
        MethodCommand::Read(args) => {
            let row = find(&args.name, &mut ui.client(&args.show.client)?).await?;
            show::one(&KIND, &row.into(), &args.show, ui)
        }
        MethodCommand::Update(args) => update(*args, ui).await,
    }
}

fn check(name: &str) -> Outcome {
    if name.is_empty() {
        return Err(Failure("Must specify the -name parameter".to_owned()));
    }
    Ok(())
}

async fn find(name: &str, client: &mut Client) -> Result<Map<String, Value>, Failure> {
    check(name)?;
    KIND.fetch("name", name, client).await
}

async fn update(args: MethodUpdateArgs, ui: &mut Ui<'_>) -> Outcome {
    let mut client = ui.client(&args.show.client)?;
    let mut row = find(&args.name, &mut client).await?;
    if args.no_merge == Some(true) {
        clear(&mut row);
    }
    add(&mut row, args.method, ui)?;
    let written = KIND.update(row, &mut client).await?;
    show::one(&KIND, &written, &args.show, ui)
}

/// Overwrites the fields of `row` that were set on the command line.
fn add(row: &mut Map<String, Value>, args: MethodArgs, ui: &mut Ui<'_>) -> Outcome {
    row.extend(fields([
        ("Description", args.description),
        ("DisplayName", args.display_name),
        ("MaxTokenTTL", args.max_token_ttl),
        ("TokenLocality", args.token_locality),
        ("TokenNameFormat", args.token_name_format),
    ]));
    if let Some(config) = args.config {
        let config: Value = serde_json::from_str(&text(&config, ui)?)
            .map_err(|error| Failure(format!("Error parsing JSON configuration file: {error}")))?;
        row.insert("Config".to_owned(), config);
    }
    let authority = args.kubernetes_ca_cert.map(|pem| text(&pem, ui)).transpose()?;
    let kubernetes = fields([
        ("Host", args.kubernetes_host),
        ("CACert", authority),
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
