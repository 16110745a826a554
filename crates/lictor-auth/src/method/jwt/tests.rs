use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use serde_json::json;

use super::*;

/// Signs test JWTs with a generated key.
struct Signer {
    pem: String,
    key: EcdsaKeyPair,
}

impl Signer {
    fn new() -> Self {
        let key = rcgen::KeyPair::generate().expect("key generation should succeed");
        let der = key.serialize_der();
        Self {
            pem: key.public_key_pem(),
            key: EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &der, &SystemRandom::new())
                .expect("generated key should be valid PKCS#8"),
        }
    }

    fn sign(&self, header: &Value, claims: &Value) -> String {
        let message = message(header, claims);
        let signature = self.key.sign(&SystemRandom::new(), message.as_bytes());
        format!("{message}.{}", encode(signature.expect("signing should succeed")))
    }
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

fn message(header: &Value, claims: &Value) -> String {
    format!("{}.{}", encode(header.to_string()), encode(claims.to_string()))
}

fn read(config: Value, is_oidc: bool) -> Result<JwtConfig, String> {
    JwtConfig::read(
        Object::new(config, "Config").expect("config should be a JSON object"),
        is_oidc,
    )
    .map_err(|error| error.to_string())
}

fn settings(extra: Value) -> JwtConfig {
    let mut config = extra;
    config["JWTValidationPubKeys"] = json!([Signer::new().pem]);
    read(config, false).expect("config should be valid")
}

#[test]
fn only_valid_signatures_are_accepted() {
    let (signer, other) = (Signer::new(), Signer::new());
    let keys = [Key::read(&signer.pem).expect("public key should parse")];
    let (header, claims) = (json!({ "alg": "ES256", "kid": "any" }), json!({ "sub": "bob" }));
    let token = signer.sign(&header, &claims);
    let verify = |token: &str| signing_keys::claims(token, &keys, &[]);

    assert_eq!(verify(&token), Some(claims.clone()));
    assert_eq!(verify(&other.sign(&header, &claims)), None);
    let signature = token.rsplit('.').next().expect("JWT should have a signature");
    let other_claims = message(&header, &json!({ "sub": "root" }));
    assert_eq!(verify(&format!("{other_claims}.{signature}")), None);
    for unsigned in ["none", "None", "NONE"] {
        let message = message(&json!({ "alg": unsigned }), &claims);
        assert_eq!(verify(&format!("{message}.")), None);
        assert_eq!(verify(&format!("{message}.{signature}")), None);
    }
    // Algorithm confusion attack: if the public key were accepted as an HMAC secret, anyone could forge a
    // JWT.
    let message = message(&json!({ "alg": "HS256" }), &claims);
    let secret = hmac::Key::new(hmac::HMAC_SHA256, signer.pem.as_bytes());
    let tag = encode(hmac::sign(&secret, message.as_bytes()));
    assert_eq!(verify(&format!("{message}.{tag}")), None);
    let unknown = json!({ "alg": "ES256", "crit": ["x"], "x": 1 });
    assert_eq!(verify(&signer.sign(&unknown, &claims)), None);
    for broken in ["", "a", "a.b.c", "..", &token[1..]] {
        assert_eq!(verify(broken), None, "{broken:?}");
    }
}

#[test]
fn unlisted_algorithm_is_rejected() {
    let signer = Signer::new();
    let keys = [Key::read(&signer.pem).expect("public key should parse")];
    let token = signer.sign(&json!({ "alg": "ES256" }), &json!({}));

    assert!(signing_keys::claims(&token, &keys, &[Algorithm::ES256]).is_some());
    assert!(signing_keys::claims(&token, &keys, &[Algorithm::RS256]).is_none());
}

#[test]
fn time_claims_are_validated_with_leeway() {
    let settings = settings(json!({}));
    let strict = super::tests::settings(json!({
        "ClockSkewLeeway": "-1s", "ExpirationLeeway": 10_000_000_000_i64, "NotBeforeLeeway": "10s",
    }));
    let error_for =
        |settings: &JwtConfig, claims: Value| settings.check_claims(&claims, 1000).err().unwrap_or_default();

    for (claims, default_error, strict_error) in [
        (json!({ "exp": 1500, "nbf": 900 }), "", ""),
        (json!({ "exp": 1500.5, "iat": 900 }), "", ""),
        (json!({ "exp": 950, "nbf": 900 }), "", "is expired"),
        (json!({ "exp": 930, "nbf": 900 }), "is expired", "is expired"),
        (json!({ "exp": 1500, "nbf": 1050 }), "", "not valid yet"),
        (
            json!({ "exp": 1500, "nbf": 1070 }),
            "not valid yet",
            "not valid yet",
        ),
        (
            json!({ "exp": 1500, "nbf": 900, "iat": 1070 }),
            "issued in the future",
            "issued in the future",
        ),
        // If a JWT has only one time claim, the missing `exp` or `nbf` is derived from it with
        // `ExpirationLeeway` or `NotBeforeLeeway`.
        (json!({ "exp": 1005 }), "", ""),
        (json!({ "exp": 1100 }), "", "not valid yet"),
        (json!({ "exp": 1300 }), "not valid yet", "not valid yet"),
        (json!({ "nbf": 995 }), "", ""),
        (json!({ "nbf": 900 }), "", "is expired"),
        (json!({ "iat": 700 }), "is expired", "is expired"),
        (json!({}), "no issue time", "no issue time"),
        (
            json!({ "exp": "1500" }),
            "exp is not a numeric date",
            "exp is not a numeric date",
        ),
    ] {
        for (settings, expected) in [(&settings, default_error), (&strict, strict_error)] {
            let error = error_for(settings, claims.clone());
            assert!(
                error.contains(expected) && error.is_empty() == expected.is_empty(),
                "{claims}: {error:?}"
            );
        }
    }
}

#[test]
fn issuer_and_audience_must_match() {
    let bound = settings(json!({ "BoundIssuer": "i", "BoundAudiences": ["a", "b"] }));
    let open = settings(json!({}));
    let error_for = |settings: &JwtConfig, extra: Value| {
        let mut claims = json!({ "exp": 1500, "nbf": 900 });
        claims
            .as_object_mut()
            .expect("claims should be a JSON object")
            .extend(
                extra
                    .as_object()
                    .expect("extra claims should be a JSON object")
                    .clone(),
            );
        settings.check_claims(&claims, 1000).err().unwrap_or_default()
    };

    assert_eq!(error_for(&bound, json!({ "iss": "i", "aud": "b" })), "");
    assert_eq!(error_for(&bound, json!({ "iss": "i", "aud": ["x", "a"] })), "");
    assert!(error_for(&bound, json!({ "aud": "a" })).contains("issuer"));
    assert!(error_for(&bound, json!({ "iss": "i2", "aud": "a" })).contains("issuer"));
    for audience in [json!("x"), json!(["x"]), json!([]), json!(null), json!(5)] {
        let error = error_for(&bound, json!({ "iss": "i", "aud": audience }));
        assert!(error.contains("aud"), "{audience}: {error:?}");
    }
    assert_eq!(error_for(&open, json!({ "iss": "any" })), "");
    assert!(error_for(&open, json!({ "aud": "x" })).contains("no audiences are bound"));
}

#[test]
fn claims_are_mapped_to_configured_names() {
    let settings = settings(json!({
        "ClaimMappings": { "sub": "user", "/org/unit": "unit", "/org/ids/1": "second", "a/b": "slash", "no": "no" },
        "ListClaimMappings": { "groups": "groups", "one": "one", "no": "none" },
    }));
    let claims = json!({
        "sub": 5.5, "org": { "unit": true, "ids": [1, 2] }, "a/b": "x", "groups": ["a", 1, ""], "one": "z", "no": null,
    });

    let identity = settings
        .identity(&claims)
        .expect("all claims should convert to strings");
    let value = |name: &str| identity.values.get(name).map(String::as_str);
    assert_eq!(
        ["user", "unit", "second", "slash", "no"].map(value),
        [Some("5"), Some("true"), Some("2"), Some("x"), None]
    );
    assert_eq!(identity.lists["groups"], ["a", "1"]);
    assert_eq!(identity.lists["one"], ["z"]);
    assert_eq!(settings.variables(&identity)["value.no"], "");
    for claims in [
        json!({ "sub": ["a"] }),
        json!({ "groups": { "a": 1 } }),
        json!({ "groups": [null] }),
    ] {
        assert!(settings.identity(&claims).is_err(), "{claims}");
    }
}

#[test]
fn invalid_config_is_rejected() {
    let pem = Signer::new().pem;
    let url = "https://issuer.example";
    let client = json!({ "OIDCDiscoveryURL": url, "OIDCClientID": "c", "OIDCClientSecret": "s", "AllowedRedirectURIs": "x" });
    assert!(read(client.clone(), true).is_ok());
    for (config, expected) in [
        (json!({}), "exactly one of"),
        (
            json!({ "JWTValidationPubKeys": [pem], "JWKSURL": url }),
            "exactly one of",
        ),
        (
            json!({ "JWTValidationPubKeys": ["x"] }),
            "JWTValidationPubKeys[0]",
        ),
        (
            json!({ "JWTValidationPubKeys": [pem], "JWKSCACert": "x" }),
            "should not be set",
        ),
        (
            json!({ "JWKSURL": url, "JWKSCACert": "x" }),
            "could not parse CA PEM",
        ),
        (
            json!({ "JWTValidationPubKeys": [pem], "JWTSupportedAlgs": ["HS256"] }),
            "Invalid supported algorithm: HS256",
        ),
        (
            json!({ "JWTValidationPubKeys": [pem], "ClaimMappings": { "a": "x", "b": "x" } }),
            "ClaimMappings contains multiple mappings for key \"x\"",
        ),
        (client.clone(), "'' has invalid keys: OIDCClientID"),
    ] {
        let error = read(config.clone(), false).expect_err("config should be rejected");
        assert!(error.contains(expected), "{config}: {error}");
    }
    for missing in [
        "OIDCDiscoveryURL",
        "OIDCClientID",
        "OIDCClientSecret",
        "AllowedRedirectURIs",
    ] {
        let mut config = client.clone();
        config
            .as_object_mut()
            .expect("config should be a JSON object")
            .remove(missing);
        let error = read(config, true).expect_err("config should be rejected");
        assert_eq!(error, format!("'{missing}' must be set for type \"oidc\""));
    }
}
