//! The rules of a token, and what gives them to it. Looked up anew whenever somebody asks why; grants keep the answers alone.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use lictor_acl::{Access as Level, Authorizer, Otherwise, Policy as Rules, Resource as Kind, Rule, Template};
use lictor_proto::v1::{AclIdentity, AclPolicyRow, AclRoleRow, AclTemplate, AclTokenRow};
use lictor_state::State;

use super::{ANONYMOUS, Reader, Refusal, Tokens, is_over};
use crate::answer::error::ApiError;

/// What gives rules to a token or a role.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Source<'s> {
    Policy(&'s AclPolicyRow),
    Service(&'s AclIdentity),
    Node(&'s AclIdentity),
    Template(&'s AclTemplate),
}

impl<'s> Source<'s> {
    /// The identities and templated policies that a token has itself.
    pub(crate) fn named_by(token: &'s AclTokenRow) -> impl Iterator<Item = Self> {
        let services = token.service_identities.iter().map(Self::Service);
        services
            .chain(token.node_identities.iter().map(Self::Node))
            .chain(token.templates.iter().map(Self::Template))
    }

    /// Its template, the name that this is for, and the datacenters where it holds; none of a policy.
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

/// Rules that a token has.
struct Given<'s> {
    rules: Arc<Rules>,
    source: Source<'s>,
    /// The role that has them, unless the token does itself.
    role: Option<&'s AclRoleRow>,
}

/// A rule, and how the token comes by it.
pub(crate) struct Reason<'s> {
    /// As a policy has it.
    pub(crate) rule: String,
    pub(crate) source: Source<'s>,
    pub(crate) role: Option<&'s AclRoleRow>,
}

/// All that a token may do, and why.
pub(crate) struct Rights<'s> {
    /// None for requests without a token where there is no anonymous one.
    pub(crate) token: Option<&'s AclTokenRow>,
    given: Vec<Given<'s>>,
    otherwise: Otherwise,
}

impl<'s> Rights<'s> {
    /// Whether something is allowed, or to everything that begins with `name`. No reason means that the default policy decides.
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
    /// What holds where no rule says anything.
    pub(super) fn otherwise(&self) -> Otherwise {
        if self.settings.allows_by_default {
            Otherwise::Allow
        } else {
            Otherwise::Deny
        }
    }

    /// The rules of an identity or a templated policy, if it holds here.
    pub(super) fn made_of(&self, source: Source<'_>) -> Option<Arc<Rules>> {
        let (template, name, datacenters) = source.template()?;
        self.is_here(datacenters).then(|| Arc::new(template.policy(name)))
    }

    /// All that a token is given, itself and through its roles.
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
    /// What a token may do: the one with this accessor, or else that of the request.
    ///
    /// # Errors
    /// 403 if there is no such token.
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
