//! Measures contention for a lock among clients that use `Lock` of Consul's Go library. The real library is needed,
//! because its delay before a retry depends on the response that it gets after a failed attempt.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::metrics::{Metric, Sample};
use crate::server_process::Server;

const CONTENDERS: usize = 100;

/// Measures the time until each contender has held the lock once. Needs Go, which builds the program in `go-lock`.
pub(crate) fn measure(agent: &Server) -> Result<Sample> {
    let program = std::path::absolute(agent.dir())?.join("go-lock");
    let mut build = Command::new("go");
    build.args([
        "build",
        "-C",
        concat!(env!("CARGO_MANIFEST_DIR"), "/go-lock"),
        "-o",
    ]);
    output(build.arg(&program))?;
    let seconds = output(Command::new(program).args([agent.http().to_string(), CONTENDERS.to_string()]))?;
    Ok(Sample::of(Metric::Time, seconds.trim().parse()?))
}

fn output(command: &mut Command) -> Result<String> {
    let name = command.get_program().display().to_string();
    let output = command
        .output()
        .with_context(|| format!("failed to run {name}"))?;
    ensure!(
        output.status.success(),
        "{name} failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}
