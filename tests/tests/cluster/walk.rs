//! Runs the commands in `docs/security.md` that set up a secured cluster from scratch.

use std::fs;
use std::path::Path;
use std::process::{Child, Output, Stdio};

use anyhow::{Context, Result, ensure};
use lictor_tests::until;

use crate::readme::Shell;
use crate::{LONG, skip};

/// Returns the shell commands of the guide's setup section.
fn printed() -> Result<Vec<String>> {
    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/security.md"))?;
    let walk = page.split("\n## From nothing to a secured cluster\n").nth(1);
    let walk = walk
        .and_then(|rest| rest.split("\n## ").next())
        .context("docs/security.md has no section on setting up a secured cluster")?;
    let blocks = walk.split("```sh\n").skip(1);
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
    let folder = shell.folder.path();
    fs::write(folder.join("script"), lines.join("\n"))?;
    Ok(shell.command("sh -e script")?.current_dir(folder).output()?)
}

fn text(output: &Output) -> Result<String> {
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
fn behind(text: &str, word: &str) -> Result<String> {
    let line = text.lines().rev().find_map(|line| line.trim().strip_prefix(word));
    Ok(line
        .with_context(|| format!("no line starts with {word} in: {text}"))?
        .trim()
        .to_owned())
}

#[test]
fn the_printed_way_leads_to_a_cluster_that_is_closed() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("the security guide describes Lictor, not Consul");
    }
    let Some(shell) = Shell::open()? else {
        return skip("network namespaces require root");
    };
    let lines = printed()?;
    let made = text(&run(&shell, &lines[..1])?)?;
    let (agents, rest): (Vec<_>, Vec<_>) = lines[1..].iter().partition(|line| line.ends_with(" &"));
    ensure!(agents.len() == 3, "{agents:?}");
    let mut servers = Vec::new();
    for line in agents {
        let mut command = shell.command(line.trim_end_matches(" &"))?;
        let log = fs::File::create(shell.folder.path().join(format!("log-{}", servers.len())))?;
        let command = command.current_dir(shell.folder.path());
        servers.push(Server(command.stdout(Stdio::null()).stderr(log).spawn()?));
    }
    let token = behind(&made, "export CONSUL_HTTP_TOKEN=")?;
    let rest: Vec<_> = rest
        .iter()
        .map(|line| line.replace("=TOKEN", &format!("={token}")))
        .collect();
    let exports: Vec<_> = rest
        .iter()
        .filter(|line| line.starts_with("export "))
        .cloned()
        .collect();
    let with = |line: &str| run(&shell, &[exports.clone(), vec![line.to_owned()]].concat());

    let mut last = String::new();
    until("`lictor doctor` to report no problems", LONG, || {
        let output = with("lictor doctor")?;
        last = format!("{output:?}");
        Ok((output.status.success() && output.stdout == b"Nothing found.\n").then_some(()))
    })
    .with_context(|| last)?;
    let said = text(&run(&shell, &rest)?)?;

    ensure!(said.matches(" alive ").count() == 3, "{said}");
    let own = format!("-token={}", behind(&said, "SecretID:")?);
    text(&with(&format!("lictor kv put {own} app/color blue"))?)?;
    for line in [
        format!("lictor kv put {own} other/color blue"),
        "CONSUL_HTTP_TOKEN= lictor kv put app/color red".to_owned(),
    ] {
        let refused = with(&line)?;
        ensure!(
            !refused.status.success()
                && String::from_utf8_lossy(&refused.stderr).contains("Permission denied"),
            "{line}: {refused:?}"
        );
    }
    ensure!(text(&with(&format!("lictor kv get {own} app/color"))?)? == "blue\n");
    Ok(())
}
