//! Templates cannot multiply the size of a request.

use anyhow::{Result, ensure};
use lictor_tests::{Response, Server, is_consul, skip};
use serde_json::{Value, json};

use crate::acl::{AclServer, MANAGEMENT_TOKEN};
use crate::auth_methods::stub_identity_provider::{JwtSigner, now};

fn create_query(server: &Server, query: &Value) -> Result<Response> {
    server
        .client()
        .request("POST", "/v1/query", &[], query.to_string().as_bytes())
}

fn ensure_exceeds_limit(response: &Response) -> Result<()> {
    let (status, length) = (response.status, response.body.len());
    let is_rejected = status >= 400 && response.text().contains("limit");
    ensure!(
        is_rejected,
        "status {status} with {length} bytes: {:.200}",
        response.text()
    );
    Ok(())
}

#[test]
fn prepared_query_template_output_is_bounded_across_fields() -> Result<()> {
    if is_consul()? {
        return skip("Consul does not limit the output of templates");
    }
    let server = Server::start()?;
    for (name, variable) in [("full", "${name.full}"), ("group", "${match(1)}")] {
        let template = json!({"Type": "name_prefix_match", "Regexp": "(.*)"});
        let service = json!({"Service": "web", "Tags": vec![variable; 200]});
        let query = json!({"Name": name, "Template": template, "Service": service});
        ensure!(create_query(&server, &query)?.status == 200);

        ensure!(server.get(&format!("/v1/query/{name}-a/explain"))?.status == 200);
        for verb in ["explain", "execute"] {
            ensure_exceeds_limit(&server.get(&format!("/v1/query/{name}{}/{verb}", "a".repeat(1000)))?)?;
        }
    }
    Ok(())
}

#[test]
fn capture_groups_count_towards_the_size_of_a_regular_expression() -> Result<()> {
    if is_consul()? {
        return skip("this test covers a limit of Lictor");
    }
    let server = Server::start()?;
    let create = |groups: usize| {
        let template = json!({"Type": "name_prefix_match", "Regexp": "(a)".repeat(groups)});
        let query =
            json!({"Name": format!("q{groups}"), "Template": template, "Service": {"Service": "web"}});
        create_query(&server, &query)
    };

    ensure!(create(50)?.status == 200);
    let response = create(1000)?;

    ensure!(
        response.text().contains("Bad Regexp"),
        "{} {}",
        response.status,
        response.text()
    );
    Ok(())
}

#[test]
fn claims_in_bind_names_and_token_names_are_bounded() -> Result<()> {
    if is_consul()? {
        return skip("Consul does not limit the output of templates");
    }
    let mut acl_server = AclServer::start()?;
    let signer = JwtSigner::new("k1")?;
    let config = json!({"JWTValidationPubKeys": [signer.pem], "ClaimMappings": {"sub": "user"}});
    let repeated = "${value.user}".repeat(20);
    for (name, bind_name, token_name) in [("token", "web", &repeated[..]), ("bind", &repeated, "")] {
        let method = json!({"Name": name, "Type": "jwt", "Config": config, "TokenNameFormat": token_name});
        acl_server.admin_request("PUT", "/v1/acl/auth-method", &method)?;
        let rule = json!({"AuthMethod": name, "BindType": "service", "BindName": bind_name});
        acl_server.admin_request("PUT", "/v1/acl/binding-rule", &rule)?;
        let mut login = |user: &str| {
            let bearer = signer.sign(&json!({"sub": user, "exp": now()? + 600, "iat": now()? - 5}))?;
            let body = json!({"AuthMethod": name, "BearerToken": bearer});
            acl_server.request("", "POST", "/v1/acl/login", &body.to_string())
        };

        ensure!(login("bob")?.status == 200);
        ensure_exceeds_limit(&login(&"b".repeat(1000))?)?;
    }
    Ok(())
}

#[test]
fn name_in_templated_policy_is_bounded() -> Result<()> {
    if is_consul()? {
        return skip("Consul 1.14 has no templated policies");
    }
    let mut acl_server = AclServer::start()?;
    for path in ["/v1/acl/token", "/v1/acl/role"] {
        let body = |length| {
            let variables = json!({"Name": "a".repeat(length)});
            let templates = json!([{"TemplateName": "builtin/service", "TemplateVariables": variables}]);
            let mut body = json!({"TemplatedPolicies": templates});
            if path.ends_with("role") {
                body["Name"] = json!(format!("r{length}"));
            }
            body
        };

        acl_server.admin_request("PUT", path, &body(256))?;
        ensure_exceeds_limit(&acl_server.request(MANAGEMENT_TOKEN, "PUT", path, &body(257).to_string())?)?;
    }
    Ok(())
}
