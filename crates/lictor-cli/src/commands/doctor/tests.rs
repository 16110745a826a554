use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use lictor_peer::certs::{CaParams, CertKeyPair, CertRequest, CertUsage, create_ca, issue};

use crate::testing::{CommandRun, run};

/// Writes a configuration file into `dir`, makes the directory accessible to all users, and runs `doctor` on
/// the file.
fn doctor(dir: &Path, configuration: &str) -> CommandRun {
    let file = dir.join("a.hcl");
    let contents = format!("server = true\nbootstrap = true\ndata_dir = {dir:?}\n{configuration}\n");
    fs::write(&file, contents).expect("failed to write configuration file");
    for (path, mode) in [(dir, 0o755), (&file, 0o600)] {
        fs::set_permissions(path, Permissions::from_mode(mode)).expect("failed to set permissions");
    }
    run(&format!("lictor doctor {}", file.display()), "", &[])
}

const ACL_DENY_CONFIG: &str = "acl {\n enabled = true\n default_policy = \"deny\"\n}";

#[test]
fn stored_cluster_key_protects_the_rpc_port_unless_the_keyring_file_is_disabled() {
    let dir = tempfile::tempdir().expect("failed to create temporary directory");
    fs::write(dir.path().join("KEYRING"), "01".repeat(32) + "\n").expect("failed to write keyring file");
    let exposed = "bind_addr = \"10.0.0.1\"";

    let stored = doctor(dir.path(), exposed).out;
    let disabled = doctor(dir.path(), &format!("{exposed}\ndisable_keyring_file = true")).out;

    assert!(stored.contains("only the cluster key stored in"), "{stored}");
    assert!(!stored.contains("is unauthenticated"), "{stored}");
    assert!(disabled.contains("is unauthenticated"), "{disabled}");
}

#[test]
fn findings_are_sorted_by_severity_and_name_a_remedy() {
    let dir = tempfile::tempdir().expect("failed to create temporary directory");

    let result = doctor(
        dir.path(),
        "bind_addr = \"0.0.0.0\"\nadvertise_addr = \"10.0.0.1\"\nclient_addr = \"0.0.0.0\"\nenable_script_checks = true",
    );

    let lines: Vec<_> = result.out.lines().collect();
    let expected_prefixes = [
        "CRITICAL  ACLs are disabled: anyone who can reach 0.0.0.0:8500 can read and modify all \
         data. Set acl.enabled",
        "CRITICAL  enable_script_checks lets anyone who can reach 0.0.0.0:8500 run arbitrary commands",
        "CRITICAL  Server RPC port 8300 on this host is unauthenticated: anyone who can reach it can \
         join as a server",
        "WARNING   Tokens and values are sent to http://0.0.0.0:8500 unencrypted. Enable ports.https",
    ];
    assert_eq!(lines.len(), expected_prefixes.len(), "{}", result.out);
    for (line, prefix) in lines.iter().zip(expected_prefixes) {
        assert!(line.starts_with(prefix), "{line}");
    }
    assert_eq!((result.code, result.failure), (1, None));
}

#[test]
fn secure_config_passes_unless_it_is_world_readable() {
    let dir = tempfile::tempdir().expect("failed to create temporary directory");
    let configuration = format!("bind_addr = \"127.0.0.1\"\n{ACL_DENY_CONFIG}");

    let result = doctor(dir.path(), &configuration);
    assert_eq!((result.out.as_str(), result.code), ("No problems found.\n", 0));

    let file = dir.path().join("a.hcl");
    fs::set_permissions(&file, Permissions::from_mode(0o644)).expect("failed to set permissions");
    let result = run(&format!("lictor doctor -format=json {}", file.display()), "", &[]);
    let findings: serde_json::Value =
        serde_json::from_str(&result.out).expect("the output should be valid JSON");
    assert_eq!(findings[0]["Severity"], "critical");
    let text = findings[0]["Text"].as_str().expect("`Text` should be a string");
    assert!(text.starts_with("Any user on this host can read "), "{text}");
    assert_eq!(result.code, 1);
}

fn write_private_files(dir: &Path, files: [(&str, &str); 3]) {
    for (name, text) in files {
        let file = dir.join(name);
        fs::write(&file, text).expect("failed to write PEM file");
        fs::set_permissions(&file, Permissions::from_mode(0o600)).expect("failed to set permissions");
    }
}

#[test]
fn doctor_and_validate_report_unusable_certificates() {
    let dir = tempfile::tempdir().expect("failed to create temporary directory");
    let ca = CaParams {
        common_name: "a",
        days: 3650,
        permitted_domains: &[],
    };
    let [ca, other_ca] = [(); 2].map(|()| create_ca(&ca).expect("failed to create CA"));
    let issue_by = |ca, name: &str, days| {
        let names = [name.to_owned()];
        let request = CertRequest {
            usage: CertUsage::Server,
            names: &names,
            addresses: &[],
            days,
        };
        issue(ca, &request).expect("failed to issue certificate")
    };
    let issue = |name, days| issue_by(&ca, name, days);
    let files = |pair: &CertKeyPair, key: &str| {
        write_private_files(
            dir.path(),
            [("ca", &ca.certificate), ("own", &pair.certificate), ("key", key)],
        );
    };
    let path_of = |name: &str| dir.path().join(name).display().to_string();
    let configuration = format!(
        "bind_addr = \"127.0.0.1\"\nports {{\n https = 8501\n}}\nca_file = {:?}\ncert_file = {:?}\nkey_file = {:?}\n\
         verify_incoming_rpc = true\nverify_server_hostname = true\n{ACL_DENY_CONFIG}",
        path_of("ca"),
        path_of("own"),
        path_of("key")
    );
    let (cert_path, good) = (path_of("own"), issue("server.dc1.consul", 365));
    let unusable = format!("CRITICAL  The certificate {cert_path} is unusable: ");
    let validate = |flag| run(&format!("lictor validate{flag} {}", path_of("a.hcl")), "", &[]).failure;

    for (pair, expected) in [
        (&good, "No problems found.".to_owned()),
        (
            &issue("server.dc1.consul", 10),
            format!("WARNING   {cert_path} expires in "),
        ),
        (&issue("server.dc2.consul", 365), unusable.clone()),
        (
            &issue_by(&other_ca, "server.dc1.consul", 365),
            unusable + "other agents would reject",
        ),
        (
            &issue("server.dc1.consul", 0),
            format!("CRITICAL  {cert_path} has expired. Renew it"),
        ),
    ] {
        files(pair, &pair.key);
        let out = doctor(dir.path(), &configuration).out;
        assert!(out.starts_with(&expected) && out.lines().count() == 1, "{out}");
        assert_eq!(validate(""), None);
        // A certificate for 0 days is still valid during the second in which it was issued.
        if !out.contains("has expired") {
            // This server bootstraps alone, so it runs without the servers' name.
            assert_eq!(
                validate(" -certificates").is_some(),
                out.contains("would reject"),
                "{out}"
            );
        }
    }
    files(&good, &issue("server.dc1.consul", 365).key);
    for text in [
        doctor(dir.path(), &configuration).out,
        validate(" -certificates").unwrap_or_default(),
    ] {
        assert!(text.contains("does not match the private key"), "{text}");
    }
}

#[test]
fn cas_for_https_clients_are_checked() {
    let dir = tempfile::tempdir().expect("failed to create temporary directory");
    let [valid, expired] = [3650, 0].map(|days| {
        let params = CaParams {
            common_name: "a",
            days,
            permitted_domains: &[],
        };
        create_ca(&params).expect("failed to create CA")
    });
    let request = CertRequest {
        usage: CertUsage::Server,
        names: &["a".to_owned()],
        addresses: &[],
        days: 365,
    };
    let own = issue(&valid, &request).expect("failed to issue certificate");
    let [ca_file, cert_file, key_file, config_file] =
        ["ca", "own", "key", "a.hcl"].map(|name| dir.path().join(name));
    let configuration = format!(
        "bind_addr = \"127.0.0.1\"\nports {{\n https = 8501\n}}\ntls {{\n https {{\n verify_incoming = true\n \
         ca_file = {ca_file:?}\n cert_file = {cert_file:?}\n key_file = {key_file:?}\n}}\n}}\n{ACL_DENY_CONFIG}"
    );
    let bundle = [&expired, &valid, &expired]
        .map(|ca| ca.certificate.as_str())
        .concat();

    for (cas, expected, is_usable) in [
        (valid.certificate.as_str(), "No problems found.", true),
        (&bundle, "WARNING   A CA certificate in ", true),
        (&expired.certificate, "CRITICAL  A CA certificate in ", true),
        (
            "not PEM",
            "CRITICAL  The CA certificates for HTTPS clients are unusable",
            false,
        ),
    ] {
        write_private_files(
            dir.path(),
            [("ca", cas), ("own", &own.certificate), ("key", &own.key)],
        );
        let out = doctor(dir.path(), &configuration).out;
        assert!(out.starts_with(expected) && out.lines().count() == 1, "{out}");
        let validated = run(
            &format!("lictor validate -certificates {}", config_file.display()),
            "",
            &[],
        );
        assert_eq!(validated.failure.is_none(), is_usable, "{out}");
    }
}

#[test]
fn unreadable_configuration_is_not_called_invalid() {
    let out = run("lictor doctor /no/such/directory", "", &[]).out;

    assert!(
        out.starts_with("CRITICAL  The configuration is unreadable: "),
        "{out}"
    );
}

const HEALTHY_STATE: &str = r#"{"Healthy":true,"FailureTolerance":1,"Leader":"i","Servers":{
    "i":{"Name":"n1","NodeStatus":"alive","Healthy":true},"j":{"Name":"n2","NodeStatus":"alive","Healthy":true},
    "k":{"Name":"n3","NodeStatus":"alive","Healthy":true}}}"#;
const QUOTA_GAUGES: &str = r#"{"Gauges":[
    {"Name":"lictor.state.size_bytes","Value":790},{"Name":"lictor.state.quota_bytes","Value":1000},
    {"Name":"lictor.state.value_bytes","Value":5000},{"Name":"lictor.state.value_quota_bytes","Value":0}]}"#;
const VERSIONS: &str = r#"{"Level":2,"Servers":[{"Node":"n1","Version":"1","Level":2}]}"#;
const VALUES: &str = r#"[{"Node":"n1","Values":
    {"ScrubEnabled":true,"ScrubAgeSeconds":5,"Repaired":0,"Corrupt":0,"Lost":0,"Keys":[]}}]"#;
const AGENT_SELF: &str =
    r#"{"DebugConfig":{"BindAddr":"10.0.0.1"},"Stats":{"serf_lan":{"encrypted":"true"}}}"#;

fn authorize_response(responses: [bool; 5]) -> String {
    let responses =
        responses.map(|allow| serde_json::json!({"Resource": "key", "Access": "read", "Allow": allow}));
    serde_json::json!(responses).to_string()
}

#[test]
fn healthy_cluster_has_no_findings() {
    let tokens =
        r#"[{"AccessorID":"a","Policies":[{"ID":"00000000-0000-0000-0000-000000000001","Name":"g"}]}]"#;
    let responses = [
        (200, "\"10.0.0.1:8300\""),
        (200, r#"{"Enabled":false}"#),
        (200, &authorize_response([false; 5])),
        (200, tokens),
        (200, HEALTHY_STATE),
        (200, &QUOTA_GAUGES.replace("5000", "0")),
        (200, VERSIONS),
        (200, AGENT_SELF),
        (200, "[]"),
        (200, "[]"),
        (200, ""),
        (200, VALUES),
    ];

    let result = run("lictor doctor", "", &responses);

    assert_eq!(
        (result.out.as_str(), result.code, result.failure),
        ("No problems found.\n", 0, None)
    );
    assert_eq!(result.requests.len(), responses.len());
}

#[test]
fn cluster_findings_are_sorted_by_severity() {
    let health = HEALTHY_STATE.replace(
        r#""n3","NodeStatus":"alive","Healthy":true"#,
        r#""n3","NodeStatus":"failed","Healthy":false"#,
    );
    let health = health.replace("\"FailureTolerance\":1", "\"FailureTolerance\":0");
    let versions = r#"{"Level":1,"Servers":[{"Node":"n1","Version":"1","Level":2},{"Node":"n2","Version":"0","Level":1}]}"#;
    let sessions = r#"[{"ID":"s-1","TTL":"","NodeChecks":[],"ServiceChecks":null},{"ID":"s-2","TTL":"10s"}]"#;
    let responses = [
        (200, "\"10.0.0.1:8300\""),
        (401, "ACL support disabled"),
        (401, "ACL support disabled"),
        (200, &health),
        (200, &QUOTA_GAUGES.replace("790", "800")),
        (200, versions),
        (200, &AGENT_SELF.replace("true", "false")),
        (200, sessions),
        (200, "[]"),
        (200, ""),
        (200, VALUES),
    ];

    let result = run("lictor doctor", "", &responses);

    let expected_prefixes = [
        "CRITICAL  ACLs are disabled: ",
        "CRITICAL  Server n3 is offline (status: failed). ",
        "CRITICAL  The server RPC port is unauthenticated: ",
        "WARNING   The cluster will lose quorum if one more server fails. ",
        "WARNING   The state uses 800 of the 1000 bytes of its quota",
        "WARNING   Server n2 runs version 0, which keeps the cluster from enabling newer features.",
        "NOTE      Session s-1: no TTL or health check",
        "NOTE      Last complete scrub of the values on disk: 5 s ago on n1.",
    ];
    assert_eq!(
        result.out.lines().count(),
        expected_prefixes.len(),
        "{}",
        result.out
    );
    for (line, prefix) in result.out.lines().zip(expected_prefixes) {
        assert!(line.starts_with(prefix), "{line}");
    }
    assert_eq!(result.code, 1);
}

#[test]
fn anonymous_access_and_skipped_checks_are_reported() {
    let responses = [
        (200, "\"10.0.0.1:8300\""),
        (200, r#"{"Enabled":false}"#),
        (200, &authorize_response([false, false, true, false, true])),
        (403, "Permission denied"),
        (403, "Permission denied"),
        (403, "Permission denied"),
        (403, "Permission denied"),
        (403, "Permission denied"),
        (200, "[]"),
        (200, "[]"),
        (200, ""),
        (200, VALUES),
    ];

    let result = run("lictor doctor", "", &responses);

    let text = "CRITICAL  Requests without a token can write any key, read any key. ";
    assert!(result.out.starts_with(text), "{}", result.out);
    assert!(
        result.out.contains(
            "NOTE      Skipped checks because the ACL token lacks permissions: tokens (acl:read), \
             server health (operator:read)"
        ),
        "{}",
        result.out
    );
}
