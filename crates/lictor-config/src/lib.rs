//! Builds a validated [`RuntimeConfig`] from configuration files, flags and `-hcl` fragments.
//!
//! ```text
//! files, dirs ────┐
//! flags ──────────┼─> check (known keys, value types) ─> merge ─> resolve (defaults, validation) ─> RuntimeConfig
//! -hcl fragments ─┘
//! ```
//!
//! [`schema`] defines every key once. Start reading at [`ConfigSources::load`].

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
pub mod schema;
mod tls;
mod watches;

pub use addr::{ListenAddr, connectable_addr, parse_host_port, resolve_host_port};
pub use duration::{ParseDurationError, parse_duration};
pub use error::{ConfigError, SourceLocation};
pub use load::{ConfigFormat, ConfigSources, DefinitionValidators, InvalidDefinition};
pub use runtime::{
    AclConfig, AuditConfig, AutopilotSettings, DataDir, DownPolicy, Limits, LogFileSettings, LogSettings,
    PeerTls, Ports, RaftKvDemoConfig, RateLimitMode, RequestLimits, RetryJoin, RuntimeConfig, TlsFiles,
};
pub use tls::read_pem;
pub use watches::{WatchConfig, WatchHandler};
