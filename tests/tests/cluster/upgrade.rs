//! Mixed clusters of this build and the upgrade baseline, an older build whose commit is named in
//! `tests/upgrade-baseline-commit`.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use lictor_tests::{Cluster, Load, Server, ServerOptions, run_binary, skip, wait_until};
use rustix::process::Signal;

use crate::server_maintenance::{await_healthy, await_log_text};
use crate::{FAST_PROMOTION_HCL, TIMEOUT, verify_histories};

/// Returns the binary of the older build to upgrade from (the upgrade baseline), if `$LICTOR_BASELINE` names
/// one.
fn baseline_binary() -> Option<PathBuf> {
    let path = PathBuf::from(std::env::var_os("LICTOR_BASELINE")?);
    path.exists().then_some(path)
}

/// Stops a server and restarts it with another executable and the same data directory.
fn restart_with_binary(cluster: &mut Cluster, number: usize, program: Option<&PathBuf>) -> Result<()> {
    cluster.server(number).signal(Signal::TERM)?;
    cluster.server_mut(number).await_exit()?;
    cluster.server_mut(number).relaunch_as(program.cloned())?;
    cluster.await_ready()?;
    await_healthy(cluster, number)
}

fn cluster_version(cluster: &Cluster, at: usize) -> Result<u64> {
    let versions = cluster.server(at).get("/v1/operator/version")?.json()?;
    Ok(versions["Level"].as_u64().unwrap_or(u64::MAX))
}

#[test]
fn rolling_upgrade_allows_rollback_until_last_server_is_upgraded() -> Result<()> {
    let Some(baseline) = baseline_binary() else {
        return skip("needs the upgrade baseline; run `make upgrade-baseline`");
    };
    Cluster::new(3, 3)?
        .with_hcl(FAST_PROMOTION_HCL)
        .run_test(|cluster| {
            for number in 0..3 {
                cluster.launch_with(number, |options| options.program = Some(baseline.clone()))?;
            }
            cluster.await_ready()?;
            let load = Load::start("load", &cluster.http_addrs(&[0, 1, 2]));
            for program in [None, Some(&baseline)] {
                for number in [0, 1] {
                    restart_with_binary(cluster, number, program)?;
                    load.await_more(100)?;
                }
                if program.is_none() {
                    ensure!(
                        cluster_version(cluster, 0)? == 0,
                        "the cluster version should stay 0 while the upgrade baseline is a member"
                    );
                    let port = r#"{"Node": "n", "Address": "a", "Service": {"Service": "s", "Port": -1}}"#;
                    let rejected = cluster.server(0).put("/v1/catalog/register", port)?;
                    ensure!(
                        rejected.text().contains("requires cluster version 1"),
                        "{}",
                        rejected.text()
                    );
                }
            }
            for number in [0, 1, 2] {
                restart_with_binary(cluster, number, None)?;
            }
            wait_until("the cluster version to increase", TIMEOUT, || {
                Ok((cluster_version(cluster, 0)? > 0).then_some(()))
            })?;
            load.await_more(100)?;
            verify_histories(cluster, &[0, 1, 2], &load.stop()?)?;

            // Once the cluster version has increased, rollback is no longer possible. The other servers
            // reject a server that runs the older build, and it logs their reason.
            cluster.server_mut(0).kill()?;
            cluster.server_mut(0).relaunch_as(Some(baseline))?;
            await_log_text(cluster, 0, "upgrade that server")
        })
}

#[test]
fn modified_by_is_recorded_once_all_servers_are_upgraded() -> Result<()> {
    let Some(baseline) = baseline_binary() else {
        return skip("needs the upgrade baseline; run `make upgrade-baseline`");
    };
    Cluster::new(3, 3)?
        .with_hcl(FAST_PROMOTION_HCL)
        .run_test(|cluster| {
            cluster.launch_with(0, |options| options.hcl += " audit { modified_by = true }")?;
            for number in [1, 2] {
                cluster.launch_with(number, |options| options.program = Some(baseline.clone()))?;
            }
            cluster.await_ready()?;
            let has_modified_at = |cluster: &Cluster, key: &str| {
                ensure!(cluster.server(0).put(&format!("/v1/kv/{key}"), "")?.is_true());
                let row = cluster.server(0).get(&format!("/v1/kv/{key}?explain"))?.entry()?;
                Ok(row.get("ModifiedAt").is_some())
            };

            ensure!(!has_modified_at(cluster, "before")?);
            for number in [1, 2] {
                restart_with_binary(cluster, number, None)?;
            }
            wait_until("the cluster version to increase", TIMEOUT, || {
                Ok((cluster_version(cluster, 0)? > 1).then_some(()))
            })?;

            ensure!(has_modified_at(cluster, "after")?);
            Ok(())
        })
}

/// Writes `row` to a server of this build and saves a snapshot. Checks that restoring it fails in a cluster
/// in which a server still runs the older build (the upgrade baseline).
fn ensure_restore_is_rejected(hcl: &str, target: &str, row: &str) -> Result<()> {
    let Some(baseline) = baseline_binary() else {
        return skip("needs the upgrade baseline; run `make upgrade-baseline`");
    };
    let newer = Server::start_with(ServerOptions {
        hcl: hcl.to_owned(),
        token: "root".to_owned(),
        ..ServerOptions::default()
    })?;
    wait_until("the write to be accepted", TIMEOUT, || {
        Ok((newer.put(target, row)?.status == 200).then_some(()))
    })?;
    let snapshot = newer.temp_dir().join("archive").display().to_string();
    std::fs::write(&snapshot, newer.get("/v1/snapshot?token=root")?.body)?;
    // Server 0 is the only voter, so it stays the leader.
    crate::thread_and_clock_stalls::voter_and_learner()?.run_test(|cluster| {
        for number in [0, 1] {
            cluster.launch_with(number, |options| options.program = Some(baseline.clone()))?;
        }
        cluster.await_ready()?;
        restart_with_binary(cluster, 0, None)?;
        ensure!(cluster.server(0).put("/v1/kv/k", "v")?.is_true());
        let http = format!("-http-addr={}", cluster.server(0).http_addr());

        let output = run_binary(&["snapshot", "restore", &http, &snapshot])?;

        let stderr = String::from_utf8(output.stderr)?;
        ensure!(output.status.code() == Some(1), "{}: {stderr}", output.status);
        ensure!(
            stderr.contains("requires cluster version") && stderr.lines().count() == 1,
            "{stderr}"
        );
        ensure!(cluster.await_convergence(&[0, 1])?.contains_key("k"));
        Ok(())
    })
}

#[test]
fn restore_with_acl_policies_is_rejected_in_mixed_cluster() -> Result<()> {
    let hcl = r#"acl { enabled = true tokens { initial_management = "root" } }"#;
    ensure_restore_is_rejected(hcl, "/v1/acl/policy?token=root", r#"{"Name": "p"}"#)
}

#[test]
fn restore_with_newer_fields_is_rejected_in_mixed_cluster() -> Result<()> {
    let port = r#"{"Node": "n", "Address": "a", "Service": {"Service": "s", "Port": -1}}"#;
    ensure_restore_is_rejected("", "/v1/catalog/register", port)
}
