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

use super::line::Line;

/// Maximum number of concurrent monitor clients.
const WATCHERS_MAX: usize = 32;
/// Capacity of each client's queue, in lines.
const QUEUE_LINES: usize = 512;
/// The tracing targets that are streamed. Other crates log about the monitor's own connection, which would
/// cause an endless feedback loop.
const TARGETS: [&str; 2] = ["lictor", "raft"];

/// The set of clients that stream the log. Clones share the same set.
#[derive(Clone, Default)]
pub struct Monitors(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// The lock is held while one line is formatted and queued for all clients.
    watchers: Mutex<Vec<Watcher>>,
    /// The filter, set to the most verbose level that any client requested.
    level: Mutex<Option<reload::Handle<Targets, Registry>>>,
}

struct Watcher {
    level: LevelFilter,
    is_json: bool,
    lines: mpsc::Sender<Bytes>,
    missed: u64,
}

impl fmt::Debug for Monitors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Monitors").finish_non_exhaustive()
    }
}

impl Monitors {
    /// Returns the filtered tracing layer that feeds the clients.
    pub(super) fn layer(&self) -> Box<dyn Layer<Registry> + Send + Sync> {
        let (filter, handle) = reload::Layer::new(targets(LevelFilter::OFF));
        *self.0.level.lock() = Some(handle);
        Tap(self.clone()).with_filter(filter).boxed()
    }

    /// Streams all future lines at `level` or above until the receiver is dropped. Returns `None` if the
    /// client limit has been reached. Must be called within a tokio runtime.
    pub fn watch(&self, level: LevelFilter, is_json: bool) -> Option<mpsc::Receiver<Bytes>> {
        let (sender, receiver) = mpsc::channel(QUEUE_LINES);
        {
            let mut watchers = self.0.watchers.lock();
            if watchers.len() >= WATCHERS_MAX {
                return None;
            }
            watchers.push(Watcher {
                level,
                is_json,
                lines: sender.clone(),
                missed: 0,
            });
        }
        self.enable();
        let monitors = self.clone();
        tokio::spawn(async move {
            sender.closed().await;
            monitors
                .0
                .watchers
                .lock()
                .retain(|watcher| !watcher.lines.is_closed());
            monitors.enable();
        });
        Some(receiver)
    }

    /// Sets the filter to the most verbose level that any client requested.
    fn enable(&self) {
        let wanted = |watchers: &[Watcher]| watchers.iter().map(|watcher| watcher.level).max();
        let level = wanted(&self.0.watchers.lock()).unwrap_or(LevelFilter::OFF);
        if let Some(handle) = &*self.0.level.lock() {
            // This fails only if the subscriber has been dropped, at process exit.
            let _ = handle.modify(|current| *current = targets(level));
        }
    }
}

fn targets(level: LevelFilter) -> Targets {
    TARGETS.iter().map(|target| (*target, level)).collect()
}

/// The tracing layer that forwards events to the clients.
struct Tap(Monitors);

impl<S: Subscriber> Layer<S> for Tap {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let level = *event.metadata().level();
        let mut watchers = self.0.0.watchers.lock();
        let mut line = None;
        for watcher in watchers.iter_mut().filter(|watcher| watcher.level >= level) {
            watcher.tell(line.get_or_insert_with(|| Line::of(event)));
        }
    }
}

impl Watcher {
    fn tell(&mut self, line: &Line) {
        if self.missed > 0 {
            let told = Line {
                level: Level::WARN,
                target: "lictor_cli::lifecycle::monitor",
                message: "dropped log lines because the monitor client is reading too slowly".to_owned(),
                fields: vec![("dropped".into(), self.missed.into())],
            };
            if self.lines.try_send(told.shown(self.is_json).into()).is_ok() {
                self.missed = 0;
            }
        }
        // A closed receiver is removed by the task that `watch` spawned for it.
        if self.missed > 0 || self.lines.try_send(line.shown(self.is_json).into()).is_err() {
            self.missed += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::super::line::TEXT_MAX;
    use super::*;

    fn next(lines: &mut mpsc::Receiver<Bytes>) -> Option<String> {
        let line = lines.try_recv().ok()?;
        Some(String::from_utf8(line.to_vec()).expect("log line should be UTF-8"))
    }

    #[tokio::test]
    async fn each_watcher_sees_its_levels_in_its_form() {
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
        let shown: Value = serde_json::from_str(&next(&mut json).expect("a log line should be queued"))
            .expect("log line should be JSON");
        assert_eq!(
            (&shown["@level"], &shown["@message"]),
            (&"debug".into(), &"fine".into())
        );
        assert_eq!(
            (&shown["@module"], &shown["key_len"]),
            (&"agent".into(), &3.into())
        );
        assert!(next(&mut json).is_some_and(|line| line.contains("\"@message\":\"not\\nfine\"")));
    }

    #[tokio::test]
    async fn a_watcher_sees_no_others_lines_and_no_endless_ones() {
        let monitors = Monitors::default();
        let log = tracing_subscriber::registry().with(monitors.layer());
        let _guard = tracing::subscriber::set_default(log);
        let mut lines = monitors
            .watch(LevelFilter::TRACE, false)
            .expect("monitor client limit should not be reached");

        tracing::info!(target: "h2::codec", "a frame was sent");
        tracing::info!(text = "é".repeat(TEXT_MAX), "long");

        let line = next(&mut lines).expect("a log line should be queued");
        assert!(
            line.contains(": long: text=éé") && line.ends_with("é...\n"),
            "{line}"
        );
        assert!(line.len() < TEXT_MAX + 100, "{}", line.len());
        assert_eq!(next(&mut lines), None);
    }

    #[tokio::test]
    async fn a_slow_watcher_misses_lines_and_is_told_how_many() {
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
    async fn a_watcher_that_leaves_makes_room() {
        let monitors = Monitors::default();
        let watch = || monitors.watch(LevelFilter::INFO, false);
        let mut all: Vec<_> = (0..WATCHERS_MAX)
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
