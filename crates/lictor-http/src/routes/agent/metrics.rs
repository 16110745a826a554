//! Handler for `GET /v1/agent/metrics`, which returns all metrics in Consul's JSON format or in Prometheus
//! format.

mod process;

use std::sync::atomic::Ordering;
use std::time::SystemTime;

use bytes::Bytes;
use hyper::header::HeaderValue;
use lictor_node::QueueStats;
use lictor_state::WatchScope;
use lictor_telemetry::{MetricKind, MetricsEncoder};

use self::process::ProcessStats;
use super::info::{authorize_agent_read, hostname};
use crate::request::api_state::{ApiState, STREAMS_MAX};
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

/// Content type of the Prometheus text exposition format.
const PROMETHEUS_CONTENT_TYPE: HeaderValue =
    HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

/// Handles `GET /v1/agent/metrics`. Responds with JSON, or with Prometheus text for `?format=prometheus`.
pub(crate) async fn metrics(ctx: RequestContext) -> Result<Reply, ApiError> {
    authorize_agent_read(&ctx)?;
    let process = tokio::task::spawn_blocking(|| (hostname(), ProcessStats::read())).await;
    let (hostname, process) = process.map_err(|error| ApiError::internal(error.to_string()))?;
    let encoder = collect_metrics(&ctx.api, &process).await;
    if ctx.query().text("format").as_deref() == Some("prometheus") {
        return Ok(Reply::file(
            PROMETHEUS_CONTENT_TYPE,
            Bytes::from(encoder.prometheus()),
        ));
    }
    let now = lictor_agent::timestamp(SystemTime::now());
    Ok(Reply::json(&encoder.json(
        &now,
        &hostname,
        ctx.api.metrics.uptime(),
    )))
}

/// Collects the current values of all metrics.
pub(crate) async fn collect_metrics(api: &ApiState, process: &ProcessStats) -> MetricsEncoder {
    let mut encoder = MetricsEncoder::default();
    add_state(&mut encoder, api);
    add_watches(&mut encoder, api);
    api.node.encode_metrics(&mut encoder).await;
    api.metrics.export(&mut encoder);
    add_queues(&mut encoder, api);
    add_rates(&mut encoder, api);
    let slow = api.node.slow_counts().into_iter();
    encoder.counters(
        "lictor.slow_operations_total",
        "Total number of operations that took longer than slow_operation_threshold.",
        "operation",
        slow.chain([("request", api.metrics.slow.get())]),
    );
    encoder.gauge(
        "consul.runtime.alloc_bytes",
        "Resident memory of the process, in bytes.",
        process.resident_bytes,
    );
    process.add_to(&mut encoder);
    let build = encoder.family(
        MetricKind::Gauge,
        "lictor.build_info",
        "Always 1. The version label gives the Lictor version.",
    );
    build.count(&[("version", env!("CARGO_PKG_VERSION"))], 1);
    encoder
}

/// Adds the gauges for the state store and the Raft indexes.
fn add_state(encoder: &mut MetricsEncoder, api: &ApiState) {
    let (status, view) = (api.node.status(), api.node.view());
    let count = |count: usize| count as u64;
    let keys = count(view.kv_len());
    let gauges = [
        ("consul.kv.entries", "Number of keys in the KV store.", keys),
        (
            "consul.state.kv_entries",
            "Number of keys in the KV store (Consul's name for this metric).",
            keys,
        ),
        (
            "consul.raft.appliedIndex",
            "Index of the last applied Raft log entry.",
            status.applied.0,
        ),
        (
            "consul.raft.applied_index",
            "Index of the last applied Raft log entry (Consul's name for this metric).",
            status.applied.0,
        ),
        (
            "consul.raft.commitIndex",
            "Index of the last committed Raft log entry.",
            status.commit.0,
        ),
        (
            "consul.raft.lastIndex",
            "Index of the last entry in the Raft log.",
            status.last.0,
        ),
        (
            "consul.raft.last_index",
            "Index of the last entry in the Raft log (Consul's name for this metric).",
            status.last.0,
        ),
        ("consul.raft.term", "Current Raft term.", status.term.0),
        (
            "consul.server.isLeader",
            "1 if this server is the leader, otherwise 0.",
            status.is_leader.into(),
        ),
        (
            "consul.state.checks",
            "Number of health checks in the catalog.",
            count(view.checks().count()),
        ),
        (
            "consul.state.nodes",
            "Number of nodes in the catalog.",
            count(view.nodes().count()),
        ),
        (
            "consul.state.service_instances",
            "Number of service instances in the catalog.",
            count(view.services().count()),
        ),
        (
            "consul.state.services.index",
            "Index of the last change to any service in the catalog.",
            view.scope_index(WatchScope::Services).0,
        ),
        (
            "consul.state.sessions",
            "Number of active sessions.",
            count(view.sessions().count()),
        ),
    ];
    for (name, help, value) in gauges {
        encoder.gauge(name, help, value);
    }
}

fn add_watches(encoder: &mut MetricsEncoder, api: &ApiState) {
    let watches = api.node.watches();
    let waiting = watches.waiters() as u64;
    encoder.gauge(
        "consul.watches.waiting",
        "Number of blocking queries currently waiting.",
        waiting,
    );
    encoder.gauge(
        "consul.rpc.queries_blocking",
        "Number of blocking queries currently waiting (Consul's name for this metric).",
        waiting,
    );
    encoder.counter(
        "lictor.watches.woken_total",
        "Total number of times that a change woke a blocking query.",
        watches.woken_total(),
    );
}

/// Adds the count of requests that exceeded `limits.request_limits`, under Consul's metric name.
fn add_rates(encoder: &mut MetricsEncoder, api: &ApiState) {
    encoder.counters(
        "consul.rpc.rate_limit.exceeded",
        "Total number of requests that exceeded a rate limit in request_limits.",
        "limit_type",
        api.rate_limiter.exceeded(),
    );
}

/// Adds the depth, capacity and rejection count of every queue, labelled by queue name.
fn add_queues(encoder: &mut MetricsEncoder, api: &ApiState) {
    let streams = QueueStats {
        name: "event_streams",
        depth: api.streams.total(),
        limit: Some(STREAMS_MAX),
        rejected: Some(api.metrics.streams_refused.get()),
    };
    let responses = QueueStats {
        name: "streamed_responses",
        depth: api.writer_pool.load().responses.total(),
        limit: Some(api.limits.streamed_responses_max),
        rejected: Some(api.metrics.responses_refused.get()),
    };
    let unsent = QueueStats {
        name: "unsent_bytes",
        depth: api.writer_pool.load().unsent_bytes.total(),
        limit: Some(api.limits.unsent_max_bytes),
        rejected: None,
    };
    let http_queues = [streams, responses, unsent];
    let forwarded = api.node.is_client().then(|| QueueStats {
        name: "forwarded",
        depth: api.metrics.forwarded.load(Ordering::Relaxed),
        limit: None,
        rejected: Some(api.metrics.forwards_refused.get()),
    });
    let audit = api.audit.as_ref().map(|audit| {
        let (depth, limit, lost) = audit.load();
        QueueStats {
            name: "audit_bytes",
            depth,
            limit: Some(limit),
            rejected: Some(lost),
        }
    });
    let queues = api.node.queues().into_iter().chain(http_queues);
    let queues: Vec<_> = queues.chain(forwarded).chain(audit).collect();
    encoder.gauges(
        "lictor.queue.depth",
        "Number of items currently in the queue.",
        "queue",
        queues.iter().map(|queue| (queue.name, queue.depth as u64)),
    );
    encoder.gauges(
        "lictor.queue.capacity",
        "Maximum number of items in the queue. Queues without this metric are bounded by the \
         proposal or connection limit.",
        "queue",
        queues
            .iter()
            .filter_map(|queue| Some((queue.name, queue.limit? as u64))),
    );
    encoder.counters(
        "lictor.queue.refused_total",
        "Total number of items rejected because the queue was full.",
        "queue",
        queues
            .iter()
            .filter_map(|queue| Some((queue.name, queue.rejected?))),
    );
}
