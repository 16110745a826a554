//! Flags of the `kv` command.

use clap::{Args, Subcommand};

use super::connection::ClientArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum KvCommand {
    /// Print the value of a key, or list keys.
    Get(GetArgs),
    /// Write a key, or acquire or release its lock.
    Put(PutArgs),
    /// Delete a key, or all keys with a prefix.
    Delete(DeleteArgs),
    /// Export all keys with a prefix as JSON, for use with `kv import`.
    Export(ExportArgs),
    /// Import keys from JSON produced by `kv export`.
    Import(ImportArgs),
}

#[derive(Debug, Default, Args)]
pub(crate) struct GetArgs {
    /// Key to read, or the prefix to list with -keys or -recurse.
    #[arg(value_name = "KEY_OR_PREFIX")]
    pub(crate) key: Vec<String>,
    /// Encode values in base64.
    #[arg(long)]
    pub(crate) base64: Option<bool>,
    /// Also print the indexes, flags and session of each key.
    #[arg(long)]
    pub(crate) detailed: Option<bool>,
    /// List the names of the keys with the prefix, without their values.
    #[arg(long)]
    pub(crate) keys: Option<bool>,
    /// List all keys with the prefix, with their values.
    #[arg(long)]
    pub(crate) recurse: Option<bool>,
    /// With -keys, list key names only up to this separator. An empty separator lists full names.
    #[arg(long, default_value = "/", value_name = "TEXT")]
    pub(crate) separator: String,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Default, Args)]
pub(crate) struct PutArgs {
    /// Key and value to write. The value is literal text, @FILE, or - for stdin. If omitted, the value is
    /// empty.
    #[arg(value_name = "KEY [VALUE]", allow_hyphen_values = true)]
    pub(crate) key_and_value: Vec<String>,
    /// Decode the value from base64 before writing it.
    #[arg(long)]
    pub(crate) base64: Option<bool>,
    /// Check-and-set: write only if the key's ModifyIndex equals -modify-index. With index 0, the key must
    /// not exist.
    #[arg(long)]
    pub(crate) cas: Option<bool>,
    /// Expected ModifyIndex of the key, for -cas.
    #[arg(long, default_value_t = 0, value_name = "INDEX")]
    pub(crate) modify_index: u64,
    /// Unsigned integer to store with the key, for use by applications.
    #[arg(long, default_value_t = 0, value_name = "NUMBER")]
    pub(crate) flags: u64,
    /// Acquire the key's lock with the session in -session.
    #[arg(long)]
    pub(crate) acquire: Option<bool>,
    /// Release the key's lock, which the session in -session must hold.
    #[arg(long)]
    pub(crate) release: Option<bool>,
    /// Session ID for -acquire and -release.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "ID")]
    pub(crate) session: String,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Default, Args)]
pub(crate) struct DeleteArgs {
    /// Key to delete, or the prefix to delete with -recurse.
    #[arg(value_name = "KEY_OR_PREFIX")]
    pub(crate) key: Vec<String>,
    /// Check-and-set: delete only if the key's ModifyIndex equals -modify-index.
    #[arg(long)]
    pub(crate) cas: Option<bool>,
    /// Expected ModifyIndex of the key, for -cas.
    #[arg(long, default_value_t = 0, value_name = "INDEX")]
    pub(crate) modify_index: u64,
    /// Delete all keys with the prefix. Without a prefix, this deletes every key.
    #[arg(long)]
    pub(crate) recurse: Option<bool>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Default, Args)]
pub(crate) struct ExportArgs {
    /// Prefix of the keys to export. Default: all keys.
    pub(crate) prefix: Vec<String>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Default, Args)]
pub(crate) struct ImportArgs {
    /// JSON array to import: literal text, @FILE, or - for stdin.
    pub(crate) data: Vec<String>,
    /// Prefix under which to store the imported keys.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) prefix: String,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}
