//! The schema of service, check and watch definitions. It uses the same `Key` type as the main
//! [schema](crate::schema), but these keys have no flags and no documentation.

use crate::schema::ValueKind::{self, Any, Bool, Duration, Int, Map, Object, Objects, Service, Text, Texts};
use crate::schema::{Key, key};

const fn field(name: &'static str, kind: ValueKind) -> Key {
    key(name, kind, "")
}

/// Keys of a service definition. If two aliases, such as `checks` and `check`, are both set, they are merged
/// in the order of this list.
#[rustfmt::skip]
pub(crate) const SERVICE: &[Key] = &[
    field("name", Text),
    field("id", Text),
    field("kind", Text),
    field("tags", Texts),
    field("port", Int),
    field("address", Text),
    field("socket_path", Text),
    field("tagged_addresses", Map(&Object(ADDRESS))),
    field("meta", Map(&Text)),
    field("weights", Object(WEIGHTS)),
    field("enable_tag_override", Bool),
    field("token", Text),
    field("checks", Objects("checks", CHECK)),
    field("check", Objects("checks", CHECK)),
    field("proxy", Object(PROXY)),
    field("connect", Object(CONNECT)),
    field("ports", Objects("ports", PORT)),
    field("locality", Object(LOCALITY)),
    field("ai", Any),
];

#[rustfmt::skip]
pub(crate) const CHECK: &[Key] = &[
    field("id", Text),
    field("check_id", Text),
    field("name", Text),
    field("notes", Text),
    field("service_id", Text),
    field("token", Text),
    field("status", Text),
    field("ttl", Duration),
    field("interval", Duration),
    field("timeout", Duration),
    field("script_args", Texts),
    field("args", Texts),
    field("shell", Text),
    field("docker_container_id", Text),
    field("http", Text),
    field("method", Text),
    field("header", Map(&Texts)),
    field("body", Text),
    field("disable_redirects", Bool),
    field("tcp", Text),
    field("tcp_use_tls", Bool),
    field("udp", Text),
    field("grpc", Text),
    field("grpc_use_tls", Bool),
    field("h2ping", Text),
    field("h2ping_use_tls", Bool),
    field("os_service", Text),
    field("alias_node", Text),
    field("alias_service", Text),
    field("tls_server_name", Text),
    field("tls_skip_verify", Bool),
    field("output_max_size", Int),
    field("success_before_passing", Int),
    field("failures_before_warning", Int),
    field("failures_before_critical", Int),
    field("deregister_critical_service_after", Duration),
    field("proxy_http", Text),
    field("proxy_grpc", Text),
];

const ADDRESS: &[Key] = &[field("address", Text), field("port", Int)];

const WEIGHTS: &[Key] = &[
    field("passing", Int).default("1"),
    field("warning", Int).default("1"),
];

const PORT: &[Key] = &[field("name", Text), field("port", Int), field("default", Bool)];

const LOCALITY: &[Key] = &[field("region", Text), field("zone", Text)];

const CONNECT: &[Key] = &[field("native", Bool), field("sidecar_service", Service)];

#[rustfmt::skip]
const PROXY: &[Key] = &[
    field("destination_service_name", Text),
    field("destination_service_id", Text),
    field("local_service_address", Text),
    field("local_service_port", Int),
    field("local_service_socket_path", Text),
    field("mode", Text),
    field("config", Any),
    field("upstreams", Objects("upstreams", UPSTREAM)),
    field("mesh_gateway", Object(MODE)),
    field("expose", Object(EXPOSE)),
    field("transparent_proxy", Object(TRANSPARENT)),
    field("envoy_extensions", Objects("envoy_extensions", EXTENSION)),
];

#[rustfmt::skip]
const UPSTREAM: &[Key] = &[
    field("destination_type", Text),
    field("destination_namespace", Text),
    field("destination_partition", Text),
    field("destination_peer", Text),
    field("destination_name", Text),
    field("datacenter", Text),
    field("local_bind_address", Text),
    field("local_bind_port", Int),
    field("local_bind_socket_path", Text),
    field("local_bind_socket_mode", Text),
    field("config", Any),
    field("mesh_gateway", Object(MODE)),
];

const MODE: &[Key] = &[field("mode", Text)];

const EXPOSE: &[Key] = &[
    field("checks", Bool),
    field("port", Int),
    field("paths", Objects("paths", PATH)),
];

const PATH: &[Key] = &[
    field("listener_port", Int),
    field("path", Text),
    field("local_path_port", Int),
    field("protocol", Text),
];

const TRANSPARENT: &[Key] = &[
    field("outbound_listener_port", Int),
    field("dialed_directly", Bool),
];

const EXTENSION: &[Key] = &[
    field("name", Text),
    field("required", Bool),
    field("arguments", Any),
    field("consul_version", Text),
    field("envoy_version", Text),
];

#[rustfmt::skip]
pub(crate) const WATCH: &[Key] = &[
    field("type", Text),
    field("key", Text),
    field("prefix", Text),
    field("service", Text),
    field("tag", Texts),
    field("passingonly", Bool),
    field("state", Text),
    field("name", Text),
    field("filter", Text),
    field("datacenter", Text),
    field("token", Text),
    field("stale", Bool),
    field("handler_type", Text),
    field("handler", Text),
    field("args", Texts),
    field("http_handler_config", Object(HTTP_HANDLER)),
];

#[rustfmt::skip]
const HTTP_HANDLER: &[Key] = &[
    field("path", Text),
    field("method", Text),
    field("header", Map(&Texts)),
    field("timeout", Duration),
    field("tls_skip_verify", Bool),
];
