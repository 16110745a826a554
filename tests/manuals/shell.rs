//! An interactive bash in a pseudo-terminal.
//!
//! Its prompts delimit the output of each command and report the exit status, so commands are typed unchanged.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Terminal, wait_until};
use regex::Regex;
use rustix::process::{Signal, kill_process_group};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Printed by bash after it has read a command, and before it runs the command.
const OUTPUT_START: &str = "@@output@@";
const PROMPT_START: &str = "@@status ";
const PROMPT_END: &str = "@@ ";
/// The exit status of a process that SIGINT has ended.
const INTERRUPTED: u8 = 130;

pub(crate) struct Shell {
    terminal: Terminal,
    /// Matches bash's reports on background jobs, and captures the job's number and state.
    job_notice: Regex,
    escape_sequence: Regex,
    /// The background jobs that a `kill` command has named, each in the form `%1`. They may end with any status.
    killed_jobs: Vec<String>,
    /// Bash's reports on the other background jobs that have failed.
    failed_jobs: Vec<String>,
}

/// The result of one command.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) status: u8,
    /// Whether any command of a pipeline has failed.
    pub(crate) pipeline_failed: bool,
    /// The text that remains on the screen, without bash's reports on background jobs.
    pub(crate) output: String,
}

impl Shell {
    /// Starts bash in `home`, with the programs in `home/bin`. Of the test's environment, it inherits only `PATH`.
    pub(crate) fn open(home: &Path) -> Result<Self> {
        let mut bash = Command::new("bash");
        bash.args(["--norc", "--noprofile", "--noediting", "-i"])
            .current_dir(home)
            .env_clear()
            .env("HOME", home)
            .env(
                "PATH",
                format!("{}/bin:{}", home.display(), std::env::var("PATH")?),
            )
            .env("PS0", OUTPUT_START)
            .env("PS1", format!("{PROMPT_START}$? ${{PIPESTATUS[*]}}{PROMPT_END}"));
        let mut terminal = Terminal::spawn(bash)?;
        terminal.await_text(PROMPT_END)?;
        Ok(Self {
            terminal,
            job_notice: Regex::new(r"\[(\d+)\](?: \d+|[-+ ]  (\w+).*)\n")?,
            escape_sequence: Regex::new(r"\x1b\[[0-9;?]*[A-Za-z]")?,
            killed_jobs: Vec::new(),
            failed_jobs: Vec::new(),
        })
    }

    /// Types a command, and returns once it has started.
    pub(crate) fn start(&mut self, command: &str) -> Result<()> {
        if let Some(jobs) = command.strip_prefix("kill ") {
            self.killed_jobs.extend(jobs.split([' ', ';']).map(str::to_owned));
        }
        self.terminal.type_keys(&format!("{command}\n"))?;
        self.terminal.await_text(OUTPUT_START).map(drop)
    }

    /// Waits for the running command to exit.
    pub(crate) fn finish(&mut self) -> Result<Outcome> {
        let printed = self.terminal.await_text(PROMPT_START)?;
        let statuses = self.terminal.await_text(PROMPT_END)?;
        let statuses: Vec<u8> = statuses
            .split_whitespace()
            .map(str::parse)
            .collect::<Result<_, _>>()?;
        for notice in self.job_notice.captures_iter(&printed) {
            let failed = notice
                .get(2)
                .is_some_and(|state| !["Done", "Running"].contains(&state.as_str()));
            if failed && !self.killed_jobs.contains(&format!("%{}", &notice[1])) {
                self.failed_jobs.push(notice[0].to_owned());
            }
        }
        let printed = self.job_notice.replace_all(&printed, "");
        // A progress bar returns to the start of its line, and erases or overwrites it.
        let lines = printed.lines().map(|line| {
            let last = line
                .trim_end_matches('\r')
                .rsplit('\r')
                .next()
                .unwrap_or_default();
            self.escape_sequence.replace_all(last, "").trim_end().to_owned()
        });
        Ok(Outcome {
            status: *statuses.first().context("the prompt has no exit status")?,
            // After a loop, `PIPESTATUS` has the status of its condition.
            pipeline_failed: statuses.len() > 2 && statuses.iter().any(|status| *status != 0),
            output: lines.collect::<Vec<_>>().join("\n").trim().to_owned(),
        })
    }

    /// Runs a command that may fail.
    pub(crate) fn try_run(&mut self, command: &str) -> Result<Outcome> {
        self.start(command)?;
        self.finish()
    }

    /// Runs a command that must succeed, and returns its output.
    pub(crate) fn run(&mut self, command: &str) -> Result<String> {
        let outcome = self.try_run(command)?;
        ensure!(outcome.status == 0, "`{command}` failed: {outcome:?}");
        Ok(outcome.output)
    }

    /// Repeats a command until it succeeds with `text` in its output.
    pub(crate) fn retry(&mut self, command: &str, text: &str) -> Result<String> {
        wait_until(&format!("`{command}` to print {text:?}"), TIMEOUT, || {
            let output = self.run(command)?;
            ensure!(output.contains(text), "it printed: {output}");
            Ok(Some(output))
        })
    }

    /// Waits until the running command has printed `text`. Fails if the command exits.
    pub(crate) fn await_output(&self, text: &str) -> Result<()> {
        wait_until(&format!("{text:?} in the terminal"), TIMEOUT, || {
            let output = self.last_output();
            Ok((output.contains(text) || output.contains(PROMPT_START)).then_some(()))
        })?;
        self.ensure_running()
    }

    /// Presses Ctrl-C, and returns the output of the command, which must stop without an error.
    pub(crate) fn interrupt(&mut self) -> Result<String> {
        self.ensure_running()?;
        self.terminal.type_keys("\x03")?;
        let outcome = self.finish()?;
        ensure!(
            [0, INTERRUPTED].contains(&outcome.status),
            "the command failed after Ctrl-C: {outcome:?}"
        );
        Ok(outcome.output)
    }

    /// Ends the running command with SIGKILL.
    pub(crate) fn kill(&mut self) -> Result<()> {
        self.ensure_running()?;
        let group = self.terminal.foreground_group();
        kill_process_group(group.context("the terminal has no foreground job")?, Signal::KILL)?;
        self.finish().map(drop)
    }

    /// Fails if a background job has failed, unless it was killed.
    pub(crate) fn check_jobs(&mut self) -> Result<()> {
        self.run("jobs")?;
        ensure!(
            self.failed_jobs.is_empty(),
            "a background job failed: {}",
            self.failed_jobs.concat()
        );
        Ok(())
    }

    fn ensure_running(&self) -> Result<()> {
        let output = self.last_output();
        ensure!(
            !output.contains(PROMPT_START),
            "the command has exited:\n{output}"
        );
        Ok(())
    }

    fn last_output(&self) -> String {
        self.terminal
            .output()
            .rsplit(OUTPUT_START)
            .next()
            .unwrap_or_default()
            .to_owned()
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // The test harness shows this only if the test fails.
        eprintln!(
            "---- terminal ----\n{}\n",
            self.terminal.output().replace(OUTPUT_START, "")
        );
    }
}
