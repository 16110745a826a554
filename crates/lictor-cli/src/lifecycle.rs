//! The lifecycle of the agent process: logging, panic handling, signals, the PID file and configured watches.

mod control;
mod log_file;
mod log_format;
mod logging;
mod monitor;
pub(crate) mod notify;
mod panic;
mod pid_file;
mod watches;

pub use control::{Control, ControlHandle, Leave, ReloadRequest};
pub use log_file::LogFile;
pub use logging::LogLevelHandle;
pub use monitor::Monitors;
pub use watches::Watches;

pub(crate) use control::watch_signals;
pub(crate) use logging::start as start_logging;
pub(crate) use panic::abort_on_panic;
pub(crate) use pid_file::PidFile;
