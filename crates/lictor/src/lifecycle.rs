//! The lifecycle of the agent process: logging, panic handling, signals, the PID file and configured watches.

mod auto_reload;
mod log_file;
mod log_format;
mod log_streaming;
mod logging;
mod panic;
mod pid_file;
mod ports_file;
mod shutdown_and_reload;
mod syslog;
pub(crate) mod systemd_notify;
mod watches;

pub(crate) use auto_reload::ConfigWatcher;
pub(crate) use log_file::LogFile;
pub(crate) use log_streaming::Monitors;
pub(crate) use logging::LogLevelHandle;
pub(crate) use logging::start as start_logging;
pub(crate) use panic::abort_on_panic;
pub(crate) use pid_file::PidFile;
pub(crate) use ports_file::PortsFile;
pub(crate) use shutdown_and_reload::{Control, Leave, catch_signals, watch_signals};
pub(crate) use watches::Watches;
