//! Parses ACL rules into a [`Policy`], and formats a policy as rules.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Write as _};

use lictor_hcl::{Kind, Position, Setting, Value};

/// Maximum number of characters of an invalid access level that an error quotes.
const EXCERPT_CHARS_MAX: usize = 40;

/// Maximum size of one policy's rules, in bytes.
pub const RULES_BYTES_MAX: usize = 512 * 1024;

/// An access level that a rule grants or a request requires. Variants are in ascending order: `Write`
/// includes `List`, which includes `Read`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// No access. Overrides other rules with the same name.
    Deny,
    /// Read access.
    Read,
    /// Permission to list keys under a prefix. Valid only for keys.
    List,
    /// Write access.
    Write,
}

impl Access {
    const ALL: [Self; 4] = [Self::Deny, Self::Read, Self::List, Self::Write];

    /// Returns the keyword used in rules and in "Permission denied" errors.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Deny => "deny",
            Self::Read => "read",
            Self::List => "list",
            Self::Write => "write",
        }
    }
}

/// A resource type that ACL rules apply to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// Tokens, policies and roles, and snapshots, which contain them. Rules for this resource take no name.
    Acl,
    /// Agents, by node name.
    Agent,
    /// User events, by event name.
    Event,
    /// Intentions, by service name. Set by the `intentions` field of a service rule.
    Intention,
    /// KV entries, by key.
    Key,
    /// The cluster keyring. Rules for this resource take no name.
    Keyring,
    /// The service mesh. Rules for this resource take no name; without a `mesh` rule, the `operator` rule
    /// applies.
    Mesh,
    /// Catalog nodes, by node name.
    Node,
    /// Cluster-level operations. Rules for this resource take no name.
    Operator,
    /// Cluster peering. Rules for this resource take no name; without a `peering` rule, the `operator` rule
    /// applies.
    Peering,
    /// Prepared queries, by query name.
    Query,
    /// Services, by service name.
    Service,
    /// Sessions, by node name.
    Session,
}

impl Resource {
    /// All resource types.
    pub const ALL: [Self; 13] = [
        Self::Acl,
        Self::Agent,
        Self::Event,
        Self::Intention,
        Self::Key,
        Self::Keyring,
        Self::Mesh,
        Self::Node,
        Self::Operator,
        Self::Peering,
        Self::Query,
        Self::Service,
        Self::Session,
    ];

    /// Returns the keyword used in rules and in "Permission denied" errors.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Acl => "acl",
            Self::Agent => "agent",
            Self::Event => "event",
            Self::Intention => "intention",
            Self::Key => "key",
            Self::Keyring => "keyring",
            Self::Mesh => "mesh",
            Self::Node => "node",
            Self::Operator => "operator",
            Self::Peering => "peering",
            Self::Query => "query",
            Self::Service => "service",
            Self::Session => "session",
        }
    }

    /// Returns whether the resource has only one instance, so that its rules take no name (`acl = "read"`).
    pub fn is_singleton(self) -> bool {
        matches!(
            self,
            Self::Acl | Self::Keyring | Self::Mesh | Self::Operator | Self::Peering
        )
    }
}

/// A parsed ACL rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// The resource type that the rule applies to.
    pub resource: Resource,
    /// The resource name or name prefix. Empty if [`Resource::is_singleton`].
    pub name: String,
    /// Whether the rule matches every name that starts with `name`. Always true if
    /// [`Resource::is_singleton`].
    pub is_prefix: bool,
    /// The granted access level.
    pub access: Access,
    /// The access level granted on the service's intentions, if the rule sets one.
    pub intentions: Option<Access>,
}

impl Rule {
    /// Returns the rule's keyword, such as `key` or `key_prefix`.
    fn keyword(&self) -> String {
        let is_prefix = self.is_prefix && !self.resource.is_singleton();
        format!(
            "{}{}",
            self.resource.as_str(),
            if is_prefix { "_prefix" } else { "" }
        )
    }
}

/// Formats the rule in HCL.
impl Display for Rule {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.resource.is_singleton() {
            return write!(out, "{} = \"{}\"", self.keyword(), self.access.as_str());
        }
        write!(out, "{} \"", self.keyword())?;
        for c in self.name.chars() {
            match c {
                '"' | '\\' => write!(out, "\\{c}")?,
                // Escape `$` too, because `${` would start an interpolation.
                '$' | '\0'..' ' | '\x7f' => write!(out, "\\x{:02x}", u32::from(c))?,
                _ => out.write_char(c)?,
            }
        }
        write!(out, "\" {{ policy = \"{}\"", self.access.as_str())?;
        if let Some(access) = self.intentions {
            write!(out, " intentions = \"{}\"", access.as_str())?;
        }
        write!(out, " }}")
    }
}

/// The parsed rules of one policy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Policy {
    /// The rules in source order, except that rules without a name (such as `acl = "read"`) come last.
    pub rules: Vec<Rule>,
    /// Unknown resource names, as written. Consul ignores them silently, so a `deny` rule with a mistyped
    /// resource has no effect. Tools that display a policy should show these names.
    pub unknown: Vec<String>,
}

/// Formats the policy in HCL, one rule per line.
impl Display for Policy {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.rules.iter().try_for_each(|rule| writeln!(out, "{rule}"))
    }
}

/// An error from parsing ACL rules. Each message starts with the same words as Consul's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RulesError {
    /// The rules are larger than [`RULES_BYTES_MAX`].
    #[error(
        "Failed to parse ACL rules: {bytes} bytes exceeds the limit of {RULES_BYTES_MAX} bytes per policy"
    )]
    TooLarge {
        /// Size of the rules in bytes.
        bytes: usize,
    },
    /// The text is not valid HCL or JSON, or does not have the structure of ACL rules.
    #[error("Failed to parse ACL rules: {0}")]
    Syntax(#[from] lictor_hcl::Error),
    /// An access level is missing, unknown, or not valid for the resource.
    #[error("Invalid {rule} policy: line {}, column {}: {found:?} is not deny, read, write or (for keys) list",
        .at.line, .at.column)]
    Access {
        /// The rule's keyword, such as `key_prefix`.
        rule: String,
        /// Position of the access level, or of the rule if the access level is missing.
        at: Position,
        /// The invalid access level, truncated. Empty if it is missing.
        found: String,
    },
}

impl Policy {
    /// Parses rules in HCL or JSON. Resource keywords and access levels are case-insensitive.
    ///
    /// # Errors
    ///
    /// Returns a [`RulesError`] if the rules are too large or invalid. Its text can be sent to the client.
    pub fn parse(text: &str) -> Result<Self, RulesError> {
        if text.len() > RULES_BYTES_MAX {
            return Err(RulesError::TooLarge { bytes: text.len() });
        }
        let settings = lictor_hcl::parse(text)?;
        let mut policy = Self::default();
        // If a rule without a name (such as `acl = "read"`) is repeated, the last one wins.
        let mut singletons = BTreeMap::new();
        for setting in &settings {
            let keyword = setting.name.to_ascii_lowercase();
            let (bare, is_prefix) = keyword
                .strip_suffix("_prefix")
                .map_or((&*keyword, false), |bare| (bare, true));
            let resource = Resource::ALL.into_iter().find(|resource| {
                *resource != Resource::Intention
                    && resource.as_str() == bare
                    && !(is_prefix && resource.is_singleton())
            });
            match resource {
                None => policy.unknown.push(setting.name.clone()),
                Some(resource) if resource.is_singleton() => drop(singletons.insert(resource, setting)),
                Some(resource) => {
                    for named in blocks(&setting.value)?.into_iter().flatten() {
                        policy.rules.push(rule(resource, is_prefix, named)?);
                    }
                }
            }
        }
        for (resource, setting) in singletons {
            let access = access(resource.as_str(), resource, &setting.value)?;
            policy.rules.extend(access.map(|access| Rule {
                resource,
                name: String::new(),
                is_prefix: true,
                access,
                intentions: None,
            }));
        }
        Ok(policy)
    }

    /// Parses legacy rules (before Consul 1.4), in which every name is a prefix. Formatting the result
    /// produces current syntax.
    pub fn parse_legacy(text: &str) -> Result<Self, RulesError> {
        let mut policy = Self::parse(text)?;
        for rule in &mut policy.rules {
            rule.is_prefix = true;
        }
        Ok(policy)
    }
}

/// Returns the settings of a block, or of each block in a list (the JSON form).
fn blocks(value: &Value) -> Result<Vec<&[Setting]>, lictor_hcl::Error> {
    let block_settings = |value| {
        Value::settings(value)
            .ok_or_else(|| type_error(value, "a block such as key \"a\" { policy = \"read\" }"))
    };
    match &value.kind {
        Kind::List(values) => values.iter().map(block_settings).collect(),
        _ => Ok(vec![block_settings(value)?]),
    }
}

fn type_error(value: &Value, expected: &str) -> lictor_hcl::Error {
    lictor_hcl::Error {
        at: value.at,
        expected: expected.to_owned(),
        found: "a value of another type".to_owned(),
    }
}

fn rule(resource: Resource, is_prefix: bool, named: &Setting) -> Result<Rule, RulesError> {
    let mut rule = Rule {
        resource,
        name: named.name.clone(),
        is_prefix,
        access: Access::Deny,
        intentions: None,
    };
    let keyword = rule.keyword();
    let mut granted = None;
    for setting in blocks(&named.value)?.into_iter().flatten() {
        if setting.name.eq_ignore_ascii_case("policy") {
            granted = access(&keyword, resource, &setting.value)?;
        } else if resource == Resource::Service && setting.name.eq_ignore_ascii_case("intentions") {
            rule.intentions = access(&format!("{keyword} intentions"), resource, &setting.value)?;
        }
    }
    rule.access = granted.ok_or(RulesError::Access {
        rule: keyword,
        at: named.at,
        found: String::new(),
    })?;
    Ok(rule)
}

/// Parses an access level. Returns `None` for `null` or an empty string.
fn access(rule: &str, resource: Resource, value: &Value) -> Result<Option<Access>, RulesError> {
    let level = match &value.kind {
        Kind::Null => return Ok(None),
        Kind::Text(text) if text.is_empty() => return Ok(None),
        Kind::Text(text) => text.clone(),
        Kind::Integer(number) => number.to_string(),
        _ => return Err(type_error(value, "an access level such as \"read\"").into()),
    };
    let is_match = |access: &Access| {
        access.as_str().eq_ignore_ascii_case(&level) && (*access != Access::List || resource == Resource::Key)
    };
    let access = Access::ALL.into_iter().find(is_match);
    access.map(Some).ok_or_else(|| RulesError::Access {
        rule: rule.to_owned(),
        at: value.at,
        found: level.chars().take(EXCERPT_CHARS_MAX).collect(),
    })
}
