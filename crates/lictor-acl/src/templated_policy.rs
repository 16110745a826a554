//! Built-in templated policies. Service identities and node identities are two of these templates.

use super::policy::{Access, Policy, Resource, Rule};

/// A built-in templated policy. Some templates take a service or node name as a variable.
///
/// The service identity `web` grants the same permissions as `Template::Service.policy("web")`. A node
/// identity corresponds to `Template::Node` in the same way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Template {
    /// Permissions to register a service and its sidecar proxy, and to discover other services.
    Service,
    /// Permissions to register a node and to discover services.
    Node,
    /// Permissions to serve DNS queries.
    Dns,
    /// Permissions for a Nomad server.
    NomadServer,
    /// Permissions for a Nomad client.
    NomadClient,
    /// Permissions for an API gateway.
    ApiGateway,
}

/// The names that a template rule applies to.
enum RuleTarget {
    /// Every name of the resource type.
    All,
    /// The name passed to the template.
    Named,
    /// The sidecar proxy of the named service.
    Proxy,
}

impl Template {
    /// All built-in templates.
    pub const ALL: [Self; 6] = [
        Self::Service,
        Self::Node,
        Self::Dns,
        Self::NomadServer,
        Self::NomadClient,
        Self::ApiGateway,
    ];

    /// Returns the name by which tokens and roles refer to the template.
    pub fn name(self) -> &'static str {
        match self {
            Self::Service => "builtin/service",
            Self::Node => "builtin/node",
            Self::Dns => "builtin/dns",
            Self::NomadServer => "builtin/nomad-server",
            Self::NomadClient => "builtin/nomad-client",
            Self::ApiGateway => "builtin/api-gateway",
        }
    }

    /// Returns a one-line, human-readable description.
    pub fn description(self) -> &'static str {
        match self {
            Self::Service => "Register a service and its sidecar proxy, and discover other services",
            Self::Node => "Register a node and discover services",
            Self::Dns => "Serve DNS queries",
            Self::NomadServer => "Run a Nomad server",
            Self::NomadClient => "Run a Nomad client",
            Self::ApiGateway => "Run an API gateway",
        }
    }

    /// Returns the template with this name, if there is one.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|template| template.name() == name)
    }

    /// Returns whether the template requires a non-empty name variable. The other templates take no variable.
    pub fn needs_name(self) -> bool {
        self.rules()
            .iter()
            .any(|(_, target, _)| !matches!(target, RuleTarget::All))
    }

    /// Returns the template's rules for a service or node `name`. The name is not validated here, but it
    /// cannot inject rules, because no text is parsed.
    pub fn policy(self, name: &str) -> Policy {
        let rule = |(resource, target, access): &(Resource, RuleTarget, Access)| Rule {
            resource: *resource,
            name: match target {
                RuleTarget::All => String::new(),
                RuleTarget::Named => name.to_owned(),
                RuleTarget::Proxy => format!("{name}-sidecar-proxy"),
            },
            is_prefix: matches!(target, RuleTarget::All),
            access: *access,
            intentions: None,
        };
        Policy {
            rules: self.rules().iter().map(rule).collect(),
            unknown: Vec::new(),
        }
    }

    fn rules(self) -> &'static [(Resource, RuleTarget, Access)] {
        use Access::{Read, Write};
        use Resource::{Acl, Agent, Key, Mesh, Node, Query, Service};
        use RuleTarget::{All, Named, Proxy};
        match self {
            Self::Service => &[
                (Service, Named, Write),
                (Service, Proxy, Write),
                (Service, All, Read),
                (Node, All, Read),
            ],
            Self::Node => &[(Node, Named, Write), (Service, All, Read)],
            Self::Dns => &[(Node, All, Read), (Service, All, Read), (Query, All, Read)],
            Self::NomadServer => &[
                (Acl, All, Write),
                (Agent, All, Read),
                (Node, All, Read),
                (Service, All, Write),
            ],
            Self::NomadClient => &[
                (Agent, All, Read),
                (Node, All, Read),
                (Service, All, Write),
                (Key, All, Read),
            ],
            Self::ApiGateway => &[
                (Mesh, All, Read),
                (Node, All, Read),
                (Service, All, Read),
                (Service, Named, Write),
            ],
        }
    }
}
