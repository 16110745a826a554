//! Runs the manual's configuration examples under the file system sandbox of the Debian package's systemd unit.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use lictor_tests::repository_path;

use crate::page::Page;
use crate::runner::{Runner, await_leader, on_private_host};

/// The settings with which systemd creates a directory that the service's user can write, and its parent.
const DIRECTORY_SETTINGS: [(&str, &str); 3] = [
    ("StateDirectory", "/var/lib"),
    ("RuntimeDirectory", "/run"),
    ("LogsDirectory", "/var/log"),
];

#[test]
#[ignore = "needs root or user namespaces"]
fn audit_example_works_in_the_sandbox_of_the_unit() -> Result<()> {
    on_private_host(Page::default(), |host| {
        let guide = fs::read_to_string(repository_path("docs/operations/security.md"))?;
        let mut examples = guide
            .split("```hcl\n")
            .filter_map(|rest| rest.split("```").next());
        let example = examples.find(|example| example.starts_with("audit {"));
        fs::create_dir("/etc/lictor")?;
        fs::copy(repository_path("packaging/lictor.hcl"), "/etc/lictor/lictor.hcl")?;
        fs::write(
            "/etc/lictor/audit.hcl",
            example.context("the guide has no audit example")?,
        )?;

        let service = host.open_terminal(&sandboxed_start_command(host)?)?;
        service.await_output("leader")?;
        await_leader("127.0.0.1:8500")?;
        host.shell.run("lictor kv put hello world")?;

        host.shell
            .retry("cat /var/log/lictor/audit.json", "/v1/kv/hello")
            .map(drop)
    })
}

/// Returns a command that runs `ExecStart` as systemd does with `ProtectSystem=strict`: without capabilities, and
/// with write access to the unit's own directories only.
fn sandboxed_start_command(host: &Runner) -> Result<String> {
    let unit = fs::read_to_string(repository_path("packaging/lictor.service"))?;
    let setting = |name: &str| {
        unit.lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
    };
    ensure!(
        setting("ProtectSystem") == Some("strict"),
        "the unit has another sandbox"
    );

    let mut script = Vec::new();
    for (name, parent) in DIRECTORY_SETTINGS {
        for dir in setting(name).unwrap_or_default().split_whitespace() {
            let dir = Path::new(parent).join(dir);
            fs::create_dir(&dir)?;
            script.push(format!("mount -n --bind {0} {0}", dir.display()));
        }
    }
    script.extend(["/etc", "/run", "/var"].map(|dir| format!("mount -n -o remount,bind,ro {dir}")));
    let start = setting("ExecStart").context("the unit has no ExecStart")?;
    script.push(format!(
        "exec setpriv --bounding-set=-all {}",
        start.replace("/usr/bin/", "")
    ));
    fs::write(host.file("service"), script.join("\n"))?;
    Ok("unshare --mount sh -e service".to_owned())
}
