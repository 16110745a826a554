//! `provider=k8s`: the ready pods that match the selectors.

use std::net::SocketAddr;

use lictor_outbound::{CloudRequest, Context as _, encode_query, escape};
use reqwest::Method;
use serde_json::Value;

use super::kubeconfig::ApiServer;
use super::{Environment, PAGES_MAX, Provider, Result, elements, fail, text};
use crate::go_string::parse_int;

/// The annotation with the name or the number of the port to join.
const PORT_ANNOTATION: &str = "consul.hashicorp.com/auto-join-port";
const PODS_PER_PAGE: &str = "250";

pub(super) async fn addresses(
    provider: &Provider,
    environment: &Environment,
    default_port: u16,
) -> Result<Vec<SocketAddr>> {
    let is_host_network = match provider.get("host_network") {
        Some("1" | "t" | "T" | "true" | "True" | "TRUE") => true,
        Some("0" | "f" | "F" | "false" | "False" | "FALSE") | None => false,
        Some(_) => return fail("host_network must be true or false"),
    };
    let server = ApiServer::find(provider.get("kubeconfig"), environment).await?;
    let namespace = escape(provider.get("namespace").unwrap_or("default"));
    let (mut next_token, mut found) = (String::new(), Vec::new());
    for _ in 0..PAGES_MAX {
        let query = encode_query(&[
            (
                "labelSelector",
                provider.get("label_selector").unwrap_or_default(),
            ),
            (
                "fieldSelector",
                provider.get("field_selector").unwrap_or_default(),
            ),
            ("limit", PODS_PER_PAGE),
            ("continue", &next_token),
        ]);
        let url = format!(
            "{}/api/v1/namespaces/{namespace}/pods?{query}",
            server.url.trim_end_matches('/')
        );
        let mut request = CloudRequest::new(Method::GET, &url)?;
        server.authenticate(&mut request);
        let page = request.json().await.failed_to("list Kubernetes pods")?;
        found.extend(
            elements(&page["items"]).filter_map(|pod| pod_address(pod, is_host_network, default_port)),
        );
        text(&page["metadata"]["continue"]).clone_into(&mut next_token);
        if next_token.is_empty() {
            return Ok(found);
        }
    }
    fail("failed to list Kubernetes pods: the response has too many pages")
}

/// Returns the address to join, or `None` if the pod is not ready or lacks the address or the port.
fn pod_address(pod: &Value, is_host_network: bool, default_port: u16) -> Option<SocketAddr> {
    let status = &pod["status"];
    // A pod without a `Ready` condition counts as ready.
    let is_unready = |condition: &Value| condition["type"] == "Ready" && condition["status"] != "True";
    if status["phase"] != "Running" || elements(&status["conditions"]).any(is_unready) {
        return None;
    }
    let (ip_field, port_field) = if is_host_network {
        ("hostIP", "hostPort")
    } else {
        ("podIP", "containerPort")
    };
    let port = match text(&pod["metadata"]["annotations"][PORT_ANNOTATION]) {
        "" => default_port,
        annotation => {
            let ports =
                elements(&pod["spec"]["containers"]).flat_map(|container| elements(&container["ports"]));
            let mut named = ports.filter(|port| port["name"] == annotation);
            let number = named.find_map(|port| port[port_field].as_i64().filter(|number| *number != 0));
            u16::try_from(number.or_else(|| parse_int(annotation))?).ok()?
        }
    };
    Some(SocketAddr::new(text(&status[ip_field]).parse().ok()?, port))
}
