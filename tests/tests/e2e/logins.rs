//! ACL auth methods (JWT, Kubernetes and OIDC): only a verified identity can log in and get a token.

mod issuer;

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Client, Response, binary, free_port, is_consul, until};
use serde_json::{Value, json};

use self::issuer::{Signer, Stub, now};
use crate::access::{Guarded, LONG, MANAGEMENT};
use crate::skip;

/// Returns the `SecretID` of a token.
fn secret(answer: &Value) -> String {
    answer["SecretID"].as_str().unwrap_or_default().to_owned()
}

impl Guarded {
    fn method(&mut self, name: &str, kind: &str, config: &Value) -> Result<Value> {
        let method = json!({ "Name": name, "Type": kind, "Config": config, "MaxTokenTTL": "1h" });
        self.manage("PUT", "/v1/acl/auth-method", &method)
    }

    fn bind(&mut self, method: &str, kind: &str, name: &str, selector: &str) -> Result<Value> {
        let rule = json!({ "AuthMethod": method, "BindType": kind, "BindName": name, "Selector": selector });
        self.manage("PUT", "/v1/acl/binding-rule", &rule)
    }

    fn login(&mut self, method: &str, bearer: &str) -> Result<Response> {
        let body = json!({ "AuthMethod": method, "BearerToken": bearer, "Meta": { "a": "b" } });
        self.call("", "POST", "/v1/acl/login", &body.to_string())
    }

    /// Runs a CLI command against this server.
    fn command(&self, args: &[&str]) -> Result<Output> {
        let server = self.server.http().to_string();
        Ok(Command::new(binary()?)
            .args(args)
            .env("CONSUL_HTTP_ADDR", server)
            .output()?)
    }
}

/// Returns JWT claims that are currently valid, extended or overridden by `overrides`.
fn claims(more: &Value) -> Result<Value> {
    let mut claims =
        json!({ "iss": "issuer", "aud": "lictor", "sub": "bob", "exp": now()? + 600, "iat": now()? - 5 });
    if let (Some(claims), Some(more)) = (claims.as_object_mut(), more.as_object()) {
        claims.extend(more.clone());
    }
    Ok(claims)
}

#[test]
fn whoever_shows_a_signed_token_gets_what_the_binding_rules_give() -> Result<()> {
    let mut guarded = Guarded::start()?;
    let signer = Signer::new("k1")?;
    let config = json!({
        "JWTValidationPubKeys": [signer.pem], "BoundIssuer": "issuer", "BoundAudiences": ["lictor"],
        "ClaimMappings": { "sub": "user", "/org/unit": "unit" }, "ListClaimMappings": { "groups": "groups" },
    });
    guarded.method("sso", "jwt", &config)?;
    let role = json!({ "Name": "ops", "NodeIdentities": [{ "NodeName": "n", "Datacenter": "dc1" }] });
    guarded.manage("PUT", "/v1/acl/role", &role)?;
    let is_bob = r#"value.user == bob and "a" in list.groups"#;
    guarded.bind("sso", "service", "${value.user}-${value.unit}", is_bob)?;
    guarded.bind("sso", "role", "ops", r#""ops" in list.groups"#)?;
    let bearer = signer.sign(&claims(&json!({ "org": { "unit": "Shop" }, "groups": ["a"] }))?)?;

    let answer = guarded.login("sso", &bearer)?;

    ensure!(answer.status == 200, "{} {}", answer.status, answer.text());
    let token = answer.json()?;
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
    let secret = secret(&token);
    let register = |name: &str| json!({ "Name": name }).to_string();
    let path = "/v1/agent/service/register";
    ensure!(guarded.call(&secret, "PUT", path, &register("bob-shop"))?.status == 200);
    ensure!(guarded.call(&secret, "PUT", path, &register("other"))?.status == 403);

    // A valid identity that matches no binding rule is denied.
    let bearer = signer.sign(&claims(&json!({ "sub": "eve", "groups": ["a"] }))?)?;
    let refused = guarded.login("sso", &bearer)?;
    ensure!(
        refused.status == 403 && refused.text() == "Permission denied",
        "{}",
        refused.text()
    );

    ensure!(guarded.call(MANAGEMENT, "POST", "/v1/acl/logout", "")?.status == 403);
    ensure!(guarded.call(&secret, "POST", "/v1/acl/logout", "")?.is_true());
    ensure!(guarded.call(&secret, "POST", "/v1/acl/logout", "")?.status == 403);
    Ok(())
}

#[test]
fn nobody_gets_in_with_a_token_that_is_not_good_now() -> Result<()> {
    let mut guarded = Guarded::start()?;
    let (signer, other) = (Signer::new("k1")?, Signer::new("k1")?);
    let config = json!({ "JWTValidationPubKeys": [signer.pem], "BoundIssuer": "issuer", "BoundAudiences": ["lictor"] });
    guarded.method("sso", "jwt", &config)?;
    guarded.bind("sso", "service", "web", "")?;
    let good = claims(&json!({}))?;
    ensure!(guarded.login("sso", &signer.sign(&good)?)?.status == 200);
    let unsigned = |head: &Value| {
        format!(
            "{}.{}.",
            issuer::encode(head.to_string()),
            issuer::encode(good.to_string())
        )
    };

    for (what, bearer) in [
        ("empty bearer token", String::new()),
        ("malformed token", "x".to_owned()),
        ("token with alg=none", unsigned(&json!({ "alg": "none" }))),
        (
            "token with an empty signature",
            unsigned(&json!({ "alg": "ES256" })),
        ),
        ("token signed with another key", other.sign(&good)?),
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
        let answer = guarded.login("sso", &bearer)?;
        ensure!(
            answer.status == 500,
            "{what}: {} {}",
            answer.status,
            answer.text()
        );
    }
    let unknown = guarded.login("nope", &signer.sign(&good)?)?;
    ensure!(unknown.status == 403 && unknown.text().contains("auth method \"nope\" not found"));
    let tokens = guarded.manage("GET", "/v1/acl/tokens?authmethod=sso", &Value::Null)?;
    ensure!(tokens.as_array().is_some_and(|all| all.len() == 1), "{tokens}");
    // Deleting an auth method also deletes its tokens and binding rules.
    guarded.manage("DELETE", "/v1/acl/auth-method/sso", &Value::Null)?;
    ensure!(
        guarded
            .call(&secret(&tokens[0]), "GET", "/v1/acl/token/self", "")?
            .status
            == 403
    );
    ensure!(guarded.manage("GET", "/v1/acl/binding-rules", &Value::Null)? == json!([]));
    Ok(())
}

#[test]
fn keys_that_an_issuer_changes_count_at_once_and_without_it_nobody_gets_in() -> Result<()> {
    if is_consul()? {
        return skip("Consul keeps accepting keys that were removed from the JWKS");
    }
    let mut guarded = Guarded::start()?;
    let signers = Arc::new([Signer::new("k1")?, Signer::new("k2")?, Signer::new("k3")?]);
    let published = Arc::new(Mutex::new(Some(0)));
    let (keys, published_now) = (Arc::clone(&signers), Arc::clone(&published));
    let stub =
        Stub::start(
            move |_, _, _| match *published_now.lock().unwrap_or_else(PoisonError::into_inner) {
                Some(at) => (200, json!({ "keys": [{ "kty": "new" }, keys[at].jwk()] })),
                None => (503, json!("secret words")),
            },
        )?;
    let publish = |at| *published.lock().unwrap_or_else(PoisonError::into_inner) = at;
    guarded.method(
        "sso",
        "jwt",
        &json!({ "JWKSURL": stub.url, "BoundAudiences": ["lictor"] }),
    )?;
    guarded.bind("sso", "service", "web", "")?;
    let bearers = signers.iter().map(|signer| signer.sign(&claims(&json!({}))?));
    let bearers = bearers.collect::<Result<Vec<_>>>()?;
    ensure!(guarded.login("sso", &bearers[0])?.status == 200);
    ensure!(guarded.login("sso", &bearers[1])?.status == 500);

    publish(Some(1));
    // The server fetches the JWKS at most once per second.
    until("the new signing key to be accepted", LONG, || {
        Ok((guarded.login("sso", &bearers[1])?.status == 200).then_some(()))
    })?;
    ensure!(
        guarded.login("sso", &bearers[0])?.status == 500,
        "a key that was removed from the JWKS is still accepted"
    );

    publish(None);
    until("the login error to report the JWKS outage", LONG, || {
        let answer = guarded.login("sso", &bearers[2])?;
        ensure!(
            answer.status == 500 && !answer.text().contains("secret words"),
            "{}",
            answer.text()
        );
        Ok(answer.text().contains("503").then_some(()))
    })?;
    let config = json!({ "Name": "down", "Type": "jwt", "Config": { "JWKSURL": stub.url } });
    let refused = guarded.call(MANAGEMENT, "PUT", "/v1/acl/auth-method", &config.to_string())?;
    ensure!(
        refused.text().contains("error checking JWKSURL"),
        "{}",
        refused.text()
    );
    Ok(())
}

#[test]
fn a_service_account_of_kubernetes_is_who_its_api_server_says() -> Result<()> {
    let mut guarded = Guarded::start()?;
    let signer = Signer::new("k1")?;
    let (own, pod) = (
        signer.sign(&json!({ "sub": "own" }))?,
        signer.sign(&json!({ "sub": "pod" }))?,
    );
    let (own_token, pod_token) = (own.clone(), pod.clone());
    let stub = Stub::with_tls(move |what, head, body| {
        if !head.contains(&format!("Bearer {own_token}")) {
            return (
                401,
                json!({ "kind": "Status", "apiVersion": "v1", "message": "Unauthorized", "code": 401 }),
            );
        }
        let of_pod =
            serde_json::from_str::<Value>(body).is_ok_and(|review| review["spec"]["token"] == *pod_token);
        match what {
            "POST /apis/authentication.k8s.io/v1/tokenreviews" if of_pod => (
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
                json!({ "kind": "Status", "apiVersion": "v1", "message": what, "code": 404 }),
            ),
        }
    })?;
    let config = |pem: &str| json!({ "Host": stub.url, "CACert": pem, "ServiceAccountJWT": own });
    guarded.method("pods", "kubernetes", &config(&stub.pem))?;
    let in_shop = "serviceaccount.namespace == shop and serviceaccount.uid == u";
    guarded.bind("pods", "service", "k8s-${serviceaccount.name}", in_shop)?;

    let answer = guarded.login("pods", &pod)?;
    ensure!(answer.status == 200, "{}", answer.text());
    ensure!(answer.json()?["ServiceIdentities"] == json!([{ "ServiceName": "k8s-front" }]));
    let refused = guarded.login("pods", &own)?;
    ensure!(
        refused.text() == "lookup failed: service account jwt not valid",
        "{}",
        refused.text()
    );

    // An API server whose certificate does not match `CACert` is not trusted.
    let other = Stub::with_tls(|_, _, _| (500, Value::Null))?;
    guarded.method("pods", "kubernetes", &config(&other.pem))?;
    let refused = guarded.login("pods", &pod)?;
    ensure!(
        refused.status == 500 && refused.text().contains("certificate"),
        "{}",
        refused.text()
    );
    Ok(())
}

#[test]
fn commands_log_in_and_out() -> Result<()> {
    let mut guarded = Guarded::start()?;
    let signer = Signer::new("k1")?;
    guarded.method(
        "sso",
        "jwt",
        &json!({ "JWTValidationPubKeys": [signer.pem], "BoundAudiences": ["lictor"] }),
    )?;
    guarded.bind("sso", "service", "web", "")?;
    let folder = guarded.server.temp_dir().to_owned();
    let (bearer, sink) = (folder.join("bearer"), folder.join("token"));
    std::fs::write(&bearer, signer.sign(&claims(&json!({}))?)? + "\n")?;
    let (bearer, sink) = (bearer.display().to_string(), sink.display().to_string());
    let (bearer, into) = (
        format!("-bearer-token-file={bearer}"),
        format!("-token-sink-file={sink}"),
    );

    let done = guarded.command(&["login", "-method=sso", &bearer, &into, "-meta", "host=a"])?;
    ensure!(done.status.success() && done.stdout.is_empty(), "{done:?}");
    let token = std::fs::read_to_string(&sink)?;
    let own = guarded.call(&token, "GET", "/v1/acl/token/self", "")?.json()?;
    ensure!(
        own["Description"] == r#"token created via login: {"host":"a"}"#,
        "{own}"
    );

    let shown = format!("-token-file={sink}");
    ensure!(guarded.command(&["logout", &shown])?.status.success());
    let again = guarded.command(&["logout", &shown])?;
    let said = String::from_utf8_lossy(&again.stderr).into_owned();
    ensure!(
        said.trim() == "Error destroying token: Unexpected response code: 403 (ACL not found)",
        "{said}"
    );
    Ok(())
}

/// Runs `lictor login -type=oidc`. `browse` simulates the browser: it takes the authorization URL and returns
/// the callback URL.
fn by_browser(guarded: &Guarded, browse: impl FnOnce(&str) -> Result<String>) -> Result<(Output, String)> {
    let sink = guarded.server.temp_dir().join("token");
    let mut program = Command::new(binary()?)
        .args([
            "login",
            "-type=oidc",
            "-method=sso",
            "-oidc-callback-listen-addr=127.0.0.1:0",
        ])
        .arg(format!("-token-sink-file={}", sink.display()))
        .env("CONSUL_HTTP_ADDR", guarded.server.http().to_string())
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
    let page =
        lines.find_map(|line| Some(line.ok()?.trim().to_owned()).filter(|line| line.starts_with("http")));
    if let Some(page) = page {
        let back = browse(&page)?;
        let (address, target) = back
            .strip_prefix("http://")
            .and_then(|rest| rest.split_once('/'))
            .context("the callback URL is malformed")?;
        let mut browser = Client::new(address.parse()?).with_timeout(LONG);
        ensure!(browser.get("/favicon.ico")?.status == 404);
        let mut browser = Client::new(address.parse()?).with_timeout(LONG);
        browser.get(&format!("/{target}"))?;
    }
    let done = program.wait_with_output()?;
    Ok((done, std::fs::read_to_string(&sink).unwrap_or_default()))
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
fn page_of_bob(nonce: Arc<Mutex<String>>) -> Result<Stub> {
    let signer = Signer::new("k1")?;
    Stub::start(move |what, head, body| {
        let host = head.lines().find_map(|line| line.strip_prefix("host: "));
        let url = format!("http://{}", host.unwrap_or_default());
        match what {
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
fn people_log_in_on_the_page_of_an_issuer() -> Result<()> {
    if is_consul()? {
        return skip("OIDC login requires Consul Enterprise");
    }
    let mut guarded = Guarded::start()?;
    let nonce = Arc::new(Mutex::new(String::new()));
    let stub = page_of_bob(Arc::clone(&nonce))?;
    let config = json!({
        "OIDCDiscoveryURL": stub.url, "OIDCClientID": "lictor", "OIDCClientSecret": "a-secret",
        "AllowedRedirectURIs": ["http://127.0.0.1:8550/oidc/callback"], "ClaimMappings": { "email": "mail" },
    });
    guarded.method("sso", "oidc", &config)?;
    guarded.bind("sso", "service", "of-${value.mail}", "")?;
    let visit = |page: &str, code: &str, login: &str| {
        *nonce.lock().unwrap_or_else(PoisonError::into_inner) = field(page, "nonce") + login;
        Ok(format!(
            "{}?code={code}&state={}",
            field(page, "redirect_uri"),
            field(page, "state")
        ))
    };

    let (done, token) = by_browser(&guarded, |page| visit(page, "good", ""))?;
    ensure!(done.status.success(), "{done:?}");
    let own = guarded.call(&token, "GET", "/v1/acl/token/self", "")?.json()?;
    ensure!(
        own["ServiceIdentities"] == json!([{ "ServiceName": "of-bob" }]),
        "{own}"
    );

    let (done, _) = by_browser(&guarded, |page| visit(page, "bad", ""))?;
    ensure!(
        !done.status.success(),
        "a login with an unknown authorization code should fail"
    );
    let (done, _) = by_browser(&guarded, |page| visit(page, "good", "of another"))?;
    let said = String::from_utf8_lossy(&done.stderr).into_owned();
    ensure!(
        said.contains("Invalid ID token nonce"),
        "the authorization code of another login should be rejected: {said}"
    );

    let begin =
        json!({ "AuthMethod": "sso", "RedirectURI": "https://evil.example/oidc/callback" }).to_string();
    let refused = guarded.call("", "POST", "/v1/acl/oidc/auth-url", &begin)?;
    ensure!(
        refused.text().contains("unauthorized redirect_uri"),
        "{}",
        refused.text()
    );
    Ok(())
}

/// Uses a real OIDC provider. Install it with `npm install --prefix tests/oidc-provider`.
#[test]
fn people_log_in_on_the_page_of_a_real_issuer() -> Result<()> {
    let folder = std::env::var_os("CARGO_MANIFEST_DIR").context("CARGO_MANIFEST_DIR is not set")?;
    let folder = Path::new(&folder).join("oidc-provider");
    if is_consul()? || !folder.join("node_modules/oidc-provider").is_dir() {
        return skip("this test requires Lictor and `npm install --prefix tests/oidc-provider`");
    }
    let mut guarded = Guarded::start()?;
    let port = free_port()?;
    let _issuer = Issuer(
        Command::new("node")
            .arg(folder.join("provider.mjs"))
            .arg(port.to_string())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?,
    );
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    until("the OIDC provider to accept connections", LONG, || {
        Ok(TcpStream::connect(address).ok())
    })?;
    let config = json!({
        "OIDCDiscoveryURL": format!("http://{address}"), "OIDCClientID": "lictor",
        "OIDCClientSecret": "a-secret-of-some-length", "OIDCScopes": ["groups"],
        "AllowedRedirectURIs": ["http://127.0.0.1/oidc/callback"],
        "ClaimMappings": { "sub": "user" }, "ListClaimMappings": { "groups": "groups" },
    });
    guarded.method("sso", "oidc", &config)?;
    guarded.bind("sso", "service", "of-${value.user}", r#""ops" in list.groups"#)?;

    let (done, token) = by_browser(&guarded, |page| follow(page, address))?;

    ensure!(done.status.success(), "{done:?}");
    let own = guarded.call(&token, "GET", "/v1/acl/token/self", "")?.json()?;
    ensure!(
        own["ServiceIdentities"] == json!([{ "ServiceName": "of-bob" }]),
        "{own}"
    );
    Ok(())
}

/// An OIDC provider process, killed on drop.
struct Issuer(Child);

impl Drop for Issuer {
    fn drop(&mut self) {
        // Ignore errors, because the process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Follows redirects, with cookies, until one points away from the server at `address`. Returns that URL.
fn follow(page: &str, address: SocketAddr) -> Result<String> {
    let own = format!("http://{address}");
    let mut cookies = BTreeMap::new();
    let mut to = page.to_owned();
    for _ in 0..10 {
        let Some(target) = to
            .strip_prefix(&own)
            .or_else(|| to.starts_with('/').then_some(&to))
        else {
            return Ok(to);
        };
        let cookie = cookies.iter().map(|(name, value)| format!("{name}={value}"));
        let cookie = cookie.collect::<Vec<_>>().join("; ");
        let request = format!("GET {target} HTTP/1.1\r\nHost: {address}\r\nCookie: {cookie}\r\n\r\n");
        let answer = Client::new(address).raw(request.as_bytes())?;
        for (name, value) in &answer.headers {
            if name.eq_ignore_ascii_case("set-cookie")
                && let Some((name, value)) = value.split(';').next().and_then(|pair| pair.split_once('='))
            {
                cookies.insert(name.to_owned(), value.to_owned());
            }
        }
        answer
            .header("Location")
            .context("the OIDC provider's response is not a redirect")?
            .clone_into(&mut to);
    }
    anyhow::bail!("too many redirects, the last to {to}")
}

#[test]
fn templated_policies_are_shown_and_tried() -> Result<()> {
    if is_consul()? {
        return skip("Consul 1.14 has no templated policies");
    }
    let mut guarded = Guarded::start()?;
    let all = guarded.manage("GET", "/v1/acl/templated-policies", &Value::Null)?;
    ensure!(all.as_object().is_some_and(|all| all.len() == 6), "{all}");
    let path = "/v1/acl/templated-policy/preview/builtin/service";

    let made = guarded.manage("POST", path, &json!({ "Name": "web" }))?;

    let rules = made["Rules"].as_str().unwrap_or_default();
    ensure!(rules.contains(r#"service "web" { policy = "write" }"#), "{rules}");
    guarded.manage("PUT", "/v1/acl/policy", &json!({ "Name": "web", "Rules": rules }))?;
    ensure!(guarded.call(MANAGEMENT, "POST", path, "{}")?.status == 400);
    Ok(())
}
