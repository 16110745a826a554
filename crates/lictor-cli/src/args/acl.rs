//! Flags of `acl`.

use clap::{Args, Subcommand};

use super::Output;
use super::client::ClientArgs;

mod logins;

pub(crate) use logins::{
    BindingArgs, BindingCommand, BindingListArgs, BindingUpdateArgs, MethodArgs, MethodCommand,
    MethodUpdateArgs, NameReadArgs, PreviewArgs, TemplateCommand,
};

#[derive(Debug, Subcommand)]
pub(crate) enum AclCommand {
    /// Auth methods: who may say whom somebody is that logs in.
    #[command(subcommand)]
    AuthMethod(MethodCommand),
    /// Binding rules: what those get who log in.
    #[command(subcommand)]
    BindingRule(BindingCommand),
    /// Make the first token, which may do everything. Works once.
    Bootstrap(BootstrapArgs),
    /// Tell what a token may do, and by which rule.
    Explain(Box<ExplainArgs>),
    /// Policies: named sets of rules.
    #[command(subcommand)]
    Policy(PolicyCommand),
    /// Roles: named sets of policies and identities.
    #[command(subcommand)]
    Role(RoleCommand),
    /// Give the agent one of the tokens that it uses itself.
    SetAgentToken(AgentTokenArgs),
    /// Templated policies: rules for something whose name they are told.
    #[command(subcommand)]
    TemplatedPolicy(TemplateCommand),
    /// Tokens: what requests show, and what they may do by that.
    #[command(subcommand)]
    Token(TokenCommand),
}

#[derive(Debug, Args)]
pub(crate) struct AgentTokenArgs {
    /// What the token is for.
    #[arg(value_name = "TYPE")]
    #[arg(value_parser = ["default", "agent", "recovery", "replication", "config_file_service_registration", "dns"])]
    pub(crate) purpose: String,
    /// Its secret; `@FILE` or `-` to read it from a file or from standard input.
    #[arg(value_name = "TOKEN")]
    pub(crate) secret: String,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct BootstrapArgs {
    /// File with the secret that the token is to have, a UUID; `-` for standard input. Made up when not given.
    #[arg(value_name = "FILE")]
    pub(crate) secret: Option<String>,
    #[command(flatten)]
    pub(crate) show: ShowArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// What it would do: read, write, or with -key also list; read when not given.
    #[arg(long)]
    pub(crate) access: Option<String>,
    #[command(flatten)]
    pub(crate) about: AboutArgs,
    /// Ask about everything that begins with the name.
    #[arg(long)]
    pub(crate) prefix: Option<bool>,
    /// Accessor id of the token, or the beginning of it that no other has; the token in use when not given.
    #[arg(long, value_name = "ID")]
    pub(crate) accessor_id: Option<String>,
    /// How to print it.
    #[arg(long, value_enum, default_value_t = Output::Pretty)]
    pub(crate) format: Output,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// The one thing that is asked about. All rules of the token are listed when none is given.
#[derive(Debug, Args)]
#[group(multiple = false)]
pub(crate) struct AboutArgs {
    /// A key.
    #[arg(long, value_name = "NAME")]
    key: Option<String>,
    /// A service.
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// A node.
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// The sessions of a node.
    #[arg(long, value_name = "NODE")]
    session: Option<String>,
    /// The agent of a node.
    #[arg(long, value_name = "NODE")]
    agent: Option<String>,
    /// User events.
    #[arg(long, value_name = "NAME")]
    event: Option<String>,
    /// A prepared query.
    #[arg(long, value_name = "NAME")]
    query: Option<String>,
    /// Tokens, policies, roles and snapshots.
    #[arg(long)]
    acl: Option<bool>,
    /// The cluster key.
    #[arg(long)]
    keyring: Option<bool>,
    /// The cluster itself.
    #[arg(long)]
    operator: Option<bool>,
}

impl AboutArgs {
    /// What it is by the word that rules have for it, and its name if it has one.
    pub(crate) fn given(self) -> Option<(&'static str, Option<String>)> {
        let named = [
            ("key", self.key),
            ("service", self.service),
            ("node", self.node),
            ("session", self.session),
            ("agent", self.agent),
            ("event", self.event),
            ("query", self.query),
        ];
        let single = [
            ("acl", self.acl),
            ("keyring", self.keyring),
            ("operator", self.operator),
        ];
        let named = named.into_iter().filter(|(_, name)| name.is_some());
        let single = single.into_iter().filter(|(_, given)| *given == Some(true));
        named.chain(single.map(|(word, _)| (word, None))).next()
    }
}

/// How the answer is printed, and how to reach the server.
#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// How to print it.
    #[arg(long, value_enum, default_value_t = Output::Pretty)]
    pub(crate) format: Output,
    /// Show the hash and the indexes as well.
    #[arg(long)]
    pub(crate) meta: Option<bool>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum PolicyCommand {
    /// Create a policy.
    Create(PolicyCreateArgs),
    /// Delete a policy; tokens and roles lose it.
    Delete(DeleteArgs),
    /// List all policies.
    List(ShowArgs),
    /// Show a policy with its rules.
    Read(ReadArgs),
    /// Change what is given of a policy.
    Update(PolicyUpdateArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum RoleCommand {
    /// Create a role.
    Create(RoleCreateArgs),
    /// Delete a role; tokens lose it.
    Delete(DeleteArgs),
    /// List all roles.
    List(ShowArgs),
    /// Show a role.
    Read(ReadArgs),
    /// Change a role. What it is given comes to what it has.
    Update(RoleUpdateArgs),
}

/// A policy or role.
#[derive(Debug, Args)]
pub(crate) struct WhichArgs {
    /// Its id, or the beginning of it that no other has.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) id: String,
    /// Its name. With -id, and where something is changed, the new name.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) name: String,
}

#[derive(Debug, Args)]
pub(crate) struct ReadArgs {
    #[command(flatten)]
    pub(crate) which: WhichArgs,
    #[command(flatten)]
    pub(crate) show: ShowArgs,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    pub(crate) which: WhichArgs,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// What a policy says.
#[derive(Debug, Args)]
pub(crate) struct PolicyArgs {
    /// A text for people.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub(crate) description: Option<String>,
    /// The rules; `@FILE` for a file, `-` for standard input.
    #[arg(long, allow_hyphen_values = true)]
    pub(crate) rules: Option<String>,
    /// A datacenter in which it holds; may be repeated. All when not given.
    #[arg(long, value_name = "NAME")]
    pub(crate) valid_datacenter: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct PolicyCreateArgs {
    /// Its name.
    #[arg(long)]
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) policy: PolicyArgs,
    #[command(flatten)]
    pub(crate) show: ShowArgs,
}

#[derive(Debug, Args)]
pub(crate) struct PolicyUpdateArgs {
    #[command(flatten)]
    pub(crate) which: WhichArgs,
    /// Clear what is not given, but for the name.
    #[arg(long)]
    pub(crate) no_merge: Option<bool>,
    #[command(flatten)]
    pub(crate) policy: PolicyArgs,
    #[command(flatten)]
    pub(crate) show: ShowArgs,
}

/// What a token or role gets its rights by.
#[derive(Debug, Default, Args)]
pub(crate) struct GivenArgs {
    /// A policy by its id, or the beginning of it; may be repeated.
    #[arg(long, value_name = "ID")]
    pub(crate) policy_id: Vec<String>,
    /// A policy by its name; may be repeated.
    #[arg(long, value_name = "NAME")]
    pub(crate) policy_name: Vec<String>,
    /// The rights that a service needs, in all datacenters or some; may be repeated.
    #[arg(long, value_name = "SERVICE[:DC,DC...]")]
    pub(crate) service_identity: Vec<String>,
    /// The rights that a node needs; may be repeated.
    #[arg(long, value_name = "NODE:DC")]
    pub(crate) node_identity: Vec<String>,
}

/// The roles that a token has.
#[derive(Debug, Default, Args)]
pub(crate) struct RolesArgs {
    /// A role by its id, or the beginning of it; may be repeated.
    #[arg(long, value_name = "ID")]
    pub(crate) role_id: Vec<String>,
    /// A role by its name; may be repeated.
    #[arg(long, value_name = "NAME")]
    pub(crate) role_name: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct RoleCreateArgs {
    /// Its name.
    #[arg(long)]
    pub(crate) name: String,
    /// A text for people.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub(crate) description: Option<String>,
    #[command(flatten)]
    pub(crate) given: GivenArgs,
    #[command(flatten)]
    pub(crate) show: ShowArgs,
}

#[derive(Debug, Args)]
pub(crate) struct RoleUpdateArgs {
    #[command(flatten)]
    pub(crate) which: WhichArgs,
    /// A text for people.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub(crate) description: Option<String>,
    /// Clear what is not given, but for the name.
    #[arg(long)]
    pub(crate) no_merge: Option<bool>,
    #[command(flatten)]
    pub(crate) given: GivenArgs,
    #[command(flatten)]
    pub(crate) show: ShowArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token with the rights of another.
    Clone(TokenCloneArgs),
    /// Create a token.
    Create(Box<TokenCreateArgs>),
    /// Delete a token.
    Delete(TokenDeleteArgs),
    /// List all tokens.
    List(ShowArgs),
    /// Show a token.
    Read(TokenReadArgs),
    /// Change a token. What it is given takes the place of what it has of that kind.
    Update(Box<TokenUpdateArgs>),
}

#[derive(Debug, Args)]
pub(crate) struct TokenIdArgs {
    /// Accessor id of the token, or the beginning of it that no other has; `anonymous` for that of requests without one.
    #[arg(
        long,
        visible_alias = "accessor-id",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) id: String,
}

#[derive(Debug, Args)]
pub(crate) struct TokenCreateArgs {
    /// Its accessor id, a UUID; made up when not given.
    #[arg(long, value_name = "ID")]
    pub(crate) accessor: Option<String>,
    /// Its secret, a UUID; made up when not given.
    #[arg(long)]
    pub(crate) secret: Option<String>,
    /// A text for people.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub(crate) description: Option<String>,
    /// How long it holds, such as 8h (1m to 24h); for good when not given.
    #[arg(long, value_name = "DURATION")]
    pub(crate) expires_ttl: Option<String>,
    /// Have it hold in this datacenter only.
    #[arg(long)]
    pub(crate) local: Option<bool>,
    #[command(flatten)]
    pub(crate) given: GivenArgs,
    #[command(flatten)]
    pub(crate) roles: RolesArgs,
    #[command(flatten)]
    pub(crate) show: ShowArgs,
}

#[derive(Debug, Args)]
pub(crate) struct TokenCloneArgs {
    #[command(flatten)]
    pub(crate) which: TokenIdArgs,
    /// A text for people; that of the other when not given.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub(crate) description: Option<String>,
    #[command(flatten)]
    pub(crate) show: ShowArgs,
}

#[derive(Debug, Args)]
pub(crate) struct TokenDeleteArgs {
    #[command(flatten)]
    pub(crate) which: TokenIdArgs,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct TokenReadArgs {
    #[command(flatten)]
    pub(crate) which: TokenIdArgs,
    /// Show the token that this request is made with.
    #[arg(long = "self")]
    pub(crate) own: Option<bool>,
    /// Show the rules of its policies and what its roles are given, too.
    #[arg(long)]
    pub(crate) expanded: Option<bool>,
    #[command(flatten)]
    pub(crate) show: ShowArgs,
}

#[derive(Debug, Args)]
pub(crate) struct TokenUpdateArgs {
    #[command(flatten)]
    pub(crate) which: TokenIdArgs,
    /// A text for people.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub(crate) description: Option<String>,
    #[command(flatten)]
    pub(crate) given: GivenArgs,
    #[command(flatten)]
    pub(crate) roles: RolesArgs,
    #[command(flatten)]
    pub(crate) append: AppendArgs,
    /// Keep the policies that it has.
    #[arg(long)]
    pub(crate) merge_policies: Option<bool>,
    /// Keep the roles that it has.
    #[arg(long)]
    pub(crate) merge_roles: Option<bool>,
    /// Keep the service identities that it has.
    #[arg(long)]
    pub(crate) merge_service_identities: Option<bool>,
    /// Keep the node identities that it has.
    #[arg(long)]
    pub(crate) merge_node_identities: Option<bool>,
    #[command(flatten)]
    pub(crate) show: ShowArgs,
}

/// What a token gets beside what it has.
#[derive(Debug, Args)]
pub(crate) struct AppendArgs {
    /// One more policy, by its id; may be repeated.
    #[arg(long = "append-policy-id", id = "append_policy_id", value_name = "ID")]
    policy_id: Vec<String>,
    /// One more policy, by its name; may be repeated.
    #[arg(long = "append-policy-name", id = "append_policy_name", value_name = "NAME")]
    policy_name: Vec<String>,
    /// One more role, by its id; may be repeated.
    #[arg(long = "append-role-id", id = "append_role_id", value_name = "ID")]
    role_id: Vec<String>,
    /// One more role, by its name; may be repeated.
    #[arg(long = "append-role-name", id = "append_role_name", value_name = "NAME")]
    role_name: Vec<String>,
    /// One more service identity; may be repeated.
    #[arg(
        long = "append-service-identity",
        id = "append_service_identity",
        value_name = "SERVICE[:DC,DC...]"
    )]
    service_identity: Vec<String>,
    /// One more node identity; may be repeated.
    #[arg(
        long = "append-node-identity",
        id = "append_node_identity",
        value_name = "NODE:DC"
    )]
    node_identity: Vec<String>,
}

impl AppendArgs {
    /// The same without their prefix.
    pub(crate) fn given(self) -> (GivenArgs, RolesArgs) {
        let given = GivenArgs {
            policy_id: self.policy_id,
            policy_name: self.policy_name,
            service_identity: self.service_identity,
            node_identity: self.node_identity,
        };
        let roles = RolesArgs {
            role_id: self.role_id,
            role_name: self.role_name,
        };
        (given, roles)
    }
}
