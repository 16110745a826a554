//! Prints ACL objects as text or JSON. The labels match Consul's, because scripts depend on them.

use std::fmt::Write as _;
use std::io::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::{Failure, Kind, Outcome, Ui};
use crate::args::Output;
use crate::args::acl::ShowArgs;
use crate::commands::json;

type Show = fn(&Value) -> String;

/// Labels that are printed only with `-meta`.
const META: [&str; 3] = ["Hash", "Create Index", "Modify Index"];
/// Labels that are printed only if the object has the field.
const RARE: [&str; 8] = [
    "Hash",
    "Auth Method",
    "Expiration Time",
    "DisplayName",
    "MaxTokenTTL",
    "TokenLocality",
    "TokenNameFormat",
    "BindVars",
];
/// Labels that are omitted from list output.
const LONG: [&str; 3] = ["MaxTokenTTL", "TokenLocality", "TokenNameFormat"];
/// The label and formatter for each kind of grant that a token or role can have.
const GIVEN: [(&str, Show); 5] = [
    ("Policies", link),
    ("Roles", link),
    ("Service Identities", service),
    ("Node Identities", node),
    ("Templated Policies", template),
];

pub(super) fn one(kind: &Kind, row: &Value, args: &ShowArgs, ui: &mut Ui<'_>) -> Outcome {
    if args.format == Output::Json {
        return json(ui, row);
    }
    let mut text = head(kind, row, args, "") + &given(row, "");
    if let Some(rules) = row.get("Rules").and_then(Value::as_str) {
        text = format!("{text}Rules:\n{rules}");
    }
    if let Some(config) = row.get("Config") {
        text = format!("{text}Config:\n{config:#}");
    }
    ui.line(text)?;
    Ok(())
}

/// Prints a list of objects, each under its name or ID. Tokens have no name and are printed without a
/// heading.
pub(super) fn all(kind: &Kind, rows: &[Value], args: &ShowArgs, ui: &mut Ui<'_>) -> Outcome {
    if args.format == Output::Json {
        return json(ui, &rows);
    }
    let Some(title) = title(kind) else {
        return rows.iter().try_for_each(|row| one(kind, row, args, ui));
    };
    for row in rows {
        ui.line(format_args!("{}:", cell(row, title)))?;
        write!(ui.out, "{}{}", head(kind, row, args, "   "), given(row, "   "))?;
    }
    ui.line("")?;
    Ok(())
}

/// Returns the field that serves as an object's heading in list output.
fn title(kind: &Kind) -> Option<&'static str> {
    match kind.name {
        "token" => None,
        "binding-rule" => Some("ID"),
        _ => Some("Name"),
    }
}

/// Prints a token together with its roles and the rules of its policies.
pub(super) fn expanded(kind: &Kind, row: &Value, args: &ShowArgs, ui: &mut Ui<'_>) -> Outcome {
    let Some(policies) = row.get("ExpandedPolicies") else {
        return Err(Failure(
            "The server does not support expanded token output; retry without -expanded".to_owned(),
        ));
    };
    if args.format == Output::Json {
        return json(ui, row);
    }
    let mut text = head(kind, row, args, "") + "Policies:\n";
    let below = |value: &Value| value.as_array().cloned().unwrap_or_default();
    for policy in below(policies) {
        // The synthetic policy of an identity has a generated name, so only its description says where it
        // comes from.
        let _ = writeln!(text, "\tPolicy Name: {}", cell(&policy, "Name"));
        for label in ["ID", "Description"] {
            let _ = writeln!(text, "\t\t{label}: {}", cell(&policy, label));
        }
        text.push_str("\t\tRules:\n");
        for line in cell(&policy, "Rules").trim().lines() {
            let _ = writeln!(text, "\t\t\t{line}");
        }
    }
    text.push_str("Roles:\n");
    for role in below(&row["ExpandedRoles"]) {
        let _ = write!(
            text,
            "\tRole Name: {}\n{}",
            cell(&role, "Name"),
            given(&role, "\t\t")
        );
    }
    let _ = writeln!(text, "Default Policy: {}", cell(row, "AgentACLDefaultPolicy"));
    let _ = writeln!(text, "Down Policy: {}", cell(row, "AgentACLDownPolicy"));
    ui.line(text)?;
    Ok(())
}

/// Formats the scalar fields, one per line. A non-empty `indent` selects list output, in which the heading
/// field is omitted.
fn head(kind: &Kind, row: &Value, args: &ShowArgs, indent: &str) -> String {
    let meta = if args.meta == Some(true) { &META[..] } else { &[] };
    let labels = kind.labels.iter().chain(meta);
    let is_single = indent.is_empty();
    let is_shown = |label: &&&str| match **label {
        label if Some(label) == title(kind) || LONG.contains(&label) && !is_single => is_single,
        label => !RARE.contains(&label) || row.get(label.replace(' ', "")).is_some(),
    };
    let width = match kind.name {
        "token" => 18,
        "auth-method" if is_single => 15,
        _ => 14,
    };
    let line = |label: &&str| {
        let value = cell(row, &label.replace(' ', ""));
        format!("{indent}{:width$}{value}\n", format!("{label}:"))
    };
    labels.filter(is_shown).map(line).collect()
}

fn given(row: &Value, indent: &str) -> String {
    let mut text = String::new();
    for (title, show) in GIVEN {
        let all = row.get(title.replace(' ', "")).and_then(Value::as_array);
        if let Some(all) = all.filter(|all| !all.is_empty()) {
            let lines = all.iter().map(|one| format!("{indent}   {}\n", show(one)));
            let _ = write!(text, "{indent}{title}:\n{}", lines.collect::<String>());
        }
    }
    text
}

/// Formats a field value as Consul's CLI does.
fn cell(row: &Value, field: &str) -> String {
    match row.get(field) {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) if field == "Hash" => {
            let bytes = STANDARD.decode(text).unwrap_or_default();
            bytes.iter().fold(String::new(), |mut hex, byte| {
                let _ = write!(hex, "{byte:02x}");
                hex
            })
        }
        Some(Value::String(text)) if field.ends_with("Time") => match text.strip_suffix('Z') {
            Some(time) => format!("{} +0000 UTC", time.replace('T', " ")),
            None => text.clone(),
        },
        Some(Value::String(text)) => text.clone(),
        Some(Value::Array(all)) => {
            let all: Vec<_> = all.iter().filter_map(Value::as_str).collect();
            all.join(", ")
        }
        Some(other) => other.to_string(),
    }
}

fn link(to: &Value) -> String {
    format!("{} - {}", cell(to, "ID"), cell(to, "Name"))
}

/// Formats the datacenter list. An empty list means all datacenters.
fn datacenters(row: &Value) -> String {
    Some(cell(row, "Datacenters"))
        .filter(|all| !all.is_empty())
        .unwrap_or_else(|| "all".to_owned())
}

fn service(identity: &Value) -> String {
    format!(
        "{} (Datacenters: {})",
        cell(identity, "ServiceName"),
        datacenters(identity)
    )
}

fn node(identity: &Value) -> String {
    format!(
        "{} (Datacenter: {})",
        cell(identity, "NodeName"),
        cell(identity, "Datacenter")
    )
}

fn template(policy: &Value) -> String {
    let name = cell(&policy["TemplateVariables"], "name");
    format!(
        "{} (Name: {name}, Datacenters: {})",
        cell(policy, "TemplateName"),
        datacenters(policy)
    )
}
