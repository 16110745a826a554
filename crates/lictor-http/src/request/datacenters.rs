//! The connections to other datacenters, and the rules for the requests that leave this one.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::{BodyExt as _, Limited};
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper::{Request, StatusCode};
use lictor_http_transport::UnreadBody;
use lictor_node::{Destination, NodeReader, OutgoingWrite, RemoteDatacenter};
use lictor_proto::limits::SIZE_SETTING_MAX_BYTES;
use lictor_proxy::{
    BodyBudget, ForwardedRequest, ForwardedWrite, Proxy, ProxyMetrics, ReplayBody, RequestClass, WritesSince,
};
use lictor_telemetry::{Counter, MetricKind, MetricsEncoder};
use parking_lot::RwLock;

use crate::request::limits::Limits;
use crate::request::query_string::Query;
use crate::response::quota::Quota;

/// An agent with `translate_wan_addrs` adds this query parameter, with the name of its own datacenter. It is not a
/// header, because caches are keyed by the query, and must keep translated and untranslated responses apart.
pub(crate) const TRANSLATE_PARAM: &str = "lictor-translate-for";
/// Header with the `kv_max_value_size` and `txn_max_req_len` of the forwarding datacenter, in bytes and separated by a dot.
pub(crate) const X_SIZE_LIMITS: HeaderName = HeaderName::from_static("x-lictor-size-limits");
/// Maximum size of a response that [`send_to_all`] reads.
const RESPONSE_MAX_BYTES: usize = 1 << 20;

/// The connections and limits for the requests to one destination.
#[derive(Debug)]
pub(crate) struct Pool {
    pub(crate) proxy: Proxy,
    pub(crate) bodies: BodyBudget,
    /// The forwarded requests in flight, by request class and token.
    pub(crate) quotas: [Quota; RequestClass::ALL.len()],
    pub(crate) metrics: Arc<ProxyMetrics>,
    /// The other datacenter that this pool connects to. `None` for a client agent's pool to its upstream server.
    pub(crate) datacenter: Option<Arc<RemoteDatacenter>>,
    pub(crate) requests: Counter,
    /// Number of requests that got no response from the destination.
    pub(crate) failures: Counter,
}

/// A server's pools for the other datacenters. Each is created by its first request.
#[derive(Debug, Default)]
pub(crate) struct Datacenters {
    pools: RwLock<HashMap<Arc<str>, Arc<Pool>>>,
    is_stopping: AtomicBool,
}

/// The limits on the size of a write, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SizeLimits {
    pub(crate) value_bytes: usize,
    pub(crate) txn_bytes: usize,
}

/// The response of one datacenter to [`send_to_all`]: its body if the status is 200, or else an error text.
pub(crate) type DatacenterResponse = (Arc<str>, Result<Bytes, String>);

impl Pool {
    /// Must be called within the runtime that will drive the connections.
    pub(crate) fn new(
        destination: Destination,
        metrics: Arc<ProxyMetrics>,
        datacenter: Option<Arc<RemoteDatacenter>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            proxy: Proxy::new(destination, Arc::clone(&metrics)),
            bodies: BodyBudget::default(),
            quotas: Default::default(),
            metrics,
            datacenter,
            requests: Counter::default(),
            failures: Counter::default(),
        })
    }

    fn is_listed(&self) -> bool {
        self.datacenter
            .as_ref()
            .is_some_and(|datacenter| datacenter.is_listed())
    }
}

impl Datacenters {
    /// Returns the pool for the datacenter with exactly this name, or `None` if no such datacenter is listed. Must be called on
    /// an HTTP worker, which then drives the connections of a new pool.
    pub(crate) fn pool(&self, node: &NodeReader, name: &str) -> Option<Arc<Pool>> {
        if let Some(pool) = self.pools.read().get(name).filter(|pool| pool.is_listed()) {
            return Some(Arc::clone(pool));
        }
        let datacenter = node.datacenter(name)?;
        let mut pools = self.pools.write();
        pools.retain(|_, pool| pool.is_listed());
        let pool = pools.entry(Arc::clone(datacenter.name())).or_insert_with(|| {
            Pool::new(
                Destination::datacenter(Arc::clone(&datacenter)),
                Arc::default(),
                Some(datacenter),
            )
        });
        if self.is_stopping.load(Ordering::SeqCst) {
            pool.proxy.stop();
        }
        Some(Arc::clone(pool))
    }

    /// Aborts the blocking requests, and stops retrying. Called at shutdown.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        self.pools.read().values().for_each(|pool| pool.proxy.stop());
    }

    /// Closes the connections to the datacenters that are no longer listed.
    pub(crate) fn expire(&self) {
        self.pools.write().retain(|_, pool| pool.is_listed());
    }

    /// Writes the metrics of each other datacenter.
    pub(crate) fn export(&self, node: &NodeReader, encoder: &mut MetricsEncoder) {
        let mut datacenters = node.datacenters();
        datacenters.sort_by(|a, b| a.name().cmp(b.name()));
        let pools = self.pools.read();
        let mut export =
            |kind, name, help, value: &dyn Fn(&RemoteDatacenter, Option<&Pool>) -> Option<f64>| {
                let family = encoder.family(kind, name, help);
                for datacenter in &datacenters {
                    if let Some(value) = value(datacenter, pools.get(datacenter.name()).map(|pool| &**pool)) {
                        family.number(&[("destination", datacenter.name())], value);
                    }
                }
            };
        #[expect(clippy::cast_precision_loss, reason = "metrics are floating-point numbers")]
        let count = |pool: Option<&Pool>, count: fn(&Pool) -> u64| Some(pool.map_or(0, count) as f64);
        export(
            MetricKind::Gauge,
            "lictor.datacenter.reachable",
            "Whether this server can forward requests to another datacenter (1) or fails them at once (0).",
            &|datacenter, _| Some(datacenter.outage().is_none().into()),
        );
        export(
            MetricKind::Gauge,
            "lictor.datacenter.has_leader",
            "Whether the server of another datacenter that this server uses knows a leader (1) or not (0).",
            &|datacenter, _| {
                Some(datacenter.link())
                    .filter(|link| link.chosen().is_some())
                    .map(|link| link.has_leader.into())
            },
        );
        export(
            MetricKind::Gauge,
            "lictor.datacenter.round_trip_seconds",
            "Smoothed round-trip time from this server to another datacenter.",
            &|datacenter, _| Some(datacenter.link().round_trip?.as_secs_f64()),
        );
        export(
            MetricKind::Gauge,
            "lictor.datacenter.requests_in_flight",
            "Number of HTTP requests that this server is forwarding to another datacenter.",
            &|_, pool| count(pool, |pool| pool.metrics.in_flight.load(Ordering::Relaxed) as u64),
        );
        export(
            MetricKind::Counter,
            "lictor.datacenter.requests_total",
            "Total number of HTTP requests for another datacenter that this server has received.",
            &|_, pool| count(pool, |pool| pool.requests.get()),
        );
        export(
            MetricKind::Counter,
            "lictor.datacenter.request_failures_total",
            "Total number of HTTP requests for another datacenter that got no response from it, or exceeded a limit.",
            &|_, pool| count(pool, |pool| pool.failures.get()),
        );
    }
}

/// Sends a request to all other datacenters at once, and returns their responses. The request must have no further effect if it
/// is repeated.
pub(crate) async fn send_to_all(node: &NodeReader, request: Request<Bytes>) -> Vec<DatacenterResponse> {
    let (parts, body) = request.into_parts();
    let (request, body) = (&ForwardedRequest::new(&parts, None, false), &body);
    let is_read = parts.method == hyper::Method::GET;
    let responses = node.datacenters().into_iter().map(|datacenter| async move {
        let name = Arc::clone(datacenter.name());
        if let Some(reason) = datacenter.outage() {
            return (name, Err(reason));
        }
        // Use a new connection. A connection may carry keyring requests only if both sides had the same cluster key at
        // its handshake. A pooled one may date from before that, and other requests can keep it open indefinitely.
        let proxy = Proxy::new(Destination::datacenter(datacenter), Arc::default());
        (
            name,
            send(&proxy, request, (!is_read).then(|| body.clone())).await,
        )
    });
    join_all(responses.collect::<Vec<_>>()).await
}

/// Sends `request` as a read if `body` is `None`, or else as an idempotent write.
async fn send(proxy: &Proxy, request: &ForwardedRequest, body: Option<Bytes>) -> Result<Bytes, String> {
    let response = match body {
        None => proxy.read(RequestClass::Small, request, None).await,
        Some(body) => {
            let write = ForwardedWrite {
                request: request.to_request(),
                body: ReplayBody::new(UnreadBody::buffered(body), None),
                write: OutgoingWrite::idempotent(),
                since: WritesSince::Omitted,
                arrived: Instant::now(),
                progress: None,
                is_for_leader: false,
            };
            let result = proxy.write(RequestClass::Small, write, None).await;
            result.map(|(response, _)| response)
        }
    };
    let (head, body) = response.map_err(|error| error.to_string())?.into_parts();
    let body = Limited::new(body, RESPONSE_MAX_BYTES).collect().await;
    let body = body.map_err(|error| error.to_string())?.to_bytes();
    match head.status {
        StatusCode::OK => Ok(body),
        _ => Err(String::from_utf8_lossy(&body).trim().to_owned()),
    }
}

impl SizeLimits {
    pub(crate) fn of(limits: &Limits) -> Self {
        Self {
            value_bytes: limits.kv_value_max_bytes,
            txn_bytes: limits.txn_body_max_bytes,
        }
    }

    /// Parses [`X_SIZE_LIMITS`]. The values are capped at the highest limit that any configuration may set.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let (value, txn) = headers.get(X_SIZE_LIMITS)?.to_str().ok()?.split_once('.')?;
        Some(Self {
            value_bytes: value.parse::<usize>().ok()?.min(SIZE_SETTING_MAX_BYTES),
            txn_bytes: txn.parse::<usize>().ok()?.min(SIZE_SETTING_MAX_BYTES),
        })
    }

    pub(crate) fn to_header(self) -> Option<HeaderValue> {
        HeaderValue::try_from(format!("{}.{}", self.value_bytes, self.txn_bytes)).ok()
    }
}

/// Returns the datacenter that a query names, unless that is `own`. An empty name means the own datacenter, and `?datacenter`
/// takes precedence over `?dc`.
pub(crate) fn named_in<'a>(query: Query<'a>, own: &str) -> Option<Cow<'a, str>> {
    let named = query.non_empty("datacenter").or_else(|| query.non_empty("dc"));
    named.filter(|name| name != own)
}
