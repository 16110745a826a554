//! Finds the examples of each language, and runs them as processes.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{is_consul, repository_path, skip, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::NamedTempFile;

use crate::TIMEOUT;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Language {
    Rust,
    Python,
    Go,
}

impl Language {
    /// Runs `test`, or reports a skip if `scripts/install-deps examples` has not installed what the language needs.
    pub(crate) fn run_test(self, test: fn(Self) -> Result<()>) -> Result<()> {
        let succeeds = |command: &mut Command| command.output().is_ok_and(|output| output.status.success());
        match self {
            _ if is_consul()? => skip("the guide describes Lictor, not Consul"),
            Self::Python if !succeeds(python()?.args(["-c", "import consul, pytest"])) => {
                skip("needs the Python packages of the examples; run `scripts/install-deps examples`")
            }
            Self::Go if !succeeds(go().args(["list", "github.com/hashicorp/consul/api"])) => {
                skip("needs Go and the modules of the examples; run `scripts/install-deps examples`")
            }
            _ => test(self),
        }
    }

    pub(crate) fn election(self, dir: &Path) -> Result<Command> {
        self.command("election", env!("CARGO_BIN_EXE_leader_election"), dir)
    }

    pub(crate) fn watch(self, dir: &Path) -> Result<Command> {
        self.command("watch", env!("CARGO_BIN_EXE_config_watch"), dir)
    }

    /// Returns the command that runs an example in `dir`.
    fn command(self, name: &str, rust_program: &str, dir: &Path) -> Result<Command> {
        let mut command = match self {
            Self::Rust => Command::new(rust_program),
            Self::Python => {
                let mut python = python()?;
                python.arg(repository_path(&format!("examples/python/{name}.py")));
                python
            }
            // Build the program and run it directly, because `go run` would not pass signals on to it.
            Self::Go => {
                let program = dir.join(name);
                if !program.exists() {
                    output_of(go().args(["build", "-o"]).arg(&program).arg(format!("./{name}")))?;
                }
                Command::new(program)
            }
        };
        command.current_dir(dir);
        Ok(command)
    }
}

/// Returns the interpreter that `scripts/install-deps examples` sets up.
pub(crate) fn python() -> Result<Command> {
    let cache = match std::env::var_os("XDG_CACHE_HOME").filter(|path| !path.is_empty()) {
        Some(cache) => PathBuf::from(cache),
        None => std::env::home_dir().context("HOME is not set")?.join(".cache"),
    };
    let mut python = Command::new(cache.join("lictor/examples-venv/bin/python"));
    python.arg("-B");
    Ok(python)
}

/// Returns `go` in the module of the examples, without access to the network.
pub(crate) fn go() -> Command {
    let mut go = Command::new("go");
    go.current_dir(repository_path("examples/go"));
    go.envs([("GOPROXY", "off"), ("GOFLAGS", "-mod=readonly -buildvcs=false")]);
    go
}

/// Runs a command that must succeed, and returns its standard output.
pub(crate) fn output_of(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("failed to run {command:?}"))?;
    ensure!(output.status.success(), "{command:?} failed: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

/// A running example, killed on drop.
pub(crate) struct Program {
    child: Child,
    output: NamedTempFile,
}

impl Program {
    pub(crate) fn start(mut command: Command, servers: &[SocketAddr]) -> Result<Self> {
        let addresses: Vec<_> = servers.iter().map(SocketAddr::to_string).collect();
        let output = NamedTempFile::new()?;
        let child = command
            .env("CONSUL_HTTP_ADDR", addresses.join(","))
            .stdout(output.as_file().try_clone()?)
            .stderr(output.as_file().try_clone()?)
            .spawn()?;
        Ok(Self { child, output })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn output(&self) -> String {
        fs::read_to_string(self.output.path()).unwrap_or_default()
    }

    /// Waits until the program has printed `text` at least `count` times.
    pub(crate) fn await_output(&self, text: &str, count: usize) -> Result<()> {
        wait_until(&format!("{count} times `{text}`"), TIMEOUT, || {
            let output = self.output();
            ensure!(output.matches(text).count() >= count, "the output is:\n{output}");
            Ok(Some(()))
        })
    }

    pub(crate) fn interrupt(&self) -> Result<()> {
        Ok(kill_process(Pid::from_child(&self.child), Signal::INT)?)
    }

    pub(crate) fn await_exit(&mut self) -> Result<ExitStatus> {
        wait_until("the program to exit", TIMEOUT, || Ok(self.child.try_wait()?))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Creates the shell script `dir/name`, and returns a `PATH` that finds it first.
pub(crate) fn path_with_script(dir: &Path, name: &str, script: &str) -> Result<String> {
    // Let a shell write the file. If this process had it open for writing while another test forks, the child would
    // inherit the descriptor, and executing the script would fail with `ETXTBSY`.
    let write = r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod +x "$0""#;
    output_of(
        Command::new("sh")
            .args(["-c", write])
            .arg(dir.join(name))
            .arg(script),
    )?;
    Ok(format!("{}:{}", dir.display(), std::env::var("PATH")?))
}
