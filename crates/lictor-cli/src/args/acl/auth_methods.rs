//! Flags of `acl auth-method`, `acl binding-rule` and `acl templated-policy`.

use clap::{Args, Subcommand};

use super::OutputArgs;
use crate::args::connection::ClientArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum AuthMethodCommand {
    /// Create an auth method.
    Create(Box<AuthMethodCreateArgs>),
    /// Delete an auth method, its binding rules and all tokens created through it.
    Delete(NameDeleteArgs),
    /// List all auth methods.
    List(OutputArgs),
    /// Show an auth method.
    Read(NameReadArgs),
    /// Update the specified fields of an auth method.
    Update(Box<AuthMethodUpdateArgs>),
}

#[derive(Debug, Args)]
pub(crate) struct NameDeleteArgs {
    /// Name of the auth method.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct NameReadArgs {
    /// Name of the auth method or templated policy.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// The settings of an auth method.
#[derive(Debug, Args)]
pub(crate) struct AuthMethodArgs {
    /// Description of the auth method.
    #[arg(long, value_name = "TEXT")]
    pub(crate) description: Option<String>,
    /// Name of the auth method to display in user interfaces.
    #[arg(long, value_name = "TEXT")]
    pub(crate) display_name: Option<String>,
    /// Lifetime of the tokens created by logins, from 1m to 24h, such as 8h. Default: tokens never expire.
    #[arg(long, value_name = "DURATION")]
    pub(crate) max_token_ttl: Option<String>,
    /// Scope of the tokens created by logins: `local` (this datacenter only) or `global`.
    #[arg(long, value_name = "LOCALITY")]
    pub(crate) token_locality: Option<String>,
    /// Template for the names of the tokens created by logins, such as '${auth_method_name}-${value.user}'.
    #[arg(long, value_name = "TEXT")]
    pub(crate) token_name_format: Option<String>,
    /// Auth method configuration as JSON. Use `@FILE` to read it from a file, or `-` for stdin.
    #[arg(long, value_name = "JSON")]
    pub(crate) config: Option<String>,
    /// Address of the Kubernetes API server (type kubernetes only).
    #[arg(long, value_name = "URL")]
    pub(crate) kubernetes_host: Option<String>,
    /// CA certificate of the Kubernetes API server, as PEM or `@FILE` (type kubernetes only).
    #[arg(long, value_name = "PEM")]
    pub(crate) kubernetes_ca_cert: Option<String>,
    /// JWT of a Kubernetes service account that may create token reviews (type kubernetes only).
    #[arg(long, value_name = "JWT")]
    pub(crate) kubernetes_service_account_jwt: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct AuthMethodCreateArgs {
    /// Name of the new auth method.
    #[arg(long)]
    pub(crate) name: String,
    /// Type of the auth method: jwt, kubernetes or oidc.
    #[arg(long = "type", value_name = "TYPE")]
    pub(crate) kind: String,
    #[command(flatten)]
    pub(crate) method: AuthMethodArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct AuthMethodUpdateArgs {
    /// Name of the auth method to update.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) name: String,
    /// Replace the auth method's settings instead of merging: clear all fields that are not specified.
    #[arg(long)]
    pub(crate) no_merge: Option<bool>,
    #[command(flatten)]
    pub(crate) method: AuthMethodArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BindingCommand {
    /// Create a binding rule.
    Create(BindingCreateArgs),
    /// Delete a binding rule.
    Delete(IdDeleteArgs),
    /// List all binding rules.
    List(BindingListArgs),
    /// Show a binding rule.
    Read(IdReadArgs),
    /// Update the specified fields of a binding rule.
    Update(BindingUpdateArgs),
}

#[derive(Debug, Args)]
pub(crate) struct IdDeleteArgs {
    /// ID of the binding rule, or a unique prefix of the ID.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) id: String,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct IdReadArgs {
    /// ID of the binding rule, or a unique prefix of the ID.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) id: String,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct BindingListArgs {
    /// List only the binding rules of this auth method.
    #[arg(long, value_name = "NAME")]
    pub(crate) method: Option<String>,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// The contents of a binding rule.
#[derive(Debug, Args)]
pub(crate) struct BindingArgs {
    /// Description of the binding rule.
    #[arg(long, value_name = "TEXT")]
    pub(crate) description: Option<String>,
    /// Type of the binding to add to the token: service, node, role, policy or templated-policy.
    #[arg(long, value_name = "TYPE")]
    pub(crate) bind_type: Option<String>,
    /// Name of the service, node, role or policy to bind. May contain variables, as in 'web-${value.user}'.
    #[arg(long, value_name = "NAME")]
    pub(crate) bind_name: Option<String>,
    /// Variable for a templated policy, such as 'name:${value.user}'; may be repeated.
    #[arg(long, value_name = "NAME:VALUE")]
    pub(crate) bind_vars: Vec<String>,
    /// Expression that selects the logins to which the rule applies, such as 'value.user == bob'. Default:
    /// all logins.
    #[arg(long, value_name = "EXPRESSION")]
    pub(crate) selector: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct BindingCreateArgs {
    /// Name of the auth method to which the rule applies.
    #[arg(long, value_name = "NAME")]
    pub(crate) method: String,
    #[command(flatten)]
    pub(crate) rule: BindingArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct BindingUpdateArgs {
    /// ID of the binding rule, or a unique prefix of the ID.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) id: String,
    /// Replace the binding rule's settings instead of merging: clear all fields that are not specified.
    #[arg(long)]
    pub(crate) no_merge: Option<bool>,
    #[command(flatten)]
    pub(crate) rule: BindingArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TemplatedPolicyCommand {
    /// List all templated policies.
    List(OutputArgs),
    /// Show the policy that a templated policy generates from the specified variables.
    Preview(PreviewArgs),
    /// Show a templated policy.
    Read(NameReadArgs),
}

#[derive(Debug, Args)]
pub(crate) struct PreviewArgs {
    /// Name of the templated policy, such as builtin/service.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) name: String,
    /// Template variable, such as name:web; may be repeated.
    #[arg(long, value_name = "NAME:VALUE")]
    pub(crate) var: Vec<String>,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}
