//! Builds a validated [`RuntimeConfig`] from configuration files, flags and `-hcl` fragments.
//!
//! ```text
//! files, dirs ────┐
//! flags ──────────┼─> check (known keys, value types) ─> merge ─> resolve (defaults, validation) ─> RuntimeConfig
//! -hcl fragments ─┘
//! ```

mod acl;
mod addr;
mod audit;
mod check;
mod cors;
mod definitions;
mod duration;
mod error;
mod files;
mod hcl;
mod load;
mod merged;
mod resolve;
mod runtime;
pub(crate) mod schema;
mod tls;
mod watches;

pub use addr::ListenAddr;
pub(crate) use addr::{connectable_addr, parse_host_port, resolve_host_port};
pub use duration::parse_duration;
pub use error::{ConfigError, SourceLocation};
pub use load::{ConfigFormat, ConfigSources, DefinitionValidators};
pub use runtime::{
    AuditConfig, AutopilotSettings, DataDir, DownPolicy, Limits, LogFileSettings, LogSettings, PeerTls,
    Ports, RaftKvDemoConfig, RateLimitMode, RequestLimits, RetryJoin, RuntimeConfig, TlsFiles,
};
pub use tls::read_pem;
pub(crate) use watches::{WatchConfig, WatchHandler};
