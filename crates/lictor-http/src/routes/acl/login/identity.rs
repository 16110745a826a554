//! The identity that an auth method verified, and the evaluation of binding rules against it. Does no I/O.

use std::collections::BTreeMap;

use lictor_acl::Template;
use lictor_proto::v1::{AclBindingRuleRow, AclIdentity, AclTemplate, AclTokenRow};
use lictor_state::State;

use super::super::{is_identity, policies, roles};
use crate::request::filter::{Field, Filter, Kind, Row, Validate, Value};

/// Fields that binding rule selectors can use with a JWT or OIDC identity.
pub(super) const CLAIMS: &[Field] = &[Field::new("value", Kind::Map), Field::new("list", Kind::ListMap)];
/// Fields that binding rule selectors can use with a Kubernetes service account.
pub(super) const SERVICE_ACCOUNT: &[Field] = &[Field::new(
    "serviceaccount",
    Kind::Row(&[
        Field::new("namespace", Kind::Text),
        Field::new("name", Kind::Text),
        Field::new("uid", Kind::Text),
    ]),
)];

/// The verified attributes of a client that logs in.
#[derive(Debug, Default)]
pub(super) struct Identity {
    pub(super) values: BTreeMap<String, String>,
    pub(super) lists: BTreeMap<String, Vec<String>>,
}

impl Row for Identity {
    fn field(&self, name: &str) -> Option<Value<'_>> {
        match name {
            "value" => Some(Value::Map(&self.values)),
            "list" => Some(Value::ListMap(&self.lists)),
            // The service account's fields are stored in `values`, so the identity doubles as the nested row.
            "serviceaccount" => Some(Value::Row(self)),
            _ => self.values.get(name).map(|text| Value::Text(text)),
        }
    }
}

/// Names and values of the variables available as `${...}` in binding rules.
pub(super) type Variables = BTreeMap<String, String>;

/// Replaces each `${NAME}` in `text` with its value in lower case, as service names require.
///
/// # Errors
///
/// Returns Consul's error text for a syntax error or an unknown variable.
pub(super) fn fill(text: &str, variables: &Variables) -> Result<String, String> {
    let mut filled = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("${") {
        // Columns in error messages start at 1.
        let place = text.len() - after.len() + 1;
        let (name, behind) = after.split_once('}').ok_or_else(|| {
            format!(
                "parse error at 1:{}: expected \"}}\" but found end of string",
                text.len() + 1
            )
        })?;
        filled.push_str(before);
        match variables.get(name.trim()) {
            Some(value) => filled.push_str(&value.to_lowercase()),
            None if name.trim().is_empty() => {
                return Err(format!(
                    "parse error at 1:{place}: expected expression but found \"}}\""
                ));
            }
            None => return Err(format!("1:{place}: unknown variable accessed: {}", name.trim())),
        }
        rest = behind;
    }
    filled.push_str(rest);
    Ok(filled)
}

/// The target of a binding rule after interpolation.
struct Bound {
    name: String,
    /// The `Name` variable of a templated policy.
    about: String,
}

fn bound(rule: &AclBindingRuleRow, variables: &Variables) -> Result<(Bound, bool), String> {
    let name = fill(&rule.bind_name, variables)?;
    let about = fill(&rule.bind_vars_name, variables)?;
    let is_valid = match rule.bind_type.as_str() {
        "service" | "node" => is_identity(&name),
        "role" => roles::is_name(&name),
        "policy" => policies::is_name(&name),
        _ => Template::named(&name).is_some_and(|kind| !kind.needs_name() || is_identity(&about)),
    };
    Ok((Bound { name, about }, is_valid))
}

/// Validates a binding rule, rejecting a rule that could never bind.
///
/// # Errors
///
/// Returns Consul's error text for an invalid selector, bind type or bind name.
pub(super) fn check(
    rule: &AclBindingRuleRow,
    fields: &'static [Field],
    names: &[String],
) -> Result<(), String> {
    Filter::new(&rule.selector, fields, Validate::Always)
        .map_err(|why| format!("invalid Binding Rule: Selector is invalid: {}", why.reason()))?;
    let refused = |why: &str| Err(format!("Invalid Binding Rule: {why}"));
    if rule.bind_type.is_empty() {
        return refused("no BindType is set");
    }
    if rule.bind_name.is_empty() {
        return refused("no BindName is set");
    }
    if !["service", "node", "role", "policy", "templated-policy"].contains(&rule.bind_type.as_str()) {
        return refused(&format!("unknown BindType {:?}", rule.bind_type));
    }
    let examples = names
        .iter()
        .map(|name| (name.clone(), "fake".to_owned()))
        .collect();
    match bound(rule, &examples) {
        Ok((_, true)) => Ok(()),
        Ok((_, false)) => refused("invalid BindName"),
        Err(why) => refused(&format!("invalid BindName: {why}")),
    }
}

/// Appends `new` unless it is already present: two rules may bind the same target.
fn add<T: PartialEq>(to: &mut Vec<T>, new: Option<T>) {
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
    let mut given = AclTokenRow::default();
    for rule in state.acl_binding_rules_of(method) {
        let selector = Filter::new(&rule.selector, fields, Validate::Always);
        // An invalid selector, which an import can introduce, matches no identity.
        if !selector.is_ok_and(|selector| selector.keep(identity).unwrap_or(false)) {
            continue;
        }
        let kind = rule.bind_type.as_str();
        let (Bound { name, about }, is_valid) = bound(rule, variables)
            .map_err(|why| format!("cannot compute {kind:?} bind name for bind target: {why}"))?;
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
            "service" => add(&mut given.service_identities, named(Vec::new())),
            "node" => add(&mut given.node_identities, named(vec![datacenter.to_owned()])),
            "role" => add(
                &mut given.roles,
                state.acl_role_named(&name).map(|role| role.id.clone()),
            ),
            "policy" => add(
                &mut given.policies,
                state.acl_policy_named(&name).map(|policy| policy.id.clone()),
            ),
            _ => {
                let template = AclTemplate {
                    template: name,
                    name: about,
                    datacenters: Vec::new(),
                };
                add(&mut given.templates, Some(template));
            }
        }
    }
    let is_nothing = given == AclTokenRow::default();
    Ok((!is_nothing).then_some(given))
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
    fn names_are_filled_in_lower_case() {
        let filled = |text| fill(text, &variables());

        assert_eq!(filled("web"), Ok("web".to_owned()));
        assert_eq!(
            filled("a-${value.user}${ value.user }-z${value.none}"),
            Ok("a-bobbob-z".to_owned())
        );
        for (text, why) in [
            ("x${value.nope}", "1:4: unknown variable accessed: value.nope"),
            ("x${}", "parse error at 1:4: expected expression but found \"}\""),
            (
                "${value.user",
                "parse error at 1:13: expected \"}\" but found end of string",
            ),
        ] {
            assert_eq!(filled(text), Err(why.to_owned()));
        }
    }

    #[test]
    fn a_rule_that_could_never_give_anything_is_refused() {
        let names = ["value.user".to_owned()];
        let check = |selector: &str, bind_type: &str, bind_name: &str, bind_vars_name: &str| {
            let rule = AclBindingRuleRow {
                selector: selector.to_owned(),
                bind_type: bind_type.to_owned(),
                bind_name: bind_name.to_owned(),
                bind_vars_name: bind_vars_name.to_owned(),
                ..AclBindingRuleRow::default()
            };
            check(&rule, CLAIMS, &names).err().unwrap_or_default()
        };

        for (selector, kind, name, about) in [
            ("", "service", "web-${value.user}", ""),
            ("value.user == bob and \"a\" in list.groups", "role", "A", ""),
            ("\"user\" in value or list.x is empty", "policy", "builtin/x", ""),
            ("", "templated-policy", "builtin/service", "${value.user}"),
            ("", "templated-policy", "builtin/dns", ""),
        ] {
            assert_eq!(check(selector, kind, name, about), "", "{kind} {name}");
        }
        for (selector, kind, name, why) in [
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
            assert_eq!(check(selector, kind, name, ""), why);
        }
    }

    #[test]
    fn a_service_account_is_asked_by_its_own_fields() {
        let identity = Identity {
            values: [("name".to_owned(), "web".to_owned())].into(),
            ..Identity::default()
        };
        let fits = |selector| {
            let filter = Filter::new(selector, SERVICE_ACCOUNT, Validate::Always);
            filter
                .expect("selector should parse")
                .keep(&identity)
                .expect("selector should evaluate")
        };

        assert!(fits("serviceaccount.name == web"));
        assert!(!fits("serviceaccount.namespace == web"));
        assert!(Filter::new("value.name == web", SERVICE_ACCOUNT, Validate::Always).is_err());
    }
}
