//! Flags of the `acl` command.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::OutputFormat;
use super::connection::ClientArgs;

mod auth_methods;

pub(crate) use auth_methods::{
    AuthMethodArgs, AuthMethodCommand, AuthMethodUpdateArgs, BindingArgs, BindingCommand, BindingListArgs,
    BindingUpdateArgs, NameReadArgs, PreviewArgs, TemplatedPolicyCommand,
};

#[derive(Debug, Subcommand)]
pub(crate) enum AclCommand {
    /// Manage auth methods, which authenticate logins with an external identity provider.
    #[command(subcommand)]
    AuthMethod(AuthMethodCommand),
    /// Manage binding rules, which assign permissions to the tokens created by logins.
    #[command(subcommand)]
    BindingRule(BindingCommand),
    /// Bootstrap the ACL system by creating the initial management token. Works only once.
    Bootstrap(BootstrapArgs),
    /// Show whether a token has a permission, and which rule grants or denies it.
    Explain(Box<ExplainArgs>),
    /// Manage ACL policies, which are named sets of rules.
    #[command(subcommand)]
    Policy(PolicyCommand),
    /// Inspect and resume the replication of ACLs from the primary datacenter.
    #[command(subcommand)]
    Replication(ReplicationCommand),
    /// Manage ACL roles, which are named sets of policies and identities.
    #[command(subcommand)]
    Role(RoleCommand),
    /// Set one of the ACL tokens that the agent uses for its own requests.
    SetAgentToken(AgentTokenArgs),
    /// Inspect templated policies, which generate rules from variables such as a service name.
    #[command(subcommand)]
    TemplatedPolicy(TemplatedPolicyCommand),
    /// Manage ACL tokens, which authenticate requests and determine their permissions.
    #[command(subcommand)]
    Token(TokenCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum ReplicationCommand {
    /// Let the primary datacenter's cluster replace this datacenter's policies, roles and global tokens.
    Confirm(ReplicationConfirmArgs),
    /// Show the lag of ACL replication and its last error. Needs no token. Exits with 1 while replication fails.
    Status(ReplicationStatusArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ReplicationConfirmArgs {
    /// ID of the primary datacenter's cluster, as `lictor acl replication status` shows it.
    #[arg(value_name = "CLUSTER")]
    pub(crate) cluster: uuid::Uuid,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ReplicationStatusArgs {
    /// Output format for the status.
    #[arg(long, value_enum, default_value_t = OutputFormat::Pretty)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct AgentTokenArgs {
    /// Type of the agent token to set.
    #[arg(value_name = "TYPE")]
    #[arg(value_parser = ["default", "agent", "recovery", "replication", "config_file_service_registration", "dns"])]
    pub(crate) kind: String,
    /// Secret ID of the token. Use `@FILE` to read it from a file, or `-` for stdin.
    #[arg(value_name = "TOKEN")]
    pub(crate) secret: String,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct BootstrapArgs {
    /// File containing the UUID to use as the token's secret ID, or `-` for stdin. Default: a generated UUID.
    #[arg(value_name = "FILE")]
    pub(crate) secret: Option<String>,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// Access level to check: read, write, or (with -key) list. Default: read.
    #[arg(long)]
    pub(crate) access: Option<String>,
    #[command(flatten)]
    pub(crate) resource: ResourceArgs,
    /// Treat the resource name as a prefix, and check access to all resources under it.
    #[arg(long)]
    pub(crate) prefix: Option<bool>,
    /// Accessor ID of the token to check, or a unique prefix of the ID. Default: the token used for this
    /// request.
    #[arg(long, value_name = "ID")]
    pub(crate) accessor_id: Option<String>,
    /// Output format of the permission check result.
    #[arg(long, value_enum, default_value_t = OutputFormat::Pretty)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// The resource to check access to. If none is specified, all rules of the token are listed.
#[derive(Debug, Args)]
#[group(multiple = false)]
pub(crate) struct ResourceArgs {
    /// Check access to this key.
    #[arg(long, value_name = "NAME")]
    key: Option<String>,
    /// Check access to this service.
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// Check access to this node.
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Check access to the sessions of this node.
    #[arg(long, value_name = "NODE")]
    session: Option<String>,
    /// Check access to the agent API of this node.
    #[arg(long, value_name = "NODE")]
    agent: Option<String>,
    /// Check access to user events with this name.
    #[arg(long, value_name = "NAME")]
    event: Option<String>,
    /// Check access to this prepared query.
    #[arg(long, value_name = "NAME")]
    query: Option<String>,
    /// Check the `acl` permission, which covers tokens, policies, roles and snapshots.
    #[arg(long)]
    acl: Option<bool>,
    /// Check the `keyring` permission, which covers the cluster encryption keys.
    #[arg(long)]
    keyring: Option<bool>,
    /// Check the `operator` permission, which covers cluster administration.
    #[arg(long)]
    operator: Option<bool>,
}

impl ResourceArgs {
    /// Returns the selected resource type as spelled in ACL rules, with the resource name if the type has
    /// one.
    pub(crate) fn into_resource(self) -> Option<(&'static str, Option<String>)> {
        let named = [
            ("key", self.key),
            ("service", self.service),
            ("node", self.node),
            ("session", self.session),
            ("agent", self.agent),
            ("event", self.event),
            ("query", self.query),
        ];
        let unnamed = [
            ("acl", self.acl),
            ("keyring", self.keyring),
            ("operator", self.operator),
        ];
        let named = named.into_iter().filter(|(_, name)| name.is_some());
        let unnamed = unnamed.into_iter().filter(|(_, is_set)| *is_set == Some(true));
        named
            .chain(unnamed.map(|(resource_type, _)| (resource_type, None)))
            .next()
    }
}

/// Output and connection flags of the commands that print ACL objects.
#[derive(Debug, Args)]
pub(crate) struct OutputArgs {
    /// Output format for ACL objects such as tokens, policies and roles.
    #[arg(long, value_enum, default_value_t = OutputFormat::Pretty)]
    pub(crate) format: OutputFormat,
    /// Include metadata in the output: the content hash and the Raft indexes.
    #[arg(long)]
    pub(crate) meta: Option<bool>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum PolicyCommand {
    /// Create an ACL policy.
    Create(PolicyCreateArgs),
    /// Delete an ACL policy and remove it from all tokens and roles.
    Delete(DeleteArgs),
    /// List all ACL policies.
    List(OutputArgs),
    /// Show an ACL policy with its rules.
    Read(ReadArgs),
    /// Update the specified fields of an ACL policy.
    Update(PolicyUpdateArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum RoleCommand {
    /// Create an ACL role.
    Create(Box<RoleCreateArgs>),
    /// Delete an ACL role and remove it from all tokens.
    Delete(DeleteArgs),
    /// List all ACL roles.
    List(OutputArgs),
    /// Show an ACL role.
    Read(ReadArgs),
    /// Update an ACL role. The specified policies and identities are added to the existing ones.
    Update(Box<RoleUpdateArgs>),
}

/// Selects a policy or role by ID or name.
#[derive(Debug, Args)]
pub(crate) struct IdOrNameArgs {
    /// ID of the policy or role, or a unique prefix of the ID.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) id: String,
    /// Name of the policy or role. In an update with -id, this is the new name.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) name: String,
}

#[derive(Debug, Args)]
pub(crate) struct ReadArgs {
    #[command(flatten)]
    pub(crate) target: IdOrNameArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    pub(crate) target: IdOrNameArgs,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// The contents of a policy.
#[derive(Debug, Args)]
pub(crate) struct PolicyArgs {
    /// Description of the policy.
    #[arg(long, value_name = "TEXT")]
    pub(crate) description: Option<String>,
    /// Policy rules. Use `@FILE` to read them from a file, or `-` for stdin.
    #[arg(long)]
    pub(crate) rules: Option<String>,
    /// Datacenter in which the policy is valid; may be repeated. Default: all datacenters.
    #[arg(long, value_name = "NAME")]
    pub(crate) valid_datacenter: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct PolicyCreateArgs {
    /// Name of the new policy.
    #[arg(long)]
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) policy: PolicyArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct PolicyUpdateArgs {
    #[command(flatten)]
    pub(crate) target: IdOrNameArgs,
    /// Replace the policy instead of merging: clear all fields that are not specified, except the name.
    #[arg(long)]
    pub(crate) no_merge: Option<bool>,
    #[command(flatten)]
    pub(crate) policy: PolicyArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// The policies and identities that grant permissions to a token or role.
#[derive(Debug, Default, Args)]
pub(crate) struct GrantArgs {
    /// ID of a policy to attach, or a unique prefix of the ID; may be repeated.
    #[arg(long, value_name = "ID")]
    pub(crate) policy_id: Vec<String>,
    /// Name of a policy to attach; may be repeated.
    #[arg(long, value_name = "NAME")]
    pub(crate) policy_name: Vec<String>,
    /// Service identity to attach, optionally limited to some datacenters; may be repeated.
    #[arg(long, value_name = "SERVICE[:DC,DC...]")]
    pub(crate) service_identity: Vec<String>,
    /// Node identity to attach; may be repeated.
    #[arg(long, value_name = "NODE:DC")]
    pub(crate) node_identity: Vec<String>,
}

/// The templated policies to attach to a new token or role.
#[derive(Debug, Args)]
pub(crate) struct TemplateArgs {
    /// Name of a templated policy to attach, such as builtin/dns. Set its variables with -var.
    #[arg(long, value_name = "NAME")]
    pub(crate) templated_policy: Option<String>,
    /// HCL or JSON file of templated policies to attach, with their variables.
    #[arg(long, value_name = "FILE")]
    pub(crate) templated_policy_file: Option<PathBuf>,
    /// Variable of -templated-policy, such as name:web; may be repeated.
    #[arg(long, value_name = "NAME:VALUE")]
    pub(crate) var: Vec<String>,
}

/// The changes to the templated policies of a token or role.
#[derive(Debug, Args)]
pub(crate) struct TemplateUpdateArgs {
    /// Name of a templated policy to add to the existing ones. Set its variables with -var.
    #[arg(long, value_name = "NAME", conflicts_with_all = REPLACE_TEMPLATE_FLAGS)]
    pub(crate) append_templated_policy: Option<String>,
    /// HCL or JSON file of templated policies to add to the existing ones.
    #[arg(long, value_name = "FILE", conflicts_with_all = REPLACE_TEMPLATE_FLAGS)]
    pub(crate) append_templated_policy_file: Option<PathBuf>,
    /// Name of a templated policy that replaces the existing ones. Set its variables with -var.
    #[arg(long, value_name = "NAME")]
    pub(crate) replace_templated_policy: Option<String>,
    /// HCL or JSON file of templated policies that replace the existing ones.
    #[arg(long, value_name = "FILE")]
    pub(crate) replace_templated_policy_file: Option<PathBuf>,
    /// Variable of -append-templated-policy or -replace-templated-policy, such as name:web; may be repeated.
    #[arg(long, value_name = "NAME:VALUE")]
    pub(crate) var: Vec<String>,
}

const REPLACE_TEMPLATE_FLAGS: [&str; 2] = ["replace_templated_policy", "replace_templated_policy_file"];

/// The roles to attach to a token.
#[derive(Debug, Default, Args)]
pub(crate) struct RolesArgs {
    /// ID of a role to attach, or a unique prefix of the ID; may be repeated.
    #[arg(long, value_name = "ID")]
    pub(crate) role_id: Vec<String>,
    /// Name of a role to attach; may be repeated.
    #[arg(long, value_name = "NAME")]
    pub(crate) role_name: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct RoleCreateArgs {
    /// Name of the new role.
    #[arg(long)]
    pub(crate) name: String,
    /// Description of the role.
    #[arg(long, value_name = "TEXT")]
    pub(crate) description: Option<String>,
    #[command(flatten)]
    pub(crate) grants: GrantArgs,
    #[command(flatten)]
    pub(crate) templates: TemplateArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct RoleUpdateArgs {
    #[command(flatten)]
    pub(crate) target: IdOrNameArgs,
    /// Description of the role.
    #[arg(long, value_name = "TEXT")]
    pub(crate) description: Option<String>,
    /// Replace the role instead of merging: clear all fields that are not specified, except the name.
    #[arg(long)]
    pub(crate) no_merge: Option<bool>,
    #[command(flatten)]
    pub(crate) grants: GrantArgs,
    #[command(flatten)]
    pub(crate) templates: TemplateUpdateArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create an ACL token with the same permissions as an existing one.
    Clone(TokenCloneArgs),
    /// Create an ACL token.
    Create(Box<TokenCreateArgs>),
    /// Delete an ACL token.
    Delete(TokenDeleteArgs),
    /// List all ACL tokens.
    List(OutputArgs),
    /// Show an ACL token.
    Read(TokenReadArgs),
    /// Update an ACL token. Specified policies, roles or identities replace the existing ones of that kind.
    Update(Box<TokenUpdateArgs>),
}

#[derive(Debug, Args)]
pub(crate) struct TokenIdArgs {
    /// Accessor ID of the token, or a unique prefix of the ID. Use `anonymous` for the anonymous token.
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
    /// Accessor ID of the new token, as a UUID. Default: a generated UUID.
    #[arg(long, value_name = "ID")]
    pub(crate) accessor: Option<String>,
    /// Secret ID of the new token, as a UUID. Use `@FILE` to read it from a file, or `-` for stdin; the output then hides
    /// it. Default: a generated UUID.
    #[arg(long)]
    pub(crate) secret: Option<String>,
    /// Description of the token.
    #[arg(long, value_name = "TEXT")]
    pub(crate) description: Option<String>,
    /// Token lifetime from 1m to 24h, such as 8h. Default: never expires.
    #[arg(long, value_name = "DURATION")]
    pub(crate) expires_ttl: Option<String>,
    /// Create a local token, which is valid only in this datacenter.
    #[arg(long)]
    pub(crate) local: Option<bool>,
    #[command(flatten)]
    pub(crate) grants: GrantArgs,
    #[command(flatten)]
    pub(crate) templates: TemplateArgs,
    #[command(flatten)]
    pub(crate) roles: RolesArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct TokenCloneArgs {
    #[command(flatten)]
    pub(crate) target: TokenIdArgs,
    /// Description of the new token. Default: the description of the original token.
    #[arg(long, value_name = "TEXT")]
    pub(crate) description: Option<String>,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct TokenDeleteArgs {
    #[command(flatten)]
    pub(crate) target: TokenIdArgs,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct TokenReadArgs {
    #[command(flatten)]
    pub(crate) target: TokenIdArgs,
    /// Show the token that is used for this request.
    #[arg(long = "self")]
    pub(crate) own: Option<bool>,
    /// Also show the rules of the token's policies and the contents of its roles.
    #[arg(long)]
    pub(crate) expanded: Option<bool>,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct TokenUpdateArgs {
    #[command(flatten)]
    pub(crate) target: TokenIdArgs,
    /// Description of the token.
    #[arg(long, value_name = "TEXT")]
    pub(crate) description: Option<String>,
    #[command(flatten)]
    pub(crate) grants: GrantArgs,
    #[command(flatten)]
    pub(crate) templates: TemplateUpdateArgs,
    #[command(flatten)]
    pub(crate) roles: RolesArgs,
    #[command(flatten)]
    pub(crate) append: AppendArgs,
    /// Add the specified policies to the token's existing ones instead of replacing them.
    #[arg(long)]
    pub(crate) merge_policies: Option<bool>,
    /// Add the specified roles to the token's existing ones instead of replacing them.
    #[arg(long)]
    pub(crate) merge_roles: Option<bool>,
    /// Add the specified service identities to the token's existing ones instead of replacing them.
    #[arg(long)]
    pub(crate) merge_service_identities: Option<bool>,
    /// Add the specified node identities to the token's existing ones instead of replacing them.
    #[arg(long)]
    pub(crate) merge_node_identities: Option<bool>,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// Policies, roles and identities to add to a token's existing ones.
#[derive(Debug, Args)]
pub(crate) struct AppendArgs {
    /// ID of a policy to add to the token; may be repeated.
    #[arg(long = "append-policy-id", id = "append_policy_id", value_name = "ID")]
    policy_id: Vec<String>,
    /// Name of a policy to add to the token; may be repeated.
    #[arg(long = "append-policy-name", id = "append_policy_name", value_name = "NAME")]
    policy_name: Vec<String>,
    /// ID of a role to add to the token; may be repeated.
    #[arg(long = "append-role-id", id = "append_role_id", value_name = "ID")]
    role_id: Vec<String>,
    /// Name of a role to add to the token; may be repeated.
    #[arg(long = "append-role-name", id = "append_role_name", value_name = "NAME")]
    role_name: Vec<String>,
    /// Service identity to add to the token; may be repeated.
    #[arg(
        long = "append-service-identity",
        id = "append_service_identity",
        value_name = "SERVICE[:DC,DC...]"
    )]
    service_identity: Vec<String>,
    /// Node identity to add to the token; may be repeated.
    #[arg(
        long = "append-node-identity",
        id = "append_node_identity",
        value_name = "NODE:DC"
    )]
    node_identity: Vec<String>,
}

impl AppendArgs {
    /// Converts the `-append-*` flags into the argument types of their plain counterparts, such as
    /// `-policy-id` and `-role-id`.
    pub(crate) fn into_parts(self) -> (GrantArgs, RolesArgs) {
        let grants = GrantArgs {
            policy_id: self.policy_id,
            policy_name: self.policy_name,
            service_identity: self.service_identity,
            node_identity: self.node_identity,
        };
        let roles = RolesArgs {
            role_id: self.role_id,
            role_name: self.role_name,
        };
        (grants, roles)
    }
}
