//! Applies a route's policy and the agent's HTTP settings to a request, before it is executed or forwarded.

use lictor_http_transport::Caller;

use crate::request::api_state::ApiState;
use crate::request::context::Verb;
use crate::request::query_string::Query;
use crate::request::rate_limit::RateClass;
use crate::request::route::{Datacenter, Rate, Route, RunsOn};
use crate::response::error::ApiError;
use crate::routes::route_table::KV_PATH;

/// Applies the route's policy to a request for the decoded `path`, and returns `verb` unchanged. `verb` is `None` if
/// the route does not support the method. The caller reports that only after this check has passed.
///
/// # Errors
///
/// Returns 403 if the caller may not use the route, 400 for a parameter that the route would ignore, and 429 or 503 if a
/// rate limit is exceeded.
pub(super) fn admit(
    api: &ApiState,
    route: &Route,
    path: &[u8],
    query: Query<'_>,
    verb: Option<Verb>,
    caller: &Caller,
) -> Result<Option<Verb>, ApiError> {
    let options = api.options();
    check_runs_here(api, route, caller)?;
    let is_blocked = |prefix: &String| blocks(prefix.as_bytes(), route, path, query);
    if !caller.is_member() && options.blocked_prefixes.iter().any(is_blocked) {
        return Err(ApiError::forbidden("Endpoint is blocked by agent configuration")
            .at_limit("http_config.block_endpoints"));
    }
    let Some(verb) = verb else { return Ok(None) };
    let may_write = || match caller {
        Caller::Tcp(client) => options.may_write(Some(*client)),
        Caller::Unix => options.may_write(None),
        Caller::Agent { .. } => {
            caller.is_member() || options.may_write(caller.foreign().and_then(|origin| origin.address))
        }
    };
    if (route.writes(verb) || route.policy.runs_on == RunsOn::KeyHolder) && !may_write() {
        return Err(ApiError::forbidden("Access is restricted").at_limit("http_config.allow_write_http_from"));
    }
    route.check_write_params(verb, query)?;
    if options.request_limits.is_enabled() {
        check_rate(api, route, verb, query, caller)?;
    }
    Ok(Some(verb))
}

/// Enforces [`RunsOn`]. A server does not rely on a client agent to forward only the routes that it should.
fn check_runs_here(api: &ApiState, route: &Route, caller: &Caller) -> Result<(), ApiError> {
    let may_exchange_keys = || match caller {
        Caller::Agent {
            may_exchange_keys, ..
        } => *may_exchange_keys,
        // A client agent without a key responds itself that encryption is not enabled.
        Caller::Tcp(_) | Caller::Unix => {
            !api.node.is_client() || !api.node.has_cluster_key() || api.node.authenticates_servers()
        }
    };
    match route.policy.runs_on {
        RunsOn::Local if caller.is_agent() => Err(ApiError::forbidden(format!(
            "Permission denied: {} is served only to the agent's own clients, and cannot be forwarded",
            route.path
        ))),
        _ if route.policy.datacenter == Datacenter::Own && caller.foreign().is_some() => {
            Err(ApiError::forbidden(format!(
                "Permission denied: {} is not served to other datacenters",
                route.path
            )))
        }
        RunsOn::KeyHolder if !may_exchange_keys() && caller.foreign().is_some() => Err(ApiError::forbidden(
            "Permission denied: the datacenters use different cluster keys; install and use the same key in each",
        )),
        RunsOn::KeyHolder if !may_exchange_keys() => Err(ApiError::forbidden(
            "Permission denied: the connection between this client agent and its server is not authenticated by a \
             cluster key; send the request to a server, or set encrypt and encrypt_verify_outgoing on the agent",
        )),
        _ => Ok(()),
    }
}

/// Returns whether an entry of `http_config.block_endpoints` blocks the path, or keys that the request could reach.
fn blocks(blocked: &[u8], route: &Route, path: &[u8], query: Query<'_>) -> bool {
    let kv = KV_PATH.as_bytes();
    let key_prefix = if kv.starts_with(blocked) {
        Some(&[][..])
    } else {
        blocked.strip_prefix(kv)
    };
    let param = &path[route.path.len()..];
    path.starts_with(blocked)
        || key_prefix.is_some_and(|prefix| route.policy.keys.reach(prefix, param, query))
}

fn check_rate(
    api: &ApiState,
    route: &Route,
    verb: Verb,
    query: Query<'_>,
    caller: &Caller,
) -> Result<(), ApiError> {
    let class = match route.policy.rate {
        Rate::Exempt => return Ok(()),
        rate if rate.is_left_to_handler(verb, query) => return Ok(()),
        Rate::RpcOnly => None,
        Rate::ByMethod | Rate::ExceptLocks(_) if route.writes(verb) => Some(RateClass::Write),
        Rate::ByMethod | Rate::ExceptLocks(_) => Some(RateClass::Read),
    };
    api.admit_rate(caller.is_member(), class)
}
