//! Reports tests that cannot run on this machine.
//!
//! Rust's test harness cannot skip a test at run time. A test that needs more than an ordinary machine has, such as root or
//! Consul, is therefore marked `#[ignore = "needs ..."]`, and `cargo test` and nextest report it as ignored.
//! `scripts/run-test-stages` lets such tests try: it sets `LICTOR_TEST_REPORT_SKIPS`, and counts the `SKIPPED` lines.

use std::io::Write as _;

use anyhow::{Result, ensure};

/// Reports that the current test is skipped. The caller then returns the result from the test.
///
/// Call it on the test's own thread, which the harness names after the test.
///
/// # Errors
///
/// Returns an error unless the test runner counts skips, because the test would otherwise count as passed.
pub fn skip(reason: &str) -> Result<()> {
    ensure!(runner_counts_skips(), "this test cannot run here: {reason}");
    let thread = std::thread::current();
    let line = format!("\nSKIPPED {}: {reason}\n", thread.name().unwrap_or("unnamed"));
    // Write to stderr directly, because the test harness would capture `eprintln!`. A single write prevents
    // output of concurrent tests from splitting the line.
    std::io::stderr().write_all(line.as_bytes())?;
    Ok(())
}

/// Ends a test that has passed with Lictor, and that would be repeated with Consul if there were one. Only a runner that
/// counts skips reports the missing repetition.
pub fn skip_repetition_with_consul() -> Result<()> {
    if runner_counts_skips() {
        skip("passed with Lictor; the comparison needs Consul in CONSUL_BIN or on PATH")?;
    }
    Ok(())
}

fn runner_counts_skips() -> bool {
    std::env::var_os("LICTOR_TEST_REPORT_SKIPS").is_some()
}
