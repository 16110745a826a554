//! Handler for `GET /v1/agent/metrics`, which returns all metrics in Consul's JSON format or in Prometheus
//! format.
//!
//! Recorded values are cumulative. The figures for an interval are differences between the collections that
//! [`run_sampler`] makes.

mod process;
mod sampler;
mod statsd_sinks;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use hyper::header::HeaderValue;
use lictor_node::QueueStats;
use lictor_state::WatchScope;
use lictor_telemetry::{HostnameUse, MetricKind, MetricsEncoder};

use self::process::ProcessStats;
pub(crate) use self::sampler::run_sampler;
use super::info::authorize_agent_read;
use crate::request::api_state::{ApiState, STREAMS_MAX};
use crate::request::context::RequestContext;
use crate::request::telemetry::INTERVAL;
use crate::response::error::ApiError;
use crate::response::reply::Reply;
use crate::routes::operator::add_autopilot_metrics;

/// Content type of the Prometheus text exposition format.
const PROMETHEUS_CONTENT_TYPE: HeaderValue =
    HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

/// Handles `GET /v1/agent/metrics`. Responds with JSON, or with Prometheus text if `?format=prometheus` or the
/// `Accept` header asks for it.
pub(crate) async fn metrics(ctx: RequestContext) -> Result<Reply, ApiError> {
    authorize_agent_read(&ctx)?;
    let api = &*ctx.api;
    if !ctx.accepts_prometheus && ctx.query().text("format").as_deref() != Some("prometheus") {
        let (timestamp, encoder) = collect_last_interval(api).await;
        return Ok(Reply::json(&encoder.json(&timestamp, INTERVAL)));
    }
    // Load the baseline first, so that it is older than the collection.
    let last_interval = api.metrics.last_interval.load_full();
    let mut encoder = collect_activity(api).await;
    let process = add_status(&mut encoder, api).await;
    if let Some(interval) = last_interval {
        encoder = encoder.with_quantiles_since(&interval.baseline);
    }
    let options = api.options();
    let mut names = options.telemetry.names.clone();
    // Consul has this format only with a retention time. Without one, no dashboard expects the host name.
    if options.telemetry.prometheus_retention.is_zero() {
        names.hostname = None;
    }
    let mut encoder = encoder.renamed(&names, HostnameUse::Both);
    // As in Consul, the `telemetry` settings do not apply to these metrics, and no other format has them.
    process.add_to(&mut encoder);
    Ok(Reply::file(
        PROMETHEUS_CONTENT_TYPE,
        Bytes::from(encoder.prometheus()),
    ))
}

/// Formats the metrics of a running HTTP server as text.
#[derive(Debug)]
pub struct MetricsDumper(Weak<ApiState>);

impl MetricsDumper {
    pub(crate) fn new(api: &Arc<ApiState>) -> Self {
        Self(Arc::downgrade(api))
    }

    /// Returns one line for each metric of the last ten-second interval, or `None` once the server has stopped.
    pub async fn dump(&self) -> Option<String> {
        let api = self.0.upgrade()?;
        let (timestamp, encoder) = collect_last_interval(&api).await;
        Some(encoder.dump(&timestamp))
    }
}

/// Returns the start of the last completed interval, and its events together with the current gauges. Until an
/// interval has completed, returns the current time and the events so far.
async fn collect_last_interval(api: &ApiState) -> (String, MetricsEncoder) {
    let (mut started, mut encoder) = (SystemTime::now(), collect_activity(api).await);
    add_status(&mut encoder, api).await;
    if let Some(interval) = api.metrics.last_interval.load_full() {
        (started, encoder) = (interval.started, encoder.with_events_of(&interval.events));
    }
    let encoder = encoder.renamed(&api.options().telemetry.names, HostnameUse::Included);
    (lictor_agent::timestamp(started), encoder)
}

/// Collects all counters, histograms and summaries, and the gauges that are cheap to read.
async fn collect_activity(api: &ApiState) -> MetricsEncoder {
    let mut encoder = MetricsEncoder::default();
    add_watches(&mut encoder, api);
    api.node.encode_metrics(&mut encoder).await;
    api.metrics.export(&mut encoder);
    api.connections.export(&mut encoder);
    for encode in &*api.metric_sources.lock() {
        encode(&mut encoder);
    }
    add_queues(&mut encoder, api);
    add_rates(&mut encoder, api);
    let slow = api.node.slow_counts().into_iter();
    encoder.counters(
        "lictor.slow_operations_total",
        "Total number of operations that took longer than slow_operation_threshold.",
        "operation",
        slow.chain([("request", api.metrics.slow.get())]),
    );
    encoder
}

/// Adds the gauges that need a pass over a table, a request to the leader or file I/O. Returns the statistics of
/// the process.
async fn add_status(encoder: &mut MetricsEncoder, api: &ApiState) -> ProcessStats {
    let process = tokio::task::spawn_blocking(ProcessStats::read)
        .await
        .unwrap_or_default();
    add_state(encoder, api);
    add_usage(encoder, api);
    add_autopilot_metrics(encoder, api).await;
    add_certificates(encoder, api);
    encoder.gauge(
        "consul.runtime.alloc_bytes",
        "Resident memory of the process, in bytes.",
        process.resident_bytes,
    );
    let help = "Always 1. The version label gives the version of Consul whose API this agent implements.";
    let version = encoder.family(MetricKind::Gauge, "consul.version", help);
    version.count(&[("version", api.agent.version()), ("pre_release", "")], 1);
    let help = "Always 1. The version label gives the Lictor version.";
    let build = encoder.family(MetricKind::Gauge, "lictor.build_info", help);
    build.count(&[("version", env!("CARGO_PKG_VERSION"))], 1);
    process
}

/// Adds Consul's usage gauges, which only servers report. Consul 1.14 has two names for each.
fn add_usage(encoder: &mut MetricsEncoder, api: &ApiState) {
    let view = api.node.view();
    let service_names: BTreeSet<_> = view.services().map(|service| &service.service).collect();
    let is_alive = |node: &str| {
        view.check(node, "serfHealth")
            .is_some_and(|check| check.status == "passing")
    };
    let gauges = [
        (
            ["consul.members.clients", "consul.consul.members.clients"],
            "Number of client agents that are alive.",
            api.node
                .client_agents()
                .iter()
                .filter(|agent| is_alive(&agent.node))
                .count(),
        ),
        (
            ["consul.members.servers", "consul.consul.members.servers"],
            "Number of servers that this server has heard from recently, including itself.",
            api.node.reachable_servers(),
        ),
        (
            ["consul.state.kv_entries", "consul.consul.state.kv_entries"],
            "Number of keys in the KV store.",
            view.kv_len(),
        ),
        (
            ["consul.state.nodes", "consul.consul.state.nodes"],
            "Number of nodes in the catalog.",
            view.nodes().count(),
        ),
        (
            [
                "consul.state.service_instances",
                "consul.consul.state.service_instances",
            ],
            "Number of service instances in the catalog.",
            view.services().count(),
        ),
        (
            ["consul.state.services", "consul.consul.state.services"],
            "Number of service names in the catalog.",
            service_names.len(),
        ),
    ];
    for (names, help, count) in gauges {
        for name in names {
            let datacenter = (!api.node.is_client()).then_some(api.node.identity().datacenter.as_str());
            encoder.gauges(
                name,
                help,
                "datacenter",
                datacenter.map(|datacenter| (datacenter, count as u64)),
            );
        }
    }
}

/// Adds the time until each of the agent's certificates expires.
#[expect(clippy::cast_precision_loss, reason = "Unix times are far below 2^53")]
fn add_certificates(encoder: &mut MetricsEncoder, api: &ApiState) {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs() as f64;
    let mut expiries = api.options().telemetry.https_expiries.clone();
    expiries.extend(api.node.certificate_expiries());
    let help = "Seconds until a certificate or CA of this agent expires. Negative once it has expired.";
    let all = encoder.family(MetricKind::Gauge, "lictor.tls.certificate_expiry_seconds", help);
    for (certificate, expires_at) in &expiries {
        all.number(&[("certificate", certificate)], *expires_at as f64 - now);
    }
    let help =
        "Seconds until the certificate for connections between agents expires, or else that for HTTPS.";
    let own = encoder.family(MetricKind::Gauge, "consul.agent.tls.cert.expiry", help);
    if let Some(expires_at) = ["auto_encrypt", "internal_rpc", "https"]
        .iter()
        .find_map(|kind| expiries.get(kind))
    {
        own.number(&[], *expires_at as f64 - now);
    }
}

/// Adds the gauges for the state store and the Raft indexes.
fn add_state(encoder: &mut MetricsEncoder, api: &ApiState) {
    let (status, view) = (api.node.status(), api.node.view());
    let count = |count: usize| count as u64;
    let gauges = [
        (
            "consul.kv.entries",
            "Number of keys in the KV store.",
            count(view.kv_len()),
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

/// Adds Consul's counters of RPCs, and of the requests that exceeded `limits.request_limits`.
fn add_rates(encoder: &mut MetricsEncoder, api: &ApiState) {
    let refused = api.rate_limiter.exceeded_total() + api.forwarding.refused.get();
    api.metrics.export_rpcs(encoder, !api.node.is_client(), refused);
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
        depth: api.forwarding.in_flight.load(Ordering::Relaxed),
        limit: None,
        rejected: Some(api.forwarding.refused.get()),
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
