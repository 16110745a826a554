//! Implements `acl explain`, which shows whether a token is allowed an operation and which rule decides.

use serde_json::Value;

use super::{Failure, Outcome, Ui, token};
use crate::args::Output;
use crate::args::acl::ExplainArgs;
use crate::client::Call;
use crate::commands::json;

pub(super) async fn run(args: ExplainArgs, ui: &mut Ui<'_>) -> Outcome {
    let mut client = ui.client(&args.client)?;
    let accessor = match args.accessor_id {
        Some(id) => Some(token::whole_id(&id, &mut client).await?),
        None => None,
    };
    let about = args.about.given().map(|(kind, name)| match name {
        Some(name) if args.prefix == Some(true) => (format!("{kind}_prefix"), name),
        name => (kind.to_owned(), name.unwrap_or_default()),
    });
    let mut call = Call::get("acl/explain");
    if let Some((kind, name)) = &about {
        call = call.with(kind, name);
    }
    let call = call
        .with_some("access", args.access)
        .with_some("accessor", accessor);
    let answer: Value = client
        .fetch(call)
        .await
        .map_err(|error| Failure(format!("Error fetching token permissions: {error}")))?;
    if args.format == Output::Json {
        return json(ui, &answer);
    }
    let text = |field: &str| answer[field].as_str().unwrap_or_default();
    let Some(rules) = answer["Rules"].as_array() else {
        let allowed = if answer["Allow"] == true {
            "allowed"
        } else {
            "denied"
        };
        let on = match answer["Segment"].as_str() {
            Some(name) => format!(" on {name:?}"),
            None => String::new(),
        };
        ui.line(format_args!(
            "{allowed}: {}:{}{on}",
            text("Resource"),
            text("Access")
        ))?;
        ui.line(by(&answer))?;
        return Ok(());
    };
    for rule in rules {
        ui.line(by(rule))?;
    }
    ui.line(format_args!(
        "otherwise by the default policy {:?}",
        text("DefaultPolicy")
    ))?;
    Ok(())
}

/// Formats the deciding rule and its source, such as a policy or the default policy.
fn by(row: &Value) -> String {
    let source = row["Source"].as_str().unwrap_or_default();
    match row["Rule"].as_str() {
        Some(rule) => format!("by {rule} of {source}"),
        None => format!("by the {source}"),
    }
}
