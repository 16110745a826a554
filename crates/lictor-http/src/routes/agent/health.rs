//! Handlers for `/v1/agent/health/service`, which report the health of local services as an HTTP status code.

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{HeaderName, HeaderValue};
use lictor_proto::v1::{CheckRow, ServiceRow};

use crate::request::acl::{Access, Resource};
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;
use crate::wire::agent_json::{AgentService, HealthCheck, ServiceStatus};

const X_REASON: HeaderName = HeaderName::from_static("x-consul-reason");

/// Aggregated health status, in ascending order of severity. Maintenance overrides all other statuses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AggregatedStatus {
    Passing,
    Warning,
    Critical,
    Maintenance,
}

impl AggregatedStatus {
    fn from_checks<'a>(checks: impl Iterator<Item = &'a CheckRow>) -> Self {
        let health = |check: &CheckRow| match (check.r#type.as_str(), check.status.as_str()) {
            ("maintenance", _) => Self::Maintenance,
            (_, "passing") => Self::Passing,
            (_, "warning") => Self::Warning,
            _ => Self::Critical,
        };
        checks.map(health).max().unwrap_or(Self::Passing)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Warning => "warning",
            Self::Critical => "critical",
            Self::Maintenance => "maintenance",
        }
    }

    fn status(self) -> StatusCode {
        match self {
            Self::Passing => StatusCode::OK,
            Self::Warning => StatusCode::TOO_MANY_REQUESTS,
            Self::Critical | Self::Maintenance => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

/// Handles `GET /v1/agent/health/service/id/:id`.
pub(crate) async fn by_id(ctx: RequestContext) -> Result<Reply, ApiError> {
    let id = ctx.param_text();
    if id.is_empty() {
        return Err(ApiError::internal("Missing serviceID"));
    }
    ctx.reject_enterprise_params()?;
    let Some(service) = ctx.api.agent.service(&id) else {
        let reason = format!("ServiceId {id} not found");
        let not_found = ServiceStatus {
            aggregated_status: "critical",
            service: None,
            checks: None,
        };
        let reply = if wants_text(&ctx) {
            plain_text(reason.clone())
        } else {
            Reply::json(&not_found)
        };
        return Ok(with_reason(reply, StatusCode::NOT_FOUND, &reason));
    };
    ctx.authz()
        .authorize_stored(Resource::Service(&service.service))?;
    let all = ctx.api.agent.checks();
    let checks: Vec<&CheckRow> = checks_for(&all, &service).collect();
    let health = AggregatedStatus::from_checks(checks.iter().copied());
    let reply = if wants_text(&ctx) {
        plain_text(health.name())
    } else {
        Reply::json(&service_status(&ctx, &service, health, &checks))
    };
    Ok(with_reason(reply, health.status(), health.name()))
}

/// Handles `GET /v1/agent/health/service/name/:name`: reports the worst status among the local instances.
pub(crate) async fn by_name(ctx: RequestContext) -> Result<Reply, ApiError> {
    let name = ctx.param_text();
    if name.is_empty() {
        return Err(ApiError::internal("Missing service Name"));
    }
    ctx.reject_enterprise_params()?;
    ctx.authorize(Resource::Service(&name), Access::Read)?;
    let all = ctx.api.agent.checks();
    let services: Vec<_> = ctx
        .api
        .agent
        .services()
        .into_iter()
        .filter(|service| *service.service == *name)
        .collect();
    if services.is_empty() {
        let reason = format!("ServiceName {name} Not Found");
        let reply = if wants_text(&ctx) {
            plain_text(reason.clone())
        } else {
            Reply::json_bytes(&b"[]"[..])
        };
        return Ok(with_reason(reply, StatusCode::NOT_FOUND, &reason));
    }
    let mut worst = AggregatedStatus::Passing;
    let mut list = Vec::with_capacity(services.len());
    for service in &services {
        let checks: Vec<&CheckRow> = checks_for(&all, service).collect();
        let health = AggregatedStatus::from_checks(checks.iter().copied());
        worst = worst.max(health);
        list.push(service_status(&ctx, service, health, &checks));
    }
    let reply = if wants_text(&ctx) {
        plain_text(worst.name())
    } else {
        Reply::json(&list)
    };
    Ok(with_reason(reply, worst.status(), worst.name()))
}

/// Returns the checks that affect `service`: its own checks and all node checks.
fn checks_for<'a>(
    all: &'a [std::sync::Arc<CheckRow>],
    service: &'a ServiceRow,
) -> impl Iterator<Item = &'a CheckRow> {
    let applies = |check: &&CheckRow| check.service_id.is_empty() || check.service_id == service.id;
    all.iter().map(|check| &**check).filter(applies)
}

fn service_status<'a>(
    ctx: &'a RequestContext,
    service: &'a ServiceRow,
    health: AggregatedStatus,
    checks: &[&'a CheckRow],
) -> ServiceStatus<'a> {
    // Node checks count towards the status, on which load balancers rely, even if the token cannot read them.
    let node = Resource::Node(&ctx.api.node.identity().node);
    let readable = checks
        .iter()
        .filter(|check| !check.service_id.is_empty() || ctx.authz().can_read(node));
    ServiceStatus {
        aggregated_status: health.name(),
        service: Some(AgentService::from_row(
            service,
            &ctx.api.node.identity().datacenter,
        )),
        checks: Some(readable.map(|check| HealthCheck::from_row(check)).collect()),
    }
}

/// Builds a `text/plain` response. Unlike Consul's error responses, these endpoints send no charset.
fn plain_text(text: impl Into<Bytes>) -> Reply {
    Reply::file(HeaderValue::from_static("text/plain"), text.into())
}

fn wants_text(ctx: &RequestContext) -> bool {
    ctx.accepts_text || ctx.query().text("format").as_deref() == Some("text")
}

fn with_reason(reply: Reply, status: StatusCode, reason: &str) -> Reply {
    let reply = reply.with_expected_status(status);
    match HeaderValue::from_str(reason) {
        Ok(reason) => reply.with_header(X_REASON, reason),
        // Omit the header if the service name contains control characters.
        Err(_) => reply,
    }
}
