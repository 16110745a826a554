//! Sets up logging as text or JSON to stdout, to `/v1/agent/monitor` clients, and optionally to a file and syslog.
//! The log level can be changed at runtime, and each monitor client has its own level.

use std::io;
use std::sync::Arc;

use lictor_config::{ConfigError, LogSettings};
use parking_lot::Mutex;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::fmt::format::JsonFields;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::{SubscriberInitExt as _, TryInitError};
use tracing_subscriber::{Layer, Registry, reload};

use super::log_format::LogFormatter;
use super::syslog::Syslog;
use super::{LogFile, Monitors};

/// A handle for changing the log level at runtime, and for flushing the log.
#[derive(Debug, Clone)]
pub(crate) struct LogLevelHandle(reload::Handle<LevelFilter, Registry>, Option<Syslog>);

impl LogLevelHandle {
    /// Sets the minimum level of the messages that are logged.
    pub(crate) fn set(&self, level: LevelFilter) {
        // Ignore the error: changing the level fails only if the tracing subscriber has been dropped, at
        // process exit.
        let _ = self.0.modify(|current| *current = level);
    }

    /// Waits briefly for the lines that are still queued for syslog. Call it before the process exits.
    pub(crate) fn flush(&self) {
        if let Some(syslog) = &self.1 {
            syslog.flush();
        }
    }
}

/// Installs the global tracing subscriber.
///
/// # Errors
///
/// Returns [`ConfigError::Invalid`] if the log file cannot be opened or a subscriber is already installed.
pub(crate) fn start(settings: &LogSettings, monitors: &Monitors) -> Result<LogLevelHandle, ConfigError> {
    let (level, handle) = reload::Layer::new(settings.level);
    let file = match settings.file.clone() {
        None => None,
        Some(file) => {
            let path = file.path.clone();
            let file = LogFile::open(file).map_err(|error| {
                ConfigError::Invalid(format!(
                    "log_file: failed to open {} for writing: {error}",
                    path.display()
                ))
            })?;
            let file = Arc::new(Mutex::new(file));
            Some(format_layer(settings.json, move || {
                LogFileWriter(Arc::clone(&file))
            }))
        }
    };
    let mut outputs = vec![if settings.to_stderr {
        format_layer(settings.json, io::stderr)
    } else {
        format_layer(settings.json, io::stdout)
    }];
    outputs.extend(file);
    let syslog = settings.syslog_facility.map(Syslog::start).transpose();
    let syslog = syslog
        .map_err(|error| ConfigError::Invalid(format!("failed to start the syslog thread: {error}")))?;
    outputs.extend(syslog.clone().map(|syslog| format_layer(settings.json, syslog)));
    tracing_subscriber::registry()
        .with(vec![outputs.with_filter(level).boxed(), monitors.layer()])
        .try_init()
        .map_err(|error: TryInitError| {
            ConfigError::Invalid(format!("failed to initialize logging: {error}"))
        })?;
    Ok(LogLevelHandle(handle, syslog))
}

/// Adapts the shared `LogFile` to `io::Write`. Each write is one line.
struct LogFileWriter(Arc<Mutex<LogFile>>);

impl io::Write for LogFileWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.lock().write(line).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn format_layer<W>(is_json: bool, writer: W) -> Box<dyn Layer<Registry> + Send + Sync>
where
    W: for<'a> tracing_subscriber::fmt::MakeWriter<'a> + Send + Sync + 'static,
{
    let layer = tracing_subscriber::fmt::layer()
        .with_writer(writer)
        .with_ansi(false);
    let layer = layer.fmt_fields(JsonFields::new());
    layer.event_format(LogFormatter { is_json }).boxed()
}
