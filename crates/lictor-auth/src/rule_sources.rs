//! Resolves a token to its rules and records which policy, identity or role each rule comes from. This is
//! computed on demand for `/v1/acl/explain`; the token cache stores only the compiled authorizer.

use std::fmt;

use bytes::Bytes;
use lictor_acl::{
    Access as Level, Authorizer, DefaultPolicy, Policy as Rules, Resource as Kind, Rule, Template,
};
use lictor_proto::builtin_acl::ANONYMOUS_SECRET;
use lictor_proto::v1::{AclIdentity, AclPolicyRow, AclRoleRow, AclTemplate, AclTokenRow};
use lictor_state::State;

use crate::resolver::TokenResolver;
use crate::token::{TokenError, is_expired};

/// The source of a set of rules attached to a token or role.
#[derive(Debug, Clone, Copy)]
pub enum RuleSource<'s> {
    /// A stored policy.
    Policy(&'s AclPolicyRow),
    /// A service identity.
    Service(&'s AclIdentity),
    /// A node identity.
    Node(&'s AclIdentity),
    /// A templated policy.
    Template(&'s AclTemplate),
}

impl<'s> RuleSource<'s> {
    /// Returns the identities and templated policies attached directly to a token.
    pub fn attached_to(token: &'s AclTokenRow) -> impl Iterator<Item = Self> {
        let services = token.service_identities.iter().map(Self::Service);
        services
            .chain(token.node_identities.iter().map(Self::Node))
            .chain(token.templates.iter().map(Self::Template))
    }

    /// Returns the template, the name to instantiate it with, and the datacenters in which it applies.
    /// Returns `None` for a regular policy.
    pub fn template(self) -> Option<(Template, &'s str, &'s [String])> {
        match self {
            Self::Policy(_) => None,
            Self::Service(entry) => Some((Template::Service, &entry.name, &entry.datacenters)),
            Self::Node(entry) => Some((Template::Node, &entry.name, &entry.datacenters)),
            Self::Template(entry) => Some((
                Template::from_name(&entry.template)?,
                &entry.name,
                &entry.datacenters,
            )),
        }
    }

    /// Parses the policy, or instantiates the template.
    pub(crate) fn rules(self) -> Result<Rules, TokenError> {
        match (self, self.template()) {
            (Self::Policy(policy), _) => Rules::parse(&policy.rules).map_err(|reason| {
                let name = &policy.name;
                TokenError::InvalidPolicy(format!(
                    "failed to parse the rules of ACL policy {name:?}: {reason}"
                ))
            }),
            (_, template) => Ok(template
                .map(|(template, name, _)| template.policy(name))
                .unwrap_or_default()),
        }
    }
}

impl fmt::Display for RuleSource<'_> {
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
struct AttachedRules<'s> {
    rules: Rules,
    source: RuleSource<'s>,
    /// The role through which the token has the rules. `None` if they are attached directly.
    role: Option<&'s AclRoleRow>,
}

/// An ACL rule of a token, with the policy or identity that contains it and the role, if any, that links it
/// to the token.
pub struct SourcedRule<'s> {
    /// The rule in policy syntax.
    pub rule: String,
    /// The policy, identity or templated policy that contains the rule.
    pub source: RuleSource<'s>,
    /// The role through which the token has the rule. `None` if it is attached directly.
    pub role: Option<&'s AclRoleRow>,
}

/// All of a token's rules, with their sources.
pub struct TokenPermissions<'s> {
    /// The token that has these rules. `None` if ACLs are disabled, or for an anonymous request when the
    /// anonymous token does not exist.
    pub token: Option<&'s AclTokenRow>,
    attached: Vec<AttachedRules<'s>>,
    default_policy: DefaultPolicy,
}

impl<'s> TokenPermissions<'s> {
    /// Returns the permissions of every request while ACLs are disabled.
    pub fn unrestricted() -> Self {
        Self {
            token: None,
            attached: Vec::new(),
            default_policy: DefaultPolicy::Manage,
        }
    }

    /// Returns whether access to `name` (or to the whole prefix) is allowed, and the deciding rule. No rule
    /// means that the default policy decided.
    pub fn explain(
        &self,
        (kind, is_prefix, name): (Kind, bool, &[u8]),
        level: Level,
    ) -> (bool, Option<SourcedRule<'s>>) {
        let rules = self.attached.iter().map(|attached| &attached.rules);
        let authorizer = Authorizer::new(rules, self.default_policy);
        let decision = if is_prefix {
            authorizer.explain_prefix(kind, level, name)
        } else {
            authorizer.explain(kind, level, name)
        };
        let rule = decision.rule.map(|id| {
            let attached = &self.attached[id.policy];
            attached.sourced_rule(&attached.rules.rules[id.rule])
        });
        (decision.is_allowed, rule)
    }

    /// Returns all rules of the token.
    pub fn rules(&self) -> impl Iterator<Item = SourcedRule<'s>> {
        self.attached.iter().flat_map(|attached| {
            attached
                .rules
                .rules
                .iter()
                .map(|rule| attached.sourced_rule(rule))
        })
    }
}

impl<'s> AttachedRules<'s> {
    fn sourced_rule(&self, rule: &Rule) -> SourcedRule<'s> {
        SourcedRule {
            rule: rule.to_string(),
            source: self.source,
            role: self.role,
        }
    }
}

impl TokenResolver {
    /// Returns the permissions of the token with this accessor ID, or of the token with this secret if
    /// `accessor` is `None`. An empty secret selects the anonymous token.
    ///
    /// # Errors
    ///
    /// Fails if the token does not exist or has expired, or if one of its policies cannot be parsed.
    pub fn permissions<'s>(
        &self,
        state: &'s State,
        secret: &str,
        accessor: Option<&[u8]>,
    ) -> Result<TokenPermissions<'s>, TokenError> {
        self.check_replicated(state)?;
        let secret = Some(secret).filter(|secret| !secret.is_empty());
        let token = match accessor {
            Some(accessor) => state.acl_token(accessor),
            None => state.acl_token_by_secret(secret.unwrap_or(ANONYMOUS_SECRET)),
        };
        let token = token.filter(|token| !is_expired(token)).map(|token| &**token);
        if token.is_none() && (accessor.is_some() || secret.is_some()) {
            return Err(TokenError::NotFound);
        }
        Ok(TokenPermissions {
            token,
            attached: token.map_or(Ok(Vec::new()), |token| self.attached_rules(state, token))?,
            default_policy: self.default_policy(),
        })
    }

    /// Returns all rule sets attached to a token, directly or through its roles.
    fn attached_rules<'s>(
        &self,
        state: &'s State,
        token: &'s AclTokenRow,
    ) -> Result<Vec<AttachedRules<'s>>, TokenError> {
        let policies = |ids: &'s [Bytes]| {
            let rows = ids.iter().filter_map(|id| state.acl_policy(id));
            rows.map(|policy| RuleSource::Policy(policy))
        };
        let direct = policies(&token.policies).chain(RuleSource::attached_to(token));
        let roles = token.roles.iter().filter_map(|id| state.acl_role(id));
        let via_roles = roles.flat_map(|role| {
            policies(&role.policies)
                .chain(role.service_identities.iter().map(RuleSource::Service))
                .chain(role.node_identities.iter().map(RuleSource::Node))
                .chain(role.templates.iter().map(RuleSource::Template))
                .map(|source| (source, Some(&**role)))
        });
        let all = direct.map(|source| (source, None)).chain(via_roles);
        all.filter(|(source, _)| self.applies_here(*source))
            .map(|(source, role)| {
                Ok(AttachedRules {
                    rules: source.rules()?,
                    source,
                    role,
                })
            })
            .collect()
    }
}
