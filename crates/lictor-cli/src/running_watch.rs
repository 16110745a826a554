//! Adapts the watches of `lictor-client` to the output format and the retry delays of `consul watch`. Both
//! `lictor watch` and the watches in the agent's configuration use this module.

use std::time::Duration;

use lictor_client::{Client, ClientError, Watch};
use lictor_config::{ResponseKind, WatchQuery};
use serde_json::{Map, Value};

/// Retry delay after the first failure. It grows with the square of the number of consecutive failures.
const RETRY_BASE_DELAY: Duration = Duration::from_secs(5);
const RETRY_MAX_DELAY: Duration = Duration::from_secs(180);
/// Maximum retry delay while the agent is unreachable or has no leader, so that the watch resumes soon after a long outage.
const OUTAGE_RETRY_MAX_DELAY: Duration = Duration::from_secs(10);

/// Starts a watch, which yields each new result with its index. A result is `None` if it has no new event.
pub fn start_watch(client: &Client, query: &WatchQuery) -> Watch<(Option<Value>, u64)> {
    let (kind, mut delivered) = (query.response_kind, DeliveredEvents::default());
    let retry_delay = |failures, error: &ClientError| retry_delay(failures, error.is_retryable());
    client.watch(query.request(), retry_delay, move |response| {
        let index = response.index.unwrap_or(0);
        let value = match kind {
            ResponseKind::Events => delivered
                .new_events(response.require_found()?.json()?)
                .map(Value::from),
            ResponseKind::Any => Some(response.require_found()?.json()?),
            ResponseKind::Key | ResponseKind::Prefix if !response.status.is_success() => Some(Value::Null),
            ResponseKind::Key => Some(
                response
                    .json::<Vec<_>>()?
                    .pop()
                    .map_or(Value::Null, format_kv_entry),
            ),
            ResponseKind::Prefix => Some(
                response
                    .json::<Vec<_>>()?
                    .into_iter()
                    .map(format_kv_entry)
                    .collect(),
            ),
        };
        Ok((value, index))
    })
}

#[derive(Debug, Default)]
struct DeliveredEvents {
    /// ID of the newest event that was delivered.
    last_event_id: Option<String>,
}

impl DeliveredEvents {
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

    #[test]
    fn each_event_is_delivered_once() {
        let mut state = DeliveredEvents::default();
        let mut delivered = |body| {
            let events =
                state.new_events(serde_json::from_str(body).expect("the body should be valid JSON"))?;
            Some(
                events
                    .iter()
                    .filter_map(|event| event["ID"].as_str())
                    .collect::<String>(),
            )
        };

        assert_eq!(delivered("[]").as_deref(), Some(""));
        assert_eq!(delivered(r#"[{"ID":"a"}]"#).as_deref(), Some("a"));
        assert_eq!(delivered(r#"[{"ID":"a"}]"#), None);
        let three = r#"[{"ID":"a"},{"ID":"b"},{"ID":"c"}]"#;
        assert_eq!(delivered(three).as_deref(), Some("bc"));
        assert_eq!(delivered(three), None);
        assert_eq!(
            delivered(r#"[{"ID":"x"},{"ID":"y"}]"#).as_deref(),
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
