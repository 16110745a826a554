//! Handlers for `/v1/event`: firing user events and listing the received ones.

use base64_simd::STANDARD;
use bytes::Bytes;
use hyper::header::{HeaderName, HeaderValue};
use lictor_agent::{Agent, Event};
use lictor_proto::v1::UserEvent;
use prost::Message as _;
use regex::Regex;
use serde::Serialize;
use tokio::sync::broadcast::error::RecvError;

use crate::request::acl::Resource;
use crate::request::api_state::ApiState;
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;
use crate::routes::blocking_query;

/// Maximum combined size of an event's name and payload, in bytes. Matches Serf's `UserEventSizeLimit` in
/// Consul.
const EVENT_MAX_BYTES: usize = 512;
/// Maximum combined size of an event's filters, in bytes. Every agent holds the recent events in memory,
/// including their filters.
const FILTERS_MAX_BYTES: usize = 512;

/// A user event in Consul's JSON format.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct EventResponse<'a> {
    #[serde(rename = "ID")]
    id: String,
    name: &'a str,
    payload: Option<String>,
    node_filter: &'a str,
    service_filter: &'a str,
    tag_filter: &'a str,
    version: u8,
    #[serde(rename = "LTime")]
    ltime: u64,
}

impl<'a> EventResponse<'a> {
    fn from_event(event: &'a Event) -> Self {
        Self {
            id: event.id.to_string(),
            name: &event.name,
            payload: (!event.payload.is_empty()).then(|| STANDARD.encode_to_string(&event.payload)),
            node_filter: &event.node_filter,
            service_filter: &event.service_filter,
            tag_filter: &event.tag_filter,
            version: 1,
            ltime: event.ltime,
        }
    }
}

/// Handles `PUT /v1/event/fire/:name`.
pub(crate) async fn fire(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    let name = ctx.required_param("Missing name")?;
    // Consul's error for this endpoint does not name the missing permission.
    let Ok(permit) = ctx.permit(Resource::Event(&name)) else {
        ctx.authz().check_token()?;
        return Err(ApiError::forbidden("Permission denied"));
    };
    let filters = EventFilters::read(&ctx)?;
    let payload = ctx.body(64 * 1024).await?;
    if name.len() + payload.len() > EVENT_MAX_BYTES || filters.len() > FILTERS_MAX_BYTES {
        let text = format!(
            "error broadcasting event: user event exceeds configured limit of {EVENT_MAX_BYTES} bytes before encoding"
        );
        return Err(ApiError::internal(text).at_limit("size of a user event"));
    }
    let matches = filters.match_this_agent(&ctx.api);
    let event = Event {
        id: uuid::Uuid::new_v4(),
        name,
        payload,
        node_filter: filters.node,
        service_filter: filters.service,
        tag_filter: filters.tag,
        ltime: 0,
    };
    let reply = Reply::json(&EventResponse::from_event(&event));
    ctx.api
        .node
        .broadcast(&permit, &to_message(&event).encode_to_vec().into())
        .await?;
    if matches {
        ctx.api.agent.receive_event(&permit, event);
    }
    Ok(reply)
}

fn to_message(event: &Event) -> UserEvent {
    UserEvent {
        id: event.id.as_bytes().to_vec().into(),
        name: event.name.clone(),
        payload: event.payload.clone(),
        node_filter: event.node_filter.clone(),
        service_filter: event.service_filter.clone(),
        tag_filter: event.tag_filter.clone(),
    }
}

/// Receives the user events fired on other servers, which have authorized them. Runs until it is cancelled.
pub(crate) async fn receive_events(api: &ApiState, agent: &Agent) {
    let mut broadcasts = api.node.subscribe_broadcasts();
    loop {
        match broadcasts.recv().await {
            Ok(message) => handle_message(api, agent, message),
            // Delivery is best effort, as with Consul's gossip.
            Err(RecvError::Lagged(count)) => {
                tracing::warn!(
                    count,
                    "dropped user events because they arrived faster than this agent could process them"
                );
            }
            Err(RecvError::Closed) => return std::future::pending().await,
        }
    }
}

fn handle_message(api: &ApiState, agent: &Agent, message: Bytes) {
    if let Some((event, filters)) = from_message(message)
        && filters.match_this_agent(api)
    {
        agent.receive_event(event);
    }
}

/// Decodes an event received from another server. Returns `None` if the message is invalid or exceeds the
/// limits.
fn from_message(message: Bytes) -> Option<(Event, EventFilters)> {
    let message = UserEvent::decode(message).ok()?;
    let is_small = message.name.len() + message.payload.len() <= EVENT_MAX_BYTES;
    let id = uuid::Uuid::from_slice(&message.id).ok().filter(|_| is_small)?;
    let filters = EventFilters::new(message.node_filter, message.service_filter, message.tag_filter).ok()?;
    if filters.len() > FILTERS_MAX_BYTES {
        return None;
    }
    let event = Event {
        id,
        name: message.name,
        payload: message.payload,
        node_filter: filters.node.clone(),
        service_filter: filters.service.clone(),
        tag_filter: filters.tag.clone(),
        ltime: 0,
    };
    Some((event, filters))
}

/// Handles `GET /v1/event/list`. Blocks until the list's `X-Consul-Index`, which identifies the newest event,
/// differs from `?index`.
pub(crate) async fn list(ctx: RequestContext) -> Result<Reply, ApiError> {
    let options = ctx.wait_options()?;
    let query = ctx.query();
    ctx.authz().check_token()?;
    let name = query.text("name").unwrap_or_default();
    let respond = |is_over: bool| {
        let mut events = ctx.api.agent.events().list(&name);
        events.retain(|event| ctx.authz().can_read(Resource::Event(&event.name)));
        let index = events.last().map_or(1, Event::index);
        if options.cursor.index != 0 && options.cursor.index == index && !is_over {
            return Ok(None);
        }
        let response: Vec<_> = events.iter().map(EventResponse::from_event).collect();
        let index_header = HeaderName::from_static("x-consul-index");
        Ok(Some(
            Reply::json(&response).with_header(index_header, HeaderValue::from(index)),
        ))
    };
    blocking_query::read_local(&ctx, options.wait, ctx.api.agent.events().watch(), respond).await
}

/// Regular expressions that select the agents that receive an event. An empty expression matches every agent.
#[derive(Debug)]
struct EventFilters {
    node: String,
    service: String,
    tag: String,
    patterns: [Option<Regex>; 3],
}

impl EventFilters {
    fn read(ctx: &RequestContext) -> Result<Self, ApiError> {
        let text = |name: &str| ctx.query().text(name).unwrap_or_default().into_owned();
        Self::new(text("node"), text("service"), text("tag"))
    }

    fn new(node: String, service: String, tag: String) -> Result<Self, ApiError> {
        if !tag.is_empty() && service.is_empty() {
            return Err(ApiError::internal(
                "Cannot provide tag filter without service filter",
            ));
        }
        let patterns = [
            pattern(&node, "node")?,
            pattern(&service, "service")?,
            pattern(&tag, "tag")?,
        ];
        Ok(Self {
            node,
            service,
            tag,
            patterns,
        })
    }

    fn len(&self) -> usize {
        self.node.len() + self.service.len() + self.tag.len()
    }

    fn match_this_agent(&self, api: &ApiState) -> bool {
        let [node, service, tag] = &self.patterns;
        let is_match =
            |pattern: &Option<Regex>, text: &str| pattern.as_ref().is_none_or(|p| p.is_match(text));
        is_match(node, &api.node.identity().node)
            && (service.is_none()
                || api.agent.services().iter().any(|row| {
                    is_match(service, &row.service)
                        && (tag.is_none() || row.tags.iter().any(|t| is_match(tag, t)))
                }))
    }
}

fn pattern(text: &str, kind: &str) -> Result<Option<Regex>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    lictor_filter::compile_regex(text)
        .map(Some)
        .map_err(|cause| ApiError::internal(format!("Invalid {kind} filter: {cause}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_round_trips_and_invalid_messages_are_rejected() {
        let event = Event {
            id: uuid::Uuid::from_u128(7),
            name: "deploy".to_owned(),
            payload: Bytes::from_static(b"x"),
            node_filter: "^n".to_owned(),
            service_filter: "web".to_owned(),
            tag_filter: "v1".to_owned(),
            ltime: 0,
        };
        let message = |event: &Event| Bytes::from(to_message(event).encode_to_vec());

        let (received, _) = from_message(message(&event)).unwrap();

        assert_eq!(received, event);
        let huge = Event {
            payload: vec![0; EVENT_MAX_BYTES].into(),
            ..event.clone()
        };
        let long_filter = Event {
            node_filter: "n".repeat(FILTERS_MAX_BYTES),
            ..event.clone()
        };
        let invalid_filter = Event {
            node_filter: "(".to_owned(),
            ..event
        };
        assert!(from_message(message(&huge)).is_none());
        assert!(from_message(message(&long_filter)).is_none());
        assert!(from_message(message(&invalid_filter)).is_none());
        assert!(from_message(Bytes::from_static(b"junk")).is_none());
    }
}
