//! Requests that Consul accepts with ACLs enabled, in forms that are easy to reject by mistake.

use anyhow::{Result, ensure};
use lictor_tests::run_binary;
use serde_json::{Value, json};

use crate::acl::{AclServer, MANAGEMENT_TOKEN};

const PUBLIC_KEY: &str = "-----BEGIN PUBLIC KEY-----
MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAElPZBFyaXAeERQTg9e0eq5oo8Gr1c
vgk7RgZWmxLBgJEAqd6/7OpZHVsSrF+bX1UREBZ2wCVpZUdX111BshZ1+A==
-----END PUBLIC KEY-----";

/// A client that gets 404 registers its service again, as `RabbitMQ` does. After a 403 it gives up.
#[test]
fn unknown_check_or_service_is_not_found_for_a_service_token() -> Result<()> {
    let mut server = AclServer::start()?;
    let (token, _) = server.create_token("web", r#"service "web" { policy = "write" }"#)?;

    for (target, body) in [
        ("check/pass/web", ""),
        ("check/warn/web", ""),
        ("check/fail/web", ""),
        ("check/update/web", r#"{"Status": "passing"}"#),
        ("check/deregister/web", ""),
        ("service/deregister/web", ""),
        ("service/maintenance/web?enable=true", ""),
    ] {
        let response = server.request(&token, "PUT", &format!("/v1/agent/{target}"), body)?;
        ensure!(response.status == 404, "{target}: {}", response.text());
    }
    Ok(())
}

#[test]
fn cli_accepts_the_names_of_builtin_objects_as_ids() -> Result<()> {
    let server = AclServer::start()?;
    let address = format!("-http-addr={}", server.server.http_addr());
    let token = format!("-token={MANAGEMENT_TOKEN}");

    for (command, expected) in [
        (
            ["token", "create", "-policy-id=global-management"],
            "0001 - global-management",
        ),
        (["policy", "read", "-id=global-management"], "0001"),
        (["token", "read", "-id=anonymous"], "Anonymous Token"),
    ] {
        let output = run_binary(&[&["acl"], &command[..], &[&*address, &*token]].concat())?;
        ensure!(
            String::from_utf8_lossy(&output.stdout).contains(expected),
            "{command:?}: {output:?}"
        );
    }
    Ok(())
}

#[test]
fn regular_expressions_have_the_syntax_of_go() -> Result<()> {
    let mut server = AclServer::start()?;
    let service = json!({"Name": "web", "Meta": {"path": "/users/{id}"}});
    server.admin_request("PUT", "/v1/agent/service/register", &service)?;
    let config = json!({"JWTValidationPubKeys": [PUBLIC_KEY], "ClaimMappings": {"sub": "user"}});
    let method = json!({"Name": "m", "Type": "jwt", "Config": config});
    server.admin_request("PUT", "/v1/acl/auth-method", &method)?;

    let rule = json!({"AuthMethod": "m", "BindType": "role", "BindName": "r", "Selector": "value.user matches `^{id}$`"});
    server.admin_request("PUT", "/v1/acl/binding-rule", &rule)?;
    let template = json!({"Type": "name_prefix_match", "Regexp": "^q{id}$"});
    let query = json!({"Name": "q", "Template": template, "Service": {"Service": "web"}});
    server.admin_request("POST", "/v1/query", &query)?;
    server.admin_request("PUT", "/v1/event/fire/e?node=a%7Bid%7D", &Value::Null)?;
    let target = "/v1/agent/services?filter=Meta.path+matches+%60/%7Bid%7D%60";
    let found = server.admin_request("GET", target, &Value::Null)?;

    ensure!(found["web"].is_object(), "{found}");
    Ok(())
}
