//! Reports corruption that RocksDB finds while a server is running.
//!
//! Any thread that uses the log or the checkpoint can hit a corrupt block, also from inside raft-rs, which
//! panics if its storage returns an error. The process therefore registers one handler, as it does for panics.

use std::sync::OnceLock;

static HANDLER: OnceLock<fn(&str) -> !> = OnceLock::new();

/// Makes every store in this process call `handler` with a description of the corruption, instead of
/// returning an error. Only the first call has an effect.
pub fn set_corruption_handler(handler: fn(&str) -> !) {
    HANDLER.get_or_init(|| handler);
}

/// Calls the corruption handler. Returns only if there is none.
pub(crate) fn report(detail: &str) {
    if let Some(handler) = HANDLER.get() {
        handler(detail);
    }
}

/// Returns whether `error` means that a database file is invalid or missing.
pub(crate) fn is_corruption(error: &rocksdb::Error) -> bool {
    error.kind() == rocksdb::ErrorKind::Corruption || error.as_ref().contains("No such file")
}
