//! Runs the programs of `docs/getting-started/developers.md` and `docs/getting-started/testing.md` against real servers.
//! `tests/manuals` runs the shell blocks of these pages.
//!
//! These tests belong to this package so that Cargo builds its programs. Cargo does not build the server for them.

mod elections;
mod fixtures;
mod locks;
mod pages;
mod program;
mod report;
mod watches;

use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The key that all examples lock.
const LOCK_PATH: &str = "/v1/kv/report/.lock";

/// Defines a module for each function, with a test that calls it for each language.
macro_rules! in_each_language {
    ($($test:ident),* $(,)?) => {$(
        mod $test {
            use crate::program::Language;

            #[test]
            fn rust() -> anyhow::Result<()> {
                Language::Rust.run_test(super::$test)
            }

            #[test]
            #[ignore = "needs the Python packages of the examples"]
            fn python() -> anyhow::Result<()> {
                Language::Python.run_test(super::$test)
            }

            #[test]
            #[ignore = "needs Go and the modules of the examples"]
            fn go() -> anyhow::Result<()> {
                Language::Go.run_test(super::$test)
            }
        }
    )*};
}
use in_each_language;
