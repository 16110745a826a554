//! Compares the authorizer with a naive model of Consul's precedence: the exact rule, then the longest prefix
//! rule, then the default policy.

use lictor_acl::{Access, Authorizer, DefaultPolicy, Policy, Resource, Rule};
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
        name: if resource.is_singleton() {
            String::new()
        } else {
            name
        },
        is_prefix: is_prefix || resource.is_singleton(),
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
    let lookup = |name: &str, is_prefix: bool| {
        let rule_resource = if resource == Resource::Intention {
            Resource::Service
        } else {
            resource
        };
        let same = move |rule: &&Rule| {
            rule.resource == rule_resource && rule.name == name && rule.is_prefix == is_prefix
        };
        let access = strongest(all().filter(same).map(|rule| rule.access));
        if resource != Resource::Intention {
            return access;
        }
        let explicit = strongest(all().filter(same).filter_map(|rule| rule.intentions));
        explicit.or(access.map(|access| access.min(Access::Read)))
    };
    lookup(name, false).or_else(|| {
        (0..=name.len())
            .rev()
            .find_map(|length| lookup(&name[..length], true))
    })
}

fn is_allowed(
    policies: &[Policy],
    resource: Resource,
    access: Access,
    name: &str,
    default_policy: DefaultPolicy,
) -> bool {
    let found = granted(policies, resource, name);
    let found = match resource {
        Resource::Mesh | Resource::Peering => found.or_else(|| granted(policies, Resource::Operator, name)),
        _ => found,
    };
    found.map_or(default_policy == DefaultPolicy::Allow, |granted| {
        granted >= access
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn decisions_match_model(
        policies in rules(),
        resource in prop::sample::select(vec![Resource::Key, Resource::Service, Resource::Intention, Resource::Operator, Resource::Mesh]),
        access in prop::sample::select(ACCESSES[1..].to_vec()),
        default_policy in prop::sample::select(vec![DefaultPolicy::Deny, DefaultPolicy::Allow]),
    ) {
        let token = Authorizer::new(&policies, default_policy);
        let names = if resource.is_singleton() { vec![String::new()] } else { names() };
        let expected: Vec<_> = names
            .iter()
            .map(|name| is_allowed(&policies, resource, access, name, default_policy))
            .collect();
        for (name, expected) in names.iter().zip(&expected) {
            let decision = token.explain(resource, access, name.as_bytes());
            prop_assert_eq!(decision.is_allowed, *expected, "{}", name);
            if let Some(id) = decision.rule {
                let rule = &policies[id.policy].rules[id.rule];
                prop_assert!(name.starts_with(&rule.name), "{} by {}", name, rule);
            }
        }
        let boundaries = token.denied_boundaries(resource, access);
        for (name, expected) in names.iter().zip(&expected) {
            let passed = boundaries.partition_point(|boundary| **boundary <= *name.as_bytes());
            prop_assert_eq!(passed.is_multiple_of(2), *expected, "{} by the boundaries", name);
        }
        for prefix in names.iter().filter(|name| name.len() < 4) {
            let below = names.iter().zip(&expected).filter(|(name, _)| name.starts_with(prefix.as_str()));
            let mut below = below.map(|(_, expected)| *expected);
            let first = below.next().expect("a prefix should match itself");
            let uniform = below.all(|expected| expected == first).then_some(first);
            prop_assert_eq!(token.allows_prefix(resource, access, prefix.as_bytes()), uniform, "{}", prefix);
            let decision = token.explain_prefix(resource, access, prefix.as_bytes());
            prop_assert_eq!(decision.is_allowed, uniform == Some(true), "{}", prefix);
        }
    }

    #[test]
    fn formatted_rules_round_trip(policies in rules(), name in any::<String>()) {
        for mut policy in policies {
            // Drop the rules without a name (such as `acl = "read"`): parsing keeps only the last one for
            // each resource, so they would not round-trip.
            policy.rules.retain(|rule| !rule.resource.is_singleton());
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
    fn parser_never_panics(text in any::<String>(), fragments in prop::collection::vec(prop::sample::select(vec![
        "key", "key_prefix", "service", "operator", "nothing", "policy", "intentions", "\"a\"", "\"\"", "\"read\"", "\"list\"", "{", "}",
        "=", "[", "]", " ", "\n", "1",
    ]), 0..30)) {
        let _ = Policy::parse(&text);
        let _ = Policy::parse(&fragments.concat());
    }
}
