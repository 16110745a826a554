//! The agent that `lictor agent` runs.

mod cluster_setup;
mod consul_import;
mod dns;
mod federation;
mod listeners;
mod member_settings;
mod memory_limit;
mod peer_auth_record;
mod peer_security;
mod raft_kv_demo;
mod raft_kv_demo_join;
mod reload;
mod retry_join;
mod run;
#[cfg(feature = "durable")]
mod self_repair;
mod startup;
mod storage_backend;
mod telemetry;

pub(crate) use run::DEFINITION_VALIDATORS;
pub(crate) use startup::{run, run_demo};
#[cfg(not(feature = "durable"))]
pub(crate) use storage_backend::reject_non_durable_build;
