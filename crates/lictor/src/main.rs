//! The `lictor` binary. It assembles the agent from the server crates and manages the agent's process.
//!
//! ```text
//! argv ─> lictor-cli ─┬─> client commands
//!                     ├─> recover ─> lictor-store
//!                     └─> agent::startup (lictor-config, lifecycle) ─> agent::run ─> the server crates
//! ```

mod agent;
mod lifecycle;
#[cfg(feature = "durable")]
mod recover;
/// A stub of `lictor recover` for builds without the `durable` feature, which store no data on disk.
#[cfg(not(feature = "durable"))]
mod recover {
    pub(crate) fn run(_: &lictor_cli::RecoverArgs, _: &mut dyn std::io::Write) -> anyhow::Result<()> {
        crate::agent::reject_non_durable_build()
    }
}

use std::io::{self, Write as _};
use std::process::ExitCode;

use lictor_cli::Invocation;

/// The global allocator. A server with thousands of blocking queries holds many long-lived small buffers of
/// different sizes, and jemalloc keeps their fragmentation low.
#[cfg(feature = "durable")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    match Invocation::parse(std::env::args_os()) {
        Ok(Invocation::Agent(sources)) => agent::run(*sources),
        Ok(Invocation::RaftKvDemo(args)) => agent::run_demo(*args),
        Ok(Invocation::Recover(args)) => match recover::run(&args, &mut io::stdout()) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                // The error cannot be reported if stderr is closed.
                let _ = writeln!(io::stderr(), "Error! {error:#}");
                ExitCode::FAILURE
            }
        },
        Ok(Invocation::Client(command)) => command.run(agent::DEFINITION_VALIDATORS),
        Err(usage) => usage.print(),
    }
}
