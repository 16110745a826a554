//! Idle timeout for bulk streams. A frozen server keeps its connections open, so only this timeout ends its
//! streams.

use std::io;
use std::time::Duration;

/// Maximum time that a single read or write on a stream may take.
pub(crate) const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs one stream read or write. Returns [`io::ErrorKind::TimedOut`] if it exceeds the idle timeout.
pub(crate) async fn with_idle_timeout<T>(operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let result = tokio::time::timeout(STREAM_IDLE_TIMEOUT, operation).await;
    result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
