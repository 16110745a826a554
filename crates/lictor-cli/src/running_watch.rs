//! Watches, which detect changes with blocking queries and pass each new result to a handler. Both
//! `lictor watch` and the watches in the agent's configuration use this module.

use std::time::Duration;

use lictor_client::{ApiResponse, Client, ClientError};
use lictor_config::{ResponseKind, WatchQuery};
use serde_json::{Map, Value};

/// Retry delay after the first failure. It grows with the square of the number of consecutive failures.
const RETRY_BASE_DELAY: Duration = Duration::from_secs(5);
const RETRY_MAX_DELAY: Duration = Duration::from_secs(180);
/// Maximum retry delay while the agent is unreachable or has no leader, so that the watch resumes soon after a long outage.
const OUTAGE_RETRY_MAX_DELAY: Duration = Duration::from_secs(10);

/// A running watch, which yields each new result of its query.
#[derive(Debug)]
pub struct RunningWatch {
    client: Client,
    query: WatchQuery,
    last: LastResult,
    /// Number of consecutive failed queries.
    failures: u32,
}

impl RunningWatch {
    /// Creates a watch without sending a request.
    pub fn new(client: Client, query: WatchQuery) -> Self {
        Self {
            client,
            query,
            last: LastResult::default(),
            failures: 0,
        }
    }

    /// Waits for the next changed result. This method is cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the query's error and the delay that the caller should wait before retrying.
    pub async fn next(&mut self) -> Result<Value, (ClientError, Duration)> {
        loop {
            let index = (self.last.index > 0).then(|| self.last.index.to_string());
            let response = self
                .client
                .send(self.query.request().with_optional("index", index))
                .await;
            let response = response.and_then(|response| match self.query.response_kind {
                ResponseKind::Key | ResponseKind::Prefix => Ok(response),
                ResponseKind::Events | ResponseKind::Any => response.require_found(),
            });
            match response.and_then(|response| self.last.update(&response, self.query.response_kind)) {
                Ok(change) => {
                    self.failures = 0;
                    if let Some(value) = change {
                        return Ok(value);
                    }
                }
                Err(error) => {
                    self.failures = self.failures.saturating_add(1);
                    self.last.index = 0;
                    let delay = retry_delay(self.failures, error.is_retryable());
                    return Err((error, delay));
                }
            }
        }
    }

    /// Returns the blocking-query index (`X-Consul-Index`) of the last result.
    pub fn index(&self) -> u64 {
        self.last.index
    }
}

/// The last result of a watch, used to detect changes.
#[derive(Debug, Default)]
struct LastResult {
    index: u64,
    value: Option<Value>,
    /// ID of the newest event that was delivered.
    last_event_id: Option<String>,
}

impl LastResult {
    /// Processes a response. Returns the new result if it differs from the previous one.
    fn update(
        &mut self,
        response: &ApiResponse,
        response_kind: ResponseKind,
    ) -> Result<Option<Value>, ClientError> {
        let index = response.index.unwrap_or(0);
        // Reset the blocking-query index to 0 if it went backwards, as it can after a restore or a server
        // rebuild. Event watches are exempt, because their indexes are not ordered.
        let went_backwards = index < self.index && response_kind != ResponseKind::Events;
        self.index = if went_backwards { 0 } else { index };
        let value = match response_kind {
            ResponseKind::Events => match self.new_events(response.json()?) {
                Some(events) => events.into_iter().collect(),
                None => return Ok(None),
            },
            ResponseKind::Any => response.json()?,
            ResponseKind::Key | ResponseKind::Prefix if !response.status.is_success() => Value::Null,
            ResponseKind::Key => {
                let mut entries: Vec<Map<String, Value>> = response.json()?;
                entries.pop().map_or(Value::Null, format_kv_entry)
            }
            ResponseKind::Prefix => {
                let entries: Vec<Map<String, Value>> = response.json()?;
                entries.into_iter().map(format_kv_entry).collect()
            }
        };
        // Compare the values and not the indexes, because a restore can repeat an index with another result.
        if self.value.as_ref() == Some(&value) {
            return Ok(None);
        }
        self.value = Some(value.clone());
        Ok(Some(value))
    }

    /// Returns the events after the last delivered one, or all events if that one is no longer in the list.
    /// Returns `None` if there is nothing new.
    fn new_events(&mut self, mut events: Vec<Value>) -> Option<Vec<Value>> {
        let id = |event: &Value| event["ID"].as_str().map(str::to_owned);
        let last_id = self.last_event_id.as_ref();
        if let Some(position) = last_id.and_then(|last_id| {
            events
                .iter()
                .rposition(|event| id(event).as_ref() == Some(last_id))
        }) {
            events.drain(..=position);
            if events.is_empty() {
                return None;
            }
        }
        self.last_event_id = events.last().and_then(id);
        Some(events)
    }
}

/// Reorders the fields of a KV entry to match Consul's watch output, with an empty `Session` if there is
/// none.
fn format_kv_entry(mut fields: Map<String, Value>) -> Value {
    let mut ordered = Map::new();
    for name in ["Key", "CreateIndex", "ModifyIndex", "LockIndex", "Flags", "Value"] {
        ordered.insert(name.to_owned(), fields.remove(name).unwrap_or(Value::Null));
    }
    let session = fields.remove("Session");
    ordered.insert(
        "Session".to_owned(),
        session.unwrap_or_else(|| Value::String(String::new())),
    );
    Value::Object(ordered)
}

fn retry_delay(failures: u32, is_outage: bool) -> Duration {
    RETRY_BASE_DELAY
        .saturating_mul(failures.saturating_mul(failures))
        .min(if is_outage {
            OUTAGE_RETRY_MAX_DELAY
        } else {
            RETRY_MAX_DELAY
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(index: u64, body: &'static str) -> ApiResponse {
        ApiResponse {
            status: hyper::StatusCode::OK,
            index: Some(index),
            fencing_token: None,
            refusal: None,
            next_page: None,
            history_floor: None,
            is_filtered: false,
            no_leader_advice: None,
            needs_restart: None,
            is_default_allow: Some(true),
            body: bytes::Bytes::from_static(body.as_bytes()),
        }
    }

    #[test]
    fn unchanged_results_are_skipped_and_a_lower_index_resets() {
        let mut state = LastResult::default();
        let mut changed = |index, body| {
            let value = state.update(&response(index, body), ResponseKind::Any);
            (
                value.expect("the response should be valid JSON").is_some(),
                state.index,
            )
        };

        assert_eq!(changed(5, "[1]"), (true, 5));
        assert_eq!(changed(5, "[1]"), (false, 5));
        assert_eq!(changed(6, "[1]"), (false, 6));
        assert_eq!(changed(7, "[2]"), (true, 7));
        assert_eq!(changed(7, "[4]"), (true, 7), "a restore can repeat an index");
        assert_eq!(changed(3, "[3]"), (true, 0));
    }

    #[test]
    fn each_event_is_delivered_once() {
        let mut state = LastResult::default();
        let mut delivered = |index, body| {
            let events = state
                .update(&response(index, body), ResponseKind::Events)
                .expect("the response should be valid JSON");
            events.map(|events| {
                let ids = events.as_array().expect("the events should be an array").iter();
                ids.map(|event| event["ID"].as_str().unwrap_or_default().to_owned())
                    .collect::<String>()
            })
        };

        assert_eq!(delivered(1, "[]").as_deref(), Some(""));
        assert_eq!(delivered(9, r#"[{"ID":"a"}]"#).as_deref(), Some("a"));
        assert_eq!(delivered(9, r#"[{"ID":"a"}]"#), None);
        let three = r#"[{"ID":"a"},{"ID":"b"},{"ID":"c"}]"#;
        assert_eq!(
            delivered(4, three).as_deref(),
            Some("bc"),
            "a lower event index must not reset the watch"
        );
        assert_eq!(delivered(5, three), None);
        assert_eq!(
            delivered(6, r#"[{"ID":"x"},{"ID":"y"}]"#).as_deref(),
            Some("xy"),
            "all events should be delivered if the last delivered one is no longer listed"
        );
    }

    #[test]
    fn retry_delay_grows_up_to_a_maximum() {
        assert_eq!(retry_delay(1, false), Duration::from_secs(5));
        assert_eq!(retry_delay(3, false), Duration::from_secs(45));
        assert_eq!(retry_delay(u32::MAX, false), RETRY_MAX_DELAY);
        assert_eq!(retry_delay(3, true), Duration::from_secs(10));
    }
}
