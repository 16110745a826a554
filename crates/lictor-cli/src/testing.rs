//! Test support: runs one command line against an HTTP server with scripted responses.

use std::ffi::OsString;
use std::io::{BufRead as _, BufReader, BufWriter, Cursor, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;
use std::time::Duration;

use crate::commands::Ui;

const ACCEPT_INTERVAL: Duration = Duration::from_millis(1);

/// The observed behaviour of one command.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CommandRun {
    /// The requests that the command sent, each as `METHOD target body`.
    pub(crate) requests: Vec<String>,
    pub(crate) out: String,
    /// Output on stderr, excluding the failure message.
    pub(crate) err: String,
    /// The exit code, which is 1 if the command failed.
    pub(crate) code: u8,
    /// The failure message, or `None` if the command did not fail.
    pub(crate) failure: Option<String>,
}

/// Runs `line` against a server that returns `responses`, one (status, body) pair per request. Arguments are
/// separated by spaces, and `_` stands for an empty argument.
pub(crate) fn run(line: &str, stdin: &str, responses: &[(u16, &str)]) -> CommandRun {
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind a port");
    let address = listener
        .local_addr()
        .expect("failed to get the listener's address")
        .to_string();
    let responses: Vec<_> = responses
        .iter()
        .map(|(status, body)| (*status, (*body).to_owned()))
        .collect();
    let (requests_tx, requests) = mpsc::channel();
    let (running_tx, running) = mpsc::channel::<()>();
    listener
        .set_nonblocking(true)
        .expect("failed to configure the listener");
    // The server handles one connection at a time, until it has no response left or the command has ended.
    let server = std::thread::spawn(move || {
        let mut responses = &responses[..];
        while !responses.is_empty() {
            if let Ok((stream, _)) = listener.accept() {
                responses = &responses[serve(stream, responses, &requests_tx)..];
            } else if running.recv_timeout(ACCEPT_INTERVAL) == Err(mpsc::RecvTimeoutError::Disconnected) {
                return;
            }
        }
    });

    let argv = line
        .split(' ')
        .map(|arg| OsString::from(if arg == "_" { "" } else { arg }));
    let command = crate::parse(argv).expect("command line should parse").command;
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let mut input = Cursor::new(stdin.as_bytes().to_vec());
    let env = |name: &str| (name == "CONSUL_HTTP_ADDR").then(|| OsString::from(&address));
    let mut ui = Ui {
        out: BufWriter::new(&mut out),
        err: &mut err,
        input: &mut input,
        env: &env,
        shows_progress: false,
        out_is_terminal: false,
        input_is_terminal: false,
        definitions: None,
    };
    let exit = crate::run_client_command(command, &mut ui);
    ui.out.flush().expect("writing to a Vec cannot fail");
    drop(ui);

    drop(running_tx);
    server.join().expect("mock server thread panicked");
    CommandRun {
        requests: requests.into_iter().collect(),
        out: String::from_utf8_lossy(&out).into_owned(),
        err: String::from_utf8_lossy(&err).into_owned(),
        code: *exit.as_ref().unwrap_or(&1),
        failure: exit.err().map(|failure| failure.0),
    }
}

/// Serves one connection, and returns the number of responses that it has used.
fn serve(stream: TcpStream, responses: &[(u16, String)], requests_tx: &mpsc::Sender<String>) -> usize {
    stream
        .set_nonblocking(false)
        .expect("failed to configure the stream");
    let mut reader = BufReader::new(stream.try_clone().expect("failed to clone the stream"));
    let mut writer = stream;
    for (used, (status, response_body)) in responses.iter().enumerate() {
        let mut first = String::new();
        if reader
            .read_line(&mut first)
            .expect("failed to read the request line")
            == 0
        {
            return used;
        }
        let mut length = 0;
        loop {
            let mut header = String::new();
            reader.read_line(&mut header).expect("failed to read a header");
            match header.trim().split_once(": ") {
                Some((name, value)) if name.eq_ignore_ascii_case("content-length") => {
                    length = value.parse().expect("Content-Length should be a number");
                }
                Some(_) => {}
                None => break,
            }
        }
        let mut body = vec![0; length];
        reader
            .read_exact(&mut body)
            .expect("failed to read the request body");
        let target = first.trim().trim_end_matches(" HTTP/1.1");
        let request = format!("{target} {}", String::from_utf8_lossy(&body));
        requests_tx
            .send(request.trim_end().to_owned())
            .expect("the test should be receiving requests");
        let location = if *status == 307 {
            format!("Location: {response_body}\r\n")
        } else {
            String::new()
        };
        let head = format!(
            "HTTP/1.1 {status} X\r\nContent-Length: {}\r\n{location}\r\n",
            response_body.len()
        );
        writer
            .write_all(format!("{head}{response_body}").as_bytes())
            .expect("failed to write the response");
    }
    responses.len()
}
