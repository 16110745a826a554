//! Mixed clusters of this build and the older build that `tests/previous-release` names.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use lictor_tests::{Cluster, Load, Options, Server, run, until};
use rustix::process::Signal;

use crate::upkeep::{await_healthy, await_words};
use crate::{LONG, QUICK, settle, skip};

/// Stops a server and restarts it with another executable and the same data directory.
fn replace(cluster: &mut Cluster, number: usize, program: Option<&PathBuf>) -> Result<()> {
    cluster.server(number).signal(Signal::TERM)?;
    cluster.server_mut(number).await_exit()?;
    cluster.server_mut(number).relaunch_as(program.cloned())?;
    cluster.await_ready()?;
    await_healthy(cluster, number)
}

fn level(cluster: &Cluster, at: usize) -> Result<u64> {
    let releases = cluster.server(at).get("/v1/operator/version")?.json()?;
    Ok(releases["Level"].as_u64().unwrap_or(u64::MAX))
}

#[test]
fn servers_are_upgraded_one_by_one_and_may_go_back_until_the_last_one_is() -> Result<()> {
    let previous = std::env::var_os("LICTOR_PREVIOUS").map(PathBuf::from);
    let Some(previous) = previous.filter(|program| program.exists()) else {
        return skip("no older build in $LICTOR_PREVIOUS; run scripts/previous-release");
    };
    Cluster::plan(3, 3)?.with_hcl(QUICK).trial(|cluster| {
        for number in 0..3 {
            cluster.launch_with(number, |options| options.program = Some(previous.clone()))?;
        }
        cluster.await_ready()?;
        let load = Load::start("load", &cluster.http(&[0, 1, 2]));
        for program in [None, Some(&previous)] {
            for number in [0, 1] {
                replace(cluster, number, program)?;
                load.await_more(100)?;
            }
            if program.is_none() {
                ensure!(
                    level(cluster, 0)? == 0,
                    "the cluster version should stay 0 while an older build is a member"
                );
                let port = r#"{"Node": "n", "Address": "a", "Service": {"Service": "s", "Port": -1}}"#;
                let refused = cluster.server(0).put("/v1/catalog/register", port)?;
                ensure!(refused.text().contains("cluster level 1"), "{}", refused.text());
            }
        }
        for number in [0, 1, 2] {
            replace(cluster, number, None)?;
        }
        until("the cluster version to increase", LONG, || {
            Ok((level(cluster, 0)? > 0).then_some(()))
        })?;
        load.await_more(100)?;
        settle(cluster, &[0, 1, 2], &load.stop()?)?;

        // Rollback is no longer possible.
        cluster.server_mut(0).kill()?;
        cluster.server_mut(0).relaunch_as(Some(previous))?;
        await_words(cluster, 0, "start a newer one there")
    })
}

#[test]
fn who_wrote_a_key_is_noted_once_all_servers_can_read_it() -> Result<()> {
    let previous = std::env::var_os("LICTOR_PREVIOUS").map(PathBuf::from);
    let Some(previous) = previous.filter(|program| program.exists()) else {
        return skip("no older build in $LICTOR_PREVIOUS; run scripts/previous-release");
    };
    Cluster::plan(3, 3)?.with_hcl(QUICK).trial(|cluster| {
        cluster.launch_with(0, |options| options.hcl += " audit { modified_by = true }")?;
        for number in [1, 2] {
            cluster.launch_with(number, |options| options.program = Some(previous.clone()))?;
        }
        cluster.await_ready()?;
        let is_noted = |cluster: &Cluster, key: &str| {
            ensure!(cluster.server(0).put(&format!("/v1/kv/{key}"), "")?.is_true());
            let row = cluster.server(0).get(&format!("/v1/kv/{key}?explain"))?.entry()?;
            Ok(row.get("ModifiedAt").is_some())
        };

        ensure!(!is_noted(cluster, "before")?);
        for number in [1, 2] {
            replace(cluster, number, None)?;
        }
        until("the cluster version to increase", LONG, || {
            Ok((level(cluster, 0)? > 1).then_some(()))
        })?;

        ensure!(is_noted(cluster, "after")?);
        Ok(())
    })
}

/// Writes `row` to a server of this build and saves a snapshot. Checks that restoring it fails in a cluster
/// that still includes an older build.
fn restore_is_refused(hcl: &str, target: &str, row: &str) -> Result<()> {
    let previous = std::env::var_os("LICTOR_PREVIOUS").map(PathBuf::from);
    let Some(previous) = previous.filter(|program| program.exists()) else {
        return skip("no older build in $LICTOR_PREVIOUS; run scripts/previous-release");
    };
    let newer = Server::with(Options {
        hcl: hcl.to_owned(),
        token: "root".to_owned(),
        ..Options::default()
    })?;
    until("the write to be accepted", LONG, || {
        Ok((newer.put(target, row)?.status == 200).then_some(()))
    })?;
    let archive = newer.temp_dir().join("archive").display().to_string();
    std::fs::write(&archive, newer.get("/v1/snapshot?token=root")?.body)?;
    // Server 0 is the only voter, so it stays the leader.
    crate::stalls::voter_and_learner()?.trial(|cluster| {
        for number in [0, 1] {
            cluster.launch_with(number, |options| options.program = Some(previous.clone()))?;
        }
        cluster.await_ready()?;
        replace(cluster, 0, None)?;
        ensure!(cluster.server(0).put("/v1/kv/k", "v")?.is_true());
        let http = format!("-http-addr={}", cluster.server(0).http());

        let ran = run(&["snapshot", "restore", &http, &archive])?;

        let said = String::from_utf8(ran.stderr)?;
        ensure!(ran.status.code() == Some(1), "{}: {said}", ran.status);
        ensure!(
            said.contains("cluster level") && said.lines().count() == 1,
            "{said}"
        );
        ensure!(cluster.same(&[0, 1])?.contains_key("k"));
        Ok(())
    })
}

#[test]
fn a_restore_of_policies_is_refused_while_a_server_cannot_read_them() -> Result<()> {
    let hcl = r#"acl { enabled = true tokens { initial_management = "root" } }"#;
    restore_is_refused(hcl, "/v1/acl/policy?token=root", r#"{"Name": "p"}"#)
}

#[test]
fn a_restore_of_newer_fields_is_refused_while_a_server_cannot_read_them() -> Result<()> {
    let port = r#"{"Node": "n", "Address": "a", "Service": {"Service": "s", "Port": -1}}"#;
    restore_is_refused("", "/v1/catalog/register", port)
}
