//! Validation of service mesh (Connect) settings. Lictor only stores these settings, but validates them as
//! Consul does.

use lictor_proto::go_json::{DecodeError, Object};
use serde_json::Value;

use crate::service_definition::ServiceDefinition;

/// Returns all violations in a service's mesh settings, with Consul's messages and in Consul's order.
///
/// # Errors
///
/// Returns [`DecodeError::WrongType`] if a `Proxy` or `Connect` field has the wrong JSON type.
pub(crate) fn validate(service: &ServiceDefinition) -> Result<Vec<String>, DecodeError> {
    let destination = object(service.proxy.as_deref(), "Proxy")?.string("DestinationServiceName")?;
    let native = object(service.connect.as_deref(), "Connect")?.flag("Native")?;
    let reachable = service.port != 0 || !service.socket_path.is_empty();
    let kind = service.kind.as_str();
    let is_proxy = kind == "connect-proxy";
    let is_gateway = matches!(kind, "mesh-gateway" | "terminating-gateway");
    let all = [
        (
            is_proxy && !reachable,
            "Port or SocketPath must be set for a connect-proxy".to_owned(),
        ),
        (
            is_proxy && destination.is_empty(),
            "Proxy.DestinationServiceName must be non-empty for Connect proxy services".to_owned(),
        ),
        (
            is_proxy && destination == "*",
            "Proxy.DestinationServiceName must not be a wildcard for Connect proxy services".to_owned(),
        ),
        (
            is_proxy && native,
            "A Proxy cannot also be Connect Native, only typical services".to_owned(),
        ),
        (
            is_gateway && service.port == 0,
            format!("Port must be non-zero for a {kind}"),
        ),
        (
            is_gateway && !destination.is_empty(),
            format!("The Proxy.DestinationServiceName configuration is invalid for a {kind}"),
        ),
        (
            native && !reachable,
            "Port or SocketPath must be set for a Connect native service.".to_owned(),
        ),
    ];
    Ok(all
        .into_iter()
        .filter(|(violated, _)| *violated)
        .map(|(_, text)| text)
        .collect())
}

fn object(json: Option<&str>, field: &str) -> Result<Object, DecodeError> {
    // Parsing cannot fail, because the string was serialized from a JSON value.
    let value = json.and_then(|json| serde_json::from_str(json).ok());
    Object::new(value.unwrap_or(Value::Null), field)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn error_message(fields: &Value) -> Option<String> {
        let mut service = json!({"Name": "s"});
        for (name, value) in fields.as_object().unwrap() {
            service[name] = value.clone();
        }
        ServiceDefinition::from_json(service)
            .err()
            .map(|error| error.to_string())
    }

    #[test]
    fn invalid_mesh_services_get_consul_error_messages() {
        for (fields, violations) in [
            (
                json!({"Kind": "connect-proxy"}),
                &[
                    "Port or SocketPath must be set for a connect-proxy",
                    "Proxy.DestinationServiceName must be non-empty for Connect proxy services",
                ][..],
            ),
            (
                json!({"kind": "connect-proxy", "port": 1, "connect": {"native": true},
                    "proxy": {"destination_service_name": "*"}}),
                &[
                    "Proxy.DestinationServiceName must not be a wildcard for Connect proxy services",
                    "A Proxy cannot also be Connect Native, only typical services",
                ][..],
            ),
            (
                json!({"Kind": "mesh-gateway", "Proxy": {"DestinationServiceName": "w"}}),
                &[
                    "Port must be non-zero for a mesh-gateway",
                    "The Proxy.DestinationServiceName configuration is invalid for a mesh-gateway",
                ][..],
            ),
            (
                json!({"Connect": {"Native": true}}),
                &["Port or SocketPath must be set for a Connect native service."][..],
            ),
        ] {
            let text = error_message(&fields).unwrap();

            let errors = if violations.len() == 1 { "error" } else { "errors" };
            let head = format!("Validation failed: {} {errors} occurred:\n", violations.len());
            assert_eq!(text, format!("{head}\t* {}\n\n", violations.join("\n\t* ")));
        }
    }

    #[test]
    fn valid_mesh_services_are_accepted() {
        for fields in [
            json!({"Kind": "connect-proxy", "Port": 1, "Proxy": {"DestinationServiceName": "w"}}),
            json!({"Kind": "connect-proxy", "SocketPath": "/s", "Proxy": {"DestinationServiceName": "w"}}),
            json!({"Kind": "ingress-gateway"}),
            json!({"Kind": "terminating-gateway", "Port": 1}),
            json!({"SocketPath": "/s", "Connect": {"Native": true}}),
            json!({"Connect": {"SidecarService": {}}}),
        ] {
            assert_eq!(error_message(&fields), None, "{fields}");
        }
    }
}
