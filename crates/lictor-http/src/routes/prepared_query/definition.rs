//! The definition of a prepared query: decoding it from requests, storing it as JSON, and returning it to
//! clients.

use lictor_proto::go_compat;
use lictor_proto::go_json::{DecodeError, Object};
use lictor_proto::v1::PreparedQueryRow;
use lictor_query::{Definition, Dns, Failover, Service, Target, Template};
use serde::Serialize;
use serde_json::Value;
use uuid::Uuid;

/// Consul's placeholder for a redacted token. A definition that contains it is rejected.
const HIDDEN_TOKEN: &str = "<hidden>";

/// The unvalidated body of a request to create or update a prepared query.
#[derive(Debug)]
pub(super) struct PreparedQueryRequest {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) session: String,
    pub(super) definition: Definition,
}

impl PreparedQueryRequest {
    /// Decodes a request body.
    ///
    /// # Errors
    ///
    /// Returns the error to report after `Request decode failed: `.
    pub(super) fn read(value: Value) -> Result<Self, DecodeError> {
        let mut query = Object::new(value, "PreparedQuery")?;
        let request = Self {
            id: query.string("ID")?,
            name: query.string("Name")?,
            session: query.string("Session")?,
            definition: Definition {
                token: query.string("Token")?,
                template: read_template(query.take("Template"))?,
                service: read_service(query.take("Service"))?,
                dns: read_dns(query.take("DNS"))?,
            },
        };
        query.skip(&["CreateIndex", "ModifyIndex"]);
        query.finish()?;
        Ok(request)
    }

    /// Performs the validation that does not depend on the state store.
    ///
    /// # Errors
    ///
    /// Returns the text to report after `Invalid prepared query: `. Checks run in Consul's order.
    pub(super) fn check(&self) -> Result<(), String> {
        let definition = &self.definition;
        if self.name.is_empty() && !definition.is_template() && self.session.is_empty() {
            return Err("Must be bound to a session".to_owned());
        }
        if definition.token == HIDDEN_TOKEN {
            return Err(format!(
                "Bad Token '{HIDDEN_TOKEN}', it looks like a query definition with a redacted token was submitted"
            ));
        }
        check_service(&definition.service)?;
        check_dns(&definition.dns)
    }
}

/// Decodes the definition of a stored query, and redacts its token unless `can_read_tokens` is set.
pub(super) fn for_response(row: &PreparedQueryRow, can_read_tokens: bool) -> Definition {
    let mut definition = Definition::from_row(row);
    if !can_read_tokens {
        hide_token(&mut definition);
    }
    definition
}

pub(super) fn hide_token(definition: &mut Definition) {
    if !definition.token.is_empty() {
        HIDDEN_TOKEN.clone_into(&mut definition.token);
    }
}

pub(super) fn to_json(definition: &Definition) -> String {
    String::from_utf8(crate::wire::json::to_vec(definition)).unwrap_or_default()
}

fn check_service(service: &Service) -> Result<(), String> {
    if service.service.is_empty() {
        return Err("Must provide a Service name to query".to_owned());
    }
    let failover = &service.failover;
    if failover.nearest_n < 0 {
        return Err(format!("Bad NearestN '{}', must be >= 0", failover.nearest_n));
    }
    let is_empty = |count: Option<usize>| count.unwrap_or_default() == 0;
    let names_datacenters = failover.nearest_n != 0 || !is_empty(failover.datacenters.as_ref().map(Vec::len));
    if names_datacenters && !is_empty(failover.targets.as_ref().map(Vec::len)) {
        return Err("Targets cannot be populated with NearestN or Datacenters".to_owned());
    }
    Ok(())
}

fn check_dns(dns: &Dns) -> Result<(), String> {
    if dns.ttl.is_empty() {
        return Ok(());
    }
    let nanos =
        go_compat::parse_duration(&dns.ttl).map_err(|cause| format!("Bad DNS TTL '{}': {cause}", dns.ttl))?;
    if nanos < 0 {
        return Err(format!("DNS TTL '{nanos}', must be >=0"));
    }
    Ok(())
}

fn read_template(value: Option<Value>) -> Result<Template, DecodeError> {
    let mut template = Object::new(value.unwrap_or_default(), "Template")?;
    let read = Template {
        r#type: template.string("Type")?,
        regexp: template.string("Regexp")?,
        remove_empty_tags: template.flag("RemoveEmptyTags")?,
    };
    template.finish()?;
    Ok(read)
}

fn read_service(value: Option<Value>) -> Result<Service, DecodeError> {
    let mut service = Object::new(value.unwrap_or_default(), "Service")?;
    let read = Service {
        service: service.string("Service")?,
        sameness_group: service.string("SamenessGroup")?,
        failover: read_failover(service.take("Failover"))?,
        only_passing: service.flag("OnlyPassing")?,
        ignore_check_ids: service.strings("IgnoreCheckIDs")?,
        near: service.string("Near")?,
        tags: service.strings("Tags")?,
        node_meta: service.string_map("NodeMeta")?,
        service_meta: service.string_map("ServiceMeta")?,
        connect: service.flag("Connect")?,
        peer: service.string("Peer")?,
    };
    service.finish()?;
    Ok(read)
}

fn read_failover(value: Option<Value>) -> Result<Failover, DecodeError> {
    let mut failover = Object::new(value.unwrap_or_default(), "Failover")?;
    let targets = failover.take("Targets");
    let targets = targets.map(|targets| -> Result<Vec<Target>, DecodeError> {
        let mut list = Object::new(serde_json::json!({ "Targets": targets }), "Failover")?;
        list.objects("Targets")?.into_iter().map(read_target).collect()
    });
    let read = Failover {
        nearest_n: failover.number("NearestN")?,
        datacenters: failover.strings("Datacenters")?,
        targets: targets.transpose()?,
    };
    failover.finish()?;
    Ok(read)
}

fn read_target(mut target: Object) -> Result<Target, DecodeError> {
    let read = Target {
        peer: target.string("Peer")?,
        datacenter: target.string("Datacenter")?,
    };
    target.finish()?;
    Ok(read)
}

fn read_dns(value: Option<Value>) -> Result<Dns, DecodeError> {
    let mut dns = Object::new(value.unwrap_or_default(), "DNS")?;
    let read = Dns {
        ttl: dns.string("TTL")?,
    };
    dns.finish()?;
    Ok(read)
}

/// A prepared query as returned by the API.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct PreparedQueryResponse<'a> {
    #[serde(rename = "ID")]
    id: String,
    name: &'a str,
    session: &'a str,
    #[serde(flatten)]
    definition: &'a Definition,
    create_index: u64,
    modify_index: u64,
}

impl<'a> PreparedQueryResponse<'a> {
    pub(super) fn new(row: &'a PreparedQueryRow, definition: &'a Definition) -> Self {
        Self {
            id: Uuid::from_slice(&row.id).unwrap_or_default().to_string(),
            name: &row.name,
            session: &row.session,
            definition,
            create_index: row.create_index,
            modify_index: row.modify_index,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn definition_round_trips_through_storage() {
        let sent = json!({
            "Name": "q",
            "Service": {"Service": "web", "Tags": [], "NodeMeta": {"a": "b"}, "Failover": {"Targets": [{"Peer": "p"}]}},
            "Template": {"Type": "name_prefix_match"},
            "DNS": {"TTL": "10s"},
        });
        let request = PreparedQueryRequest::read(sent).unwrap();
        let row = PreparedQueryRow {
            definition_json: to_json(&request.definition),
            ..PreparedQueryRow::default()
        };

        let decoded = Definition::from_row(&row);

        assert_eq!(decoded, request.definition);
        assert_eq!(decoded.service.tags, Some(Vec::new()));
        assert_eq!(decoded.service.ignore_check_ids, None);
        assert_eq!(request.check(), Ok(()));
    }

    #[test]
    fn unknown_fields_are_rejected() {
        for (sent, name) in [
            (json!({"Junk": 1}), "Junk"),
            (json!({"Service": {"Foo": 1}}), "Foo"),
            (json!({"Service": {"Failover": {"Targets": [{"Bar": 1}]}}}), "Bar"),
        ] {
            let error = PreparedQueryRequest::read(sent).unwrap_err();
            assert_eq!(error.to_string(), format!("json: unknown field \"{name}\""));
        }
        assert!(PreparedQueryRequest::read(json!({"Service": {"Failover": {"Targets": 1}}})).is_err());
    }
}
