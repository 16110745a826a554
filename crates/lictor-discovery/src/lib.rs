//! Address templates and the discovery of servers to join.
//!
//! ```text
//! {{ GetPrivateIP }} ── expand_template ── HostNetwork ──> an address in the configuration, once per load
//! retry_join ── JoinResolver ─┬─ IP address
//!                             ├─ DNS name ───────────────> all of its addresses, again at each attempt
//!                             └─ provider=k8s, aws ──────> pods, instances or tasks, again at each attempt
//! ```
//!
//! Templates follow `hashicorp/go-sockaddr` and providers follow `hashicorp/go-discover`, in the versions that
//! Consul 1.14 uses. A provider's settings may contain credentials, so no error or log line repeats them.
//!
//! Start reading at [`expand_template`] and [`JoinResolver`].

mod error;
mod go_string;
mod host_network;
mod join_resolver;
mod provider;
mod subnet;
mod template;

pub use error::TemplateError;
pub use host_network::{HostNetwork, InterfaceAddress};
pub use join_resolver::JoinResolver;
pub use lictor_outbound::LookupError;
pub use provider::is_provider_entry;
pub use subnet::Subnet;
pub use template::expand_template;
