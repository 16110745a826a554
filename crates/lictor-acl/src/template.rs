//! Policies that every cluster has: templated policies, and the identities of services and nodes, which are two of
//! them.

use super::policy::{Access, Policy, Resource, Rule};

/// A policy under a name of its own, for something whose name it is told.
///
/// A token's service identity `web` grants what `Template::Service.policy("web")` does, its node identity the same of
/// `Template::Node`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Template {
    /// To be a service and its proxy, and to find others.
    Service,
    /// To be a node.
    Node,
    /// To answer DNS queries.
    Dns,
    /// To be a server of Nomad.
    NomadServer,
    /// To be a client of Nomad.
    NomadClient,
    /// To be an API gateway.
    ApiGateway,
}

/// Whom a rule of a template is about.
enum About {
    /// All of the kind.
    All,
    /// The one that the template is told.
    Named,
    /// Its proxy.
    Proxy,
}

impl Template {
    /// All there are.
    pub const ALL: [Self; 6] = [
        Self::Service,
        Self::Node,
        Self::Dns,
        Self::NomadServer,
        Self::NomadClient,
        Self::ApiGateway,
    ];

    /// What tokens and roles call it.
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

    /// What it is for, in a line for people.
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

    /// The one of this name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|template| template.name() == name)
    }

    /// Whether it has to be told a name, which may not be empty; the others take none.
    pub fn needs_name(self) -> bool {
        self.rules()
            .iter()
            .any(|(_, about, _)| !matches!(about, About::All))
    }

    /// Its rules for `name`. What a name may be is for the caller to hold; any is safe here.
    pub fn policy(self, name: &str) -> Policy {
        let rule = |(resource, about, access): &(Resource, About, Access)| Rule {
            resource: *resource,
            name: match about {
                About::All => String::new(),
                About::Named => name.to_owned(),
                About::Proxy => format!("{name}-sidecar-proxy"),
            },
            is_prefix: matches!(about, About::All),
            access: *access,
            intentions: None,
        };
        Policy {
            rules: self.rules().iter().map(rule).collect(),
            unknown: Vec::new(),
        }
    }

    fn rules(self) -> &'static [(Resource, About, Access)] {
        use About::{All, Named, Proxy};
        use Access::{Read, Write};
        use Resource::{Acl, Agent, Key, Mesh, Node, Query, Service};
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
