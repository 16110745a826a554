//! Implements the `session` subcommands. Consul has no such command, so they follow the conventions of its
//! other commands.

use hyper::StatusCode;
use lictor_client::{ApiRequest, ApiResponse, ClientError};
use serde_json::{Map, Value, json};

use super::table_output::print_table;
use super::{CommandError, CommandResult, Ui, query_failed};
use crate::args::OutputFormat;
use crate::args::connection::ClientArgs;
use crate::args::session::{CreateArgs, SessionCommand};

pub(crate) async fn run(command: SessionCommand, ui: &mut Ui<'_>) -> CommandResult {
    match command {
        SessionCommand::Create(args) => create(args, ui).await,
        SessionCommand::Destroy(args) => destroy(&args.id, args.format, &args.client, ui).await,
        SessionCommand::Info(args) => {
            let path = format!("session/info/{}", args.id);
            let sessions = fetch_sessions(ApiRequest::get(&path), &args.client, ui).await?;
            print_session(&sessions, &args.id, args.format, ui)
        }
        SessionCommand::Renew(args) => {
            let path = format!("session/renew/{}", args.id);
            let sessions = fetch_sessions(ApiRequest::put(&path, ""), &args.client, ui).await?;
            print_session(&sessions, &args.id, args.format, ui)
        }
        SessionCommand::List(args) => {
            let sessions = fetch_sessions(ApiRequest::get("session/list"), &args.client, ui).await?;
            print_sessions(&sessions, args.format, ui)
        }
        SessionCommand::Node(args) => {
            let path = format!("session/node/{}", args.node);
            let sessions = fetch_sessions(ApiRequest::get(&path), &args.client, ui).await?;
            print_sessions(&sessions, args.format, ui)
        }
    }
}

async fn create(args: CreateArgs, ui: &mut Ui<'_>) -> CommandResult {
    let mut body = Map::new();
    for (name, value) in [
        ("Name", args.name),
        ("Node", args.node),
        ("TTL", args.ttl),
        ("LockDelay", args.lock_delay),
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
    let mut client = ui.client(&args.client)?;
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

async fn destroy(id: &str, format: OutputFormat, args: &ClientArgs, ui: &mut Ui<'_>) -> CommandResult {
    let mut client = ui.client(args)?;
    let path = format!("session/destroy/{id}");
    let response = client
        .send(ApiRequest::put(&path, ""))
        .await
        .map_err(|error| request_failed("destroy session", error))?;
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

async fn fetch_sessions(
    request: ApiRequest<'_>,
    args: &ClientArgs,
    ui: &mut Ui<'_>,
) -> Result<Vec<Value>, CommandError> {
    let response = match ui.client(args)?.send(request).await {
        // Renewing a session that no longer exists returns 404. The caller reports the empty list as "no such
        // session".
        Err(ClientError::Status {
            status: StatusCode::NOT_FOUND,
            ..
        }) => return Ok(Vec::new()),
        response => response.map_err(query_failed)?,
    };
    match parse(&response)? {
        Value::Array(sessions) => Ok(sessions),
        other => Err(CommandError::error(format_args!(
            "Expected a list of sessions in the server's response, got: {other}"
        ))),
    }
}

fn parse(response: &ApiResponse) -> Result<Value, CommandError> {
    serde_json::from_slice(&response.body)
        .map_err(|error| CommandError::error(format_args!("Failed to parse the server's response: {error}")))
}

fn print_session(sessions: &[Value], id: &str, format: OutputFormat, ui: &mut Ui<'_>) -> CommandResult {
    let Some(session) = sessions.first() else {
        return Err(CommandError::error(format_args!(
            "No session exists with ID: {id}"
        )));
    };
    if format == OutputFormat::Json {
        ui.line(format_args!("{session:#}"))?;
        return Ok(());
    }
    let names = ["ID", "Name", "Node", "TTL", "Behavior", "LockDelay"];
    let mut rows: Vec<[String; 2]> = names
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

fn print_sessions(sessions: &[Value], format: OutputFormat, ui: &mut Ui<'_>) -> CommandResult {
    if format == OutputFormat::Json {
        ui.line(format_args!("{:#}", Value::Array(sessions.to_vec())))?;
        return Ok(());
    }
    let names = ["ID", "Name", "Node", "TTL", "Behavior", "LockDelay"];
    let rows = sessions
        .iter()
        .map(|session| names.map(|name| format_field(session, name)));
    let table_rows: Vec<_> = std::iter::once(names.map(str::to_owned)).chain(rows).collect();
    print_table(ui, &table_rows)?;
    Ok(())
}

/// Formats a session field as a table cell. `LockDelay` is converted from nanoseconds to seconds.
fn format_field(session: &Value, name: &str) -> String {
    match session.get(name) {
        Some(Value::String(text)) if !text.is_empty() => text.clone(),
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
        let result = run("lictor session list", "", &[(200, ONE_SESSION)]);
        let table = "ID   Name  Node  TTL  Behavior  LockDelay\ns-1  n     vm    30s  release   15s\n";
        assert_eq!(
            (result.requests, result.out.as_str()),
            (vec!["GET /v1/session/list".to_owned()], table)
        );

        let result = run("lictor session node -format=json vm", "", &[(200, ONE_SESSION)]);
        assert_eq!(result.requests, ["GET /v1/session/node/vm"]);
        let printed: serde_json::Value =
            serde_json::from_str(&result.out).expect("the output should be valid JSON");
        assert_eq!(printed[0]["ID"], "s-1");
    }

    #[test]
    fn info_shows_every_field() {
        let result = run("lictor session info s-1", "", &[(200, ONE_SESSION)]);

        assert_eq!(result.requests, ["GET /v1/session/info/s-1"]);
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
        let not_found = Some("Error! No session exists with ID: s-1".to_owned());

        assert_eq!(
            run("lictor session info s-1", "", &[(200, "[]")]).failure,
            not_found
        );
        assert_eq!(
            run(
                "lictor session renew s-1",
                "",
                &[(404, "Session id 's-1' not found")]
            )
            .failure,
            not_found
        );
    }

    #[test]
    fn destroy_and_renew_send_put_requests() {
        let result = run("lictor session destroy s-1", "", &[(200, "true")]);
        assert_eq!(
            (result.requests, result.out.as_str()),
            (
                vec!["PUT /v1/session/destroy/s-1".to_owned()],
                "Session destroyed: s-1\n"
            )
        );

        let result = run("lictor session renew s-1", "", &[(200, ONE_SESSION)]);
        assert_eq!(
            (result.requests, result.failure),
            (vec!["PUT /v1/session/renew/s-1".to_owned()], None)
        );
    }
}
