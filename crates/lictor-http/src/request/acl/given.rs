//! Resolves a token to its rules and records where each rule comes from. This is computed on demand for the
//! explain endpoint; the token cache stores only the compiled authorizer.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use lictor_acl::{Access as Level, Authorizer, Otherwise, Policy as Rules, Resource as Kind, Rule, Template};
use lictor_proto::v1::{AclIdentity, AclPolicyRow, AclRoleRow, AclTemplate, AclTokenRow};
use lictor_state::State;

use super::{ANONYMOUS, Reader, Refusal, Tokens, is_over};
use crate::answer::error::ApiError;

/// The source of a set of rules attached to a token or role.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Source<'s> {
    Policy(&'s AclPolicyRow),
    Service(&'s AclIdentity),
    Node(&'s AclIdentity),
    Template(&'s AclTemplate),
}

impl<'s> Source<'s> {
    /// Returns the identities and templated policies attached directly to a token.
    pub(crate) fn named_by(token: &'s AclTokenRow) -> impl Iterator<Item = Self> {
        let services = token.service_identities.iter().map(Self::Service);
        services
            .chain(token.node_identities.iter().map(Self::Node))
            .chain(token.templates.iter().map(Self::Template))
    }

    /// Returns the template, the name to instantiate it with, and the datacenters in which it applies.
    /// Returns `None` for a regular policy.
    pub(crate) fn template(self) -> Option<(Template, &'s str, &'s [String])> {
        match self {
            Self::Policy(_) => None,
            Self::Service(one) => Some((Template::Service, &one.name, &one.datacenters)),
            Self::Node(one) => Some((Template::Node, &one.name, &one.datacenters)),
            Self::Template(one) => Some((Template::named(&one.template)?, &one.name, &one.datacenters)),
        }
    }
}

impl fmt::Display for Source<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Policy(policy) => write!(f, "policy {:?}", policy.name),
            Self::Service(service) => write!(f, "service identity {:?}", service.name),
            Self::Node(node) => write!(f, "node identity {:?}", node.name),
            Self::Template(template) if template.name.is_empty() => {
                write!(f, "templated policy {:?}", template.template)
            }
            Self::Template(template) => {
                write!(
                    f,
                    "templated policy {:?} for {:?}",
                    template.template, template.name
                )
            }
        }
    }
}

/// A set of rules attached to a token, with its source.
struct Given<'s> {
    rules: Arc<Rules>,
    source: Source<'s>,
    /// The role through which the token has the rules. `None` if they are attached directly.
    role: Option<&'s AclRoleRow>,
}

/// A rule and the path by which a token obtains it.
pub(crate) struct Reason<'s> {
    /// The rule in policy syntax.
    pub(crate) rule: String,
    pub(crate) source: Source<'s>,
    pub(crate) role: Option<&'s AclRoleRow>,
}

/// All of a token's rules, with their sources.
pub(crate) struct Rights<'s> {
    /// `None` if ACLs are disabled, or for an anonymous request when the anonymous token does not exist.
    pub(crate) token: Option<&'s AclTokenRow>,
    given: Vec<Given<'s>>,
    otherwise: Otherwise,
}

impl<'s> Rights<'s> {
    /// Returns whether access to `name` (or to the whole prefix) is allowed, and the deciding rule. No rule
    /// means that the default policy decided.
    pub(crate) fn explain(
        &self,
        (kind, is_prefix, name): (Kind, bool, &[u8]),
        level: Level,
    ) -> (bool, Option<Reason<'s>>) {
        let rules = self.given.iter().map(|given| &*given.rules);
        let authorizer = Authorizer::new(rules, self.otherwise);
        let answer = if is_prefix {
            authorizer.explain_below(kind, level, name)
        } else {
            authorizer.explain(kind, level, name)
        };
        let reason = answer.rule.map(|id| {
            let given = &self.given[id.policy];
            given.reason(&given.rules.rules[id.rule])
        });
        (answer.is_allowed, reason)
    }

    pub(crate) fn reasons(&self) -> impl Iterator<Item = Reason<'s>> {
        self.given
            .iter()
            .flat_map(|given| given.rules.rules.iter().map(|rule| given.reason(rule)))
    }
}

impl<'s> Given<'s> {
    fn reason(&self, rule: &Rule) -> Reason<'s> {
        Reason {
            rule: rule.to_string(),
            source: self.source,
            role: self.role,
        }
    }
}

impl Tokens {
    /// Returns the policy that applies when no rule matches.
    pub(super) fn otherwise(&self) -> Otherwise {
        if self.settings.allows_by_default {
            Otherwise::Allow
        } else {
            Otherwise::Deny
        }
    }

    /// Returns the rules of an identity or templated policy, if it applies in the local datacenter.
    pub(super) fn made_of(&self, source: Source<'_>) -> Option<Arc<Rules>> {
        let (template, name, datacenters) = source.template()?;
        self.is_here(datacenters).then(|| Arc::new(template.policy(name)))
    }

    /// Returns all rule sets attached to a token, directly or through its roles.
    fn given<'s>(&self, state: &'s State, token: &'s AclTokenRow) -> Result<Vec<Given<'s>>, Refusal> {
        let policies = |ids: &'s [Bytes]| {
            let rows = ids.iter().filter_map(|id| state.acl_policy(id));
            rows.map(|policy| Source::Policy(policy))
        };
        let own = policies(&token.policies).chain(Source::named_by(token));
        let roles = token.roles.iter().filter_map(|id| state.acl_role(id));
        let of_roles = roles.flat_map(|role| {
            policies(&role.policies)
                .chain(role.service_identities.iter().map(Source::Service))
                .chain(role.node_identities.iter().map(Source::Node))
                .chain(role.templates.iter().map(Source::Template))
                .map(|source| (source, Some(&**role)))
        });
        let mut given = Vec::new();
        for (source, role) in own.map(|source| (source, None)).chain(of_roles) {
            let mut rules = Vec::new();
            if let Source::Policy(policy) = source {
                self.add_policies([policy], &mut rules)?;
            }
            rules.extend(self.made_of(source));
            given.extend(rules.into_iter().map(|rules| Given { rules, source, role }));
        }
        Ok(given)
    }
}

impl Reader {
    /// Returns the permissions of the token with this accessor ID, or of the request's token if `accessor` is
    /// `None`.
    ///
    /// # Errors
    ///
    /// Returns 403 if the token does not exist, or 500 if one of its policies cannot be parsed.
    pub(crate) fn rights<'s>(
        &self,
        state: &'s State,
        accessor: Option<&[u8]>,
    ) -> Result<Rights<'s>, ApiError> {
        let Some(asker) = &self.0 else {
            return Ok(Rights {
                token: None,
                given: Vec::new(),
                otherwise: Otherwise::Manage,
            });
        };
        let secret = Some(self.secret()).filter(|secret| !secret.is_empty());
        let token = match accessor {
            Some(accessor) => state.acl_token(accessor),
            None => state.acl_token_of(secret.unwrap_or(ANONYMOUS)),
        };
        let token = token.filter(|token| !is_over(token)).map(|token| &**token);
        if token.is_none() && (accessor.is_some() || secret.is_some()) {
            return Err((&Refusal::Unknown).into());
        }
        let given = token.map_or(Ok(Vec::new()), |token| asker.tokens.given(state, token));
        Ok(Rights {
            token,
            given: given.map_err(|refusal| ApiError::from(&refusal))?,
            otherwise: asker.tokens.otherwise(),
        })
    }
}
