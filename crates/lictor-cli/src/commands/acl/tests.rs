use serde_json::{Value, json};

use crate::testing::{CommandRun, run};

const POLICY: &str = r#"{"ID":"9a313a23-7bff-3f1a-951c-7d07fa89dd3a","Name":"p1","Description":"first","Rules":"key \"a\" {}\n",
    "Datacenters":["dc1","dc2"],"Hash":"AQ/+","CreateIndex":22,"ModifyIndex":25}"#;
const ROLE: &str = r#"{"ID":"89b7d046-f875-b200-1744-f48296723db0","Name":"r1","Description":"",
    "Policies":[{"ID":"9a313a23-7bff-3f1a-951c-7d07fa89dd3a","Name":"p1"}],
    "ServiceIdentities":[{"ServiceName":"web","Datacenters":["dc1","dc2"]},{"ServiceName":"api"}],
    "NodeIdentities":[{"NodeName":"n1","Datacenter":"dc1"}],"Hash":"AQ/+","CreateIndex":29,"ModifyIndex":30}"#;
const TOKEN: &str = r#"{"AccessorID":"31111111-2222-4333-8444-555555555550","SecretID":"46d23511-37cb-ab6e-b5cc-132ca87a3b17",
    "Description":"a token","Policies":[{"ID":"9a313a23-7bff-3f1a-951c-7d07fa89dd3a","Name":"p1"}],
    "Roles":[{"ID":"89b7d046-f875-b200-1744-f48296723db0","Name":"r1"}],"Local":false,
    "ExpirationTime":"2026-12-20T19:48:04.6397Z","CreateTime":"2026-12-20T18:48:04.6397Z","Hash":"AQ/+","CreateIndex":5,"ModifyIndex":6}"#;
const POLICIES: &str = r#"[{"ID":"9a313a23-7bff-3f1a-951c-7d07fa89dd3a","Name":"p1","Description":"first","Datacenters":null},
    {"ID":"9a400000-7bff-3f1a-951c-7d07fa89dd3a","Name":"p2","Description":"","Datacenters":null}]"#;

const TOKEN_OUTPUT: &str = "\
AccessorID:       31111111-2222-4333-8444-555555555550
SecretID:         46d23511-37cb-ab6e-b5cc-132ca87a3b17
Description:      a token
Local:            false
Create Time:      2026-12-20 18:48:04.6397 +0000 UTC
Expiration Time:  2026-12-20 19:48:04.6397 +0000 UTC
Policies:
   9a313a23-7bff-3f1a-951c-7d07fa89dd3a - p1
Roles:
   89b7d046-f875-b200-1744-f48296723db0 - r1

";

/// Returns the method and path of the last request, and its JSON body.
fn last_request(result: &CommandRun) -> (&str, Value) {
    let request = result.requests.last().expect("the command should send a request");
    let (target, body) = request
        .split_once(" {")
        .expect("the request should have a JSON body");
    (
        target,
        serde_json::from_str(&format!("{{{body}")).expect("the body should be valid JSON"),
    )
}

#[test]
fn bootstrap_prints_the_token_and_accepts_a_secret() {
    let result = run("lictor acl bootstrap", "", &[(200, TOKEN)]);
    assert_eq!(
        (result.requests, result.out.as_str()),
        (vec!["PUT /v1/acl/bootstrap".to_owned()], TOKEN_OUTPUT)
    );

    let result = run("lictor acl bootstrap -", "s-1\n", &[(403, "no longer allowed")]);
    assert_eq!(
        last_request(&result),
        ("PUT /v1/acl/bootstrap", json!({ "BootstrapSecret": "s-1" }))
    );
    let expected_error = "Failed ACL bootstrapping: Unexpected response code: 403 (no longer allowed)";
    assert_eq!(result.failure.as_deref(), Some(expected_error));
}

#[test]
fn policy_create_reads_rules_from_file_or_stdin() {
    let file = tempfile::NamedTempFile::new().expect("failed to create temporary file");
    std::fs::write(file.path(), "acl = \"read\"").expect("failed to write rules file");
    let from_file = format!(
        "lictor acl policy create -name=p1 -rules @{}",
        file.path().display()
    );
    let from_stdin = "lictor acl policy create -name p1 -rules - -valid-datacenter=dc1 -valid-datacenter dc2";

    let result = run(&from_file, "", &[(200, POLICY)]);
    assert_eq!(
        last_request(&result),
        (
            "PUT /v1/acl/policy",
            json!({ "Name": "p1", "Rules": "acl = \"read\"" })
        )
    );

    let result = run(from_stdin, "x", &[(200, POLICY)]);
    let body = json!({ "Name": "p1", "Rules": "x", "Datacenters": ["dc1", "dc2"] });
    assert_eq!(last_request(&result), ("PUT /v1/acl/policy", body));
    let expected_output = "ID:           9a313a23-7bff-3f1a-951c-7d07fa89dd3a\nName:         p1\nDescription:  first\n\
                 Datacenters:  dc1, dc2\nRules:\nkey \"a\" {}\n\n";
    assert_eq!(result.out, expected_output);
}

#[test]
fn policy_update_keeps_unspecified_fields_unless_no_merge() {
    let line = "lictor acl policy update -name=p1 -description=_";
    let line = line.replace('_', "");

    let result = run(&line, "", &[(200, POLICY), (200, POLICY)]);
    assert_eq!(result.requests[0], "GET /v1/acl/policy/name/p1");
    let (target, body) = last_request(&result);
    assert_eq!(target, "PUT /v1/acl/policy/9a313a23-7bff-3f1a-951c-7d07fa89dd3a");
    assert_eq!(
        (&body["Description"], &body["Rules"]),
        (&json!(""), &json!("key \"a\" {}\n"))
    );

    let result = run(&format!("{line} -no-merge"), "", &[(200, POLICY), (200, POLICY)]);
    let expected_body =
        json!({ "ID": "9a313a23-7bff-3f1a-951c-7d07fa89dd3a", "Name": "p1", "Description": "" });
    assert_eq!(last_request(&result).1, expected_body);
}

#[test]
fn id_prefix_must_be_unique() {
    let read = |part: &str| {
        let line = format!("lictor acl policy read -id {part}");
        run(&line, "", &[(200, POLICIES), (200, POLICY)])
    };

    assert_eq!(
        read("9a3").requests[1],
        "GET /v1/acl/policy/9a313a23-7bff-3f1a-951c-7d07fa89dd3a"
    );
    let failed = |part| read(part).failure.expect("the command should fail");
    assert_eq!(
        failed("9a"),
        "Error determining policy ID: Partial policy ID is not unique"
    );
    assert_eq!(
        failed("b"),
        "Error determining policy ID: No such policy ID with prefix: b"
    );
}

#[test]
fn list_output_uses_names_as_headings() {
    let result = run("lictor acl policy list", "", &[(200, POLICIES)]);
    let expected_output = "p1:\n   ID:           9a313a23-7bff-3f1a-951c-7d07fa89dd3a\n   Description:  first\n   Datacenters:  \n\
                 p2:\n   ID:           9a400000-7bff-3f1a-951c-7d07fa89dd3a\n   Description:  \n   Datacenters:  \n\n";
    assert_eq!(result.out, expected_output);

    let result = run("lictor acl role list -meta", "", &[(200, &format!("[{ROLE}]"))]);
    let expected_output = "r1:
   ID:           89b7d046-f875-b200-1744-f48296723db0
   Description:  \n   Hash:         010ffe
   Create Index: 29
   Modify Index: 30
   Policies:
      9a313a23-7bff-3f1a-951c-7d07fa89dd3a - p1
   Service Identities:
      web (Datacenters: dc1, dc2)
      api (Datacenters: all)
   Node Identities:
      n1 (Datacenter: dc1)

";
    assert_eq!(result.out, expected_output);

    let result = run(
        "lictor acl token list",
        "",
        &[(200, &format!("[{TOKEN},{TOKEN}]"))],
    );
    assert_eq!(result.out, TOKEN_OUTPUT.repeat(2));
}

#[test]
fn role_update_merges_grants() {
    let line = "lictor acl role update -name=r1 -policy-name=p2 -service-identity=web -node-identity=n1:dc1";

    let result = run(line, "", &[(200, ROLE), (200, ROLE)]);

    let (target, body) = last_request(&result);
    assert_eq!(target, "PUT /v1/acl/role/89b7d046-f875-b200-1744-f48296723db0");
    let policies = json!([{ "ID": "9a313a23-7bff-3f1a-951c-7d07fa89dd3a", "Name": "p1" }, { "Name": "p2" }]);
    assert_eq!(body["Policies"], policies);
    assert_eq!(
        body["ServiceIdentities"],
        json!([{ "ServiceName": "web" }, { "ServiceName": "api" }])
    );
    assert_eq!(
        body["NodeIdentities"],
        json!([{ "NodeName": "n1", "Datacenter": "dc1" }])
    );
}

#[test]
fn token_create_sends_all_flags() {
    let line = "lictor acl token create -policy-id=9a3 -policy-name=p2 -role-name=r1 -service-identity=web:dc1,dc2 \
                -node-identity=n1:dc1 -expires-ttl=1h -local -accessor=a -secret=s -description=d";

    let result = run(line, "", &[(200, POLICIES), (200, TOKEN)]);

    let body = json!({
        "AccessorID": "a", "SecretID": "s", "Description": "d", "ExpirationTTL": "1h", "Local": true,
        "Policies": [{ "Name": "p2" }, { "ID": "9a313a23-7bff-3f1a-951c-7d07fa89dd3a" }],
        "Roles": [{ "Name": "r1" }],
        "ServiceIdentities": [{ "ServiceName": "web", "Datacenters": ["dc1", "dc2"] }],
        "NodeIdentities": [{ "NodeName": "n1", "Datacenter": "dc1" }],
    });
    assert_eq!(last_request(&result), ("PUT /v1/acl/token", body));
    assert_eq!(result.out, TOKEN_OUTPUT);
}

#[test]
fn invalid_arguments_are_rejected_before_any_write() {
    for (line, expected_error) in [
        ("token create", "without a policy, role or identity"),
        ("role create -name=r", "without a policy, role or identity"),
        (
            "token create -service-identity=a:b:c",
            "Malformed -service-identity argument: \"a:b:c\"",
        ),
        (
            "role create -name=r -node-identity=a",
            "Malformed -node-identity argument: \"a\"",
        ),
        ("token read", "Must specify the -id parameter"),
        ("token delete", "Must specify the -id parameter"),
        ("policy delete", "Must specify either the -id or -name parameters"),
        (
            "role update -description=d",
            "Must specify either the -id or -name parameters",
        ),
    ] {
        let result = run(&format!("lictor acl {line}"), "", &[]);
        assert!(
            result
                .failure
                .as_ref()
                .is_some_and(|failed| failed.contains(expected_error)),
            "{line}: {result:?}"
        );
    }
}

#[test]
fn token_update_replaces_merges_or_appends_policies() {
    let id = "31111111-2222-4333-8444-555555555550";
    let policies = |flags: &str| {
        let result = run(
            &format!("lictor acl token update -id={id} {flags}"),
            "",
            &[(200, TOKEN), (200, TOKEN)],
        );
        let (target, body) = last_request(&result);
        assert_eq!(target, format!("PUT /v1/acl/token/{id}"));
        assert_eq!(body["Roles"][0]["Name"], "r1");
        let names = body["Policies"]
            .as_array()
            .expect("`Policies` should be an array")
            .iter()
            .map(|policy| policy["Name"].to_string());
        names.collect::<String>()
    };

    assert_eq!(policies("-description=d"), r#""p1""#);
    assert_eq!(policies("-policy-name=p2"), r#""p2""#);
    assert_eq!(policies("-policy-name=p2 -merge-policies"), r#""p1""p2""#);
    assert_eq!(policies("-append-policy-name=p2"), r#""p1""p2""#);
}

#[test]
fn token_read_accepts_an_id_or_self() {
    let requests = |flags: &str| run(&format!("lictor acl token read {flags}"), "", &[(200, TOKEN)]).requests;

    assert_eq!(requests("-self"), ["GET /v1/acl/token/self"]);
    assert_eq!(
        requests("-id anonymous"),
        ["GET /v1/acl/token/00000000-0000-0000-0000-000000000002"]
    );
    let id = "31111111-2222-4333-8444-555555555550";
    assert_eq!(
        requests(&format!("-accessor-id {id}")),
        [format!("GET /v1/acl/token/{id}")]
    );
}

#[test]
fn expanded_token_shows_policy_rules() {
    let mut token: Value = serde_json::from_str(TOKEN).expect("the fixture should be valid JSON");
    let parsed = |text| serde_json::from_str::<Value>(text).expect("the fixture should be valid JSON");
    let id = "31111111-2222-4333-8444-555555555550";
    let line = format!("lictor acl token read -expanded -id {id}");

    let result = run(&line, "", &[(200, TOKEN)]);
    assert!(
        result
            .failure
            .expect("the command should fail if the server does not expand tokens")
            .contains("does not support expanded")
    );

    token["ExpandedPolicies"] = json!([parsed(POLICY)]);
    token["ExpandedRoles"] = json!([parsed(ROLE)]);
    token["AgentACLDefaultPolicy"] = json!("deny");
    let result = run(&line, "", &[(200, &token.to_string())]);
    assert_eq!(result.requests, [format!("GET /v1/acl/token/{id}?expanded=true")]);
    let policy = "\tPolicy Name: p1\n\t\tID: 9a313a23-7bff-3f1a-951c-7d07fa89dd3a\n\t\tDescription: first\n\t\tRules:\n\t\t\tkey \"a\" {}\n";
    for part in [
        policy,
        "\tRole Name: r1\n\t\tPolicies:\n",
        "Default Policy: deny\n",
    ] {
        assert!(result.out.contains(part), "{}", result.out);
    }
}

#[test]
fn clone_and_delete_target_the_selected_object() {
    let id = "31111111-2222-4333-8444-555555555550";
    let result = run(
        &format!("lictor acl token clone -id={id} -description=d"),
        "",
        &[(200, TOKEN)],
    );
    let path = format!("PUT /v1/acl/token/{id}/clone");
    assert_eq!(
        last_request(&result),
        (path.as_str(), json!({ "Description": "d" }))
    );

    let result = run(
        "lictor acl role delete -name=r1",
        "",
        &[(200, ROLE), (200, "true")],
    );
    assert_eq!(
        result.requests[1],
        "DELETE /v1/acl/role/89b7d046-f875-b200-1744-f48296723db0"
    );
    assert_eq!(
        result.out,
        "Role \"89b7d046-f875-b200-1744-f48296723db0\" deleted successfully\n"
    );

    let result = run("lictor acl role delete -name=r2", "", &[(404, "no")]);
    assert_eq!(result.failure.as_deref(), Some("Role not found with name \"r2\""));
}

#[test]
fn json_format_prints_the_server_response() {
    let result = run("lictor acl token read -self -format=json", "", &[(200, TOKEN)]);

    assert!(
        result.out.starts_with("{\n    \"AccessorID\": "),
        "{}",
        result.out
    );
    let (printed, sent): (Value, Value) = (
        serde_json::from_str(&result.out).expect("the output should be valid JSON"),
        serde_json::from_str(TOKEN).expect("the fixture should be valid JSON"),
    );
    assert_eq!(printed, sent);
}

const METHOD: &str = r#"{"MaxTokenTTL":"5m0s","Name":"m1","Type":"jwt","DisplayName":"Di","Description":"de","TokenLocality":"global",
    "Config":{"BoundAudiences":["a"]},"CreateIndex":253,"ModifyIndex":254}"#;
const RULE: &str = r#"{"ID":"214a45e0-fa0c-f70d-b0f3-3b2d0bace16a","Description":"de","AuthMethod":"m1","Selector":"value.user==bob",
    "BindType":"service","BindName":"a-${value.user}","CreateIndex":262,"ModifyIndex":263}"#;

#[test]
fn auth_method_output_matches_consul() {
    let result = run("lictor acl auth-method read -name=m1 -meta", "", &[(200, METHOD)]);
    assert_eq!(result.requests, ["GET /v1/acl/auth-method/m1"]);
    let expected_output = "\
Name:          m1
Type:          jwt
DisplayName:   Di
Description:   de
MaxTokenTTL:   5m0s
TokenLocality: global
Create Index:  253
Modify Index:  254
Config:
{
  \"BoundAudiences\": [
    \"a\"
  ]
}
";
    assert_eq!(result.out, expected_output);

    let list = format!("[{METHOD}]");
    let result = run("lictor acl auth-method list", "", &[(200, &list)]);
    assert_eq!(
        result.out,
        "m1:\n   Type:         jwt\n   DisplayName:  Di\n   Description:  de\n\n"
    );

    let result = run("lictor acl auth-method read -name=m2", "", &[(404, "")]);
    assert_eq!(
        result.failure.as_deref(),
        Some("Auth method not found with name \"m2\"")
    );
    let result = run("lictor acl auth-method delete -name=m1", "", &[(200, "true")]);
    assert_eq!(result.out, "Auth method \"m1\" deleted successfully\n");
}

#[test]
fn auth_method_update_keeps_unspecified_fields() {
    let line = "lictor acl auth-method update -name=m1 -description=x -kubernetes-host=h";
    let result = run(line, "", &[(200, METHOD), (200, METHOD)]);
    let (target, body) = last_request(&result);
    assert_eq!(target, "PUT /v1/acl/auth-method/m1");
    assert_eq!(
        (&body["Description"], &body["Type"], &body["Config"]),
        (
            &json!("x"),
            &json!("jwt"),
            &json!({ "BoundAudiences": ["a"], "Host": "h" })
        )
    );

    let line = "lictor acl auth-method create -name=m1 -type=jwt -config=- -max-token-ttl=5m";
    let result = run(line, r#"{"JWKSURL": "u"}"#, &[(200, METHOD)]);
    let body = json!({ "Name": "m1", "Type": "jwt", "MaxTokenTTL": "5m", "Config": { "JWKSURL": "u" } });
    assert_eq!(last_request(&result), ("PUT /v1/acl/auth-method", body));
}

#[test]
fn binding_rule_output_matches_consul() {
    let id = "214a45e0-fa0c-f70d-b0f3-3b2d0bace16a";
    let list = format!("[{RULE}]");
    let result = run(
        "lictor acl binding-rule read -id=214a",
        "",
        &[(200, &list), (200, RULE)],
    );
    let lines = "AuthMethod:   m1\n_Description:  de\n_BindType:     service\n_BindName:     a-${value.user}\n_\
                 Selector:     value.user==bob\n";
    assert_eq!(
        result.out,
        format!("ID:           {id}\n{}\n", lines.replace('_', ""))
    );

    let result = run("lictor acl binding-rule list -method=m1", "", &[(200, &list)]);
    assert_eq!(result.requests, ["GET /v1/acl/binding-rules?authmethod=m1"]);
    assert_eq!(result.out, format!("{id}:\n   {}\n", lines.replace('_', "   ")));

    let line = "lictor acl binding-rule create -method=m1 -bind-type=templated-policy -bind-name=builtin/service -bind-vars=name:x";
    let body = json!({
        "AuthMethod": "m1", "BindType": "templated-policy", "BindName": "builtin/service", "BindVars": { "name": "x" },
    });
    assert_eq!(
        last_request(&run(line, "", &[(200, RULE)])),
        ("PUT /v1/acl/binding-rule", body)
    );

    let result = run("lictor acl binding-rule read -id=zz", "", &[(200, &list)]);
    let expected_error = "Error determining binding rule ID: No such binding rule ID with prefix: zz";
    assert_eq!(result.failure.as_deref(), Some(expected_error));
}

#[test]
fn explain_prints_the_decision_and_its_rule() {
    let response = r#"{"Allow":true,"Resource":"key","Access":"write","Segment":"app/x","AccessorID":"31111111-2222-4333-8444-555555555550",
        "Rule":"key_prefix \"app/\" { policy = \"write\" }","Source":"policy \"p1\" of role \"r1\""}"#;
    let id = "31111111-2222-4333-8444-555555555550";

    let result = run(
        "lictor acl explain -key=app/x -access=write",
        "",
        &[(200, response)],
    );
    assert_eq!(result.requests, ["GET /v1/acl/explain?key=app%2Fx&access=write"]);
    let expected_output = "allowed: key:write on \"app/x\"\nby key_prefix \"app/\" { policy = \"write\" } of policy \"p1\" of role \"r1\"\n";
    assert_eq!(result.out, expected_output);

    let response =
        r#"{"Allow":false,"Resource":"operator","Access":"read","Source":"default policy \"deny\""}"#;
    let result = run(
        &format!("lictor acl explain -operator -accessor-id={id}"),
        "",
        &[(200, response)],
    );
    assert_eq!(
        result.requests,
        [format!("GET /v1/acl/explain?operator&accessor={id}")]
    );
    assert_eq!(
        result.out,
        "denied: operator:read\nby the default policy \"deny\"\n"
    );

    let result = run(
        "lictor acl explain -service=web -prefix -format=json",
        "",
        &[(200, response)],
    );
    assert_eq!(result.requests, ["GET /v1/acl/explain?service_prefix=web"]);
    assert!(
        result.out.starts_with("{\n    \"Allow\": false"),
        "{}",
        result.out
    );

    let response = r#"{"DefaultPolicy":"deny","Rules":[{"Rule":"acl = \"read\"","Source":"policy \"p1\""}]}"#;
    let result = run("lictor acl explain", "", &[(200, response)]);
    assert_eq!(result.requests, ["GET /v1/acl/explain"]);
    assert_eq!(
        result.out,
        "by acl = \"read\" of policy \"p1\"\notherwise by the default policy \"deny\"\n"
    );
}
