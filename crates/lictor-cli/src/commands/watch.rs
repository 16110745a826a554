//! Implements `watch`, which detects changes with blocking queries and passes each new result to a handler
//! command.

use std::ffi::OsString;
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Map, Value};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Child;

use super::kv::without_slash;
use super::process::{self, Stops};
use super::{Exit, Failure, Outcome, Ui, query_failed};
use crate::args::watch::WatchArgs;
use crate::client::endpoint::parse_bool;
use crate::client::{Answer, Call, Client, ClientError};

/// Retry delay after the first failure. It grows with the square of the number of consecutive failures.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(180);

/// The API request that a watch repeats as a blocking query.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Query {
    path: String,
    parameters: Vec<(&'static str, String)>,
    shape: Shape,
}

/// How the response body of a watch is interpreted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shape {
    /// A list with at most one KV entry.
    Key,
    /// A list of KV entries, or 404 if there are none.
    Prefix,
    /// A list of recent user events, of which only the new ones are delivered.
    Events,
    /// Any other JSON, delivered unchanged.
    Any,
}

pub(crate) async fn run(args: &WatchArgs, ui: &mut Ui<'_>) -> Exit {
    query(args).map_err(Failure)?;
    let mut client = ui.client(&args.client)?;
    client
        .send(Call::get("status/leader"))
        .await
        .map_err(query_failed)?;
    let mut stops = Stops::new()?;
    let mut watched = Watched::new(client, args).map_err(Failure)?;
    loop {
        let next = tokio::select! {
            next = watched.next() => next,
            _ = stops.next() => return Ok(0),
        };
        let value = match next {
            Ok(value) => value,
            Err((error, pause)) => {
                let (kind, seconds) = (&args.kind, pause.as_secs());
                ui.warn(format_args!(
                    "[ERROR] watch.watch: Watch errored: type={kind} error={:?} retry={seconds}s",
                    error.to_string()
                ))?;
                tokio::select! {
                    () = tokio::time::sleep(pause) => continue,
                    _ = stops.next() => return Ok(0),
                }
            }
        };
        if args.child.is_empty() {
            super::json(ui, &value)?;
            return Ok(0);
        }
        let asked_to_stop = handle(args, &value, watched.index(), &mut stops, ui).await?;
        if asked_to_stop {
            return Ok(0);
        }
    }
}

fn pause_after(failures: u32) -> Duration {
    RETRY_PAUSE
        .saturating_mul(failures.saturating_mul(failures))
        .min(RETRY_PAUSE_MAX)
}

/// Builds the query for a watch. Returns an error message if the arguments are invalid.
pub(crate) fn query(args: &WatchArgs) -> Result<Query, String> {
    if args.kind.is_empty() {
        return Err("Watch type must be specified".to_owned());
    }
    let one = |value: &str, what: &str| {
        if value.is_empty() {
            Err(format!("Must specify a single {what} to watch"))
        } else {
            Ok(value.to_owned())
        }
    };
    let (allowed, path, shape): (&[&str], _, _) = match args.kind.as_str() {
        "key" => (
            &["key"],
            format!("kv/{}", without_slash(&one(&args.key, "key")?)),
            Shape::Key,
        ),
        "keyprefix" => (
            &["prefix"],
            format!("kv/{}", without_slash(&one(&args.prefix, "prefix")?)),
            Shape::Prefix,
        ),
        "services" => (&["filter"], "catalog/services".to_owned(), Shape::Any),
        "nodes" => (&["filter"], "catalog/nodes".to_owned(), Shape::Any),
        "service" => (
            &["service", "tag", "passingonly", "filter"],
            format!("health/service/{}", one(&args.service, "service")?),
            Shape::Any,
        ),
        "checks" => (
            &["service", "state", "filter"],
            match (args.service.as_str(), args.state.as_str()) {
                ("", "") => "health/state/any".to_owned(),
                ("", state) => format!("health/state/{state}"),
                (service, "") => format!("health/checks/{service}"),
                _ => return Err("Cannot specify service and state".to_owned()),
            },
            Shape::Any,
        ),
        "event" => (&["name"], "event/list".to_owned(), Shape::Events),
        "connect_roots" | "connect_leaf" | "agent_service" => {
            return Err(format!("Type {} is not supported in the CLI tool", args.kind));
        }
        other => return Err(format!("Unsupported watch type: {other}")),
    };
    let given = [
        ("key", !args.key.is_empty()),
        ("prefix", !args.prefix.is_empty()),
        ("service", !args.service.is_empty()),
        ("tag", !args.tag.is_empty()),
        ("passingonly", !args.passingonly.is_empty()),
        ("state", !args.state.is_empty()),
        ("name", !args.name.is_empty()),
        ("filter", !args.filter.is_empty()),
    ];
    let wrong: Vec<_> = given
        .iter()
        .filter(|(name, given)| *given && !allowed.contains(name))
        .map(|(name, _)| *name)
        .collect();
    if !wrong.is_empty() {
        return Err(format!("Invalid parameters: [{}]", wrong.join(" ")));
    }
    Ok(Query {
        path,
        parameters: parameters(args, shape)?,
        shape,
    })
}

fn parameters(args: &WatchArgs, shape: Shape) -> Result<Vec<(&'static str, String)>, String> {
    let mut all = Vec::new();
    if shape == Shape::Prefix {
        all.push(("recurse", String::new()));
    }
    if !args.name.is_empty() {
        all.push(("name", args.name.clone()));
    }
    if !args.passingonly.is_empty() {
        let passing = parse_bool(&args.passingonly).ok_or_else(|| {
            format!(
                "Failed to parse passingonly flag: strconv.ParseBool: parsing {:?}: invalid syntax",
                args.passingonly
            )
        })?;
        if passing {
            all.push(("passing", "1".to_owned()));
        }
    }
    all.extend(args.tag.iter().map(|tag| ("tag", tag.clone())));
    if !args.filter.is_empty() {
        all.push(("filter", args.filter.clone()));
    }
    Ok(all)
}

async fn ask(client: &mut Client, query: &Query, index: u64) -> Result<Answer, ClientError> {
    let mut call = Call::get(&query.path);
    for (name, value) in &query.parameters {
        call = call.with(name, value);
    }
    if index > 0 {
        call = call.with("index", index.to_string());
    }
    let answer = client.send(call).await?;
    match query.shape {
        Shape::Key | Shape::Prefix => Ok(answer),
        Shape::Events | Shape::Any => answer.found(),
    }
}

/// A running watch, which yields each new result of its query.
#[derive(Debug)]
pub(crate) struct Watched {
    client: Client,
    query: Query,
    seen: Seen,
    /// Number of consecutive failed queries.
    failures: u32,
}

impl Watched {
    /// Creates a watch without sending a request.
    ///
    /// # Errors
    ///
    /// Returns a message if the watch arguments are invalid.
    pub(crate) fn new(client: Client, args: &WatchArgs) -> Result<Self, String> {
        Ok(Self {
            client,
            query: query(args)?,
            seen: Seen::default(),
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
            let answer = ask(&mut self.client, &self.query, self.seen.index).await;
            match answer.and_then(|answer| self.seen.change(&answer, self.query.shape)) {
                Ok(change) => {
                    self.failures = 0;
                    if let Some(value) = change {
                        return Ok(value);
                    }
                }
                Err(error) => {
                    self.failures = self.failures.saturating_add(1);
                    self.seen.index = 0;
                    return Err((error, pause_after(self.failures)));
                }
            }
        }
    }

    /// Returns the index of the last result.
    pub(crate) fn index(&self) -> u64 {
        self.seen.index
    }
}

/// The last result of a watch, used to detect changes.
#[derive(Debug, Default)]
struct Seen {
    index: u64,
    value: Option<Value>,
    /// ID of the newest event that was delivered.
    event: Option<String>,
}

impl Seen {
    /// Processes a response. Returns the new result if it differs from the previous one.
    fn change(&mut self, answer: &Answer, shape: Shape) -> Result<Option<Value>, ClientError> {
        let index = answer.index.unwrap_or(0);
        if index == self.index && self.value.is_some() {
            return Ok(None);
        }
        // The index can go backwards after a restore or a server rebuild, so reset it to 0. Event indexes are
        // not ordered and are exempt.
        let begins_anew = index < self.index && shape != Shape::Events;
        self.index = if begins_anew { 0 } else { index };
        let value = match shape {
            Shape::Events => match self.new_events(answer.json()?) {
                Some(events) => events.into_iter().collect(),
                None => return Ok(None),
            },
            Shape::Any => answer.json()?,
            Shape::Key | Shape::Prefix if !answer.status.is_success() => Value::Null,
            Shape::Key => {
                let mut entries: Vec<Map<String, Value>> = answer.json()?;
                entries.pop().map_or(Value::Null, entry)
            }
            Shape::Prefix => {
                let entries: Vec<Map<String, Value>> = answer.json()?;
                entries.into_iter().map(entry).collect()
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
        let seen = self.event.as_ref();
        if let Some(at) =
            seen.and_then(|seen| events.iter().rposition(|event| id(event).as_ref() == Some(seen)))
        {
            events.drain(..=at);
            if events.is_empty() {
                return None;
            }
        }
        self.event = events.last().and_then(id);
        Some(events)
    }
}

/// Reorders the fields of a KV entry to match Consul's watch output, with an empty `Session` if there is
/// none.
fn entry(mut found: Map<String, Value>) -> Value {
    let mut ordered = Map::new();
    for name in ["Key", "CreateIndex", "ModifyIndex", "LockIndex", "Flags", "Value"] {
        ordered.insert(name.to_owned(), found.remove(name).unwrap_or(Value::Null));
    }
    let session = found.remove("Session");
    ordered.insert(
        "Session".to_owned(),
        session.unwrap_or_else(|| Value::String(String::new())),
    );
    Value::Object(ordered)
}

/// Spawns the handler of a watch. Returns the child process and a future that writes the result to its
/// standard input.
pub(crate) fn start(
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
    let fed = async move {
        if let Some(mut input) = input {
            // Ignore write errors: the handler need not read its input.
            let _ = input.write_all(text.as_bytes()).await;
        }
    };
    Ok((child, fed))
}

/// Runs the handler to completion. A shutdown signal is forwarded to the handler, and makes this function
/// return `true` once the handler has exited.
async fn handle(
    args: &WatchArgs,
    value: &Value,
    index: u64,
    stops: &mut Stops,
    ui: &mut Ui<'_>,
) -> Result<bool, Failure> {
    std::io::Write::flush(&mut ui.out)?;
    let started = start(args, value, index, ui.env);
    let (mut child, feed) = started.map_err(|why| Failure(format!("Error starting handler: {why}")))?;
    let mut stopped = false;
    let ended = async {
        loop {
            tokio::select! {
                status = child.wait() => return status,
                signal = stops.next() => {
                    process::send(&child, signal);
                    stopped = true;
                }
            }
        }
    };
    let ((), status) = tokio::join!(feed, ended);
    let status = status?;
    // The handler may have been killed by the forwarded signal, which is not a failure.
    if stopped {
        return Ok(true);
    }
    check(status).map(|()| false)
}

/// Returns an error if the handler failed, which ends the watch.
fn check(status: std::process::ExitStatus) -> Outcome {
    match process::failure(status) {
        None => Ok(()),
        Some(why) => Err(Failure(format!("Error executing handler: {why}"))),
    }
}

#[cfg(test)]
mod tests;
