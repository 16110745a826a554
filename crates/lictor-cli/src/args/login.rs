//! Flags of the `login` and `logout` commands.

use std::path::PathBuf;

use clap::Args;

use super::connection::ClientArgs;

#[derive(Debug, Args)]
pub(crate) struct LoginArgs {
    /// Name of the auth method to log in with.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    pub(crate) method: String,
    /// File containing the bearer token to present to the auth method.
    #[arg(long, value_name = "FILE")]
    pub(crate) bearer_token_file: Option<PathBuf>,
    /// File to which the new ACL token is written.
    #[arg(long, value_name = "FILE")]
    pub(crate) token_sink_file: Option<PathBuf>,
    /// Metadata to record in the new token's description; may be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) meta: Vec<String>,
    /// Type of the auth method. Use `oidc` to log in with a browser; all other types use a bearer token.
    #[arg(
        long = "type",
        value_name = "TYPE",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) kind: String,
    /// Address to listen on for the OIDC callback from the browser.
    #[arg(long, value_name = "ADDRESS", default_value = "localhost:8550")]
    pub(crate) oidc_callback_listen_addr: String,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct LogoutArgs {
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}
