use crate::testing::run;

fn write_config(name: &str, text: &str) -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().expect("failed to create temporary directory");
    let path = dir.path().join(name);
    std::fs::write(&path, text).expect("failed to write configuration file");
    let path = path.display().to_string();
    (dir, path)
}

#[test]
fn registers_a_service_from_flags() {
    let line = "lictor services register -name=api -id=api1 -port=99 -tag=x -tag=y -meta a=b -address=1.2.3.4 -tagged-address lan=1.2.3.4:80";
    let result = run(line, "", &[(200, "")]);

    let body = r#"{"ID":"api1","Name":"api","Tags":["x","y"],"Port":99,"Address":"1.2.3.4","TaggedAddresses":{"lan":{"Address":"1.2.3.4","Port":80}},"Meta":{"a":"b"}}"#;
    assert_eq!(
        result.requests,
        [format!("PUT /v1/agent/service/register {body}")]
    );
    assert_eq!(result.out, "Registered service: api\n");
}

#[test]
fn registers_and_deregisters_services_from_a_file() {
    let text = "service {\n name = \"db\"\n id = \"db1\"\n port = 5\n check {\n  ttl = \"30s\"\n }\n}\nservice {\n name = \"web\"\n}\n";
    let (_dir, path) = write_config("two.hcl", text);

    let result = run(
        &format!("lictor services register {path}"),
        "",
        &[(200, ""), (200, "")],
    );
    let first = r#"{"Name":"db","ID":"db1","Port":5,"Checks":[{"TTL":"30s"}]}"#;
    assert_eq!(
        result.requests,
        [
            format!("PUT /v1/agent/service/register {first}"),
            r#"PUT /v1/agent/service/register {"Name":"web"}"#.to_owned()
        ]
    );
    assert_eq!(result.out, "Registered service: db\nRegistered service: web\n");

    let result = run(
        &format!("lictor services deregister {path}"),
        "",
        &[(200, ""), (200, "")],
    );
    assert_eq!(
        result.out,
        "Deregistered service: db1\nDeregistered service: web\n"
    );
}

#[test]
fn invalid_file_is_rejected_before_any_request() {
    let (_dir, path) = write_config("a.json", r#"{"nope":1}"#);
    for line in [
        format!("lictor services register {path}"),
        format!("lictor services register {path}.missing"),
    ] {
        let failed = run(&line, "", &[]).failure.expect("the command should fail");
        assert!(failed.starts_with("Error: "), "{failed}");
    }
}

#[test]
fn invalid_arguments_are_rejected() {
    for (line, expected) in [
        (
            "register",
            "Service registration requires at least one argument or flags.",
        ),
        (
            "register -name=a f.json",
            "Service registration requires arguments or -id, not both.",
        ),
        (
            "deregister",
            "Service deregistration requires at least one argument or -id.",
        ),
        (
            "deregister -id=a f.json",
            "Service deregistration requires arguments or -id, not both.",
        ),
        ("export", "Missing the required -name flag"),
        (
            "export -name=a",
            "Missing the required -consumer-peers or -consumer-partitions flag",
        ),
    ] {
        let result = run(&format!("lictor services {line}"), "", &[]);
        assert_eq!(result.failure.as_deref(), Some(expected));
    }
}

#[test]
fn agent_error_is_printed() {
    let agent_error = "Unknown service ID \"nope\".";
    let result = run("lictor services deregister -id=nope", "", &[(404, agent_error)]);

    let expected = format!("Error deregistering service \"\": Unexpected response code: 404 ({agent_error})");
    assert_eq!(result.failure, Some(expected));
}

#[test]
fn export_merges_with_existing_consumers() {
    let entry = r#"{"Kind":"exported-services","Name":"default","Services":[{"Name":"web","Consumers":[{"Peer":"a"}]}],"CreateIndex":3,"ModifyIndex":36}"#;
    let result = run(
        "lictor services export -name=web -consumer-peers=a,b",
        "",
        &[(200, entry), (200, "true")],
    );

    let (target, body) = result.requests[1]
        .split_once(" {")
        .expect("the request should have a JSON body");
    assert_eq!(target, "PUT /v1/config?cas=36");
    assert!(
        body.contains(r#"{"Name":"web","Consumers":[{"Peer":"a"},{"Peer":"b"}]}"#),
        "{body}"
    );
    assert_eq!(
        result.out,
        "Successfully exported service \"web\" to cluster peers \"a,b\"\n"
    );
}
