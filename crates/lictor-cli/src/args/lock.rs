//! Flags of the `lock` and `locks` commands.

use std::time::Duration;

use clap::Args;

use super::OutputFormat;
use super::connection::ClientArgs;
use lictor_proto::go_compat;

#[derive(Debug, Args)]
pub(crate) struct LockArgs {
    /// Key prefix of the lock, followed by the command to run while the lock is held. Flags must come before
    /// both.
    #[arg(value_name = "PREFIX COMMAND", trailing_var_arg = true)]
    pub(crate) prefix_and_child: Vec<String>,
    /// Exit with code 2 if the child command fails, or if the lock is lost while it runs. By default, the
    /// failure is only printed.
    #[arg(long)]
    pub(crate) child_exit_code: Option<bool>,
    /// Maximum number of concurrent lock holders. A value above 1 uses a semaphore.
    #[arg(long, default_value_t = 1, value_name = "COUNT")]
    pub(crate) n: i64,
    /// Name of the lock's session. Default: a name with the prefix and the program, without its arguments.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) name: String,
    /// Number of retries, one second apart, after a server error while monitoring the lock. The lock is then
    /// considered lost. So is a lock that no server has confirmed for 8.5 seconds, plus one for each retry above 3.
    #[arg(long, default_value_t = 3, value_name = "COUNT")]
    pub(crate) monitor_retry: i64,
    /// Pass stdin to the child command.
    #[arg(long)]
    pub(crate) pass_stdin: Option<bool>,
    /// Run the command with the shell in $SHELL. With -shell=false, execute it directly.
    #[arg(long)]
    pub(crate) shell: Option<bool>,
    /// Maximum time to wait for other holders of the lock. A free lock is always acquired. With 0, wait
    /// indefinitely.
    #[arg(long, value_name = "DURATION", value_parser = parse_signed_duration)]
    pub(crate) timeout: Option<SignedDuration>,
    /// Deprecated alias of -timeout.
    #[arg(long, value_name = "DURATION", value_parser = parse_signed_duration)]
    pub(crate) r#try: Option<SignedDuration>,
    /// Print progress messages while acquiring and releasing the lock.
    #[arg(long)]
    pub(crate) verbose: Option<bool>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct LocksArgs {
    /// Prefix of the keys and fair lock names to list. Default: all locks. For a whole key, also shows how its last holder ended.
    pub(crate) prefix: Option<String>,
    /// Output format of the lock list.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// A Go duration in nanoseconds. It may be negative, so that the command can reject it with its own error
/// message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SignedDuration(i64);

impl SignedDuration {
    /// Returns the duration, or `None` if it is negative.
    pub(crate) fn non_negative(self) -> Option<Duration> {
        u64::try_from(self.0).ok().map(Duration::from_nanos)
    }
}

fn parse_signed_duration(text: &str) -> Result<SignedDuration, go_compat::ParseDurationError> {
    go_compat::parse_duration(text).map(SignedDuration)
}
