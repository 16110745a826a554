//! `scripts/install-deps`, with a stand-in for apt.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::process::Command;

use anyhow::{Context as _, Result};
use lictor_tests::repository_path;

/// Records its arguments, and fails on every other call as apt does while another process holds its lock.
const APT_GET: &str = r#"#!/bin/sh
echo "$2" >>"$0.calls"
if [ -s "$0.locked" ]; then : >"$0.locked"; exit 0; fi
echo held >"$0.locked"
echo 'E: Could not get lock /var/lib/apt/lists/lock. It is held by process 1 (apt-get)' >&2
exit 100
"#;

#[test]
fn install_deps_waits_for_the_lock_of_apt() -> Result<()> {
    // This directory is the script's whole `PATH`, so the compiler is missing.
    let dir = tempfile::tempdir()?;
    let path = std::env::var_os("PATH").context("PATH is not set")?;
    for name in ["bash", "dirname", "env", "grep", "id", "sleep", "tail"] {
        let found = std::env::split_paths(&path)
            .map(|dir| dir.join(name))
            .find(|file| file.exists());
        symlink(
            found.with_context(|| format!("{name} is missing"))?,
            dir.path().join(name),
        )?;
    }
    for (name, script) in [("apt-get", APT_GET), ("sudo", "#!/bin/sh\nexec \"$@\"\n")] {
        fs::write(dir.path().join(name), script)?;
        fs::set_permissions(dir.path().join(name), fs::Permissions::from_mode(0o755))?;
    }

    let output = Command::new(repository_path("scripts/install-deps"))
        .arg("quick")
        .env("PATH", dir.path())
        .output()?;

    let calls = fs::read_to_string(dir.path().join("apt-get.calls"))?;
    assert_eq!(calls, "update\nupdate\ninstall\ninstall\n");
    assert!(String::from_utf8(output.stdout)?.contains("waiting for another process"));
    Ok(())
}
