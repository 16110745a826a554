//! Implements `watch`, which detects changes with blocking queries and passes each new result to a handler
//! command.

use std::ffi::OsString;
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Map, Value};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Child;

use super::kv::strip_leading_slash;
use super::process::{self, ShutdownSignals};
use super::{CommandError, CommandResult, ExitCodeResult, Ui, query_failed};
use crate::args::watch::WatchArgs;
use crate::client::endpoint::parse_bool;
use crate::client::{ApiRequest, ApiResponse, Client, ClientError};

/// Retry delay after the first failure. It grows with the square of the number of consecutive failures.
const RETRY_BASE_DELAY: Duration = Duration::from_secs(5);
const RETRY_MAX_DELAY: Duration = Duration::from_secs(180);

/// The API request that a watch repeats as a blocking query.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct WatchQuery {
    path: String,
    parameters: Vec<(&'static str, String)>,
    response_kind: ResponseKind,
}

/// How the response body of a watch is interpreted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ResponseKind {
    /// A list with at most one KV entry.
    Key,
    /// A list of KV entries, or 404 if there are none.
    Prefix,
    /// A list of recent user events, of which only the new ones are delivered.
    Events,
    /// Any other JSON, delivered unchanged.
    Any,
}

pub(crate) async fn run(args: &WatchArgs, ui: &mut Ui<'_>) -> ExitCodeResult {
    build_query(args).map_err(CommandError)?;
    let mut client = ui.client(&args.client)?;
    client
        .send(ApiRequest::get("status/leader"))
        .await
        .map_err(query_failed)?;
    let mut signals = ShutdownSignals::new()?;
    let mut watch = RunningWatch::new(client, args).map_err(CommandError)?;
    loop {
        let next = tokio::select! {
            next = watch.next() => next,
            _ = signals.next() => return Ok(0),
        };
        let value = match next {
            Ok(value) => value,
            Err((error, delay)) => {
                let (kind, seconds) = (&args.kind, delay.as_secs());
                ui.warn(format_args!(
                    "[ERROR] watch.watch: Watch errored: type={kind} error={:?} retry={seconds}s",
                    error.to_string()
                ))?;
                tokio::select! {
                    () = tokio::time::sleep(delay) => continue,
                    _ = signals.next() => return Ok(0),
                }
            }
        };
        if args.child.is_empty() {
            super::print_json(ui, &value)?;
            return Ok(0);
        }
        let shutdown_requested = run_handler(args, &value, watch.index(), &mut signals, ui).await?;
        if shutdown_requested {
            return Ok(0);
        }
    }
}

fn retry_delay(failures: u32) -> Duration {
    RETRY_BASE_DELAY
        .saturating_mul(failures.saturating_mul(failures))
        .min(RETRY_MAX_DELAY)
}

/// Builds the query for a watch. Returns an error message if the arguments are invalid.
pub(crate) fn build_query(args: &WatchArgs) -> Result<WatchQuery, String> {
    if args.kind.is_empty() {
        return Err("Watch type must be specified".to_owned());
    }
    let require = |value: &str, parameter: &str| {
        if value.is_empty() {
            Err(format!("Must specify a single {parameter} to watch"))
        } else {
            Ok(value.to_owned())
        }
    };
    let (allowed, path, response_kind): (&[&str], _, _) = match args.kind.as_str() {
        "key" => (
            &["key"],
            format!("kv/{}", strip_leading_slash(&require(&args.key, "key")?)),
            ResponseKind::Key,
        ),
        "keyprefix" => (
            &["prefix"],
            format!("kv/{}", strip_leading_slash(&require(&args.prefix, "prefix")?)),
            ResponseKind::Prefix,
        ),
        "services" => (&["filter"], "catalog/services".to_owned(), ResponseKind::Any),
        "nodes" => (&["filter"], "catalog/nodes".to_owned(), ResponseKind::Any),
        "service" => (
            &["service", "tag", "passingonly", "filter"],
            format!("health/service/{}", require(&args.service, "service")?),
            ResponseKind::Any,
        ),
        "checks" => (
            &["service", "state", "filter"],
            match (args.service.as_str(), args.state.as_str()) {
                ("", "") => "health/state/any".to_owned(),
                ("", state) => format!("health/state/{state}"),
                (service, "") => format!("health/checks/{service}"),
                _ => return Err("Cannot specify service and state".to_owned()),
            },
            ResponseKind::Any,
        ),
        "event" => (&["name"], "event/list".to_owned(), ResponseKind::Events),
        "connect_roots" | "connect_leaf" | "agent_service" => {
            return Err(format!("Type {} is not supported in the CLI tool", args.kind));
        }
        other => return Err(format!("Unsupported watch type: {other}")),
    };
    let provided = [
        ("key", !args.key.is_empty()),
        ("prefix", !args.prefix.is_empty()),
        ("service", !args.service.is_empty()),
        ("tag", !args.tag.is_empty()),
        ("passingonly", !args.passingonly.is_empty()),
        ("state", !args.state.is_empty()),
        ("name", !args.name.is_empty()),
        ("filter", !args.filter.is_empty()),
    ];
    let invalid: Vec<_> = provided
        .iter()
        .filter(|(name, is_set)| *is_set && !allowed.contains(name))
        .map(|(name, _)| *name)
        .collect();
    if !invalid.is_empty() {
        return Err(format!("Invalid parameters: [{}]", invalid.join(" ")));
    }
    Ok(WatchQuery {
        path,
        parameters: parameters(args, response_kind)?,
        response_kind,
    })
}

fn parameters(args: &WatchArgs, response_kind: ResponseKind) -> Result<Vec<(&'static str, String)>, String> {
    let mut params = Vec::new();
    if response_kind == ResponseKind::Prefix {
        params.push(("recurse", String::new()));
    }
    if !args.name.is_empty() {
        params.push(("name", args.name.clone()));
    }
    if !args.passingonly.is_empty() {
        let passing = parse_bool(&args.passingonly).ok_or_else(|| {
            format!(
                "Failed to parse passingonly flag: strconv.ParseBool: parsing {:?}: invalid syntax",
                args.passingonly
            )
        })?;
        if passing {
            params.push(("passing", "1".to_owned()));
        }
    }
    params.extend(args.tag.iter().map(|tag| ("tag", tag.clone())));
    if !args.filter.is_empty() {
        params.push(("filter", args.filter.clone()));
    }
    Ok(params)
}

async fn send_query(client: &mut Client, query: &WatchQuery, index: u64) -> Result<ApiResponse, ClientError> {
    let mut request = ApiRequest::get(&query.path);
    for (name, value) in &query.parameters {
        request = request.with(name, value);
    }
    if index > 0 {
        request = request.with("index", index.to_string());
    }
    let response = client.send(request).await?;
    match query.response_kind {
        ResponseKind::Key | ResponseKind::Prefix => Ok(response),
        ResponseKind::Events | ResponseKind::Any => response.require_found(),
    }
}

/// A running watch, which yields each new result of its query.
#[derive(Debug)]
pub(crate) struct RunningWatch {
    client: Client,
    query: WatchQuery,
    last: LastResult,
    /// Number of consecutive failed queries.
    failures: u32,
}

impl RunningWatch {
    /// Creates a watch without sending a request.
    ///
    /// # Errors
    ///
    /// Returns a message if the watch arguments are invalid.
    pub(crate) fn new(client: Client, args: &WatchArgs) -> Result<Self, String> {
        Ok(Self {
            client,
            query: build_query(args)?,
            last: LastResult::default(),
            failures: 0,
        })
    }

    /// Waits for the next changed result. This method is cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the query's error and the delay that the caller should wait before retrying.
    pub(crate) async fn next(&mut self) -> Result<Value, (ClientError, Duration)> {
        loop {
            let response = send_query(&mut self.client, &self.query, self.last.index).await;
            match response.and_then(|response| self.last.update(&response, self.query.response_kind)) {
                Ok(change) => {
                    self.failures = 0;
                    if let Some(value) = change {
                        return Ok(value);
                    }
                }
                Err(error) => {
                    self.failures = self.failures.saturating_add(1);
                    self.last.index = 0;
                    return Err((error, retry_delay(self.failures)));
                }
            }
        }
    }

    /// Returns the index of the last result.
    pub(crate) fn index(&self) -> u64 {
        self.last.index
    }
}

/// The last result of a watch, used to detect changes.
#[derive(Debug, Default)]
struct LastResult {
    index: u64,
    value: Option<Value>,
    /// ID of the newest event that was delivered.
    last_event_id: Option<String>,
}

impl LastResult {
    /// Processes a response. Returns the new result if it differs from the previous one.
    fn update(
        &mut self,
        response: &ApiResponse,
        response_kind: ResponseKind,
    ) -> Result<Option<Value>, ClientError> {
        let index = response.index.unwrap_or(0);
        if index == self.index && self.value.is_some() {
            return Ok(None);
        }
        // The index can go backwards after a restore or a server rebuild, so reset it to 0. Event indexes are
        // not ordered and are exempt.
        let went_backwards = index < self.index && response_kind != ResponseKind::Events;
        self.index = if went_backwards { 0 } else { index };
        let value = match response_kind {
            ResponseKind::Events => match self.new_events(response.json()?) {
                Some(events) => events.into_iter().collect(),
                None => return Ok(None),
            },
            ResponseKind::Any => response.json()?,
            ResponseKind::Key | ResponseKind::Prefix if !response.status.is_success() => Value::Null,
            ResponseKind::Key => {
                let mut entries: Vec<Map<String, Value>> = response.json()?;
                entries.pop().map_or(Value::Null, format_kv_entry)
            }
            ResponseKind::Prefix => {
                let entries: Vec<Map<String, Value>> = response.json()?;
                entries.into_iter().map(format_kv_entry).collect()
            }
        };
        if self.value.as_ref() == Some(&value) {
            return Ok(None);
        }
        self.value = Some(value.clone());
        Ok(Some(value))
    }

    /// Returns the events after the last delivered one, or all events if that one is no longer in the list.
    /// Returns `None` if there is nothing new.
    fn new_events(&mut self, mut events: Vec<Value>) -> Option<Vec<Value>> {
        let id = |event: &Value| event["ID"].as_str().map(str::to_owned);
        let last_id = self.last_event_id.as_ref();
        if let Some(position) = last_id.and_then(|last_id| {
            events
                .iter()
                .rposition(|event| id(event).as_ref() == Some(last_id))
        }) {
            events.drain(..=position);
            if events.is_empty() {
                return None;
            }
        }
        self.last_event_id = events.last().and_then(id);
        Some(events)
    }
}

/// Reorders the fields of a KV entry to match Consul's watch output, with an empty `Session` if there is
/// none.
fn format_kv_entry(mut fields: Map<String, Value>) -> Value {
    let mut ordered = Map::new();
    for name in ["Key", "CreateIndex", "ModifyIndex", "LockIndex", "Flags", "Value"] {
        ordered.insert(name.to_owned(), fields.remove(name).unwrap_or(Value::Null));
    }
    let session = fields.remove("Session");
    ordered.insert(
        "Session".to_owned(),
        session.unwrap_or_else(|| Value::String(String::new())),
    );
    Value::Object(ordered)
}

/// Spawns the handler of a watch. Returns the child process and a future that writes the result to its
/// standard input.
pub(crate) fn spawn_handler(
    args: &WatchArgs,
    value: &Value,
    index: u64,
    env: &dyn Fn(&str) -> Option<OsString>,
) -> Result<(Child, impl Future<Output = ()> + use<>), String> {
    let mut command = process::command(&args.child, args.shell.unwrap_or(true), env);
    command
        .env("CONSUL_INDEX", index.to_string())
        .stdin(Stdio::piped())
        .kill_on_drop(true);
    let mut child = command.spawn().map_err(|error| {
        let program = command.as_std().get_program().to_string_lossy().into_owned();
        process::start_error(&program, &error)
    })?;
    let input = child.stdin.take();
    let text = format!("{value}\n");
    let feed = async move {
        if let Some(mut input) = input {
            // Ignore write errors: the handler need not read its input.
            let _ = input.write_all(text.as_bytes()).await;
        }
    };
    Ok((child, feed))
}

/// Runs the handler to completion. A shutdown signal is forwarded to the handler, and makes this function
/// return `true` once the handler has exited.
async fn run_handler(
    args: &WatchArgs,
    value: &Value,
    index: u64,
    signals: &mut ShutdownSignals,
    ui: &mut Ui<'_>,
) -> Result<bool, CommandError> {
    std::io::Write::flush(&mut ui.out)?;
    let started = spawn_handler(args, value, index, ui.env);
    let (mut child, feed) =
        started.map_err(|reason| CommandError(format!("Error starting handler: {reason}")))?;
    let mut stopped = false;
    let exited = async {
        loop {
            tokio::select! {
                status = child.wait() => return status,
                signal = signals.next() => {
                    process::send_signal(&child, signal);
                    stopped = true;
                }
            }
        }
    };
    let ((), status) = tokio::join!(feed, exited);
    let status = status?;
    // The handler may have been killed by the forwarded signal, which is not a failure.
    if stopped {
        return Ok(true);
    }
    check_exit_status(status).map(|()| false)
}

/// Returns an error if the handler failed, which ends the watch.
fn check_exit_status(status: std::process::ExitStatus) -> CommandResult {
    match process::exit_error(status) {
        None => Ok(()),
        Some(reason) => Err(CommandError(format!("Error executing handler: {reason}"))),
    }
}

#[cfg(test)]
mod tests;
