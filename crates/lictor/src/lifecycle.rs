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

pub(crate) use control::{Control, Leave, watch_signals};
pub(crate) use log_file::LogFile;
pub(crate) use logging::LogLevelHandle;
pub(crate) use logging::start as start_logging;
pub(crate) use monitor::Monitors;
pub(crate) use panic::abort_on_panic;
pub(crate) use pid_file::PidFile;
pub(crate) use watches::Watches;
