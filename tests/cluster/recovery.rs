//! Recovery from permanent quorum loss, and detection of stale data directories, such as one restored from an
//! old backup.

use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Result, ensure};
use lictor_tests::{Cluster, Load, run_binary, wait_until, wipe_data_dir};

use crate::server_maintenance::{
    acquire_health_checked_lock, await_log_text, await_release, await_voters, voters, with_expanded_cluster,
};
use crate::{TIMEOUT, verify_histories, with_cluster};

fn recover(arguments: &[&str]) -> Result<(Output, String)> {
    let output = run_binary(&[&["recover"], arguments].concat())?;
    let text = [&output.stdout[..], &output.stderr].concat();
    Ok((output, String::from_utf8(text)?))
}

/// Returns the index of the last entry in a server's Raft log.
fn last_log_index(cluster: &Cluster, at: usize) -> Result<String> {
    let info = cluster.server(at).get("/v1/agent/self")?.json()?;
    Ok(info["Stats"]["raft"]["last_log_index"].to_string())
}

#[test]
fn recovery_from_one_survivor_keeps_its_whole_log() -> Result<()> {
    with_cluster(3, |cluster| {
        let load = Load::start("load", &cluster.http_addrs(&[0, 1, 2]));
        load.await_more(500)?;
        let histories = load.stop(cluster)?;
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let (survivor, lost) = (cluster.others(leader)[0], [leader, cluster.others(leader)[1]]);
        let lost_session = cluster.server(leader).create_session("{}")?;
        wait_until("the survivor's log to match the leader's", TIMEOUT, || {
            Ok((last_log_index(cluster, leader)? == last_log_index(cluster, survivor)?).then_some(()))
        })?;
        for number in lost {
            cluster.server_mut(number).kill()?;
        }
        let dir = cluster.server(survivor).data_dir().display().to_string();
        let (rejected, text) = recover(&[&dir])?;
        ensure!(
            rejected.status.code() == Some(1) && text.contains("in use"),
            "{text}"
        );
        cluster.server_mut(survivor).kill()?;

        let (dry_run, text) = recover(&["-dry-run", &dir])?;
        ensure!(
            dry_run.status.success() && text.contains("Nothing was changed"),
            "{text}"
        );
        let name = cluster.server(leader).node();
        ensure!(
            text.contains(name) && text.contains("Acknowledged writes may be lost"),
            "{text}"
        );
        let (output, text) = recover(&[&dir])?;
        ensure!(output.status.success(), "{text}");

        cluster.server_mut(survivor).relaunch()?;
        cluster.server_mut(survivor).await_ready()?;
        verify_histories(cluster, &[survivor], &histories)?;
        let session = format!("/v1/session/info/{lost_session}");
        ensure!(
            cluster.server(survivor).get(&session)?.text() == "[]",
            "the session of a lost server should be invalidated"
        );
        for number in lost {
            wipe_data_dir(cluster.server(number))?;
            cluster.server_mut(number).relaunch()?;
        }
        cluster.await_ready()?;
        await_voters(cluster, &[0, 1, 2])?;
        verify_histories(cluster, &[0, 1, 2], &histories)
    })
}

/// `lictor recover` must take recently joined servers into account. Only the Raft log lists them, because the
/// on-disk state checkpoint lags up to 30 s behind it.
#[test]
fn recovery_accounts_for_recently_joined_servers() -> Result<()> {
    with_expanded_cluster(|cluster| {
        acquire_health_checked_lock(cluster.server(2))?;
        cluster.await_convergence(&[0, 1, 2])?;
        for number in [0, 1, 2] {
            cluster.server_mut(number).kill()?;
        }

        let (_, text) = recover(&[&cluster.server(0).data_dir().display().to_string()])?;

        ensure!(text.contains("Acknowledged writes may be lost"), "{text}");
        cluster.server_mut(0).relaunch()?;
        await_release(cluster.server(0), TIMEOUT / 3)
    })
}

#[test]
fn recovery_from_two_of_three_directories_loses_no_writes() -> Result<()> {
    with_cluster(3, |cluster| {
        let survivors = cluster.others(cluster.await_leader(&[0, 1, 2])?);
        let load = Load::start("load", &cluster.http_addrs(&[0, 1, 2]));
        load.await_more(500)?;
        for number in [0, 1, 2] {
            cluster.server_mut(number).kill()?;
        }
        let histories = load.stop(cluster)?;
        let [one, other] = [0, 1].map(|at| cluster.server(survivors[at]).data_dir().display().to_string());

        let (_, text) = recover(&[&one, &other])?;

        ensure!(text.contains("No acknowledged write is lost"), "{text}");
        let most_recent = survivors
            [usize::from(text.contains(&format!("server-{} has the most up-to-date log", survivors[1])))];
        cluster.server_mut(most_recent).relaunch()?;
        cluster.server_mut(most_recent).await_ready()?;
        verify_histories(cluster, &[most_recent], &histories)
    })
}

/// Consul's manual recovery procedure, a `peers.json` file, works for a single surviving server.
#[test]
fn peers_json_recovers_a_single_server() -> Result<()> {
    with_cluster(3, |cluster| {
        ensure!(cluster.server(0).put("/v1/kv/k", "v")?.is_true());
        cluster.await_convergence(&[0, 1, 2])?;
        for number in [0, 1, 2] {
            cluster.server_mut(number).kill()?;
        }
        let address = format!("127.0.0.1:{}", cluster.server(0).node_config().server_port);
        let file = cluster.server(0).data_dir().join("raft/peers.json");
        std::fs::write(&file, format!("[{address:?}, \"127.0.0.1:1\"]"))?;
        cluster.server_mut(0).relaunch()?;
        cluster.server_mut(0).await_exit()?;
        await_log_text(cluster, 0, "recovery supports only a single surviving server")?;

        std::fs::write(
            &file,
            format!(r#"[{{"id": "", "address": {address:?}, "non_voter": false}}]"#),
        )?;
        cluster.server_mut(0).relaunch()?;
        cluster.server_mut(0).await_ready()?;

        ensure!(!file.exists() && cluster.server(0).get("/v1/kv/k?raw")?.text() == "v");
        ensure!(voters(cluster, 0)? == [0]);
        Ok(())
    })
}

fn write(cluster: &Cluster, via: usize, name: &str) -> Result<()> {
    (0..50).try_for_each(|number| {
        let target = format!("/v1/kv/{name}/{number}");
        wait_until("a write to succeed", TIMEOUT, || {
            Ok(cluster.server(via).put(&target, "v")?.is_true().then_some(()))
        })
    })
}

/// Stops a server, copies its data directory, and restarts it.
fn copy_data_dir(cluster: &mut Cluster, number: usize) -> Result<()> {
    cluster.server_mut(number).kill()?;
    let dir = cluster.server(number).data_dir();
    ensure!(
        Command::new("cp")
            .arg("-a")
            .args([dir, &dir.with_file_name("clone")])
            .status()?
            .success()
    );
    cluster.server_mut(number).relaunch()?;
    cluster.await_ready()
}

/// Copies a server's data directory, then makes the clone stale: writes until all servers know that this
/// server has acknowledged Raft log entries that the clone lacks.
fn make_stale_clone(cluster: &mut Cluster, number: usize) -> Result<()> {
    copy_data_dir(cluster, number)?;
    write(cluster, number, "later")?;
    // Heartbeats carry the log position that each server has acknowledged to the other servers. No API shows
    // when it has arrived, so sleep between writes.
    for _ in 0..10 {
        std::thread::sleep(Duration::from_millis(100));
        wait_until("a write to succeed", TIMEOUT, || {
            Ok(cluster
                .server(number)
                .put("/v1/kv/k", "v")?
                .is_true()
                .then_some(()))
        })?;
        cluster.await_convergence(&[0, 1, 2])?;
    }
    Ok(())
}

/// Stops a server and replaces its data directory with the clone, as when a virtual machine is restored from a
/// backup.
fn restore_stale_clone(cluster: &mut Cluster, number: usize) -> Result<()> {
    cluster.server_mut(number).kill()?;
    wipe_data_dir(cluster.server(number))?;
    let dir = cluster.server(number).data_dir();
    Ok(std::fs::rename(dir.with_file_name("clone"), dir)?)
}

#[test]
fn server_with_stale_data_dir_is_demoted_until_caught_up() -> Result<()> {
    with_cluster(3, |cluster| {
        // Test both under the leader that received the server's acknowledgements, and under a later leader.
        for (restored, restarted) in [
            (cluster.others(cluster.await_leader(&[0, 1, 2])?)[0], false),
            (cluster.await_leader(&[0, 1, 2])?, true),
        ] {
            make_stale_clone(cluster, restored)?;
            restore_stale_clone(cluster, restored)?;
            let others = cluster.others(restored);
            for &number in others.iter().filter(|_| restarted) {
                cluster.server_mut(number).kill()?;
                cluster.server_mut(number).relaunch()?;
            }
            cluster.await_leader(&others)?;
            let demotions = |cluster: &Cluster| -> usize {
                let logs = others.iter().map(|&number| cluster.server(number).log());
                logs.map(|log| {
                    log.matches("demoting it to learner until it has caught up")
                        .count()
                })
                .sum()
            };
            let before = demotions(cluster);

            cluster.server_mut(restored).relaunch()?;

            await_log_text(cluster, restored, "server's data directory is stale")?;
            wait_until("the restored server to be demoted", TIMEOUT, || {
                Ok((demotions(cluster) > before).then_some(()))
            })?;
            write(cluster, restored, "behind")?;
            await_voters(cluster, &[0, 1, 2])?;
            cluster.await_convergence(&[0, 1, 2])?;
        }
        Ok(())
    })
}

#[test]
fn stale_and_lagging_servers_wait_for_the_up_to_date_server() -> Result<()> {
    with_cluster(3, |cluster| {
        let [up_to_date, lagging, restored] = [0, 1, 2];
        make_stale_clone(cluster, restored)?;
        cluster.server_mut(lagging).kill()?;
        write(cluster, up_to_date, "last")?;
        cluster.server_mut(up_to_date).kill()?;
        restore_stale_clone(cluster, restored)?;
        let [one, other] =
            [lagging, restored].map(|number| cluster.server(number).data_dir().display().to_string());
        let (_, text) = recover(&["-dry-run", &one, &other])?;

        for number in [lagging, restored] {
            cluster.server_mut(number).relaunch()?;
        }

        let read = wait_until("the server to respond", TIMEOUT, || {
            cluster.server(lagging).get("/v1/kv/last/49").map(Some)
        })?;
        ensure!(read.status == 500, "{} {}", read.status, read.text());
        await_log_text(cluster, restored, "data directory is stale")?;
        ensure!(
            text.contains("server-2 is stale") && text.contains("Acknowledged writes may be lost"),
            "{text}"
        );
        cluster.server_mut(up_to_date).relaunch()?;
        ensure!(cluster.await_convergence(&[0, 1, 2])?.contains_key("last/49"));
        await_voters(cluster, &[0, 1, 2])
    })
}

#[test]
fn last_running_follower_serves_its_first_stale_read() -> Result<()> {
    with_cluster(3, |cluster| {
        let survivor = cluster.others(cluster.await_leader(&[0, 1, 2])?)[0];
        write(cluster, survivor, "k")?;

        for number in cluster.others(survivor) {
            cluster.server_mut(number).kill()?;
        }

        let read = cluster.server(survivor).get("/v1/kv/k/49?raw&stale")?.text();
        ensure!(read == "v", "{read}");
        Ok(())
    })
}

/// A server restored from an old clone of its data directory, in which it is the only voter, must not elect
/// itself. It could otherwise grant the same locks as the real leader.
#[test]
fn stale_single_node_data_dir_does_not_cause_split_brain() -> Result<()> {
    with_cluster(1, |cluster| {
        copy_data_dir(cluster, 0)?;
        for _ in 0..2 {
            let new = cluster.add_server()?;
            cluster.node_config_mut(new).bootstrap_expect = 0;
        }
        cluster.start()?;
        await_voters(cluster, &[0, 1, 2])?;
        write(cluster, 0, "later")?;
        restore_stale_clone(cluster, 0)?;
        cluster.await_leader(&[1, 2])?;

        cluster.server_mut(0).relaunch()?;

        wait_until("the server to detect its stale data directory", TIMEOUT, || {
            let log = cluster.server(0).log();
            Ok(
                (log.contains("stale data director") || log.contains("data directory is stale"))
                    .then_some(()),
            )
        })?;
        ensure!(
            !cluster
                .server(0)
                .put("/v1/kv/k", "v")
                .is_ok_and(|response| response.is_true())
                || cluster.server(1).get("/v1/kv/k")?.status == 200
        );
        Ok(())
    })
}

/// The server that bootstrapped the cluster must wait for the members that joined recently when it restarts,
/// although its on-disk state checkpoint still lists it as the only member.
#[test]
fn first_server_waits_for_recently_joined_members() -> Result<()> {
    with_expanded_cluster(|cluster| {
        for number in [0, 1, 2] {
            cluster.server_mut(number).kill()?;
        }

        cluster.server_mut(0).relaunch()?;

        wait_until("the restarted server to respond", TIMEOUT, || {
            cluster.server(0).get("/v1/status/leader").map(Some)
        })
        .map(drop)
    })
}

#[test]
fn recovery_accepts_data_dir_known_to_be_stale() -> Result<()> {
    with_cluster(3, |cluster| {
        make_stale_clone(cluster, 2)?;
        cluster.server_mut(0).kill()?;
        restore_stale_clone(cluster, 2)?;
        cluster.server_mut(1).kill()?;
        for number in [1, 2] {
            cluster.server_mut(number).relaunch()?;
        }
        await_log_text(cluster, 2, "data directory is stale")?;
        // Use a read as a delay: it returns once its wait for a leader times out. By then the server has
        // recorded on disk that its data directory is stale.
        wait_until("the server to respond", TIMEOUT, || {
            cluster.server(2).get("/v1/kv/k").map(Some)
        })?;
        cluster.server_mut(2).kill()?;

        let (_, text) = recover(&[&cluster.server(2).data_dir().display().to_string()])?;

        ensure!(text.contains("is stale"), "{text}");
        cluster.server_mut(2).relaunch()?;
        cluster.server_mut(2).await_ready()
    })
}
