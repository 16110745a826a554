//! The agent that `lictor agent` runs.

mod cluster;
mod demo;
mod listeners;
mod place;
mod reload;
mod run;

#[cfg(not(feature = "durable"))]
pub(crate) use place::keeps_nothing;
pub(crate) use run::{DEFINITIONS, run};
