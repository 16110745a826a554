//! The HTTP server: connects the transport to request dispatch, and shuts both down gracefully.

mod admission;
mod audit;
mod direct_path;
mod diversion;
mod forwarding;
mod last_results;
mod list_bases;
pub(crate) mod other_datacenter;
mod repeated_writes;
pub(crate) mod request_defaults;
pub(crate) mod request_dispatch;
mod request_log;
mod request_timing;
mod transport_service;

use std::io;
use std::sync::Arc;

use lictor_agent::Agent;
use lictor_http_transport::{Listener, Transport, Workers};
use lictor_node::Node;
use lictor_state::Dirty;
use lictor_telemetry::MetricsEncoder;

use self::diversion::Diverter;
use self::forwarding::Forwarder;
use crate::request::api_options::Options;
use crate::request::api_state::ApiState;
use crate::request::audit::Audit;
use crate::request::datacenters::Pool;
use crate::request::limits::Limits;
use crate::routes::agent::metrics::MetricsDumper;
use crate::routes::{blocking_query, event, route_table};

/// After the listeners have closed, open connections are served for [`Limits::drain_timeout`] divided by this: 250 ms by default.
const ANNOUNCE_DIVISOR: u32 = 20;

/// The components that the HTTP API is built on.
pub struct Api {
    /// Handle to the local Lictor node, through which handlers read the replicated state and propose writes.
    pub node: Node,
    /// The local agent, which holds the services and health checks registered on this node.
    pub agent: Agent,
    /// The initial API options.
    pub options: Options,
    /// The audit log, if enabled.
    pub audit: Option<Audit>,
}

/// State shared by all connections.
pub(crate) struct Server {
    pub(crate) api: Arc<ApiState>,
    forwarder: Arc<Forwarder>,
    /// The connections to the upstream server. Set only on a client agent.
    upstream: Option<Arc<Pool>>,
    /// Forwards requests to the leader while this server lags. Not used on a client agent.
    diverter: Arc<Diverter>,
}

/// A running HTTP server. Dropping it closes all sockets immediately; use [`Handle::shutdown`] for a graceful
/// shutdown.
#[must_use = "keep this handle for as long as the HTTP server should run; dropping it stops the server"]
pub struct Handle {
    server: Arc<Server>,
    transport: Transport<Server>,
}

/// Starts the HTTP server. Must be called within a tokio runtime, which accepts the connections. Dedicated
/// worker threads serve them.
pub fn serve(listeners: Vec<Listener>, api: Api, limits: Limits) -> io::Result<Handle> {
    let workers = Workers::start(api.node.is_client())?;
    let Api {
        node,
        agent,
        options,
        audit,
    } = api;
    let api = Arc::new(ApiState::new(
        node.clone(),
        agent.clone(),
        options,
        audit,
        limits,
        route_table::labels(),
    )?);
    let (upstream, diverter) = {
        let _runtime = workers.enter();
        (
            api.node
                .is_client()
                .then(|| Pool::new(node.destination(), Arc::clone(&api.forwarding), None)),
            Diverter::new(&api, &node),
        )
    };
    let server = Arc::new(Server {
        api: Arc::clone(&api),
        forwarder: Forwarder::new(&api),
        upstream,
        diverter,
    });
    let (limits, connections) = (api.limits.for_transport(), Arc::clone(&api.connections));
    let transport = Transport::new(
        Arc::clone(&server),
        workers,
        limits,
        node.connection_budget(),
        connections,
    );
    for listener in listeners {
        transport.listen(listener);
    }
    if let Some(tunnels) = node.agents().take_tunnels() {
        transport.serve_tunnels(tunnels);
    }
    if let Some(access) = &api.options().acl {
        node.enable_acl_tasks(access.initial_management.clone());
    }
    let forwarder = Arc::clone(&server.forwarder);
    transport.spawn_until_drain(async move {
        tokio::join!(
            expire_caches(&api, &forwarder),
            event::receive_events(&api, &agent),
            blocking_query::wake_on_leader_loss(&api),
            api.collector.run(&*api),
        );
    });
    Ok(Handle { server, transport })
}

/// Frees the cached lists and tokens that are no longer used. Never returns.
async fn expire_caches(api: &ApiState, forwarder: &Forwarder) {
    loop {
        tokio::time::sleep(std::time::Duration::from_secs(10)).await;
        api.response_cache.expire();
        api.acl.expire_tokens();
        api.datacenters.expire();
        forwarder.bases.expire();
        forwarder.last_results.expire(api.node.state_generation());
    }
}

impl Handle {
    #[cfg(test)]
    pub(crate) fn server(&self) -> Arc<Server> {
        Arc::clone(&self.server)
    }

    /// Replaces the API options. Subsequent requests use the new options.
    pub fn set_options(&self, options: Options) {
        self.server.api.set_options(options);
    }

    /// Returns a source of the metrics as text, which does not keep the server alive.
    pub fn metrics_dumper(&self) -> MetricsDumper {
        MetricsDumper::new(&self.server.api)
    }

    /// Adds the metrics that `encode` writes to those that the API exports.
    pub fn export_metrics_of(&self, encode: impl Fn(&mut MetricsEncoder) + Send + Sync + 'static) {
        self.server.api.metric_sources.lock().push(Box::new(encode));
    }

    /// Changes [`Limits::connections_per_client`]. Connections that are already open are not affected.
    pub fn set_connections_per_client(&self, limit: u32) {
        self.transport.set_connections_per_client(limit);
    }

    /// Shuts down gracefully: stops accepting connections, lets busy clients close theirs, makes blocking queries return, and
    /// waits for all connections to close. Connections still open after [`Limits::drain_timeout`] are closed
    /// forcibly.
    pub async fn shutdown(self) {
        let api = &self.server.api;
        self.transport
            .announce_shutdown(api.limits.drain_timeout / ANNOUNCE_DIVISOR)
            .await;
        // Set the stopping flag before waking the blocking queries. A query that starts to wait after the
        // wake-up then sees the flag and returns.
        api.stop();
        self.transport.drain();
        api.node.watches().wake(&[Dirty::All]);
        self.server.diverter.proxy.stop();
        api.datacenters.stop();
        if let Some(upstream) = &self.server.upstream {
            upstream.proxy.stop();
        }
        self.transport.join(api.limits.drain_timeout).await;
        if let Some(audit) = &api.audit {
            audit.flush().await;
        }
    }
}
