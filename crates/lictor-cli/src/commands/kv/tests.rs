//! Tests the requests and output of the `kv` subcommands against output recorded from Consul 1.20.6.

use crate::testing::run;

const FOO: &str = r#"[{"LockIndex":1,"Key":"foo","Flags":42,"Value":"YmFy","CreateIndex":3,"ModifyIndex":5,"Session":"s-1"}]"#;
const TREE: &str = r#"[{"LockIndex":0,"Key":"a/b","Flags":0,"Value":"MQ==","CreateIndex":3,"ModifyIndex":5},
    {"LockIndex":0,"Key":"a/c","Flags":7,"Value":null,"CreateIndex":4,"ModifyIndex":4}]"#;

/// Runs `line` against a mock `response`, and asserts the request that it sends and the output that it
/// prints.
fn succeeds(line: &str, response: (u16, &str), expected_request: &str, out: &str) {
    let result = run(line, "", &[response]);

    assert_eq!(result.failure, None, "{line}");
    assert_eq!(result.requests, [expected_request], "{line}");
    assert_eq!(result.out, out, "{line}");
}

/// Runs `line` against mock `responses`, and asserts that it fails with the `expected` message and prints
/// nothing.
fn fails(line: &str, responses: &[(u16, &str)], expected: &str) {
    let result = run(line, "", responses);

    assert_eq!(result.failure.as_deref(), Some(expected), "{line}");
    assert_eq!(result.out, "", "{line}");
}

#[test]
fn get_prints_the_value_and_a_newline() {
    succeeds("lictor kv get foo", (200, FOO), "GET /v1/kv/foo", "bar\n");
    succeeds("lictor kv get /foo", (200, FOO), "GET /v1/kv/foo", "bar\n");
    succeeds(
        "lictor kv get -base64 foo",
        (200, FOO),
        "GET /v1/kv/foo",
        "YmFy\n",
    );
}

#[test]
fn get_detailed_prints_a_table() {
    let table = "CreateIndex      3\nFlags            42\nKey              foo\nLockIndex        1\n\
                 ModifyIndex      5\nSession          s-1\nValue            bar\n";

    succeeds(
        "lictor kv get -detailed foo",
        (200, FOO),
        "GET /v1/kv/foo?explain",
        table,
    );
}

#[test]
fn get_recurse_prints_pairs_and_tables() {
    succeeds(
        "lictor kv get -recurse a",
        (200, TREE),
        "GET /v1/kv/a?recurse",
        "a/b:1\na/c:\n",
    );
    let tables = "CreateIndex      3\nFlags            0\nKey              a/b\nLockIndex        0\n\
                  ModifyIndex      5\nSession          -\nValue            1\n\n\
                  CreateIndex      4\nFlags            7\nKey              a/c\nLockIndex        0\n\
                  ModifyIndex      4\nSession          -\nValue\n";
    succeeds(
        "lictor kv get -recurse -detailed a",
        (200, TREE),
        "GET /v1/kv/a?recurse&explain",
        tables,
    );
}

#[test]
fn get_keys_detailed_omits_values() {
    let tables = "CreateIndex      3\nFlags            0\nKey              a/b\nLockIndex        0\n\
                  ModifyIndex      5\nSession          -\n\n\n\
                  CreateIndex      4\nFlags            7\nKey              a/c\nLockIndex        0\n\
                  ModifyIndex      4\nSession          -\n\n";
    succeeds(
        "lictor kv get -recurse -keys -detailed a",
        (200, TREE),
        "GET /v1/kv/a?recurse&explain",
        tables,
    );
}

#[test]
fn get_keys_uses_slash_as_default_separator() {
    let keys = r#"["a/b","a/c/"]"#;
    succeeds(
        "lictor kv get -keys a/",
        (200, keys),
        "GET /v1/kv/a/?keys&separator=%2F",
        "a/b\na/c/\n",
    );
    succeeds(
        "lictor kv get -keys -separator= a/",
        (200, keys),
        "GET /v1/kv/a/?keys",
        "a/b\na/c/\n",
    );
    succeeds(
        "lictor kv get -keys -recurse a/",
        (200, keys),
        "GET /v1/kv/a/?keys",
        "a/b\na/c/\n",
    );
    succeeds(
        "lictor kv get -keys",
        (200, keys),
        "GET /v1/kv/?keys&separator=%2F",
        "a/b\na/c/\n",
    );
}

#[test]
fn missing_key_is_an_error_but_empty_prefix_is_not() {
    fails(
        "lictor kv get nope",
        &[(404, "")],
        "Error! No key exists at: nope",
    );
    succeeds(
        "lictor kv get -recurse nope",
        (404, ""),
        "GET /v1/kv/nope?recurse",
        "",
    );
    succeeds(
        "lictor kv get -keys nope",
        (404, ""),
        "GET /v1/kv/nope?keys&separator=%2F",
        "",
    );
}

#[test]
fn invalid_arguments_are_rejected_before_any_request() {
    for (line, expected) in [
        ("lictor kv get", "Error! Missing KEY argument"),
        ("lictor kv get /", "Error! Missing KEY argument"),
        ("lictor kv get a b", "Too many arguments (expected 1, got 2)"),
        ("lictor kv put", "Error! Missing KEY argument"),
        (
            "lictor kv put a b c",
            "Error! Too many arguments (expected 1 or 2, got 3)",
        ),
        (
            "lictor kv put -acquire a b",
            "Error! Missing -session (required with -acquire and -release)",
        ),
        (
            "lictor kv put /a b",
            "Error! Failed writing data: Invalid key. Key must not begin with a '/': /a",
        ),
        ("lictor kv delete", "Error! Missing KEY argument"),
        ("lictor kv delete a b", "Too many arguments (expected 1, got 2)"),
        (
            "lictor kv delete -modify-index=1 a",
            "Cannot specify -modify-index without -cas!",
        ),
        (
            "lictor kv delete -cas -recurse -modify-index=4 a",
            "Cannot specify both -cas and -recurse!",
        ),
        ("lictor kv export a b", "Too many arguments (expected 1, got 2)"),
        ("lictor kv import", "Error! Missing DATA argument"),
    ] {
        fails(line, &[], expected);
    }
    let result = run("lictor kv put -base64 a %%", "", &[]);
    assert!(
        result
            .failure
            .expect("invalid Base64 should be rejected")
            .starts_with("Error! Cannot base 64 decode data: ")
    );
}

#[test]
fn put_sends_value_flags_and_condition() {
    let ok = (200, "true");
    let written = "Success! Data written to: a\n";
    succeeds("lictor kv put a b", ok, "PUT /v1/kv/a b", written);
    succeeds("lictor kv put a", ok, "PUT /v1/kv/a", written);
    succeeds("lictor kv put a -1", ok, "PUT /v1/kv/a -1", written);
    succeeds("lictor kv put -base64 a YmFy", ok, "PUT /v1/kv/a bar", written);
    succeeds(
        "lictor kv put -flags=42 a b",
        ok,
        "PUT /v1/kv/a?flags=42 b",
        written,
    );
    succeeds("lictor kv put -cas a b", ok, "PUT /v1/kv/a?cas=0 b", written);
    succeeds(
        "lictor kv put -cas -modify-index=9 a b",
        ok,
        "PUT /v1/kv/a?cas=9 b",
        written,
    );
    succeeds(
        "lictor kv put -cas=false -modify-index=9 a b",
        ok,
        "PUT /v1/kv/a b",
        written,
    );
    let acquired = "Success! Lock acquired on: a\n";
    succeeds(
        "lictor kv put -acquire -session s a b",
        ok,
        "PUT /v1/kv/a?acquire=s&explain b",
        acquired,
    );
    let released = "Success! Lock released on: a\n";
    succeeds(
        "lictor kv put -release -session s a b",
        ok,
        "PUT /v1/kv/a?release=s b",
        released,
    );
}

#[test]
fn failed_condition_is_an_error() {
    let rejected = &[(200, "false")];
    let exists = "Error! Did not write to a: CAS performed with index=0 and key already exists.";
    fails("lictor kv put -cas a b", rejected, exists);
    fails(
        "lictor kv put -cas -modify-index=9 a b",
        rejected,
        "Error! Did not write to a: CAS failed",
    );
    fails(
        "lictor kv put -acquire -session s a b",
        rejected,
        "Error! Did not acquire lock",
    );
    fails(
        "lictor kv put -release -session s a b",
        rejected,
        "Error! Did not release lock",
    );
    fails(
        "lictor kv delete -cas -modify-index=9 a",
        rejected,
        "Error! Did not delete key a: CAS failed",
    );
}

#[test]
fn values_come_from_standard_input_and_files() {
    let result = run("lictor kv put a -", "from a pipe", &[(200, "true")]);
    assert_eq!(result.requests, ["PUT /v1/kv/a from a pipe"]);

    let file = tempfile::NamedTempFile::new().expect("failed to create temporary file");
    std::fs::write(file.path(), "from a file").expect("failed to write temporary file");
    let result = run(
        &format!("lictor kv put a @{}", file.path().display()),
        "",
        &[(200, "true")],
    );
    assert_eq!(result.requests, ["PUT /v1/kv/a from a file"]);

    let result = run("lictor kv put a @/nowhere/f", "", &[]);
    assert!(
        result
            .failure
            .expect("a missing file should be an error")
            .starts_with("Error! Failed to read file: open /nowhere/f: ")
    );
}

#[test]
fn delete_takes_a_key_or_a_prefix() {
    let ok = (200, "true");
    succeeds(
        "lictor kv delete a",
        ok,
        "DELETE /v1/kv/a",
        "Success! Deleted key: a\n",
    );
    succeeds(
        "lictor kv delete -recurse a",
        ok,
        "DELETE /v1/kv/a?recurse",
        "Success! Deleted keys with prefix: a\n",
    );
    succeeds(
        "lictor kv delete -cas -modify-index=2 a",
        ok,
        "DELETE /v1/kv/a?cas=2",
        "Success! Deleted key: a\n",
    );
}

#[test]
fn export_output_can_be_imported() {
    let json = "[\n\t{\n\t\t\"key\": \"a/b\",\n\t\t\"flags\": 0,\n\t\t\"value\": \"MQ==\"\n\t},\n\t{\n\t\t\"key\": \"a/c\",\n\
                \t\t\"flags\": 7,\n\t\t\"value\": \"\"\n\t}\n]\n";
    succeeds(
        "lictor kv export a",
        (200, TREE),
        "GET /v1/kv/a?recurse&explain",
        json,
    );
    succeeds(
        "lictor kv export",
        (404, ""),
        "GET /v1/kv/?recurse&explain",
        "[]\n",
    );

    let result = run(
        "lictor kv import -prefix=p/ -",
        json,
        &[(200, "true"), (200, "true")],
    );

    assert_eq!(result.failure, None);
    assert_eq!(
        result.requests,
        ["PUT /v1/kv/p/a/b 1", "PUT /v1/kv/p/a/c?flags=7"]
    );
    assert_eq!(result.out, "Imported: p/a/b\nImported: p/a/c\n");
}

#[test]
fn truncated_export_fails_and_imports_nothing() {
    let truncated = TREE.trim_end().trim_end_matches(']').to_owned().leak();

    let export = run("lictor kv export a", "", &[(200, truncated)]);
    let import = run("lictor kv import -", &export.out, &[]);

    assert!(export.out.contains("a/c"), "entries are written as they arrive");
    assert!(export.failure.is_some_and(|text| text.contains("truncated")));
    assert!(import.failure.is_some_and(|text| text.contains("truncated")));
    assert_eq!(import.requests, [""; 0]);
}

#[test]
fn import_reads_values_with_line_breaks() {
    let result = run(
        "lictor kv import -",
        r#"[{"key":"a","value":"MT\r\nIz\n"}]"#,
        &[(200, "true")],
    );

    assert_eq!(
        (result.requests, result.failure),
        (vec!["PUT /v1/kv/a 123".to_owned()], None)
    );
}

#[test]
fn import_accepts_http_api_format_and_applies_prefix() {
    let result = run(
        "lictor kv import -prefix=backup -",
        r#"[{"LockIndex":0,"Key":"a/b","Flags":7,"Value":"MR==","Session":"s"},{"Key":"/c/","Value":null}]"#,
        &[(200, "true"), (200, "true")],
    );

    assert_eq!(result.failure, None);
    assert_eq!(
        result.requests,
        ["PUT /v1/kv/backup/a/b?flags=7 1", "PUT /v1/kv/backup/c/"]
    );
    assert_eq!(run("lictor kv import null", "", &[]).failure, None);
}

#[test]
fn import_stops_at_the_first_failing_entry() {
    let result = run("lictor kv import -", "{", &[]);
    assert!(
        result
            .failure
            .expect("invalid JSON should be rejected")
            .starts_with("Cannot unmarshal data: ")
    );

    let result = run(
        "lictor kv import -",
        r#"[{"key":"a","value":"%%"},{"key":"b"}]"#,
        &[],
    );
    assert!(
        result
            .failure
            .expect("invalid Base64 should be rejected")
            .starts_with("Error base 64 decoding value for key a: ")
    );

    let result = run(
        "lictor kv import -",
        r#"[{"key":"a"},{"key":"b"}]"#,
        &[(500, "No cluster leader")],
    );
    let expected = "Error! Failed writing data for key a: Unexpected response code: 500 (No cluster leader)";
    assert_eq!(result.failure.as_deref(), Some(expected));
}

#[test]
fn server_errors_are_printed() {
    let forbidden = &[(403, "Permission denied")];
    let response = "Unexpected response code: 403 (Permission denied)";
    fails(
        "lictor kv get a",
        forbidden,
        &format!("Error querying Consul agent: {response}"),
    );
    fails(
        "lictor kv put a b",
        forbidden,
        &format!("Error! Failed writing data: {response}"),
    );
    fails(
        "lictor kv delete a",
        forbidden,
        &format!("Error! Did not delete key a: {response}"),
    );
}

#[test]
fn redirect_to_normalized_path_keeps_method_and_body() {
    let result = run("lictor kv put a//b c", "", &[(307, "/v1/kv/a/b"), (200, "true")]);

    assert_eq!(result.requests, ["PUT /v1/kv/a/%2Fb c", "PUT /v1/kv/a/b c"]);
    assert_eq!(result.out, "Success! Data written to: a//b\n");
}

#[test]
fn put_to_a_path_outside_kv_fails() {
    let no_endpoint = &[(404, "Invalid URL path")];
    let expected = "Error! Failed writing data: Unexpected response code: 404 (Invalid URL path)";

    fails("lictor kv put ../x y", no_endpoint, expected);
}

#[test]
fn redirect_to_another_host_is_not_followed() {
    let result = run("lictor kv get a", "", &[(307, "http://127.0.0.1:1/v1/kv/a")]);

    assert!(
        result
            .failure
            .expect("the command should fail")
            .contains("Unexpected response code: 307")
    );
}

#[test]
fn connection_error_includes_the_address() {
    let result = run("lictor kv get -http-addr=127.0.0.1:1 a", "", &[]);

    let failed = result.failure.expect("connecting to a closed port should fail");
    assert!(failed.starts_with(
        "Error querying Consul agent: Get \"http://127.0.0.1:1/v1/kv/a\": dial tcp 127.0.0.1:1: connect: "
    ));
}
