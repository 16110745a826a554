//! Runs a test in its own network, mount and PID namespaces, where a page can use its fixed ports and paths.
//!
//! The test executable starts itself again inside them, so the test's own sockets and files are there too. Root is
//! not needed if the system permits user namespaces. All processes end with the test.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::{env, fs, thread};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{binary, consul_binary, repository_path, skip};

/// Set in the environment of the inner test process.
const INSIDE: &str = "LICTOR_TEST_PRIVATE_HOST";

/// Replaces `/etc`, `/var`, `/tmp` and `/run`, and makes the root file system read-only. The first argument is the
/// name of the test. The others are the paths that must stay visible, beginning with the test executable.
const SETUP: &str = r#"
ip link set lo up
for host in 1 2 3 9; do ip address add 10.0.0.$host/32 dev lo; done
mount -n -o remount,bind,ro /
mount -n -t tmpfs -o mode=755 tmpfs /run
mkdir -p /run/etc /run/tmp /run/var/backups /run/var/lib /run/var/log
for name in alternatives group ld.so.cache passwd; do [ ! -e /etc/$name ] || cp -R /etc/$name /run/etc; done
printf '127.0.0.1 localhost\n10.0.0.2 consul\n' >/run/etc/hosts
test=$1
shift
for path; do
    case $path in /tmp/* | /var/*) ;; *) continue ;; esac
    mkdir -p "/run${path%/*}"
    [ -e "/run$path" ] || if [ -d "$path" ]; then mkdir "/run$path"; else touch "/run$path"; fi
    mount -n --rbind "$path" "/run$path"
done
for dir in etc tmp var; do mount -n --rbind /run/$dir /$dir; done
exec "$1" --exact --include-ignored "$test"
"#;

/// Returns whether this process runs on a private host.
pub(crate) fn is_inside() -> bool {
    env::var_os(INSIDE).is_some()
}

/// Runs the calling test again on a private host, and calls `test` there. Call it first, on the test's own thread.
pub(crate) fn enter(test: impl FnOnce() -> Result<()>) -> Result<()> {
    if is_inside() {
        return test();
    }
    let probe = unshare()?.args(["ip", "link", "set", "lo", "up"]).output();
    if !probe.is_ok_and(|probe| probe.status.success()) {
        return skip("needs root or user namespaces, and iproute2");
    }
    let mut visible: Vec<PathBuf> = vec![env::current_exe()?, binary()?, repository_path("")];
    let mut command = unshare()?;
    if let Some(consul) = consul_binary()? {
        command.env("CONSUL_BIN", fs::canonicalize(&consul)?);
        visible.push(consul);
    }
    let output = command
        .args(["sh", "-ec", SETUP, "sh"])
        .arg(
            thread::current()
                .name()
                .context("the test's thread has no name")?,
        )
        .args(
            visible
                .iter()
                .map(fs::canonicalize)
                .collect::<Result<Vec<_>, _>>()?,
        )
        .env(INSIDE, "1")
        .env("LICTOR_BIN", binary()?)
        .env_remove("TMPDIR")
        .output()?;
    let report = String::from_utf8_lossy(&output.stdout);
    ensure!(
        output.status.success() && report.contains(" 1 passed;"),
        "{report}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

fn unshare() -> Result<Command> {
    let mut command = Command::new("unshare");
    if !rustix::process::geteuid().is_root() {
        command.arg("--map-root-user");
    }
    command
        .args(["--net", "--mount", "--pid", "--mount-proc", "--kill-child"])
        .env("PATH", format!("{}:/usr/sbin:/sbin", env::var("PATH")?))
        .stdin(Stdio::null());
    Ok(command)
}
