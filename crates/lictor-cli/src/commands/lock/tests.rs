//! Tests of `lock` that use mock responses. The end-to-end tests cover locking against a running server.

use crate::testing::run;

#[test]
fn invalid_arguments_are_rejected_before_any_request() {
    for (line, expected) in [
        ("", "Key prefix and child command must be specified"),
        (" p", "Key prefix and child command must be specified"),
        (" -n=0 p true", "Lock holder limit must be positive"),
        (" -n=-1 p true", "Lock holder limit must be positive"),
        (" -try=-5s p true", "Timeout must be positive"),
        (" -timeout -1s p true", "Timeout must be positive"),
        (
            " -monitor-retry=-1 p true",
            "Number for 'monitor-retry' must be >= 0",
        ),
    ] {
        let result = run(&format!("lictor lock{line}"), "", &[]);
        assert_eq!(result.failure.as_deref(), Some(expected), "{line}");
    }
}

#[test]
fn session_creation_failure_is_reported() {
    let responses = &[(200, "{}"), (500, "No cluster leader")];
    let result = run("lictor lock -name=n p echo -n x", "", responses);

    assert_eq!(result.requests[0], "GET /v1/status/leader");
    assert_eq!(
        result.requests[1],
        r#"PUT /v1/session/create {"Name":"n","TTL":"15s"}"#
    );
    let expected = "Lock acquisition failed: failed to create session: Unexpected response code: 500 (No cluster leader)";
    assert_eq!(result.failure.as_deref(), Some(expected));
}

#[test]
fn semaphore_session_uses_delete_behavior() {
    let result = run(
        "lictor lock -n=2 p echo x",
        "",
        &[(200, "{}"), (500, "No cluster leader")],
    );

    let expected_request =
        r#"PUT /v1/session/create {"Name":"Consul lock for 'echo' at 'p'","TTL":"15s","Behavior":"delete"}"#;
    assert_eq!(result.requests[1], expected_request);
}
