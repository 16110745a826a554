//! Prints ACL objects as text or JSON. The labels match Consul's, because scripts depend on them.

use std::fmt::Write as _;
use std::io::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::{AclObjectKind, CommandError, CommandResult, Ui};
use crate::args::OutputFormat;
use crate::args::acl::OutputArgs;
use crate::commands::print_json;

type GrantFormatter = fn(&Value) -> String;

/// Labels that are printed only with `-meta`.
const META_LABELS: [&str; 3] = ["Hash", "Create Index", "Modify Index"];
/// Labels that are printed only if the object has the field.
const OPTIONAL_LABELS: [&str; 8] = [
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
const DETAIL_LABELS: [&str; 3] = ["MaxTokenTTL", "TokenLocality", "TokenNameFormat"];
/// The label and formatter for each list attached to a token or role: policies, roles, identities and
/// templated policies.
const GRANT_FORMATTERS: [(&str, GrantFormatter); 5] = [
    ("Policies", link),
    ("Roles", link),
    ("Service Identities", service),
    ("Node Identities", node),
    ("Templated Policies", template),
];

pub(super) fn print_object(
    kind: &AclObjectKind,
    row: &Value,
    args: &OutputArgs,
    ui: &mut Ui<'_>,
) -> CommandResult {
    if args.format == OutputFormat::Json {
        return print_json(ui, row);
    }
    let mut text = format_fields(kind, row, args, "") + &format_grants(row, "");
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
pub(super) fn print_list(
    kind: &AclObjectKind,
    rows: &[Value],
    args: &OutputArgs,
    ui: &mut Ui<'_>,
) -> CommandResult {
    if args.format == OutputFormat::Json {
        return print_json(ui, &rows);
    }
    let Some(title) = heading_field(kind) else {
        return rows.iter().try_for_each(|row| print_object(kind, row, args, ui));
    };
    for row in rows {
        ui.line(format_args!("{}:", format_value(row, title)))?;
        write!(
            ui.out,
            "{}{}",
            format_fields(kind, row, args, "   "),
            format_grants(row, "   ")
        )?;
    }
    ui.line("")?;
    Ok(())
}

/// Returns the field that serves as an object's heading in list output.
fn heading_field(kind: &AclObjectKind) -> Option<&'static str> {
    match kind.name {
        "token" => None,
        "binding-rule" => Some("ID"),
        _ => Some("Name"),
    }
}

/// Prints a token together with its roles and the rules of its policies.
pub(super) fn print_expanded_token(
    kind: &AclObjectKind,
    row: &Value,
    args: &OutputArgs,
    ui: &mut Ui<'_>,
) -> CommandResult {
    let Some(policies) = row.get("ExpandedPolicies") else {
        return Err(CommandError(
            "The server does not support expanded token output; retry without -expanded".to_owned(),
        ));
    };
    if args.format == OutputFormat::Json {
        return print_json(ui, row);
    }
    let mut text = format_fields(kind, row, args, "") + "Policies:\n";
    let elements = |value: &Value| value.as_array().cloned().unwrap_or_default();
    for policy in elements(policies) {
        // Print the description too: the policy generated for a service or node identity has a meaningless
        // name, and only its description names the identity.
        let _ = writeln!(text, "\tPolicy Name: {}", format_value(&policy, "Name"));
        for label in ["ID", "Description"] {
            let _ = writeln!(text, "\t\t{label}: {}", format_value(&policy, label));
        }
        text.push_str("\t\tRules:\n");
        for line in format_value(&policy, "Rules").trim().lines() {
            let _ = writeln!(text, "\t\t\t{line}");
        }
    }
    text.push_str("Roles:\n");
    for role in elements(&row["ExpandedRoles"]) {
        let _ = write!(
            text,
            "\tRole Name: {}\n{}",
            format_value(&role, "Name"),
            format_grants(&role, "\t\t")
        );
    }
    let _ = writeln!(
        text,
        "Default Policy: {}",
        format_value(row, "AgentACLDefaultPolicy")
    );
    let _ = writeln!(text, "Down Policy: {}", format_value(row, "AgentACLDownPolicy"));
    ui.line(text)?;
    Ok(())
}

/// Formats the scalar fields, one per line. A non-empty `indent` selects list output, in which the heading
/// field is omitted.
fn format_fields(kind: &AclObjectKind, row: &Value, args: &OutputArgs, indent: &str) -> String {
    let meta = if args.meta == Some(true) {
        &META_LABELS[..]
    } else {
        &[]
    };
    let labels = kind.labels.iter().chain(meta);
    let is_single = indent.is_empty();
    let is_shown = |label: &&&str| match **label {
        label if Some(label) == heading_field(kind) || DETAIL_LABELS.contains(&label) && !is_single => {
            is_single
        }
        label => !OPTIONAL_LABELS.contains(&label) || row.get(label.replace(' ', "")).is_some(),
    };
    let width = match kind.name {
        "token" => 18,
        "auth-method" if is_single => 15,
        _ => 14,
    };
    let line = |label: &&str| {
        let value = format_value(row, &label.replace(' ', ""));
        format!("{indent}{:width$}{value}\n", format!("{label}:"))
    };
    labels.filter(is_shown).map(line).collect()
}

fn format_grants(row: &Value, indent: &str) -> String {
    let mut text = String::new();
    for (title, formatter) in GRANT_FORMATTERS {
        let items = row.get(title.replace(' ', "")).and_then(Value::as_array);
        if let Some(items) = items.filter(|items| !items.is_empty()) {
            let lines = items
                .iter()
                .map(|item| format!("{indent}   {}\n", formatter(item)));
            let _ = write!(text, "{indent}{title}:\n{}", lines.collect::<String>());
        }
    }
    text
}

/// Formats a field value as Consul's CLI does.
fn format_value(row: &Value, field: &str) -> String {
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
        Some(Value::Array(items)) => {
            let items: Vec<_> = items.iter().filter_map(Value::as_str).collect();
            items.join(", ")
        }
        Some(other) => other.to_string(),
    }
}

fn link(link: &Value) -> String {
    format!("{} - {}", format_value(link, "ID"), format_value(link, "Name"))
}

/// Formats the datacenter list. An empty list means all datacenters.
fn datacenters(row: &Value) -> String {
    Some(format_value(row, "Datacenters"))
        .filter(|items| !items.is_empty())
        .unwrap_or_else(|| "all".to_owned())
}

fn service(identity: &Value) -> String {
    format!(
        "{} (Datacenters: {})",
        format_value(identity, "ServiceName"),
        datacenters(identity)
    )
}

fn node(identity: &Value) -> String {
    format!(
        "{} (Datacenter: {})",
        format_value(identity, "NodeName"),
        format_value(identity, "Datacenter")
    )
}

fn template(policy: &Value) -> String {
    let variable = policy["TemplateVariables"]["name"].as_str();
    format!(
        "{} ({}Datacenters: {})",
        format_value(policy, "TemplateName"),
        variable.map(|name| format!("Name: {name}, ")).unwrap_or_default(),
        datacenters(policy)
    )
}
