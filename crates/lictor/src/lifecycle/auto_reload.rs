//! Reloads the configuration when a configuration file, certificate or private key changes (`auto_reload_config`).
//!
//! The files are polled through their configured paths. Unlike inotify, that notices every way of replacing a
//! file, including the swap of a symbolic link to a parent directory, as Kubernetes does it.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lictor_config::{ConfigError, ConfigSources, RuntimeConfig};

use super::shutdown_and_reload::ControlHandle;

/// Interval between scans. The files must be unchanged for one interval before they are loaded, so that a certificate
/// and its key are normally replaced together.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The inode, size and change time of each file that exists.
type Versions = BTreeMap<PathBuf, (u64, u64, i64, i64)>;

/// Detects changes to the files of a configuration.
pub(crate) struct ConfigWatcher {
    sources: Arc<ConfigSources>,
    certificates: Vec<PathBuf>,
    /// The versions from before the latest attempt to load the files.
    loaded: Versions,
}

impl ConfigWatcher {
    /// Records the state of the configuration files. Call it before they are loaded, so that no change is missed.
    pub(crate) fn new(sources: &ConfigSources) -> Self {
        Self {
            loaded: versions(sources.files().unwrap_or_default()),
            sources: Arc::new(sources.clone()),
            certificates: Vec::new(),
        }
    }

    /// Starts watching, if `config` enables it. Call it within a tokio runtime, before the certificates are loaded.
    pub(crate) fn start(mut self, config: &RuntimeConfig, control: ControlHandle) {
        if config.reloads_automatically() {
            self.watch(config.certificate_files());
            tokio::spawn(self.run(config.clone(), control));
        }
    }

    fn watch(&mut self, certificates: Vec<PathBuf>) {
        for path in &self.certificates {
            self.loaded.remove(path);
        }
        self.certificates = certificates;
        self.loaded.extend(versions(self.certificates.clone()));
    }

    async fn run(mut self, initial: RuntimeConfig, control: ControlHandle) {
        let mut previous = self.loaded.clone();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let (sources, certificates) = (Arc::clone(&self.sources), self.certificates.clone());
            let scan = move || versions([sources.files().unwrap_or_default(), certificates].concat());
            let Ok(current) = tokio::task::spawn_blocking(scan).await else {
                return;
            };
            if current == previous && current != self.loaded {
                self.loaded.clone_from(&current);
                let running = control.reloaded_config().unwrap_or_else(|| initial.clone());
                match Box::pin(self.reload(running, &control)).await {
                    Ok(()) => tracing::info!("configuration reloaded because a file changed"),
                    Err(error) => {
                        tracing::error!(%error, "failed to reload configuration; keeping the previous configuration");
                    }
                }
            }
            previous = current;
        }
    }

    async fn reload(&mut self, running: RuntimeConfig, control: &ControlHandle) -> Result<(), ConfigError> {
        let sources = Arc::clone(&self.sources);
        let loaded = tokio::task::spawn_blocking(move || sources.load_keeping_trust(&running)).await;
        let (config, withheld) = loaded.map_err(|error| ConfigError::Invalid(error.to_string()))??;
        if !withheld.is_empty() {
            tracing::warn!(
                keys = withheld.join(", "),
                "auto_reload_config does not change CA paths or certificate verification; run `lictor reload` to apply them"
            );
        }
        // The new paths are watched even if the reload fails, because their files may not exist yet.
        let own = config.certificate_files();
        self.watch([own.clone(), config.ca_files()].concat());
        control.apply(config).await?;
        // The CA files are watched only after a failure, when the missing CA of a new certificate may still arrive.
        for path in self.certificates.extract_if(.., |path| !own.contains(path)) {
            self.loaded.remove(&path);
        }
        Ok(())
    }
}

fn versions(paths: Vec<PathBuf>) -> Versions {
    let version = |path: PathBuf| {
        let file = path.metadata().ok()?;
        Some((path, (file.ino(), file.size(), file.ctime(), file.ctime_nsec())))
    };
    paths.into_iter().filter_map(version).collect()
}
