//! Runs a test on a small file system that it may fill.

use std::path::Path;
use std::process::Command as Process;

/// Passes the mount point to the child process.
const DISK_PATH_ENV: &str = "LICTOR_TEST_FULL_DISK";

/// Reruns the calling test in a child process, which calls `test` with a 24 MB file system in a private mount namespace.
pub(crate) fn on_small_disk(test: fn(&Path)) {
    // The test harness names each thread after its test.
    let name = std::thread::current().name().unwrap().to_owned();
    if let Some(disk) = std::env::var_os(DISK_PATH_ENV) {
        return test(Path::new(&disk));
    }
    let disk = tempfile::tempdir().unwrap();
    let namespace = || {
        let mut command = Process::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-ec"]);
        command
    };
    let mount = format!("mount -t tmpfs -o size=24m tmpfs {}", disk.path().display());
    if !namespace()
        .arg(&mount)
        .status()
        .is_ok_and(|status| status.success())
    {
        // Do what `lictor_tests::skip` does, without depending on the harness and its TLS libraries.
        let reason = "needs permission to create a mount namespace";
        let runner_counts_skips = std::env::var_os("LICTOR_TEST_REPORT_SKIPS").is_some();
        assert!(runner_counts_skips, "this test cannot run here: {reason}");
        let line = format!("\nSKIPPED {name}: {reason}\n");
        std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes()).unwrap();
        return;
    }

    let script = format!("{mount}; exec \"$0\" --exact {name} --nocapture --include-ignored");
    let outcome = namespace()
        .arg(script)
        .arg(std::env::current_exe().unwrap())
        .env(DISK_PATH_ENV, disk.path())
        .output();

    let outcome = outcome.unwrap();
    assert!(
        outcome.status.success(),
        "{}",
        String::from_utf8_lossy(&outcome.stderr)
    );
    // The child process also exits successfully if `name` matches no test, so check that one test really ran.
    let stdout = String::from_utf8_lossy(&outcome.stdout);
    assert!(stdout.contains(" 1 passed;"), "{stdout}");
}
