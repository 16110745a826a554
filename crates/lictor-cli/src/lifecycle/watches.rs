//! Runs the watches defined in the configuration. Each watch queries this agent's own HTTP API and runs its
//! handler on every change.

use parking_lot::Mutex;
use serde_json::Value;
use tokio::task::JoinSet;

use super::Control;
use crate::client::{Client, ClientError, endpoint::Endpoint};
use crate::commands::process;
use crate::commands::watch::{RunningWatch, spawn_handler};
use crate::config::{ListenAddr, RuntimeConfig, WatchConfig, connectable_addr};

/// The running watches and their definitions.
#[derive(Debug, Default)]
pub struct Watches(Mutex<(Vec<WatchConfig>, JoinSet<()>)>);

impl Watches {
    /// Replaces the running watches with those in `config`, unless they are unchanged. Watches and their
    /// child processes stop when a shutdown is requested. Must be called within a tokio runtime.
    pub fn apply(&self, config: &RuntimeConfig, control: &Control) {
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
    let mut args = watch.args.client.clone();
    args.http_addr = match (config.http.first(), config.https.first()) {
        (Some(ListenAddr::Tcp(address)), _) => Some(connectable_addr(*address).to_string()),
        (Some(ListenAddr::Unix(path)), _) => Some(format!("unix://{}", path.display())),
        (None, Some(ListenAddr::Tcp(address))) => {
            let tls = config.tls.as_ref();
            args.client_cert = tls.map(|tls| tls.cert_file.clone());
            args.client_key = tls.map(|tls| tls.key_file.clone());
            Some(format!("https://{}", connectable_addr(*address)))
        }
        _ => {
            return Err(ClientError::Setup(
                "the agent has no HTTP or HTTPS listener".to_owned(),
            ));
        }
    };
    // Skip verification, because the agent's certificate does not have to be valid for a loopback address.
    let env = |name: &str| (name == "LICTOR_HTTP_SSL_VERIFY").then(|| "false".into());
    Client::new(Endpoint::resolve(&args, &env)?)
}

async fn run(client: Client, watch: WatchConfig) {
    // The arguments were validated when the configuration was loaded.
    let Ok(mut watched) = RunningWatch::new(client, &watch.args) else {
        return;
    };
    let (kind, handler) = (&watch.args.kind, watch.args.child.join(" "));
    loop {
        match watched.next().await {
            Ok(state) => {
                if let Err(error) = handle(&watch, &state, watched.index()).await {
                    tracing::error!(handler, error, "Failed to run watch handler");
                }
            }
            Err((error, backoff)) => {
                tracing::error!(r#type = kind, %error, retry = ?backoff, "Watch errored");
                tokio::time::sleep(backoff).await;
            }
        }
    }
}

async fn handle(watch: &WatchConfig, state: &Value, index: u64) -> Result<(), String> {
    if let Some(hook) = &watch.webhook {
        return hook.notify(state.to_string(), index).await;
    }
    let (mut child, write_stdin) = spawn_handler(&watch.args, state, index, &|name| std::env::var_os(name))?;
    let ((), status) = tokio::join!(write_stdin, child.wait());
    let failure = status
        .map_err(|error| error.to_string())
        .map(process::exit_error)?;
    failure.map_or(Ok(()), Err)
}
