//! Reports tests that cannot run on this machine.

use std::io::Write as _;

use anyhow::Result;

/// Reports that the current test is skipped. The caller then returns from the test.
///
/// Rust's test harness cannot skip a test at run time, so this function prints `SKIPPED name: reason` on a
/// line of its own, and `scripts/run-test-stages` counts the test as skipped instead of passed. Call it on the test's
/// own thread, which the harness names after the test.
///
/// # Errors
///
/// Returns an error if standard error cannot be written.
pub fn skip(reason: &str) -> Result<()> {
    let thread = std::thread::current();
    let line = format!("\nSKIPPED {}: {reason}\n", thread.name().unwrap_or("unnamed"));
    // Write to stderr directly, because the test harness would capture `eprintln!`. A single write prevents
    // output of concurrent tests from splitting the line.
    std::io::stderr().write_all(line.as_bytes())?;
    Ok(())
}
