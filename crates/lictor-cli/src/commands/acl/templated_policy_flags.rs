//! Converts command-line flags and files into the templated policies that are attached to a token or role.

use std::path::Path;

use lictor_client::os_error;
use lictor_hcl::{Kind, Setting};
use serde_json::{Map, Value, json};

use super::{CommandError, policy_and_role_flags, variables};
use crate::args::acl::{TemplateArgs, TemplateUpdateArgs};

/// The JSON field of a token or role that lists its templated policies.
pub(super) const FIELD: &str = "TemplatedPolicies";

/// Returns the templated policies of a new token or role.
pub(super) fn from_args(args: &TemplateArgs) -> Result<Vec<Value>, CommandError> {
    let file = args.templated_policy_file.as_deref();
    load(args.templated_policy.as_deref(), file, &args.var)
}

/// A change to the templated policies of a token or role.
pub(super) struct TemplateUpdate {
    templates: Vec<Value>,
    replaces: bool,
}

impl TemplateUpdate {
    pub(super) fn from_args(args: TemplateUpdateArgs) -> Result<Self, CommandError> {
        let replaces =
            args.replace_templated_policy.is_some() || args.replace_templated_policy_file.is_some();
        let name = args.replace_templated_policy.or(args.append_templated_policy);
        let file = args
            .replace_templated_policy_file
            .or(args.append_templated_policy_file);
        let templates = load(name.as_deref(), file.as_deref(), &args.var)?;
        Ok(Self { templates, replaces })
    }

    pub(super) fn apply(self, row: &mut Map<String, Value>) {
        if self.replaces {
            row.remove(FIELD);
        }
        policy_and_role_flags::add(row, FIELD, self.templates);
    }
}

fn load(name: Option<&str>, file: Option<&Path>, vars: &[String]) -> Result<Vec<Value>, CommandError> {
    let mut templates = file.map_or(Ok(Vec::new()), read_file)?;
    match name {
        Some(name) => templates.push(template(name, variables(vars)?)),
        None if vars.is_empty() => {}
        None => {
            let text = "-var requires a flag that names a templated policy";
            return Err(CommandError(text.to_owned()));
        }
    }
    Ok(templates)
}

/// Returns a templated policy in the form in which the server lists it, so that a duplicate compares equal.
fn template(name: &str, variables: Map<String, Value>) -> Value {
    if variables.is_empty() {
        return json!({ "TemplateName": name });
    }
    let variables = variables
        .into_iter()
        .map(|(name, value)| (name.to_lowercase(), value));
    json!({ "TemplateName": name, "TemplateVariables": variables.collect::<Map<_, _>>() })
}

fn read_file(path: &Path) -> Result<Vec<Value>, CommandError> {
    let text = std::fs::read_to_string(path).map_err(|error| os_error(&error));
    text.and_then(|text| parse_file(&text)).map_err(|reason| {
        let path = path.display();
        CommandError(format!("Error reading templated policies from {path}: {reason}"))
    })
}

/// Parses blocks such as `TemplatedPolicy "builtin/service" { Name = "web" }`, or their equivalent in JSON.
fn parse_file(text: &str) -> Result<Vec<Value>, String> {
    let mut templates = Vec::new();
    for block in lictor_hcl::parse(text).map_err(|error| error.to_string())? {
        if !block.name.eq_ignore_ascii_case("TemplatedPolicy") {
            return Err(expected("a TemplatedPolicy block", &block));
        }
        for named in objects(&block)?.into_iter().flatten() {
            for settings in objects(named)? {
                let variables = settings.iter().map(|variable| match &variable.value.kind {
                    Kind::Text(text) => Ok((variable.name.clone(), json!(text))),
                    _ => Err(expected("a string", variable)),
                });
                templates.push(template(&named.name, variables.collect::<Result<_, _>>()?));
            }
        }
    }
    Ok(templates)
}

/// Returns the contents of a block, or of each block in a list.
fn objects(setting: &Setting) -> Result<Vec<&[Setting]>, String> {
    let values = match &setting.value.kind {
        Kind::List(values) => values.as_slice(),
        _ => std::slice::from_ref(&setting.value),
    };
    let objects: Option<_> = values.iter().map(lictor_hcl::Value::settings).collect();
    objects.ok_or_else(|| expected("a block", setting))
}

fn expected(what: &str, setting: &Setting) -> String {
    format!("line {}: {}: expected {what}", setting.at.line, setting.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hcl_and_json_files_give_the_same_templates() {
        let hcl = r#"TemplatedPolicy "builtin/service" { Name = "web" }
                     TemplatedPolicy "builtin/service" { Name = "api" }
                     TemplatedPolicy "builtin/dns" {}"#;
        let json = r#"{"TemplatedPolicy": {"builtin/service": [{"Name": "web"}, {"name": "api"}], "builtin/dns": {}}}"#;
        let service =
            |name| json!({ "TemplateName": "builtin/service", "TemplateVariables": { "name": name } });
        let expected = vec![
            service("web"),
            service("api"),
            json!({ "TemplateName": "builtin/dns" }),
        ];

        assert_eq!(parse_file(hcl), Ok(expected.clone()));
        assert_eq!(parse_file(json), Ok(expected));
    }

    #[test]
    fn invalid_file_is_rejected_with_the_line() {
        for (text, expected) in [
            (
                "\nPolicy \"a\" {}",
                "line 2: Policy: expected a TemplatedPolicy block",
            ),
            ("TemplatedPolicy = 1", "line 1: TemplatedPolicy: expected a block"),
            (
                "TemplatedPolicy \"a\" { Name = 1 }",
                "line 1: Name: expected a string",
            ),
        ] {
            assert_eq!(parse_file(text), Err(expected.to_owned()));
        }
    }
}
