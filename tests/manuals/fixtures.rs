//! For each page, a function that provides what the page presupposes, follows its prose, and checks its effect.

pub(crate) mod getting_started;
pub(crate) mod operations;
pub(crate) mod reference;
pub(crate) mod runbooks;
pub(crate) mod security;

use anyhow::{Result, ensure};
use lictor_tests::FakeS3;

use crate::runner::Runner;
use crate::shell::Shell;

/// The flags of the single server of the operations manual.
const SINGLE_SERVER: &str = "-server -bootstrap-expect=1 -data-dir=/var/lib/lictor -bind=127.0.0.1";
/// The flag that enables ACLs as the security guide does.
const WITH_ACLS: &str = r#"-hcl='acl { enabled = true, default_policy = "deny" }'"#;
/// The start of the line that `snapshot agent` prints after each snapshot.
const SNAPSHOT_SAVED: &str = "Saved and verified";

/// Starts the servers at 10.0.0.2 and 10.0.0.3 of a cluster of three.
fn start_peers(page: &Runner) -> Result<[Shell; 2]> {
    let start = |number: u8| {
        page.open_terminal(&format!(
            "lictor agent -server -bootstrap-expect=3 -node=server-{number} -data-dir=/var/lib/server-{number} \
             -bind=10.0.0.{number} -client=10.0.0.{number} -retry-join=10.0.0.1"
        ))
    };
    Ok([start(2)?, start(3)?])
}

/// Starts an object store in place of Amazon S3, and points the page's shell at it.
fn start_s3(page: &mut Runner) -> Result<FakeS3> {
    let s3 = FakeS3::start()?;
    // The region is left to the page.
    for (name, value) in s3.env().iter().filter(|(name, _)| *name != "AWS_REGION") {
        page.shell.run(&format!("export {name}={value}"))?;
    }
    page.examples.define("eu-north-1", FakeS3::REGION);
    Ok(s3)
}

/// Runs the rest of a tutorial, which must show the output of at least `min_outputs` commands.
fn finish_tutorial(page: &mut Runner, min_outputs: usize) -> Result<()> {
    page.run_rest()?;
    let compared = page
        .transcript
        .iter()
        .filter(|(command, _)| command.output.is_some());
    ensure!(
        compared.count() >= min_outputs,
        "the page shows too little output"
    );
    for (command, output) in &page.transcript {
        ensure!(!output.contains("rror"), "`{}` printed: {output}", command.text);
    }
    Ok(())
}

/// Runs the rest of a page that shows all output of its commands.
fn finish_with_all_output_shown(page: &mut Runner) -> Result<()> {
    page.run_rest()?;
    for (command, output) in &page.transcript {
        ensure!(
            command.output.is_some() || output.is_empty(),
            "`{}` printed: {output}",
            command.text
        );
    }
    Ok(())
}
