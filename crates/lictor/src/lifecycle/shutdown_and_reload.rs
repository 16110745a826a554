//! Delivers shutdown and reload requests to the agent, from signals and from the HTTP API.
//!
//! ```text
//! SIGINT, SIGTERM, PUT /v1/agent/leave ──> stop    (a second signal exits immediately)
//! SIGHUP, PUT /v1/agent/reload ──────────> reload
//! SIGUSR2, SIGALRM and the like ─────────> ignored
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lictor_config::{ConfigError, ConfigSources, RuntimeConfig};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Mutex, mpsc, oneshot, watch};

/// Maximum number of pending configuration reload requests. A few suffice, because concurrent reloads all
/// read the same files.
const RELOAD_QUEUE_CAPACITY: usize = 8;

/// Whether the agent leaves the cluster before it shuts down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leave {
    /// Shut down but remain a member.
    No,
    /// Leave the cluster, then shut down.
    Yes,
}

/// A request to apply a new configuration.
#[derive(Debug)]
pub(crate) struct ReloadRequest {
    /// The new configuration, already loaded and validated.
    pub(crate) config: RuntimeConfig,
    /// Receives the changed keys that require a restart, or the reason why nothing was applied.
    pub(crate) done: oneshot::Sender<Result<Vec<String>, String>>,
}

/// The agent's receiver for shutdown and reload requests. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Control {
    stop: watch::Receiver<Option<Leave>>,
    reloads: Arc<Mutex<mpsc::Receiver<ReloadRequest>>>,
    handle: ControlHandle,
}

/// Sends shutdown and reload requests to the agent. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ControlHandle {
    stop: Arc<watch::Sender<Option<Leave>>>,
    reload: mpsc::Sender<ReloadRequest>,
    sources: Arc<ConfigSources>,
    /// The configuration of the latest successful reload.
    reloaded: Arc<parking_lot::Mutex<Option<RuntimeConfig>>>,
}

impl Control {
    /// Creates a receiver with no pending requests. Reloads read the configuration from `sources`.
    pub(crate) fn new(sources: ConfigSources) -> Self {
        let (stop, stopped) = watch::channel(None);
        let (reload, reloads) = mpsc::channel(RELOAD_QUEUE_CAPACITY);
        let handle = ControlHandle {
            stop: Arc::new(stop),
            reload,
            sources: Arc::new(sources),
            reloaded: Arc::default(),
        };
        Self {
            stop: stopped,
            reloads: Arc::new(Mutex::new(reloads)),
            handle,
        }
    }

    /// Returns a handle for sending requests.
    pub(crate) fn handle(&self) -> ControlHandle {
        self.handle.clone()
    }

    /// Waits until a shutdown is requested. Cancel safe.
    pub(crate) async fn stop_requested(&self) -> Leave {
        let mut stop = self.stop.clone();
        match stop.wait_for(Option::is_some).await.map(|leave| *leave) {
            Ok(leave) => leave.unwrap_or(Leave::No),
            // Unreachable: `self` holds a sender, so the channel cannot close.
            Err(_) => std::future::pending().await,
        }
    }

    /// Waits for the next reload request. Cancel safe. Concurrent callers are served one at a time.
    pub(crate) async fn reload_requested(&self) -> ReloadRequest {
        match self.reloads.lock().await.recv().await {
            Some(reload) => reload,
            // Unreachable: `self` holds a sender, so the channel cannot close.
            None => std::future::pending().await,
        }
    }
}

impl ControlHandle {
    /// Requests a shutdown. Only the first request takes effect.
    pub(crate) fn stop(&self, leave: Leave) {
        self.stop.send_if_modified(|stop| {
            let first = stop.is_none();
            if first {
                *stop = Some(leave);
            }
            first
        });
    }

    /// Reloads the configuration from its sources, passes it to the agent and waits until it is applied. Returns
    /// the changed keys that require a restart.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] if the configuration is invalid, the agent fails to apply it, or the agent
    /// is shutting down.
    pub(crate) async fn reload(&self) -> Result<Vec<String>, ConfigError> {
        let sources = Arc::clone(&self.sources);
        let config = tokio::task::spawn_blocking(move || sources.load())
            .await
            .map_err(|_| {
                ConfigError::Invalid("failed to reload configuration: the agent is shutting down".to_owned())
            })??;
        self.apply(config).await
    }

    /// Returns the configuration of the latest successful reload, if there was one.
    pub(super) fn reloaded_config(&self) -> Option<RuntimeConfig> {
        self.reloaded.lock().clone()
    }

    /// Passes a loaded configuration to the agent and waits until it is applied.
    pub(super) async fn apply(&self, config: RuntimeConfig) -> Result<Vec<String>, ConfigError> {
        let applied = config.clone();
        let (done, outcome) = oneshot::channel();
        let shutting_down =
            || ConfigError::Invalid("failed to reload configuration: the agent is shutting down".to_owned());
        self.reload
            .send(ReloadRequest { config, done })
            .await
            .map_err(|_| shutting_down())?;
        let needs_restart = outcome
            .await
            .map_err(|_| shutting_down())?
            .map_err(ConfigError::Invalid)?;
        *self.reloaded.lock() = Some(applied);
        Ok(needs_restart)
    }
}

/// Catches the signals that end a process by default but that Consul survives, and returns the SIGHUP stream for
/// [`watch_signals`]. Call it within a tokio runtime, before any slow step of the startup.
///
/// The signals get a handler instead of being ignored, because script checks would inherit an ignored signal.
/// The Rust runtime already ignores SIGPIPE.
pub(crate) fn catch_signals() -> std::io::Result<Signal> {
    use rustix::process::Signal as Number;
    /// The real-time signals, without those that C libraries reserve.
    const REAL_TIME: std::ops::RangeInclusive<i32> = 35..=64;

    let hangup = signal(SignalKind::hangup())?;
    let named = [
        Number::USR1,
        Number::USR2,
        Number::ALARM,
        Number::VTALARM,
        Number::PROF,
        Number::XCPU,
        Number::XFSZ,
        Number::IO,
        #[cfg(target_os = "linux")]
        Number::POWER,
    ];
    for number in named.map(Number::as_raw).into_iter().chain(REAL_TIME) {
        // The handler stays installed after its stream is dropped. An emulator may reserve some of these signals.
        let _ = signal(SignalKind::from_raw(number));
    }
    Ok(hangup)
}

/// Spawns tasks that turn SIGINT, SIGTERM and SIGHUP into shutdown and reload requests.
pub(crate) fn watch_signals(
    handle: ControlHandle,
    hangup: Signal,
    config: &RuntimeConfig,
) -> std::io::Result<()> {
    let interrupt = signal(SignalKind::interrupt())?;
    let terminate = signal(SignalKind::terminate())?;
    let on_interrupt = if config.skip_leave_on_interrupt {
        Leave::No
    } else {
        Leave::Yes
    };
    let on_terminate = if config.leave_on_terminate {
        Leave::Yes
    } else {
        Leave::No
    };
    tokio::spawn(stop_on(interrupt, "SIGINT", on_interrupt, handle.clone()));
    tokio::spawn(stop_on(terminate, "SIGTERM", on_terminate, handle.clone()));
    tokio::spawn(reload_on(hangup, handle));
    Ok(())
}

async fn stop_on(mut signal: Signal, name: &'static str, leave: Leave, handle: ControlHandle) {
    // Supervisors send a signal right after `lictor leave`, so a request through the API does not count.
    static IS_SIGNALLED: AtomicBool = AtomicBool::new(false);
    while signal.recv().await.is_some() {
        if IS_SIGNALLED.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                signal = name,
                "received a second shutdown signal; exiting immediately"
            );
            std::process::exit(1);
        }
        tracing::info!(
            signal = name,
            "shutting down gracefully; send the signal again to exit immediately"
        );
        handle.stop(leave);
    }
}

async fn reload_on(mut hangup: Signal, handle: ControlHandle) {
    while hangup.recv().await.is_some() {
        match handle.reload().await {
            Ok(_) => tracing::info!("configuration reloaded"),
            Err(error) => {
                tracing::error!(%error, "failed to reload configuration; keeping the previous configuration");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn control() -> Control {
        Control::new(ConfigSources {
            dev: true,
            ..ConfigSources::default()
        })
    }

    fn run<F: Future>(future: F) -> F::Output {
        tokio::runtime::Builder::new_current_thread()
            .build()
            .expect("failed to build the runtime")
            .block_on(future)
    }

    #[test]
    fn first_stop_request_wins_and_reaches_all_clones() {
        run(async {
            let control = control();
            let other = control.clone();

            control.handle().stop(Leave::Yes);
            control.handle().stop(Leave::No);

            assert_eq!(control.stop_requested().await, Leave::Yes);
            assert_eq!(other.stop_requested().await, Leave::Yes);
        });
    }

    #[test]
    fn reload_delivers_config_and_returns_agent_result() {
        run(async {
            let control = control();
            let handle = control.handle();
            let requester =
                tokio::spawn(async move { handle.reload().await.map_err(|error| error.to_string()) });

            let reload = control.reload_requested().await;
            assert!(reload.config.dev);
            reload
                .done
                .send(Err("port in use".to_owned()))
                .expect("the requester should be waiting for the result");

            assert_eq!(
                requester.await.expect("reload task panicked"),
                Err("port in use".to_owned())
            );
        });
    }

    #[test]
    fn invalid_config_is_not_delivered_to_agent() {
        run(async {
            let sources = ConfigSources {
                dev: true,
                fragments: vec!["nope = 1".to_owned()],
                ..ConfigSources::default()
            };

            let error = Control::new(sources)
                .handle()
                .reload()
                .await
                .expect_err("an unknown key should fail the reload");

            assert_eq!(
                error.to_string(),
                "-hcl: line 1, column 1: unknown configuration key \"nope\""
            );
        });
    }
}
