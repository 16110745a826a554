//! Watches, which turn blocking queries into streams of results.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, Stream, StreamExt as _};

use crate::{ApiRequest, ApiResponse, Client, ClientError, KvEntry, kv};

/// The delay after the first failure. It grows with the square of the number of consecutive failures.
const RETRY_DELAY: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// The interval between the queries to an endpoint that returns no index, and therefore never blocks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// An endless stream of the results of a read: first the current one, and then each that differs from the last. A reader that
/// is slower than the writers skips intermediate results, but always gets the latest.
///
/// An error does not end the stream. The next call waits for [`WatchError::retry_in`], and reads again.
pub struct Watch<T>(BoxStream<'static, Result<T, WatchError>>);

/// A failed query of a [`Watch`].
#[derive(Debug, Clone, thiserror::Error)]
#[error("{error}")]
pub struct WatchError {
    /// The cause.
    pub error: ClientError,
    /// The delay before the next query.
    pub retry_in: Duration,
}

impl<T> Watch<T> {
    /// Waits for the next result. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the error of a query. The last result may be outdated until a later query succeeds.
    pub async fn changed(&mut self) -> Result<T, WatchError> {
        match self.0.next().await {
            Some(result) => result,
            None => std::future::pending().await,
        }
    }
}

impl<T> Stream for Watch<T> {
    type Item = Result<T, WatchError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx)
    }
}

impl<T> fmt::Debug for Watch<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

impl Client {
    /// Watches a key. A result of `None` means that it does not exist.
    pub fn watch_key(&self, key: &str) -> Watch<Option<KvEntry>> {
        self.watch(ApiRequest::get(&kv::path(key)), retry_delay, |response| {
            Ok(response.entries()?.pop())
        })
    }

    /// Watches the keys that start with `prefix`. Each result has all of them.
    pub fn watch_prefix(&self, prefix: &str) -> Watch<Vec<KvEntry>> {
        let request = ApiRequest::get(&kv::path(prefix)).with("recurse", "");
        self.watch(request, retry_delay, |response| response.entries())
    }

    /// Watches any endpoint that supports blocking queries. `parse` converts each response whose body has changed.
    /// `retry_delay` gets the number of consecutive failures, from 1, and the last of them.
    pub fn watch<T: Send + 'static>(
        &self,
        request: ApiRequest,
        retry_delay: fn(u32, &ClientError) -> Duration,
        parse: impl FnMut(ApiResponse) -> Result<T, ClientError> + Send + 'static,
    ) -> Watch<T> {
        let state = WatchState {
            client: self.clone(),
            request,
            retry_delay,
            parse,
            index: None,
            last_body: None,
            failures: 0,
            delay: Duration::ZERO,
        };
        Watch(Box::pin(stream::unfold(state, |mut state| async move {
            Some((state.next().await, state))
        })))
    }
}

struct WatchState<P> {
    client: Client,
    request: ApiRequest,
    retry_delay: fn(u32, &ClientError) -> Duration,
    parse: P,
    index: Option<u64>,
    last_body: Option<Bytes>,
    failures: u32,
    /// The time to wait before the next query.
    delay: Duration,
}

impl<T, P: FnMut(ApiResponse) -> Result<T, ClientError>> WatchState<P> {
    async fn next(&mut self) -> Result<T, WatchError> {
        loop {
            if !self.delay.is_zero() {
                tokio::time::sleep(self.delay).await;
            }
            let request = self
                .request
                .clone()
                .with_optional("index", self.index.map(|index| index.to_string()));
            let response = self.client.send(request).await;
            match response.and_then(|response| self.update(response)) {
                Ok(change) => {
                    self.failures = 0;
                    if let Some(result) = change {
                        return Ok(result);
                    }
                }
                Err(error) => {
                    // Forget the index, so that the next query returns at once. The cluster may be restored from a
                    // snapshot during the outage, and a query with the old index could then miss the changed data.
                    (self.index, self.failures) = (None, self.failures.saturating_add(1));
                    self.delay = (self.retry_delay)(self.failures, &error);
                    return Err(WatchError {
                        error,
                        retry_in: self.delay,
                    });
                }
            }
        }
    }

    /// Returns the result if the body differs from the previous one. Comparing indexes would miss changes, because a
    /// snapshot restore can lower or reuse an index.
    fn update(&mut self, response: ApiResponse) -> Result<Option<T>, ClientError> {
        // A query with the index 0 would not block.
        self.index = response.index.map(|index| index.max(1));
        self.delay = if self.index.is_some() {
            Duration::ZERO
        } else {
            POLL_INTERVAL
        };
        if self.last_body.as_ref() == Some(&response.body) {
            return Ok(None);
        }
        let body = response.body.clone();
        let result = (self.parse)(response)?;
        self.last_body = Some(body);
        Ok(Some(result))
    }
}

pub(crate) fn retry_delay(failures: u32, _: &ClientError) -> Duration {
    RETRY_DELAY
        .saturating_mul(failures.saturating_mul(failures))
        .min(RETRY_DELAY_MAX)
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderName;
    use hyper::{HeaderMap, StatusCode};

    use super::*;
    use crate::{Endpoint, EndpointOptions};

    #[test]
    fn changes_are_found_by_content_whatever_the_index_does() {
        let mut state = WatchState {
            client: Client::new(Endpoint::resolve(&EndpointOptions::default(), &|_| None).unwrap()).unwrap(),
            request: ApiRequest::get("kv/a"),
            retry_delay,
            parse: |_| Ok(()),
            index: None,
            last_body: None,
            failures: 0,
            delay: Duration::ZERO,
        };
        let mut update = |index: u64, body: &'static str| {
            let headers = HeaderMap::from_iter([(HeaderName::from_static("x-consul-index"), index.into())]);
            let change = state.update(ApiResponse::new(StatusCode::OK, headers, body.into()));
            (change.unwrap().is_some(), state.index.unwrap())
        };

        assert_eq!(update(5, "a"), (true, 5));
        assert_eq!(update(6, "a"), (false, 6));
        assert_eq!(update(6, "b"), (true, 6));
        assert_eq!(update(3, "c"), (true, 3));
        assert_eq!(update(0, "c"), (false, 1));
    }
}
