//! Parameters, fields and settings that must take effect or be rejected, because ignoring them would change a result.

use anyhow::{Result, ensure};
use lictor_tests::{Cli, Server, ServerOptions, skip};
use serde_json::{Value, json};

use crate::acl::{AclServer, MANAGEMENT_TOKEN};

fn with_server(hcl: &str, test: impl FnOnce(&Server) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor");
    }
    test(&Server::start_with(ServerOptions {
        hcl: hcl.to_owned(),
        ..ServerOptions::default()
    })?)
}

#[test]
fn write_with_a_parameter_that_its_route_lacks_is_rejected() -> Result<()> {
    with_server("", |server| {
        ensure!(server.put("/v1/kv/kept", "")?.is_true());
        let txn = json!([{"KV": {"Verb": "set", "Key": "new"}}]).to_string();

        for (method, target, body) in [
            ("PUT", "/v1/txn?ttl=5s", &*txn),
            ("PUT", "/v1/txn?queue", &txn),
            ("PUT", "/v1/session/create?ttl=30s", ""),
            ("PUT", "/v1/event/fire/deploy?%74tl=5s", ""),
            ("DELETE", "/v1/kv/kept?ttl=5s", ""),
            ("DELETE", "/v1/kv/?recurse&match=*.tmp", ""),
            ("DELETE", "/v1/kv/?recurse&limit=1", ""),
        ] {
            let response = server.client().request(method, target, &[], body.as_bytes())?;
            ensure!(response.status == 400, "{target}: {}", response.text());
            ensure!(
                response.text().starts_with("Unsupported parameter"),
                "{target}: {}",
                response.text()
            );
        }

        assert_eq!(server.get("/v1/kv/?keys")?.json()?, json!(["kept"]));
        assert_eq!(server.get("/v1/session/list")?.json()?, json!([]));
        Ok(())
    })
}

#[test]
fn export_warns_about_ttls_and_detailed_get_shows_them() -> Result<()> {
    with_server("", |server| {
        let (cli, session) = (Cli::lictor(server)?, server.create_session("{}")?);
        ensure!(server.put("/v1/kv/brief?ttl=1h", "")?.is_true());
        let acquired = server.put(&format!("/v1/kv/lock?acquire={session}&explain"), "")?;
        let field = |key, label| -> Result<Option<String>> {
            let lines = cli.output(&["kv", "get", "-detailed", key])?;
            Ok(lines
                .lines()
                .find_map(|line| Some(line.strip_prefix(label)?.trim().to_owned())))
        };

        let (all, permanent) = (cli.run(&["kv", "export"])?, cli.run(&["kv", "export", "lock"])?);

        let warning = String::from_utf8(all.stderr)?;
        ensure!(
            all.status.success() && warning.contains(r#"1 key with a TTL, such as "brief""#),
            "{warning}"
        );
        assert_eq!(serde_json::from_slice::<Vec<Value>>(&all.stdout)?.len(), 2);
        assert_eq!(String::from_utf8(permanent.stderr)?, "");
        assert_eq!(field("brief", "TTL")?.as_deref(), Some("1h0m0s"));
        assert_eq!(
            field("lock", "FencingToken")?.as_deref(),
            acquired.header("X-Lictor-Fencing-Token")
        );
        assert_eq!(
            (field("lock", "TTL")?, field("brief", "FencingToken")?),
            (None, None)
        );
        Ok(())
    })
}

#[test]
fn session_commands_take_a_unique_prefix_and_fail_without_one() -> Result<()> {
    with_server("", |server| {
        let cli = Cli::lictor(server)?;
        // Among 17 session IDs, at least two start with the same hexadecimal digit, which makes that digit an ambiguous prefix.
        let mut ids = (0..17)
            .map(|_| server.create_session(r#"{"TTL": "1h"}"#))
            .collect::<Result<Vec<_>>>()?;
        ids.sort();
        let shared = ids
            .windows(2)
            .find(|pair| pair[0][..1] == pair[1][..1])
            .map_or("", |pair| &pair[0][..1]);
        let (id, prefix) = (&ids[0], &ids[0][..8]);

        for (argument, error) in [
            (shared, "Several sessions"),
            ("zz", "No session exists"),
            ("", "must not be empty"),
        ] {
            let (_, message) = cli.failure(&["session", "destroy", argument])?;
            ensure!(message.contains(error), "{argument}: {message}");
        }
        for command in ["info", "renew", "destroy"] {
            ensure!(
                cli.output(&["session", command, prefix])?.contains(id),
                "{command}"
            );
        }

        assert_eq!(server.get(&format!("/v1/session/info/{id}"))?.json()?, json!([]));
        assert_eq!(
            server.get("/v1/session/list")?.json()?.as_array().map(Vec::len),
            Some(16)
        );
        for argument in [id, prefix] {
            ensure!(
                cli.failure(&["session", "destroy", argument])?
                    .1
                    .contains("No session exists")
            );
        }
        Ok(())
    })
}

#[test]
fn settings_of_newer_consul_versions_cause_warnings() -> Result<()> {
    let hcl = r#"disable_kv_key_validation = true
        http_config { read_timeout = "1m" write_timeout = "1m" read_header_timeout = "1m" idle_timeout = "1m" }
        performance { enable_xds_load_balancing = true }
        telemetry { certificate { enabled = true } }"#;
    with_server(hcl, |server| {
        let log = server.log();
        for key in [
            "disable_kv_key_validation",
            "http_config.read_timeout",
            "http_config.write_timeout",
            "http_config.read_header_timeout",
            "http_config.idle_timeout",
            "performance.enable_xds_load_balancing",
            "telemetry.certificate",
        ] {
            ensure!(
                log.lines()
                    .any(|line| line.contains("WARN") && line.contains(key)),
                "{key}: {log}"
            );
        }
        Ok(())
    })
}

#[test]
fn agent_reports_its_logging_domain_and_tagged_addresses_as_configured() -> Result<()> {
    let hcl = r#"domain = "example" log_level = "debug" advertise_addr_ipv6 = "fd00::1" tagged_addresses { vpn = "10.9.0.1" }"#;
    with_server(hcl, |server| {
        let config = server.get("/v1/agent/self")?.json()?["DebugConfig"].take();
        let node = server
            .get(&format!("/v1/catalog/node/{}", server.node()))?
            .json()?;

        assert_eq!(
            (&config["DNSDomain"], &config["Logging"]["LogLevel"]),
            (&json!("example"), &json!("debug"))
        );
        let own = "127.0.0.1";
        let tagged = json!({"lan": own, "lan_ipv4": own, "lan_ipv6": "fd00::1", "wan": own, "wan_ipv4": own, "vpn": "10.9.0.1"});
        assert_eq!(node["Node"]["TaggedAddresses"], tagged);
        Ok(())
    })
}

#[test]
fn request_for_a_namespace_a_peer_or_legacy_rules_changes_nothing() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul supports cluster peering");
    }
    let mut acl = AclServer::start()?;
    acl.admin_request(
        "PUT",
        "/v1/catalog/register",
        &json!({"Node": "n", "Address": "10.0.0.1"}),
    )?;
    let dump = |acl: &mut AclServer| {
        let lists = ["/v1/acl/policies", "/v1/acl/tokens", "/v1/catalog/node/n"];
        lists.map(|target| acl.admin_request("GET", target, &Value::Null).ok())
    };
    let before = dump(&mut acl);

    for (target, body, status) in [
        ("/v1/acl/policy?ns=team", json!({"Name": "p"}), 400),
        ("/v1/acl/policy", json!({"Name": "p", "Namespace": "team"}), 400),
        (
            "/v1/acl/token",
            json!({"Rules": r#"key "" { policy = "deny" }"#}),
            500,
        ),
        (
            "/v1/catalog/register",
            json!({"Node": "n", "Address": "10.0.0.2", "PeerName": "other"}),
            400,
        ),
        (
            "/v1/catalog/deregister",
            json!({"Node": "n", "PeerName": "other"}),
            400,
        ),
    ] {
        let response = acl.request(MANAGEMENT_TOKEN, "PUT", target, &body.to_string())?;
        ensure!(
            response.status == status,
            "{target} {body}: {} {}",
            response.status,
            response.text()
        );
    }

    assert_eq!(dump(&mut acl), before);
    Ok(())
}

#[test]
fn check_for_an_unknown_service_gets_consuls_error() -> Result<()> {
    let mut acl = AclServer::start()?;
    let (token, _) = acl.create_token("web", r#"service "web" { policy = "write" }"#)?;
    acl.admin_request(
        "PUT",
        "/v1/catalog/register",
        &json!({"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "db"}}),
    )?;

    for (node, service) in [("n", "unknown"), ("N", "unknown"), ("n", "DB")] {
        let body = json!({"Node": node, "Address": "10.0.0.1", "Check": {"Name": "c", "ServiceID": service}});
        let response = acl.request(&token, "PUT", "/v1/catalog/register", &body.to_string())?;

        let expected = format!("Unknown service ID '{service}' for check ID 'c'");
        assert_eq!((response.status, response.text()), (500, expected), "{node}");
    }
    Ok(())
}
