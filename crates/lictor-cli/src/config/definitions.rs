//! The schema of service, check and watch definitions. It uses the same `Key` type as the main
//! [schema](super::schema), but these keys have no flags and no documentation.

use super::schema::Kind::{self, Any, Bool, Duration, Int, Map, Object, Objects, Service, Text, Texts};
use super::schema::{Key, key};

const fn plain(name: &'static str, kind: Kind) -> Key {
    key(name, kind, "")
}

/// Keys of a service definition. If two aliases are both set, the one listed later wins, and its items come
/// last in a list.
#[rustfmt::skip]
pub(super) const SERVICE: &[Key] = &[
    plain("name", Text),
    plain("id", Text),
    plain("kind", Text),
    plain("tags", Texts),
    plain("port", Int),
    plain("address", Text),
    plain("socket_path", Text),
    plain("tagged_addresses", Map(&Object(ADDRESS))),
    plain("meta", Map(&Text)),
    plain("weights", Object(WEIGHTS)),
    plain("enable_tag_override", Bool),
    plain("token", Text),
    plain("checks", Objects("checks", CHECK)),
    plain("check", Objects("checks", CHECK)),
    plain("proxy", Object(PROXY)),
    plain("connect", Object(CONNECT)),
    plain("ports", Objects("ports", PORT)),
    plain("locality", Object(LOCALITY)),
    plain("ai", Any),
];

#[rustfmt::skip]
pub(super) const CHECK: &[Key] = &[
    plain("id", Text),
    plain("check_id", Text),
    plain("name", Text),
    plain("notes", Text),
    plain("service_id", Text),
    plain("token", Text),
    plain("status", Text),
    plain("ttl", Duration),
    plain("interval", Duration),
    plain("timeout", Duration),
    plain("script_args", Texts),
    plain("args", Texts),
    plain("shell", Text),
    plain("docker_container_id", Text),
    plain("http", Text),
    plain("method", Text),
    plain("header", Map(&Texts)),
    plain("body", Text),
    plain("disable_redirects", Bool),
    plain("tcp", Text),
    plain("tcp_use_tls", Bool),
    plain("udp", Text),
    plain("grpc", Text),
    plain("grpc_use_tls", Bool),
    plain("h2ping", Text),
    plain("h2ping_use_tls", Bool),
    plain("os_service", Text),
    plain("alias_node", Text),
    plain("alias_service", Text),
    plain("tls_server_name", Text),
    plain("tls_skip_verify", Bool),
    plain("output_max_size", Int),
    plain("success_before_passing", Int),
    plain("failures_before_warning", Int),
    plain("failures_before_critical", Int),
    plain("deregister_critical_service_after", Duration),
    plain("proxy_http", Text),
    plain("proxy_grpc", Text),
];

const ADDRESS: &[Key] = &[plain("address", Text), plain("port", Int)];

const WEIGHTS: &[Key] = &[
    plain("passing", Int).default("1"),
    plain("warning", Int).default("1"),
];

const PORT: &[Key] = &[plain("name", Text), plain("port", Int), plain("default", Bool)];

const LOCALITY: &[Key] = &[plain("region", Text), plain("zone", Text)];

const CONNECT: &[Key] = &[plain("native", Bool), plain("sidecar_service", Service)];

#[rustfmt::skip]
const PROXY: &[Key] = &[
    plain("destination_service_name", Text),
    plain("destination_service_id", Text),
    plain("local_service_address", Text),
    plain("local_service_port", Int),
    plain("local_service_socket_path", Text),
    plain("mode", Text),
    plain("config", Any),
    plain("upstreams", Objects("upstreams", UPSTREAM)),
    plain("mesh_gateway", Object(MODE)),
    plain("expose", Object(EXPOSE)),
    plain("transparent_proxy", Object(TRANSPARENT)),
    plain("envoy_extensions", Objects("envoy_extensions", EXTENSION)),
];

#[rustfmt::skip]
const UPSTREAM: &[Key] = &[
    plain("destination_type", Text),
    plain("destination_namespace", Text),
    plain("destination_partition", Text),
    plain("destination_peer", Text),
    plain("destination_name", Text),
    plain("datacenter", Text),
    plain("local_bind_address", Text),
    plain("local_bind_port", Int),
    plain("local_bind_socket_path", Text),
    plain("local_bind_socket_mode", Text),
    plain("config", Any),
    plain("mesh_gateway", Object(MODE)),
];

const MODE: &[Key] = &[plain("mode", Text)];

const EXPOSE: &[Key] = &[
    plain("checks", Bool),
    plain("port", Int),
    plain("paths", Objects("paths", PATH)),
];

const PATH: &[Key] = &[
    plain("listener_port", Int),
    plain("path", Text),
    plain("local_path_port", Int),
    plain("protocol", Text),
];

const TRANSPARENT: &[Key] = &[
    plain("outbound_listener_port", Int),
    plain("dialed_directly", Bool),
];

const EXTENSION: &[Key] = &[
    plain("name", Text),
    plain("required", Bool),
    plain("arguments", Any),
    plain("consul_version", Text),
    plain("envoy_version", Text),
];

#[rustfmt::skip]
pub(super) const WATCH: &[Key] = &[
    plain("type", Text),
    plain("key", Text),
    plain("prefix", Text),
    plain("service", Text),
    plain("tag", Texts),
    plain("passingonly", Bool),
    plain("state", Text),
    plain("name", Text),
    plain("filter", Text),
    plain("datacenter", Text),
    plain("token", Text),
    plain("stale", Bool),
    plain("handler_type", Text),
    plain("handler", Text),
    plain("args", Texts),
    plain("http_handler_config", Object(HTTP_HANDLER)),
];

#[rustfmt::skip]
const HTTP_HANDLER: &[Key] = &[
    plain("path", Text),
    plain("method", Text),
    plain("header", Map(&Texts)),
    plain("timeout", Duration),
    plain("tls_skip_verify", Bool),
];
