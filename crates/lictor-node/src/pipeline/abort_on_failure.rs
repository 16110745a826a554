//! Aborts the process after a failure from which the pipeline cannot recover.

use std::fmt;

use lictor_raft::LogError;

/// Logs an unrecoverable failure and aborts the process. Memory and disk may no longer agree, so replaying
/// the Raft log after a restart is the only safe recovery.
pub(crate) fn fatal(message: &str, error: &dyn fmt::Display) -> ! {
    tracing::error!(
        "{message}: {error}; aborting, the server will recover from the Raft log at its next start"
    );
    std::process::abort();
}

/// Calls [`fatal`] for an error of the Raft log, and includes the operating system's error in the message.
pub(crate) fn log_failed(message: &str, error: &LogError) -> ! {
    match error {
        LogError::Io { source, .. } => fatal(message, &format_args!("{error}: {source}")),
        _ => fatal(message, error),
    }
}
