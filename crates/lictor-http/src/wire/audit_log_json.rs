//! The JSON format of audit log entries, which follows Consul Enterprise's.

use serde::Serialize;

use super::json;

/// One audit log entry.
#[derive(Serialize)]
pub(crate) struct Event<'a> {
    pub(crate) created_at: &'a str,
    #[serde(rename = "event_type")]
    pub(crate) kind: &'static str,
    pub(crate) payload: Payload<'a>,
}

#[derive(Serialize)]
pub(crate) struct Payload<'a> {
    /// Request ID, shared by all entries for one request.
    pub(crate) id: &'a str,
    pub(crate) version: &'static str,
    #[serde(rename = "type")]
    pub(crate) kind: &'static str,
    /// The time at which the request was received.
    pub(crate) timestamp: &'a str,
    pub(crate) auth: Auth<'a>,
    pub(crate) request: Request<'a>,
    pub(crate) stage: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) response: Option<Response<'a>>,
}

/// The token that made the request. Both fields are empty if there was none.
#[derive(Serialize, Clone, Copy)]
pub(crate) struct Auth<'a> {
    pub(crate) accessor_id: &'a str,
    pub(crate) description: &'a str,
}

#[derive(Serialize, Clone, Copy)]
pub(crate) struct Request<'a> {
    pub(crate) operation: &'a str,
    pub(crate) endpoint: &'a str,
    pub(crate) remote_addr: &'a str,
}

#[derive(Serialize, Clone, Copy)]
pub(crate) struct Response<'a> {
    pub(crate) status: &'a str,
    /// Lictor extension: the modify index produced by a write that changed the state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) index: Option<u64>,
}

impl Event<'_> {
    /// Serializes the entry as one line of JSON, including the newline.
    pub(crate) fn line(&self) -> Vec<u8> {
        let mut line = json::to_vec(self);
        line.push(b'\n');
        line
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_has_consul_audit_log_fields() {
        let event = Event {
            created_at: "2026-01-02T03:04:06Z",
            kind: "audit",
            payload: Payload {
                id: "i",
                version: "1",
                kind: "HTTPEvent",
                timestamp: "2026-01-02T03:04:05Z",
                auth: Auth {
                    accessor_id: "a",
                    description: "d",
                },
                request: Request {
                    operation: "PUT",
                    endpoint: "/v1/kv/x",
                    remote_addr: "127.0.0.1",
                },
                stage: "OperationComplete",
                response: Some(Response {
                    status: "200",
                    index: Some(7),
                }),
            },
        };

        let expected = concat!(
            r#"{"created_at":"2026-01-02T03:04:06Z","event_type":"audit","payload":{"id":"i","version":"1","type":"HTTPEvent","#,
            r#""timestamp":"2026-01-02T03:04:05Z","auth":{"accessor_id":"a","description":"d"},"#,
            r#""request":{"operation":"PUT","endpoint":"/v1/kv/x","remote_addr":"127.0.0.1"},"#,
            r#""stage":"OperationComplete","response":{"status":"200","index":7}}}"#,
            "\n"
        );
        assert_eq!(String::from_utf8(event.line()).unwrap(), expected);
    }
}
