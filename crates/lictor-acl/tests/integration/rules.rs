//! Tests that ACL rules are accepted and rejected as in Consul.

use lictor_acl::{Access, Authorizer, DefaultPolicy, Policy, RULES_BYTES_MAX, Resource, Template};

fn parse_and_format(text: &str) -> String {
    Policy::parse(text).map_or_else(|error| error.to_string(), |policy| policy.to_string())
}

#[test]
fn all_rule_types_parse() {
    let text = r#"key "a" { policy = "read" } key_prefix "b" { policy = "list" } session "n" { policy = "write" }
        session_prefix "" { policy = "read" } node "n" { policy = "write" } node_prefix "" { policy = "read" }
        agent "a" { policy = "read" } agent_prefix "" { policy = "write" } service "s" { policy = "write" }
        service_prefix "" { policy = "read" intentions = "deny" } event "e" { policy = "write" }
        event_prefix "" { policy = "read" } query "q" { policy = "read" } query_prefix "" { policy = "write" }
        operator = "read" keyring = "read" acl = "read" mesh = "read" peering = "read""#;

    let policy = Policy::parse(text).expect("rules should parse");

    assert_eq!((policy.rules.len(), policy.unknown.len()), (19, 0));
    let words = |text: &str| {
        let mut words: Vec<_> = text.split_whitespace().map(str::to_owned).collect();
        words.sort_unstable();
        words
    };
    assert_eq!(words(&policy.to_string()), words(text));
}

#[test]
fn json_and_hcl_are_equivalent() {
    for text in [
        r#"{"key_prefix": {"a/": {"policy": "write"}, "b": {"policy": "read"}}, "acl": "read"}"#,
        r#"{"key_prefix": [{"a/": {"policy": "write"}}, {"b": {"policy": "read"}}], "acl": "read"}"#,
        r#"{"key_prefix": {"a/": {"policy": "write"}}, "key_prefix": {"b": [{"policy": "read"}]}, "acl": "read"}"#,
        r#"KEY_PREFIX "a/" { Policy = "WRITE" } "key_prefix" { b = { policy = "read" } } acl = "deny" acl = "read""#,
    ] {
        assert_eq!(
            parse_and_format(text),
            "key_prefix \"a/\" { policy = \"write\" }\nkey_prefix \"b\" { policy = \"read\" }\nacl = \"read\"\n",
            "{text}"
        );
    }
}

#[test]
fn invalid_rules_fail_with_consul_error_prefixes() {
    for (text, expected) in [
        (
            "junk",
            "Failed to parse ACL rules: line 1, column 5: expected \"=\" or \"{\", found end of input",
        ),
        (
            r#"key "a" { policy = "junk" }"#,
            "Invalid key policy: line 1, column 20: \"junk\" is not deny, read, write or (for keys) list",
        ),
        (
            r#"key_prefix "a" { }"#,
            "Invalid key_prefix policy: line 1, column 12: \"\" is not deny, read, write or (for \
             keys) list",
        ),
        (
            r#"service "a" { policy = "list" }"#,
            "Invalid service policy: line 1, column 24: \"list\" is not deny, read, write or (for \
             keys) list",
        ),
        (
            r#"keyring = "all""#,
            "Invalid keyring policy: line 1, column 11: \"all\" is not deny, read, write or (for \
             keys) list",
        ),
        (
            r#"service "a" { policy = "read" intentions = "x" }"#,
            "Invalid service intentions policy: line 1, column 44: \"x\" is not deny, read, write or \
             (for keys) list",
        ),
        (
            r#"acl { policy = "read" }"#,
            "Failed to parse ACL rules: line 1, column 5: expected an access level such as \"read\", \
             found a value of another type",
        ),
        (
            r#"key = "read""#,
            "Failed to parse ACL rules: line 1, column 7: expected a block such as key \"a\" { \
             policy = \"read\" }, found a value of another type",
        ),
    ] {
        assert_eq!(parse_and_format(text), expected, "{text}");
    }
    let long = parse_and_format(&" ".repeat(RULES_BYTES_MAX + 1));
    assert!(
        long.starts_with("Failed to parse ACL rules: 524289 bytes"),
        "{long}"
    );
}

#[test]
fn unknown_resources_are_accepted_and_reported() {
    let policy = Policy::parse(
        r#"nothing "a" { policy = "read" } kye_prefix "b" { policy = "deny" } acl_prefix "" {}"#,
    );

    let policy = policy.expect("unknown resources should be accepted");
    assert_eq!(policy.unknown, ["nothing", "kye_prefix", "acl_prefix"]);
    assert_eq!(policy.rules, []);
}

#[test]
fn legacy_names_are_prefixes() {
    let policy = Policy::parse_legacy(r#"key "a/" { policy = "write" } operator = "read""#)
        .expect("legacy rules should parse");

    assert_eq!(
        policy.to_string(),
        "key_prefix \"a/\" { policy = \"write\" }\noperator = \"read\"\n"
    );
}

#[test]
fn default_allow_excludes_acl_resource() {
    let open = Authorizer::new([], DefaultPolicy::Allow);
    assert!(open.key_write(b"a") && open.operator_write() && !open.acl_read());
    let all = Authorizer::new([], DefaultPolicy::Manage);
    assert!(all.key_write_prefix(b"") && all.acl_write());
    assert_eq!(all.explain(Resource::Key, Access::Write, b"a").rule, None);
}

#[test]
fn templates_resolve_by_name_and_grant_only_their_rules() {
    for template in Template::ALL {
        assert_eq!(Template::from_name(template.name()), Some(template));
    }
    assert_eq!(Template::from_name("builtin/nothing"), None);

    let service = Authorizer::new([&Template::Service.policy("web")], DefaultPolicy::Deny);
    assert!(service.service_write("web") && service.service_write("web-sidecar-proxy"));
    assert!(service.service_read("db") && service.node_read("n") && !service.service_write("db"));
    assert!(Template::Service.needs_name() && !Template::Dns.needs_name());
    let node = Authorizer::new([&Template::Node.policy("n")], DefaultPolicy::Deny);
    assert!(node.node_write("n") && !node.node_read("m") && !node.key_read(b"a"));
}
