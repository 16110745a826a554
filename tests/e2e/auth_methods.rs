//! ACL auth methods (JWT, Kubernetes and OIDC): only a verified identity can log in and get a token.

pub(crate) mod stub_identity_provider;

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Client, Response, binary, free_port, is_consul, skip, wait_until};
use serde_json::{Value, json};

use self::stub_identity_provider::{JwtSigner, StubServer, now};
use crate::acl::{AclServer, MANAGEMENT_TOKEN, TIMEOUT};

/// Returns the `SecretID` of a token.
fn secret_id(token: &Value) -> String {
    token["SecretID"].as_str().unwrap_or_default().to_owned()
}

impl AclServer {
    fn put_auth_method(&mut self, name: &str, kind: &str, config: &Value) -> Result<Value> {
        let method = json!({ "Name": name, "Type": kind, "Config": config, "MaxTokenTTL": "1h" });
        self.admin_request("PUT", "/v1/acl/auth-method", &method)
    }

    fn put_binding_rule(&mut self, method: &str, kind: &str, name: &str, selector: &str) -> Result<Value> {
        let rule = json!({ "AuthMethod": method, "BindType": kind, "BindName": name, "Selector": selector });
        self.admin_request("PUT", "/v1/acl/binding-rule", &rule)
    }

    fn login(&mut self, method: &str, bearer: &str) -> Result<Response> {
        let body = json!({ "AuthMethod": method, "BearerToken": bearer, "Meta": { "a": "b" } });
        self.request("", "POST", "/v1/acl/login", &body.to_string())
    }

    /// Runs a CLI command against this server.
    fn command(&self, args: &[&str]) -> Result<Output> {
        let server = self.server.http_addr().to_string();
        Ok(Command::new(binary()?)
            .args(args)
            .env("CONSUL_HTTP_ADDR", server)
            .output()?)
    }
}

/// Returns JWT claims that are currently valid, extended or overridden by `overrides`.
fn claims(overrides: &Value) -> Result<Value> {
    let mut claims =
        json!({ "iss": "issuer", "aud": "lictor", "sub": "bob", "exp": now()? + 600, "iat": now()? - 5 });
    if let (Some(claims), Some(overrides)) = (claims.as_object_mut(), overrides.as_object()) {
        claims.extend(overrides.clone());
    }
    Ok(claims)
}

#[test]
fn jwt_login_grants_permissions_from_binding_rules() -> Result<()> {
    let mut acl_server = AclServer::start()?;
    let signer = JwtSigner::new("k1")?;
    let config = json!({
        "JWTValidationPubKeys": [signer.pem], "BoundIssuer": "issuer", "BoundAudiences": ["lictor"],
        "ClaimMappings": { "sub": "user", "/org/unit": "unit" }, "ListClaimMappings": { "groups": "groups" },
    });
    acl_server.put_auth_method("sso", "jwt", &config)?;
    let role = json!({ "Name": "ops", "NodeIdentities": [{ "NodeName": "n", "Datacenter": "dc1" }] });
    acl_server.admin_request("PUT", "/v1/acl/role", &role)?;
    let is_bob = r#"value.user == bob and "a" in list.groups"#;
    acl_server.put_binding_rule("sso", "service", "${value.user}-${value.unit}", is_bob)?;
    acl_server.put_binding_rule("sso", "role", "ops", r#""ops" in list.groups"#)?;
    let bearer = signer.sign(&claims(&json!({ "org": { "unit": "Shop" }, "groups": ["a"] }))?)?;

    let response = acl_server.login("sso", &bearer)?;

    ensure!(response.status == 200, "{} {}", response.status, response.text());
    let token = response.json()?;
    ensure!(
        token["ServiceIdentities"] == json!([{ "ServiceName": "bob-shop" }]),
        "{token}"
    );
    ensure!(token["Roles"].is_null() && token["AuthMethod"] == "sso" && token["Local"] == true);
    ensure!(
        token["Description"] == r#"token created via login: {"a":"b"}"#,
        "{token}"
    );
    ensure!(token["ExpirationTime"].is_string(), "{token}");
    let secret = secret_id(&token);
    let register = |name: &str| json!({ "Name": name }).to_string();
    let path = "/v1/agent/service/register";
    ensure!(
        acl_server
            .request(&secret, "PUT", path, &register("bob-shop"))?
            .status
            == 200
    );
    ensure!(
        acl_server
            .request(&secret, "PUT", path, &register("other"))?
            .status
            == 403
    );

    // A valid identity that matches no binding rule is denied.
    let bearer = signer.sign(&claims(&json!({ "sub": "eve", "groups": ["a"] }))?)?;
    let rejected = acl_server.login("sso", &bearer)?;
    ensure!(
        rejected.status == 403 && rejected.text() == "Permission denied",
        "{}",
        rejected.text()
    );

    ensure!(
        acl_server
            .request(MANAGEMENT_TOKEN, "POST", "/v1/acl/logout", "")?
            .status
            == 403
    );
    ensure!(
        acl_server
            .request(&secret, "POST", "/v1/acl/logout", "")?
            .is_true()
    );
    ensure!(acl_server.request(&secret, "POST", "/v1/acl/logout", "")?.status == 403);
    Ok(())
}

#[test]
fn login_with_invalid_jwt_is_rejected() -> Result<()> {
    let mut acl_server = AclServer::start()?;
    let (signer, other) = (JwtSigner::new("k1")?, JwtSigner::new("k1")?);
    let config = json!({ "JWTValidationPubKeys": [signer.pem], "BoundIssuer": "issuer", "BoundAudiences": ["lictor"] });
    acl_server.put_auth_method("sso", "jwt", &config)?;
    acl_server.put_binding_rule("sso", "service", "web", "")?;
    let valid_claims = claims(&json!({}))?;
    ensure!(acl_server.login("sso", &signer.sign(&valid_claims)?)?.status == 200);
    let unsigned = |head: &Value| {
        format!(
            "{}.{}.",
            stub_identity_provider::encode(head.to_string()),
            stub_identity_provider::encode(valid_claims.to_string())
        )
    };

    for (case, bearer) in [
        ("empty bearer token", String::new()),
        ("malformed token", "x".to_owned()),
        ("token with alg=none", unsigned(&json!({ "alg": "none" }))),
        (
            "token with an empty signature",
            unsigned(&json!({ "alg": "ES256" })),
        ),
        ("token signed with another key", other.sign(&valid_claims)?),
        (
            "expired token",
            signer.sign(&claims(&json!({ "exp": now()? - 600, "iat": 5 }))?)?,
        ),
        (
            "token that is not yet valid",
            signer.sign(&claims(&json!({ "nbf": now()? + 600 }))?)?,
        ),
        (
            "token for another audience",
            signer.sign(&claims(&json!({ "aud": "other" }))?)?,
        ),
        (
            "token from another issuer",
            signer.sign(&claims(&json!({ "iss": "other" }))?)?,
        ),
    ] {
        let response = acl_server.login("sso", &bearer)?;
        ensure!(
            response.status == 500,
            "{case}: {} {}",
            response.status,
            response.text()
        );
    }
    let unknown = acl_server.login("nope", &signer.sign(&valid_claims)?)?;
    ensure!(unknown.status == 403 && unknown.text().contains("auth method \"nope\" not found"));
    let tokens = acl_server.admin_request("GET", "/v1/acl/tokens?authmethod=sso", &Value::Null)?;
    ensure!(tokens.as_array().is_some_and(|all| all.len() == 1), "{tokens}");
    // Deleting an auth method also deletes its tokens and binding rules.
    acl_server.admin_request("DELETE", "/v1/acl/auth-method/sso", &Value::Null)?;
    ensure!(
        acl_server
            .request(&secret_id(&tokens[0]), "GET", "/v1/acl/token/self", "")?
            .status
            == 403
    );
    ensure!(acl_server.admin_request("GET", "/v1/acl/binding-rules", &Value::Null)? == json!([]));
    Ok(())
}

/// Tokens from an issuer found through discovery are validated by other code than those with configured keys.
#[test]
fn login_with_invalid_id_token_is_rejected() -> Result<()> {
    let mut acl_server = AclServer::start()?;
    let (signer, other) = (JwtSigner::new("k1")?, JwtSigner::new("k1")?);
    let jwk = signer.jwk();
    // One document serves as both the discovery document and the key set.
    let stub = StubServer::start(move |_, head, _| {
        let head = head.to_lowercase();
        let host = head.lines().find_map(|line| line.strip_prefix("host: "));
        let url = format!("http://{}", host.unwrap_or_default());
        (200, json!({ "issuer": url, "jwks_uri": url, "keys": [jwk] }))
    })?;
    let config =
        json!({ "OIDCDiscoveryURL": stub.url, "BoundAudiences": ["lictor"], "JWTSupportedAlgs": ["ES256"] });
    acl_server.put_auth_method("sso", "jwt", &config)?;
    acl_server.put_binding_rule("sso", "service", "web", "")?;

    for (signer, overrides, status) in [
        (&signer, json!({ "iss": stub.url }), 200),
        (&other, json!({ "iss": stub.url }), 500),
        (&signer, json!({ "iss": "other" }), 500),
        (&signer, json!({ "iss": stub.url, "aud": "other" }), 500),
        (&signer, json!({ "iss": stub.url, "exp": now()? - 600 }), 500),
        (&signer, json!({ "iss": stub.url, "nbf": now()? + 600 }), 500),
    ] {
        let response = acl_server.login("sso", &signer.sign(&claims(&overrides)?)?)?;
        ensure!(
            response.status == status,
            "{overrides}: {} {}",
            response.status,
            response.text()
        );
    }
    Ok(())
}

#[test]
fn jwks_rotation_takes_effect_and_jwks_outage_fails_logins() -> Result<()> {
    if is_consul()? {
        return skip("Consul keeps accepting keys that were removed from the JWKS");
    }
    let mut acl_server = AclServer::start()?;
    let signers = Arc::new([
        JwtSigner::new("k1")?,
        JwtSigner::new("k2")?,
        JwtSigner::new("k3")?,
    ]);
    let published = Arc::new(Mutex::new(Some(0)));
    let (keys, published_now) = (Arc::clone(&signers), Arc::clone(&published));
    let stub = StubServer::start(move |_, _, _| {
        match *published_now.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(at) => (200, json!({ "keys": [{ "kty": "new" }, keys[at].jwk()] })),
            None => (503, json!("secret words")),
        }
    })?;
    let publish = |at| *published.lock().unwrap_or_else(PoisonError::into_inner) = at;
    acl_server.put_auth_method(
        "sso",
        "jwt",
        &json!({ "JWKSURL": stub.url, "BoundAudiences": ["lictor"] }),
    )?;
    acl_server.put_binding_rule("sso", "service", "web", "")?;
    let bearers = signers.iter().map(|signer| signer.sign(&claims(&json!({}))?));
    let bearers = bearers.collect::<Result<Vec<_>>>()?;
    ensure!(acl_server.login("sso", &bearers[0])?.status == 200);
    ensure!(acl_server.login("sso", &bearers[1])?.status == 500);

    publish(Some(1));
    // The server fetches the JWKS at most once per second.
    wait_until("the new signing key to be accepted", TIMEOUT, || {
        Ok((acl_server.login("sso", &bearers[1])?.status == 200).then_some(()))
    })?;
    ensure!(
        acl_server.login("sso", &bearers[0])?.status == 500,
        "a key that was removed from the JWKS is still accepted"
    );

    publish(None);
    wait_until("the login error to report the JWKS outage", TIMEOUT, || {
        let response = acl_server.login("sso", &bearers[2])?;
        ensure!(
            response.status == 500 && !response.text().contains("secret words"),
            "{}",
            response.text()
        );
        Ok(response.text().contains("503").then_some(()))
    })?;
    let config = json!({ "Name": "down", "Type": "jwt", "Config": { "JWKSURL": stub.url } });
    let rejected = acl_server.request(
        MANAGEMENT_TOKEN,
        "PUT",
        "/v1/acl/auth-method",
        &config.to_string(),
    )?;
    ensure!(
        rejected.text().contains("error checking JWKSURL"),
        "{}",
        rejected.text()
    );
    Ok(())
}

#[test]
fn kubernetes_login_verifies_service_account_with_api_server() -> Result<()> {
    let mut acl_server = AclServer::start()?;
    let signer = JwtSigner::new("k1")?;
    let (own, pod) = (
        signer.sign(&json!({ "sub": "own" }))?,
        signer.sign(&json!({ "sub": "pod" }))?,
    );
    let (own_token, pod_token) = (own.clone(), pod.clone());
    let stub = StubServer::with_tls(move |route, head, body| {
        if !head.contains(&format!("Bearer {own_token}")) {
            return (
                401,
                json!({ "kind": "Status", "apiVersion": "v1", "message": "Unauthorized", "code": 401 }),
            );
        }
        let is_pod_token =
            serde_json::from_str::<Value>(body).is_ok_and(|review| review["spec"]["token"] == *pod_token);
        match route {
            "POST /apis/authentication.k8s.io/v1/tokenreviews" if is_pod_token => (
                201,
                json!({
                    "kind": "TokenReview", "apiVersion": "authentication.k8s.io/v1",
                    "status": { "authenticated": true, "user": { "username": "system:serviceaccount:shop:web", "uid": "u" } },
                }),
            ),
            "POST /apis/authentication.k8s.io/v1/tokenreviews" => (
                201,
                json!({ "kind": "TokenReview", "apiVersion": "authentication.k8s.io/v1", "status": {} }),
            ),
            "GET /api/v1/namespaces/shop/serviceaccounts/web" => (
                200,
                json!({
                    "kind": "ServiceAccount", "apiVersion": "v1",
                    "metadata": { "annotations": { "consul.hashicorp.com/service-name": "front" } },
                }),
            ),
            _ => (
                404,
                json!({ "kind": "Status", "apiVersion": "v1", "message": route, "code": 404 }),
            ),
        }
    })?;
    let config = |pem: &str| json!({ "Host": stub.url, "CACert": pem, "ServiceAccountJWT": own });
    acl_server.put_auth_method("pods", "kubernetes", &config(&stub.pem))?;
    let in_shop = "serviceaccount.namespace == shop and serviceaccount.uid == u";
    acl_server.put_binding_rule("pods", "service", "k8s-${serviceaccount.name}", in_shop)?;

    let response = acl_server.login("pods", &pod)?;
    ensure!(response.status == 200, "{}", response.text());
    ensure!(response.json()?["ServiceIdentities"] == json!([{ "ServiceName": "k8s-front" }]));
    let rejected = acl_server.login("pods", &own)?;
    ensure!(
        rejected.text() == "lookup failed: service account jwt not valid",
        "{}",
        rejected.text()
    );

    // An API server whose certificate does not match `CACert` is not trusted.
    let other = StubServer::with_tls(|_, _, _| (500, Value::Null))?;
    acl_server.put_auth_method("pods", "kubernetes", &config(&other.pem))?;
    let rejected = acl_server.login("pods", &pod)?;
    ensure!(
        rejected.status == 500 && rejected.text().contains("certificate"),
        "{}",
        rejected.text()
    );
    Ok(())
}

#[test]
fn cli_logs_in_and_out() -> Result<()> {
    let mut acl_server = AclServer::start()?;
    let signer = JwtSigner::new("k1")?;
    acl_server.put_auth_method(
        "sso",
        "jwt",
        &json!({ "JWTValidationPubKeys": [signer.pem], "BoundAudiences": ["lictor"] }),
    )?;
    acl_server.put_binding_rule("sso", "service", "web", "")?;
    let dir = acl_server.server.temp_dir().to_owned();
    let (bearer, sink) = (dir.join("bearer"), dir.join("token"));
    std::fs::write(&bearer, signer.sign(&claims(&json!({}))?)? + "\n")?;
    let (bearer, sink) = (bearer.display().to_string(), sink.display().to_string());
    let (bearer, sink_flag) = (
        format!("-bearer-token-file={bearer}"),
        format!("-token-sink-file={sink}"),
    );

    let output = acl_server.command(&["login", "-method=sso", &bearer, &sink_flag, "-meta", "host=a"])?;
    ensure!(output.status.success() && output.stdout.is_empty(), "{output:?}");
    let token = std::fs::read_to_string(&sink)?;
    let token_info = acl_server
        .request(&token, "GET", "/v1/acl/token/self", "")?
        .json()?;
    ensure!(
        token_info["Description"] == r#"token created via login: {"host":"a"}"#,
        "{token_info}"
    );

    let token_file_flag = format!("-token-file={sink}");
    ensure!(
        acl_server
            .command(&["logout", &token_file_flag])?
            .status
            .success()
    );
    let again = acl_server.command(&["logout", &token_file_flag])?;
    let stderr = String::from_utf8_lossy(&again.stderr).into_owned();
    ensure!(
        stderr.trim() == "Error destroying token: Unexpected response code: 403 (ACL not found)",
        "{stderr}"
    );
    Ok(())
}

/// Runs `lictor login -type=oidc`. `browse` simulates the browser: it takes the authorization URL and returns
/// the callback URL.
fn oidc_login(
    acl_server: &AclServer,
    browse: impl FnOnce(&str) -> Result<String>,
) -> Result<(Output, String)> {
    let sink = acl_server.server.temp_dir().join("token");
    let mut program = Command::new(binary()?)
        .args([
            "login",
            "-type=oidc",
            "-method=sso",
            "-oidc-callback-listen-addr=127.0.0.1:0",
        ])
        .arg(format!("-token-sink-file={}", sink.display()))
        .env("CONSUL_HTTP_ADDR", acl_server.server.http_addr().to_string())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(
        program
            .stdout
            .take()
            .context("the login command has no stdout pipe")?,
    )
    .lines();
    let url_to_open =
        lines.find_map(|line| Some(line.ok()?.trim().to_owned()).filter(|line| line.starts_with("http")));
    if let Some(url_to_open) = url_to_open {
        let callback_url = browse(&url_to_open)?;
        let (address, target) = callback_url
            .strip_prefix("http://")
            .and_then(|rest| rest.split_once('/'))
            .context("the callback URL is malformed")?;
        let mut browser = Client::new(address.parse()?).with_timeout(TIMEOUT);
        ensure!(browser.get("/favicon.ico")?.status == 404);
        let mut browser = Client::new(address.parse()?).with_timeout(TIMEOUT);
        browser.get(&format!("/{target}"))?;
    }
    let output = program.wait_with_output()?;
    Ok((output, std::fs::read_to_string(&sink).unwrap_or_default()))
}

/// Returns a field from a form body or a URL's query string.
fn field(text: &str, name: &str) -> String {
    let fields = text.rsplit('?').next().unwrap_or_default().split('&');
    let value = fields
        .filter_map(|field| field.split_once('='))
        .find(|(found, _)| *found == name);
    let value = value.map_or("", |(_, value)| value);
    value.replace("%3A", ":").replace("%2F", "/")
}

/// Starts a stub OIDC provider that authenticates the user `bob`. Its ID tokens carry the current value of
/// `nonce`.
fn start_stub_provider(nonce: Arc<Mutex<String>>) -> Result<StubServer> {
    let signer = JwtSigner::new("k1")?;
    StubServer::start(move |route, head, body| {
        let host = head.lines().find_map(|line| line.strip_prefix("host: "));
        let url = format!("http://{}", host.unwrap_or_default());
        match route {
            "GET /.well-known/openid-configuration" => (
                200,
                json!({
                    "issuer": url, "jwks_uri": format!("{url}/keys"), "authorization_endpoint": format!("{url}/auth"),
                    "token_endpoint": format!("{url}/token"), "userinfo_endpoint": format!("{url}/info"),
                }),
            ),
            "GET /keys" => (200, json!({ "keys": [signer.jwk()] })),
            "POST /token"
                if body.contains("code=good&code_verifier=")
                    && head.contains("Basic bGljdG9yOmEtc2VjcmV0") =>
            {
                let nonce = nonce.lock().unwrap_or_else(PoisonError::into_inner).clone();
                let token =
                    claims(&json!({ "iss": url, "nonce": nonce })).and_then(|claims| signer.sign(&claims));
                (
                    200,
                    json!({ "id_token": token.unwrap_or_default(), "access_token": "at" }),
                )
            }
            "GET /info" if head.contains("Bearer at") => (200, json!({ "sub": "bob", "email": "bob" })),
            _ => (400, Value::Null),
        }
    })
}

#[test]
fn oidc_login_works_with_stub_provider() -> Result<()> {
    if is_consul()? {
        return skip("OIDC login requires Consul Enterprise");
    }
    let mut acl_server = AclServer::start()?;
    let nonce = Arc::new(Mutex::new(String::new()));
    let stub = start_stub_provider(Arc::clone(&nonce))?;
    let config = json!({
        "OIDCDiscoveryURL": stub.url, "OIDCClientID": "lictor", "OIDCClientSecret": "a-secret",
        "AllowedRedirectURIs": ["http://127.0.0.1:8550/oidc/callback"], "ClaimMappings": { "email": "mail" },
    });
    acl_server.put_auth_method("sso", "oidc", &config)?;
    acl_server.put_binding_rule("sso", "service", "of-${value.mail}", "")?;
    let visit = |url_to_open: &str, code: &str, login: &str| {
        *nonce.lock().unwrap_or_else(PoisonError::into_inner) = field(url_to_open, "nonce") + login;
        Ok(format!(
            "{}?code={code}&state={}",
            field(url_to_open, "redirect_uri"),
            field(url_to_open, "state")
        ))
    };

    let (output, token) = oidc_login(&acl_server, |url_to_open| visit(url_to_open, "good", ""))?;
    ensure!(output.status.success(), "{output:?}");
    let token_info = acl_server
        .request(&token, "GET", "/v1/acl/token/self", "")?
        .json()?;
    ensure!(
        token_info["ServiceIdentities"] == json!([{ "ServiceName": "of-bob" }]),
        "{token_info}"
    );

    let (output, _) = oidc_login(&acl_server, |url_to_open| visit(url_to_open, "bad", ""))?;
    ensure!(
        !output.status.success(),
        "a login with an unknown authorization code should fail"
    );
    let (output, _) = oidc_login(&acl_server, |url_to_open| {
        visit(url_to_open, "good", "of another")
    })?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(
        stderr.contains("Invalid ID token nonce"),
        "the authorization code of another login should be rejected: {stderr}"
    );

    let auth_url_request =
        json!({ "AuthMethod": "sso", "RedirectURI": "https://evil.example/oidc/callback" }).to_string();
    let rejected = acl_server.request("", "POST", "/v1/acl/oidc/auth-url", &auth_url_request)?;
    ensure!(
        rejected.text().contains("unauthorized redirect_uri"),
        "{}",
        rejected.text()
    );
    Ok(())
}

/// Tests OIDC login against a real provider instead of a stub. Install the provider with
/// `scripts/install-deps browser`.
#[test]
#[ignore = "needs the OIDC provider; run `scripts/install-deps browser`"]
fn oidc_login_works_with_real_provider() -> Result<()> {
    let dir = lictor_tests::repository_path("tests/oidc-provider");
    if is_consul()? {
        return skip("OIDC login requires Consul Enterprise");
    }
    if !dir.join("node_modules/oidc-provider").is_dir() {
        return skip("needs the OIDC provider; run `scripts/install-deps browser`");
    }
    let mut acl_server = AclServer::start()?;
    let port = free_port()?;
    let _issuer = ProviderProcess(
        Command::new("node")
            .arg(dir.join("provider.mjs"))
            .arg(port.to_string())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?,
    );
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    wait_until("the OIDC provider to accept connections", TIMEOUT, || {
        Ok(TcpStream::connect(address).ok())
    })?;
    let config = json!({
        "OIDCDiscoveryURL": format!("http://{address}"), "OIDCClientID": "lictor",
        "OIDCClientSecret": "a-secret-of-some-length", "OIDCScopes": ["groups"],
        "AllowedRedirectURIs": ["http://127.0.0.1/oidc/callback"],
        "ClaimMappings": { "sub": "user" }, "ListClaimMappings": { "groups": "groups" },
    });
    acl_server.put_auth_method("sso", "oidc", &config)?;
    acl_server.put_binding_rule("sso", "service", "of-${value.user}", r#""ops" in list.groups"#)?;

    let (output, token) = oidc_login(&acl_server, |url_to_open| follow_redirects(url_to_open, address))?;

    ensure!(output.status.success(), "{output:?}");
    let token_info = acl_server
        .request(&token, "GET", "/v1/acl/token/self", "")?
        .json()?;
    ensure!(
        token_info["ServiceIdentities"] == json!([{ "ServiceName": "of-bob" }]),
        "{token_info}"
    );
    Ok(())
}

/// An OIDC provider process, killed on drop.
struct ProviderProcess(Child);

impl Drop for ProviderProcess {
    fn drop(&mut self) {
        // Ignore errors, because the process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Follows redirects, with cookies, until one points away from the server at `address`. Returns that URL.
fn follow_redirects(url_to_open: &str, address: SocketAddr) -> Result<String> {
    let origin = format!("http://{address}");
    let mut cookies = BTreeMap::new();
    let mut to = url_to_open.to_owned();
    for _ in 0..10 {
        let Some(target) = to
            .strip_prefix(&origin)
            .or_else(|| to.starts_with('/').then_some(&to))
        else {
            return Ok(to);
        };
        let cookie = cookies.iter().map(|(name, value)| format!("{name}={value}"));
        let cookie = cookie.collect::<Vec<_>>().join("; ");
        let request = format!("GET {target} HTTP/1.1\r\nHost: {address}\r\nCookie: {cookie}\r\n\r\n");
        let response = Client::new(address).send_raw(request.as_bytes())?;
        for (name, value) in &response.headers {
            if name.eq_ignore_ascii_case("set-cookie")
                && let Some((name, value)) = value.split(';').next().and_then(|pair| pair.split_once('='))
            {
                cookies.insert(name.to_owned(), value.to_owned());
            }
        }
        response
            .header("Location")
            .context("the OIDC provider's response is not a redirect")?
            .clone_into(&mut to);
    }
    anyhow::bail!("too many redirects, the last to {to}")
}

#[test]
fn templated_policies_are_listed_and_previewed() -> Result<()> {
    if is_consul()? {
        return skip("Consul 1.14 has no templated policies");
    }
    let mut acl_server = AclServer::start()?;
    let all = acl_server.admin_request("GET", "/v1/acl/templated-policies", &Value::Null)?;
    ensure!(all.as_object().is_some_and(|all| all.len() == 6), "{all}");
    let path = "/v1/acl/templated-policy/preview/builtin/service";

    let preview = acl_server.admin_request("POST", path, &json!({ "Name": "web" }))?;

    let rules = preview["Rules"].as_str().unwrap_or_default();
    ensure!(rules.contains(r#"service "web" { policy = "write" }"#), "{rules}");
    acl_server.admin_request("PUT", "/v1/acl/policy", &json!({ "Name": "web", "Rules": rules }))?;
    ensure!(acl_server.request(MANAGEMENT_TOKEN, "POST", path, "{}")?.status == 400);
    Ok(())
}
