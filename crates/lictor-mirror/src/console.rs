//! The interface through which the mirror reports to the operator and learns of a shutdown request.

use std::io;
use std::pin::Pin;

/// A future that completes when the operator requests a shutdown.
pub type Shutdown = Pin<Box<dyn Future<Output = ()>>>;

/// The output and the signals of the process that runs the mirror.
pub trait Console {
    /// Writes one line of output, which may be buffered.
    fn line(&mut self, text: &str) -> io::Result<()>;

    /// Writes one line of output and flushes it.
    fn flush_line(&mut self, text: &str) -> io::Result<()>;

    /// Writes a warning of one line.
    fn warn(&mut self, text: &str) -> io::Result<()>;

    /// Installs signal handlers and returns a future that completes on a shutdown request. The mirror calls
    /// this just before its long-running work; until then, a signal ends the process immediately.
    fn listen_for_shutdown(&mut self) -> io::Result<Shutdown>;
}
