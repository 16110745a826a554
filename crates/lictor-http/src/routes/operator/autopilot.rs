//! Handlers for `/v1/operator/autopilot`: the autopilot configuration and the health of the servers.

use std::time::{Duration, SystemTime};

use hyper::StatusCode;
use lictor_node::{AutopilotConfig, DiskStatus, describe_promotion_blocker};
use lictor_proto::go_compat;
use lictor_proto::go_json::{self, DecodeError, Object};
use lictor_telemetry::{MetricKind, MetricsEncoder};
use serde_json::{Map, Value, json};

use super::{ClusterView, ServerView};
use crate::request::acl::{Access, Resource};
use crate::request::api_state::ApiState;
use crate::request::context::{RequestContext, Verb};
use crate::response::error::ApiError;
use crate::response::reply::Reply;

const BODY_MAX_BYTES: usize = 64 * 1024;
/// How long a scrape of the metrics waits for the leader's health report.
const METRICS_TIMEOUT: Duration = Duration::from_secs(1);

/// Handles `GET` and `PUT /v1/operator/autopilot/configuration`.
pub(crate) async fn configuration(ctx: RequestContext) -> Result<Reply, ApiError> {
    let options = ctx.read_options()?;
    if ctx.verb == Verb::Put {
        return set(ctx).await;
    }
    ctx.authorize(Resource::Operator, Access::Read)?;
    ctx.read_barrier(options.consistency).await?;
    let autopilot = ctx.api.node.autopilot_config();
    let membership = ctx.api.node.membership();
    let (created, modified) = membership
        .autopilot()
        .map_or((0, 0), |row| (row.create_index, row.modify_index));
    Ok(Reply::json(&json!({
        "CleanupDeadServers": autopilot.cleanup_dead_servers,
        "LastContactThreshold": duration(autopilot.last_contact_threshold),
        "MaxTrailingLogs": autopilot.max_trailing_logs,
        "MinQuorum": autopilot.min_quorum,
        "ServerStabilizationTime": duration(autopilot.server_stabilization_time),
        "RedundancyZoneTag": autopilot.redundancy_zone_tag,
        "DisableUpgradeMigration": autopilot.disable_upgrade_migration,
        "UpgradeVersionTag": autopilot.upgrade_version_tag,
        "CreateIndex": created,
        "ModifyIndex": modified,
    })))
}

async fn set(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    let permit = ctx.permit(Resource::Operator)?;
    let body = ctx.body(BODY_MAX_BYTES).await?;
    let bad = |cause: String| ApiError::bad_request(format!("Error parsing autopilot config: {cause}"));
    let value = go_json::parse(&body).map_err(bad)?;
    let autopilot = decode_config(value).map_err(|error| bad(error.to_string()))?;
    let cas = match ctx.query().get("cas") {
        None => None,
        Some(text) if text.is_empty() => None,
        Some(text) => {
            let parsed = go_compat::parse_uint(&text);
            Some(parsed.map_err(|cause| ApiError::bad_request(format!("Error parsing cas value: {cause}")))?)
        }
    };
    let done = ctx.api.node.set_autopilot(&permit, &autopilot, cas).await??;
    Ok(Reply::json(&done))
}

/// Decodes an autopilot configuration. Omitted fields take their default values.
fn decode_config(value: Value) -> Result<AutopilotConfig, DecodeError> {
    let mut object = Object::new(value, "AutopilotConfiguration")?;
    let default = AutopilotConfig::default();
    let mut flag = |name, default| match object.take(name) {
        None => Ok(default),
        Some(Value::Bool(flag)) => Ok(flag),
        Some(other) => Err(type_error(&other, name, "bool")),
    };
    let cleanup_dead_servers = flag("CleanupDeadServers", default.cleanup_dead_servers)?;
    let disable_upgrade_migration = flag("DisableUpgradeMigration", false)?;
    let max_trailing_logs = match object.take("MaxTrailingLogs") {
        None => default.max_trailing_logs,
        Some(value) => value
            .as_u64()
            .ok_or_else(|| type_error(&value, "MaxTrailingLogs", "uint64"))?,
    };
    let min_quorum = match object.take("MinQuorum") {
        None => default.min_quorum,
        Some(value) => value
            .as_u64()
            .and_then(|number| u32::try_from(number).ok())
            .ok_or_else(|| type_error(&value, "MinQuorum", "uint"))?,
    };
    // No server could meet a threshold of zero, so zero and negative durations select the default.
    let mut time = |name, default: Duration| {
        let nanos = object.duration(name)?;
        Ok(u64::try_from(nanos)
            .ok()
            .filter(|nanos| *nanos > 0)
            .map_or(default, Duration::from_nanos))
    };
    let last_contact_threshold = time("LastContactThreshold", default.last_contact_threshold)?;
    let server_stabilization_time = time("ServerStabilizationTime", default.server_stabilization_time)?;
    let redundancy_zone_tag = object.string("RedundancyZoneTag")?;
    let upgrade_version_tag = object.string("UpgradeVersionTag")?;
    // Clients that read the configuration and write it back also send the read-only indexes.
    object.skip(&["CreateIndex", "ModifyIndex"]);
    object.finish()?;
    Ok(AutopilotConfig {
        cleanup_dead_servers,
        last_contact_threshold,
        max_trailing_logs,
        min_quorum,
        server_stabilization_time,
        redundancy_zone_tag,
        disable_upgrade_migration,
        upgrade_version_tag,
    })
}

fn type_error(value: &Value, name: &str, expected: &'static str) -> DecodeError {
    go_json::type_error(value, &format!("AutopilotConfiguration.{name}"), expected)
}

/// Whether all servers are healthy, and how many more voters can fail without losing quorum.
struct HealthSummary {
    healthy: bool,
    failure_tolerance: usize,
}

impl HealthSummary {
    fn from_servers(servers: &ClusterView) -> Self {
        let voters = servers.iter().filter(|server| server.is_voter).count();
        let healthy_voters = servers
            .iter()
            .filter(|server| server.is_voter && server.health.healthy)
            .count();
        Self {
            healthy: servers.iter().all(|server| server.health.healthy),
            failure_tolerance: healthy_voters.saturating_sub(voters / 2 + 1),
        }
    }
}

/// Adds autopilot's gauges, which only servers report. A cluster whose leader does not respond is unhealthy.
pub(crate) async fn add_metrics(encoder: &mut MetricsEncoder, api: &ApiState) {
    let (node, mut servers) = (&api.node, None);
    let has_leader = node.reads().leader_contact().known_leader;
    if !node.is_client()
        && has_leader
        && let Ok(Ok(health_report)) = tokio::time::timeout(METRICS_TIMEOUT, node.server_health()).await
    {
        servers = Some(ClusterView {
            membership: node.membership(),
            health_report,
        });
    }
    let summary = servers.as_ref().map(HealthSummary::from_servers);
    for (name, help, value) in [
        (
            "consul.autopilot.healthy",
            "1 if the cluster has a leader and all servers are healthy, otherwise 0.",
            summary.as_ref().is_some_and(|summary| summary.healthy).into(),
        ),
        (
            "consul.autopilot.failure_tolerance",
            "Number of voters that can fail without the loss of the quorum.",
            summary.map_or(0, |summary| summary.failure_tolerance as u64),
        ),
        (
            "lictor.raft.has_leader",
            "1 if this server knows the leader, otherwise 0.",
            has_leader.into(),
        ),
    ] {
        let family = encoder.family(MetricKind::Gauge, name, help);
        if !node.is_client() {
            family.count(&[], value);
        }
    }
    let servers = servers.filter(|servers| servers.health_report.leader == node.raft_id().0);
    encoder.gauges(
        "lictor.autopilot.server_healthy",
        "1 if autopilot considers the server healthy, otherwise 0. Reported only by the leader.",
        "peer",
        servers
            .iter()
            .flat_map(ClusterView::iter)
            .map(|server| (server.row.name.as_str(), server.health.healthy.into())),
    );
}

/// Handles `GET /v1/operator/autopilot/health`. Responds with 429 if any server is unhealthy.
pub(crate) async fn health(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.read_options()?;
    ctx.authorize(Resource::Operator, Access::Read)?;
    let servers = ClusterView::fetch(&ctx).await?;
    let summary = HealthSummary::from_servers(&servers);
    let (now, version) = (SystemTime::now(), ctx.api.agent.version());
    let to_json = |server: ServerView<'_>| {
        let entry = json!({
            "ID": server.row.node_id,
            "Name": server.row.name,
            "Address": server.address,
            "SerfStatus": node_status(&server),
            "Version": version,
            "Leader": server.is_leader,
            "LastContact": last_contact(&server),
            "LastTerm": servers.health_report.term,
            "LastIndex": server.health.last_index,
            "Healthy": server.health.healthy,
            "Voter": server.is_voter,
            "StableSince": stable_since(&server, now),
        });
        with_extensions(entry, &server)
    };
    let entries: Vec<Value> = servers.iter().map(to_json).collect();
    let reply = Reply::json(&json!({
        "Healthy": summary.healthy,
        "FailureTolerance": summary.failure_tolerance,
        "Servers": entries,
    }));
    Ok(if summary.healthy {
        reply
    } else {
        reply.with_expected_status(StatusCode::TOO_MANY_REQUESTS)
    })
}

/// Handles `GET /v1/operator/autopilot/state`.
pub(crate) async fn state(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.read_options()?;
    ctx.authorize(Resource::Operator, Access::Read)?;
    let servers = ClusterView::fetch(&ctx).await?;
    let summary = HealthSummary::from_servers(&servers);
    let (now, version) = (SystemTime::now(), ctx.api.agent.version());
    let to_json = |server: ServerView<'_>| {
        let (status, kind) = match (server.is_leader, server.is_voter) {
            (true, _) => ("leader", "voter"),
            (false, true) => ("voter", "voter"),
            (false, false) => ("non-voter", "voter"),
        };
        let entry = json!({
            "ID": server.row.node_id,
            "Name": server.row.name,
            "Address": server.address,
            "NodeStatus": node_status(&server),
            "Version": version,
            "LastContact": last_contact(&server),
            "LastTerm": servers.health_report.term,
            "LastIndex": server.health.last_index,
            "Healthy": server.health.healthy,
            "StableSince": stable_since(&server, now),
            "ReadReplica": false,
            "Status": status,
            "Meta": {"consul-network-segment": "", "consul-version": version},
            "NodeType": kind,
        });
        (server.row.node_id.clone(), with_extensions(entry, &server))
    };
    let leader = servers.iter().find(|server| server.is_leader);
    let leader = leader
        .map(|server| server.row.node_id.clone())
        .unwrap_or_default();
    let votes = servers.iter().filter(|server| server.is_voter);
    let voters: Vec<_> = votes.map(|server| server.row.node_id.clone()).collect();
    Ok(Reply::json(&json!({
        "Healthy": summary.healthy,
        "FailureTolerance": summary.failure_tolerance,
        "OptimisticFailureTolerance": summary.failure_tolerance,
        "Servers": servers.iter().map(to_json).collect::<Map<_, _>>(),
        "Leader": leader,
        "Voters": voters,
    })))
}

/// Adds `NotPromotedReason` for a learner, and `DiskStatus` if the server is short of disk space. Consul's responses
/// have neither field.
fn with_extensions(mut entry: Value, server: &ServerView<'_>) -> Value {
    if let Some(reason) =
        describe_promotion_blocker(server.health.promotion_blocker()).filter(|_| !server.is_voter)
    {
        entry["NotPromotedReason"] = json!(reason);
    }
    entry["DiskStatus"] = match DiskStatus::from_code(server.health.disk_status.into()) {
        DiskStatus::Ok => return entry,
        DiskStatus::NearlyFull => json!("nearly-full"),
        DiskStatus::Full => json!("full"),
    };
    entry
}

fn node_status(server: &ServerView<'_>) -> &'static str {
    if server.health.alive { "alive" } else { "failed" }
}

/// Formats the time since the leader's last contact with `server`.
fn last_contact(server: &ServerView<'_>) -> String {
    let elapsed = server.health.last_contact_ms.map(Duration::from_millis);
    elapsed.map_or_else(|| "never".to_owned(), duration)
}

fn stable_since(server: &ServerView<'_>, now: SystemTime) -> String {
    let since = now.checked_sub(Duration::from_millis(server.health.stable_ms));
    lictor_agent::rfc3339(since.unwrap_or(now))
}

fn duration(time: Duration) -> String {
    go_compat::format_duration(i64::try_from(time.as_nanos()).unwrap_or(i64::MAX))
}
