//! Logs panics and aborts the process. A panic is a bug, and the state that it leaves behind cannot be
//! trusted.

use std::backtrace::Backtrace;

/// Installs a hook that logs a panic on any thread and aborts the process.
pub(crate) fn abort_on_panic() {
    std::panic::set_hook(Box::new(|info| {
        let payload = info.payload();
        let text = payload.downcast_ref::<&str>().copied();
        let message = text
            .or_else(|| payload.downcast_ref::<String>().map(String::as_str))
            .unwrap_or("no message");
        let location = info.location().map(ToString::to_string).unwrap_or_default();
        let backtrace = Backtrace::force_capture();
        tracing::error!(message, location, %backtrace, "aborting after a panic; this is a bug");
        // Also print to stderr directly, because the panic may have come from the logger itself.
        eprintln!("==> panic at {location}: {message}");
        std::process::abort();
    }));
}
