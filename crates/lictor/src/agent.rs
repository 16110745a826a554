//! The agent that `lictor agent` runs.

mod backend;
mod cluster;
mod listeners;
mod raft_kv_demo;
mod reload;
mod run;
mod startup;

#[cfg(not(feature = "durable"))]
pub(crate) use backend::reject_non_durable_build;
pub(crate) use run::DEFINITION_VALIDATORS;
pub(crate) use startup::{run, run_demo};
