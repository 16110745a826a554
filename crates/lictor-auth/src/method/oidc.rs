//! Browser login with the OIDC authorization code flow.
//!
//! ```text
//! auth-url ──> provider's login page, with `state` ──> redirect with `state` and `code` ──> callback ──> ACL token
//! ```
//! Servers store nothing about a pending login. The `state` parameter carries all of its data, signed with
//! the OIDC client secret. Any server can therefore finish a login that another started, and pending logins
//! use no memory. The provider accepts each code only once.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use lictor_outbound::HttpRequest;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::hmac;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use uuid::Uuid;

use super::error::LoginError;
use super::identity::Identity;
use super::jwt::{JwtConfig, OidcClient, now};
use super::signing_keys::{DiscoveryDocument, KeySource};
use super::{Authenticator, Config, LOGIN_TIMEOUT, provider_http};

/// Time allowed for logging in at the provider, in seconds.
const STATE_TTL_SECS: i64 = 600;

/// Characters to percent-encode in a form: all except the unreserved characters of RFC 3986.
const FORM_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// A pending login, carried in the OAuth `state` parameter.
#[derive(Debug, Serialize, Deserialize)]
struct LoginState {
    method: String,
    redirect: String,
    /// Nonce that the provider copies into the ID token, which ties that token to this login.
    nonce: String,
    /// SHA-256 hash of the `ClientNonce`, which only the API client that started the login knows.
    client: String,
    until: i64,
    meta: BTreeMap<String, String>,
}

fn digest(nonce: &str) -> String {
    URL_SAFE_NO_PAD.encode(lictor_proto::Sha256::digest(nonce))
}

/// Returns the HMAC of `text`, keyed with the OIDC client secret.
fn tag(text: &str, client: &OidcClient) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, client.secret.as_bytes());
    URL_SAFE_NO_PAD.encode(hmac::sign(&key, text.as_bytes()))
}

impl LoginState {
    fn sign(&self, client: &OidcClient) -> String {
        let state = URL_SAFE_NO_PAD.encode(json!(self).to_string());
        let tag = tag(&state, client);
        format!("{state}.{tag}")
    }

    /// Returns the PKCE code verifier (RFC 7636). The provider received its hash when the login started, and
    /// redeems the code only together with the verifier.
    fn verifier(&self, client: &OidcClient) -> String {
        tag(&format!("verifier {}", self.nonce), client)
    }

    fn read(text: &str, client: &OidcClient) -> Option<Self> {
        let (state, tag) = text.split_once('.')?;
        let key = hmac::Key::new(hmac::HMAC_SHA256, client.secret.as_bytes());
        hmac::verify(&key, state.as_bytes(), &URL_SAFE_NO_PAD.decode(tag).ok()?).ok()?;
        let state: Self = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(state).ok()?).ok()?;
        (state.until > now()).then_some(state)
    }
}

/// Encodes fields as `NAME=VALUE&...`.
fn form(fields: &[(&str, &str)]) -> String {
    let field =
        |(name, value): &(&str, &str)| format!("{name}={}", utf8_percent_encode(value, FORM_ENCODE_SET));
    fields.iter().map(field).collect::<Vec<_>>().join("&")
}

/// Returns whether `to` is an allowed redirect URI. For loopback hosts the port is ignored, because
/// command-line clients listen on any free port.
fn may_redirect(to: &str, allowed: &[String]) -> bool {
    /// Splits a URI into scheme, authority and path, dropping the port of a loopback host.
    fn normalize(uri: &str) -> Option<(String, String, String)> {
        let uri: http::Uri = uri.parse().ok()?;
        let host = uri.host()?;
        let is_loopback = ["localhost", "127.0.0.1", "[::1]"].contains(&host);
        let authority = if is_loopback {
            host
        } else {
            uri.authority()?.as_str()
        };
        let path = uri.path_and_query().map_or("", |path| path.as_str());
        Some((
            uri.scheme_str()?.to_owned(),
            authority.to_owned(),
            path.to_owned(),
        ))
    }
    normalize(to).is_some_and(|to| {
        allowed
            .iter()
            .any(|allowed| normalize(allowed).as_ref() == Some(&to))
    })
}

impl Authenticator {
    /// Starts a browser login and returns the provider URL for the browser to open. The client must repeat
    /// `client_nonce` in [`oidc_callback`](Self::oidc_callback), which returns `meta`.
    ///
    /// # Errors
    ///
    /// Fails if the auth method is not of type `oidc`, if `redirect` is not an allowed redirect URI, or if
    /// OIDC discovery fails.
    pub async fn oidc_auth_url(
        &self,
        redirect: String,
        client_nonce: &str,
        meta: BTreeMap<String, String>,
    ) -> Result<String, LoginError> {
        let (_, client, source) = self.oidc_parts()?;
        if redirect.is_empty() {
            return Err(LoginError::MissingRedirectUri);
        }
        if !may_redirect(&redirect, &client.redirects) {
            return Err(LoginError::UnauthorizedRedirectUri(redirect));
        }
        let found = with_timeout(source.find(|_| true))
            .await
            .map_err(LoginError::Verification)?;
        let state = LoginState {
            method: self.row.name.clone(),
            redirect,
            nonce: Uuid::new_v4().to_string(),
            client: digest(client_nonce),
            until: now() + STATE_TTL_SECS,
            meta,
        };
        let scopes: Vec<_> = std::iter::once("openid")
            .chain(client.scopes.iter().map(String::as_str))
            .collect();
        let challenge = digest(&state.verifier(client));
        let (signed, scopes, acr_values) =
            (state.sign(client), scopes.join(" "), client.acr_values.join(" "));
        let mut fields = vec![
            ("client_id", client.id.as_str()),
            ("code_challenge", &challenge),
            ("code_challenge_method", "S256"),
            ("nonce", &state.nonce),
            ("redirect_uri", &state.redirect),
            ("response_type", "code"),
            ("scope", &scopes),
            ("state", &signed),
        ];
        if !acr_values.is_empty() {
            fields.push(("acr_values", &acr_values));
        }
        let endpoint = &found.issuer.authorization_endpoint;
        let separator = if endpoint.contains('?') { '&' } else { '?' };
        Ok(format!("{endpoint}{separator}{}", form(&fields)))
    }

    /// Completes a browser login with the state and code from the provider's redirect. Returns the verified
    /// identity and the metadata that started the login.
    ///
    /// # Errors
    ///
    /// Fails if the auth method is not of type `oidc`, if `state` has expired or belongs to another login, or
    /// if the provider does not exchange `code` for a valid ID token.
    pub async fn oidc_callback(
        &self,
        state: &str,
        code: &str,
        client_nonce: &str,
    ) -> Result<(Identity, BTreeMap<String, String>), LoginError> {
        let (settings, client, source) = self.oidc_parts()?;
        let failed = |cause: &str| LoginError::OidcCallback(cause.to_owned());
        if code.is_empty() {
            return Err(failed("OAuth code parameter not provided"));
        }
        let state = LoginState::read(state, client)
            .filter(|state| state.method == self.row.name && state.client == digest(client_nonce))
            .ok_or_else(|| failed("Expired or missing OAuth state."))?;
        let claims = with_timeout(exchange(settings, client, source, &state, code)).await;
        let claims = claims.map_err(LoginError::OidcCallback)?;
        if client.is_verbose {
            tracing::debug!(method = self.row.name, %claims, "received claims from the OIDC provider");
        }
        let identity = settings.identity(&claims).map_err(LoginError::Verification)?;
        Ok((identity, state.meta))
    }

    /// Returns the configuration, OAuth client and key source of an `oidc` auth method. Fails for other types.
    fn oidc_parts(&self) -> Result<(&JwtConfig, &OidcClient, &KeySource), LoginError> {
        if let Config::Jwt(settings) = &self.config
            && let Some((client, source)) = settings.client.as_ref().zip(settings.source())
        {
            return Ok((settings, client, source));
        }
        Err(LoginError::NotOidc)
    }
}

/// Limits the requests to the OIDC provider for one step of a login to [`LOGIN_TIMEOUT`].
async fn with_timeout<T>(requests: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let result = tokio::time::timeout(LOGIN_TIMEOUT, requests).await;
    result.unwrap_or_else(|_| Err("request to the OIDC provider timed out".to_owned()))
}

/// Exchanges an authorization code for an ID token, and returns the verified claims.
async fn exchange(
    settings: &JwtConfig,
    client: &OidcClient,
    source: &KeySource,
    state: &LoginState,
    code: &str,
) -> Result<Value, String> {
    let found = source.find(|_| true).await?;
    let response: Value = provider_http::json(
        &token_request(&found.issuer, client, state, code),
        &source.ca_certs,
    )
    .await
    .map_err(|cause| format!("Error exchanging oidc code: {cause}"))?;
    let token = response["id_token"]
        .as_str()
        .ok_or("No id_token found in response.")?;
    let mut claims = settings.claims(token).await?;
    if claims["nonce"] != state.nonce.as_str() {
        return Err("Invalid ID token nonce.".to_owned());
    }
    // Some providers return most claims only from the userinfo endpoint.
    if let (false, Some(access)) = (
        found.issuer.userinfo_endpoint.is_empty(),
        response["access_token"].as_str(),
    ) {
        let mut request = provider_http::get(found.issuer.userinfo_endpoint.clone());
        request.disable_redirects = true;
        request
            .header
            .insert("Authorization".to_owned(), vec![format!("Bearer {access}")]);
        let userinfo: Result<Value, _> = provider_http::json(&request, &source.ca_certs).await;
        if let (Ok(Value::Object(userinfo)), Value::Object(merged)) = (userinfo, &mut claims)
            && userinfo.get("sub") == merged.get("sub")
        {
            merged.extend(userinfo);
        }
    }
    Ok(claims)
}

/// Builds the token request that redeems an authorization code.
fn token_request(
    issuer: &DiscoveryDocument,
    client: &OidcClient,
    state: &LoginState,
    code: &str,
) -> HttpRequest {
    let verifier = state.verifier(client);
    let mut fields = vec![
        ("grant_type", "authorization_code"),
        ("code", code),
        ("code_verifier", &verifier),
        ("redirect_uri", &state.redirect),
    ];
    let auth_methods = &issuer.token_endpoint_auth_methods_supported;
    let is_in_body = !auth_methods.is_empty()
        && !auth_methods
            .iter()
            .any(|auth_method| auth_method == "client_secret_basic");
    let mut request = HttpRequest {
        method: "POST".to_owned(),
        disable_redirects: true,
        ..provider_http::get(issuer.token_endpoint.clone())
    };
    let mut header = |name: &str, value: String| request.header.insert(name.to_owned(), vec![value]);
    header("Content-Type", "application/x-www-form-urlencoded".to_owned());
    if is_in_body {
        fields.extend([
            ("client_id", client.id.as_str()),
            ("client_secret", &client.secret),
        ]);
    } else {
        let encoded = |text: &str| utf8_percent_encode(text, FORM_ENCODE_SET).to_string();
        let credentials = format!("{}:{}", encoded(&client.id), encoded(&client.secret));
        header("Authorization", format!("Basic {}", STANDARD.encode(credentials)));
    }
    request.body = form(&fields);
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client() -> OidcClient {
        OidcClient {
            id: "c".to_owned(),
            secret: "a secret".to_owned(),
            scopes: Vec::new(),
            acr_values: Vec::new(),
            redirects: Vec::new(),
            is_verbose: false,
        }
    }

    #[test]
    fn expired_or_tampered_state_is_rejected() {
        let client = client();
        let state = |until| LoginState {
            method: "m".to_owned(),
            redirect: "http://localhost/x".to_owned(),
            nonce: "n".to_owned(),
            client: digest(""),
            until,
            meta: BTreeMap::new(),
        };
        let signed = state(i64::MAX).sign(&client);

        assert_eq!(
            LoginState::read(&signed, &client)
                .expect("signed state should verify")
                .method,
            "m"
        );
        assert!(LoginState::read(&state(0).sign(&client), &client).is_none());
        assert!(LoginState::read(&signed.replacen('e', "f", 1), &client).is_none());
        let other = OidcClient {
            secret: "other".to_owned(),
            ..client
        };
        assert!(LoginState::read(&signed, &other).is_none());
    }

    #[test]
    fn only_allowed_redirect_uris_are_accepted() {
        let allowed = ["http://localhost:8550/oidc/callback", "https://ui.example/a?b=c"].map(str::to_owned);

        for to in [
            "http://localhost:8550/oidc/callback",
            "http://localhost:1/oidc/callback",
            "https://ui.example/a?b=c",
        ] {
            assert!(may_redirect(to, &allowed), "{to}");
        }
        for to in [
            "",
            "x",
            "https://localhost:8550/oidc/callback",
            "http://127.0.0.1:8550/oidc/callback",
            "http://localhost.evil.example/oidc/callback",
            "http://localhost:8550/oidc/callback/x",
            "https://ui.example/a",
            "https://ui.example:444/a?b=c",
            "https://ui.example@evil.example/a?b=c",
        ] {
            assert!(!may_redirect(to, &allowed), "{to}");
        }
    }
}
