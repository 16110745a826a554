//! Decodes and validates the bodies of catalog register and deregister requests.

use lictor_node::ProposeError;
use lictor_proto::Command;
use lictor_proto::go_json::{self, flag, list, object, string_map, unknown_field};
use lictor_proto::v1::{CheckRow, Deregister, NodeRow, Register, ServiceRow};
use serde_json::{Map, Value};

use crate::response::error::ApiError;
use crate::wire::catalog_decode::{
    InvalidService, check_row, node_id_error, reject_peer, service_error, service_row,
};

/// Parses the body of `/v1/catalog/register`.
///
/// # Errors
///
/// Returns 400 if the body cannot be decoded, or 500 if a field is missing or invalid, with Consul's text.
/// Returns 413 if the command cannot fit in a Raft log entry.
pub(super) fn register(body: &[u8], datacenter: &str) -> Result<Register, ApiError> {
    let mut request = decode_register(body).map_err(|cause| ApiError::decode(&cause))?;
    if request.node.node.is_empty() {
        return Err(ApiError::internal("Must provide node"));
    }
    if request.node.address.is_empty() && !request.skip_node_update {
        return Err(ApiError::internal(
            "Must provide address if SkipNodeUpdate is not set",
        ));
    }
    check_node_id(&request.node.id)?;
    check_datacenter(&request.node.datacenter, datacenter)?;
    datacenter.clone_into(&mut request.node.datacenter);
    let service = request
        .service
        .map(|service| complete_service(service, &request.node.node))
        .transpose()?;
    // Each check gets a copy of the node name, so check the total size before making the copies.
    let names_bytes = request.node.node.len().saturating_mul(request.checks.len());
    if !Command::fits_in_entry(names_bytes) {
        return Err(ProposeError::TooLarge(names_bytes).into());
    }
    let checks = request
        .checks
        .into_iter()
        .map(|check| complete_check(check, &request.node.node));
    Ok(Register {
        checks: checks.collect::<Result<_, _>>()?,
        service,
        node: Some(request.node),
        skip_node_update: request.skip_node_update,
    })
}

/// Parses the body of `/v1/catalog/deregister`.
pub(super) fn deregister(body: &[u8], datacenter: &str) -> Result<Deregister, ApiError> {
    let (mut request, requested_datacenter) =
        decode_deregister(body).map_err(|cause| ApiError::decode(&cause))?;
    if request.node.is_empty() {
        return Err(ApiError::internal("Must provide node"));
    }
    check_datacenter(&requested_datacenter, datacenter)?;
    // Deregistering a service also removes its checks, so the check ID is ignored.
    if !request.service_id.is_empty() {
        request.check_id.clear();
    }
    Ok(request)
}

#[derive(Debug, Default)]
struct RegisterRequest {
    node: NodeRow,
    service: Option<ServiceRow>,
    checks: Vec<CheckRow>,
    skip_node_update: bool,
}

fn fields(body: &[u8]) -> Result<Map<String, Value>, String> {
    Ok(object(go_json::parse(body)?, "request")?)
}

fn decode_register(body: &[u8]) -> Result<RegisterRequest, String> {
    let mut request = RegisterRequest::default();
    request.node.tagged_addresses_null = true;
    request.node.meta_null = true;
    let mut single_check = None;
    for (name, value) in fields(body)? {
        let node = &mut request.node;
        match name.to_ascii_lowercase().as_str() {
            "id" => node.id = go_json::string(value, &name)?,
            "node" => node.node = go_json::string(value, &name)?,
            "address" => node.address = go_json::string(value, &name)?,
            "datacenter" => node.datacenter = go_json::string(value, &name)?,
            "taggedaddresses" => {
                (node.tagged_addresses, node.tagged_addresses_null) = string_map(value, &name)?;
            }
            "nodemeta" => (node.meta, node.meta_null) = string_map(value, &name)?,
            "service" | "check" if value.is_null() => {}
            "service" => request.service = Some(service_row(nested_object(value, &name)?)?),
            "check" => single_check = Some(check_row(nested_object(value, &name)?)?),
            "checks" => {
                for check in list(value, &name)? {
                    request.checks.push(check_row(nested_object(check, &name)?)?);
                }
            }
            "skipnodeupdate" => request.skip_node_update = flag(&value, &name)?,
            "peername" => reject_peer(value, &name)?,
            "locality" | "token" => {}
            _ => return Err(unknown(&name)),
        }
    }
    // Consul writes `Check` after `Checks`, so it wins if both have the same ID.
    request.checks.extend(single_check);
    Ok(request)
}

fn decode_deregister(body: &[u8]) -> Result<(Deregister, String), String> {
    let mut request = Deregister::default();
    let mut datacenter = String::new();
    for (name, value) in fields(body)? {
        match name.to_ascii_lowercase().as_str() {
            "node" => request.node = go_json::string(value, &name)?,
            "serviceid" => request.service_id = go_json::string(value, &name)?,
            "checkid" => request.check_id = go_json::string(value, &name)?,
            "datacenter" => datacenter = go_json::string(value, &name)?,
            "peername" => reject_peer(value, &name)?,
            "address" | "token" => {}
            _ => return Err(unknown(&name)),
        }
    }
    Ok((request, datacenter))
}

/// Returns the fields of a service or check object. Rejects `Namespace`, `Partition` and `Datacenter` as
/// unknown, although transactions accept them.
fn nested_object(value: Value, field: &str) -> Result<Map<String, Value>, String> {
    let fields = object(value, field)?;
    let is_known = |name: &&String| {
        let enterprise = ["Namespace", "Partition", "Datacenter"];
        !enterprise
            .iter()
            .any(|enterprise| name.eq_ignore_ascii_case(enterprise))
    };
    match fields.keys().find(|name| !is_known(name)) {
        Some(name) => Err(unknown(name)),
        None => Ok(fields),
    }
}

/// Returns the error for an unknown field. For the exact spelling `Namespace`, adds Consul's Enterprise hint.
fn unknown(name: &str) -> String {
    let cause = match name {
        "Namespace" => " - Namespaces are a Consul Enterprise feature",
        _ => "",
    };
    unknown_field(name) + cause
}

fn check_node_id(id: &str) -> Result<(), ApiError> {
    match node_id_error(id) {
        None => Ok(()),
        Some(cause) => Err(ApiError::internal(format!("Bad node ID: {cause}"))),
    }
}

fn check_datacenter(requested: &str, local: &str) -> Result<(), ApiError> {
    if requested.is_empty() || requested == local {
        Ok(())
    } else {
        Err(ApiError::no_path_to_datacenter())
    }
}

fn complete_service(mut service: ServiceRow, node: &str) -> Result<ServiceRow, ApiError> {
    if service.service.is_empty() {
        let text = "Must provide service name (Service.Service) when service ID is provided";
        return Err(ApiError::internal(text));
    }
    if service.id.is_empty() {
        service.id.clone_from(&service.service);
    }
    match service_error(&service, node) {
        None => {}
        Some(fault @ InvalidService::Address) => return Err(ApiError::internal(fault.to_string())),
        Some(fault) => return Err(ApiError::internal(format!("failed inserting service: {fault}"))),
    }
    node.clone_into(&mut service.node);
    Ok(service)
}

fn complete_check(mut check: CheckRow, node: &str) -> Result<CheckRow, ApiError> {
    if check.check_id.is_empty() {
        check.check_id.clone_from(&check.name);
    }
    if check.check_id.is_empty() {
        return Err(ApiError::internal("Must provide check ID or name"));
    }
    if check.node.is_empty() {
        node.clone_into(&mut check.node);
    }
    if !check.node.eq_ignore_ascii_case(node) {
        let (check_node, id) = (&check.node, &check.check_id);
        let text =
            format!("Node '{check_node}' for check '{id}' doesn't match register request node '{node}'");
        return Err(ApiError::internal(text));
    }
    if check.r#type.is_empty() {
        infer_check_type(&check.definition_json).clone_into(&mut check.r#type);
    }
    Ok(check)
}

/// Infers a check's type from its definition, which must have an interval. Transactions do not infer the
/// type. Both behaviours were observed on a running Consul.
fn infer_check_type(definition: &str) -> &'static str {
    let Ok(Value::Object(definition)) = serde_json::from_str(definition) else {
        return "";
    };
    let is_set = |name: &str| match definition
        .iter()
        .find(|(field, _)| field.eq_ignore_ascii_case(name))
    {
        Some((_, Value::String(text))) => !text.is_empty(),
        Some((_, Value::Number(number))) => number.as_i64() != Some(0),
        _ => false,
    };
    if !is_set("Interval") && !is_set("IntervalDuration") {
        return "";
    }
    let kinds = [("HTTP", "http"), ("TCP", "tcp"), ("UDP", "udp"), ("GRPC", "grpc")];
    kinds
        .into_iter()
        .find(|(field, _)| is_set(field))
        .map_or("", |(_, kind)| kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_type_is_inferred_from_definition_with_interval() {
        for (definition, kind) in [
            (r#"{"HTTP":"http://x","Interval":"5s"}"#, "http"),
            (r#"{"TCP":"x:1","IntervalDuration":5000000000}"#, "tcp"),
            (r#"{"TCP":"x:1","Interval":"5s","HTTP":""}"#, "tcp"),
            (r#"{"TCP":"x:1"}"#, ""),
            (r#"{"Interval":"5s"}"#, ""),
            ("", ""),
        ] {
            assert_eq!(infer_check_type(definition), kind, "{definition}");
        }
    }

    fn error_text(body: &str) -> String {
        register(body.as_bytes(), "dc1").unwrap_err().text().to_owned()
    }

    #[test]
    fn invalid_registrations_fail_with_consul_errors() {
        for (body, text) in [
            ("{}", "Must provide node"),
            (r#"{"Address":"192.0.2.1"}"#, "Must provide node"),
            (
                r#"{"Node":"n"}"#,
                "Must provide address if SkipNodeUpdate is not set",
            ),
            (
                r#"{"Node":"n","Address":"a","Service":{"ID":"x"}}"#,
                "Must provide service name (Service.Service) when service ID is provided",
            ),
            (
                r#"{"ID":"junk","Node":"n","Address":"a"}"#,
                "Bad node ID: uuid string is wrong length",
            ),
            (
                r#"{"Node":"n","Address":"a","Datacenter":"dc9"}"#,
                "No path to datacenter",
            ),
            (
                r#"{"Foo":1}"#,
                "Request decode failed: json: unknown field \"Foo\"",
            ),
            (
                r#"{"Node":"n","Address":"a","Check":{"Name":"c","Node":"m"}}"#,
                "Node 'm' for check 'c' doesn't match register request node 'n'",
            ),
            (
                r#"{"Node":"n","Address":"a","Service":{"Service":"s","Meta":{"a b":"c"}}}"#,
                "failed inserting service: Invalid Service Meta for node n and serviceID s: \
                 Couldn't load metadata pair ('a b', 'c'): Key contains invalid characters",
            ),
            (
                r#"{"Node":"n","Address":"a","Service":{"Service":"s","Address":"::"}}"#,
                "Invalid service address",
            ),
            (
                r#"{"ID":"6ba7b810-9dad-11d1-80b4-00c04fd430cg","Node":"n","Address":"a"}"#,
                "Bad node ID: encoding/hex: invalid byte: U+0067 'g'",
            ),
        ] {
            assert_eq!(error_text(body), text, "{body}");
        }
        assert!(error_text("{").starts_with("Request decode failed: "));
    }

    #[test]
    fn services_and_checks_inherit_node_and_default_ids() {
        let body = br#"{"node":"n","SkipNodeUpdate":true,"Service":{"Service":"web"},"Check":null,
            "Checks":[{"Name":"c"},null]}"#;

        let register = register(body, "dc1").unwrap();

        let service = register.service.unwrap();
        assert_eq!((service.node.as_str(), service.id.as_str()), ("n", "web"));
        assert_eq!(
            (
                register.checks[0].node.as_str(),
                register.checks[0].check_id.as_str()
            ),
            ("n", "c")
        );
        let node = register.node.unwrap();
        assert_eq!((node.datacenter.as_str(), node.meta_null), ("dc1", true));
    }

    #[test]
    fn service_id_overrides_check_id_in_deregistration() {
        let body = br#"{"Node":"n","ServiceID":"s","CheckID":"c"}"#;

        let request = deregister(body, "dc1").unwrap();

        assert_eq!(
            (request.service_id.as_str(), request.check_id.as_str()),
            ("s", "")
        );
        assert!(deregister(b"{}", "dc1").is_err());
    }
}
