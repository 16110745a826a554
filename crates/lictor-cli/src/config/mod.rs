//! Builds a validated [`RuntimeConfig`] from configuration files, flags and `-hcl` fragments.
//!
//! ```text
//! files, dirs ────┐
//! flags ──────────┼─> check (known keys, value types) ─> merge ─> resolve (defaults, validation) ─> RuntimeConfig
//! -hcl fragments ─┘
//! ```

mod access;
mod addr;
mod audit;
mod check;
mod cors;
mod definitions;
mod duration;
mod error;
mod files;
mod given;
mod hcl;
mod load;
mod resolve;
mod runtime;
pub(crate) mod schema;
mod tls;
mod watches;

pub use addr::Listen;
pub(crate) use addr::{find, parse_host_port, within_reach};
pub use duration::parse_duration;
pub use error::{ConfigError, Spot};
pub use load::{Definitions, Format, Sources};
pub use runtime::{
    Audit, Autopilot, DataDir, Demo, DownPolicy, FileSettings, Limits, LogSettings, PeerTls, Ports,
    RequestLimits, RequestMode, RetryJoin, RuntimeConfig, TlsFiles,
};
pub use tls::read_pem;
pub(crate) use watches::Watch;
