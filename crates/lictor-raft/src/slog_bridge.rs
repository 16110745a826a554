//! Forwards the `slog` output of raft-rs to `tracing`, with the target `raft`.

use std::fmt::{self, Write as _};

use slog::{Drain, KV as _, Key, Level, Logger, Never, OwnedKVList, Record, Serializer};

/// Returns the logger to pass to raft-rs.
pub(crate) fn logger() -> Logger {
    Logger::root(TracingDrain, slog::o!())
}

struct TracingDrain;

impl Drain for TracingDrain {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
        // raft-rs logs every outgoing message at debug level, so check the level before formatting.
        if !self.is_enabled(record.level()) {
            return Ok(());
        }
        let mut text = LineFormatter(String::new());
        // Writing to a String cannot fail.
        let _ = write!(text.0, "{}", record.msg());
        let _ = record.kv().serialize(record, &mut text);
        let _ = values.serialize(record, &mut text);
        let text = text.0;
        match record.level() {
            Level::Critical | Level::Error => tracing::error!(target: "raft", "{text}"),
            Level::Warning => tracing::warn!(target: "raft", "{text}"),
            // Log the info messages of raft-rs, which are election details, at debug level. Lictor logs role
            // changes itself.
            Level::Info => tracing::debug!(target: "raft", "{text}"),
            Level::Debug | Level::Trace => tracing::trace!(target: "raft", "{text}"),
        }
        Ok(())
    }

    fn is_enabled(&self, level: Level) -> bool {
        match level {
            Level::Critical | Level::Error => tracing::enabled!(target: "raft", tracing::Level::ERROR),
            Level::Warning => tracing::enabled!(target: "raft", tracing::Level::WARN),
            Level::Info => tracing::enabled!(target: "raft", tracing::Level::DEBUG),
            Level::Debug | Level::Trace => tracing::enabled!(target: "raft", tracing::Level::TRACE),
        }
    }
}

/// Fields that are omitted because they contain whole entries. Client data must not leak into the log, and
/// can be megabytes in size.
const OMITTED_FIELDS: [&str; 2] = ["msg", "ents"];

struct LineFormatter(String);

impl Serializer for LineFormatter {
    fn emit_arguments(&mut self, key: Key, value: &fmt::Arguments<'_>) -> slog::Result {
        if !OMITTED_FIELDS.contains(&key) {
            write!(self.0, " {key}={value}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use tracing::field::{Field, Visit};
    use tracing::{Event, Level as TracingLevel, Metadata, Subscriber, span};

    use super::*;

    /// A subscriber that collects events at level WARN and above.
    #[derive(Clone, Default)]
    struct CapturingSubscriber(Arc<Mutex<Vec<String>>>);

    impl Subscriber for CapturingSubscriber {
        fn enabled(&self, metadata: &Metadata<'_>) -> bool {
            *metadata.level() <= TracingLevel::WARN
        }

        fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
            span::Id::from_u64(1)
        }

        fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

        fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

        fn event(&self, event: &Event<'_>) {
            let mut text = LineFormatter(format!(
                "{} {}:",
                event.metadata().level(),
                event.metadata().target()
            ));
            event.record(&mut text);
            self.0.lock().unwrap().push(text.0);
        }

        fn enter(&self, _: &span::Id) {}

        fn exit(&self, _: &span::Id) {}
    }

    impl Visit for LineFormatter {
        fn record_debug(&mut self, _: &Field, value: &dyn fmt::Debug) {
            write!(self.0, " {value:?}").unwrap();
        }
    }

    #[test]
    fn enabled_records_are_forwarded_with_their_fields() {
        let captured = CapturingSubscriber::default();

        tracing::subscriber::with_default(captured.clone(), || {
            let logger = logger().new(slog::o!("raft_id" => 7));
            slog::warn!(logger, "cannot campaign at term {}", 3; "pending" => 2);
            slog::debug!(logger, "below the enabled level");
            slog::warn!(logger, "sending"; "msg" => ?b"a value", "to" => 3);
        });

        assert_eq!(
            *captured.0.lock().unwrap(),
            [
                "WARN raft: cannot campaign at term 3 pending=2 raft_id=7",
                "WARN raft: sending to=3 raft_id=7"
            ]
        );
    }
}
