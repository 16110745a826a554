//! Applies a reloaded configuration to a running agent.

use anyhow::Context as _;
use lictor_agent::Agent;
use lictor_config::RuntimeConfig;
use lictor_node::Node;

use super::listeners::{self, TlsConfigSender};
use super::startup::StartContext;
use super::{memory_limit, peer_security, run};

/// The components that a reload updates, and the configuration with which they were started.
pub(super) struct Reloader<'a> {
    context: &'a StartContext,
    node: &'a Node,
    agent: &'a Agent,
    http: &'a lictor_http::Handle,
    dns: &'a lictor_dns::Server,
    tls_sender: Option<TlsConfigSender>,
}

impl<'a> Reloader<'a> {
    /// Creates the reloader, and publishes the settings that later reloads keep up to date.
    pub(super) fn new(
        context: &'a StartContext,
        node: &'a Node,
        agent: &'a Agent,
        http: &'a lictor_http::Handle,
        dns: &'a lictor_dns::Server,
        tls_sender: Option<TlsConfigSender>,
    ) -> Self {
        super::member_settings::publish(node, agent, &context.config, &context.config);
        Self {
            context,
            node,
            agent,
            http,
            dns,
            tls_sender,
        }
    }

    /// Applies all reloadable settings, and returns the changed keys that require a restart.
    ///
    /// # Errors
    ///
    /// Returns a one-line error if a definition is invalid or a certificate is unusable. In that case no setting is
    /// changed.
    pub(super) async fn apply(&self, mut config: RuntimeConfig) -> anyhow::Result<Vec<String>> {
        // The settings of the `raft-kv-demo` command come from its own flags, which a reload does not read
        // again, so keep the current ones.
        config.raft_kv_demo.clone_from(&self.context.config.raft_kv_demo);
        let definitions = run::definitions(&config)?;
        let peer_tls = self.node.certificates();
        let certificates = peer_tls.map(|running| peer_security::reloaded_certificates(&config, running));
        let certificates = certificates.transpose()?;
        let https = self.tls_sender.as_ref().map(|sender| sender.borrow().clone());
        let https = https
            .map(|running| listeners::reloaded_tls(&config, peer_tls, &running))
            .transpose()?;
        self.agent
            .reload(definitions, config.node_meta.clone(), run::tokens(&config))
            .await
            .context("failed to reload service and check definitions")?;
        // No step after this point can fail, so a reload is never applied partially.
        self.context.log_level.set(config.log.level);
        self.node.set_slow_threshold(config.log.slow_threshold);
        self.node.quota().set_limit(memory_limit::state_quota(&config));
        self.node.quota().set_value_limit(config.limits.value_quota_bytes);
        self.http
            .set_options(run::http_options(&config, &self.context.monitors));
        self.http
            .set_connections_per_client(run::connections_per_client(&config));
        self.dns.handler().set_settings(config.dns.settings.clone());
        self.context.watches.apply(&config, &self.context.control);
        let running = &self.context.config;
        super::member_settings::publish(self.node, self.agent, running, &config);
        // Enabling or disabling ACLs requires a restart, but a removed token must be forgotten in any case.
        if running.acl.is_some() {
            let acl = config.acl.as_ref();
            let initial_management = acl.map(|acl| acl.initial_management.clone()).unwrap_or_default();
            self.node.enable_acl_tasks(initial_management);
        }
        let mut keys = running.keys_requiring_restart(&config);
        match self.tls_sender.as_ref().zip(https) {
            Some((sender, Some(https))) => drop(sender.send_replace(https)),
            // HTTPS can be disabled only at startup.
            Some((_, None)) => keys.push("tls.https.cert_file".to_owned()),
            None => {}
        }
        if let Some((running, newer)) = peer_tls.zip(certificates) {
            running.reload(&newer);
            // The aliases of these settings are reloadable for HTTPS, so they are not in `keys` yet.
            let (old, new) = (running.policy(), &config.peer_tls.policy);
            for (name, is_changed) in [
                ("verify_incoming", old.verify_incoming != new.verify_incoming),
                ("verify_outgoing", old.verify_outgoing != new.verify_outgoing),
                (
                    "verify_server_hostname",
                    old.verify_server_hostname != new.verify_server_hostname,
                ),
            ] {
                if is_changed && !keys.iter().any(|key| key.contains(name)) {
                    keys.push(format!("tls.internal_rpc.{name}"));
                }
            }
        }
        if !keys.is_empty() {
            tracing::warn!(
                keys = keys.join(", "),
                "some changed configuration keys cannot be reloaded; restart the agent to apply them"
            );
        }
        Ok(keys)
    }
}
