//! Implements the `session` subcommands. Consul has no such command, so they follow the conventions of its
//! other commands.

pub(super) mod endings;

use std::collections::BTreeSet;

use hyper::StatusCode;
use lictor_client::{ApiRequest, ApiResponse, ClientError};
use lictor_proto::SessionId;
use serde_json::{Map, Value, json};

use super::incomplete_results::{OutageReader, warn_about_acls};
use super::kv::printable;
use super::table_output::print_table;
use super::{CommandError, CommandResult, Ui, query_failed};
use crate::args::OutputFormat;
use crate::args::connection::ClientArgs;
use crate::args::session::{CreateArgs, SessionCommand, SessionIdArgs};
use crate::args::units::format_duration;

/// The fields that describe a session, also after it has ended.
const SUMMARY_FIELDS: [&str; 6] = ["ID", "Name", "Node", "TTL", "Behavior", "LockDelay"];

pub(crate) async fn run(command: SessionCommand, ui: &mut Ui<'_>) -> CommandResult {
    match command {
        SessionCommand::Create(args) => create(args, ui).await,
        SessionCommand::Destroy(args) => destroy(&args.id, args.format, &args.client, ui).await,
        SessionCommand::Info(args) => info(&args, ui).await,
        SessionCommand::Renew(args) => renew(&args, ui).await,
        SessionCommand::List(args) if args.ended == Some(true) => {
            list("session/ended", endings::table, args.format, &args.client, ui).await
        }
        SessionCommand::List(args) => list("session/list", table, args.format, &args.client, ui).await,
        SessionCommand::Node(args) => {
            list(
                &format!("session/node/{}", args.node),
                table,
                args.format,
                &args.client,
                ui,
            )
            .await
        }
    }
}

async fn create(args: CreateArgs, ui: &mut Ui<'_>) -> CommandResult {
    let mut body = Map::new();
    for (name, value) in [
        ("Name", args.name),
        ("Node", args.node),
        ("TTL", args.ttl.map(format_duration)),
        ("LockDelay", args.lock_delay.map(format_duration)),
        ("Behavior", args.behavior),
    ] {
        if let Some(value) = value {
            body.insert(name.to_owned(), Value::String(value));
        }
    }
    if let Some(checks) = args.node_check {
        let checks: Vec<_> = checks.into_iter().filter(|check| !check.is_empty()).collect();
        body.insert("NodeChecks".to_owned(), json!(checks));
    }
    if !args.service_check.is_empty() {
        let checks: Vec<_> = args.service_check.iter().map(|id| json!({ "ID": id })).collect();
        body.insert("ServiceChecks".to_owned(), Value::Array(checks));
    }
    let client = ui.client(&args.client)?;
    let request = ApiRequest::put("session/create", Value::Object(body).to_string());
    let response = client
        .send(request)
        .await
        .map_err(|error| request_failed("create session", error))?;
    let created = parse(&response)?;
    match (args.format, created.get("ID").and_then(Value::as_str)) {
        (OutputFormat::Json, _) => ui.line(format_args!("{created:#}"))?,
        (OutputFormat::Pretty, Some(id)) => ui.line(id)?,
        (OutputFormat::Pretty, None) => {
            return Err(CommandError::error("The server's response has no session ID"));
        }
    }
    Ok(())
}

/// Returns the ID of the only session that starts with `prefix`, among those that the API paths in `lists` return. A whole ID
/// needs no request.
async fn resolve_id(
    prefix: &str,
    lists: &[&str],
    args: &ClientArgs,
    ui: &mut Ui<'_>,
) -> Result<String, CommandError> {
    if SessionId::parse(prefix).is_some() {
        return Ok(prefix.to_owned());
    }
    // An empty prefix matches every session. Reject it, so that an unset shell variable cannot select a session by accident.
    if prefix.is_empty() {
        return Err(CommandError::error("The session ID must not be empty"));
    }
    let (mut reader, lowercase) = (
        OutageReader::connect(args, ui).await?,
        prefix.to_ascii_lowercase(),
    );
    for path in lists {
        let (sessions, acls) = reader.list::<Value>(path, &[], ui).await?;
        let ids = sessions.iter().filter_map(|session| session["ID"].as_str());
        let ids: BTreeSet<_> = ids.filter(|id| id.starts_with(&lowercase)).collect();
        match Vec::from_iter(ids)[..] {
            [] if lists.last() == Some(path) => warn_about_acls(&reader.client, acls, ui).await?,
            [] => {}
            [id] => return Ok(id.to_owned()),
            [first, second, ..] => {
                return Err(CommandError::error(format_args!(
                    "Several sessions have an ID that starts with {prefix}, such as {first} and {second}; use more of the ID"
                )));
            }
        }
    }
    Err(not_found(prefix))
}

async fn destroy(prefix: &str, format: OutputFormat, args: &ClientArgs, ui: &mut Ui<'_>) -> CommandResult {
    let id = resolve_id(prefix, &["session/list"], args, ui).await?;
    let client = ui.client(args)?;
    let failed = |error| request_failed("destroy session", error);
    // Look the session up first, because destroying a session that does not exist also reports success.
    let found = client.fetch(ApiRequest::get(&format!("session/info/{id}"))).await;
    let found: Option<Vec<Value>> = found.map_err(failed)?;
    // Send the request even if the lookup has found nothing. ACLs may have hidden the session, and the server's error
    // then names the missing permission.
    let response = client
        .send(ApiRequest::put(&format!("session/destroy/{id}"), ""))
        .await;
    let response = response.map_err(failed)?;
    if found.unwrap_or_default().is_empty() {
        return Err(not_found(&id).because(endings::find_reason(&client, &id).await));
    }
    let result = parse(&response)?;
    match format {
        OutputFormat::Json => ui.line(result)?,
        OutputFormat::Pretty => ui.line(format_args!("Session destroyed: {id}"))?,
    }
    Ok(())
}

fn request_failed(operation: &str, error: impl std::fmt::Display) -> CommandError {
    CommandError::error(format_args!("Failed to {operation}: {error}"))
}

/// Shows a session. One that has ended is shown too, but the command fails, so that scripts can tell the difference.
async fn info(args: &SessionIdArgs, ui: &mut Ui<'_>) -> CommandResult {
    let id = resolve_id(&args.id, &["session/list", "session/ended"], &args.client, ui).await?;
    let mut reader = OutageReader::connect(&args.client, ui).await?;
    let (sessions, mut acls) = reader.list(&format!("session/info/{id}"), &[], ui).await?;
    if let Some(session) = sessions.first() {
        return print_session(session, args.format, ui);
    }
    let endings = reader
        .list::<Value>("session/ended", &[("session", &id)], ui)
        .await;
    let (endings, ending_acls) = endings.map_err(|error| {
        let reason = format!("unknown, because the request for it failed: {}", error.0);
        not_found(&id).because(Some(reason))
    })?;
    let Some(ending) = endings.first() else {
        acls.is_filtered |= ending_acls.is_filtered;
        warn_about_acls(&reader.client, acls, ui).await?;
        return Err(not_found(&id));
    };
    match args.format {
        OutputFormat::Json => ui.line(format_args!("{ending:#}"))?,
        OutputFormat::Pretty => print_table(ui, &endings::details(ending))?,
    }
    Err(CommandError::error(format_args!("Session {id} has ended")))
}

async fn renew(args: &SessionIdArgs, ui: &mut Ui<'_>) -> CommandResult {
    let id = resolve_id(&args.id, &["session/list", "session/ended"], &args.client, ui).await?;
    let client = ui.client(&args.client)?;
    let path = format!("session/renew/{id}");
    match client.send(ApiRequest::put(&path, "")).await {
        Err(ClientError::Status {
            status: StatusCode::NOT_FOUND,
            ..
        }) => Err(not_found(&id).because(endings::find_reason(&client, &id).await)),
        response => {
            let sessions = parse(&response.map_err(query_failed)?)?;
            print_session(sessions.get(0).ok_or_else(|| not_found(&id))?, args.format, ui)
        }
    }
}

async fn list(
    path: &str,
    to_table: fn(&[Value]) -> Vec<Vec<String>>,
    format: OutputFormat,
    args: &ClientArgs,
    ui: &mut Ui<'_>,
) -> CommandResult {
    let mut reader = OutageReader::connect(args, ui).await?;
    let (sessions, acls) = reader.list(path, &[], ui).await?;
    match format {
        OutputFormat::Json => ui.line(format_args!("{:#}", Value::Array(sessions)))?,
        OutputFormat::Pretty => print_table(ui, &to_table(&sessions))?,
    }
    warn_about_acls(&reader.client, acls, ui).await
}

fn not_found(id: &str) -> CommandError {
    CommandError::error(format_args!("No session exists with ID: {id}"))
}

fn parse(response: &ApiResponse) -> Result<Value, CommandError> {
    serde_json::from_slice(&response.body)
        .map_err(|error| CommandError::error(format_args!("Failed to parse the server's response: {error}")))
}

fn print_session(session: &Value, format: OutputFormat, ui: &mut Ui<'_>) -> CommandResult {
    if format == OutputFormat::Json {
        ui.line(format_args!("{session:#}"))?;
        return Ok(());
    }
    let mut rows: Vec<[String; 2]> = SUMMARY_FIELDS
        .map(|name| [name.to_owned(), format_field(session, name)])
        .to_vec();
    rows.push(["NodeChecks".to_owned(), format_checks(session, "NodeChecks")]);
    rows.push([
        "ServiceChecks".to_owned(),
        format_checks(session, "ServiceChecks"),
    ]);
    rows.push(["CreateIndex".to_owned(), format_field(session, "CreateIndex")]);
    rows.push(["ModifyIndex".to_owned(), format_field(session, "ModifyIndex")]);
    print_table(ui, &rows)?;
    Ok(())
}

fn table(sessions: &[Value]) -> Vec<Vec<String>> {
    let row = |session| SUMMARY_FIELDS.map(|name| format_field(session, name)).to_vec();
    let header = SUMMARY_FIELDS.map(str::to_owned).to_vec();
    std::iter::once(header).chain(sessions.iter().map(row)).collect()
}

/// Formats a session field as a table cell. `LockDelay` is converted from nanoseconds to seconds.
fn format_field(session: &Value, name: &str) -> String {
    match session.get(name) {
        Some(Value::String(text)) if !text.is_empty() => printable(text).into_owned(),
        Some(Value::Number(ns)) if name == "LockDelay" => {
            format!(
                "{}s",
                std::time::Duration::from_nanos(ns.as_u64().unwrap_or(0)).as_secs_f64()
            )
        }
        Some(Value::Number(number)) => number.to_string(),
        _ => "-".to_owned(),
    }
}

fn format_checks(session: &Value, name: &str) -> String {
    let ids = session.get(name).and_then(Value::as_array).into_iter().flatten();
    let ids: Vec<_> = ids
        .filter_map(|check| check.as_str().or_else(|| check.get("ID")?.as_str()))
        .collect();
    if ids.is_empty() {
        "-".to_owned()
    } else {
        ids.join(", ")
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    const ONE_SESSION: &str = r#"[{"ID":"s-1","Name":"n","Node":"vm","LockDelay":15000000000,"Behavior":"release","TTL":"30s",
        "NodeChecks":["serfHealth"],"ServiceChecks":[{"ID":"web","Namespace":""}],"CreateIndex":7,"ModifyIndex":8}]"#;

    const LEADER: (u16, &str) = (200, r#""127.0.0.1:8300""#);

    #[test]
    fn create_sends_the_flags_and_prints_the_id() {
        let line =
            "lictor session create -name=n -ttl=10s -lock-delay=0s -behavior=delete -service-check=web";

        let result = run(line, "", &[(200, r#"{"ID":"s-1"}"#)]);

        let body =
            r#"{"Name":"n","TTL":"10s","LockDelay":"0s","Behavior":"delete","ServiceChecks":[{"ID":"web"}]}"#;
        assert_eq!(result.requests, [format!("PUT /v1/session/create {body}")]);
        assert_eq!((result.out.as_str(), result.failure), ("s-1\n", None));
    }

    #[test]
    fn empty_node_check_flag_disables_node_checks() {
        let result = run(
            "lictor session create -node-check=",
            "",
            &[(200, r#"{"ID":"s-1"}"#)],
        );

        assert_eq!(result.requests, [r#"PUT /v1/session/create {"NodeChecks":[]}"#]);
    }

    #[test]
    fn list_prints_a_table_or_json() {
        let result = run("lictor session list", "", &[LEADER, (200, ONE_SESSION)]);
        let table = "ID   Name  Node  TTL  Behavior  LockDelay\ns-1  n     vm    30s  release   15s\n";
        assert_eq!(
            (result.requests[1].as_str(), result.out.as_str()),
            ("GET /v1/session/list", table)
        );

        let result = run(
            "lictor session node -format=json vm",
            "",
            &[LEADER, (200, ONE_SESSION)],
        );
        assert_eq!(result.requests[1], "GET /v1/session/node/vm");
        let printed: serde_json::Value =
            serde_json::from_str(&result.out).expect("the output should be valid JSON");
        assert_eq!(printed[0]["ID"], "s-1");
    }

    #[test]
    fn info_shows_every_field() {
        let result = run(
            "lictor session info 4c12b4b4-0000-4000-8000-000000000001",
            "",
            &[LEADER, (200, ONE_SESSION)],
        );

        assert_eq!(
            result.requests[1],
            "GET /v1/session/info/4c12b4b4-0000-4000-8000-000000000001"
        );
        for row in [
            "ID             s-1\n",
            "NodeChecks     serfHealth\n",
            "ServiceChecks  web\n",
            "LockDelay      15s\n",
        ] {
            assert!(result.out.contains(row), "{}", result.out);
        }
    }

    #[test]
    fn missing_session_is_an_error() {
        let not_found =
            Some("Error! No session exists with ID: 4c12b4b4-0000-4000-8000-000000000001".to_owned());

        assert_eq!(
            run(
                "lictor session info 4c12b4b4-0000-4000-8000-000000000001",
                "",
                &[LEADER, (200, "[]"), (200, "[]")]
            )
            .failure,
            not_found
        );
        assert_eq!(
            run(
                "lictor session renew 4c12b4b4-0000-4000-8000-000000000001",
                "",
                &[(404, "Session id 's-1' not found")]
            )
            .failure,
            not_found
        );
    }

    #[test]
    fn info_reads_stale_if_the_leader_is_lost_and_reports_a_failed_lookup() {
        let responses = [LEADER, (500, "No cluster leader"), (200, "[]"), (429, "busy")];

        let result = run(
            "lictor session info 4c12b4b4-0000-4000-8000-000000000001",
            "",
            &responses,
        );

        let stale = [
            "GET /v1/session/info/4c12b4b4-0000-4000-8000-000000000001?stale",
            "GET /v1/session/ended?session=4c12b4b4-0000-4000-8000-000000000001&stale",
        ];
        assert_eq!(result.requests[2..], stale);
        assert!(result.err.contains("no leader"), "{}", result.err);
        assert!(
            result
                .failure
                .is_some_and(|failure| failure.ends_with("429 (busy)"))
        );
    }

    #[test]
    fn destroy_and_renew_send_put_requests() {
        let result = run(
            "lictor session destroy 4c12b4b4-0000-4000-8000-000000000001",
            "",
            &[(200, ONE_SESSION), (200, "true")],
        );
        assert_eq!(
            (result.requests[1..].to_vec(), result.out.as_str()),
            (
                vec!["PUT /v1/session/destroy/4c12b4b4-0000-4000-8000-000000000001".to_owned()],
                "Session destroyed: 4c12b4b4-0000-4000-8000-000000000001\n"
            )
        );

        let result = run(
            "lictor session renew 4c12b4b4-0000-4000-8000-000000000001",
            "",
            &[(200, ONE_SESSION)],
        );
        assert_eq!(
            (result.requests, result.failure),
            (
                vec!["PUT /v1/session/renew/4c12b4b4-0000-4000-8000-000000000001".to_owned()],
                None
            )
        );
    }
}
