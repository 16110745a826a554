//! Runs the watches defined in the configuration. Each watch queries this agent's own HTTP API and runs its
//! handler on every change.

use lictor_cli::{start_watch, subprocess, watch_handler};
use lictor_client::{Client, ClientError, Endpoint};
use lictor_config::{ListenAddr, RuntimeConfig, WatchConfig, WatchHandler, connectable_addr};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::task::JoinSet;

use super::Control;

/// The running watches and their definitions.
#[derive(Debug, Default)]
pub(crate) struct Watches(Mutex<(Vec<WatchConfig>, JoinSet<()>)>);

impl Watches {
    /// Replaces the running watches with those in `config`, unless they are unchanged. Watches and their
    /// child processes stop when a shutdown is requested. Must be called within a tokio runtime.
    pub(crate) fn apply(&self, config: &RuntimeConfig, control: &Control) {
        let mut running = self.0.lock();
        if running.0 == config.watches {
            return;
        }
        running.0.clone_from(&config.watches);
        running.1 = JoinSet::new();
        for watch in &config.watches {
            let client = match client(config, watch) {
                Ok(client) => client,
                Err(error) => {
                    tracing::error!(%error, "failed to start configured watches: cannot create a client for the local agent");
                    return;
                }
            };
            let (watch, control) = (watch.clone(), control.clone());
            running.1.spawn(async move {
                tokio::select! {
                    _ = control.stop_requested() => {}
                    () = run(client, watch) => {}
                }
            });
        }
    }
}

/// Creates an API client for this agent.
fn client(config: &RuntimeConfig, watch: &WatchConfig) -> Result<Client, ClientError> {
    let mut options = watch.endpoint.clone();
    options.http_addr = match (config.http.first(), config.https.first()) {
        (Some(ListenAddr::Tcp(address)), _) => Some(connectable_addr(*address).to_string()),
        (Some(ListenAddr::Unix(path)), _) => Some(format!("unix://{}", path.display())),
        (None, Some(ListenAddr::Tcp(address))) => {
            let tls = config.tls.as_ref().and_then(|tls| tls.identity.as_ref());
            options.client_cert = tls.map(|tls| tls.cert_file.clone());
            options.client_key = tls.map(|tls| tls.key_file.clone());
            Some(format!("https://{}", connectable_addr(*address)))
        }
        _ => {
            return Err(ClientError::Setup(
                "the agent has no HTTP or HTTPS listener".to_owned(),
            ));
        }
    };
    // Skip TLS certificate verification, because the watch connects to this agent, whose certificate does not
    // have to be valid for a loopback address.
    let env = |name: &str| (name == "LICTOR_HTTP_SSL_VERIFY").then(|| "false".into());
    Client::new(Endpoint::resolve(&options, &env)?)
}

async fn run(client: Client, watch: WatchConfig) {
    let mut watched = start_watch(&client, &watch.query);
    let kind = &watch.kind;
    // The arguments of a handler may contain a password, so the log names only its program.
    let handler = match &watch.handler {
        WatchHandler::Command(command) => {
            lictor_proto::lock_session_name::program(&command.argv.join(" ")).to_owned()
        }
        WatchHandler::Http(_) => String::new(),
    };
    loop {
        match watched.changed().await {
            Ok((None, _)) => {}
            Ok((Some(state), index)) => {
                if let Err(error) = handle(&watch.handler, &state, index).await {
                    tracing::error!(handler, error = error.to_string(), "Failed to run watch handler");
                }
            }
            Err(error) => tracing::error!(r#type = kind, %error, retry = ?error.retry_in, "Watch errored"),
        }
    }
}

async fn handle(handler: &WatchHandler, state: &Value, index: u64) -> anyhow::Result<()> {
    match handler {
        WatchHandler::Http(webhook) => Ok(webhook.notify(state.to_string(), index).await?),
        WatchHandler::Command(command) => {
            let status = watch_handler::run(command, state, index).await?;
            subprocess::exit_error(status).map_or(Ok(()), |reason| Err(anyhow::Error::msg(reason)))
        }
    }
}
