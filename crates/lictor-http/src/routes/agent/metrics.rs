//! Handler for `GET /v1/agent/metrics`, which returns all metrics in Consul's JSON format or in Prometheus
//! format.

mod process;

use std::sync::atomic::Ordering;
use std::time::SystemTime;

use bytes::Bytes;
use hyper::header::HeaderValue;
use lictor_node::Queue;
use lictor_state::Area;
use lictor_telemetry::{Kind, Page};

use self::process::Process;
use super::info::{hostname, may_read};
use crate::answer::error::ApiError;
use crate::answer::reply::Reply;
use crate::request::ctx::Ctx;
use crate::request::shared::Shared;

/// Content type of the Prometheus text exposition format.
const TEXT_FORMAT: HeaderValue = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

/// Handles `GET /v1/agent/metrics`. Responds with JSON, or with Prometheus text for `?format=prometheus`.
pub(crate) async fn metrics(ctx: Ctx) -> Result<Reply, ApiError> {
    may_read(&ctx)?;
    let process = tokio::task::spawn_blocking(|| (hostname(), Process::read())).await;
    let (hostname, process) = process.map_err(|error| ApiError::internal(error.to_string()))?;
    let page = page(&ctx.shared, &process).await;
    if ctx.query().text("format").as_deref() == Some("prometheus") {
        return Ok(Reply::file(TEXT_FORMAT, Bytes::from(page.prometheus())));
    }
    let now = lictor_agent::timestamp(SystemTime::now());
    Ok(Reply::json(&page.json(
        &now,
        &hostname,
        ctx.shared.metrics.uptime(),
    )))
}

/// Collects the current values of all metrics.
pub(crate) async fn page(shared: &Shared, process: &Process) -> Page {
    let mut page = Page::default();
    add_state(&mut page, shared);
    add_watches(&mut page, shared);
    shared.node.add_metrics(&mut page).await;
    shared.metrics.add_to(&mut page);
    add_queues(&mut page, shared);
    add_rates(&mut page, shared);
    let slow = shared.node.slow_work().into_iter();
    page.counters(
        "lictor.slow_operations_total",
        "Total number of operations that took longer than slow_operation_threshold.",
        "operation",
        slow.chain([("request", shared.metrics.slow.get())]),
    );
    page.gauge(
        "consul.runtime.alloc_bytes",
        "Resident memory of the process, in bytes.",
        process.resident_bytes,
    );
    process.add_to(&mut page);
    let build = page.family(
        Kind::Gauge,
        "lictor.build_info",
        "Always 1. The version label gives the Lictor version.",
    );
    build.count(&[("version", env!("CARGO_PKG_VERSION"))], 1);
    page
}

/// Adds the gauges for the state store and the Raft indexes.
fn add_state(page: &mut Page, shared: &Shared) {
    let (status, view) = (shared.node.status(), shared.node.view());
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
            view.area_index(Area::Services).0,
        ),
        (
            "consul.state.sessions",
            "Number of active sessions.",
            count(view.sessions().count()),
        ),
    ];
    for (name, help, value) in gauges {
        page.gauge(name, help, value);
    }
}

fn add_watches(page: &mut Page, shared: &Shared) {
    let watches = shared.node.watches();
    let waiting = watches.waiters() as u64;
    page.gauge(
        "consul.watches.waiting",
        "Number of blocking queries currently waiting.",
        waiting,
    );
    page.gauge(
        "consul.rpc.queries_blocking",
        "Number of blocking queries currently waiting (Consul's name for this metric).",
        waiting,
    );
    page.counter(
        "lictor.watches.woken_total",
        "Total number of times that a change woke a blocking query.",
        watches.woken_total(),
    );
}

/// Adds the count of requests that exceeded `limits.request_limits`, under Consul's metric name.
fn add_rates(page: &mut Page, shared: &Shared) {
    page.counters(
        "consul.rpc.rate_limit.exceeded",
        "Total number of requests that exceeded a rate limit in request_limits.",
        "limit_type",
        shared.rates.exceeded(),
    );
}

/// Adds the depth, capacity and rejection count of every queue, labelled by queue name.
fn add_queues(page: &mut Page, shared: &Shared) {
    let (streams, streams_max) = shared.streams.depth();
    let streams = Queue {
        name: "event_streams",
        depth: streams,
        limit: Some(streams_max),
        refused: Some(shared.metrics.streams_refused.get()),
    };
    let answers = Queue {
        name: "streamed_responses",
        depth: shared.writers.load().answers.load(Ordering::Relaxed),
        limit: Some(shared.limits.long_answers_max),
        refused: Some(shared.metrics.answers_refused.get()),
    };
    let unsent = Queue {
        name: "unsent_bytes",
        depth: shared.writers.load().unsent_bytes.load(Ordering::Relaxed),
        limit: Some(shared.limits.unsent_max_bytes),
        refused: None,
    };
    let own = [streams, answers, unsent];
    let passed_on = shared.node.is_client().then(|| Queue {
        name: "forwarded",
        depth: shared.metrics.passed_on.load(Ordering::Relaxed),
        limit: None,
        refused: Some(shared.metrics.not_passed_on.get()),
    });
    let audit = shared.audit.as_ref().map(|audit| {
        let (depth, limit, lost) = audit.load();
        Queue {
            name: "audit_bytes",
            depth,
            limit: Some(limit),
            refused: Some(lost),
        }
    });
    let queues = shared.node.queues().into_iter().chain(own);
    let queues: Vec<_> = queues.chain(passed_on).chain(audit).collect();
    page.gauges(
        "lictor.queue.depth",
        "Number of items currently in the queue.",
        "queue",
        queues.iter().map(|queue| (queue.name, queue.depth as u64)),
    );
    page.gauges(
        "lictor.queue.capacity",
        "Maximum number of items in the queue. Queues without this metric are bounded by the \
         proposal or connection limit.",
        "queue",
        queues
            .iter()
            .filter_map(|queue| Some((queue.name, queue.limit? as u64))),
    );
    page.counters(
        "lictor.queue.refused_total",
        "Total number of items rejected because the queue was full.",
        "queue",
        queues
            .iter()
            .filter_map(|queue| Some((queue.name, queue.refused?))),
    );
}
