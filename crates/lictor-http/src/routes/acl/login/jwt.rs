//! The `jwt` and `oidc` auth methods: verify a signed JWT and map its claims to an identity.

use std::collections::BTreeMap;

use jsonwebtoken::Algorithm;
use lictor_agent::decode::{DecodeError, Object, texts};
use serde_json::Value;

use super::identity::{Identity, Variables};
use super::keys::{self, Key, Source};
use crate::request::acl::now_ns;

/// Default for `ExpirationLeeway` and `NotBeforeLeeway`, in seconds. These leeways bound the validity of a
/// JWT that lacks `exp` or `nbf`.
const AROUND: i64 = 150;
/// Default for `ClockSkewLeeway`, in seconds.
const SKEW: i64 = 60;
/// Allowed clock skew, in seconds, for the `nbf` claim of a JWT verified through OIDC discovery.
const SKEW_OF_ISSUER: i64 = 300;

/// The keys that verify signatures: configured directly, or fetched from a URL.
#[derive(Debug)]
enum Signer {
    Keys(Vec<Key>),
    Source(Source),
}

/// The configuration of a `jwt` or `oidc` auth method.
#[derive(Debug)]
pub(in crate::routes::acl) struct Settings {
    signer: Signer,
    /// Accepted signature algorithms. If empty, any algorithm that matches the key is accepted.
    algorithms: Vec<Algorithm>,
    audiences: Vec<String>,
    issuer: String,
    /// `ClaimMappings`: maps claim names to identity attribute names.
    values: BTreeMap<String, String>,
    lists: BTreeMap<String, String>,
    leeways: Leeways,
    /// OAuth client settings. Set only for `oidc` auth methods.
    pub(super) client: Option<Client>,
}

/// Tolerances for validating a JWT's time claims, in seconds.
#[derive(Debug, Default)]
struct Leeways {
    expiration: i64,
    not_before: i64,
    skew: i64,
}

/// The OAuth client that this cluster uses with the OIDC provider.
pub(super) struct Client {
    pub(super) id: String,
    pub(super) secret: String,
    pub(super) scopes: Vec<String>,
    pub(super) acr_values: Vec<String>,
    pub(super) redirects: Vec<String>,
    pub(super) is_verbose: bool,
}

impl std::fmt::Debug for Client {
    /// Omits the client secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OidcClient")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

/// Decodes a list of strings. A single string is accepted as a list of one.
fn list(from: &mut Object, name: &str) -> Result<Vec<String>, DecodeError> {
    match from.take(name) {
        None => Ok(Vec::new()),
        Some(Value::String(one)) => Ok(vec![one]),
        Some(other) => texts(other, name),
    }
}

/// Decodes a leeway in whole seconds. An absent or zero value selects `default`; a negative value means no
/// leeway.
fn leeway(from: &mut Object, name: &str, usual: i64) -> Result<i64, DecodeError> {
    Ok(match from.duration(name)? {
        0 => usual,
        set => set.max(0) / 1_000_000_000,
    })
}

/// Rejects mappings in which two claims map to the same name.
fn check_names(mappings: &BTreeMap<String, String>, field: &str) -> Result<(), String> {
    let mut names: Vec<_> = mappings.values().collect();
    names.sort();
    match names.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(format!(
            "{field} contains multiple mappings for key {:?}",
            pair[0]
        )),
        None => Ok(()),
    }
}

/// The unvalidated key settings of an auth method.
#[derive(Default)]
struct Named {
    pem: Vec<String>,
    set: String,
    set_authorities: String,
    issuer: String,
    issuer_authorities: String,
}

impl Named {
    fn read(from: &mut Object, is_oidc: bool) -> Result<Self, DecodeError> {
        let mut named = Self {
            issuer: from.text("OIDCDiscoveryURL")?,
            issuer_authorities: from.text("OIDCDiscoveryCACert")?,
            ..Self::default()
        };
        if !is_oidc {
            named.pem = list(from, "JWTValidationPubKeys")?;
            named.set = from.text("JWKSURL")?;
            named.set_authorities = from.text("JWKSCACert")?;
        }
        Ok(named)
    }

    fn signer(self, is_oidc: bool) -> Result<Signer, String> {
        let sources = [
            !self.pem.is_empty(),
            !self.set.is_empty(),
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
        for (url, authorities, [url_name, name]) in [
            (&self.set, &self.set_authorities, ["JWKSURL", "JWKSCACert"]),
            (
                &self.issuer,
                &self.issuer_authorities,
                ["OIDCDiscoveryURL", "OIDCDiscoveryCACert"],
            ),
        ] {
            if url.is_empty() && !authorities.is_empty() {
                return Err(format!("'{name}' should not be set unless '{url_name}' is set"));
            }
            if !authorities.is_empty() {
                lictor_agent::check_authorities(authorities)
                    .map_err(|why| format!("error checking {name}: {why}"))?;
            }
        }
        if self.pem.is_empty() {
            let is_issuer = self.set.is_empty();
            return Ok(Signer::Source(Source {
                url: if is_issuer { self.issuer } else { self.set },
                authorities: if is_issuer {
                    self.issuer_authorities
                } else {
                    self.set_authorities
                },
                is_issuer,
            }));
        }
        let keys = self.pem.iter().enumerate().map(|(at, pem)| {
            Key::read(pem)
                .map_err(|why| format!("error parsing public key JWTValidationPubKeys[{at}]: {why}"))
        });
        keys.collect::<Result<_, _>>().map(Signer::Keys)
    }
}

impl Settings {
    /// Parses and validates the `Config` object of an auth method.
    ///
    /// # Errors
    ///
    /// Returns Consul's error text if the configuration is invalid.
    pub(super) fn read(mut from: Object, is_oidc: bool) -> Result<Self, String> {
        let decoded = |from: &mut Object| {
            let client = if is_oidc { Some(Client::read(from)?) } else { None };
            let settings = Self {
                signer: Signer::Keys(Vec::new()),
                algorithms: Vec::new(),
                audiences: list(from, "BoundAudiences")?,
                issuer: if is_oidc {
                    String::new()
                } else {
                    from.text("BoundIssuer")?
                },
                leeways: if is_oidc {
                    Leeways::default()
                } else {
                    Leeways::read(from)?
                },
                values: from.text_map("ClaimMappings")?.unwrap_or_default(),
                lists: from.text_map("ListClaimMappings")?.unwrap_or_default(),
                client,
            };
            Ok((
                settings,
                Named::read(from, is_oidc)?,
                list(from, "JWTSupportedAlgs")?,
            ))
        };
        let (mut settings, named, algorithms) = decoded(&mut from).map_err(|why| super::undecoded(&why))?;
        from.finish().map_err(|why| super::undecoded(&why))?;
        settings.signer = named.signer(is_oidc)?;
        if let Some(client) = &settings.client {
            client.check()?;
        }
        for name in &algorithms {
            let found =
                keys::algorithm(name).ok_or_else(|| format!("Invalid supported algorithm: {name}"))?;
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

    /// Fails if the signing keys come from a URL and cannot be fetched now.
    pub(super) async fn check(&self) -> Result<(), String> {
        let Signer::Source(source) = &self.signer else {
            return Ok(());
        };
        let name = if source.is_issuer {
            "OIDCDiscoveryURL"
        } else {
            "JWKSURL"
        };
        let found = source.fetch().await;
        found
            .map(drop)
            .map_err(|why| format!("error checking {name}: {why}"))
    }

    /// Returns the remote key source, if any. An `oidc` auth method always has one.
    pub(super) fn source(&self) -> Option<&Source> {
        match &self.signer {
            Signer::Source(source) => Some(source),
            Signer::Keys(_) => None,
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
        // RFC 7519 requires `sub` to be a string. Another type could convert to the subject of a different
        // user.
        let is_valid = |claims: &Value| claims["sub"].is_null() || claims["sub"].is_string();
        let signed = |keys: &[Key]| keys::claims(token, keys, &self.algorithms).filter(is_valid);
        let source = match &self.signer {
            Signer::Keys(keys) => {
                let claims = signed(keys)
                    .ok_or_else(|| "no known key successfully validated the token signature".to_owned())?;
                self.check_claims(&claims, now())?;
                return Ok(claims);
            }
            Signer::Source(source) => source,
        };
        let failed = if source.is_issuer {
            "validating signature"
        } else {
            "verifying token"
        };
        let found = source.find(|found| signed(&found.keys).is_some()).await;
        let claims = found.and_then(|found| {
            signed(&found.keys).ok_or_else(|| "failed to verify id token signature".to_owned())
        });
        let claims = claims.map_err(|why| format!("error {failed}: {why}"))?;
        if source.is_issuer {
            self.check_id_token(&claims, &source.url, now())?;
        } else {
            self.check_claims(&claims, now())?;
        }
        Ok(claims)
    }

    fn check_claims(&self, claims: &Value, now: i64) -> Result<(), String> {
        let invalid = |why: &str| Err(format!("error validating claims: {why}"));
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
        let invalid = |why: String| Err(format!("error validating signature: oidc: {why}"));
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
        if time(claims, "nbf")? > now.saturating_add(SKEW_OF_ISSUER) {
            return invalid("token is not valid yet".to_owned());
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
            let text = shown(value).ok_or_else(|| {
                let kind = lictor_agent::decode::kind(value);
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
                shown(item).ok_or_else(|| {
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
    fn read(from: &mut Object) -> Result<Self, DecodeError> {
        Ok(Self {
            expiration: leeway(from, "ExpirationLeeway", AROUND)?,
            not_before: leeway(from, "NotBeforeLeeway", AROUND)?,
            skew: leeway(from, "ClockSkewLeeway", SKEW)?,
        })
    }
}

impl Client {
    fn read(from: &mut Object) -> Result<Self, DecodeError> {
        Ok(Self {
            id: from.text("OIDCClientID")?,
            secret: from.text("OIDCClientSecret")?,
            scopes: list(from, "OIDCScopes")?,
            acr_values: list(from, "OIDCACRValues")?,
            redirects: list(from, "AllowedRedirectURIs")?,
            is_verbose: from.flag("VerboseOIDCLogging")?,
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
        Some(other) => texts(other.clone(), "aud")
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
fn shown(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(flag) => Some(flag.to_string()),
        #[expect(
            clippy::cast_possible_truncation,
            reason = "truncating the fraction is intended"
        )]
        Value::Number(number) => {
            let whole = number
                .as_i64()
                .or_else(|| number.as_f64().map(|number| number as i64));
            whole.map(|whole| whole.to_string())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
