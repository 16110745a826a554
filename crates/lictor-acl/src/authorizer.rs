//! Merges the policies of a token and makes authorization decisions from them.

use std::collections::BTreeMap;

use super::policy::{Access, Policy, Resource};
use super::rule_table::{Grant, Grants, Table, keep_stronger};

/// The decision for a request that matches no ACL rule, like Consul's `acl.default_policy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefaultPolicy {
    /// Denies all access.
    Deny,
    /// Allows all access except to [`Resource::Acl`].
    Allow,
    /// Allows all access, including to [`Resource::Acl`].
    Manage,
}

/// Authorizes the requests of one token. It is built once from the token's policies; checks do not allocate.
#[derive(Debug)]
pub struct Authorizer {
    tables: [Table; Resource::ALL.len()],
    default_policy: DefaultPolicy,
}

/// An authorization decision and the rule that produced it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Decision {
    /// Whether the access is allowed.
    pub is_allowed: bool,
    /// The matching rule, or `None` if no rule matched and the [`DefaultPolicy`] applied.
    pub rule: Option<RuleId>,
}

/// Identifies a rule within the policies of an [`Authorizer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RuleId {
    /// Index of the policy, in the order passed to [`Authorizer::new`].
    pub policy: usize,
    /// Index into that policy's [`Policy::rules`].
    pub rule: usize,
}

impl Authorizer {
    /// Builds an authorizer from the policies of a token.
    ///
    /// If several rules have the same name, `deny` takes precedence, then the highest access level. Exact
    /// rules and prefix rules are merged separately.
    pub fn new<'p>(policies: impl IntoIterator<Item = &'p Policy>, default_policy: DefaultPolicy) -> Self {
        let mut merged: [BTreeMap<&str, Grants>; Resource::ALL.len()] = Default::default();
        let mut add = |resource: Resource, name, is_prefix, grant| {
            let grants: &mut Grants = merged[resource as usize].entry(name).or_default();
            let slot = if is_prefix {
                &mut grants.prefix
            } else {
                &mut grants.exact
            };
            keep_stronger(slot, grant);
        };
        for (policy, Policy { rules, .. }) in (0_u32..).zip(policies) {
            for (id, rule) in (0_u32..).zip(rules) {
                let grant = |access| Grant {
                    access,
                    policy,
                    rule: id,
                };
                add(rule.resource, &rule.name, rule.is_prefix, grant(rule.access));
                if let Some(access) = rule.intentions {
                    add(Resource::Intention, &rule.name, rule.is_prefix, grant(access));
                }
            }
        }
        // Without an explicit `intentions` rule, read access to a service implies read access to its
        // intentions.
        let implied = |grant: Grant| Grant {
            access: if grant.access == Access::Deny {
                Access::Deny
            } else {
                Access::Read
            },
            ..grant
        };
        for (name, service) in merged[Resource::Service as usize].clone() {
            let intention = merged[Resource::Intention as usize].entry(name).or_default();
            intention.exact = intention.exact.or(service.exact.map(implied));
            intention.prefix = intention.prefix.or(service.prefix.map(implied));
        }
        Self {
            tables: merged.map(|names| Table::new(&names)),
            default_policy,
        }
    }

    /// Returns whether `access` to the named resource is allowed. Pass an empty `name` for a resource that
    /// has only one instance, such as `acl` or `operator`.
    pub fn allows(&self, resource: Resource, access: Access, name: &[u8]) -> bool {
        self.explain(resource, access, name).is_allowed
    }

    /// Returns the names at which the decision about `access` changes, in ascending order. Access to a name is
    /// denied if an odd number of these boundaries sort at or before it.
    pub fn denied_boundaries(&self, resource: Resource, access: Access) -> Vec<Vec<u8>> {
        let mut boundaries = self.table(resource).boundaries();
        let mut is_allowed = true;
        boundaries.retain(|name| {
            let next = self.allows(resource, access, name);
            std::mem::replace(&mut is_allowed, next) != next
        });
        boundaries
    }

    /// Like [`Self::allows`], but also returns the matching rule.
    pub fn explain(&self, resource: Resource, access: Access, name: &[u8]) -> Decision {
        self.decide(resource, access, self.table(resource).find(name))
    }

    /// Decides whether `access` is allowed to every name that starts with `prefix`. Reports the first rule
    /// that denies the access or, if none does, the rule that covers the whole prefix.
    pub fn explain_prefix(&self, resource: Resource, access: Access, prefix: &[u8]) -> Decision {
        let mut all = self.table(resource).grants_under(prefix).peekable();
        let base = all.peek().copied().flatten();
        let denial = all.find(|found| !self.satisfies(resource, access, *found));
        self.decide(resource, access, denial.unwrap_or(base))
    }

    /// Returns the decision shared by all names that start with `prefix`, or `None` if the decision depends
    /// on the name.
    ///
    /// If the result is `Some`, a list under `prefix` needs no per-row checks. Takes time linear in the
    /// number of rules under `prefix`.
    pub fn allows_prefix(&self, resource: Resource, access: Access, prefix: &[u8]) -> Option<bool> {
        let all = self.table(resource).grants_under(prefix);
        let mut is_allowed = all.map(|found| self.satisfies(resource, access, found));
        let base = is_allowed.next()?;
        is_allowed.all(|other| other == base).then_some(base)
    }

    fn table(&self, resource: Resource) -> &Table {
        let table = &self.tables[resource as usize];
        match resource {
            Resource::Mesh | Resource::Peering if table.is_empty() => {
                &self.tables[Resource::Operator as usize]
            }
            _ => table,
        }
    }

    fn decide(&self, resource: Resource, access: Access, found: Option<Grant>) -> Decision {
        Decision {
            is_allowed: self.satisfies(resource, access, found),
            rule: found.map(|grant| RuleId {
                policy: grant.policy as usize,
                rule: grant.rule as usize,
            }),
        }
    }

    fn satisfies(&self, resource: Resource, access: Access, found: Option<Grant>) -> bool {
        match (found, self.default_policy) {
            (Some(grant), _) => grant.access >= access,
            (None, DefaultPolicy::Deny) => false,
            (None, DefaultPolicy::Allow) => resource != Resource::Acl,
            (None, DefaultPolicy::Manage) => true,
        }
    }
}
