//! The initialization of ACLs, and revocation of the management token that the configuration defines.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cluster, Response, Server, is_consul, run_binary, skip, wait_until};

use crate::{FAST_PROMOTION_HCL, TIMEOUT};

const FIRST: &str = "first-management-secret";
const SECOND: &str = "second-management-secret";

fn request(server: &Server, token: &str, method: &str, path: &str) -> Result<Response> {
    server
        .client()
        .request(method, path, &[("X-Consul-Token", token)], b"")
}

/// Repeats a request until it succeeds.
fn await_success(server: &Server, token: &str, method: &str, path: &str) -> Result<Response> {
    wait_until(path, TIMEOUT, || {
        let response = request(server, token, method, path)?;
        ensure!(response.status == 200, "{} {}", response.status, response.text());
        Ok(Some(response))
    })
}

#[test]
fn token_removed_by_a_reload_stays_deleted_under_a_new_leader() -> Result<()> {
    if is_consul()? {
        return skip("Consul does not reload this setting");
    }
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("token.hcl");
    let configure = |token: &str| {
        fs::write(
            &file,
            format!(r#"acl {{ tokens {{ initial_management = "{token}" }} }}"#),
        )
    };
    configure(FIRST)?;
    let hcl = format!(r#"{FAST_PROMOTION_HCL} acl {{ enabled = true default_policy = "deny" }}"#);
    Cluster::new(3, 3)?
        .with_hcl(&hcl)
        .with_token(FIRST)
        .run_test(|cluster| {
            for number in 0..3 {
                cluster.launch_with(number, |options| {
                    options.args.push(format!("-config-file={}", file.display()));
                })?;
            }
            cluster.await_ready()?;
            let leader = cluster.await_leader(&cluster.all())?;
            let first = await_success(cluster.server(leader), FIRST, "GET", "/v1/acl/token/self")?.json()?;
            let accessor = first["AccessorID"]
                .as_str()
                .context("the token has no accessor ID")?;
            let body = br#"{"Policies": [{"Name": "global-management"}]}"#;
            let admin = cluster
                .server(leader)
                .put(&format!("/v1/acl/token?token={FIRST}"), body)?
                .json()?;
            let admin = admin["SecretID"].as_str().context("the token has no secret")?;

            fs::write(&file, "")?;
            for number in cluster.all() {
                await_success(cluster.server(number), admin, "PUT", "/v1/agent/reload")?;
            }
            await_success(
                cluster.server(leader),
                admin,
                "DELETE",
                &format!("/v1/acl/token/{accessor}"),
            )?;
            cluster.server_mut(leader).kill()?;
            let survivors = cluster.others(leader);
            let leader = cluster.server(cluster.await_leader(&survivors)?);

            // Wait until the new leader accepts writes, which is when it would create a missing token.
            await_success(leader, admin, "PUT", "/v1/kv/barrier")?;
            let is_deleted =
                || Ok::<_, anyhow::Error>(request(leader, FIRST, "GET", "/v1/acl/tokens")?.status == 403);
            ensure!(is_deleted()?, "the new leader recreated the token");

            // A reload can also set another token. Its creation shows that the leader has checked the tokens.
            configure(SECOND)?;
            for &number in &survivors {
                await_success(cluster.server(number), admin, "PUT", "/v1/agent/reload")?;
            }
            await_success(leader, SECOND, "GET", "/v1/acl/tokens")?;
            ensure!(is_deleted()?, "the new leader recreated the token");
            Ok(())
        })
}

#[test]
fn init_reports_where_it_stored_the_token() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no init command");
    }
    let dir = tempfile::tempdir()?;
    let out = dir.path().join("cluster").display().to_string();

    let output = String::from_utf8(run_binary(&["init", "-bind=10.0.0.1", &format!("-out={out}")])?.stdout)?;

    ensure!(
        output.contains(&format!("stored in {out}/server-*/lictor.hcl")),
        "{output}"
    );
    let token = output
        .lines()
        .find_map(|line| line.trim().strip_prefix("export CONSUL_HTTP_TOKEN="));
    let setting = format!(
        "initial_management = {:?}",
        token.context("no token was printed")?
    );
    ensure!(fs::read_to_string(format!("{out}/server-1/lictor.hcl"))?.contains(&setting));
    Ok(())
}

/// A rolling restart that enables ACLs passes through this state. A wait for the leader's ACL initialization takes a second.
#[test]
fn server_with_acls_does_not_delay_key_requests_while_the_leader_has_none() -> Result<()> {
    Cluster::new(3, 2)?.run_test(|cluster| {
        cluster.launch(0)?;
        cluster.launch(1)?;
        cluster.await_leader(&[0, 1])?;
        cluster.launch_with(2, |options| {
            options.hcl += "\nacl { enabled = true default_policy = \"allow\" }";
        })?;
        cluster.await_ready()?;

        wait_until("a write that is not delayed", TIMEOUT, || {
            let started = Instant::now();
            ensure!(cluster.server(2).put("/v1/kv/k", "v")?.is_true());
            Ok((started.elapsed() < Duration::from_millis(900)).then_some(()))
        })
    })
}
