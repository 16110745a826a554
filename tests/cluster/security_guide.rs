//! Runs the commands in `docs/operations/security.md` that set up a secured cluster from scratch.

use std::fs;
use std::process::{Child, Output, Stdio};

use anyhow::{Context, Result, ensure};
use lictor_tests::{skip, wait_until};

use crate::TIMEOUT;
use crate::quick_start::Shell;

/// Returns the shell commands of the guide's setup section.
fn guide_commands() -> Result<Vec<String>> {
    let page = fs::read_to_string(lictor_tests::repository_path("docs/operations/security.md"))?;
    let section = page.split("\n## Set up a secured cluster\n").nth(1);
    let section = section
        .and_then(|rest| rest.split("\n## ").next())
        .context("docs/operations/security.md has no section on setting up a secured cluster")?;
    let blocks = section.split("```sh\n").skip(1);
    let lines = blocks.flat_map(|block| block.lines().take_while(|line| *line != "```"));
    Ok(lines.map(str::to_owned).collect())
}

/// A server process, killed on drop.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        // Ignore errors, because the process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs `lines` as one shell script that stops at the first failure.
fn run(shell: &Shell, lines: &[String]) -> Result<Output> {
    let dir = shell.dir.path();
    fs::write(dir.join("script"), lines.join("\n"))?;
    Ok(shell.command("sh -e script")?.current_dir(dir).output()?)
}

fn successful_stdout(output: &Output) -> Result<String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    ensure!(
        output.status.success(),
        "{}{}",
        text(&output.stdout),
        text(&output.stderr)
    );
    Ok(text(&output.stdout))
}

/// Returns the rest of the last line of `text` that starts with `prefix`.
fn value_after(text: &str, prefix: &str) -> Result<String> {
    let line = text
        .lines()
        .rev()
        .find_map(|line| line.trim().strip_prefix(prefix));
    Ok(line
        .with_context(|| format!("no line starts with {prefix} in: {text}"))?
        .trim()
        .to_owned())
}

#[test]
fn security_guide_commands_produce_a_secured_cluster() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("the security guide describes Lictor, not Consul");
    }
    let Some(shell) = Shell::open()? else {
        return skip("needs root to create network namespaces");
    };
    let lines = guide_commands()?;
    let init_output = successful_stdout(&run(&shell, &lines[..1])?)?;
    let (agents, rest): (Vec<_>, Vec<_>) = lines[1..].iter().partition(|line| line.ends_with(" &"));
    ensure!(agents.len() == 3, "{agents:?}");
    let mut servers = Vec::new();
    for line in agents {
        let mut command = shell.command(line.trim_end_matches(" &"))?;
        let log = fs::File::create(shell.dir.path().join(format!("log-{}", servers.len())))?;
        let command = command.current_dir(shell.dir.path());
        servers.push(Server(command.stdout(Stdio::null()).stderr(log).spawn()?));
    }
    let token = value_after(&init_output, "export CONSUL_HTTP_TOKEN=")?;
    let rest: Vec<_> = rest
        .iter()
        .map(|line| line.replace("=TOKEN", &format!("={token}")))
        .collect();
    let exports: Vec<_> = rest
        .iter()
        .filter(|line| line.starts_with("export "))
        .cloned()
        .collect();
    let run_with_env = |line: &str| run(&shell, &[exports.clone(), vec![line.to_owned()]].concat());

    let mut last = String::new();
    wait_until("`lictor doctor` to report no problems", TIMEOUT, || {
        let output = run_with_env("lictor doctor")?;
        last = format!("{output:?}");
        Ok((output.status.success() && output.stdout == b"No problems found.\n").then_some(()))
    })
    .with_context(|| last)?;
    let stdout = successful_stdout(&run(&shell, &rest)?)?;

    ensure!(stdout.matches(" alive ").count() == 3, "{stdout}");
    let token_flag = format!("-token={}", value_after(&stdout, "SecretID:")?);
    successful_stdout(&run_with_env(&format!(
        "lictor kv put {token_flag} app/color blue"
    ))?)?;
    for line in [
        format!("lictor kv put {token_flag} other/color blue"),
        "CONSUL_HTTP_TOKEN= lictor kv put app/color red".to_owned(),
    ] {
        let rejected = run_with_env(&line)?;
        ensure!(
            !rejected.status.success()
                && String::from_utf8_lossy(&rejected.stderr).contains("Permission denied"),
            "{line}: {rejected:?}"
        );
    }
    ensure!(successful_stdout(&run_with_env(&format!("lictor kv get {token_flag} app/color"))?)? == "blue\n");
    Ok(())
}
