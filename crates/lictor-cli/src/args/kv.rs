//! Flags of the `kv` command.

use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, Subcommand};

use super::connection::ClientArgs;
use super::units::{parse_duration, parse_size};
use super::{OutputFormat, json_only_format};

#[derive(Debug, Subcommand)]
pub(crate) enum KvCommand {
    /// Print the value of a key, or list keys.
    Get(GetArgs),
    /// Write a key, or acquire or release its lock.
    Put(PutArgs),
    /// Delete a key, or all keys with a prefix.
    Delete(DeleteArgs),
    /// Show how many keys and bytes each prefix has, largest first.
    Du(DuArgs),
    /// Export all keys with a prefix as JSON, for use with `kv import`.
    Export(ExportArgs),
    /// Import keys from JSON produced by `kv export`.
    Import(ImportArgs),
    /// Make the keys under a prefix equal to a directory or an export file.
    ///
    /// The sync writes only what differs, and stops if another client changes a key that it is about to write. It is atomic
    /// if its changes fit into one transaction. It never changes a key that is locked or has a TTL.
    Sync(SyncArgs),
    /// List the versions of a key, or the deleted keys with a prefix.
    History(HistoryArgs),
    /// Restore a key, or all keys with a prefix, to their state at an earlier index.
    ///
    /// The rollback restores values and flags, and deletes the keys that were created after the index. It
    /// never restores a lock, and stops if another client changes a key that it is about to write. It is
    /// atomic if its changes fit into one transaction.
    Rollback(RollbackArgs),
    /// Manage the rules that retain earlier versions of keys.
    #[command(subcommand)]
    Retention(RetentionCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum RetentionCommand {
    /// Start retaining earlier versions of the keys with a prefix, or change the limits of its rule.
    Set(RetentionSetArgs),
    /// List the retention rules, with their oldest readable index and their size.
    List(RetentionListArgs),
    /// Delete a retention rule and the versions that it retained. Current values are not affected.
    Delete(RetentionRuleArgs),
    /// Make the retained versions of a rule unreadable, and keep the rule.
    ///
    /// The bytes remain in the servers' files until they are compacted, and in existing backups.
    Purge(RetentionRuleArgs),
}

#[derive(Debug, Default, Args)]
pub(crate) struct GetArgs {
    /// Key to read, or the prefix to list with -keys or -recurse.
    #[arg(value_name = "KEY_OR_PREFIX")]
    pub(crate) key: Vec<String>,
    /// Read the state right after this index instead of the current state. Requires a retention rule.
    #[arg(long, value_name = "INDEX")]
    pub(crate) at: Option<u64>,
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
    /// Output format of the keys. JSON has the values in base64.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Default, Args)]
pub(crate) struct PutArgs {
    /// Key and value to write. The value is literal text, @FILE, or - for stdin. If omitted, the value is
    /// empty.
    #[arg(value_name = "KEY [VALUE]", trailing_var_arg = true)]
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
    /// Delete the key after this time, from 1s to 366d. A write without -ttl makes the key permanent.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) ttl: Option<Duration>,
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
    /// With -recurse, allow a delete that exceeds the size limit of a retention rule. Such a delete purges
    /// the rule's history, and cannot be rolled back.
    #[arg(long)]
    pub(crate) nohistory: Option<bool>,
    /// Delete all keys with the prefix. Without a prefix, this deletes every key, and asks first in a terminal.
    #[arg(long)]
    pub(crate) recurse: Option<bool>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Default, Args)]
pub(crate) struct DuArgs {
    /// Prefix of the keys to count. Default: all keys.
    pub(crate) prefix: Option<String>,
    /// Number of levels below the prefix to show, from 0 to 16. Each slash in a key ends a level.
    #[arg(long, default_value_t = 1, value_name = "NUMBER", value_parser = clap::value_parser!(u8).range(0..=16))]
    pub(crate) depth: u8,
    /// Output format of the sizes.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Default, Args)]
#[command(arg = json_only_format())]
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

#[derive(Debug, Args)]
pub(crate) struct SyncArgs {
    /// Directory with one file for each key, or a file from `kv export` whose keys begin with PREFIX, or - for stdin.
    pub(crate) source: String,
    /// Prefix of the keys, or / for all keys. A missing final slash is added.
    pub(crate) prefix: String,
    /// Print the differences, and write nothing. The exit code is 2 if there are any.
    #[arg(long)]
    pub(crate) dry_run: Option<bool>,
    /// Delete the keys under the prefix that the source lacks.
    #[arg(long)]
    pub(crate) prune: Option<bool>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Default, Args)]
pub(crate) struct HistoryArgs {
    /// Key whose versions to list, newest first, or the prefix to list with -deleted.
    #[arg(value_name = "KEY_OR_PREFIX")]
    pub(crate) key: Vec<String>,
    /// List the deleted keys with the prefix, and the index at which each was deleted.
    #[arg(long)]
    pub(crate) deleted: Option<bool>,
    /// Maximum number of versions or deleted keys to print. 0 prints all of them.
    #[arg(long, default_value_t = 100, value_name = "NUMBER")]
    pub(crate) limit: usize,
    /// Output format of the versions or deleted keys.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Default, Args)]
pub(crate) struct RollbackArgs {
    /// Key to roll back, or the prefix to roll back with -recurse.
    #[arg(value_name = "KEY_OR_PREFIX")]
    pub(crate) key: Vec<String>,
    /// Restore the state right after this index. To undo the write at index N, use N - 1. `kv history` shows
    /// the indexes of writes.
    #[arg(long, value_name = "INDEX")]
    pub(crate) to: u64,
    /// Roll back all keys with the prefix.
    #[arg(long)]
    pub(crate) recurse: Option<bool>,
    /// Print the differences, and write nothing.
    #[arg(long)]
    pub(crate) dry_run: Option<bool>,
    /// Skip the keys that are locked, hidden by ACLs or not named in UTF-8, and roll back the others. By
    /// default, the rollback writes nothing if there is such a key.
    #[arg(long)]
    pub(crate) partial: Option<bool>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct RetentionSetArgs {
    /// Prefix of the keys whose versions to retain, or / for all keys. The prefixes of rules cannot nest.
    pub(crate) prefix: String,
    /// How long a version is retained after it is overwritten or deleted, such as 24h or 7d.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) max_age: Duration,
    /// Maximum total size of the retained versions, such as 1GiB. Default: the current limit, or 64MiB for a new
    /// rule.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub(crate) max_bytes: Option<ByteSize>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Default, Args)]
pub(crate) struct RetentionListArgs {
    /// List only the rule that covers this key or prefix, and the rules under it. Default: all rules.
    pub(crate) prefix: Option<String>,
    /// Output format of the retention rules.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Default, Args)]
pub(crate) struct RetentionRuleArgs {
    /// Prefix of the retention rule, or / for a rule on all keys.
    pub(crate) prefix: String,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}
