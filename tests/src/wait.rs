//! Polls a condition until it holds or a timeout elapses.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

const FIRST_PAUSE: Duration = Duration::from_millis(1);
const LAST_PAUSE: Duration = Duration::from_millis(50);

/// Polls `condition` with exponential backoff until it returns `Some`. An error from `condition` is retried.
///
/// # Errors
///
/// Returns an error once `timeout` has elapsed. If the last poll failed, its error is the cause.
pub fn until<T>(what: &str, limit: Duration, mut condition: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let deadline = Instant::now() + limit;
    let mut pause = FIRST_PAUSE;
    loop {
        let seen = condition();
        if let Ok(Some(value)) = seen {
            return Ok(value);
        }
        if Instant::now() >= deadline {
            return match seen {
                Err(error) => {
                    Err(error).with_context(|| format!("timed out after {limit:?} waiting for {what}"))
                }
                Ok(_) => bail!("timed out after {limit:?} waiting for {what}"),
            };
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(LAST_PAUSE);
    }
}
