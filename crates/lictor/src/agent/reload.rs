//! Applies a reloaded configuration to a running agent.

use anyhow::Context as _;
use lictor_agent::Agent;
use lictor_cli::Start;
use lictor_cli::config::RuntimeConfig;
use lictor_node::Node;
use lictor_peer::Peers;

use super::listeners::{self, Certificate};
use super::{cluster, run};

/// The components that a reload updates, and the configuration with which they were started.
pub(super) struct Reloaded<'a> {
    start: &'a Start,
    node: &'a Node,
    agent: &'a Agent,
    http: &'a lictor_http::Handle,
    certificate: Option<Certificate>,
    peers: Option<Peers>,
}

impl<'a> Reloaded<'a> {
    pub(super) fn new(
        start: &'a Start,
        node: &'a Node,
        agent: &'a Agent,
        http: &'a lictor_http::Handle,
        certificate: Option<Certificate>,
        peers: Option<Peers>,
    ) -> Self {
        Self {
            start,
            node,
            agent,
            http,
            certificate,
            peers,
        }
    }

    /// Applies all reloadable settings, and logs the changed keys that require a restart.
    ///
    /// # Errors
    ///
    /// Returns a one-line error if a definition or certificate is invalid. In that case no setting is
    /// changed.
    pub(super) async fn take_over(&self, mut config: RuntimeConfig) -> anyhow::Result<()> {
        // The Raft-KV-Demo settings come from flags and not from the configuration sources, so keep them.
        config.demo.clone_from(&self.start.config.demo);
        let definitions = run::definitions(&config).map_err(anyhow::Error::msg)?;
        let tls = listeners::tls(&config)?;
        let between_servers = cluster::certificates(&config)?;
        self.agent
            .reload(definitions, config.node_meta.clone(), run::tokens(&config))
            .await
            .context("failed to reload service and check definitions")?;
        // No step after this point can fail.
        self.start.log_level.set(config.log.level);
        self.node.set_slow_after(config.log.slow_after);
        self.http
            .set_options(run::http_options(&config, &self.start.monitors));
        self.http
            .set_connections_per_client(run::connections_per_client(&config));
        self.start.watches.follow(&config, &self.start.control);
        let running = &self.start.config;
        let mut keys = running.needs_restart(&config);
        match (&self.certificate, tls) {
            (Some(certificate), Some(tls)) => drop(certificate.send_replace(tls)),
            (None, None) => {}
            // HTTPS can be enabled or disabled only at startup.
            _ => keys.push("tls.https.cert_file".to_owned()),
        }
        let renewed = match (&self.peers, between_servers) {
            (Some(peers), Some(newer)) => peers.renew_certificates(&newer),
            _ => running.peer_tls == config.peer_tls,
        };
        if !renewed {
            keys.push("tls.internal_rpc".to_owned());
        }
        if !keys.is_empty() {
            tracing::warn!(
                keys = keys.join(", "),
                "some changed configuration keys cannot be reloaded; restart the agent to apply them"
            );
        }
        Ok(())
    }
}
