//! Polls a condition until it holds or a timeout elapses.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

const MIN_BACKOFF: Duration = Duration::from_millis(1);
const MAX_BACKOFF: Duration = Duration::from_millis(50);

/// Polls `condition` with exponential backoff until it returns `Some`. An error from `condition` is retried.
///
/// # Errors
///
/// Returns an error once `timeout` has elapsed. If the last poll failed, its error is the cause.
pub fn wait_until<T>(
    description: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let deadline = Instant::now() + timeout;
    let mut backoff = MIN_BACKOFF;
    loop {
        let result = condition();
        if let Ok(Some(value)) = result {
            return Ok(value);
        }
        if Instant::now() >= deadline {
            return match result {
                Err(error) => Err(error)
                    .with_context(|| format!("timed out after {timeout:?} waiting for {description}")),
                Ok(_) => bail!("timed out after {timeout:?} waiting for {description}"),
            };
        }
        std::thread::sleep(backoff);
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
}
