//! Decodes the body of `/v1/session/create`, with the leniency of Consul's decoder.

use std::time::Duration;

use lictor_proto::go_json;
use lictor_proto::limits::LOCK_DELAY_DEFAULT;
use lictor_proto::v1::{SessionBehavior, SessionRow, SessionServiceCheck, StringList};
use serde_json::Value;

use crate::response::error::ApiError;

use lictor_proto::go_compat;

/// The default node check of a session.
const SERF_HEALTH: &str = "serfHealth";

/// An unvalidated request to create a session, with Consul's defaults applied.
#[derive(Debug)]
pub(super) struct SessionRequest {
    name: String,
    /// `None` selects the agent that has received the request.
    node: Option<String>,
    behavior: String,
    ttl: String,
    /// Lictor extension: the session expires one TTL after its last renewal, instead of two.
    ttl_exact: bool,
    /// Lictor extension: the session belongs to no node.
    is_nodeless: bool,
    lock_delay_ns: i64,
    /// The deprecated `Checks` field. `null` is treated as an empty list.
    checks: Option<Vec<String>>,
    node_checks: Option<Vec<String>>,
    /// Whether the request has a `NodeChecks` field. If not, `node_checks` holds the default.
    names_node_checks: bool,
    service_checks: Option<Vec<SessionServiceCheck>>,
}

/// Decodes a request body. An empty body selects the defaults, and unknown fields are ignored.
///
/// # Errors
///
/// Returns the text to report after `Request decode failed: `.
pub(super) fn decode(body: &[u8]) -> Result<SessionRequest, String> {
    let mut request = SessionRequest {
        name: String::new(),
        node: None,
        behavior: String::new(),
        ttl: String::new(),
        ttl_exact: false,
        is_nodeless: false,
        lock_delay_ns: nanos(LOCK_DELAY_DEFAULT),
        checks: None,
        node_checks: Some(vec![SERF_HEALTH.to_owned()]),
        names_node_checks: false,
        service_checks: None,
    };
    if body.is_empty() {
        return Ok(request);
    }
    let fields = match go_json::parse(body)? {
        Value::Null => return Ok(request),
        Value::Object(fields) => fields,
        other => return Err(go_json::type_error(&other, "Session", "structs.Session").into()),
    };
    for (name, value) in fields {
        request.set(&name, value)?;
    }
    Ok(request)
}

impl SessionRequest {
    fn set(&mut self, name: &str, value: Value) -> Result<(), String> {
        match name.to_ascii_lowercase().as_str() {
            "checks" => self.checks = Some(go_json::strings(value, name)?.unwrap_or_default()),
            "nodechecks" => {
                (self.node_checks, self.names_node_checks) = (go_json::strings(value, name)?, true);
            }
            // For all other fields, `null` keeps the default.
            _ if value.is_null() => {}
            "name" => self.name = go_json::string(value, name)?,
            "node" => self.node = Some(go_json::string(value, name)?),
            "nodeless" => self.is_nodeless = go_json::flag(&value, name)?,
            "behavior" => self.behavior = go_json::string(value, name)?,
            "ttl" => self.ttl = go_json::string(value, name)?,
            "ttlexact" => self.ttl_exact = go_json::flag(&value, name)?,
            "lockdelay" => self.lock_delay_ns = lock_delay_ns(&value)?,
            "servicechecks" => self.service_checks = Some(service_checks(value, name)?),
            // Clients cannot choose the ID, but the field's type is still validated.
            "id" => drop(go_json::string(value, name)?),
            _ => {}
        }
        Ok(())
    }

    /// Validates the request and generates a session ID.
    ///
    /// # Errors
    ///
    /// Returns Consul's error text, checking in Consul's order: the behavior, then the TTL's syntax. The
    /// leader checks the TTL's range, and the state machine checks the node and its health checks.
    pub(super) fn into_row(self, agent: &str) -> Result<SessionRow, String> {
        let node = self.node.clone().unwrap_or_else(|| agent.to_owned());
        if node.is_empty() {
            return Err("Must provide Node".to_owned());
        }
        let behavior = match self.behavior.as_str() {
            "" | "release" => SessionBehavior::Release,
            "delete" => SessionBehavior::Delete,
            other => return Err(format!("Invalid Behavior setting '{other}'")),
        };
        let ttl_ms = ttl_ms(&self.ttl)?;
        let (checks, node_checks) = self.check_lists();
        let list = |items: Option<Vec<String>>| items.map(|items| StringList { items });
        // Remember an explicitly empty list of service checks, so that it is returned as `[]` rather than
        // `null`.
        let is_empty = self.service_checks.as_ref().is_some_and(Vec::is_empty);
        Ok(SessionRow {
            id: bytes::Bytes::copy_from_slice(lictor_node::RequestWrite::generate_id("id").as_bytes()),
            name: self.name,
            node,
            lock_delay_ns: self.lock_delay_ns,
            behavior: behavior.into(),
            ttl: self.ttl,
            ttl_ms,
            node_checks: list(node_checks),
            empty_service_checks: is_empty.then(StringList::default),
            service_checks: self.service_checks.unwrap_or_default(),
            create_index: 0,
            modify_index: 0,
            checks: list(checks),
            ttl_exact: self.ttl_exact,
            is_nodeless: false,
        })
    }

    /// Like [`Self::into_row`], but may create a nodeless session, which belongs to no catalog node and shows `agent`
    /// as its node. A request asks for that with `Nodeless`. It is also the default for a request from another
    /// datacenter (`is_foreign`), because this datacenter cannot tell whether the client's host is alive.
    ///
    /// # Errors
    ///
    /// Also returns 400 if such a session has a `Node`, no TTL, or checks.
    pub(super) fn into_row_of(mut self, agent: &str, is_foreign: bool) -> Result<SessionRow, ApiError> {
        let names_node = self.node.as_ref().is_some_and(|node| !node.is_empty());
        if !self.is_nodeless && (names_node || !is_foreign) {
            return self.into_row(agent).map_err(ApiError::internal);
        }
        let is_requested = self.is_nodeless;
        let invalid = |rule: &str| {
            ApiError::bad_request(if is_requested {
                format!("A nodeless session {rule}")
            } else {
                format!(
                    "A session from another datacenter {rule}, unless its Node names a node of this datacenter"
                )
            })
        };
        if names_node {
            return Err(invalid("cannot have a Node"));
        }
        let node_checks = self.node_checks.as_ref().filter(|_| self.names_node_checks);
        let has_checks = [node_checks, self.checks.as_ref()]
            .into_iter()
            .flatten()
            .any(|checks| !checks.is_empty())
            || self
                .service_checks
                .as_ref()
                .is_some_and(|checks| !checks.is_empty());
        if has_checks {
            return Err(invalid("cannot have checks"));
        }
        (self.node, self.node_checks) = (None, Some(Vec::new()));
        let row = self.into_row(agent).map_err(ApiError::internal)?;
        if row.ttl_ms == 0 {
            return Err(invalid("must have a TTL"));
        }
        Ok(SessionRow {
            is_nodeless: true,
            ..row
        })
    }

    /// Reconciles the deprecated `Checks` field with `NodeChecks`, as recorded from Consul. An empty `Checks`
    /// clears the node checks. `Checks` is dropped if it contains only the default check, or if there are no
    /// node checks.
    fn check_lists(&self) -> (Option<Vec<String>>, Option<Vec<String>>) {
        let has_node_checks = self.node_checks.as_ref().is_some_and(|checks| !checks.is_empty());
        match self.checks.as_deref() {
            Some([]) => (None, Some(Vec::new())),
            _ if !has_node_checks => (None, self.node_checks.clone()),
            Some([only]) if only == SERF_HEALTH => (None, self.node_checks.clone()),
            _ => (self.checks.clone(), self.node_checks.clone()),
        }
    }
}

/// Decodes `LockDelay` into nanoseconds. A string is a Go duration. A number is truncated to an integer, and
/// means seconds if it is below 1000, otherwise nanoseconds. Any other type yields 0.
fn lock_delay_ns(value: &Value) -> Result<i64, String> {
    match value {
        Value::String(text) => go_compat::parse_duration(text).map_err(|error| error.to_string()),
        Value::Number(number) => {
            #[expect(
                clippy::cast_possible_truncation,
                reason = "truncating the fraction is intended, and the cast saturates"
            )]
            let number = number
                .as_i64()
                .unwrap_or_else(|| number.as_f64().unwrap_or_default() as i64);
            Ok(if number < 1000 {
                number.saturating_mul(1_000_000_000)
            } else {
                number
            })
        }
        _ => Ok(0),
    }
}

/// Parses a session TTL into milliseconds. Returns 0 for a session that does not expire.
fn ttl_ms(ttl: &str) -> Result<u64, String> {
    if ttl.is_empty() {
        return Ok(0);
    }
    let ttl_ns =
        go_compat::parse_duration(ttl).map_err(|cause| format!("Session TTL '{ttl}' invalid: {cause}"))?;
    // Round up, because 0 would mean that the session never expires.
    Ok(u64::try_from(ttl_ns).unwrap_or(0).div_ceil(1_000_000))
}

fn service_checks(value: Value, field: &str) -> Result<Vec<SessionServiceCheck>, String> {
    let Value::Array(items) = value else {
        return Err(go_json::type_error(&value, field, "[]ServiceCheck").into());
    };
    items.into_iter().map(|item| service_check(item, field)).collect()
}

fn service_check(value: Value, field: &str) -> Result<SessionServiceCheck, String> {
    let mut check = SessionServiceCheck::default();
    for (name, value) in go_json::object(value, field)? {
        match name.to_ascii_lowercase().as_str() {
            "id" => check.id = go_json::string(value, &name)?,
            "namespace" => check.namespace = go_json::string(value, &name)?,
            _ => {}
        }
    }
    Ok(check)
}

fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(body: &str) -> Result<SessionRow, String> {
        decode(body.as_bytes())?.into_row("here")
    }

    #[test]
    fn empty_body_and_null_select_defaults() {
        for body in [
            "",
            "{}",
            "null",
            r#"{"LockDelay":null,"Node":null,"Behavior":null}"#,
        ] {
            let row = row(body).unwrap();
            assert_eq!(row.lock_delay_ns, 15_000_000_000, "{body}");
            assert_eq!(row.node, "here");
            assert_eq!(row.behavior(), SessionBehavior::Release);
            assert_eq!(row.node_checks.unwrap().items, ["serfHealth"]);
            assert_eq!(row.ttl_ms, 0);
        }
    }

    #[test]
    fn lock_delay_accepts_duration_seconds_or_nanoseconds() {
        for (text, nanos) in [
            (r#""1500ms""#, 1_500_000_000),
            (r#""0""#, 0),
            (r#""-5s""#, -5_000_000_000),
            ("0", 0),
            ("999", 999_000_000_000),
            ("1000", 1000),
            ("15000000000", 15_000_000_000),
            ("1.5", 1_000_000_000),
            ("-5", -5_000_000_000),
            ("[]", 0),
            ("{}", 0),
            ("true", 0),
        ] {
            assert_eq!(
                row(&format!("{{\"lockdelay\":{text}}}")).unwrap().lock_delay_ns,
                nanos,
                "{text}"
            );
        }
        assert_eq!(
            row(r#"{"LockDelay":"5"}"#).unwrap_err(),
            "time: missing unit in duration \"5\""
        );
    }

    #[test]
    fn ttl_is_parsed_as_go_duration() {
        for (ttl, ms) in [
            ("", 0),
            ("0", 0),
            ("0s", 0),
            ("10s", 10_000),
            ("24h", 86_400_000),
            ("1m30s", 90_000),
            ("1us", 1),
        ] {
            let row = row(&format!("{{\"TTL\":\"{ttl}\"}}")).unwrap();
            assert_eq!((row.ttl.as_str(), row.ttl_ms), (ttl, ms));
        }
        assert_eq!(
            row(r#"{"TTL":"1d"}"#).unwrap_err(),
            "Session TTL '1d' invalid: time: unknown unit \"d\" in duration \"1d\""
        );
    }

    #[test]
    fn ttl_exact_must_be_boolean() {
        assert!(row(r#"{"TTLExact":true}"#).unwrap().ttl_exact);
        for body in ["{}", r#"{"TTLExact":false}"#, r#"{"TTLExact":null}"#] {
            assert!(!row(body).unwrap().ttl_exact, "{body}");
        }
        assert!(row(r#"{"TTLExact":"yes"}"#).is_err());
    }

    /// The expected values of `Checks` and `NodeChecks` were recorded from Consul.
    #[test]
    fn deprecated_checks_apply_only_with_node_checks() {
        let items = |list: Option<StringList>| list.map(|list| list.items);
        for (body, checks, node_checks) in [
            (r#"{"NodeChecks":[],"Checks":["a"]}"#, None, Some(vec![])),
            (r#"{"NodeChecks":null,"Checks":["a"]}"#, None, None),
            (r#"{"NodeChecks":null,"Checks":[]}"#, None, Some(vec![])),
            (
                r#"{"NodeChecks":["a"],"Checks":["serfHealth"]}"#,
                None,
                Some(vec!["a"]),
            ),
            (r#"{"NodeChecks":["a"],"Checks":[]}"#, None, Some(vec![])),
            (r#"{"Checks":["a"]}"#, Some(vec!["a"]), Some(vec!["serfHealth"])),
        ] {
            let row = row(body).unwrap();
            let owned =
                |list: Option<Vec<&str>>| list.map(|list| list.into_iter().map(String::from).collect());
            let found: (Option<Vec<String>>, Option<Vec<String>>) =
                (items(row.checks), items(row.node_checks));
            assert_eq!(found, (owned(checks), owned(node_checks)), "{body}");
        }
    }

    #[test]
    fn behavior_is_checked_before_the_ttl() {
        let error = row(r#"{"Behavior":"Release","TTL":"junk"}"#).unwrap_err();

        assert_eq!(error, "Invalid Behavior setting 'Release'");
        assert_eq!(row(r#"{"Node":""}"#).unwrap_err(), "Must provide Node");
    }

    #[test]
    fn malformed_bodies_are_rejected() {
        for body in [
            "{",
            "junk",
            "[]",
            "\"x\"",
            "1",
            r#"{"Name":1}"#,
            r#"{"TTL":15}"#,
            r#"{"Behavior":1}"#,
            r#"{"id":[]}"#,
            r#"{"Checks":"x"}"#,
            r#"{"ServiceChecks":["nope"]}"#,
        ] {
            assert!(decode(body.as_bytes()).is_err(), "{body}");
        }
        assert!(row(r#"{"Foo":1,"ID":"x"} trailing"#).is_ok());
    }

    #[test]
    fn session_ids_are_generated_by_server() {
        assert_ne!(
            row("").unwrap().id,
            row(r#"{"ID":"11111111-2222-3333-4444-555555555555"}"#)
                .unwrap()
                .id
        );
    }
}
