//! Types the commands of a page into one shell, in order, and checks each result.
//!
//! A page's fixture provides what the page presupposes, and does what its prose asks for. The fixture can pause
//! before any command, but it cannot skip one.

use std::collections::VecDeque;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use lictor_tests::{Client, Server, binary, consul_binary, is_consul, skip, wait_until};
use regex::Regex;
use tempfile::TempDir;

use crate::examples::Examples;
use crate::page::{Command, Page};
use crate::private_host;
use crate::shell::{Outcome, Shell, TIMEOUT};

/// The file in the home directory to which curl writes the head of its response.
const CURL_HEAD: &str = ".curl-head";

pub(crate) type Fixture = fn(&mut Runner) -> Result<()>;

pub(crate) struct Runner {
    /// The page's shell.
    pub(crate) shell: Shell,
    pub(crate) examples: Examples,
    /// The commands that have finished, each with its output.
    pub(crate) transcript: Vec<(Command, String)>,
    path: String,
    pending: VecDeque<Command>,
    /// The address at which the test reaches the page's port 8500.
    http_addr: SocketAddr,
    /// Other terminals, which stay open until the page has finished.
    kept_terminals: Vec<Shell>,
    home: TempDir,
}

/// Runs a page that is only a client of one server. It needs no privileges, because `lictor` and `curl` are
/// directed to a server on a free port.
pub(crate) fn with_server(page: Page, fixture: Fixture) -> Result<()> {
    if is_consul()? {
        return skip("the manuals describe Lictor, not Consul");
    }
    let fixed_resource =
        Regex::new(r"\bagent +-|raft-kv-demo|-http-addr|CONSUL_HTTP_ADDR|[ =>@]/(etc|run|tmp|var)\b")?;
    if let Some(command) = page
        .commands
        .iter()
        .find(|command| fixed_resource.is_match(&command.text))
    {
        bail!(
            "{}:{}: the command needs a private host: {}",
            page.path,
            command.line,
            command.text
        );
    }
    let server = Server::start()?;
    let mut runner = Runner::new(page, server.http_addr())?;
    runner
        .shell
        .run(&format!("export CONSUL_HTTP_ADDR={}", server.http_addr()))?;
    runner.complete(fixture)?;
    let alive = server.get("/v1/status/leader");
    alive.map(drop).context("the server stopped responding")
}

/// Runs a page on a [private host](private_host), on which no server runs yet.
pub(crate) fn on_private_host(page: Page, fixture: Fixture) -> Result<()> {
    if is_consul()? {
        return skip("the manuals describe Lictor, not Consul");
    }
    private_host::enter(|| Runner::new(page, ([127, 0, 0, 1], 8500).into())?.complete(fixture))
}

/// Runs a page on a private host that has the program `consul`.
pub(crate) fn with_consul(page: Page, fixture: Fixture) -> Result<()> {
    if consul_binary()?.is_none() {
        return skip("needs Consul in CONSUL_BIN or on PATH");
    }
    on_private_host(page, fixture)
}

impl Runner {
    fn new(page: Page, http_addr: SocketAddr) -> Result<Self> {
        let home = tempfile::tempdir()?;
        let bin = home.path().join("bin");
        fs::create_dir(&bin)?;
        symlink(binary()?, bin.join("lictor"))?;
        symlink(binary()?, bin.join("raft-kv-demo"))?;
        let mut curlrc = format!("dump-header = \"{}\"\n", home.path().join(CURL_HEAD).display());
        if !private_host::is_inside() {
            curlrc.extend(["connect-to = \"::", &http_addr.to_string(), "\"\n"]);
        } else if let Some(consul) = consul_binary()? {
            symlink(consul, bin.join("consul"))?;
        }
        fs::write(home.path().join(".curlrc"), curlrc)?;
        Ok(Self {
            shell: Shell::open(home.path())?,
            examples: Examples::default(),
            transcript: Vec::new(),
            path: page.path,
            pending: page.commands.into(),
            http_addr,
            kept_terminals: Vec::new(),
            home,
        })
    }

    fn complete(mut self, fixture: Fixture) -> Result<()> {
        fixture(&mut self)?;
        self.run_rest()?;
        self.shell.check_jobs().with_context(|| self.path.clone())
    }

    /// Runs the commands before the next one that contains `text`.
    pub(crate) fn run_until(&mut self, text: &str) -> Result<()> {
        let count = self
            .pending
            .iter()
            .position(|command| command.text.contains(text));
        let count = count.with_context(|| format!("{}: no further command contains `{text}`", self.path))?;
        (0..count).try_for_each(|_| self.run_next().map(drop))
    }

    /// Runs the commands up to and including the next one that contains `text`, and returns its output.
    pub(crate) fn run_through(&mut self, text: &str) -> Result<String> {
        self.run_until(text)?;
        self.run_next()
    }

    pub(crate) fn run_rest(&mut self) -> Result<()> {
        (0..self.pending.len()).try_for_each(|_| self.run_next().map(drop))
    }

    /// Like [`Self::run_through`], for a command that runs until it is interrupted. Returns once the command has
    /// printed `ready`. The fixture then ends it with [`Shell::interrupt`].
    pub(crate) fn start(&mut self, text: &str, ready: &str) -> Result<()> {
        self.run_until(text)?;
        let command = self.take_next()?;
        self.shell.start(&command.text)?;
        self.shell
            .await_output(ready)
            .with_context(|| self.locate(&command))
    }

    /// Like [`Self::start`], for a server that the reader leaves running in another terminal. Returns that terminal
    /// and the command.
    pub(crate) fn start_elsewhere(&mut self, text: &str) -> Result<(Shell, String)> {
        self.run_until(text)?;
        let command = self.take_next()?;
        Ok((self.open_terminal(&command.text)?, command.text))
    }

    /// Opens another terminal.
    pub(crate) fn new_shell(&self) -> Result<Shell> {
        Shell::open(self.home.path())
    }

    /// Starts a command in another terminal. Dropping the terminal kills the command.
    pub(crate) fn open_terminal(&self, command: &str) -> Result<Shell> {
        let mut shell = self.new_shell()?;
        shell.start(command)?;
        Ok(shell)
    }

    /// Keeps a terminal open until the page has finished.
    pub(crate) fn keep(&mut self, terminal: Shell) {
        self.kept_terminals.push(terminal);
    }

    /// Starts `lictor agent` in another terminal, and waits for a leader on port 8500.
    pub(crate) fn start_agent(&self, flags: &str) -> Result<Shell> {
        let terminal = self.open_terminal(&format!("lictor agent {flags}"))?;
        await_leader("127.0.0.1:8500")?;
        Ok(terminal)
    }

    /// Returns a client for the page's port 8500.
    pub(crate) fn client(&self) -> Client {
        Client::new(self.http_addr)
    }

    /// Returns the path of a file in the working directory of the shells.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// Creates a script that reads its input and prints `NAME ran`.
    pub(crate) fn add_script(&self, name: &str) -> Result<()> {
        fs::write(
            self.file(name),
            format!("#!/bin/sh\ncat >/dev/null\necho {name} ran\n"),
        )?;
        Ok(fs::set_permissions(
            self.file(name),
            fs::Permissions::from_mode(0o755),
        )?)
    }

    fn take_next(&mut self) -> Result<Command> {
        let mut command = self
            .pending
            .pop_front()
            .context("the page has no further command")?;
        command.text = self.examples.fill_in(&command.text)?;
        Ok(command)
    }

    fn run_next(&mut self) -> Result<String> {
        let command = self.take_next()?;
        let output = self
            .run_and_check(&command)
            .with_context(|| self.locate(&command))?;
        self.transcript.push((command, output.clone()));
        Ok(output)
    }

    fn run_and_check(&mut self, command: &Command) -> Result<String> {
        fs::write(self.file(CURL_HEAD), "")?;
        let outcome = self.shell.try_run(&command.text)?;
        // Documented output may show an HTTP error, or come from a stream that a timeout has ended.
        let head = String::from_utf8_lossy(&fs::read(self.file(CURL_HEAD))?).into_owned();
        let http_error = Regex::new(r"(?m)^HTTP/\S+ [45]")?.is_match(&head);
        let in_foreground = !command.text.ends_with('&');
        let failed = outcome.status != 0
            || (command.output.is_none() && in_foreground && (outcome.pipeline_failed || http_error));
        let Outcome { status, output, .. } = outcome;
        ensure!(
            failed || !command.must_fail,
            "the command succeeded, but the page says that it fails"
        );
        ensure!(
            !failed || command.must_fail,
            "the command failed (exit status {status}):\n{head}{output}"
        );
        if let Some(documented) = &command.output {
            self.examples.compare(documented, &output)?;
        }
        // With an empty `$INDEX`, for example, a blocking query would print the right value without blocking.
        if let Some(assignment) = Regex::new(r"^(\w+)=\$\(")?.captures(&command.text) {
            let value = self.shell.run(&format!("echo \"${}\"", &assignment[1]))?;
            ensure!(!value.is_empty(), "the variable is empty");
        }
        Ok(output)
    }

    fn locate(&self, command: &Command) -> String {
        format!("{}:{}: {}", self.path, command.line, command.text)
    }
}

/// Waits until the server at `address` serves consistent reads.
pub(crate) fn await_leader(address: &str) -> Result<()> {
    let address = address.parse()?;
    wait_until(&format!("a leader at {address}"), TIMEOUT, || {
        let nodes = Client::new(address).get("/v1/catalog/nodes?consistent")?;
        // The leader registers its own node, which sessions need. ACLs may hide it.
        let is_ready = nodes.status == 200
            && (nodes.text().contains("Node") || nodes.header("X-Consul-Default-Acl-Policy") == Some("deny"));
        Ok(is_ready.then_some(()))
    })
}

/// Returns the rest of the last line of `output` that starts with `label`.
pub(crate) fn value_after(output: &str, label: &str) -> Result<String> {
    let value = output
        .lines()
        .rev()
        .find_map(|line| line.trim().strip_prefix(label));
    let value = value.with_context(|| format!("no line starts with {label} in: {output}"))?;
    Ok(value.trim().to_owned())
}
