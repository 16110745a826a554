use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use crate::testing::{Ran, run};

/// Writes a configuration file into `dir`, makes the directory accessible to all users, and runs `doctor` on
/// the file.
fn doctor(folder: &Path, configuration: &str) -> Ran {
    let file = folder.join("a.hcl");
    let whole = format!("server = true\nbootstrap = true\ndata_dir = {folder:?}\n{configuration}\n");
    fs::write(&file, whole).expect("failed to write configuration file");
    for (path, mode) in [(folder, 0o755), (&file, 0o600)] {
        fs::set_permissions(path, Permissions::from_mode(mode)).expect("failed to set permissions");
    }
    run(&format!("lictor doctor {}", file.display()), "", &[])
}

const CLOSED: &str = "acl {\n enabled = true\n default_policy = \"deny\"\n}";

#[test]
fn the_worst_comes_first_and_each_line_says_what_to_do() {
    let folder = tempfile::tempdir().expect("failed to create temporary directory");

    let ran = doctor(
        folder.path(),
        "bind_addr = \"0.0.0.0\"\nadvertise_addr = \"10.0.0.1\"\nclient_addr = \"0.0.0.0\"\nenable_script_checks = true",
    );

    let lines: Vec<_> = ran.out.lines().collect();
    let begins = [
        "CRITICAL  ACLs are disabled: anyone who can reach 0.0.0.0:8500 can read and modify all \
         data. Set acl.enabled",
        "CRITICAL  enable_script_checks lets anyone who can reach 0.0.0.0:8500 run arbitrary commands",
        "CRITICAL  Server RPC port 8300 on this host is unauthenticated: anyone who can reach it can \
         join as a server",
        "WARNING   Tokens and values are sent to http://0.0.0.0:8500 unencrypted. Enable ports.https",
    ];
    assert_eq!(lines.len(), begins.len(), "{}", ran.out);
    for (line, begin) in lines.iter().zip(begins) {
        assert!(line.starts_with(begin), "{line}");
    }
    assert_eq!((ran.code, ran.failed), (1, None));
}

#[test]
fn a_closed_server_has_nothing_found_until_others_can_read_its_secrets() {
    let folder = tempfile::tempdir().expect("failed to create temporary directory");
    let configuration = format!("bind_addr = \"127.0.0.1\"\n{CLOSED}");

    let ran = doctor(folder.path(), &configuration);
    assert_eq!((ran.out.as_str(), ran.code), ("No problems found.\n", 0));

    let file = folder.path().join("a.hcl");
    fs::set_permissions(&file, Permissions::from_mode(0o644)).expect("failed to set permissions");
    let ran = run(&format!("lictor doctor -format=json {}", file.display()), "", &[]);
    let found: serde_json::Value = serde_json::from_str(&ran.out).expect("the output should be valid JSON");
    assert_eq!(found[0]["Severity"], "critical");
    let text = found[0]["Text"].as_str().expect("`Text` should be a string");
    assert!(text.starts_with("Any user on this host can read "), "{text}");
    assert_eq!(ran.code, 1);
}

#[test]
fn certificates_that_end_or_do_not_fit_are_told_of() {
    use lictor_peer::certs::{Authority, Request, Use, create_authority, issue};
    let folder = tempfile::tempdir().expect("failed to create temporary directory");
    let authority = Authority {
        common_name: "a",
        days: 3650,
        permitted_domains: &[],
    };
    let authority = create_authority(&authority).expect("failed to create CA");
    let issue = |name: &str, days| {
        let names = [name.to_owned()];
        let request = Request {
            purpose: Use::Server,
            names: &names,
            addresses: &[],
            days,
        };
        issue(&authority, &request).expect("failed to issue certificate")
    };
    let files = |pair: &lictor_peer::certs::Pair, key: &str| {
        for (name, text) in [
            ("ca", &authority.certificate[..]),
            ("own", &pair.certificate),
            ("key", key),
        ] {
            let file = folder.path().join(name);
            fs::write(&file, text).expect("failed to write PEM file");
            fs::set_permissions(&file, Permissions::from_mode(0o600)).expect("failed to set permissions");
        }
    };
    let at = |name: &str| folder.path().join(name).display().to_string();
    let configuration = format!(
        "bind_addr = \"127.0.0.1\"\nports {{\n https = 8501\n}}\nca_file = {:?}\ncert_file = {:?}\nkey_file = {:?}\n\
         verify_server_hostname = true\n{CLOSED}",
        at("ca"),
        at("own"),
        at("key")
    );
    let own = at("own");
    let good = issue("server.dc1.lictor", 365);

    for (pair, expected) in [
        (&good, "No problems found.".to_owned()),
        (
            &issue("server.dc1.lictor", 10),
            format!("WARNING   {own} expires in "),
        ),
        (
            &issue("server.dc1.lictor", 0),
            format!("CRITICAL  {own} has expired. Renew it"),
        ),
        (
            &issue("server.dc2.lictor", 365),
            format!("CRITICAL  Servers will reject the certificate {own}: "),
        ),
    ] {
        files(pair, &pair.key);
        let ran = doctor(folder.path(), &configuration);
        assert!(
            ran.out.starts_with(&expected) && ran.out.lines().count() == 1,
            "{}",
            ran.out
        );
    }
    files(&good, &issue("server.dc1.lictor", 365).key);
    let ran = doctor(folder.path(), &configuration);
    assert!(ran.out.contains("does not match private key"), "{}", ran.out);
}

const ALIVE: &str = r#"{"Healthy":true,"FailureTolerance":1,"Leader":"i","Servers":{
    "i":{"Name":"n1","NodeStatus":"alive","Healthy":true},"j":{"Name":"n2","NodeStatus":"alive","Healthy":true},
    "k":{"Name":"n3","NodeStatus":"alive","Healthy":true}}}"#;
const RELEASES: &str = r#"{"Level":2,"Servers":[{"Node":"n1","Version":"1","Level":2}]}"#;
const SELF: &str = r#"{"DebugConfig":{"BindAddr":"10.0.0.1"},"Stats":{"serf_lan":{"encrypted":"true"}}}"#;

fn allowed(answers: [bool; 5]) -> String {
    let answers =
        answers.map(|allow| serde_json::json!({"Resource": "key", "Access": "read", "Allow": allow}));
    serde_json::json!(answers).to_string()
}

#[test]
fn a_cluster_in_order_has_nothing_found() {
    let tokens =
        r#"[{"AccessorID":"a","Policies":[{"ID":"00000000-0000-0000-0000-000000000001","Name":"g"}]}]"#;
    let answers = [
        (200, "\"10.0.0.1:8300\""),
        (200, &allowed([false; 5])),
        (200, tokens),
        (200, ALIVE),
        (200, RELEASES),
        (200, SELF),
        (200, "[]"),
    ];

    let ran = run("lictor doctor", "", &answers);

    assert_eq!(
        (ran.out.as_str(), ran.code, ran.failed),
        ("No problems found.\n", 0, None)
    );
    assert_eq!(ran.asked.len(), answers.len());
}

#[test]
fn what_is_wrong_with_a_cluster_is_told_worst_first() {
    let health = ALIVE.replace(
        r#""n3","NodeStatus":"alive","Healthy":true"#,
        r#""n3","NodeStatus":"failed","Healthy":false"#,
    );
    let health = health.replace("\"FailureTolerance\":1", "\"FailureTolerance\":0");
    let releases = r#"{"Level":1,"Servers":[{"Node":"n1","Version":"1","Level":2},{"Node":"n2","Version":"0","Level":1}]}"#;
    let sessions = r#"[{"ID":"s-1","TTL":"","NodeChecks":[],"ServiceChecks":null},{"ID":"s-2","TTL":"10s"}]"#;
    let answers = [
        (200, "\"10.0.0.1:8300\""),
        (401, "ACL support disabled"),
        (200, &health),
        (200, releases),
        (200, &SELF.replace("true", "false")),
        (200, sessions),
    ];

    let ran = run("lictor doctor", "", &answers);

    let begins = [
        "CRITICAL  ACLs are disabled: ",
        "CRITICAL  Server n3 is offline (status: failed). ",
        "CRITICAL  The server RPC port is unauthenticated: ",
        "WARNING   The cluster will lose quorum if one more server fails. ",
        "WARNING   Server n2 runs version 0, which keeps the cluster from enabling newer features.",
        "NOTE      Session s-1: no TTL or health check",
    ];
    assert_eq!(ran.out.lines().count(), begins.len(), "{}", ran.out);
    for (line, begin) in ran.out.lines().zip(begins) {
        assert!(line.starts_with(begin), "{line}");
    }
    assert_eq!(ran.code, 1);
}

#[test]
fn strangers_with_rights_and_a_token_without_them_are_told_of() {
    let answers = [
        (200, "\"10.0.0.1:8300\""),
        (200, &allowed([false, false, true, false, true])),
        (403, "Permission denied"),
        (403, "Permission denied"),
        (403, "Permission denied"),
        (403, "Permission denied"),
        (200, "[]"),
    ];

    let ran = run("lictor doctor", "", &answers);

    let text = "CRITICAL  Requests without a token can write any key, read any key. ";
    assert!(ran.out.starts_with(text), "{}", ran.out);
    assert!(
        ran.out.contains(
            "NOTE      Skipped checks because the ACL token lacks permissions: tokens (acl:read), \
             server health (operator:read)"
        ),
        "{}",
        ran.out
    );
}
