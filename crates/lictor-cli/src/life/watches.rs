//! Runs the watches defined in the configuration. Each watch queries this agent's own HTTP API and runs its
//! handler on every change.

use parking_lot::Mutex;
use serde_json::Value;
use tokio::task::JoinSet;

use super::Control;
use crate::client::{Client, ClientError, endpoint::Endpoint};
use crate::commands::process;
use crate::commands::watch::{Watched, start};
use crate::config::{Listen, RuntimeConfig, Watch, within_reach};

/// The running watches and their definitions.
#[derive(Debug, Default)]
pub struct Watches(Mutex<(Vec<Watch>, JoinSet<()>)>);

impl Watches {
    /// Replaces the running watches with those in `config`, unless they are unchanged. Watches and their
    /// child processes stop when a shutdown is requested. Must be called within a tokio runtime.
    pub fn follow(&self, config: &RuntimeConfig, control: &Control) {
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
fn client(config: &RuntimeConfig, watch: &Watch) -> Result<Client, ClientError> {
    let mut args = watch.args.client.clone();
    args.http_addr = match (config.http.first(), config.https.first()) {
        (Some(Listen::Tcp(address)), _) => Some(within_reach(*address).to_string()),
        (Some(Listen::Unix(path)), _) => Some(format!("unix://{}", path.display())),
        (None, Some(Listen::Tcp(address))) => {
            let tls = config.tls.as_ref();
            args.client_cert = tls.map(|tls| tls.cert_file.clone());
            args.client_key = tls.map(|tls| tls.key_file.clone());
            Some(format!("https://{}", within_reach(*address)))
        }
        _ => {
            return Err(ClientError::Setup(
                "the agent has no HTTP or HTTPS listener".to_owned(),
            ));
        }
    };
    // Skip verification, because the agent's certificate does not have to be valid for a loopback address.
    let own = |name: &str| (name == "LICTOR_HTTP_SSL_VERIFY").then(|| "false".into());
    Client::new(Endpoint::resolve(&args, &own)?)
}

async fn run(client: Client, watch: Watch) {
    // The arguments were validated when the configuration was loaded.
    let Ok(mut watched) = Watched::new(client, &watch.args) else {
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
            Err((error, pause)) => {
                tracing::error!(r#type = kind, %error, retry = ?pause, "Watch errored");
                tokio::time::sleep(pause).await;
            }
        }
    }
}

async fn handle(watch: &Watch, state: &Value, index: u64) -> Result<(), String> {
    if let Some(hook) = &watch.hook {
        return hook.tell(state.to_string(), index).await;
    }
    let (mut child, fed) = start(&watch.args, state, index, &|name| std::env::var_os(name))?;
    let ((), ended) = tokio::join!(fed, child.wait());
    let failure = ended.map_err(|error| error.to_string()).map(process::failure)?;
    failure.map_or(Ok(()), Err)
}
