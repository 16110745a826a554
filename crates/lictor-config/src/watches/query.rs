//! Validates the parameters of a watch and translates them into an API request.

use lictor_client::{ApiRequest, strip_leading_slash};
use lictor_proto::go_compat::parse_bool;

/// The unvalidated parameters that select the data to watch. An empty value means that the parameter is not set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WatchParams {
    /// The watch type: `key`, `keyprefix`, `services`, `nodes`, `service`, `checks` or `event`.
    pub kind: String,
    /// The key, for type `key`.
    pub key: String,
    /// The key prefix, for type `keyprefix`.
    pub prefix: String,
    /// The service name, for types `service` and `checks`.
    pub service: String,
    /// The tags that service instances must have, for type `service`.
    pub tag: Vec<String>,
    /// A boolean in Go's syntax: whether to include only passing instances, for type `service`.
    pub passingonly: String,
    /// The check state, for type `checks`.
    pub state: String,
    /// The event name, for type `event`.
    pub name: String,
    /// A filter expression, for types `services`, `nodes`, `service` and `checks`.
    pub filter: String,
}

/// The reason the parameters of a watch are invalid. The messages are Consul's.
#[derive(Debug, thiserror::Error)]
pub enum WatchParamsError {
    /// The watch type is not set.
    #[error("Watch type must be specified")]
    MissingType,
    /// The named parameter is required for the watch type.
    #[error("Must specify a single {0} to watch")]
    MissingParameter(&'static str),
    /// A watch of checks selects both a service and a health status.
    #[error("Cannot specify service and state")]
    ServiceAndState,
    /// The watch type exists in Consul's API, but is not supported here.
    #[error("Type {0} is not supported in the CLI tool")]
    UnsupportedType(String),
    /// The watch type does not exist.
    #[error("Unsupported watch type: {0}")]
    UnknownType(String),
    /// The named parameters do not apply to the watch type.
    #[error("Invalid parameters: [{}]", .0.join(" "))]
    UnexpectedParameters(Vec<&'static str>),
    /// The value of `passingonly` is not a boolean.
    #[error("Failed to parse passingonly flag: strconv.ParseBool: parsing {0:?}: invalid syntax")]
    InvalidPassingOnly(String),
}

/// The API request that a watch repeats as a blocking query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchQuery {
    path: String,
    parameters: Vec<(&'static str, String)>,
    /// How to interpret the response.
    pub response_kind: ResponseKind,
}

impl WatchQuery {
    /// Returns the request, without an index.
    pub fn request(&self) -> ApiRequest {
        let request = ApiRequest::get(&self.path);
        (self.parameters.iter()).fold(request, |request, (name, value)| request.with(name, value))
    }
}

/// How the response body of a watch is interpreted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseKind {
    /// A list with at most one KV entry.
    Key,
    /// A list of KV entries, or 404 if there are none.
    Prefix,
    /// A list of recent user events, of which only the new ones are delivered.
    Events,
    /// Any other JSON, delivered unchanged.
    Any,
}

/// Builds the query for a watch.
///
/// # Errors
///
/// Returns an error if a parameter is missing, is invalid or does not apply to the watch type.
pub fn build_query(params: &WatchParams) -> Result<WatchQuery, WatchParamsError> {
    if params.kind.is_empty() {
        return Err(WatchParamsError::MissingType);
    }
    let require = |value: &str, parameter: &'static str| {
        if value.is_empty() {
            Err(WatchParamsError::MissingParameter(parameter))
        } else {
            Ok(value.to_owned())
        }
    };
    let (allowed, path, response_kind): (&[&str], _, _) = match params.kind.as_str() {
        "key" => (
            &["key"],
            format!("kv/{}", strip_leading_slash(&require(&params.key, "key")?)),
            ResponseKind::Key,
        ),
        "keyprefix" => (
            &["prefix"],
            format!("kv/{}", strip_leading_slash(&require(&params.prefix, "prefix")?)),
            ResponseKind::Prefix,
        ),
        "services" => (&["filter"], "catalog/services".to_owned(), ResponseKind::Any),
        "nodes" => (&["filter"], "catalog/nodes".to_owned(), ResponseKind::Any),
        "service" => (
            &["service", "tag", "passingonly", "filter"],
            format!("health/service/{}", require(&params.service, "service")?),
            ResponseKind::Any,
        ),
        "checks" => (
            &["service", "state", "filter"],
            match (params.service.as_str(), params.state.as_str()) {
                ("", "") => "health/state/any".to_owned(),
                ("", state) => format!("health/state/{state}"),
                (service, "") => format!("health/checks/{service}"),
                _ => return Err(WatchParamsError::ServiceAndState),
            },
            ResponseKind::Any,
        ),
        "event" => (&["name"], "event/list".to_owned(), ResponseKind::Events),
        "connect_roots" | "connect_leaf" | "agent_service" => {
            return Err(WatchParamsError::UnsupportedType(params.kind.clone()));
        }
        other => return Err(WatchParamsError::UnknownType(other.to_owned())),
    };
    let provided = [
        ("key", !params.key.is_empty()),
        ("prefix", !params.prefix.is_empty()),
        ("service", !params.service.is_empty()),
        ("tag", !params.tag.is_empty()),
        ("passingonly", !params.passingonly.is_empty()),
        ("state", !params.state.is_empty()),
        ("name", !params.name.is_empty()),
        ("filter", !params.filter.is_empty()),
    ];
    let invalid: Vec<_> = provided
        .iter()
        .filter(|(name, is_set)| *is_set && !allowed.contains(name))
        .map(|(name, _)| *name)
        .collect();
    if !invalid.is_empty() {
        return Err(WatchParamsError::UnexpectedParameters(invalid));
    }
    Ok(WatchQuery {
        path,
        parameters: parameters(params, response_kind)?,
        response_kind,
    })
}

fn parameters(
    params: &WatchParams,
    response_kind: ResponseKind,
) -> Result<Vec<(&'static str, String)>, WatchParamsError> {
    let mut query = Vec::new();
    if response_kind == ResponseKind::Prefix {
        query.push(("recurse", String::new()));
    }
    if !params.name.is_empty() {
        query.push(("name", params.name.clone()));
    }
    if !params.passingonly.is_empty() {
        let passing = parse_bool(&params.passingonly)
            .ok_or_else(|| WatchParamsError::InvalidPassingOnly(params.passingonly.clone()))?;
        if passing {
            query.push(("passing", "1".to_owned()));
        }
    }
    query.extend(params.tag.iter().map(|tag| ("tag", tag.clone())));
    if !params.filter.is_empty() {
        query.push(("filter", params.filter.clone()));
    }
    Ok(query)
}
