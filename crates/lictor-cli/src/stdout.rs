//! Stdout handling of the client commands, including readers that exit early (`| head`), and the program name
//! used in output.

use std::cell::Cell;
use std::ffi::OsStr;
use std::io::{self, ErrorKind, IsTerminal as _, Write};
use std::path::Path;

use rustix::fs::{FileType, fstat};
use rustix::process::getpgrp;
use rustix::termios::tcgetpgrp;

use crate::container_entrypoint;

/// Exit code if stdout is closed early. It is the shell's code for a process killed by SIGPIPE, as Consul
/// would be.
pub(crate) const EXIT_BROKEN_PIPE: u8 = 141;

/// Returns whether standard error is a terminal to which no other process is likely to write. A progress bar would
/// overwrite the output of a pipe's reader, or the shell's prompt if this process is in the background.
pub(crate) fn has_terminal_to_itself() -> bool {
    let kind = fstat(io::stdout()).map(|stat| FileType::from_raw_mode(stat.st_mode));
    let is_piped = matches!(kind, Ok(FileType::Fifo | FileType::Socket));
    let is_in_background = tcgetpgrp(io::stderr()).is_ok_and(|foreground| foreground != getpgrp());
    io::stderr().is_terminal() && !is_piped && !is_in_background
}

/// Returns the name by which the binary was invoked, for use in example commands.
pub fn program_name() -> String {
    let program = std::env::args_os().next();
    let program = program.filter(|program| !container_entrypoint::is_entrypoint(program));
    program.map_or_else(
        || "lictor".to_owned(),
        |program| program.to_string_lossy().into_owned(),
    )
}

/// Returns whether the path `program` names the binary `consul`, or a variant such as `consul-1.20.6`.
pub fn is_consul(program: &OsStr) -> bool {
    let name = Path::new(program).file_name().unwrap_or_default();
    name.as_encoded_bytes().starts_with(b"consul")
}

/// A writer that records a broken pipe in a flag. The command fails and cleans up as for any other error; the
/// caller then checks the flag and suppresses the error message.
pub(crate) struct PipeWriter<'a, W> {
    inner: W,
    broken_pipe: &'a Cell<bool>,
}

impl<'a, W: Write> PipeWriter<'a, W> {
    pub(crate) fn new(inner: W, broken_pipe: &'a Cell<bool>) -> Self {
        Self { inner, broken_pipe }
    }

    fn record_broken_pipe<T>(&self, result: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &result
            && error.kind() == ErrorKind::BrokenPipe
        {
            self.broken_pipe.set(true);
        }
        result
    }
}

impl<W: Write> Write for PipeWriter<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes);
        self.record_broken_pipe(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        let flushed = self.inner.flush();
        self.record_broken_pipe(flushed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct FailingWriter(ErrorKind);

    impl Write for FailingWriter {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(self.0.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn only_broken_pipe_errors_set_the_flag() {
        for (kind, expected) in [(ErrorKind::BrokenPipe, true), (ErrorKind::StorageFull, false)] {
            let broken_pipe = Cell::new(false);

            let written = PipeWriter::new(FailingWriter(kind), &broken_pipe).write_all(b"x");

            assert_eq!(written.map_err(|error| error.kind()), Err(kind));
            assert_eq!(broken_pipe.get(), expected);
        }
    }
}
