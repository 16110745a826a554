//! The objects that a secondary replicates, its initial replication, and the replication token.

use anyhow::{Result, ensure};
use lictor_tests::{Cli, run_binary, wait_until};
use serde_json::{Value, json};

use super::{
    MANAGEMENT, NOT_REPLICATED, Token, admin, await_cause, await_replication, await_write, create_policy,
    create_token, grant, launch_secondary, replicated, restart, restore, save, secondary_hcl, send,
    set_replication_token, write_key,
};
use crate::TIMEOUT;
use crate::datacenters::{UNREACHABLE, expect, on_loopback};

const NEVER: &str = "0001-01-01T00:00:00Z";

#[test]
fn secondary_server_needs_token_replication_to_start() -> Result<()> {
    on_loopback(&[], |_| {
        let hcl = r#"datacenter = "dc2" primary_datacenter = "dc1" acl { enabled = true tokens { replication = "a" } }"#;

        let output = run_binary(&["agent", "-dev", "-hcl", hcl])?;

        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(
            !output.status.success() && errors.contains("acl.enable_token_replication"),
            "{output:?}"
        );
        Ok(())
    })
}

#[test]
fn changes_to_policies_roles_and_tokens_reach_every_secondary() -> Result<()> {
    replicated(&[1, 3, 1], |federation| {
        let primary = federation.server(1, 0);
        let policy = create_policy(primary, "app")?;
        let role = admin(
            primary,
            "PUT /v1/acl/role",
            &json!({"Name": "r", "Policies": [{"ID": policy}]}),
        )?;
        let token = Token::from_json(&admin(
            primary,
            "PUT /v1/acl/token",
            &json!({"Roles": [{"Name": "r"}]}),
        )?)?;
        let role = format!("PUT /v1/acl/role/{}", role["ID"].as_str().unwrap_or_default());
        let secondaries = [(2, 0), (2, 1), (2, 2), (3, 0)].map(|(dc, number)| federation.server(dc, number));
        let everywhere = |key, status, text| {
            (secondaries.iter()).try_for_each(|server| await_write(server, &token.secret, key, status, text))
        };
        everywhere("app", 200, "true")?;

        let rules = json!({"Name": "app", "Rules": r#"key "other" { policy = "write" }"#});
        admin(primary, &format!("PUT /v1/acl/policy/{policy}"), &rules)?;
        everywhere("app", 403, "lacks permission")?;
        everywhere("other", 200, "true")?;
        admin(primary, &role, &json!({"Name": "r"}))?;
        everywhere("other", 403, "lacks permission")?;
        token.delete(primary)?;
        everywhere("other", 403, "ACL not found")
    })
}

#[test]
fn all_tokens_work_without_the_primary_also_after_a_restart() -> Result<()> {
    replicated(&[1, 1], |federation| {
        let unused = grant(federation.server(1, 0), "app")?;
        await_replication(federation.server(1, 0), federation.server(2, 0))?;

        federation.server_mut(1, 0).kill()?;
        restart(federation.server_mut(2, 0), r#"acl { down_policy = "allow" }"#)?;

        let agent = federation.start_client_agent(2, "agent", "")?;
        let secondary = federation.server(2, 0);
        for member in [secondary, &agent] {
            await_write(member, &unused.secret, "app", 200, "true")?;
            expect(
                &write_key(member, &unused.secret, "other")?,
                403,
                "lacks permission",
            )?;
            expect(&write_key(member, &unused.accessor, "app")?, 403, "ACL not found")?;
        }
        ensure!(admin(secondary, "GET /v1/acl/policy/name/app", &Value::Null)?["Name"] == "app");
        let local = create_token(secondary, "app", true)?;
        expect(&write_key(secondary, &local.secret, "app")?, 200, "true")?;
        wait_until("a global write to fail", TIMEOUT, || {
            expect(
                &send(secondary, MANAGEMENT, "PUT /v1/acl/token", &json!({}))?,
                500,
                UNREACHABLE,
            )
            .map(Some)
        })?;

        federation.server_mut(1, 0).relaunch()?;
        federation.server_mut(1, 0).await_ready()?;
        unused.delete(federation.server(1, 0))?;
        await_write(
            federation.server(2, 0),
            &unused.secret,
            "app",
            403,
            "ACL not found",
        )
    })
}

#[test]
fn destination_authorizes_with_the_policies_for_its_datacenter() -> Result<()> {
    replicated(&[1, 1], |federation| {
        let (one, two) = (federation.server(1, 0), federation.server(2, 0));
        let rules = r#"key "a" { policy = "write" }"#;
        admin(
            one,
            "PUT /v1/acl/policy",
            &json!({"Name": "p", "Rules": rules, "Datacenters": ["dc2"]}),
        )?;
        let token = create_token(one, "p", false)?;
        await_replication(one, two)?;

        for origin in [one, two] {
            expect(&write_key(origin, &token.secret, "a?dc=dc2")?, 200, "true")?;
            expect(
                &write_key(origin, &token.secret, "a?dc=dc1")?,
                403,
                "lacks permission",
            )?;
        }

        let default = json!({"Token": token.secret});
        expect(
            &send(two, MANAGEMENT, "PUT /v1/agent/token/default", &default)?,
            200,
            "",
        )?;
        expect(&write_key(one, "", "a?dc=dc2")?, 403, "anonymous token")?;
        expect(
            &send(one, MANAGEMENT, "PUT /v1/agent/token/default", &default)?,
            200,
            "",
        )?;
        expect(&write_key(one, "", "a?dc=dc2")?, 200, "true")
    })
}

#[test]
fn secondary_denies_everything_until_its_replication_token_is_set() -> Result<()> {
    const OWN: &str = "d2000000-1111-4222-8333-444444444444";
    on_loopback(&[1, 1], |federation| {
        let own = format!(
            r#"acl {{ default_policy = "allow" tokens {{ initial_management = "{OWN}" agent_recovery = "r" }} }}"#
        );
        federation.add_hcl(2, &format!("{}\n{own}", secondary_hcl("")));
        launch_secondary(federation, "", "")?;
        let (primary, secondary) = (federation.server(1, 0), federation.server(2, 0));

        let status = await_cause(secondary, "no_token", "acl.tokens.replication")?;
        ensure!(
            status["Enabled"] == true && status["Running"] == false && status["LastSuccess"] == NEVER,
            "{status}"
        );
        for secret in ["", OWN, MANAGEMENT] {
            expect(&write_key(secondary, secret, "a")?, 403, NOT_REPLICATED)?;
            for line in [
                "GET /v1/kv/a?stale",
                "GET /v1/acl/token/self",
                "GET /v1/catalog/nodes",
                "PUT /v1/acl/token",
            ] {
                expect(&send(secondary, secret, line, &json!({}))?, 403, NOT_REPLICATED)?;
            }
        }
        expect(
            &secondary.put("/v1/acl/bootstrap", "")?,
            500,
            "ACL support disabled",
        )?;
        let report = Cli::lictor(secondary)?.run(&["doctor"])?;
        ensure!(
            String::from_utf8_lossy(&report.stdout).contains("has no replication token"),
            "{report:?}"
        );

        expect(&set_replication_token(secondary, "r", "")?, 200, "")?;

        federation.await_federated()?;
        let weak = grant(primary, "app")?;
        for caller in ["", &weak.secret, OWN] {
            expect(&set_replication_token(secondary, caller, MANAGEMENT)?, 403, "")?;
        }
        let other_kind = send(
            secondary,
            MANAGEMENT,
            "PUT /v1/agent/token/default",
            &json!({"Token": ""}),
        )?;
        expect(&other_kind, 403, NOT_REPLICATED)?;
        expect(
            &set_replication_token(secondary, MANAGEMENT, MANAGEMENT)?,
            200,
            "",
        )?;

        await_write(secondary, "", "a", 200, "true")?;
        expect(&write_key(secondary, OWN, "a")?, 403, "ACL not found")?;
        expect(
            &secondary.put("/v1/acl/bootstrap", "")?,
            500,
            "ACL support disabled",
        )
    })
}

#[test]
fn client_agent_denies_its_own_endpoints_before_the_initial_replication() -> Result<()> {
    on_loopback(&[1, 1], |federation| {
        let hcl = format!(
            "datacenter = \"dc2\"\n{}\nacl {{ default_policy = \"allow\" }}",
            secondary_hcl("")
        );
        launch_secondary(federation, "", &hcl)?;

        let agent = federation.cluster(2).launch_client_agent("agent", &hcl)?;

        wait_until("the agent to deny a request", TIMEOUT, || {
            expect(&agent.get("/v1/agent/self")?, 403, NOT_REPLICATED).map(Some)
        })?;
        expect(&agent.get("/v1/kv/a")?, 403, NOT_REPLICATED)?;
        await_cause(&agent, "no_token", "").map(drop)
    })
}

#[test]
fn weak_or_revoked_replication_token_replicates_nothing_and_can_be_replaced() -> Result<()> {
    replicated(&[1, 1], |federation| {
        let (primary, secondary) = (federation.server(1, 0), federation.server(2, 0));
        let [reader, writer] = ["read", "write"].map(|access| {
            let policy = json!({"Name": access, "Rules": format!("acl = \"{access}\"")});
            admin(primary, "PUT /v1/acl/policy", &policy).and_then(|_| create_token(primary, access, false))
        });
        let (reader, writer, kept) = (reader?, writer?, grant(primary, "kept")?);
        await_replication(primary, secondary)?;

        expect(
            &set_replication_token(secondary, MANAGEMENT, &reader.secret)?,
            200,
            "",
        )?;
        let status = await_cause(secondary, "refused", "lacks permission 'acl:write'")?;
        ensure!(!status.to_string().contains(&reader.secret) && !secondary.log().contains(&reader.secret));
        let missed = grant(primary, "missed")?;
        let refused = send(
            secondary,
            MANAGEMENT,
            "PUT /v1/acl/policy",
            &json!({"Name": "unsent"}),
        )?;
        expect(&refused, 500, "the write was not sent")?;
        expect(
            &send(
                primary,
                MANAGEMENT,
                "GET /v1/acl/policy/name/unsent",
                &Value::Null,
            )?,
            404,
            "",
        )?;
        expect(
            &write_key(secondary, &missed.secret, "missed")?,
            403,
            "ACL not found",
        )?;

        expect(
            &set_replication_token(secondary, MANAGEMENT, &writer.secret)?,
            200,
            "",
        )?;
        await_write(secondary, &missed.secret, "missed", 200, "true")?;
        await_cause(secondary, "", "lacks permission")?;

        writer.delete(primary)?;
        let later = grant(primary, "later")?;
        await_cause(secondary, "refused", "ACL not found")?;
        expect(
            &write_key(secondary, &later.secret, "later")?,
            403,
            "ACL not found",
        )?;
        expect(&write_key(secondary, &kept.secret, "kept")?, 200, "true")?;

        let local = create_token(secondary, "write", true)?;
        expect(
            &set_replication_token(secondary, MANAGEMENT, &local.secret)?,
            200,
            "",
        )?;
        await_cause(secondary, "no_token", "is a local token").map(drop)
    })
}

#[test]
fn status_needs_no_token_and_shows_the_lag_and_the_last_error() -> Result<()> {
    replicated(&[1, 3], |federation| {
        let (primary, agent) = (
            federation.server(1, 0),
            federation.start_client_agent(2, "agent", "")?,
        );
        let at_primary = json!({
            "Enabled": false, "Running": false, "SourceDatacenter": "", "ReplicationType": "", "ReplicatedIndex": 0,
            "ReplicatedRoleIndex": 0, "ReplicatedTokenIndex": 0, "LastSuccess": NEVER, "LastError": NEVER, "LastErrorMessage": "",
        });
        ensure!(primary.get("/v1/acl/replication")?.json()? == at_primary);
        let role = admin(primary, "PUT /v1/acl/role", &json!({"Name": "r"}))?["ModifyIndex"].clone();
        let token = admin(primary, "PUT /v1/acl/token", &json!({}))?["ModifyIndex"].clone();
        for member in (0..3).map(|number| federation.server(2, number)).chain([&agent]) {
            let status = wait_until("the primary's indexes", TIMEOUT, || {
                let status = member.get("/v1/acl/replication")?.json()?;
                Ok((status["ReplicatedTokenIndex"] == token).then_some(status))
            })?;
            ensure!(
                status["Running"] == true
                    && status["SourceDatacenter"] == "dc1"
                    && status["LastSuccess"] != NEVER
            );
            ensure!(
                status["ReplicatedRoleIndex"] == role && status["ReplicationType"] == "tokens",
                "{status}"
            );
            ensure!(status.get("LagMs").is_none(), "{status}");
        }
        let doctor = || -> Result<String> {
            let output = Cli::lictor(&agent)?.run(&["doctor", "-token", MANAGEMENT])?;
            Ok(String::from_utf8(output.stdout)?)
        };
        ensure!(doctor()?.contains("ACLs are replicated from datacenter dc1, with a lag of "));

        federation.server_mut(1, 0).kill()?;

        wait_until("the lag to grow", TIMEOUT, || {
            Ok(
                (await_cause(&agent, "unreachable", UNREACHABLE)?["LagMs"].as_u64() > Some(2000))
                    .then_some(()),
            )
        })?;
        let report = doctor()?;
        ensure!(
            report.contains("including revocations, do not take effect here. The lag is "),
            "{report}"
        );
        let leader = federation.server(2, federation.cluster(2).await_leader(&[0, 1, 2])?);
        let metrics = send(
            leader,
            MANAGEMENT,
            "GET /v1/agent/metrics?format=prometheus",
            &Value::Null,
        )?;
        ensure!(metrics.metric::<f64>(r#"lictor_acl_replication_lag_seconds{error="unreachable"}"#)? > 0.0);
        ensure!(metrics.metric::<u64>("lictor_acl_replication_enabled")? == 1);
        Ok(())
    })
}

#[test]
fn restore_of_the_primary_is_replicated_without_a_further_change() -> Result<()> {
    replicated(&[1, 1], |federation| {
        let (primary, secondary) = (federation.server(1, 0), federation.server(2, 0));
        let earlier = grant(primary, "earlier")?;
        let snapshot = save(primary)?;
        earlier.delete(primary)?;
        let later = grant(primary, "later")?;
        await_replication(primary, secondary)?;

        restore(primary, &snapshot)?;

        await_write(secondary, &earlier.secret, "earlier", 200, "true")?;
        expect(
            &write_key(secondary, &later.secret, "later")?,
            403,
            "ACL not found",
        )
    })
}

#[test]
fn restore_of_a_secondary_revives_no_revoked_token_even_without_the_primary() -> Result<()> {
    replicated(&[1, 1], |federation| {
        let secondary = federation.server(2, 0);
        let (revoked, local) = (grant(secondary, "app")?, create_token(secondary, "app", true)?);
        let snapshot = save(secondary)?;
        [&revoked, &local]
            .iter()
            .try_for_each(|token| token.delete(secondary))?;
        let later = grant(secondary, "later")?;
        federation.server_mut(1, 0).kill()?;

        restore(federation.server(2, 0), &snapshot)?;

        for _ in 0..2 {
            let secondary = federation.server(2, 0);
            await_write(secondary, &local.secret, "app", 200, "true")?;
            expect(
                &write_key(secondary, &revoked.secret, "app")?,
                403,
                "ACL not found",
            )?;
            expect(&write_key(secondary, &later.secret, "later")?, 200, "true")?;
            federation.server_mut(2, 0).crash_and_restart()?;
        }
        federation.server_mut(1, 0).relaunch()?;
        federation.server_mut(1, 0).await_ready()?;
        await_replication(federation.server(1, 0), federation.server(2, 0))
    })
}
