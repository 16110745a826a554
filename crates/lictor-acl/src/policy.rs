//! The rules language: text to [`Policy`], and back.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Write as _};

use lictor_hcl::{Kind, Position, Setting, Value};

/// Characters of a wrong access that an error shows.
const SHOWN_MAX: usize = 40;

/// Bytes that the rules of one policy may have.
pub const RULES_BYTES_MAX: usize = 512 * 1024;

/// What a rule grants, or what a request needs, the least first: each grants those before it but [`Access::Deny`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// Nothing, whatever else would grant it.
    Deny,
    /// To see.
    Read,
    /// To see many at once. Of keys alone.
    List,
    /// To change.
    Write,
}

impl Access {
    const ALL: [Self; 4] = [Self::Deny, Self::Read, Self::List, Self::Write];

    /// The word in rules and in refusals.
    pub fn word(self) -> &'static str {
        match self {
            Self::Deny => "deny",
            Self::Read => "read",
            Self::List => "list",
            Self::Write => "write",
        }
    }
}

/// A kind of things that rules are about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// Tokens, policies and roles, and snapshots, which hold them. One for all.
    Acl,
    /// An agent, by the name of its node.
    Agent,
    /// User events, by name.
    Event,
    /// Who may connect to a service, by its name. Rules say it with `intentions` in those of the service.
    Intention,
    /// Keys.
    Key,
    /// The cluster key. One for all.
    Keyring,
    /// The service mesh. One for all; as [`Resource::Operator`] where no rule names it.
    Mesh,
    /// Nodes of the catalog, by name.
    Node,
    /// The cluster itself. One for all.
    Operator,
    /// Other clusters. One for all; as [`Resource::Operator`] where no rule names it.
    Peering,
    /// Prepared queries, by name.
    Query,
    /// Services, by name.
    Service,
    /// Sessions, by the name of their node.
    Session,
}

impl Resource {
    /// All kinds.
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

    /// The word in rules and in refusals.
    pub fn word(self) -> &'static str {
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

    /// Whether there is but one, so that rules give no name.
    pub fn is_single(self) -> bool {
        matches!(
            self,
            Self::Acl | Self::Keyring | Self::Mesh | Self::Operator | Self::Peering
        )
    }
}

/// What one rule says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// What it is about.
    pub resource: Resource,
    /// The name; empty where [`Resource::is_single`].
    pub name: String,
    /// Whether it holds for all that begin with `name`; true where [`Resource::is_single`].
    pub is_prefix: bool,
    /// What it grants.
    pub access: Access,
    /// What it grants of the service's intentions, if that is said.
    pub intentions: Option<Access>,
}

impl Rule {
    /// `key`, `key_prefix`, ...
    fn word(&self) -> String {
        let is_prefix = self.is_prefix && !self.resource.is_single();
        format!(
            "{}{}",
            self.resource.word(),
            if is_prefix { "_prefix" } else { "" }
        )
    }
}

/// The rule as it is written in a policy.
impl Display for Rule {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.resource.is_single() {
            return write!(out, "{} = \"{}\"", self.word(), self.access.word());
        }
        write!(out, "{} \"", self.word())?;
        for c in self.name.chars() {
            match c {
                '"' | '\\' => write!(out, "\\{c}")?,
                // Before a brace it would begin an expression.
                '$' | '\0'..' ' | '\x7f' => write!(out, "\\x{:02x}", u32::from(c))?,
                _ => out.write_char(c)?,
            }
        }
        write!(out, "\" {{ policy = \"{}\"", self.access.word())?;
        if let Some(access) = self.intentions {
            write!(out, " intentions = \"{}\"", access.word())?;
        }
        write!(out, " }}")
    }
}

/// The rules of one policy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Policy {
    /// In the order of the text, those without a name last.
    pub rules: Vec<Rule>,
    /// Names that are no resource, as written. Consul takes them without a word, and so a mistyped `deny` denies
    /// nothing: whoever shows the policy to a person should show these.
    pub unknown: Vec<String>,
}

/// A rule on each line.
impl Display for Policy {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.rules.iter().try_for_each(|rule| writeln!(out, "{rule}"))
    }
}

/// Why rules are refused; the texts begin as Consul's do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RulesError {
    /// More than [`RULES_BYTES_MAX`].
    #[error(
        "Failed to parse ACL rules: {bytes} bytes exceeds the limit of {RULES_BYTES_MAX} bytes per policy"
    )]
    TooLarge {
        /// Their length.
        bytes: usize,
    },
    /// Neither HCL nor JSON, or not rules.
    #[error("Failed to parse ACL rules: {0}")]
    Syntax(#[from] lictor_hcl::Error),
    /// An access that there is not, or not of this resource.
    #[error("Invalid {rule} policy: line {}, column {}: {given:?} is not deny, read, write or (for keys) list",
        .at.line, .at.column)]
    Access {
        /// The rule's first word.
        rule: String,
        /// Where the access stands, or the rule that has none.
        at: Position,
        /// What stands there, cut short; empty for nothing.
        given: String,
    },
}

impl Policy {
    /// Reads rules in HCL or JSON. Names of resources and accesses may be in any case.
    ///
    /// # Errors
    /// [`RulesError`], whose text is for the client.
    pub fn parse(text: &str) -> Result<Self, RulesError> {
        if text.len() > RULES_BYTES_MAX {
            return Err(RulesError::TooLarge { bytes: text.len() });
        }
        let settings = lictor_hcl::parse(text)?;
        let mut policy = Self::default();
        // Of those without a name the last one counts.
        let mut single = BTreeMap::new();
        for setting in &settings {
            let word = setting.name.to_ascii_lowercase();
            let (bare, is_prefix) = word
                .strip_suffix("_prefix")
                .map_or((&*word, false), |bare| (bare, true));
            let resource = Resource::ALL.into_iter().find(|resource| {
                *resource != Resource::Intention
                    && resource.word() == bare
                    && !(is_prefix && resource.is_single())
            });
            match resource {
                None => policy.unknown.push(setting.name.clone()),
                Some(resource) if resource.is_single() => drop(single.insert(resource, setting)),
                Some(resource) => {
                    for named in blocks(&setting.value)?.into_iter().flatten() {
                        policy.rules.push(rule(resource, is_prefix, named)?);
                    }
                }
            }
        }
        for (resource, setting) in single {
            let access = access(resource.word(), resource, &setting.value)?;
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

    /// Reads rules as they were written before Consul 1.4, where each name stands for all that begin with it. Shown
    /// again they are rules of today.
    ///
    /// # Errors
    /// As for [`Self::parse`].
    pub fn parse_legacy(text: &str) -> Result<Self, RulesError> {
        let mut policy = Self::parse(text)?;
        for rule in &mut policy.rules {
            rule.is_prefix = true;
        }
        Ok(policy)
    }
}

/// The settings of a block, or of each in a list of them, as JSON has it.
fn blocks(value: &Value) -> Result<Vec<&[Setting]>, lictor_hcl::Error> {
    let one = |value| {
        Value::settings(value).ok_or_else(|| lacks(value, "a block such as key \"a\" { policy = \"read\" }"))
    };
    match &value.kind {
        Kind::List(values) => values.iter().map(one).collect(),
        _ => Ok(vec![one(value)?]),
    }
}

fn lacks(value: &Value, expected: &str) -> lictor_hcl::Error {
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
    let word = rule.word();
    let mut granted = None;
    for setting in blocks(&named.value)?.into_iter().flatten() {
        if setting.name.eq_ignore_ascii_case("policy") {
            granted = access(&word, resource, &setting.value)?;
        } else if resource == Resource::Service && setting.name.eq_ignore_ascii_case("intentions") {
            rule.intentions = access(&format!("{word} intentions"), resource, &setting.value)?;
        }
    }
    rule.access = granted.ok_or(RulesError::Access {
        rule: word,
        at: named.at,
        given: String::new(),
    })?;
    Ok(rule)
}

/// `None` for what says nothing.
fn access(rule: &str, resource: Resource, value: &Value) -> Result<Option<Access>, RulesError> {
    let given = match &value.kind {
        Kind::Null => return Ok(None),
        Kind::Text(text) if text.is_empty() => return Ok(None),
        Kind::Text(text) => text.clone(),
        Kind::Integer(number) => number.to_string(),
        _ => return Err(lacks(value, "an access level such as \"read\"").into()),
    };
    let known = |access: &Access| {
        access.word().eq_ignore_ascii_case(&given) && (*access != Access::List || resource == Resource::Key)
    };
    let access = Access::ALL.into_iter().find(known);
    access.map(Some).ok_or_else(|| RulesError::Access {
        rule: rule.to_owned(),
        at: value.at,
        given: given.chars().take(SHOWN_MAX).collect(),
    })
}
