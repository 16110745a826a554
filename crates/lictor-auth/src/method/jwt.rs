//! The `jwt` and `oidc` auth methods: verify a signed JWT and map its claims to an identity.

use std::collections::BTreeMap;

use jsonwebtoken::Algorithm;
use lictor_proto::go_json::{self, DecodeError, Object, strings};
use serde_json::Value;

use super::error::ConfigError;
use super::identity::{Identity, Variables};
use super::signing_keys::{self, Key, KeySource};
use crate::token::now_ns;

/// Default for `ExpirationLeeway` and `NotBeforeLeeway`, in seconds. These leeways bound the validity of a
/// JWT that lacks `exp` or `nbf`.
const DEFAULT_LEEWAY_SECS: i64 = 150;
/// Default for `ClockSkewLeeway`, in seconds.
const DEFAULT_CLOCK_SKEW_SECS: i64 = 60;
/// Allowed clock skew, in seconds, for the `nbf` claim of a JWT verified through OIDC discovery.
const ID_TOKEN_CLOCK_SKEW_SECS: i64 = 300;

/// The keys that verify signatures: configured directly, or fetched from a URL.
#[derive(Debug)]
enum VerificationKeys {
    Keys(Vec<Key>),
    Source(KeySource),
}

/// The configuration of a `jwt` or `oidc` auth method.
#[derive(Debug)]
pub(super) struct JwtConfig {
    keys: VerificationKeys,
    /// Accepted signature algorithms. If empty, any algorithm that matches the key is accepted.
    algorithms: Vec<Algorithm>,
    audiences: Vec<String>,
    issuer: String,
    /// `ClaimMappings`: maps claim names to identity attribute names.
    values: BTreeMap<String, String>,
    lists: BTreeMap<String, String>,
    leeways: Leeways,
    /// OAuth client settings. Set only for `oidc` auth methods.
    pub(super) client: Option<OidcClient>,
}

/// Tolerances for validating a JWT's time claims, in seconds.
#[derive(Debug, Default)]
struct Leeways {
    expiration: i64,
    not_before: i64,
    skew: i64,
}

/// The OAuth client that this cluster uses with the OIDC provider.
pub(super) struct OidcClient {
    pub(super) id: String,
    pub(super) secret: String,
    pub(super) scopes: Vec<String>,
    pub(super) acr_values: Vec<String>,
    pub(super) redirects: Vec<String>,
    pub(super) is_verbose: bool,
}

impl std::fmt::Debug for OidcClient {
    /// Omits the client secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OidcClient")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

/// Decodes a list of strings. A single string is accepted as a list of one.
fn list(object: &mut Object, name: &str) -> Result<Vec<String>, DecodeError> {
    match object.take(name) {
        None => Ok(Vec::new()),
        Some(Value::String(one)) => Ok(vec![one]),
        Some(other) => strings(other, name).map(Option::unwrap_or_default),
    }
}

/// Decodes a leeway setting (a tolerance for a JWT's time claims) into whole seconds. An absent or zero value
/// selects `default`; a negative value means no leeway.
fn leeway(object: &mut Object, name: &str, default: i64) -> Result<i64, DecodeError> {
    Ok(match object.duration(name)? {
        0 => default,
        set => set.max(0) / 1_000_000_000,
    })
}

/// Rejects claim mappings in which two JWT claims map to the same identity attribute.
fn check_names(mappings: &BTreeMap<String, String>, field: &str) -> Result<(), ConfigError> {
    let mut names: Vec<_> = mappings.values().collect();
    names.sort();
    match names.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(ConfigError::Invalid(format!(
            "{field} contains multiple mappings for key {:?}",
            pair[0]
        ))),
        None => Ok(()),
    }
}

/// An auth method's unvalidated settings for the public keys that verify JWT signatures.
#[derive(Default)]
struct KeyConfig {
    pem: Vec<String>,
    jwks_url: String,
    jwks_ca_certs: String,
    issuer: String,
    issuer_ca_certs: String,
}

impl KeyConfig {
    fn read(object: &mut Object, is_oidc: bool) -> Result<Self, DecodeError> {
        let mut key_config = Self {
            issuer: object.string("OIDCDiscoveryURL")?,
            issuer_ca_certs: object.string("OIDCDiscoveryCACert")?,
            ..Self::default()
        };
        if !is_oidc {
            key_config.pem = list(object, "JWTValidationPubKeys")?;
            key_config.jwks_url = object.string("JWKSURL")?;
            key_config.jwks_ca_certs = object.string("JWKSCACert")?;
        }
        Ok(key_config)
    }

    fn into_keys(self, is_oidc: bool) -> Result<VerificationKeys, String> {
        let sources = [
            !self.pem.is_empty(),
            !self.jwks_url.is_empty(),
            !self.issuer.is_empty(),
        ];
        if is_oidc && self.issuer.is_empty() {
            return Err("'OIDCDiscoveryURL' must be set for type \"oidc\"".to_owned());
        }
        if sources.into_iter().filter(|is_set| *is_set).count() != 1 {
            return Err(
                "exactly one of 'JWTValidationPubKeys', 'JWKSURL', or 'OIDCDiscoveryURL' must be set for type \"jwt\""
                    .to_owned(),
            );
        }
        for (url, ca_certs, [url_name, name]) in [
            (&self.jwks_url, &self.jwks_ca_certs, ["JWKSURL", "JWKSCACert"]),
            (
                &self.issuer,
                &self.issuer_ca_certs,
                ["OIDCDiscoveryURL", "OIDCDiscoveryCACert"],
            ),
        ] {
            if url.is_empty() && !ca_certs.is_empty() {
                return Err(format!("'{name}' should not be set unless '{url_name}' is set"));
            }
            if !ca_certs.is_empty() {
                lictor_outbound::parse_ca_pem(ca_certs)
                    .map_err(|cause| format!("error checking {name}: {cause}"))?;
            }
        }
        if self.pem.is_empty() {
            let is_issuer = self.jwks_url.is_empty();
            return Ok(VerificationKeys::Source(KeySource {
                url: if is_issuer { self.issuer } else { self.jwks_url },
                ca_certs: if is_issuer {
                    self.issuer_ca_certs
                } else {
                    self.jwks_ca_certs
                },
                is_issuer,
            }));
        }
        let keys = self.pem.iter().enumerate().map(|(at, pem)| {
            Key::read(pem)
                .map_err(|cause| format!("error parsing public key JWTValidationPubKeys[{at}]: {cause}"))
        });
        keys.collect::<Result<_, _>>().map(VerificationKeys::Keys)
    }
}

impl JwtConfig {
    /// Parses and validates the `Config` object of an auth method.
    pub(super) fn read(mut object: Object, is_oidc: bool) -> Result<Self, ConfigError> {
        let decoded = |object: &mut Object| -> Result<_, DecodeError> {
            let client = if is_oidc {
                Some(OidcClient::read(object)?)
            } else {
                None
            };
            let settings = Self {
                keys: VerificationKeys::Keys(Vec::new()),
                algorithms: Vec::new(),
                audiences: list(object, "BoundAudiences")?,
                issuer: if is_oidc {
                    String::new()
                } else {
                    object.string("BoundIssuer")?
                },
                leeways: if is_oidc {
                    Leeways::default()
                } else {
                    Leeways::read(object)?
                },
                values: object.string_map("ClaimMappings")?.unwrap_or_default(),
                lists: object.string_map("ListClaimMappings")?.unwrap_or_default(),
                client,
            };
            Ok((
                settings,
                KeyConfig::read(object, is_oidc)?,
                list(object, "JWTSupportedAlgs")?,
            ))
        };
        let (mut settings, key_config, algorithms) = decoded(&mut object)?;
        object.finish()?;
        settings.keys = key_config.into_keys(is_oidc).map_err(ConfigError::Invalid)?;
        if let Some(client) = &settings.client {
            client.check().map_err(ConfigError::Invalid)?;
        }
        for name in &algorithms {
            let found = signing_keys::algorithm(name)
                .ok_or_else(|| ConfigError::Invalid(format!("Invalid supported algorithm: {name}")))?;
            settings.algorithms.push(found);
        }
        check_names(&settings.values, "ClaimMappings")?;
        check_names(&settings.lists, "ListClaimMappings")?;
        Ok(settings)
    }

    /// Returns the names of the variables that binding rules can use in `${...}`.
    pub(super) fn names(&self) -> Vec<String> {
        self.values.values().map(|name| format!("value.{name}")).collect()
    }

    /// Returns the values of the `${...}` variables for `identity`. A missing claim yields an empty string.
    pub(super) fn variables(&self, identity: &Identity) -> Variables {
        let value = |name: &String| identity.values.get(name).cloned().unwrap_or_default();
        let names = self.values.values();
        names.map(|name| (format!("value.{name}"), value(name))).collect()
    }

    /// Checks that the JWT signing keys can be fetched now, if they come from a URL.
    pub(super) async fn check(&self) -> Result<(), ConfigError> {
        let VerificationKeys::Source(source) = &self.keys else {
            return Ok(());
        };
        let setting = if source.is_issuer {
            "OIDCDiscoveryURL"
        } else {
            "JWKSURL"
        };
        let found = source.fetch().await;
        found
            .map(drop)
            .map_err(|cause| ConfigError::KeysUnavailable { setting, cause })
    }

    /// Returns the URL from which signing keys are fetched, or `None` if they are configured directly. An
    /// `oidc` auth method always has such a URL.
    pub(super) fn source(&self) -> Option<&KeySource> {
        match &self.keys {
            VerificationKeys::Source(source) => Some(source),
            VerificationKeys::Keys(_) => None,
        }
    }

    pub(super) async fn identify(&self, token: &str) -> Result<Identity, String> {
        if self.client.is_some() {
            return Err("ClaimsFromJWT is incompatible with type \"oidc\"".to_owned());
        }
        if token.is_empty() {
            return Err("missing jwt".to_owned());
        }
        self.identity(&self.claims(token).await?)
    }

    /// Verifies a JWT's signature and current validity, and returns its claims.
    pub(super) async fn claims(&self, token: &str) -> Result<Value, String> {
        // RFC 7519 requires `sub` to be a string. Reject other types, because after conversion to a string
        // (5.5 becomes "5") the value could equal another user's subject.
        let is_valid = |claims: &Value| claims["sub"].is_null() || claims["sub"].is_string();
        let verify = |keys: &[Key]| signing_keys::claims(token, keys, &self.algorithms).filter(is_valid);
        let source = match &self.keys {
            VerificationKeys::Keys(keys) => {
                let claims = verify(keys)
                    .ok_or_else(|| "no known key successfully validated the token signature".to_owned())?;
                self.check_claims(&claims, now())?;
                return Ok(claims);
            }
            VerificationKeys::Source(source) => source,
        };
        let failed = if source.is_issuer {
            "validating signature"
        } else {
            "verifying token"
        };
        let found = source.find(|found| verify(&found.keys).is_some()).await;
        let claims = found.and_then(|found| {
            verify(&found.keys).ok_or_else(|| "failed to verify id token signature".to_owned())
        });
        let claims = claims.map_err(|cause| format!("error {failed}: {cause}"))?;
        if source.is_issuer {
            self.check_id_token(&claims, &source.url, now())?;
        } else {
            self.check_claims(&claims, now())?;
        }
        Ok(claims)
    }

    fn check_claims(&self, claims: &Value, now: i64) -> Result<(), String> {
        let invalid = |cause: &str| Err(format!("error validating claims: {cause}"));
        let time = |name| time(claims, name);
        let (mut not_before, issued, mut expires) = (time("nbf")?, time("iat")?, time("exp")?);
        if (not_before, issued, expires) == (0, 0, 0) {
            return Err("no issue time, notbefore, or expiration time encoded in token".to_owned());
        }
        if expires == 0 {
            expires = issued.max(not_before).saturating_add(self.leeways.expiration);
        }
        if not_before == 0 {
            not_before = match issued {
                0 => expires.saturating_sub(self.leeways.not_before),
                issued => issued,
            };
        }
        if !self.issuer.is_empty() && text(claims, "iss") != self.issuer {
            return invalid("validation failed, invalid issuer claim (iss)");
        }
        let latest = now.saturating_add(self.leeways.skew);
        if latest < not_before {
            return invalid("validation failed, token not valid yet (nbf)");
        }
        if now.saturating_sub(self.leeways.skew) > expires {
            return invalid("validation failed, token is expired (exp)");
        }
        if latest < issued {
            return invalid("validation failed, token issued in the future (iat)");
        }
        let audiences = audiences(claims)?;
        if self.audiences.is_empty() && !audiences.is_empty() {
            return invalid("audience claim found in JWT but no audiences are bound");
        }
        self.check_audience(&audiences)
    }

    fn check_audience(&self, audiences: &[String]) -> Result<(), String> {
        if self.audiences.is_empty() || self.audiences.iter().any(|bound| audiences.contains(bound)) {
            return Ok(());
        }
        Err("error validating claims: aud claim does not match any bound audience".to_owned())
    }

    /// Validates the claims of an ID token from an issuer found through OIDC discovery.
    fn check_id_token(&self, claims: &Value, issuer: &str, now: i64) -> Result<(), String> {
        let invalid = |cause: String| Err(format!("error validating signature: oidc: {cause}"));
        if text(claims, "iss") != issuer {
            return invalid(format!(
                "id token issued by a different provider, expected {issuer:?} got {:?}",
                text(claims, "iss")
            ));
        }
        let audiences = audiences(claims)?;
        if let Some(client) = self
            .client
            .as_ref()
            .filter(|client| !audiences.contains(&client.id))
        {
            return invalid(format!("expected audience {:?} got {audiences:?}", client.id));
        }
        if time(claims, "exp")? <= now {
            return invalid("token is expired".to_owned());
        }
        if time(claims, "nbf")? > now.saturating_add(ID_TOKEN_CLOCK_SKEW_SECS) {
            return invalid("OIDC ID token is not valid yet".to_owned());
        }
        self.check_audience(&audiences)
    }

    /// Builds an identity by applying the configured claim mappings to `claims`.
    pub(super) fn identity(&self, claims: &Value) -> Result<Identity, String> {
        let mut identity = Identity::default();
        for (claim, name) in &self.values {
            let Some(value) = find(claims, claim) else {
                continue;
            };
            let text = claim_to_string(value).ok_or_else(|| {
                let kind = go_json::type_name(value);
                format!("error converting claim '{claim}' to string from unknown type {kind}")
            })?;
            identity.values.insert(name.clone(), text);
        }
        for (claim, name) in &self.lists {
            let items = match find(claims, claim) {
                None => continue,
                Some(Value::Array(items)) => items.as_slice(),
                Some(Value::Object(_)) => {
                    return Err(format!(
                        "{claim:?} list claim could not be converted to string list"
                    ));
                }
                Some(one) => std::slice::from_ref(one),
            };
            let texts = items.iter().map(|item| {
                claim_to_string(item).ok_or_else(|| {
                    format!("value {item} in {claim:?} list claim could not be parsed as string")
                })
            });
            let mut texts = texts.collect::<Result<Vec<_>, _>>()?;
            texts.retain(|text| !text.is_empty());
            identity.lists.insert(name.clone(), texts);
        }
        Ok(identity)
    }
}

impl Leeways {
    fn read(object: &mut Object) -> Result<Self, DecodeError> {
        Ok(Self {
            expiration: leeway(object, "ExpirationLeeway", DEFAULT_LEEWAY_SECS)?,
            not_before: leeway(object, "NotBeforeLeeway", DEFAULT_LEEWAY_SECS)?,
            skew: leeway(object, "ClockSkewLeeway", DEFAULT_CLOCK_SKEW_SECS)?,
        })
    }
}

impl OidcClient {
    fn read(object: &mut Object) -> Result<Self, DecodeError> {
        Ok(Self {
            id: object.string("OIDCClientID")?,
            secret: object.string("OIDCClientSecret")?,
            scopes: list(object, "OIDCScopes")?,
            acr_values: list(object, "OIDCACRValues")?,
            redirects: list(object, "AllowedRedirectURIs")?,
            is_verbose: object.flag("VerboseOIDCLogging")?,
        })
    }

    fn check(&self) -> Result<(), String> {
        let missing = [
            ("OIDCClientID", self.id.is_empty()),
            ("OIDCClientSecret", self.secret.is_empty()),
            ("AllowedRedirectURIs", self.redirects.is_empty()),
        ];
        match missing.into_iter().find(|(_, is_missing)| *is_missing) {
            Some((name, _)) => Err(format!("'{name}' must be set for type \"oidc\"")),
            None => Ok(()),
        }
    }
}

/// Returns the current Unix time in seconds, the unit of JWT time claims.
pub(super) fn now() -> i64 {
    i64::try_from(now_ns() / 1_000_000_000).unwrap_or(i64::MAX)
}

/// Returns the time claim `name` in Unix seconds, or 0 if it is absent.
fn time(claims: &Value, name: &str) -> Result<i64, String> {
    match claims.get(name) {
        None | Some(Value::Null) => Ok(0),
        #[expect(
            clippy::cast_possible_truncation,
            reason = "the cast saturates at the bounds of i64"
        )]
        Some(Value::Number(number)) => Ok(number.as_f64().unwrap_or_default() as i64),
        Some(_) => Err(format!("error validating claims: {name} is not a numeric date")),
    }
}

fn text<'a>(claims: &'a Value, name: &str) -> &'a str {
    claims.get(name).and_then(Value::as_str).unwrap_or_default()
}

fn audiences(claims: &Value) -> Result<Vec<String>, String> {
    match claims.get("aud") {
        None | Some(Value::Null) => Ok(Vec::new()),
        Some(Value::String(one)) => Ok(vec![one.clone()]),
        Some(other) => strings(other.clone(), "aud")
            .map(Option::unwrap_or_default)
            .map_err(|_| "error validating claims: aud is not a string or a list of strings".to_owned()),
    }
}

/// Looks up a claim by name, or by JSON pointer if `claim` starts with `/`.
fn find<'a>(claims: &'a Value, claim: &str) -> Option<&'a Value> {
    let found = if claim.starts_with('/') {
        claims.pointer(claim)
    } else {
        claims.get(claim)
    };
    found.filter(|value| !value.is_null())
}

/// Converts a scalar claim to a string. Numbers are truncated to integers.
fn claim_to_string(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(flag) => Some(flag.to_string()),
        #[expect(
            clippy::cast_possible_truncation,
            reason = "truncating the fraction is intended"
        )]
        Value::Number(number) => {
            let integer = number
                .as_i64()
                .or_else(|| number.as_f64().map(|number| number as i64));
            integer.map(|integer| integer.to_string())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
