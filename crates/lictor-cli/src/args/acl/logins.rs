//! Flags of what logins go by, and of templated policies.

use clap::{Args, Subcommand};

use super::ShowArgs;
use crate::args::client::ClientArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum MethodCommand {
    /// Create an auth method.
    Create(Box<MethodCreateArgs>),
    /// Delete an auth method, with the tokens that it gave and its binding rules.
    Delete(NameDeleteArgs),
    /// List all auth methods.
    List(ShowArgs),
    /// Show an auth method.
    Read(NameReadArgs),
    /// Change what is given of an auth method.
    Update(Box<MethodUpdateArgs>),
}

#[derive(Debug, Args)]
pub(crate) struct NameDeleteArgs {
    /// Its name.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct NameReadArgs {
    /// Its name.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) show: ShowArgs,
}

/// How an auth method is set up.
#[derive(Debug, Args)]
pub(crate) struct MethodArgs {
    /// A text for people.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub(crate) description: Option<String>,
    /// A name for people.
    #[arg(long, value_name = "TEXT")]
    pub(crate) display_name: Option<String>,
    /// How long its tokens hold, such as 8h (1m to 24h); for good when not given.
    #[arg(long, value_name = "DURATION")]
    pub(crate) max_token_ttl: Option<String>,
    /// Where its tokens hold: `local` for this datacenter, or `global`.
    #[arg(long, value_name = "LOCALITY")]
    pub(crate) token_locality: Option<String>,
    /// What its tokens are called, such as '${auth_method_name}-${value.user}'.
    #[arg(long, value_name = "TEXT")]
    pub(crate) token_name_format: Option<String>,
    /// Its configuration, as JSON; `@FILE` for a file, `-` for standard input.
    #[arg(long, value_name = "JSON")]
    pub(crate) config: Option<String>,
    /// Of type kubernetes: the address of the API server.
    #[arg(long, value_name = "URL")]
    pub(crate) kubernetes_host: Option<String>,
    /// Of type kubernetes: the authority of its certificate, as PEM or `@FILE`.
    #[arg(long, value_name = "PEM", allow_hyphen_values = true)]
    pub(crate) kubernetes_ca_cert: Option<String>,
    /// Of type kubernetes: the token of a service account that may ask for reviews.
    #[arg(long, value_name = "JWT")]
    pub(crate) kubernetes_service_account_jwt: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct MethodCreateArgs {
    /// Its name.
    #[arg(long)]
    pub(crate) name: String,
    /// What it goes by: jwt, kubernetes or oidc.
    #[arg(long = "type", value_name = "TYPE")]
    pub(crate) kind: String,
    #[command(flatten)]
    pub(crate) method: MethodArgs,
    #[command(flatten)]
    pub(crate) show: ShowArgs,
}

#[derive(Debug, Args)]
pub(crate) struct MethodUpdateArgs {
    /// Its name.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) name: String,
    /// Clear what is not given.
    #[arg(long)]
    pub(crate) no_merge: Option<bool>,
    #[command(flatten)]
    pub(crate) method: MethodArgs,
    #[command(flatten)]
    pub(crate) show: ShowArgs,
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
    /// Change what is given of a binding rule.
    Update(BindingUpdateArgs),
}

#[derive(Debug, Args)]
pub(crate) struct IdDeleteArgs {
    /// Its id, or the beginning of it that no other has.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) id: String,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct IdReadArgs {
    /// Its id, or the beginning of it that no other has.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) id: String,
    #[command(flatten)]
    pub(crate) show: ShowArgs,
}

#[derive(Debug, Args)]
pub(crate) struct BindingListArgs {
    /// Those of this auth method alone.
    #[arg(long, value_name = "NAME")]
    pub(crate) method: Option<String>,
    #[command(flatten)]
    pub(crate) show: ShowArgs,
}

/// What a binding rule gives, and to whom.
#[derive(Debug, Args)]
pub(crate) struct BindingArgs {
    /// A text for people.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub(crate) description: Option<String>,
    /// What it gives: service, node, role, policy or templated-policy.
    #[arg(long, value_name = "TYPE")]
    pub(crate) bind_type: Option<String>,
    /// The name of that, such as 'web-${value.user}'.
    #[arg(long, value_name = "NAME")]
    pub(crate) bind_name: Option<String>,
    /// A variable of a templated policy, such as 'name:${value.user}'; may be repeated.
    #[arg(long, value_name = "NAME:VALUE")]
    pub(crate) bind_vars: Vec<String>,
    /// To whom, such as 'value.user == bob'; to all when not given.
    #[arg(long, value_name = "EXPRESSION")]
    pub(crate) selector: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct BindingCreateArgs {
    /// The auth method.
    #[arg(long, value_name = "NAME")]
    pub(crate) method: String,
    #[command(flatten)]
    pub(crate) rule: BindingArgs,
    #[command(flatten)]
    pub(crate) show: ShowArgs,
}

#[derive(Debug, Args)]
pub(crate) struct BindingUpdateArgs {
    /// Its id, or the beginning of it that no other has.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) id: String,
    /// Clear what is not given.
    #[arg(long)]
    pub(crate) no_merge: Option<bool>,
    #[command(flatten)]
    pub(crate) rule: BindingArgs,
    #[command(flatten)]
    pub(crate) show: ShowArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TemplateCommand {
    /// List all templated policies.
    List(ShowArgs),
    /// Show the policy that comes of one.
    Preview(PreviewArgs),
    /// Show a templated policy.
    Read(NameReadArgs),
}

#[derive(Debug, Args)]
pub(crate) struct PreviewArgs {
    /// Its name, such as builtin/service.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) name: String,
    /// A variable, such as name:web; may be repeated.
    #[arg(long, value_name = "NAME:VALUE")]
    pub(crate) var: Vec<String>,
    #[command(flatten)]
    pub(crate) show: ShowArgs,
}
