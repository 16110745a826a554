//! Sends the log to the local syslog daemon.
//!
//! A thread owns the socket, so that a slow or absent daemon never delays the agent. Lines are dropped while its
//! queue is full or no daemon is listening.

use std::io::{self, Write as _};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::Duration;

use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// The paths at which a syslog daemon may listen.
const SOCKET_PATHS: [&str; 3] = ["/dev/log", "/var/run/syslog", "/var/run/log"];
/// Capacity of the queue, in lines.
const QUEUE_LINES: usize = 1024;
/// How long the process waits for the daemon before it exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The queue of the syslog thread.
#[derive(Debug, Clone)]
pub(super) struct Syslog {
    queue: SyncSender<Message>,
    facility: u8,
    /// The program name and process ID that precede each message.
    tag: String,
}

enum Message {
    Line(String),
    /// Notifies the sender once all earlier lines are sent.
    Flush(mpsc::Sender<()>),
}

impl Syslog {
    /// Starts the thread. `facility` is a number from 0 to 23.
    pub(super) fn start(facility: u8) -> io::Result<Self> {
        let (queue, messages) = mpsc::sync_channel(QUEUE_LINES);
        let thread = std::thread::Builder::new().name("syslog".to_owned());
        thread.spawn(move || send_all(&messages))?;
        // Existing syslog rules select Consul's messages by its name.
        let as_consul = std::env::args_os()
            .next()
            .is_some_and(|program| lictor_cli::is_consul(&program));
        let tag = format!(
            "{}[{}]",
            if as_consul { "consul" } else { "lictor" },
            std::process::id()
        );
        Ok(Self { queue, facility, tag })
    }

    /// Waits until the queued lines are sent, for at most [`FLUSH_TIMEOUT`].
    pub(super) fn flush(&self) {
        let (done, flushed) = mpsc::channel();
        if self.queue.try_send(Message::Flush(done)).is_ok() {
            // After a timeout, the remaining lines are lost.
            let _ = flushed.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

impl<'a> MakeWriter<'a> for Syslog {
    type Writer = LineWriter<'a>;

    fn make_writer(&'a self) -> Self::Writer {
        LineWriter(self, Level::INFO)
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> Self::Writer {
        LineWriter(self, *metadata.level())
    }
}

/// Queues log lines of one level. Each write is one line.
pub(super) struct LineWriter<'a>(&'a Syslog, Level);

impl io::Write for LineWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Self(syslog, level) = *self;
        // The severities are Consul's, which logs `INFO` as a notice.
        let severity = match level {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 5,
            Level::DEBUG => 6,
            Level::TRACE => 7,
        };
        // The daemon adds the time, and the severity replaces the level of a text line.
        let line = String::from_utf8_lossy(bytes);
        let text = match line.split_once("] ") {
            Some((_, text)) if !line.starts_with('{') => text.trim_start(),
            _ => &line,
        };
        let message = format!("<{}>{}: {text}", syslog.facility * 8 + severity, syslog.tag);
        // A full queue drops the line.
        let _ = syslog.queue.try_send(Message::Line(message));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

enum Connection {
    Datagram(UnixDatagram),
    Stream(UnixStream),
}

impl Connection {
    fn open() -> Option<Self> {
        SOCKET_PATHS.into_iter().find_map(|path| {
            let datagram = UnixDatagram::unbound().and_then(|socket| socket.connect(path).map(|()| socket));
            let stream = |_| UnixStream::connect(path).map(Self::Stream);
            datagram.map(Self::Datagram).or_else(stream).ok()
        })
    }

    /// Sends a line, and returns the connection if it still works.
    fn send(mut self, line: &str) -> Option<Self> {
        let sent = match &mut self {
            Self::Datagram(socket) => socket.send(line.as_bytes()).map(drop),
            Self::Stream(socket) => socket.write_all(line.as_bytes()),
        };
        sent.ok().map(|()| self)
    }
}

fn send_all(messages: &Receiver<Message>) {
    let mut connection: Option<Connection> = None;
    let mut has_warned = false;
    for message in messages {
        match message {
            // The receiver is gone if its wait timed out.
            Message::Flush(done) => drop(done.send(())),
            Message::Line(line) => {
                // A restarted daemon has a new socket, so a failed send is repeated on a new connection.
                connection = connection.and_then(|open| open.send(&line));
                connection = connection.or_else(|| Connection::open()?.send(&line));
                if connection.is_none() && !has_warned {
                    tracing::warn!(
                        socket = SOCKET_PATHS[0],
                        "failed to reach the syslog daemon; will retry with each log line"
                    );
                }
                has_warned = connection.is_none();
            }
        }
    }
}
