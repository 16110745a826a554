//! Lictor's command line: the flags of all commands, and the commands that are clients of an agent.
//!
//! `agent`, `raft-kv-demo` and `recover` are only parsed here. The binary runs them, so this crate builds and
//! tests without the server crates.
//!
//! ```text
//! argv ─> args ─> Invocation ─┬─> commands (kv, lock, members, ...) ─> lictor-client ─> HTTP
//!                             └─> the binary (agent, raft-kv-demo, recover)
//! ```
//!
//! Start reading at [`Invocation::parse`] and [`ClientCommand::run`].

mod args;
mod commands;
mod container_entrypoint;
mod running_watch;
mod stdout;
pub mod subprocess;
#[cfg(test)]
mod testing;
pub mod watch_handler;

use std::cell::Cell;
use std::ffi::OsString;
use std::io::{self, BufWriter, IsTerminal as _, Write};
use std::path::Path;
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _};

pub use args::raft_kv_demo::RaftKvDemoArgs;
pub use args::recover::RecoverArgs;
pub use commands::version::{CONSUL_VERSION, VERSION};
pub use running_watch::start_watch;
pub use stdout::{is_consul, program_name};

use lictor_config::{ConfigSources, DefinitionValidators};

use args::{Cli, Command};
use commands::{CommandError, ExitCodeResult, Ui};
use stdout::PipeWriter;

/// Consul's exit code for an unknown command.
const EXIT_UNKNOWN_COMMAND: u8 = 127;
/// Name of the `raft-kv-demo` subcommand. If the binary itself is invoked under this name, it runs that
/// subcommand.
const RAFT_KV_DEMO: &str = "raft-kv-demo";

/// The getting-started text, printed if the binary is run without arguments.
const GETTING_STARTED: &str = "\
A key-value, lock and session server compatible with Consul's HTTP API.

Try it out:
  lictor agent -dev                 run an in-memory server with a web UI at http://127.0.0.1:8500/ui/
  lictor demo                       fill the server with sample data
  lictor kv put app/color blue      write a key
  lictor kv get app/color           read the key
  lictor lock jobs/nightly ./job    run a command while holding a lock
  lictor watch -type=key -key=app/color cat

Run it in production:
  lictor init                       generate a secure cluster configuration
  lictor install BUNDLE             as root, install one host's part of it and start the service
  lictor members                    list the servers and client agents
  lictor snapshot save all.snap     save a snapshot of the cluster state

Run `lictor -h` to list all commands, or `lictor COMMAND -h` for the flags of a command.
";

/// A parsed command line.
#[derive(Debug)]
pub enum Invocation {
    /// `lictor agent`, with the configuration sources that its flags specify.
    Agent(Box<ConfigSources>),
    /// `lictor raft-kv-demo`.
    RaftKvDemo(Box<RaftKvDemoArgs>),
    /// `lictor recover`.
    Recover(RecoverArgs),
    /// A command that runs in this crate without starting a server, such as `kv get`.
    Client(ClientCommand),
}

impl Invocation {
    /// Parses a command line, including the program name.
    ///
    /// # Errors
    ///
    /// Returns a [`UsageError`] if the command line is invalid or requests help.
    pub fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<Self, UsageError> {
        let (arguments, virtual_file) = container_entrypoint::expand(arguments.into_iter().collect())
            .map_err(|message| UsageError {
                error: clap::Error::raw(clap::error::ErrorKind::InvalidValue, message + "\n"),
                known_command: true,
            })?;
        Ok(match parse(arguments)?.command {
            Command::Agent(args) => Self::Agent(Box::new(ConfigSources {
                virtual_file,
                ..args.into_sources()
            })),
            Command::RaftKvDemo(args) => Self::RaftKvDemo(args),
            Command::Recover(args) => Self::Recover(args),
            command => Self::Client(ClientCommand(Box::new(command))),
        })
    }
}

/// A parsed command that runs without starting a server, such as `kv get` or `validate`.
#[derive(Debug)]
pub struct ClientCommand(Box<Command>);

impl ClientCommand {
    /// Runs the command on the standard streams. `validate` and `doctor` check the service and check
    /// definitions in configuration files with `validators`.
    pub fn run(self, validators: DefinitionValidators) -> ExitCode {
        let broken_pipe = Cell::new(false);
        // Each write locks its stream only briefly. Other threads draw progress bars and report panics.
        let mut stdout = PipeWriter::new(io::stdout(), &broken_pipe);
        let (mut stderr, mut stdin) = (io::stderr(), io::stdin());
        let mut ui = Ui {
            out: BufWriter::new(&mut stdout),
            err: &mut stderr,
            input: &mut stdin,
            env: &|name| std::env::var_os(name),
            shows_progress: stdout::has_terminal_to_itself(),
            out_is_terminal: io::stdout().is_terminal(),
            input_is_terminal: io::stdin().is_terminal(),
            definitions: Some(validators),
        };
        let exit = run_client_command(*self.0, &mut ui);
        // Flush even after a failure, because the partial output is still valid.
        let exit = ui.out.flush().map_err(CommandError::from).and(exit);
        match exit {
            _ if broken_pipe.get() => ExitCode::from(stdout::EXIT_BROKEN_PIPE),
            Ok(code) => ExitCode::from(code),
            Err(failure) => {
                // The error cannot be reported if stderr is closed.
                let _ = writeln!(ui.err, "{}", failure.0);
                ExitCode::FAILURE
            }
        }
    }
}

/// Returns the full names of all runnable commands, such as `operator raft list-peers`, including hidden ones.
pub fn leaf_commands() -> Vec<String> {
    fn collect(command: &clap::Command, path: &str, found: &mut Vec<String>) {
        for sub in command.get_subcommands() {
            let path = format!("{path}{}", sub.get_name());
            if sub.has_subcommands() {
                collect(sub, &format!("{path} "), found);
            } else {
                found.push(path);
            }
        }
    }
    let mut found = Vec::new();
    collect(&Cli::command(), "", &mut found);
    found
}

fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<Cli, UsageError> {
    let mut arguments = arguments.into_iter().peekable();
    let as_consul = arguments.peek().is_some_and(|program| stdout::is_consul(program));
    let mut command = args::go_flag_syntax::with_go_flag_syntax(Cli::command());
    if as_consul {
        // The entry point of Consul's image recognizes a command by `consul COMMAND` in its help.
        command = command.bin_name("consul");
    }
    command.build();
    let arguments = args::go_flag_syntax::normalize(&command, insert_multicall_command(arguments));
    let known = arguments
        .iter()
        .skip(1)
        .any(|arg| command.find_subcommand(arg).is_some());
    command
        .try_get_matches_from(arguments)
        .and_then(|matches| Cli::from_arg_matches(&matches))
        .map(|mut cli| {
            if let Command::Version(args) = &mut cli.command {
                args.as_consul = as_consul;
            }
            cli
        })
        .map_err(|error| UsageError {
            error,
            known_command: known,
        })
}

/// Inserts the `raft-kv-demo` subcommand if the binary was invoked under that name, for example through a
/// symlink.
fn insert_multicall_command(arguments: impl IntoIterator<Item = OsString>) -> impl Iterator<Item = OsString> {
    let mut arguments = arguments.into_iter();
    let program = arguments.next();
    let name = program.as_deref().map(Path::new).and_then(Path::file_name);
    let command = name.filter(|name| *name == RAFT_KV_DEMO).map(OsString::from);
    program.into_iter().chain(command).chain(arguments)
}

/// A command line that does not run a command, because it is invalid or requests help.
#[derive(Debug)]
pub struct UsageError {
    error: clap::Error,
    /// Whether the command line names an existing command.
    known_command: bool,
}

impl UsageError {
    /// Prints the help or usage error and returns the exit code. Requested help goes to stdout and is a
    /// success.
    pub fn print(&self) -> ExitCode {
        // Ignore write errors: stdout or stderr may be closed, and the exit code is the same either way.
        let _ = if self.has_no_command() {
            io::stderr().write_all(GETTING_STARTED.as_bytes())
        } else {
            self.error.print()
        };
        ExitCode::from(self.code())
    }

    /// Returns whether the binary was run without a command.
    fn has_no_command(&self) -> bool {
        let missing = clap::error::ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
        self.error.kind() == missing && !self.known_command
    }

    /// Returns the exit code, which is 0 for a request for help.
    pub fn code(&self) -> u8 {
        match self.error.kind() {
            clap::error::ErrorKind::DisplayHelp => 0,
            _ if self.known_command => 1,
            _ => EXIT_UNKNOWN_COMMAND,
        }
    }
}

impl std::fmt::Display for UsageError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(&self.error, f)
    }
}

/// Runs a client command on the calling thread. Connections and session renewals run on a worker thread, so
/// that a stalled disk or a slow reader of stdout cannot cause a lock to be lost.
fn run_client_command(command: Command, ui: &mut Ui<'_>) -> ExitCodeResult {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .on_thread_start(commands::job::block_all_signals)
        .enable_all()
        .build()?;
    let exit = runtime.block_on(Box::pin(dispatch(command, ui)));
    // Do not wait for tasks that are still blocked on disk I/O.
    runtime.shutdown_background();
    exit
}

async fn dispatch(command: Command, ui: &mut Ui<'_>) -> ExitCodeResult {
    match command {
        Command::Acl(command) => commands::acl::run(command, ui).await,
        Command::Catalog(command) => commands::catalog::run(command, ui).await,
        Command::Completion(args) => commands::completion::run(&args, ui),
        Command::Debug(args) => commands::debug::run(*args, ui).await,
        Command::Demo(args) => commands::demo::run(&args, ui).await,
        Command::Doctor(args) => return Box::pin(commands::doctor::run(*args, ui)).await,
        Command::Event(args) => commands::event::run(args, ui).await,
        Command::Exec(_) => commands::agent_admin::exec(),
        Command::ForceLeave(args) => commands::join_leave::force_leave(&args, ui).await,
        Command::Info(args) => commands::agent_admin::info(&args, ui).await,
        Command::Init(args) => commands::init::run(&args, ui),
        Command::Install(args) => commands::install::run(&args, ui).await,
        Command::Join(args) => commands::join_leave::join(&args, ui).await,
        Command::Keygen => commands::keygen::run(ui),
        Command::Keyring(args) => commands::keyring::run(&args, ui).await,
        Command::Kv(command) => return commands::kv::run(command, ui).await,
        Command::Leave(args) => commands::join_leave::leave(&args, ui).await,
        Command::Lock(args) => return commands::lock::run(*args, ui).await,
        Command::Locks(args) => commands::locks::run(&args, ui).await,
        Command::Login(args) => commands::login::login(&args, ui).await,
        Command::Logout(args) => commands::login::logout(&args, ui).await,
        Command::Maint(args) => commands::maint::run(&args, ui).await,
        Command::Man(args) => commands::man::run(&args),
        Command::Members(args) => return commands::members::run(&args, ui).await,
        Command::Mirror(args) => return commands::mirror::run(*args, ui).await,
        Command::Monitor(args) => commands::monitor::run(&args, ui).await,
        Command::Operator(command) => commands::operator::run(command, ui).await,
        Command::Reload(args) => commands::agent_admin::reload(&args, ui).await,
        Command::Rtt(args) => commands::rtt::run(&args, ui).await,
        Command::Services(command) => commands::services::run(command, ui).await,
        Command::Session(command) => commands::session::run(command, ui).await,
        Command::Snapshot(command) => commands::snapshot::run(command, ui).await,
        Command::Tls(command) => commands::tls::run(command, std::path::Path::new("."), ui),
        Command::Validate(args) => commands::validate::run(args, ui),
        Command::Version(args) => commands::version::run(&args, ui),
        Command::Watch(args) => return commands::watch::run(&args, ui).await,
        Command::Agent(_) | Command::RaftKvDemo(_) | Command::Recover(_) => {
            unreachable!("agent, raft-kv-demo and recover are not client commands")
        }
    }
    .map(|()| 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code(line: &str) -> u8 {
        parse(line.split(' ').map(OsString::from))
            .expect_err("the command line should be a usage error or a help request")
            .code()
    }

    #[test]
    fn usage_error_exit_codes_match_consul() {
        for (line, expected) in [
            ("lictor", 127),
            ("lictor nope", 127),
            ("lictor -h", 0),
            ("lictor kv", 1),
            ("lictor kv nope", 1),
            ("lictor kv -h", 0),
            ("lictor kv get -nope a", 1),
            ("lictor kv put -flags x a b", 1),
            ("lictor kv put -cas=maybe a b", 1),
            ("lictor agent extra", 1),
        ] {
            assert_eq!(code(line), expected, "{line}");
        }
    }

    #[test]
    fn no_arguments_prints_getting_started_and_each_example_parses() {
        let usage = parse(["lictor".into()]).expect_err("a missing command should be a usage error");
        assert!(usage.has_no_command());
        let usage =
            parse(["lictor".into(), "kv".into()]).expect_err("a missing subcommand should be a usage error");
        assert!(
            !usage.has_no_command(),
            "`lictor kv` should print the help of kv, not the getting-started text"
        );

        let steps = GETTING_STARTED.lines().filter_map(|line| line.strip_prefix("  "));
        for step in steps {
            // Two spaces separate the command from its explanation.
            let line = step
                .split("  ")
                .next()
                .expect("each step should start with a command");
            let parsed = parse(line.split(' ').map(OsString::from));
            assert!(parsed.is_ok(), "{line}: {:?}", parsed.err());
        }
    }

    /// Returns the commands that the manuals describe. `man` is hidden, because only packaging uses it.
    fn commands() -> Vec<String> {
        let mut commands = leaf_commands();
        commands.retain(|command| command != "man");
        commands
    }

    fn page(name: &str) -> String {
        let root = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo should set CARGO_MANIFEST_DIR");
        let path = std::path::PathBuf::from(root).join("../../docs").join(name);
        std::fs::read_to_string(path).expect("failed to read a documentation page")
    }

    #[test]
    fn compatibility_docs_list_exactly_the_existing_commands() {
        let page = page("reference/compatibility.md");
        let table = page
            .split("| Command | Status |\n")
            .nth(1)
            .expect("compatibility.md should contain the table of commands");
        let rows = table.lines().skip(1).take_while(|line| line.starts_with('|'));
        let first = rows.filter_map(|row| row.split('|').nth(1));
        let mut listed: Vec<_> = first
            .flat_map(|cell| cell.split('`').skip(1).step_by(2))
            .map(str::to_owned)
            .collect();
        listed.sort();

        let mut actual = commands();
        actual.sort();
        assert_eq!(listed, actual);
    }

    #[test]
    fn cli_docs_mention_every_command() {
        let page = page("reference/cli.md");
        for command in commands().iter().filter(|command| *command != "exec") {
            let is_mentioned =
                page.contains(&format!("lictor {command}")) || page.contains(&format!("`{command}"));
            // A command such as `set-config` may be mentioned by its last word only, next to a related
            // command.
            let last = command.rsplit(' ').next().unwrap_or_default();
            assert!(is_mentioned || page.contains(&format!("`{last}`")), "{command}");
        }
    }

    #[test]
    fn every_command_that_reads_accepts_format_json() {
        // The last words of the commands that change something, run a server, or write files.
        let others = "agent completion confirm create debug delete demo deregister event exec force-leave import init \
                      install join keygen leave lock login logout mirror purge put raft-kv-demo recover register reload \
                      remove-peer restore rollback save set set-agent-token set-config sync transfer-leader";
        let root = Cli::command();
        for name in commands() {
            let words = name.split(' ');
            let command = words.fold(&root, |parent, word| parent.find_subcommand(word).unwrap());

            let has_format = command.get_arguments().any(|flag| flag.get_id() == "format");

            let is_other = others.split(' ').any(|other| other == command.get_name());
            assert!(has_format || is_other || name == "services export", "{name}");
        }
    }

    #[test]
    fn command_lines_used_by_test_harnesses_parse() {
        for line in [
            "consul version -format=json",
            "consul agent -config-file a.json -config-file=b.json",
            "lictor agent -dev -http-port=8500 -dns-port -1 -grpc-port=-1 -ui",
            "lictor agent -server=true -bootstrap-expect=1 -data-dir d -bind 127.0.0.1 -client 0.0.0.0",
            "lictor agent -retry-join a -retry-join b -encrypt k -node-meta a:b -enable-script-checks=false",
            "lictor kv get -recurse -http-addr=127.0.0.1:1 -stale a",
            "lictor lock -n=2 -shell=false -monitor-retry 5 -try=10s p sleep -n 3",
            "lictor watch -type=service -service=web -tag a -tag=b -shell=false -namespace=default ls -l",
            "lictor members -wan -detailed -status=alive",
            "lictor operator raft transfer-leader -id=x",
            "lictor debug -archive=false -capture agent -capture=host -duration=20s",
            "lictor session create -ttl=10s -behavior=delete -node-check=serfHealth",
            "raft-kv-demo",
            "raft-kv-demo -id node1 -raddr cluster-host1:8080 -haddr cluster-host1:8079 -bootstrap",
            "/usr/bin/raft-kv-demo -id=node2 --raddr=h:1 -haddr h:2 -join cluster-host1:8079 -bootstrap=false",
            "lictor raft-kv-demo -id x -data-dir d -join-timeout 5s -cors *",
        ] {
            let parsed = parse(line.split(' ').map(OsString::from));
            assert!(parsed.is_ok(), "{line}: {:?}", parsed.err());
        }
    }
}
