//! Runs a process in a pseudo-terminal, as a person would.
//!
//! A background thread collects everything that the terminal shows, so the process never blocks on its output.

use std::fs;
use std::io::{Read as _, Write as _};
use std::process::{Child, Command, ExitStatus};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context as _, Result};
use pty_process::Size;
use pty_process::blocking::Pty;
use rustix::process::{Pid, Signal, kill_process};

use crate::wait::wait_until;

/// Timeout for expected output, and for the process to exit.
const TIMEOUT: Duration = Duration::from_secs(60);
const ROWS: u16 = 50;
const COLUMNS: u16 = 200;
/// Positions in `/proc/PID/stat`, counted from the field after the parenthesized command name.
const SESSION_FIELD: usize = 3;
const FOREGROUND_GROUP_FIELD: usize = 5;

/// A process that leads its own session, with a controlling terminal on standard input, output and error.
///
/// Dropping it kills every process of that session.
pub struct Terminal {
    child: Child,
    pty: Arc<Pty>,
    output: Arc<Mutex<Vec<u8>>>,
    reader: JoinHandle<()>,
    /// Length of the output that [`Self::await_text`] has already returned, in bytes.
    consumed_bytes: usize,
}

impl Terminal {
    /// Starts `command` in a new terminal of type `xterm`. Its three standard streams are replaced.
    pub fn spawn(mut command: Command) -> Result<Self> {
        let (pty, pts) = pty_process::blocking::open()?;
        pty.resize(Size::new(ROWS, COLUMNS))?;
        command.env("TERM", "xterm");
        let child = pty_process::blocking::Command::from(command).spawn(pts)?;

        let pty = Arc::new(pty);
        let output = Arc::new(Mutex::new(Vec::new()));
        let (source, sink) = (Arc::clone(&pty), Arc::clone(&output));
        let reader = thread::spawn(move || {
            let mut buffer = [0; 4096];
            // Reading fails once no process has the terminal open.
            while let Ok(len @ 1..) = (&*source).read(&mut buffer) {
                let mut sink = sink.lock().unwrap_or_else(PoisonError::into_inner);
                sink.extend_from_slice(&buffer[..len]);
            }
        });
        Ok(Self {
            child,
            pty,
            output,
            reader,
            consumed_bytes: 0,
        })
    }

    /// Types `keys`. `"\n"` is Enter, `"\x03"` is Ctrl-C and `"\x04"` is Ctrl-D.
    pub fn type_keys(&self, keys: &str) -> Result<()> {
        Ok((&*self.pty).write_all(keys.as_bytes())?)
    }

    /// Returns everything that the terminal has shown, including echoed input and escape sequences. Lines end in `\n`.
    pub fn output(&self) -> String {
        self.output_from(0)
    }

    /// Waits until `text`, which must not span lines, appears after the previous match. Returns the output between
    /// the two.
    ///
    /// # Errors
    ///
    /// Returns an error with the output on timeout.
    pub fn await_text(&mut self, text: &str) -> Result<String> {
        let start = self.consumed_bytes;
        let before = wait_until(&format!("{text:?} in the terminal"), TIMEOUT, || {
            let output = self.output.lock().unwrap_or_else(PoisonError::into_inner);
            let unread = &output[start..];
            let found = unread
                .windows(text.len())
                .position(|window| window == text.as_bytes());
            Ok(found.map(|at| unread[..at].to_vec()))
        })
        .with_context(|| format!("the terminal shows:\n{}", self.output_from(start)))?;
        self.consumed_bytes += before.len() + text.len();
        Ok(decode(&before))
    }

    /// Waits until the process has exited and no other process has the terminal open. [`Self::output`] is then complete.
    ///
    /// # Errors
    ///
    /// Returns an error with the output on timeout.
    pub fn await_exit(&mut self) -> Result<ExitStatus> {
        wait_until("the process in the terminal to exit", TIMEOUT, || {
            Ok(self.child.try_wait()?.filter(|_| self.reader.is_finished()))
        })
        .with_context(|| format!("the terminal shows:\n{}", self.output()))
    }

    /// Returns the process ID, which is also the session ID.
    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Returns the terminal's foreground process group, if it has one.
    pub fn foreground_group(&self) -> Option<Pid> {
        id_in_stat(&read_stat(self.pid())?, FOREGROUND_GROUP_FIELD)
    }

    fn output_from(&self, start: usize) -> String {
        decode(&self.output.lock().unwrap_or_else(PoisonError::into_inner)[start..])
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // A shell puts each job in a process group of its own, so only the session identifies them all.
        for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let pid = entry
                .file_name()
                .to_str()
                .and_then(|name| Pid::from_raw(name.parse().ok()?));
            if let Some(pid) = pid.filter(|pid| session_of(*pid) == Some(self.pid())) {
                // The process may have exited already.
                let _ = kill_process(pid, Signal::KILL);
            }
        }
        let _ = self.child.wait();
    }
}

fn session_of(pid: Pid) -> Option<Pid> {
    id_in_stat(&read_stat(pid)?, SESSION_FIELD)
}

fn read_stat(pid: Pid) -> Option<String> {
    fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()
}

/// Returns an ID from `/proc/PID/stat`. The kernel shows -1 for the IDs of a process that is being reaped.
fn id_in_stat(stat: &str, field: usize) -> Option<Pid> {
    let id = stat.rsplit(')').next()?.split_whitespace().nth(field)?;
    id.parse().ok().filter(|id| *id > 0).and_then(Pid::from_raw)
}

fn decode(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).replace("\r\n", "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_that_is_being_reaped_has_no_session_and_no_foreground_group() {
        let (running, reaped) = ("7 (a) b) S 1 7 5 34816 9 0", "7 (sh) X 0 -1 -1 0 -1 0");

        assert_eq!(id_in_stat(running, SESSION_FIELD), Pid::from_raw(5));
        assert_eq!(id_in_stat(running, FOREGROUND_GROUP_FIELD), Pid::from_raw(9));
        assert_eq!(id_in_stat(reaped, SESSION_FIELD), None);
        assert_eq!(id_in_stat(reaped, FOREGROUND_GROUP_FIELD), None);
    }
}
