//! Implementations of the CLI subcommands. Each takes its parsed arguments and a [`Ui`], and returns an exit
//! code or an error.

pub(crate) mod acl;
pub(crate) mod agent_admin;
pub(crate) mod catalog;
pub(crate) mod completion;
pub(crate) mod debug;
pub(crate) mod demo;
pub(crate) mod doctor;
pub(crate) mod event;
mod incomplete_results;
pub(crate) mod init;
pub(crate) mod install;
pub(crate) mod job;
pub(crate) mod join_leave;
pub(crate) mod keygen;
pub(crate) mod keyring;
pub(crate) mod kv;
pub(crate) mod lock;
pub(crate) mod locks;
pub(crate) mod login;
pub(crate) mod maint;
pub(crate) mod man;
pub(crate) mod members;
pub(crate) mod mirror;
pub(crate) mod monitor;
pub(crate) mod operator;
pub(crate) mod rtt;
pub(crate) mod services;
pub(crate) mod session;
pub(crate) mod signals;
pub(crate) mod snapshot;
mod table_output;
pub(crate) mod tls;
mod unusable_certificates;
pub(crate) mod validate;
pub(crate) mod version;
pub(crate) mod watch;

use std::fmt::Display;
use std::io::{self, BufWriter, Read, Write};

use lictor_client::{ApiRequest, Client, ClientError, Endpoint, os_error};
use lictor_config::DefinitionValidators;

use crate::args::connection::ClientArgs;

/// The header in which the member list explains why the agent knows no leader.
const NO_LEADER_HEADER: &str = "X-Lictor-No-Leader";

/// A command failure. The message is printed to standard error, and the process exits with code 1.
#[derive(Debug)]
pub(crate) struct CommandError(pub(crate) String);

impl CommandError {
    /// Creates an error with the `Error! ` prefix that Consul uses for most CLI errors.
    pub(crate) fn error(text: impl Display) -> Self {
        Self(format!("Error! {text}"))
    }

    /// Adds the reason, if it is known, on a line of its own. The first line thus stays Consul's.
    pub(crate) fn because(self, reason: Option<String>) -> Self {
        match reason {
            Some(reason) => Self(format!("{}\nReason: {reason}", self.0)),
            None => self,
        }
    }
}

impl From<io::Error> for CommandError {
    fn from(error: io::Error) -> Self {
        Self::error(format_args!("Failed to write the output: {error}"))
    }
}

pub(crate) type CommandResult = Result<(), CommandError>;

/// Result of a command that can return a nonzero exit code without an error message.
pub(crate) type ExitCodeResult = Result<u8, CommandError>;

/// The standard streams and environment of a command. Tests substitute their own.
pub(crate) struct Ui<'a> {
    pub(crate) out: BufWriter<&'a mut dyn Write>,
    /// Standard error, for warnings and diagnostics. Unbuffered.
    pub(crate) err: &'a mut dyn Write,
    pub(crate) input: &'a mut dyn Read,
    pub(crate) env: &'a dyn Fn(&str) -> Option<std::ffi::OsString>,
    /// Whether to draw progress bars on standard error.
    pub(crate) shows_progress: bool,
    /// Whether standard output is a terminal.
    pub(crate) out_is_terminal: bool,
    /// Whether standard input is a terminal, so that a person can answer a question.
    pub(crate) input_is_terminal: bool,
    /// Parser for the service and check definitions in configuration files.
    pub(crate) definitions: Option<DefinitionValidators>,
}

impl Ui<'_> {
    /// Writes one line to buffered standard output.
    pub(crate) fn line(&mut self, text: impl Display) -> io::Result<()> {
        writeln!(self.out, "{text}")
    }

    /// Writes one line to standard error, after flushing standard output to preserve the order.
    pub(crate) fn warn(&mut self, text: impl Display) -> io::Result<()> {
        self.out.flush()?;
        writeln!(self.err, "{text}")
    }

    /// Writes one line to standard output and flushes it.
    pub(crate) fn flush_line(&mut self, text: impl Display) -> io::Result<()> {
        self.line(text)?;
        self.out.flush()
    }

    /// Creates an HTTP API client from the flags and environment, and prints any configuration warnings.
    pub(crate) fn client(&mut self, args: &ClientArgs) -> Result<Client, CommandError> {
        let endpoint = Endpoint::resolve(&args.to_options(), self.env).map_err(connect_failed)?;
        for warning in &endpoint.warnings {
            self.warn(format_args!("Warning: {warning}"))?;
        }
        Client::new(endpoint).map_err(connect_failed)
    }

    /// Like [`Self::client`], for a command whose endpoints ignore `?dc`. Fails if `-datacenter` names another datacenter
    /// than the agent's, because the command would act on the wrong one.
    pub(crate) async fn local_client(&mut self, args: &ClientArgs) -> Result<Client, CommandError> {
        let client = self.client(args)?;
        match other_datacenter(&client, args).await? {
            None => Ok(client),
            Some(name) => Err(CommandError(format!(
                "This command cannot be forwarded to datacenter {name}. Remove -datacenter, and set -http-addr to an \
                 agent in {name}."
            ))),
        }
    }

    /// Like [`Self::local_client`], for a command that changes or records one agent. Fails if there are several addresses,
    /// because the command would act on whichever responds.
    pub(crate) async fn single_client(&mut self, args: &ClientArgs) -> Result<Client, CommandError> {
        let client = self.local_client(args).await?;
        if client.has_several_addresses() {
            return Err(CommandError(
                "This command acts on one agent, but has a list of addresses. Set -http-addr to the address of that agent."
                    .to_owned(),
            ));
        }
        Ok(client)
    }

    /// Reads a data argument that is a literal, `@FILE`, or `-` for standard input.
    pub(crate) fn read_data_arg(&mut self, argument: &str) -> Result<Vec<u8>, CommandError> {
        let mut bytes = Vec::new();
        match argument.strip_prefix('@') {
            Some(file) => std::fs::read(file).map_err(|error| {
                CommandError::error(format_args!(
                    "Failed to read file: open {file}: {}",
                    os_error(&error)
                ))
            }),
            None if argument == "-" => match self.input.read_to_end(&mut bytes) {
                Ok(_) => Ok(bytes),
                Err(error) => Err(CommandError::error(format_args!("Failed to read stdin: {error}"))),
            },
            None => Ok(argument.as_bytes().to_vec()),
        }
    }
}

/// Returns the value of `-datacenter`, unless that is the agent's own datacenter.
pub(crate) async fn other_datacenter<'a>(
    client: &Client,
    args: &'a ClientArgs,
) -> Result<Option<&'a str>, CommandError> {
    let Some(name) = args.datacenter.as_deref().filter(|name| !name.is_empty()) else {
        return Ok(None);
    };
    // Try `catalog/datacenters` first: it needs no token, and lists the agent's own datacenter first. On a client agent
    // it needs a reachable server, so fall back to `agent/self`.
    let listed: Result<Vec<String>, _> = client.fetch(ApiRequest::get("catalog/datacenters")).await;
    let own = match listed {
        Ok(names) => names.into_iter().next(),
        Err(error) => {
            let agent: Result<serde_json::Value, _> = client.fetch(ApiRequest::get("agent/self")).await;
            let agent = agent.map_err(|_| query_failed(error))?;
            agent["Config"]["Datacenter"].as_str().map(str::to_owned)
        }
    };
    Ok((own.as_deref() != Some(name)).then_some(name))
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "passed to `map_err`, which provides the error by value"
)]
fn connect_failed(error: ClientError) -> CommandError {
    CommandError(format!("Error connecting to Consul agent: {error}"))
}

/// Wraps the error of a failed query in Consul's message.
pub(crate) fn query_failed(error: impl Display) -> CommandError {
    CommandError(format!("Error querying Consul agent: {error}"))
}

/// Prints JSON indented by four spaces, as Consul's CLI does.
pub(crate) fn print_json(ui: &mut Ui<'_>, value: &impl serde::Serialize) -> CommandResult {
    let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    value
        .serialize(&mut serde_json::Serializer::with_formatter(
            &mut ui.out,
            formatter,
        ))
        .map_err(|error| CommandError::error(format_args!("Failed to write the output: {error}")))?;
    ui.line("")?;
    Ok(())
}

/// Converts a response that was kept as JSON, in case `-format=json` prints it.
pub(crate) fn decode<T: serde::de::DeserializeOwned>(
    response: &serde_json::Value,
) -> Result<T, CommandError> {
    T::deserialize(response).map_err(|error| query_failed(ClientError::InvalidResponse(error.to_string())))
}

/// Fails with Consul's usual message if there are any positional arguments.
pub(crate) fn reject_arguments(rest: &[String]) -> CommandResult {
    if rest.is_empty() {
        return Ok(());
    }
    Err(CommandError(format!(
        "Too many arguments (expected 0, got {})",
        rest.len()
    )))
}
