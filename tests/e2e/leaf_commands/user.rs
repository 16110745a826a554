//! Types command lines, in a terminal or with pipes on all three streams.

use std::io::{Read, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Server, Terminal, binary, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// The kind of a command's standard streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Streams {
    Terminal,
    Pipes,
}

/// A person with a working directory and an environment. A line is what follows `lictor` in a shell.
pub(super) struct User {
    streams: Streams,
    dir: TempDir,
    env: Vec<(&'static str, String)>,
    lines: Vec<String>,
}

impl User {
    pub(super) fn new(streams: Streams) -> Result<Self> {
        Ok(Self {
            streams,
            dir: tempfile::tempdir()?,
            env: vec![("SHELL", "/bin/sh".to_owned())],
            lines: Vec::new(),
        })
    }

    pub(super) fn export(&mut self, name: &'static str, value: &str) {
        self.env.push((name, value.to_owned()));
    }

    pub(super) fn connect_to(&mut self, server: &Server) {
        self.export("CONSUL_HTTP_ADDR", &server.http_addr().to_string());
    }

    /// Returns the path of a file in the working directory.
    pub(super) fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn has_run(&self, leaf: &str) -> bool {
        let start = format!("{leaf} ");
        self.lines
            .iter()
            .any(|line| line == leaf || line.starts_with(&start))
    }

    pub(super) fn start(&mut self, line: &str) -> Result<Running> {
        self.lines.push(line.to_owned());
        let mut command = Command::new("sh");
        command
            .args(["-c", &format!("exec \"$0\" {line}")])
            .arg(binary()?);
        command.current_dir(self.dir.path()).envs(self.env.clone());
        let process = match self.streams {
            Streams::Terminal => Process::Terminal(Terminal::spawn(command)?),
            Streams::Pipes => Process::Pipes(Piped::spawn(command)?),
        };
        Ok(Running {
            line: line.to_owned(),
            process,
        })
    }

    /// Runs a command that must succeed. See [`Running::finish`].
    pub(super) fn run(&mut self, line: &str, expected: &str) -> Result<String> {
        self.start(line)?.finish(0, expected)
    }

    /// Runs a command that must succeed, and must show `progress` only in a terminal.
    pub(super) fn run_with_progress(&mut self, line: &str, progress: &str, expected: &str) -> Result<()> {
        let (code, output, errors) = self.start(line)?.wait()?;
        let shows_progress = errors.contains(progress);
        ensure!(
            code == Some(0)
                && output.contains(expected)
                && shows_progress == (self.streams == Streams::Terminal),
            "`{line}` exited with {code:?}: {output:?} {errors:?}"
        );
        Ok(())
    }

    /// Runs a command that must exit with code 1 and print `expected` to standard error.
    pub(super) fn fail(&mut self, line: &str, expected: &str) -> Result<()> {
        let (code, _, errors) = self.start(line)?.wait()?;
        ensure!(
            code == Some(1) && errors.contains(expected),
            "`{line}` should fail with {expected:?}, but exited with {code:?}: {errors}"
        );
        Ok(())
    }
}

/// A running command, killed on drop.
pub(super) struct Running {
    line: String,
    process: Process,
}

enum Process {
    Terminal(Terminal),
    Pipes(Piped),
}

impl Running {
    /// Returns whether `text` has appeared on either output.
    pub(super) fn has_printed(&self, text: &str) -> bool {
        let (output, errors) = self.outputs();
        output.contains(text) || errors.contains(text)
    }

    pub(super) fn await_text(&self, text: &str) -> Result<()> {
        wait_until(text, TIMEOUT, || Ok(self.has_printed(text).then_some(())))
            .with_context(|| format!("`{}` printed {:?}", self.line, self.outputs()))
    }

    /// Types the lines in `text`, and ends the input.
    pub(super) fn enter(mut self, text: &str) -> Result<Self> {
        match &mut self.process {
            Process::Terminal(terminal) => terminal.type_keys(&format!("{text}\x04"))?,
            Process::Pipes(piped) => {
                let mut input = piped.child.stdin.take().context("the input has ended already")?;
                input.write_all(text.as_bytes())?;
            }
        }
        Ok(self)
    }

    /// Presses Ctrl-C.
    pub(super) fn interrupt(self) -> Result<Self> {
        match &self.process {
            Process::Terminal(terminal) => terminal.type_keys("\x03")?,
            Process::Pipes(piped) => kill_process(Pid::from_child(&piped.child), Signal::INT)?,
        }
        Ok(self)
    }

    /// Waits for the command to exit with `code`. Returns its standard output, which must contain `expected`. If
    /// `expected` is empty, the output must be empty too.
    pub(super) fn finish(mut self, code: i32, expected: &str) -> Result<String> {
        let (actual, output, errors) = self.wait()?;
        ensure!(
            actual == Some(code) && output.contains(expected) && expected.is_empty() == output.is_empty(),
            "`{}` should print {expected:?} and exit with {code}, but exited with {actual:?}: {output:?} {errors:?}",
            self.line
        );
        Ok(output)
    }

    /// Waits for the command to exit. Returns its exit code and [`Self::outputs`].
    pub(super) fn wait(&mut self) -> Result<(Option<i32>, String, String)> {
        let status = match &mut self.process {
            Process::Terminal(terminal) => terminal.await_exit(),
            Process::Pipes(piped) => wait_until("the command to exit", TIMEOUT, || {
                let is_read = piped.out.reader.is_finished() && piped.err.reader.is_finished();
                Ok(piped.child.try_wait()?.filter(|_| is_read))
            }),
        };
        let (output, errors) = self.outputs();
        let status = status.with_context(|| format!("`{}` printed {output:?} {errors:?}", self.line))?;
        let has_controls = [&output, &errors]
            .iter()
            .any(|text| text.contains(['\x1b', '\r']));
        ensure!(
            !(has_controls && matches!(self.process, Process::Pipes(_))),
            "`{}` wrote terminal controls to a pipe: {output:?} {errors:?}",
            self.line
        );
        Ok((status.code(), output, errors))
    }

    /// Returns standard output and standard error so far. In a terminal, each is all that the terminal has shown.
    fn outputs(&self) -> (String, String) {
        match &self.process {
            Process::Terminal(terminal) => (terminal.output(), terminal.output()),
            Process::Pipes(piped) => (piped.out.text(), piped.err.text()),
        }
    }
}

struct Piped {
    child: Child,
    out: Capture,
    err: Capture,
}

impl Piped {
    fn spawn(mut command: Command) -> Result<Self> {
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn()?;
        Ok(Self {
            out: Capture::start(child.stdout.take().context("the command has no stdout pipe")?),
            err: Capture::start(child.stderr.take().context("the command has no stderr pipe")?),
            child,
        })
    }
}

impl Drop for Piped {
    fn drop(&mut self) {
        // Ignore errors, because the process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Collects the bytes of a pipe in the background.
struct Capture {
    bytes: Arc<Mutex<Vec<u8>>>,
    reader: JoinHandle<()>,
}

impl Capture {
    fn start(mut pipe: impl Read + Send + 'static) -> Self {
        let bytes = Arc::new(Mutex::new(Vec::new()));
        let sink = Arc::clone(&bytes);
        let reader = thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(len @ 1..) = pipe.read(&mut buffer) {
                let mut sink = sink.lock().unwrap_or_else(PoisonError::into_inner);
                sink.extend_from_slice(&buffer[..len]);
            }
        });
        Self { bytes, reader }
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes.lock().unwrap_or_else(PoisonError::into_inner)).into_owned()
    }
}

/// Returns the word after `label` in a command's output.
pub(super) fn word_after(output: &str, label: &str) -> Result<String> {
    let word = output
        .split_once(label)
        .and_then(|(_, rest)| rest.split_whitespace().next());
    Ok(word
        .with_context(|| format!("no {label:?} in {output:?}"))?
        .to_owned())
}
