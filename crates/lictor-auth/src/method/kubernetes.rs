//! The `kubernetes` auth method: verifies a service account token with the Kubernetes `TokenReview` API.

use lictor_outbound::HttpRequest;
use lictor_proto::go_json::Object;
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::ConfigError;
use super::identity::{Identity, Variables};
use super::provider_http;

/// Service account annotation that overrides the name of the service.
const SERVICE_NAME: &str = "consul.hashicorp.com/service-name";
const FIELDS: [&str; 3] = ["namespace", "name", "uid"];

/// The configuration of a `kubernetes` auth method.
pub(super) struct KubernetesConfig {
    host: String,
    ca_certs: String,
    /// The service account JWT with which this server authenticates to the Kubernetes API server.
    token: String,
}

/// The `status` object of a `TokenReview` response.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct TokenReviewStatus {
    error: String,
    authenticated: bool,
    user: User,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct User {
    username: String,
    uid: String,
}

/// Checks that `token` has the three parts of a compact JWS.
fn check_jws_format(token: &str) -> Result<(), &'static str> {
    match token.split('.').count() {
        3 => Ok(()),
        _ => Err("compact JWS format must have three parts"),
    }
}

impl KubernetesConfig {
    /// Parses and validates the `Config` object of an auth method.
    pub(super) fn read(mut object: Object) -> Result<Self, ConfigError> {
        let settings = Self {
            host: object.string("Host")?,
            ca_certs: object.string("CACert")?,
            token: object.string("ServiceAccountJWT")?,
        };
        object.finish()?;
        settings.check().map_err(ConfigError::Invalid)?;
        Ok(settings)
    }

    fn check(&self) -> Result<(), String> {
        for (name, value) in [("Host", &self.host), ("CACert", &self.ca_certs)] {
            if value.is_empty() {
                return Err(format!("Config.{name} is required"));
            }
        }
        lictor_outbound::parse_ca_pem(&self.ca_certs).map_err(
            |_| "error parsing kubernetes ca cert: data does not contain any valid RSA or ECDSA certificates",
        )?;
        if self.token.is_empty() {
            return Err("Config.ServiceAccountJWT is required".to_owned());
        }
        check_jws_format(&self.token)
            .map_err(|cause| format!("Config.ServiceAccountJWT is not a valid JWT: {cause}"))
    }

    pub(super) fn names() -> Vec<String> {
        FIELDS.map(|field| format!("serviceaccount.{field}")).into()
    }

    pub(super) fn variables(identity: &Identity) -> Variables {
        let values = identity.values.iter();
        values
            .map(|(field, value)| (format!("serviceaccount.{field}"), value.clone()))
            .collect()
    }

    pub(super) async fn identify(&self, token: &str) -> Result<Identity, String> {
        check_jws_format(token).map_err(|cause| format!("failed to parse and validate JWT: {cause}"))?;
        let review = json!({
            "kind": "TokenReview", "apiVersion": "authentication.k8s.io/v1", "spec": { "token": token },
        });
        let response = self
            .call_api("/apis/authentication.k8s.io/v1/tokenreviews", Some(&review))
            .await?;
        let review: TokenReviewStatus =
            serde_json::from_value(response["status"].clone()).unwrap_or_default();
        if !review.error.is_empty() {
            return Err(format!("lookup failed: {}", review.error));
        }
        if !review.authenticated {
            return Err("lookup failed: service account jwt not valid".to_owned());
        }
        let parts: Vec<_> = review.user.username.split(':').collect();
        let [system, kind, namespace, name] = parts[..] else {
            return Err("lookup failed: unexpected username format".to_owned());
        };
        // The namespace and name become part of a URL path, so restrict their characters.
        let is_name = |name: &str| {
            !name.is_empty()
                && name
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '.')
        };
        if [system, kind] != ["system", "serviceaccount"] || !is_name(namespace) || !is_name(name) {
            return Err("lookup failed: username returned is not a service account".to_owned());
        }
        let account = format!("/api/v1/namespaces/{namespace}/serviceaccounts/{name}");
        let account = self.call_api(&account, None).await;
        let account = account.map_err(|cause| format!("annotation lookup failed: {cause}"))?;
        let name = account["metadata"]["annotations"][SERVICE_NAME]
            .as_str()
            .unwrap_or(name);
        let values = FIELDS.into_iter().zip([namespace, name, &review.user.uid]);
        Ok(Identity {
            values: values
                .map(|(field, value)| (field.to_owned(), value.to_owned()))
                .collect(),
            ..Identity::default()
        })
    }

    async fn call_api(&self, path: &str, body: Option<&Value>) -> Result<Value, String> {
        let mut request = HttpRequest {
            // Following a redirect would send this server's token to an arbitrary host.
            disable_redirects: true,
            ..provider_http::get(format!("{}{path}", self.host.trim_end_matches('/')))
        };
        let mut header = |name: &str, value: String| request.header.insert(name.to_owned(), vec![value]);
        header("Authorization", format!("Bearer {}", self.token));
        if let Some(body) = body {
            header("Content-Type", "application/json".to_owned());
            "POST".clone_into(&mut request.method);
            request.body = body.to_string();
        }
        let (status, response) = provider_http::send(&request, &self.ca_certs).await?;
        let response: Value = serde_json::from_slice(&response).unwrap_or_default();
        if status.is_success() {
            return Ok(response);
        }
        Err(response["message"]
            .as_str()
            .map_or_else(|| status.to_string(), str::to_owned))
    }
}
