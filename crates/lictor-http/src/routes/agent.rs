//! Handlers for `/v1/agent`: the local agent and the services and checks registered with it.

mod checks;
mod health;
mod info;
mod members;
pub(crate) mod metrics;
mod monitor;
mod services;
mod token;

pub(crate) use checks::{
    checks, deregister as deregister_check, fail, pass, register as register_check, update, warn,
};
pub(crate) use health::{by_id, by_name};
pub(crate) use info::{agent_self, ca_roots, host, version};
pub(crate) use members::{force_leave, join, leave, members, reload};
pub(crate) use metrics::metrics;
pub(crate) use monitor::monitor;
pub(crate) use services::{
    deregister as deregister_service, maintenance as maintenance_service, node_maintenance,
    register as register_service, service, services,
};
pub(crate) use token::set as set_token;

use hyper::StatusCode;
use lictor_agent::{DefinitionError, Error, InvalidDefinition, LocalError, Secret};
use lictor_proto::go_json;

use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

/// Maximum body size of a service or check registration.
const BODY_MAX_BYTES: usize = 512 * 1024;

impl From<LocalError> for ApiError {
    fn from(error: LocalError) -> Self {
        let status = match error {
            LocalError::UnknownCheck(_) | LocalError::UnknownService(_) | LocalError::NoSuchService(_) => {
                StatusCode::NOT_FOUND
            }
            LocalError::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
            LocalError::ReservedCheckId(_) => StatusCode::BAD_REQUEST,
            LocalError::Full => return Self::too_many("local services and checks", error.to_string()),
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error.to_string())
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        match error {
            Error::Local(error) => error.into(),
            other => {
                tracing::error!(error = %other, "failed to persist service or check registration");
                Self::internal(other.to_string())
            }
        }
    }
}

impl From<DefinitionError> for ApiError {
    fn from(error: DefinitionError) -> Self {
        match error {
            DefinitionError::Invalid(InvalidDefinition::TooLarge(error)) => error.into(),
            _ => Self::bad_request(error.to_string()),
        }
    }
}

/// Returns the response to a change of `check`, or of any service or check if `check` is `None`, once the
/// change is in the catalog. Clients rely on this: sessions depend on the catalog's checks.
async fn reply_when_synced(ctx: &RequestContext, check: Option<&str>) -> Reply {
    ctx.api.agent.wait_for_sync(check).await;
    Reply::empty_json()
}

/// Reads the request body as JSON.
async fn json_body(ctx: &mut RequestContext) -> Result<serde_json::Value, ApiError> {
    let body = ctx.body(BODY_MAX_BYTES).await?;
    go_json::parse(&body).map_err(|cause| ApiError::decode(&cause))
}

/// Returns the token that a client agent uses to sync this registration to the catalog. It is empty on a
/// server, which needs no token.
fn token(ctx: &RequestContext) -> Secret {
    let secret = if ctx.api.node.is_client() {
        ctx.secret_for_servers()
    } else {
        ""
    };
    Secret(secret.to_owned())
}

/// Parses the `?enable` parameter that maintenance requests require.
fn enable(ctx: &RequestContext) -> Result<bool, ApiError> {
    match ctx.query().text("enable").as_deref() {
        None => Err(ApiError::bad_request("Missing value for enable")),
        Some(text) => lictor_proto::go_compat::parse_bool(text).ok_or_else(|| {
            ApiError::bad_request(format!(
                "Invalid value for enable: {}",
                lictor_proto::go_compat::quote(text.as_bytes())
            ))
        }),
    }
}
