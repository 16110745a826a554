//! Streams the log to clients of `/v1/agent/monitor`, in Consul's log format.
//!
//! Each client has a bounded queue, and logging never waits for it. A slow client misses lines and then
//! receives a warning with their number. While no client is connected, the filter is off and no lines are
//! formatted.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::Context;
use tracing_subscriber::{Layer, Registry, reload};

use super::log_format::LogRecord;

/// Maximum number of clients that may stream the log from `/v1/agent/monitor` at the same time.
const CLIENTS_MAX: usize = 32;
/// Capacity of each client's queue, in lines.
const QUEUE_LINES: usize = 512;
/// The tracing targets (crate name prefixes) whose log lines are streamed. Other crates, such as `h2`, log
/// about the streaming connection itself, which would cause an endless feedback loop.
const TARGETS: [&str; 2] = ["lictor", "raft"];

/// The set of clients that stream the log. Clones share the same set.
#[derive(Clone, Default)]
pub(crate) struct Monitors(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// The connected `/v1/agent/monitor` clients. The mutex is held while one log line is formatted and
    /// queued for all of them.
    clients: Mutex<Vec<MonitorClient>>,
    /// A handle to the tracing filter, which is set to the most verbose log level that any monitor client
    /// requested.
    level: Mutex<Option<reload::Handle<Targets, Registry>>>,
}

struct MonitorClient {
    level: LevelFilter,
    is_json: bool,
    lines: mpsc::Sender<Bytes>,
    dropped: u64,
}

impl fmt::Debug for Monitors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Monitors").finish_non_exhaustive()
    }
}

impl Monitors {
    /// Returns the tracing layer that sends log lines to the `/v1/agent/monitor` clients, with its level
    /// filter.
    pub(super) fn layer(&self) -> Box<dyn Layer<Registry> + Send + Sync> {
        let (filter, handle) = reload::Layer::new(targets(LevelFilter::OFF));
        *self.0.level.lock() = Some(handle);
        MonitorLayer(self.clone()).with_filter(filter).boxed()
    }

    /// Streams all future lines at `level` or above until the receiver is dropped. Returns `None` if the
    /// client limit has been reached. Must be called within a tokio runtime.
    pub(crate) fn watch(&self, level: LevelFilter, is_json: bool) -> Option<mpsc::Receiver<Bytes>> {
        let (sender, receiver) = mpsc::channel(QUEUE_LINES);
        {
            let mut clients = self.0.clients.lock();
            if clients.len() >= CLIENTS_MAX {
                return None;
            }
            clients.push(MonitorClient {
                level,
                is_json,
                lines: sender.clone(),
                dropped: 0,
            });
        }
        self.update_filter();
        let monitors = self.clone();
        tokio::spawn(async move {
            sender.closed().await;
            monitors
                .0
                .clients
                .lock()
                .retain(|client| !client.lines.is_closed());
            monitors.update_filter();
        });
        Some(receiver)
    }

    /// Sets the tracing filter to the most verbose log level that any monitor client requested.
    fn update_filter(&self) {
        let max_level = |clients: &[MonitorClient]| clients.iter().map(|client| client.level).max();
        let level = max_level(&self.0.clients.lock()).unwrap_or(LevelFilter::OFF);
        if let Some(handle) = &*self.0.level.lock() {
            // Ignore the error: changing the filter fails only if the tracing subscriber has been dropped, at
            // process exit.
            let _ = handle.modify(|current| *current = targets(level));
        }
    }
}

fn targets(level: LevelFilter) -> Targets {
    TARGETS.iter().map(|target| (*target, level)).collect()
}

/// The tracing layer that forwards log events to the `/v1/agent/monitor` clients.
struct MonitorLayer(Monitors);

impl<S: Subscriber> Layer<S> for MonitorLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let level = *event.metadata().level();
        let mut clients = self.0.0.clients.lock();
        let mut line = None;
        for client in clients.iter_mut().filter(|client| client.level >= level) {
            client.send(line.get_or_insert_with(|| LogRecord::from_event(event)));
        }
    }
}

impl MonitorClient {
    fn send(&mut self, line: &LogRecord) {
        if self.dropped > 0 {
            let warning = LogRecord {
                level: Level::WARN,
                target: module_path!(),
                message: "dropped log lines because the monitor client is reading too slowly".to_owned(),
                fields: vec![("dropped".into(), self.dropped.into())],
            };
            if self.lines.try_send(warning.format(self.is_json).into()).is_ok() {
                self.dropped = 0;
            }
        }
        // Count the line as dropped if it cannot be queued. A client that has disconnected needs no handling
        // here, because the task spawned by `Monitors::watch` removes it.
        if self.dropped > 0 || self.lines.try_send(line.format(self.is_json).into()).is_err() {
            self.dropped += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::super::log_format::FIELD_MAX_BYTES;
    use super::*;

    fn next(lines: &mut mpsc::Receiver<Bytes>) -> Option<String> {
        let line = lines.try_recv().ok()?;
        Some(String::from_utf8(line.to_vec()).expect("log line should be UTF-8"))
    }

    #[tokio::test]
    async fn each_client_gets_its_own_level_and_format() {
        let monitors = Monitors::default();
        let log = tracing_subscriber::registry().with(monitors.layer());
        let _guard = tracing::subscriber::set_default(log);
        tracing::info!("before");

        let mut plain = monitors
            .watch(LevelFilter::INFO, false)
            .expect("monitor client limit should not be reached");
        let mut json = monitors
            .watch(LevelFilter::DEBUG, true)
            .expect("monitor client limit should not be reached");
        tracing::debug!(key_len = 3, "fine");
        tracing::info!(node = "n1", why = "a b", "not\nfine");

        let line = next(&mut plain).expect("a log line should be queued");
        let (time, rest) = line
            .split_once(' ')
            .expect("log line should start with a timestamp");
        assert!(time.ends_with('Z'), "{time}");
        assert_eq!(rest, "[INFO]  agent: not\\nfine: node=n1 why=\"a b\"\n");
        assert_eq!(next(&mut plain), None);
        let record: Value = serde_json::from_str(&next(&mut json).expect("a log line should be queued"))
            .expect("log line should be JSON");
        assert_eq!(
            (&record["@level"], &record["@message"]),
            (&"debug".into(), &"fine".into())
        );
        assert_eq!(
            (&record["@module"], &record["key_len"]),
            (&"agent".into(), &3.into())
        );
        assert!(next(&mut json).is_some_and(|line| line.contains("\"@message\":\"not\\nfine\"")));
    }

    #[tokio::test]
    async fn foreign_targets_are_excluded_and_long_fields_truncated() {
        let monitors = Monitors::default();
        let log = tracing_subscriber::registry().with(monitors.layer());
        let _guard = tracing::subscriber::set_default(log);
        let mut lines = monitors
            .watch(LevelFilter::TRACE, false)
            .expect("monitor client limit should not be reached");

        tracing::info!(target: "h2::codec", "a frame was sent");
        tracing::info!(text = "é".repeat(FIELD_MAX_BYTES), "long");

        let line = next(&mut lines).expect("a log line should be queued");
        assert!(
            line.contains(": long: text=éé") && line.ends_with("é...\n"),
            "{line}"
        );
        assert!(line.len() < FIELD_MAX_BYTES + 100, "{}", line.len());
        assert_eq!(next(&mut lines), None);
    }

    #[tokio::test]
    async fn slow_client_drops_lines_and_receives_count() {
        let monitors = Monitors::default();
        let log = tracing_subscriber::registry().with(monitors.layer());
        let _guard = tracing::subscriber::set_default(log);
        let mut lines = monitors
            .watch(LevelFilter::INFO, false)
            .expect("monitor client limit should not be reached");

        for at in 0..QUEUE_LINES + 3 {
            tracing::info!(at, "line");
        }
        for _ in 0..QUEUE_LINES {
            assert!(next(&mut lines).is_some_and(|line| line.contains(": line: at=")));
        }
        tracing::info!("again");

        assert!(next(&mut lines).is_some_and(|line| line.ends_with(": dropped=3\n")));
        assert!(next(&mut lines).is_some_and(|line| line.ends_with(": again\n")));
    }

    #[tokio::test]
    async fn disconnected_client_frees_its_slot() {
        let monitors = Monitors::default();
        let watch = || monitors.watch(LevelFilter::INFO, false);
        let mut all: Vec<_> = (0..CLIENTS_MAX)
            .map(|_| watch().expect("monitor client limit should not be reached"))
            .collect();
        assert!(watch().is_none());

        all.pop();

        // Yield so that the cleanup task can remove the closed client.
        while watch().is_none() {
            tokio::task::yield_now().await;
        }
    }
}
