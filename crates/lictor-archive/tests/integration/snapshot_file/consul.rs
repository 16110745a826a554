//! Tests for importing ACL objects and prepared queries from Consul 1.14.11, and for exporting snapshots to
//! Consul.

use lictor_archive::ConsulExport;
use lictor_proto::v1::{
    AclBindingRuleRow, AclIdentity, AclSet, AclTemplate, AclTokenRow, CheckRow, FairLockAcquire, KvSetTtl,
    NodeRow, Register, SessionCreate, SessionRow, StringList, acl_set,
};
use lictor_state::Outcome;

use super::*;

const WITH_ACL: &[u8] = include_bytes!("../../data/consul-snapshot-with-acls.tgz");

/// Exports `contents` in Consul's format and reads the export back.
fn export_and_import(contents: SnapshotContents) -> SnapshotContents {
    let mut archive = Vec::new();
    ConsulExport::new(contents)
        .unwrap()
        .write_to(&mut archive)
        .unwrap();
    read(&archive[..]).unwrap()
}

/// Builds a Consul snapshot from records whose fields are short strings.
fn records(records: &[(u8, &[(&str, &str)])]) -> Vec<u8> {
    let mut bytes = b"\x81\xa9LastIndex\x05".to_vec();
    let put = |text: &str, bytes: &mut Vec<u8>| {
        bytes.extend([0xda, 0, u8::try_from(text.len()).unwrap()]);
        bytes.extend(text.as_bytes());
    };
    for (kind, fields) in records {
        bytes.extend([*kind, 0x80 | u8::try_from(fields.len()).unwrap()]);
        for (name, value) in *fields {
            put(name, &mut bytes);
            put(value, &mut bytes);
        }
    }
    let meta = SnapshotMetadata {
        version: 1,
        size: i64::try_from(bytes.len()).unwrap(),
        ..SnapshotMetadata::default()
    };
    archive_with_checksums(&serde_json::to_vec(&meta).unwrap(), &bytes)
}

#[test]
fn imports_tokens_policies_and_roles() {
    let contents = read(WITH_ACL).unwrap();
    let state = &contents.state;
    let secret = |last| format!("bbbbbbbb-0000-4000-8000-00000000000{last}");
    let token = |last| state.acl_token_by_secret(&secret(last)).unwrap();
    let names = |ids: &[bytes::Bytes]| -> Vec<String> {
        let name = |id: &bytes::Bytes| state.acl_policy(id).unwrap().name.clone();
        ids.iter().map(name).collect()
    };
    let identity = |name: &str, datacenters: &[&str]| AclIdentity {
        name: name.to_owned(),
        datacenters: datacenters.iter().map(|&name| name.to_owned()).collect(),
    };

    assert_eq!(state.acl_tokens().count(), 5);
    let by_policy = token(1);
    assert_eq!(
        SessionId::from_slice(&by_policy.accessor).unwrap().to_string(),
        "aaaaaaaa-0000-4000-8000-000000000001"
    );
    assert_eq!(names(&by_policy.policies), ["app", "ops"]);
    assert_eq!((by_policy.expires_ns, by_policy.modify_index), (0, 15));
    let by_role = token(2);
    let day_ns = 24 * 60 * 60 * 1_000_000_000;
    assert!(by_role.local && by_role.expires_ns == by_role.created_ns + day_ns);
    // The token's creation time must be the day on which the test snapshot was saved, in days since the Unix
    // epoch.
    assert_eq!(by_role.created_ns / day_ns, 20_807);
    let role = state.acl_role(&by_role.roles[0]).unwrap();
    assert_eq!(
        (role.name.as_str(), names(&role.policies)),
        ("apps", vec!["app".to_owned()])
    );
    assert_eq!(role.service_identities, [identity("web", &["dc1"])]);
    assert_eq!(token(3).service_identities, [identity("db", &[])]);
    assert_eq!(token(3).node_identities, [identity("n1", &["dc1"])]);
    let policy = state.acl_policy_by_name("App").unwrap();
    assert!(
        policy.rules.starts_with("key_prefix \"app/\""),
        "{}",
        policy.rules
    );
    let management = state
        .acl_token_by_secret("11111111-2222-3333-4444-555555555555")
        .unwrap();
    assert_eq!(names(&management.policies), ["global-management"]);
    assert_eq!(state.acl_bootstrap_index(), 6);
    let indexes = state.table_indexes();
    assert_eq!(
        (indexes.acl_tokens, indexes.acl_policies, indexes.acl_methods),
        (17, 14, 20)
    );
    assert_eq!(state.verify(), Ok(()));
}

#[test]
fn imports_auth_methods_and_prepared_queries() {
    let state = read(WITH_ACL).unwrap().state;

    let method = state.acl_auth_method("jwt").unwrap();
    assert_eq!(
        (method.r#type.as_str(), method.max_token_ttl_ns),
        ("jwt", 5_400_000_000_000)
    );
    let config: serde_json::Value = serde_json::from_str(&method.config).unwrap();
    assert_eq!(config["ClaimMappings"]["sub"], "name");
    assert_eq!(config["ClockSkewLeeway"], 1_000_000_000);
    let bound = state
        .acl_binding_rules_by_method("jwt")
        .map(|rule| rule.bind_name.as_str());
    assert_eq!(bound.collect::<Vec<_>>(), ["svc-${value.name}", "apps"]);

    let query = state.resolve_prepared_query("DB-Q").unwrap();
    let definition: serde_json::Value = serde_json::from_str(&query.definition_json).unwrap();
    assert_eq!(definition["Service"]["Tags"], serde_json::json!(["p", "!x"]));
    assert_eq!(definition["Service"]["Failover"]["NearestN"], 2);
    assert_eq!(definition["DNS"]["TTL"], "10s");
    assert!(state.resolve_prepared_query("t-x").unwrap().is_template);
    assert!(state.prepared_queries().any(|query| !query.session.is_empty()));
}

#[test]
fn legacy_tokens_and_namespaced_objects_are_skipped() {
    let id = "aaaaaaaa-0000-4000-8000-000000000001";
    let archive = records(&[
        (4, &[("ID", "old"), ("Rules", "key \"\" {}")]),
        (17, &[("SecretID", "old"), ("Type", "client")]),
        (
            17,
            &[("AccessorID", id), ("SecretID", "s"), ("Rules", "key \"\" {}")],
        ),
        (19, &[("ID", id), ("Name", "all"), ("Namespace", "team")]),
        (19, &[("ID", id), ("Name", "all"), ("Namespace", "default")]),
    ]);

    let contents = read(&archive[..]).unwrap();

    assert_eq!(
        contents.skipped,
        [("ACL".to_owned(), 3), ("ACLPolicy".to_owned(), 1)]
    );
    assert_eq!(
        (
            contents.state.acl_tokens().count(),
            contents.state.acl_policies().count()
        ),
        (0, 1)
    );
}

#[test]
fn invalid_acl_records_are_rejected() {
    let id = |last| format!("aaaaaaaa-0000-4000-8000-00000000000{last}");
    let (one, two) = (id(1), id(2));
    let token = |id: &str, secret, extra_fields: &[(&str, &str)]| {
        let fields = [&[("AccessorID", id), ("SecretID", secret)], extra_fields].concat();
        records(&[(17, &fields)])
    };
    assert!(read(&token(&one, "s", &[])[..]).is_ok());
    for (archive, expected) in [
        (token("x", "s", &[]), "invalid ACLToken record"),
        (token(&one, "s", &[("Policies", "x")]), "invalid ACLToken record"),
        (
            token(&one, "s", &[("ExpirationTime", "soon")]),
            "invalid ACLToken record",
        ),
        (
            records(&[
                (17, &[("AccessorID", &one), ("SecretID", "s")]),
                (17, &[("AccessorID", &two), ("SecretID", "s")]),
            ]),
            "two ACL tokens have the same secret ID",
        ),
        (
            records(&[
                (19, &[("ID", &one), ("Name", "a")]),
                (19, &[("ID", &two), ("Name", "A")]),
            ]),
            "two ACL policies, ACL roles or prepared queries have the same name",
        ),
        (
            records(&[(7, &[("ID", "x"), ("Name", "q")])]),
            "invalid PreparedQuery record",
        ),
    ] {
        let message = read_error(&archive);
        assert!(message.ends_with(expected), "{message}");
    }
}

#[test]
fn export_preserves_everything_imported_from_consul() {
    for archive in [CONSUL, WITH_ACL] {
        let contents = read(archive).unwrap();
        let (original, meta) = (contents.state.clone(), contents.meta.clone());

        let imported = export_and_import(contents);

        assert_eq!(rows(&imported.state), rows(&original));
        assert_eq!(imported.state.meta(), original.meta());
        assert_eq!((imported.meta.version, imported.meta.id), (1, meta.id));
        assert!(imported.is_consul_format && imported.skipped.is_empty());
    }
}

/// Loads the test snapshot that contains ACL objects, and applies `commands` to its state.
fn fixture_after(commands: impl IntoIterator<Item = Command>) -> SnapshotContents {
    let mut contents = read(WITH_ACL).unwrap();
    let mut out = Effects::default();
    for command in commands {
        let next = LogIndex(contents.state.applied().0.0 + 1);
        let outcome = contents.state.apply(next, Term(3), &command, &mut out);
        assert!(!matches!(outcome, Outcome::Failed(_)), "{outcome:?}");
    }
    contents
}

fn create_acl_object(row: acl_set::Row) -> Command {
    Command::AclSet(Box::new(AclSet {
        row: Some(row),
        is_new: true,
        token_ttl_ns: 0,
    }))
}

fn binding_rule(id: u8, bind_type: &str, bind_name: &str) -> Command {
    create_acl_object(acl_set::Row::BindingRule(AclBindingRuleRow {
        id: vec![id; 16].into(),
        auth_method: "jwt".to_owned(),
        bind_type: bind_type.to_owned(),
        bind_name: bind_name.to_owned(),
        bind_vars_name: "x-${value.name}".to_owned(),
        ..AclBindingRuleRow::default()
    }))
}

#[test]
fn export_expands_templated_policies() {
    let template = |template: &str, name: &str| AclTemplate {
        template: template.to_owned(),
        name: name.to_owned(),
        datacenters: Vec::new(),
    };
    let token = AclTokenRow {
        accessor: vec![7; 16].into(),
        secret: "s".to_owned(),
        templates: vec![template("builtin/service", "web"), template("builtin/dns", "")],
        ..AclTokenRow::default()
    };
    let rule = binding_rule(8, "templated-policy", "builtin/service");

    let state = export_and_import(fixture_after([
        create_acl_object(acl_set::Row::Token(token)),
        rule,
    ]))
    .state;

    let token = state.acl_token_by_secret("s").unwrap();
    assert!(token.templates.is_empty());
    let rules = |id: &bytes::Bytes| state.acl_policy(id).unwrap().rules.clone();
    let rules: String = token.policies.iter().map(rules).collect();
    for rule in [
        "service \"web\" { policy = \"write\" }",
        "query_prefix \"\" { policy = \"read\" }",
    ] {
        assert!(rules.contains(rule), "{rules}");
    }
    let rule = state.acl_binding_rule(&[8; 16]).unwrap();
    assert_eq!(
        (rule.bind_type.as_str(), rule.bind_name.as_str()),
        ("service", "x-${value.name}")
    );
}

#[test]
fn export_reports_data_that_consul_cannot_represent() {
    let short = Command::KvSetTtl(KvSetTtl {
        set: Some(KvSet {
            key: "short".into(),
            ..KvSet::default()
        }),
        ttl_ms: 60_000,
    });
    let job = Command::FairLockAcquire(FairLockAcquire {
        name: "job".into(),
        request_id: vec![1; 16].into(),
        ..FairLockAcquire::default()
    });
    let rule = Command::KvRetentionSet(lictor_proto::v1::KvRetentionSet {
        prefix: "short".into(),
        max_age_ms: 1000,
        max_bytes: 1024,
    });
    let contents = fixture_after([binding_rule(9, "policy", "app"), rule, short, job]);

    let archive = ConsulExport::new(contents).unwrap();

    let expected = [
        ("binding rules that bind to policies", 1),
        ("fair lock queue entries", 1),
        ("key TTLs (the keys will never expire)", 1),
        ("retention rules and their history", 1),
    ];
    assert_eq!(archive.skipped(), expected);
    let mut bytes = Vec::new();
    archive.write_to(&mut bytes).unwrap();
    let state = read(&bytes[..]).unwrap().state;
    assert!(state.kv_get(b"short").is_some() && state.acl_binding_rule(&[9; 16]).is_none());
}

#[test]
fn export_drops_check_definition_fields_that_consul_would_reject() {
    let definition = r#"{"HTTP":"http://a","Header":{"a":["b"]},"Interval":"10s","TLSSkipVerify":true}"#;
    let node = NodeRow {
        node: "n".to_owned(),
        ..NodeRow::default()
    };
    let check = |check_id: &str, definition: &str| CheckRow {
        node: "n".to_owned(),
        check_id: check_id.to_owned(),
        definition_json: definition.to_owned(),
        ..CheckRow::default()
    };
    let register = Command::Register(Box::new(Register {
        node: Some(node),
        checks: vec![
            check("good", definition),
            check("odd", r#"{"HTTP":5,"Else":"x"}"#),
        ],
        ..Register::default()
    }));

    let state = export_and_import(fixture_after([register])).state;

    let json = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
    let good = &state.check("n", "good").unwrap().definition_json;
    assert_eq!(json(good), json(definition));
    assert_eq!(state.check("n", "odd").unwrap().definition_json, "");
}

/// Consul distinguishes nil from an empty list, both in its responses and when it decides whether a
/// registration changes a check.
#[test]
fn export_writes_unset_lists_as_nil() {
    use std::io::Read as _;

    let mut archive = Vec::new();
    let export = ConsulExport::new(read(WITH_ACL).unwrap()).unwrap();
    export.write_to(&mut archive).unwrap();
    let mut tar = Vec::new();
    flate2::read::GzDecoder::new(&archive[..])
        .read_to_end(&mut tar)
        .unwrap();

    let contains = |part: &[u8]| tar.windows(part.len()).any(|window| window == part);
    // In MessagePack, 0xc0 is nil and 0x90 is an empty list.
    assert!(contains(b"ServiceTags\xc0") && !contains(b"ServiceTags\x90"));
    assert!(contains(b"Datacenters\xc0\xa4Hash") && !contains(b"Datacenters\x90\xa4Hash"));
}

#[test]
fn import_omits_empty_deprecated_checks_of_a_session() {
    let id = SessionId([7; 16]);
    let node = NodeRow {
        node: "n".to_owned(),
        ..NodeRow::default()
    };
    let session = SessionRow {
        id: bytes::Bytes::copy_from_slice(&id.0),
        node: node.node.clone(),
        checks: Some(StringList::default()),
        ..SessionRow::default()
    };
    let register = Register {
        node: Some(node),
        ..Register::default()
    };
    let create = SessionCreate {
        session: Some(session),
    };
    let commands = [
        Command::Register(Box::new(register)),
        Command::SessionCreate(create),
    ];

    let state = export_and_import(fixture_after(commands)).state;

    assert_eq!(state.session(id).unwrap().checks, None);
}
