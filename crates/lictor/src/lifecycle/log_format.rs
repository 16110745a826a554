//! Formats log lines as Consul does, because existing scripts and log collectors parse that format.

use std::borrow::Cow;
use std::fmt::{self, Write as _};

use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, FormattedFields};
use tracing_subscriber::registry::LookupSpan;

/// Maximum length in bytes of a log message or string field. Longer values are truncated.
pub(super) const FIELD_MAX_BYTES: usize = 4096;

/// Formats tracing events as log lines. Each line includes the fields of its enclosing spans, which must be
/// recorded as JSON.
pub(super) struct LogFormatter {
    pub(super) is_json: bool,
}

impl<S, N> FormatEvent<S, N> for LogFormatter
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut line = LogRecord::from_event(event);
        for span in context.event_scope().into_iter().flatten() {
            let extensions = span.extensions();
            let fields = extensions.get::<FormattedFields<N>>();
            let fields = fields.and_then(|fields| serde_json::from_str::<Map<_, _>>(fields).ok());
            let fields = fields.into_iter().flatten();
            line.fields
                .extend(fields.map(|(name, value)| (name.into(), value)));
        }
        writer.write_str(&line.format(self.is_json))
    }
}

/// Maps a tracing target to a module name in the style of Consul's log.
fn module_name(target: &str) -> String {
    let name = target.split("::").next().unwrap_or_default();
    match name.strip_prefix("lictor_").unwrap_or(name) {
        "lictor" | "agent" => "agent".to_owned(),
        "raft" => "agent.server.raft".to_owned(),
        module @ ("http" | "auth" | "store" | "peer") => format!("agent.{module}"),
        "node" => "agent.server".to_owned(),
        other => other.to_owned(),
    }
}

/// One log event with its fields.
pub(super) struct LogRecord {
    pub(super) level: Level,
    pub(super) target: &'static str,
    pub(super) message: String,
    pub(super) fields: Vec<(Cow<'static, str>, Value)>,
}

impl LogRecord {
    pub(super) fn from_event(event: &Event<'_>) -> Self {
        let mut line = Self {
            level: *event.metadata().level(),
            target: event.metadata().target(),
            message: String::new(),
            fields: Vec::new(),
        };
        event.record(&mut line);
        line
    }

    /// Formats the record with the current time and a trailing newline.
    pub(super) fn format(&self, is_json: bool) -> String {
        let mut time = String::new();
        // Writing to a String cannot fail.
        let _ = SystemTime.format_time(&mut Writer::new(&mut time));
        // Consul's timestamps have millisecond precision.
        if let Some((seconds, fraction)) = time.split_once('.') {
            time = format!("{seconds}.{}Z", fraction.get(..3).unwrap_or("000"));
        }
        let mut text = if is_json {
            self.json(&time)
        } else {
            self.text(&time)
        };
        text.push('\n');
        text
    }

    fn text(&self, time: &str) -> String {
        let level = match self.level {
            Level::TRACE => "[TRACE]",
            Level::DEBUG => "[DEBUG]",
            Level::INFO => "[INFO] ",
            Level::WARN => "[WARN] ",
            Level::ERROR => "[ERROR]",
        };
        let mut text = format!("{time} {level} {}: {}", module_name(self.target), self.message);
        for (at, (name, value)) in self.fields.iter().enumerate() {
            let colon = if at == 0 { ":" } else { "" };
            let plain = value.as_str().filter(|text| !text.contains([' ', '"', '=']));
            // Writing to a String cannot fail.
            let _ = match plain {
                Some(plain) => write!(text, "{colon} {name}={plain}"),
                None => write!(text, "{colon} {name}={value}"),
            };
        }
        // Clients choose some of the text. It must neither break the line nor control the reader's terminal.
        let mut escaped = String::with_capacity(text.len());
        for letter in text.chars() {
            if letter.is_control() && letter != '\t' {
                escaped.extend(letter.escape_default());
            } else {
                escaped.push(letter);
            }
        }
        escaped
    }

    fn json(&self, time: &str) -> String {
        let mut map = Map::new();
        let level = self.level.as_str().to_ascii_lowercase();
        for (name, value) in [
            ("@level", level.as_str()),
            ("@message", &self.message),
            ("@module", &module_name(self.target)),
            ("@timestamp", time),
        ] {
            map.insert(name.to_owned(), value.into());
        }
        for (name, value) in &self.fields {
            map.insert(name.clone().into_owned(), value.clone());
        }
        Value::Object(map).to_string()
    }

    fn add(&mut self, field: &Field, mut value: Value) {
        if let Value::String(text) = &mut value
            && text.len() > FIELD_MAX_BYTES
        {
            let end = (0..=FIELD_MAX_BYTES).rev().find(|&at| text.is_char_boundary(at));
            text.truncate(end.unwrap_or(0));
            text.push_str("...");
        }
        match (field.name(), value) {
            ("message", Value::String(message)) => self.message = message,
            (name, value) => self.fields.push((name.into(), value)),
        }
    }
}

impl Visit for LogRecord {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field, format!("{value:?}").into());
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value.into());
    }
}
