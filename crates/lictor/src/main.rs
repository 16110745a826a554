//! The `lictor` binary: the command line of `lictor-cli` wired to the server crates. It contains no logic of
//! its own.
//!
//! ```text
//! lictor-cli ─> agent::run ─> lictor-store, lictor-node, lictor-agent, lictor-http
//! ```

mod agent;
#[cfg(feature = "durable")]
mod recover;
/// Stub for builds without the `durable` feature, which have no data to recover.
#[cfg(not(feature = "durable"))]
mod recover {
    pub(crate) fn run(_: &lictor_cli::RecoverArgs, _: &mut dyn std::io::Write) -> anyhow::Result<()> {
        crate::agent::reject_non_durable_build()
    }
}

use std::process::ExitCode;

/// A server with thousands of blocking queries holds many long-lived small buffers of different sizes.
/// jemalloc keeps their fragmentation low.
#[cfg(feature = "durable")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    lictor_cli::main(
        std::env::args_os(),
        agent::DEFINITION_VALIDATORS,
        agent::run,
        recover::run,
    )
}
