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

    fn sign(&self, head: &Value, claims: &Value) -> String {
        let message = message(head, claims);
        let signature = self.key.sign(&SystemRandom::new(), message.as_bytes());
        format!("{message}.{}", encode(signature.expect("signing should succeed")))
    }
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

fn message(head: &Value, claims: &Value) -> String {
    format!("{}.{}", encode(head.to_string()), encode(claims.to_string()))
}

fn read(config: Value, is_oidc: bool) -> Result<Settings, String> {
    Settings::read(
        Object::new(config, "Config").expect("config should be a JSON object"),
        is_oidc,
    )
}

fn settings(more: Value) -> Settings {
    let mut config = more;
    config["JWTValidationPubKeys"] = json!([Signer::new().pem]);
    read(config, false).expect("config should be valid")
}

#[test]
fn only_what_the_key_has_signed_counts() {
    let (signer, other) = (Signer::new(), Signer::new());
    let keys = [Key::read(&signer.pem).expect("public key should parse")];
    let (head, claims) = (json!({ "alg": "ES256", "kid": "any" }), json!({ "sub": "bob" }));
    let token = signer.sign(&head, &claims);
    let known = |token: &str| keys::claims(token, &keys, &[]);

    assert_eq!(known(&token), Some(claims.clone()));
    assert_eq!(known(&other.sign(&head, &claims)), None);
    let signature = token.rsplit('.').next().expect("JWT should have a signature");
    let other_claims = message(&head, &json!({ "sub": "root" }));
    assert_eq!(known(&format!("{other_claims}.{signature}")), None);
    for unsigned in ["none", "None", "NONE"] {
        let message = message(&json!({ "alg": unsigned }), &claims);
        assert_eq!(known(&format!("{message}.")), None);
        assert_eq!(known(&format!("{message}.{signature}")), None);
    }
    // Algorithm confusion attack: if the public key were accepted as an HMAC secret, anyone could forge a
    // JWT.
    let message = message(&json!({ "alg": "HS256" }), &claims);
    let secret = hmac::Key::new(hmac::HMAC_SHA256, signer.pem.as_bytes());
    let tag = encode(hmac::sign(&secret, message.as_bytes()));
    assert_eq!(known(&format!("{message}.{tag}")), None);
    let unknown = json!({ "alg": "ES256", "crit": ["x"], "x": 1 });
    assert_eq!(known(&signer.sign(&unknown, &claims)), None);
    for broken in ["", "a", "a.b.c", "..", &token[1..]] {
        assert_eq!(known(broken), None, "{broken:?}");
    }
}

#[test]
fn an_algorithm_that_is_not_named_counts_not() {
    let signer = Signer::new();
    let keys = [Key::read(&signer.pem).expect("public key should parse")];
    let token = signer.sign(&json!({ "alg": "ES256" }), &json!({}));

    assert!(keys::claims(&token, &keys, &[Algorithm::ES256]).is_some());
    assert!(keys::claims(&token, &keys, &[Algorithm::RS256]).is_none());
}

#[test]
fn a_token_holds_for_its_time_and_a_little_more() {
    let settings = settings(json!({}));
    let strict = super::tests::settings(json!({
        "ClockSkewLeeway": "-1s", "ExpirationLeeway": 10_000_000_000_i64, "NotBeforeLeeway": "10s",
    }));
    let refusal =
        |settings: &Settings, claims: Value| settings.check_claims(&claims, 1000).err().unwrap_or_default();

    for (claims, usual, strictly) in [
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
        // With only one time claim, the leeways determine the validity period.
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
        for (settings, why) in [(&settings, usual), (&strict, strictly)] {
            let refused = refusal(settings, claims.clone());
            assert!(
                refused.contains(why) && refused.is_empty() == why.is_empty(),
                "{claims}: {refused:?}"
            );
        }
    }
}

#[test]
fn a_token_must_be_of_the_issuer_and_for_this_cluster() {
    let bound = settings(json!({ "BoundIssuer": "i", "BoundAudiences": ["a", "b"] }));
    let open = settings(json!({}));
    let refusal = |settings: &Settings, more: Value| {
        let mut claims = json!({ "exp": 1500, "nbf": 900 });
        claims
            .as_object_mut()
            .expect("claims should be a JSON object")
            .extend(
                more.as_object()
                    .expect("extra claims should be a JSON object")
                    .clone(),
            );
        settings.check_claims(&claims, 1000).err().unwrap_or_default()
    };

    assert_eq!(refusal(&bound, json!({ "iss": "i", "aud": "b" })), "");
    assert_eq!(refusal(&bound, json!({ "iss": "i", "aud": ["x", "a"] })), "");
    assert!(refusal(&bound, json!({ "aud": "a" })).contains("issuer"));
    assert!(refusal(&bound, json!({ "iss": "i2", "aud": "a" })).contains("issuer"));
    for audience in [json!("x"), json!(["x"]), json!([]), json!(null), json!(5)] {
        let refused = refusal(&bound, json!({ "iss": "i", "aud": audience }));
        assert!(refused.contains("aud"), "{audience}: {refused:?}");
    }
    assert_eq!(refusal(&open, json!({ "iss": "any" })), "");
    assert!(refusal(&open, json!({ "aud": "x" })).contains("no audiences are bound"));
}

#[test]
fn claims_get_the_names_that_the_auth_method_has_for_them() {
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
fn a_configuration_that_is_unsafe_or_unclear_is_refused() {
    let pem = Signer::new().pem;
    let url = "https://issuer.example";
    let client = json!({ "OIDCDiscoveryURL": url, "OIDCClientID": "c", "OIDCClientSecret": "s", "AllowedRedirectURIs": "x" });
    assert!(read(client.clone(), true).is_ok());
    for (config, why) in [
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
        let refused = read(config.clone(), false).expect_err("config should be rejected");
        assert!(refused.contains(why), "{config}: {refused}");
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
        let refused = read(config, true).expect_err("config should be rejected");
        assert_eq!(refused, format!("'{missing}' must be set for type \"oidc\""));
    }
}
