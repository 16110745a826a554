//! Injects faults into a server through a small C library loaded with `LD_PRELOAD`.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use lictor_tests::{Cluster, skip};
use tempfile::TempDir;

/// C code prepended to every fault injection library. Its `is_on` function returns the state of a flag set
/// with [`Shim::set`].
const PRELUDE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static int is_on(const char *name) {
    char path[4096];
    int before = errno;
    snprintf(path, sizeof path, "%s/%s", getenv("SHIM_FILES"), name);
    int found = access(path, F_OK) == 0;
    errno = before;
    return found;
}
"#;

/// A compiled `LD_PRELOAD` fault injection library, in a temporary directory with the flag files that switch
/// its faults on.
pub(crate) struct Shim(TempDir);

impl Shim {
    /// Compiles `source` into a shared library. Returns `None` if there is no C compiler.
    pub(crate) fn compile(source: &str) -> Result<Option<Self>> {
        let dir = tempfile::tempdir()?;
        let compiler = Command::new("cc")
            .args(["-shared", "-fPIC", "-x", "c", "-", "-ldl", "-o"])
            .arg(dir.path().join("shim.so"))
            .stdin(Stdio::piped())
            .spawn();
        let Ok(mut compiler) = compiler else {
            return Ok(None);
        };
        compiler
            .stdin
            .take()
            .context("the C compiler has no stdin pipe")?
            .write_all([PRELUDE, source].concat().as_bytes())?;
        ensure!(
            compiler.wait()?.success(),
            "failed to compile the fault injection shim"
        );
        Ok(Some(Self(dir)))
    }

    fn file(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(crate) fn env(&self) -> Vec<(String, String)> {
        [
            ("LD_PRELOAD", self.file("shim.so")),
            ("SHIM_FILES", self.file("")),
        ]
        .map(|(name, path)| (name.to_owned(), path.display().to_string()))
        .into()
    }

    pub(crate) fn is_set(&self, name: &str) -> bool {
        self.file(name).exists()
    }

    pub(crate) fn set(&self, name: &str, on: bool) -> Result<()> {
        if on {
            fs::write(self.file(name), "")?;
        } else {
            fs::remove_file(self.file(name))?;
        }
        Ok(())
    }
}

/// Compiles `source` and runs a test on the planned cluster. The test launches the servers, and passes
/// [`Shim::env`] to those that get the faults.
pub(crate) fn with_shim(
    source: &str,
    planned: Cluster,
    test: impl FnOnce(&Shim, &mut Cluster) -> Result<()>,
) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let Some(shim) = Shim::compile(source)? else {
        return skip("needs a C compiler");
    };
    planned.run_test(|cluster| test(&shim, cluster))
}
