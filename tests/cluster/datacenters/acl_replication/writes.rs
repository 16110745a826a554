//! Writes of ACL objects at a secondary, local tokens and logins.

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use lictor_tests::{Server, run_binary, wait_until};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use serde_json::{Value, json};

use super::{
    MANAGEMENT, Token, admin, await_cause, await_replication, await_write, create_policy, create_token,
    grant, replicated, restart, secondary_hcl, send, write_key,
};
use crate::TIMEOUT;
use crate::datacenters::expect;

/// Returns the public key for a JWT auth method, and a JWT that it accepts.
fn signed_jwt() -> Result<(String, String)> {
    let (pair, random) = (rcgen::KeyPair::generate()?, SystemRandom::new());
    let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &pair.serialize_der(), &random);
    let parts = [
        json!({"alg": "ES256"}),
        json!({"sub": "bob", "nbf": 1, "exp": u32::MAX}),
    ];
    let message = parts
        .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
        .join(".");
    let signature = key
        .ok()
        .and_then(|key| key.sign(&random, message.as_bytes()).ok());
    let signature = URL_SAFE_NO_PAD.encode(signature.context("failed to sign")?);
    Ok((pair.public_key_pem(), format!("{message}.{signature}")))
}

/// Creates the auth method `sso`, whose tokens get the policy `app`, and logs in.
fn log_in(server: &Server, locality: &str) -> Result<Token> {
    let (key, jwt) = signed_jwt()?;
    let method = json!({"Name": "sso", "Type": "jwt", "TokenLocality": locality, "Config": {"JWTValidationPubKeys": [key]}});
    admin(server, "PUT /v1/acl/auth-method", &method)?;
    let rule = json!({"AuthMethod": "sso", "BindType": "policy", "BindName": "app"});
    admin(server, "PUT /v1/acl/binding-rule", &rule)?;
    Token::from_json(&admin(
        server,
        "POST /v1/acl/login",
        &json!({"AuthMethod": "sso", "BearerToken": jwt}),
    )?)
}

#[test]
fn global_write_at_a_secondary_goes_to_the_primary_and_returns_once_replicated() -> Result<()> {
    replicated(&[1, 3], |federation| {
        let (primary, agent) = (
            federation.server(1, 0),
            federation.start_client_agent(2, "agent", "")?,
        );
        let members: Vec<_> = (0..3)
            .map(|number| federation.server(2, number))
            .chain([&agent])
            .collect();
        for (at, member) in members.iter().enumerate() {
            let (name, other) = (format!("app-{at}"), members[(at + 1) % members.len()]);
            let expect_everywhere = |token: &Token, status, text| {
                ([primary, member, other].iter())
                    .try_for_each(|agent| expect(&write_key(agent, &token.secret, &name)?, status, text))
            };

            let policy = create_policy(member, &name)?;
            let local = create_token(other, &name, true)?;
            let role = admin(
                member,
                "PUT /v1/acl/role",
                &json!({"Name": name, "Policies": [{"ID": policy}]}),
            )?;
            let token = Token::from_json(&admin(
                member,
                "PUT /v1/acl/token",
                &json!({"Roles": [{"Name": name}]}),
            )?)?;
            expect_everywhere(&token, 200, "true")?;
            let target = format!("PUT /v1/acl/token/{}", token.accessor);
            let clone = Token::from_json(&admin(member, &format!("{target}/clone"), &json!({}))?)?;
            expect_everywhere(&clone, 200, "true")?;
            admin(member, &target, &json!({}))?;
            expect_everywhere(&token, 403, "lacks permission")?;
            token.delete(member)?;
            expect_everywhere(&token, 403, "ACL not found")?;
            let role = role["ID"].as_str().unwrap_or_default();
            admin(member, &format!("DELETE /v1/acl/role/{role}"), &Value::Null)?;
            expect_everywhere(&clone, 403, "lacks permission")?;
            expect(&write_key(other, &local.secret, &name)?, 200, "true")?;
            admin(member, &format!("DELETE /v1/acl/policy/{policy}"), &Value::Null)?;
            expect(&write_key(other, &local.secret, &name)?, 403, "lacks permission")?;
        }
        let named = json!({"Name": "global-management"});
        expect(
            &send(&agent, MANAGEMENT, "PUT /v1/acl/policy", &named)?,
            500,
            "already exists",
        )?;
        expect(
            &send(&agent, "", "PUT /v1/acl/policy", &named)?,
            403,
            "anonymous token",
        )?;
        admin(primary, "PUT /v1/acl/policy?dc=dc2", &json!({"Name": "detour"}))?;
        admin(&agent, "GET /v1/acl/policy/name/detour", &Value::Null).map(drop)
    })
}

#[test]
fn no_global_write_is_applied_twice_when_servers_of_the_secondary_die() -> Result<()> {
    replicated(&[1, 3], |federation| {
        let agent = federation.start_client_agent(2, "agent", "")?;
        let (mut sent, mut acknowledged) = (0, Vec::new());
        for number in 0..3 {
            std::thread::scope(|scope| -> Result<()> {
                let writer = scope.spawn(|| -> Result<()> {
                    for _ in 0..40 {
                        sent += 1;
                        let response = send(
                            &agent,
                            MANAGEMENT,
                            "PUT /v1/acl/token",
                            &json!({"Description": sent.to_string()}),
                        )?;
                        acknowledged.extend((response.status == 200).then_some(sent));
                    }
                    Ok(())
                });
                await_replication(federation.server(1, 0), &agent)?;
                federation.server_mut(2, number).crash_and_restart()?;
                writer.join().ok().context("the writer panicked")?
            })?;
        }

        let tokens = admin(federation.server(1, 0), "GET /v1/acl/tokens", &Value::Null)?;
        for number in 1..=sent {
            let (tokens, description) = (tokens.as_array().into_iter().flatten(), number.to_string());
            let count = tokens.filter(|token| token["Description"] == description).count();
            ensure!(
                count == 1 || count == 0 && !acknowledged.contains(&number),
                "write {number} has {count} tokens"
            );
        }
        ensure!(
            acknowledged.len() > sent / 2,
            "only {} of {sent} writes succeeded",
            acknowledged.len()
        );
        Ok(())
    })
}

#[test]
fn local_tokens_stay_in_their_datacenter() -> Result<()> {
    replicated(&[1, 1], |federation| {
        let (one, two) = (federation.server(1, 0), federation.server(2, 0));
        let [of_one, of_two] = [one, two].map(|server| create_token(server, "global-management", true));
        let (of_one, of_two) = (of_one?, of_two?);
        await_replication(one, two)?;

        for (token, own, other, name) in [(&of_one, one, two, "dc2"), (&of_two, two, one, "dc1")] {
            expect(&write_key(own, &token.secret, "a")?, 200, "true")?;
            expect(&write_key(other, &token.secret, "a")?, 403, "ACL not found")?;
            expect(
                &write_key(own, &token.secret, &format!("a?dc={name}"))?,
                403,
                "anonymous token",
            )?;
        }
        expect(
            &send(two, &of_two.secret, "PUT /v1/acl/policy", &json!({"Name": "p"}))?,
            403,
            "anonymous token",
        )?;
        expect(
            &send(two, &of_two.secret, "PUT /v1/acl/token", &json!({}))?,
            403,
            "anonymous token",
        )?;

        federation.server_mut(1, 0).kill()?;
        let (two, target) = (
            federation.server(2, 0),
            format!("/v1/acl/token/{}", of_two.accessor),
        );
        for (line, body, status, text) in [
            (format!("PUT {target}/clone"), json!({}), 200, "\"Local\":true"),
            (
                format!("PUT {target}"),
                json!({}),
                500,
                "Cannot toggle local mode",
            ),
            (
                format!("DELETE /v1/acl/token/{}", of_two.secret),
                Value::Null,
                404,
                "Cannot find token",
            ),
            (format!("DELETE {target}"), Value::Null, 200, "true"),
        ] {
            expect(&send(two, &of_two.secret, &line, &body)?, status, text)?;
        }
        Ok(())
    })
}

#[test]
fn logins_give_local_tokens_unless_the_primary_makes_them_global() -> Result<()> {
    replicated(&[1, 1], |federation| {
        let (one, two) = (federation.server(1, 0), federation.server(2, 0));
        create_policy(two, "app")?;
        let global = log_in(one, "global")?;
        await_replication(one, two)?;
        ensure!(admin(two, "GET /v1/acl/auth-methods", &Value::Null)? == json!([]));
        let error = log_in(two, "global")
            .err()
            .context("a secondary accepts a global auth method")?;
        ensure!(
            format!("{error:#}").contains("can only be used in the primary datacenter"),
            "{error:#}"
        );

        let local = log_in(two, "")?;
        expect(&write_key(two, &local.secret, "app")?, 200, "true")?;
        expect(&write_key(one, &local.secret, "app")?, 403, "ACL not found")?;
        admin(two, "DELETE /v1/acl/auth-method/sso", &Value::Null)?;
        expect(&write_key(two, &local.secret, "app")?, 403, "ACL not found")?;
        expect(&write_key(two, &global.secret, "app")?, 200, "true")?;

        expect(
            &send(two, &global.secret, "POST /v1/acl/logout", &Value::Null)?,
            200,
            "true",
        )?;
        ([one, two].iter())
            .try_for_each(|server| expect(&write_key(server, &global.secret, "app")?, 403, "ACL not found"))
    })
}

#[test]
fn revocation_in_a_promoted_secondary_takes_effect_and_is_not_undone_by_accident() -> Result<()> {
    replicated(&[1, 1], |federation| {
        create_policy(federation.server(1, 0), "app")?;
        let global = log_in(federation.server(1, 0), "global")?;
        await_replication(federation.server(1, 0), federation.server(2, 0))?;
        restart(federation.server_mut(2, 0), r#"primary_datacenter = "dc2""#)?;
        federation.server_mut(2, 0).await_ready()?;

        log_in(federation.server(2, 0), "")?;
        admin(
            federation.server(2, 0),
            "DELETE /v1/acl/auth-method/sso",
            &Value::Null,
        )?;
        expect(
            &write_key(federation.server(2, 0), &global.secret, "app")?,
            403,
            "ACL not found",
        )?;

        restart(federation.server_mut(2, 0), r#"primary_datacenter = "dc1""#)?;
        let two = federation.server(2, 0);
        let status = await_cause(two, "unconfirmed", "has changed ACLs while it was a primary")?;
        expect(&write_key(two, &global.secret, "app")?, 403, "ACL not found")?;
        let cluster = status["UnconfirmedCluster"].as_str().unwrap_or_default();
        admin(
            two,
            &format!("PUT /v1/acl/replication/confirm/{cluster}"),
            &Value::Null,
        )?;
        expect(&write_key(two, &global.secret, "app")?, 200, "true")
    })
}

#[test]
fn global_token_with_the_secret_of_a_local_one_is_reported_and_holds_up_nothing() -> Result<()> {
    replicated(&[1, 1], |federation| {
        let (one, two) = (federation.server(1, 0), federation.server(2, 0));
        let (revoked, local) = (grant(two, "app")?, create_token(two, "app", true)?);
        let twin = json!({"SecretID": local.secret, "Policies": [{"Name": "global-management"}]});

        for twin in [&twin, &json!({"AccessorID": local.accessor})] {
            expect(
                &send(two, MANAGEMENT, "PUT /v1/acl/token", twin)?,
                500,
                "ID is already in use",
            )?;
            expect(
                &send(two, &revoked.secret, "PUT /v1/acl/token", twin)?,
                403,
                "lacks permission",
            )?;
        }
        admin(one, "PUT /v1/acl/token", &twin)?;
        revoked.delete(one)?;

        await_cause(two, "conflict", &local.accessor)?;
        await_write(two, &revoked.secret, "app", 403, "ACL not found")?;
        expect(&write_key(two, &local.secret, "other")?, 403, "lacks permission")?;
        local.delete(two)?;
        await_write(two, &local.secret, "other", 200, "true")?;
        await_cause(two, "", "").map(drop)
    })
}

#[test]
fn datacenters_that_name_each_other_as_the_primary_replicate_and_forward_nothing() -> Result<()> {
    replicated(&[1, 1], |federation| {
        restart(
            federation.server_mut(1, 0),
            &secondary_hcl(MANAGEMENT).replace("dc1", "dc2"),
        )?;

        for (datacenter, text) in [(1, "itself a secondary of dc1"), (2, "itself a secondary of dc2")] {
            let server = federation.server(datacenter, 0);
            await_cause(server, "refused", text)?;
            wait_until("a write to fail", TIMEOUT, || {
                expect(
                    &send(server, MANAGEMENT, "PUT /v1/acl/token", &json!({}))?,
                    500,
                    text,
                )
                .map(Some)
            })?;
        }
        let passed_on = send(
            federation.server(1, 0),
            MANAGEMENT,
            "PUT /v1/acl/token?lictor-for-primary",
            &json!({}),
        )?;
        expect(&passed_on, 500, "datacenter dc1 is itself a secondary")
    })
}

#[test]
fn mirror_does_not_write_acls_through_a_secondary() -> Result<()> {
    replicated(&[1, 1], |federation| {
        let [from, to] = [1, 2].map(|datacenter| federation.server(datacenter, 0).http_addr());
        let line = format!(
            "mirror -from={from} -from-token={MANAGEMENT} -http-addr={to} -token={MANAGEMENT} -include=tokens -dry-run"
        );

        let output = run_binary(&line.split(' ').collect::<Vec<_>>())?;

        ensure!(
            String::from_utf8_lossy(&output.stderr).contains("is a secondary datacenter"),
            "{output:?}"
        );
        Ok(())
    })
}
