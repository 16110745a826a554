//! The identity that an auth method verified, and the evaluation of binding rules against it. Does no I/O.

use std::collections::BTreeMap;

use lictor_acl::Template;
use lictor_filter::{Field, FieldType, Filter, Row, Validate, Value};
use lictor_proto::v1::{AclBindingRuleRow, AclIdentity, AclTemplate, AclTokenRow};
use lictor_state::State;

use super::error::BindingRuleError;
use crate::name_validation::{is_valid_identity_name, is_valid_policy_name, is_valid_role_name};

/// Fields that binding rule selectors can use with a JWT or OIDC identity.
pub(super) const CLAIMS: &[Field] = &[
    Field::new("value", FieldType::Map),
    Field::new("list", FieldType::ListMap),
];
/// Fields that binding rule selectors can use with a Kubernetes service account.
pub(super) const SERVICE_ACCOUNT: &[Field] = &[Field::new(
    "serviceaccount",
    FieldType::Row(&[
        Field::new("namespace", FieldType::Text),
        Field::new("name", FieldType::Text),
        Field::new("uid", FieldType::Text),
    ]),
)];

/// The verified attributes of a client that logs in.
#[derive(Debug, Default)]
pub struct Identity {
    pub(super) values: BTreeMap<String, String>,
    pub(super) lists: BTreeMap<String, Vec<String>>,
}

impl Row for Identity {
    fn field(&self, name: &str) -> Option<Value<'_>> {
        match name {
            "value" => Some(Value::Map(&self.values)),
            "list" => Some(Value::ListMap(&self.lists)),
            // A selector such as `serviceaccount.name` looks `name` up in the value returned here. The
            // service account's fields are stored in `values`, so return the identity itself.
            "serviceaccount" => Some(Value::Row(self)),
            _ => self.values.get(name).map(|text| Value::Text(text)),
        }
    }
}

/// Names and values of the variables available as `${...}` in binding rules.
pub(super) type Variables = BTreeMap<String, String>;

/// Maximum total size of the values that are inserted into one bind name or token name. Without it, a long
/// claim would be multiplied by the number of variables in the text.
const INSERTED_MAX_BYTES: usize = 4 << 10;

/// Replaces each `${NAME}` in `text` with its value in lower case, as service names require.
///
/// # Errors
///
/// Returns Consul's error text for a syntax error or an unknown variable. Also fails if the inserted values
/// exceed [`INSERTED_MAX_BYTES`].
pub(super) fn interpolate(text: &str, variables: &Variables) -> Result<String, String> {
    let mut interpolated = String::with_capacity(text.len());
    let (mut rest, mut inserted_bytes) = (text, 0);
    while let Some((before, after)) = rest.split_once("${") {
        // Columns in error messages start at 1.
        let column = text.len() - after.len() + 1;
        let (name, remainder) = after.split_once('}').ok_or_else(|| {
            format!(
                "parse error at 1:{}: expected \"}}\" but found end of string",
                text.len() + 1
            )
        })?;
        interpolated.push_str(before);
        match variables.get(name.trim()) {
            Some(value) => {
                inserted_bytes += value.len();
                if inserted_bytes > INSERTED_MAX_BYTES {
                    return Err(format!(
                        "interpolated values exceed the limit of {INSERTED_MAX_BYTES} bytes"
                    ));
                }
                interpolated.push_str(&value.to_lowercase());
            }
            None if name.trim().is_empty() => {
                return Err(format!(
                    "parse error at 1:{column}: expected expression but found \"}}\""
                ));
            }
            None => return Err(format!("1:{column}: unknown variable accessed: {}", name.trim())),
        }
        rest = remainder;
    }
    interpolated.push_str(rest);
    Ok(interpolated)
}

/// The service, node, role, policy or template that a binding rule grants, after its `${...}` variables have
/// been replaced.
struct BindTarget {
    name: String,
    /// The `Name` variable of a templated policy.
    variable: String,
}

fn bind_target(rule: &AclBindingRuleRow, variables: &Variables) -> Result<(BindTarget, bool), String> {
    let name = interpolate(&rule.bind_name, variables)?;
    let variable = interpolate(&rule.bind_vars_name, variables)?;
    let is_valid = match rule.bind_type.as_str() {
        "service" | "node" => is_valid_identity_name(&name),
        "role" => is_valid_role_name(&name),
        "policy" => is_valid_policy_name(&name),
        _ => Template::from_name(&name)
            .is_some_and(|kind| !kind.needs_name() || is_valid_identity_name(&variable)),
    };
    Ok((BindTarget { name, variable }, is_valid))
}

/// Validates a binding rule's selector, bind type and bind name, using placeholder values for the variables
/// in `names`.
///
/// # Errors
///
/// Fails for an invalid selector, bind type or bind name.
pub(super) fn check(
    rule: &AclBindingRuleRow,
    fields: &'static [Field],
    names: &[String],
) -> Result<(), BindingRuleError> {
    Filter::new(&rule.selector, fields, Validate::Always)?;
    if rule.bind_type.is_empty() {
        return Err(BindingRuleError::MissingBindType);
    }
    if rule.bind_name.is_empty() {
        return Err(BindingRuleError::MissingBindName);
    }
    if !["service", "node", "role", "policy", "templated-policy"].contains(&rule.bind_type.as_str()) {
        return Err(BindingRuleError::UnknownBindType(rule.bind_type.clone()));
    }
    let examples = names
        .iter()
        .map(|name| (name.clone(), "fake".to_owned()))
        .collect();
    match bind_target(rule, &examples) {
        Ok((_, true)) => Ok(()),
        Ok((_, false)) => Err(BindingRuleError::InvalidBindName),
        Err(cause) => Err(BindingRuleError::Interpolation(cause)),
    }
}

/// Appends `new` unless it is already present: two binding rules may grant the same role, policy or identity.
fn push_unique<T: PartialEq>(to: &mut Vec<T>, new: Option<T>) {
    to.extend(new.filter(|new| !to.contains(new)));
}

/// Evaluates the binding rules of an auth method for `identity`. Returns a token row with only the bound
/// permissions set, or `None` if no rule binds any.
///
/// # Errors
///
/// Fails if the bind name of a matching rule cannot be interpolated or is invalid.
pub(super) fn bind(
    state: &State,
    method: &str,
    fields: &'static [Field],
    identity: &Identity,
    variables: &Variables,
    datacenter: &str,
) -> Result<Option<AclTokenRow>, String> {
    let mut token = AclTokenRow::default();
    for rule in state.acl_binding_rules_by_method(method) {
        let selector = Filter::new(&rule.selector, fields, Validate::Always);
        // A binding rule imported from another cluster may have an invalid selector. Such a rule matches no
        // identity.
        if !selector.is_ok_and(|selector| selector.matches(identity).unwrap_or(false)) {
            continue;
        }
        let kind = rule.bind_type.as_str();
        let (BindTarget { name, variable }, is_valid) = bind_target(rule, variables)
            .map_err(|cause| format!("cannot compute {kind:?} bind name for bind target: {cause}"))?;
        if !is_valid {
            return Err(format!(
                "computed {kind:?} bind name for bind target is invalid: {name:?}"
            ));
        }
        let named = |datacenters| {
            let name = name.clone();
            Some(AclIdentity { name, datacenters })
        };
        match kind {
            "service" => push_unique(&mut token.service_identities, named(Vec::new())),
            "node" => push_unique(&mut token.node_identities, named(vec![datacenter.to_owned()])),
            "role" => push_unique(
                &mut token.roles,
                state.acl_role_by_name(&name).map(|role| role.id.clone()),
            ),
            "policy" => push_unique(
                &mut token.policies,
                state.acl_policy_by_name(&name).map(|policy| policy.id.clone()),
            ),
            _ => {
                let template = AclTemplate {
                    template: name,
                    name: variable,
                    datacenters: Vec::new(),
                };
                push_unique(&mut token.templates, Some(template));
            }
        }
    }
    let is_empty = token == AclTokenRow::default();
    Ok((!is_empty).then_some(token))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables() -> Variables {
        [("value.user", "Bob"), ("value.none", "")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into()
    }

    #[test]
    fn interpolated_values_are_lowercased() {
        let interpolated = |text| interpolate(text, &variables());

        assert_eq!(interpolated("web"), Ok("web".to_owned()));
        assert_eq!(
            interpolated("a-${value.user}${ value.user }-z${value.none}"),
            Ok("a-bobbob-z".to_owned())
        );
        for (text, cause) in [
            ("x${value.nope}", "1:4: unknown variable accessed: value.nope"),
            ("x${}", "parse error at 1:4: expected expression but found \"}\""),
            (
                "${value.user",
                "parse error at 1:13: expected \"}\" but found end of string",
            ),
        ] {
            assert_eq!(interpolated(text), Err(cause.to_owned()));
        }
    }

    #[test]
    fn invalid_binding_rules_are_rejected() {
        let names = ["value.user".to_owned()];
        let check = |selector: &str, bind_type: &str, bind_name: &str, bind_vars_name: &str| {
            let rule = AclBindingRuleRow {
                selector: selector.to_owned(),
                bind_type: bind_type.to_owned(),
                bind_name: bind_name.to_owned(),
                bind_vars_name: bind_vars_name.to_owned(),
                ..AclBindingRuleRow::default()
            };
            check(&rule, CLAIMS, &names)
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default()
        };

        for (selector, kind, name, variable) in [
            ("", "service", "web-${value.user}", ""),
            ("value.user == bob and \"a\" in list.groups", "role", "A", ""),
            ("\"user\" in value or list.x is empty", "policy", "builtin/x", ""),
            ("", "templated-policy", "builtin/service", "${value.user}"),
            ("", "templated-policy", "builtin/dns", ""),
        ] {
            assert_eq!(check(selector, kind, name, variable), "", "{kind} {name}");
        }
        for (selector, kind, name, cause) in [
            ("", "", "", "Invalid Binding Rule: no BindType is set"),
            ("", "role", "", "Invalid Binding Rule: no BindName is set"),
            ("", "x", "a", "Invalid Binding Rule: unknown BindType \"x\""),
            ("", "service", "A", "Invalid Binding Rule: invalid BindName"),
            (
                "",
                "templated-policy",
                "builtin/service",
                "Invalid Binding Rule: invalid BindName",
            ),
            (
                "serviceaccount.name == a",
                "service",
                "a",
                "invalid Binding Rule: Selector is invalid: Selector \"serviceaccount\" is not valid",
            ),
        ] {
            assert_eq!(check(selector, kind, name, ""), cause);
        }
    }

    #[test]
    fn selector_matches_service_account_fields() {
        let identity = Identity {
            values: [("name".to_owned(), "web".to_owned())].into(),
            ..Identity::default()
        };
        let matches = |selector| {
            let filter = Filter::new(selector, SERVICE_ACCOUNT, Validate::Always);
            filter
                .expect("selector should parse")
                .matches(&identity)
                .expect("selector should evaluate")
        };

        assert!(matches("serviceaccount.name == web"));
        assert!(!matches("serviceaccount.namespace == web"));
        assert!(Filter::new("value.name == web", SERVICE_ACCOUNT, Validate::Always).is_err());
    }
}
