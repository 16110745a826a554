//! Confirms continually that a lock is still held.
//!
//! Silence proves nothing: the connection may have vanished, or the server may have stalled. The monitor therefore
//! sends short blocking queries. The lock counts as held only for a limited time after the last query that showed it was
//! *sent*, because the lock may have been lost at any moment since.

use std::time::Duration;

use lictor_client::{ApiRequest, ApiResponse, Client};
use tokio::time::{Instant, sleep, timeout_at};

use super::{LATE_AFTER, RETRY_INTERVAL};

/// The `wait` of each query. Two of them count against [`CONFIRMATION_TIMEOUT`] before an outage even begins.
const WAIT: Duration = Duration::from_secs(1);
/// Time without a confirmation after which the lock counts as lost. With the 5 seconds that the job gets to exit, it is
/// shorter than the default lock-delay of 15 seconds.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(8500);
/// Age above which an acquisition proves too little to start a job. It leaves the first query time to confirm the lock.
pub(super) const ACQUISITION_AGE_MAX: Duration = Duration::from_secs(4);
/// The number of retries that fit in [`CONFIRMATION_TIMEOUT`]. Each further one extends it.
const RETRIES_INCLUDED: u32 = 3;

/// Repeats `request` as a blocking query. Returns when `is_held` rejects a response, after more than `retries` consecutive
/// errors, or when the lock has been unconfirmed for too long. `acquired_at` is when the request that acquired it was sent.
pub(super) async fn wait_for_loss(
    mut client: Client,
    request: ApiRequest<'_>,
    acquired_at: Instant,
    retries: u32,
    is_held: impl Fn(&ApiResponse) -> bool,
) {
    let timeout = CONFIRMATION_TIMEOUT + RETRY_INTERVAL * retries.saturating_sub(RETRIES_INCLUDED);
    let request = request.with("consistent", "");
    let (mut deadline, mut index, mut failures) = (acquired_at + timeout, None::<u64>, 0);
    loop {
        let query = match index {
            Some(index) => (request.clone())
                .with("index", index.to_string())
                .with("wait", format!("{}s", WAIT.as_secs())),
            None => request.clone(),
        };
        let sent_at = Instant::now();
        match timeout_at(deadline, client.send_hedged(query, WAIT + LATE_AFTER)).await {
            Ok(Ok(response)) if is_held(&response) => {
                (deadline, index, failures) = (sent_at + timeout, response.index, 0);
            }
            Ok(Err(error)) if error.is_transient() && failures < retries => {
                (index, failures) = (None, failures + 1);
                if timeout_at(deadline, sleep(RETRY_INTERVAL)).await.is_err() {
                    return;
                }
            }
            _ => return,
        }
    }
}
