//! Compares the authorizer with a naive model of Consul's precedence: the exact rule, then the longest prefix
//! rule, then the default policy.

use lictor_acl::{Access, Authorizer, Last, Otherwise, Policy, Resource, Rule};
use proptest::prelude::*;

const ACCESSES: [Access; 4] = [Access::Deny, Access::Read, Access::List, Access::Write];

fn rules() -> impl Strategy<Value = Vec<Policy>> {
    let resource = prop::sample::select(vec![
        Resource::Key,
        Resource::Service,
        Resource::Operator,
        Resource::Mesh,
    ]);
    let access = prop::sample::select(ACCESSES.to_vec());
    let rule = (
        resource,
        "[ab]{0,3}",
        any::<bool>(),
        access.clone(),
        prop::option::of(access),
    );
    let rule = rule.prop_map(|(resource, name, is_prefix, access, intentions)| Rule {
        resource,
        name: if resource.is_single() { String::new() } else { name },
        is_prefix: is_prefix || resource.is_single(),
        access,
        intentions: intentions.filter(|_| resource == Resource::Service),
    });
    let policy = prop::collection::vec(rule, 0..6).prop_map(|rules| Policy {
        rules,
        ..Policy::default()
    });
    prop::collection::vec(policy, 0..4)
}

/// Returns every name of up to four letters from `a`, `b` and `c`. No generated rule contains `c`.
fn names() -> Vec<String> {
    let mut all = vec![String::new()];
    for length in 0..4 {
        let longest: Vec<_> = all.iter().filter(|name| name.len() == length).cloned().collect();
        all.extend(
            longest
                .iter()
                .flat_map(|name| ["a", "b", "c"].map(|letter| format!("{name}{letter}"))),
        );
    }
    all
}

fn strongest(accesses: impl Iterator<Item = Access>) -> Option<Access> {
    accesses.max_by_key(|access| (*access == Access::Deny, *access))
}

/// Returns the access level granted to `name`, by trying the exact name and then each prefix, longest first.
fn granted(policies: &[Policy], resource: Resource, name: &str) -> Option<Access> {
    let all = || policies.iter().flat_map(|policy| &policy.rules);
    let of = |name: &str, is_prefix: bool| {
        let wanted = if resource == Resource::Intention {
            Resource::Service
        } else {
            resource
        };
        let same =
            move |rule: &&Rule| rule.resource == wanted && rule.name == name && rule.is_prefix == is_prefix;
        let access = strongest(all().filter(same).map(|rule| rule.access));
        if resource != Resource::Intention {
            return access;
        }
        let said = strongest(all().filter(same).filter_map(|rule| rule.intentions));
        said.or(access.map(|access| access.min(Access::Read)))
    };
    of(name, false).or_else(|| {
        (0..=name.len())
            .rev()
            .find_map(|length| of(&name[..length], true))
    })
}

fn is_allowed(
    policies: &[Policy],
    resource: Resource,
    access: Access,
    name: &str,
    otherwise: Otherwise,
) -> bool {
    let found = granted(policies, resource, name);
    let found = match resource {
        Resource::Mesh | Resource::Peering => found.or_else(|| granted(policies, Resource::Operator, name)),
        _ => found,
    };
    found.map_or(otherwise == Otherwise::Allow, |granted| granted >= access)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn answers_are_those_of_the_model(
        policies in rules(),
        resource in prop::sample::select(vec![Resource::Key, Resource::Service, Resource::Intention, Resource::Operator, Resource::Mesh]),
        access in prop::sample::select(ACCESSES[1..].to_vec()),
        otherwise in prop::sample::select(vec![Otherwise::Deny, Otherwise::Allow]),
    ) {
        let token = Authorizer::new(&policies, otherwise);
        let names = if resource.is_single() { vec![String::new()] } else { names() };
        let wanted: Vec<_> = names
            .iter()
            .map(|name| is_allowed(&policies, resource, access, name, otherwise))
            .collect();
        for (name, wanted) in names.iter().zip(&wanted) {
            let answer = token.explain(resource, access, name.as_bytes());
            prop_assert_eq!(answer.is_allowed, *wanted, "{}", name);
            if let Some(id) = answer.rule {
                let rule = &policies[id.policy].rules[id.rule];
                prop_assert!(name.starts_with(&rule.name), "{} by {}", name, rule);
            }
        }
        let mut in_order: Vec<_> = names.iter().zip(&wanted).collect();
        in_order.sort_unstable();
        let mut last = Last::default();
        for (name, wanted) in in_order {
            let is_allowed = token.allows_next(resource, access, name.as_bytes(), &mut last);
            prop_assert_eq!(is_allowed, *wanted, "{} in a sorted scan", name);
        }
        for prefix in names.iter().filter(|name| name.len() < 4) {
            let below = names.iter().zip(&wanted).filter(|(name, _)| name.starts_with(prefix.as_str()));
            let mut below = below.map(|(_, wanted)| *wanted);
            let first = below.next().expect("a prefix should match itself");
            let uniform = below.all(|wanted| wanted == first).then_some(first);
            prop_assert_eq!(token.allows_below(resource, access, prefix.as_bytes()), uniform, "{}", prefix);
            let answer = token.explain_below(resource, access, prefix.as_bytes());
            prop_assert_eq!(answer.is_allowed, uniform == Some(true), "{}", prefix);
        }
    }

    #[test]
    fn rules_are_read_as_they_are_shown(policies in rules(), name in any::<String>()) {
        for mut policy in policies {
            // A parsed policy has at most one rule per singleton resource.
            policy.rules.retain(|rule| !rule.resource.is_single());
            for rule in &mut policy.rules {
                rule.name.push_str(&name);
                // `list` is valid only for keys.
                for access in std::iter::once(&mut rule.access).chain(&mut rule.intentions) {
                    if *access == Access::List && rule.resource != Resource::Key {
                        *access = Access::Read;
                    }
                }
            }
            prop_assert_eq!(Policy::parse(&policy.to_string()), Ok(policy));
        }
    }

    #[test]
    fn no_text_of_rules_is_too_much(text in any::<String>(), pieces in prop::collection::vec(prop::sample::select(vec![
        "key", "key_prefix", "service", "operator", "nothing", "policy", "intentions", "\"a\"", "\"\"", "\"read\"", "\"list\"", "{", "}",
        "=", "[", "]", " ", "\n", "1",
    ]), 0..30)) {
        let _ = Policy::parse(&text);
        let _ = Policy::parse(&pieces.concat());
    }
}
