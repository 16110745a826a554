use crate::testing::run;

const ONE_ENTRY: &str =
    r#"[{"LockIndex":0,"Key":"a","Flags":0,"Value":"b25l","CreateIndex":5,"ModifyIndex":7}]"#;

#[test]
fn key_is_printed_once_in_consul_format() {
    let result = run(
        "lictor watch -type=key -key=a",
        "",
        &[(200, "\"l\""), (200, ONE_ENTRY)],
    );

    assert_eq!(result.requests, ["GET /v1/status/leader", "GET /v1/kv/a"]);
    let printed = "{\n    \"Key\": \"a\",\n    \"CreateIndex\": 5,\n    \"ModifyIndex\": 7,\n    \"LockIndex\": 0,\n\
                   \x20   \"Flags\": 0,\n    \"Value\": \"b25l\",\n    \"Session\": \"\"\n}\n";
    assert_eq!(result.out, printed);
}

#[test]
fn missing_key_prints_null() {
    let result = run("lictor watch -type=key -key=a", "", &[(200, "\"l\""), (404, "")]);
    assert_eq!(result.out, "null\n");

    let result = run(
        "lictor watch -type=keyprefix -prefix=a/",
        "",
        &[(200, "\"l\""), (404, "")],
    );
    assert_eq!(result.requests[1], "GET /v1/kv/a/?recurse");
    assert_eq!(result.out, "null\n");
}

#[test]
fn each_watch_type_queries_its_endpoint() {
    for (flags, expected_path) in [
        ("services", "/v1/catalog/services"),
        ("nodes -filter=x", "/v1/catalog/nodes?filter=x"),
        (
            "service -service=web -tag=a -tag=b -passingonly=true",
            "/v1/health/service/web?passing=1&tag=a&tag=b",
        ),
        ("checks", "/v1/health/state/any"),
        ("checks -state=critical", "/v1/health/state/critical"),
        ("checks -service=web", "/v1/health/checks/web"),
        ("event -name=deploy", "/v1/event/list?name=deploy"),
        ("event", "/v1/event/list"),
    ] {
        let result = run(
            &format!("lictor watch -type={flags}"),
            "",
            &[(200, "\"l\""), (200, "[]")],
        );
        assert_eq!(result.requests[1], format!("GET {expected_path}"));
        assert_eq!(result.out, "[]\n");
    }
}

#[test]
fn invalid_arguments_are_rejected_before_any_request() {
    for (line, expected) in [
        ("lictor watch", "Watch type must be specified"),
        ("lictor watch -type=zz", "Unsupported watch type: zz"),
        (
            "lictor watch -type=agent_service",
            "Type agent_service is not supported in the CLI tool",
        ),
        ("lictor watch -type=key", "Must specify a single key to watch"),
        (
            "lictor watch -type=keyprefix",
            "Must specify a single prefix to watch",
        ),
        (
            "lictor watch -type=service",
            "Must specify a single service to watch",
        ),
        (
            "lictor watch -type=checks -service=a -state=b",
            "Cannot specify service and state",
        ),
        (
            "lictor watch -type=key -key=a -tag=b -name=c",
            "Invalid parameters: [tag name]",
        ),
        (
            "lictor watch -type=service -service=a -passingonly=zz",
            "Failed to parse passingonly flag: strconv.ParseBool: parsing \"zz\": invalid syntax",
        ),
    ] {
        assert_eq!(run(line, "", &[]).failure.as_deref(), Some(expected), "{line}");
    }
}

#[test]
fn handler_receives_the_result_and_its_failure_ends_the_watch() {
    let dir = tempfile::tempdir().expect("failed to create temporary directory");
    let handler_input = dir.path().join("seen");
    let line = format!(
        "lictor watch -type=key -key=a cat >{}; exit 3",
        handler_input.display()
    );
    let result = run(&line, "", &[(200, "\"l\""), (200, ONE_ENTRY)]);

    assert_eq!(
        result.failure.as_deref(),
        Some("Error executing handler: exit status 3")
    );
    let state = "{\"Key\":\"a\",\"CreateIndex\":5,\"ModifyIndex\":7,\"LockIndex\":0,\"Flags\":0,\"Value\":\"b25l\",\"Session\":\"\"}\n";
    assert_eq!(
        std::fs::read_to_string(handler_input).expect("the handler should have written the file"),
        state
    );
}

#[test]
fn missing_handler_program_is_reported() {
    let line = "lictor watch -type=key -key=a -shell=false lictor-has-no-such-program";
    let result = run(line, "", &[(200, "\"l\""), (200, ONE_ENTRY)]);

    let expected =
        "Error starting handler: exec: \"lictor-has-no-such-program\": executable file not found in $PATH";
    assert_eq!(result.failure.as_deref(), Some(expected));
}
