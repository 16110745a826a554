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
mod address_templates;
mod audit;
mod auto_reload;
mod clamped_limits;
mod cors;
mod definition_schema;
mod dns;
mod duration;
mod error;
mod hcl;
mod limits;
mod load;
mod log_file_and_socket_owner;
mod merged_config;
mod resolve_settings;
mod runtime_config;
pub mod schema;
mod schema_validation;
mod storage;
mod syslog;
mod tagged_addresses;
mod telemetry;
mod tls;
mod watches;

pub use addr::{ListenAddr, connectable_addr, parse_host_port, resolve_host_port};
pub use dns::{DnsConfig, DnsSettings, Soa};
pub use duration::{ParseDurationError, parse_duration};
pub use error::{ConfigError, SourceLocation};
pub use load::{ConfigFormat, ConfigSources, DefinitionValidators, InvalidDefinition};
pub use runtime_config::{
    AgentTokens, AuditConfig, DataDir, KeyPairFiles, Limits, LogFileSettings, LogSettings, PeerAuthKeys,
    PeerTls, Ports, RaftKvDemoConfig, RequestSettings, RetryJoin, RuntimeConfig, StatusFiles,
    StorageSettings, TlsFiles, WanSettings,
};
pub use tls::{CertificateLoadError, read_pem};
pub use watches::{
    HandlerCommand, ResponseKind, WatchConfig, WatchHandler, WatchParams, WatchParamsError, WatchQuery,
    build_query,
};
