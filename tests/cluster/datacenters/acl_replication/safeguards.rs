//! The confirmation before replication destroys objects, promotion, and the security of the link.

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cli, Federation, Response, Server, run_binary, wait_until, wipe_data_dir};
use serde_json::{Value, json};

use super::{
    MANAGEMENT, NOT_REPLICATED, Token, admin, await_cause, await_replication, await_write, create_token,
    grant, launch_secondary, primary_hcl, replicated, restart, secondary_hcl, send, start, write_key,
};
use crate::datacenters::{expect, on_loopback};
use crate::mutual_tls::TestCa;
use crate::{TIMEOUT, without_election};

const KEY: &str = "encrypt = \"pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=\"";

/// Waits until replication asks for a confirmation, and returns the cluster's ID.
fn await_unconfirmed(secondary: &Server, text: &str) -> Result<String> {
    let status = await_cause(secondary, "unconfirmed", text)?;
    ensure!(status["Running"] == false, "{status}");
    Ok(status["UnconfirmedCluster"]
        .as_str()
        .context("no cluster")?
        .to_owned())
}

fn confirm(secondary: &Server, secret: &str, cluster: &str) -> Result<Response> {
    send(
        secondary,
        secret,
        &format!("PUT /v1/acl/replication/confirm/{cluster}"),
        &Value::Null,
    )
}

#[test]
fn rebuilt_primary_replaces_no_replica_until_an_operator_confirms() -> Result<()> {
    replicated(&[1, 3], |federation| {
        let token = grant(federation.server(2, 0), "app")?;
        federation.server_mut(1, 0).kill()?;
        wipe_data_dir(federation.server(1, 0))?;
        federation.server_mut(1, 0).relaunch()?;
        let leader = federation.cluster(2).await_leader(&[0, 1, 2])?;
        // `dc2` accepts the rebuilt `dc1` only after the old server is removed. Repeat `force-leave`, because it has no
        // effect while that server still counts as alive.
        wait_until("the new cluster to be admitted", TIMEOUT, || {
            let (server, leave) = (
                federation.server(2, leader),
                "PUT /v1/agent/force-leave/server-0.dc1?wan=1",
            );
            let status = server.get("/v1/acl/replication?explain")?.json()?;
            send(server, MANAGEMENT, leave, &Value::Null)?;
            Ok((status["ErrorCause"] == "unconfirmed").then_some(()))
        })?;

        let cluster = await_unconfirmed(federation.server(2, 0), "global tokens: 2, policies: 1, roles: 0")?;
        federation.server_mut(2, leader).crash_and_restart()?;
        let secondary = federation.server(2, leader);
        ensure!(await_unconfirmed(secondary, "replicated from another cluster")? == cluster);
        expect(&confirm(secondary, &token.secret, &cluster)?, 403, "acl:write")?;
        expect(
            &confirm(secondary, MANAGEMENT, MANAGEMENT)?,
            500,
            "does not wait for a confirmation",
        )?;
        expect(&confirm(secondary, MANAGEMENT, "yes")?, 400, "Invalid cluster ID")?;
        expect(&write_key(secondary, &token.secret, "app")?, 200, "true")?;

        expect(&confirm(secondary, MANAGEMENT, &cluster)?, 200, "true")?;

        expect(&write_key(secondary, &token.secret, "app")?, 403, "ACL not found")?;
        await_replication(federation.server(1, 0), secondary)
    })
}

#[test]
fn recovered_primary_needs_no_confirmation() -> Result<()> {
    replicated(&[1, 1], |federation| {
        federation.server_mut(1, 0).kill()?;
        let output = run_binary(&[
            "recover",
            &federation.server(1, 0).data_dir().display().to_string(),
        ])?;
        ensure!(output.status.success(), "{output:?}");

        federation.server_mut(1, 0).relaunch()?;

        federation.server_mut(1, 0).await_ready()?;
        await_replication(federation.server(1, 0), federation.server(2, 0))
    })
}

#[test]
fn datacenter_with_its_own_tokens_becomes_a_secondary_only_once_confirmed() -> Result<()> {
    const OWN: &str = "d2000000-1111-4222-8333-444444444444";
    on_loopback(&[1, 1], |federation| {
        federation.set_token(2, OWN);
        launch_secondary(federation, "", &primary_hcl(OWN))?;
        federation.cluster_mut(2).await_ready()?;
        let local = json!({"Local": true, "Policies": [{"Name": "global-management"}]});
        let local = super::Token::from_json(
            &send(federation.server(2, 0), OWN, "PUT /v1/acl/token", &local)?.json()?,
        )?;

        restart(federation.server_mut(2, 0), &secondary_hcl(MANAGEMENT))?;

        let secondary = federation.server(2, 0);
        let cluster = await_unconfirmed(secondary, "has ACL objects of its own")?;
        expect(&write_key(secondary, OWN, "a")?, 200, "true")?;
        expect(&write_key(secondary, MANAGEMENT, "a")?, 403, "ACL not found")?;
        expect(&confirm(secondary, OWN, &cluster)?, 200, "true")?;
        for (secret, status) in [(OWN, 403), (MANAGEMENT, 200), (&local.secret, 200)] {
            expect(&write_key(secondary, secret, "a")?, status, "")?;
        }
        Ok(())
    })
}

#[test]
fn former_primary_keeps_its_revocations_until_confirmed() -> Result<()> {
    replicated(&[1, 1], |federation| {
        let token = grant(federation.server(2, 0), "app")?;
        restart(federation.server_mut(2, 0), r#"primary_datacenter = "dc2""#)?;
        federation.server_mut(2, 0).await_ready()?;
        token.delete(federation.server(1, 0))?;

        restart(
            federation.server_mut(1, 0),
            &secondary_hcl(MANAGEMENT).replace("dc1", "dc2"),
        )?;

        await_unconfirmed(federation.server(1, 0), "global tokens: 0, policies: 0, roles: 0")?;
        expect(
            &write_key(federation.server(1, 0), &token.secret, "app")?,
            403,
            "ACL not found",
        )
    })
}

#[test]
fn promoted_secondary_keeps_all_tokens_and_serves_the_other_secondaries() -> Result<()> {
    replicated(&[1, 3, 1], |federation| {
        let token = grant(federation.server(2, 0), "app")?;
        await_write(federation.server(3, 0), &token.secret, "app", 200, "true")?;
        federation.server_mut(1, 0).kill()?;

        for number in 0..3 {
            restart(federation.server_mut(2, number), r#"primary_datacenter = "dc2""#)?;
            federation.server_mut(2, number).await_ready()?;
            let cli = Cli::lictor(federation.server(2, number))?;
            wait_until("doctor to compare the servers", TIMEOUT, || {
                let report = String::from_utf8(cli.run(&["doctor", "-token", MANAGEMENT])?.stdout)?;
                ensure!(
                    report.contains("different primary datacenters") == (number < 2),
                    "{report}"
                );
                Ok(Some(()))
            })?;
        }
        restart(federation.server_mut(3, 0), r#"primary_datacenter = "dc2""#)?;

        let (promoted, third) = (federation.server(2, 0), federation.server(3, 0));
        expect(&promoted.put("/v1/acl/bootstrap", "")?, 403, "no longer allowed")?;
        let cluster = await_unconfirmed(third, "global tokens: 0, policies: 0, roles: 0")?;
        expect(&confirm(third, MANAGEMENT, &cluster)?, 200, "true")?;
        let new = create_token(third, "app", false)?;
        for (server, token) in [
            (promoted, &token),
            (promoted, &new),
            (third, &token),
            (third, &new),
        ] {
            expect(&write_key(server, &token.secret, "app")?, 200, "true")?;
        }

        // The old primary returns, and lacks the new token.
        federation.server_mut(1, 0).relaunch()?;
        for number in 0..3 {
            restart(federation.server_mut(2, number), r#"primary_datacenter = "dc1""#)?;
        }
        await_unconfirmed(federation.server(2, 0), "global tokens: 1, policies: 0")?;
        await_write(federation.server(2, 0), &new.secret, "app", 200, "true")
    })
}

#[test]
fn server_without_the_setting_cannot_write_global_objects_under_a_secondary_leader() -> Result<()> {
    without_election(|_| {
        let mut has_kept_leader = false;
        replicated(&[1, 3], |federation| {
            has_kept_leader = write_global_objects_at_a_misconfigured_follower(federation)?;
            Ok(())
        })?;
        Ok(has_kept_leader)
    })
}

/// Returns whether another server led throughout, in which case it also checks that the writes were refused. Only the
/// leader's setting counts, so the writes succeed if a slow disk moves the leadership to the misconfigured server.
fn write_global_objects_at_a_misconfigured_follower(federation: &mut Federation) -> Result<bool> {
    let token = grant(federation.server(1, 0), "app")?;
    let leader = federation.cluster(2).await_leader(&[0, 1, 2])?;
    let follower = federation.cluster(2).others(leader)[0];
    await_replication(federation.server(1, 0), federation.server(2, follower))?;
    restart(
        federation.server_mut(2, follower),
        r#"primary_datacenter = "dc2""#,
    )?;
    federation.server_mut(2, follower).await_ready()?;

    let (cluster, stray) = (federation.cluster(2), federation.server(2, follower));
    let term =
        || admin(stray, "GET /v1/agent/self", &Value::Null).map(|info| info["Stats"]["raft"]["term"].clone());
    let first_term = term()?;
    let is_follower = cluster.await_leader(&[0, 1, 2])? != follower;
    let deletion = format!("DELETE /v1/acl/token/{}?noforward", token.accessor);
    let responses = [
        send(stray, MANAGEMENT, "PUT /v1/acl/token?noforward", &json!({}))?,
        send(stray, MANAGEMENT, &deletion, &json!({}))?,
    ];
    // A server that still lags after its restart forwards this request to the leader, which passes it to the primary.
    let forwardable = send(stray, MANAGEMENT, "PUT /v1/acl/token", &json!({}))?;
    if !is_follower || term()? != first_term {
        return Ok(false);
    }
    let refusal = "only in the primary datacenter dc1";
    for response in &responses {
        expect(response, 500, refusal)?;
    }
    if forwardable.status == 200 {
        let created = Token::from_json(&forwardable.json()?)?;
        let read = format!("GET /v1/acl/token/{}", created.accessor);
        admin(federation.server(1, 0), &read, &Value::Null)?;
    } else {
        expect(&forwardable, 500, refusal)?;
    }
    Ok(true)
}

#[test]
fn encrypted_primary_sends_nothing_over_a_plaintext_link() -> Result<()> {
    on_loopback(&[1, 1], |federation| {
        launch_secondary(
            federation,
            &format!("{KEY} encrypt_verify_incoming = false"),
            &secondary_hcl(MANAGEMENT),
        )?;

        await_cause(
            federation.server(2, 0),
            "refused",
            "not authenticated and encrypted",
        )?;
        expect(
            &write_key(federation.server(2, 0), MANAGEMENT, "a")?,
            403,
            NOT_REPLICATED,
        )?;

        restart(federation.server_mut(2, 0), KEY)?;
        await_replication(federation.server(1, 0), federation.server(2, 0))
    })
}

#[test]
fn certificates_without_a_cluster_key_secure_the_link() -> Result<()> {
    on_loopback(&[1, 1], |federation| {
        let ca = TestCa::new()?;
        for datacenter in [1, 2] {
            federation.add_hcl(datacenter, &ca.issue_in(&format!("dc{datacenter}"), "server", 0)?);
        }
        start(federation, 2)?;

        admin(federation.server(2, 0), "PUT /v1/acl/token", &json!({})).map(drop)
    })
}

#[test]
fn primary_without_acls_is_an_error_and_not_an_empty_list() -> Result<()> {
    replicated(&[1, 1], |federation| {
        restart(federation.server_mut(1, 0), "acl { enabled = false }")?;

        await_cause(federation.server(2, 0), "refused", "ACLs are disabled there")?;
        expect(&write_key(federation.server(2, 0), MANAGEMENT, "a")?, 200, "true")
    })
}
