//! Handler for `GET /v1/agent/metrics`, and the metrics that the API contributes to `lictor-metrics`.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use hyper::header::HeaderValue;
use lictor_metrics::{INTERVAL, Source};
use lictor_node::{NodeReader, QueueStats};
use lictor_proto::settings::TelemetrySettings;
use lictor_telemetry::{MetricKind, MetricsEncoder};

use super::info::authorize_agent_read;
use crate::request::api_state::ApiState;
use crate::request::context::RequestContext;
use crate::request::response_cache::RENDERED_MAX_BYTES;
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
        let (started, encoder) = api.collector.last_interval(api).await;
        return Ok(Reply::json(
            &encoder.json(&lictor_agent::timestamp(started), INTERVAL),
        ));
    }
    let text = api.collector.prometheus(api).await;
    Ok(Reply::file(PROMETHEUS_CONTENT_TYPE, Bytes::from(text)))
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
        let (started, encoder) = api.collector.last_interval(&*api).await;
        Some(encoder.dump(&lictor_agent::timestamp(started)))
    }
}

impl Source for ApiState {
    fn node(&self) -> &NodeReader {
        &self.node
    }

    fn settings(&self) -> TelemetrySettings {
        self.options().telemetry.clone()
    }

    fn https_expiries(&self) -> BTreeMap<&'static str, i64> {
        self.options().https_expiries.clone()
    }

    fn add_activity(&self, encoder: &mut MetricsEncoder) {
        self.metrics.export(encoder);
        self.connections.export(encoder);
        self.response_cache.export(encoder);
        self.datacenters.export(&self.node, encoder);
        for encode in &*self.metric_sources.lock() {
            encode(encoder);
        }
        encoder.counter(
            "lictor.client.direct_requests_total",
            "Total number of requests that this client agent sent to the leader instead of its upstream server.",
            self.forwarding.direct.get(),
        );
        encoder.counter(
            "lictor.client.direct_fallbacks_total",
            "Total number of requests that this client agent sent to the leader, and then repeated at its upstream server.",
            self.forwarding.direct_fallbacks.get(),
        );
        let refused = self.rate_limiter.exceeded_total() + self.forwarding.refused.get();
        self.metrics.export_rpcs(encoder, !self.node.is_client(), refused);
        encoder.counters(
            "consul.rpc.rate_limit.exceeded",
            "Total number of requests that exceeded a rate limit in request_limits.",
            "limit_type",
            self.rate_limiter.exceeded(),
        );
        let slow = self.node.slow_counts().into_iter();
        encoder.counters(
            "lictor.slow_operations_total",
            "Total number of operations that took longer than slow_operation_threshold.",
            "operation",
            slow.chain([("request", self.metrics.slow.get())]),
        );
    }

    async fn add_status(&self, encoder: &mut MetricsEncoder) {
        add_autopilot_metrics(encoder, self).await;
        let help = "Always 1. The version label gives the version of Consul whose API this agent implements.";
        let version = encoder.family(MetricKind::Gauge, "consul.version", help);
        version.count(&[("version", self.agent.version()), ("pre_release", "")], 1);
    }

    fn queues(&self) -> Vec<QueueStats> {
        let responses = QueueStats {
            name: "streamed_responses",
            depth: self.writer_pool.load().responses.total(),
            limit: Some(self.limits.streamed_responses_max),
            rejected: Some(self.metrics.responses_refused.get()),
        };
        let unsent = QueueStats {
            name: "unsent_bytes",
            depth: self.writer_pool.load().unsent_bytes.total(),
            limit: Some(self.limits.unsent_max_bytes),
            rejected: None,
        };
        let rendered = self
            .response_cache
            .memory
            .stats("rendered_bytes", RENDERED_MAX_BYTES);
        let http_queues = self
            .quota_stats()
            .into_iter()
            .chain([responses, unsent, rendered]);
        let forwarded = self.node.is_client().then(|| QueueStats {
            name: "forwarded",
            depth: self.forwarding.in_flight.load(Ordering::Relaxed),
            limit: None,
            rejected: Some(self.forwarding.refused.get()),
        });
        let audit = self.audit.as_ref().map(|audit| {
            let (depth, limit, lost) = audit.load();
            QueueStats {
                name: "audit_bytes",
                depth,
                limit: Some(limit),
                rejected: Some(lost),
            }
        });
        http_queues.chain(forwarded).chain(audit).collect()
    }
}
