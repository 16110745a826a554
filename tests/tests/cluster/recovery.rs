//! Recovery from permanent quorum loss, and detection of stale data directories (log reversion).

use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Result, ensure};
use lictor_tests::{Cluster, Load, run, until, wipe};

use crate::upkeep::{await_release, await_voters, await_words, grown, hold_by_health, voters};
use crate::{LONG, settle, trial};

fn recover(arguments: &[&str]) -> Result<(Output, String)> {
    let output = run(&[&["recover"], arguments].concat())?;
    let said = [&output.stdout[..], &output.stderr].concat();
    Ok((output, String::from_utf8(said)?))
}

/// Returns the index of the last entry in a server's Raft log.
fn last_entry(cluster: &Cluster, at: usize) -> Result<String> {
    let about = cluster.server(at).get("/v1/agent/self")?.json()?;
    Ok(about["Stats"]["raft"]["last_log_index"].to_string())
}

#[test]
fn a_cluster_goes_on_from_the_one_server_that_is_left_with_all_that_its_log_holds() -> Result<()> {
    trial(3, |cluster| {
        let load = Load::start("load", &cluster.http(&[0, 1, 2]));
        load.await_more(500)?;
        let told = load.stop()?;
        let leader = cluster.leader(&[0, 1, 2])?;
        let (left, lost) = (cluster.others(leader)[0], [leader, cluster.others(leader)[1]]);
        let of_lost = cluster.server(leader).session("{}")?;
        until("the survivor's log to match the leader's", LONG, || {
            Ok((last_entry(cluster, leader)? == last_entry(cluster, left)?).then_some(()))
        })?;
        for number in lost {
            cluster.server_mut(number).kill()?;
        }
        let dir = cluster.server(left).data_dir().display().to_string();
        let (refused, said) = recover(&[&dir])?;
        ensure!(
            refused.status.code() == Some(1) && said.contains("in use"),
            "{said}"
        );
        cluster.server_mut(left).kill()?;

        let (looked, said) = recover(&["-dry-run", &dir])?;
        ensure!(
            looked.status.success() && said.contains("Nothing was changed"),
            "{said}"
        );
        let name = cluster.server(leader).node();
        ensure!(
            said.contains(name) && said.contains("are missing if only"),
            "{said}"
        );
        let (done, said) = recover(&[&dir])?;
        ensure!(done.status.success(), "{said}");

        cluster.server_mut(left).relaunch()?;
        cluster.server_mut(left).await_ready()?;
        settle(cluster, &[left], &told)?;
        let session = format!("/v1/session/info/{of_lost}");
        ensure!(
            cluster.server(left).get(&session)?.text() == "[]",
            "the session of a lost server should be invalidated"
        );
        for number in lost {
            wipe(cluster.server(number))?;
            cluster.server_mut(number).relaunch()?;
        }
        cluster.await_ready()?;
        await_voters(cluster, &[0, 1, 2])?;
        settle(cluster, &[0, 1, 2], &told)
    })
}

/// The checkpoint lags up to 30 s behind the log, so only the log has the new members.
#[test]
fn a_recovery_knows_of_servers_that_had_only_just_joined() -> Result<()> {
    grown(|cluster| {
        hold_by_health(cluster.server(2))?;
        cluster.same(&[0, 1, 2])?;
        for number in [0, 1, 2] {
            cluster.server_mut(number).kill()?;
        }

        let (_, said) = recover(&[&cluster.server(0).data_dir().display().to_string()])?;

        ensure!(said.contains("are missing if only"), "{said}");
        cluster.server_mut(0).relaunch()?;
        await_release(cluster.server(0), LONG / 3)
    })
}

#[test]
fn no_write_is_lost_by_a_recovery_from_two_of_three_that_died_under_load() -> Result<()> {
    trial(3, |cluster| {
        let left = cluster.others(cluster.leader(&[0, 1, 2])?);
        let load = Load::start("load", &cluster.http(&[0, 1, 2]));
        load.await_more(500)?;
        for number in [0, 1, 2] {
            cluster.server_mut(number).kill()?;
        }
        let told = load.stop()?;
        let [one, other] = [0, 1].map(|at| cluster.server(left[at]).data_dir().display().to_string());

        let (_, said) = recover(&[&one, &other])?;

        ensure!(said.contains("No write is missing"), "{said}");
        let most = left[usize::from(said.contains(&format!("server-{} has the most", left[1])))];
        cluster.server_mut(most).relaunch()?;
        cluster.server_mut(most).await_ready()?;
        settle(cluster, &[most], &told)
    })
}

/// Consul's manual recovery procedure.
#[test]
fn a_server_goes_on_alone_if_peers_json_says_so() -> Result<()> {
    trial(3, |cluster| {
        ensure!(cluster.server(0).put("/v1/kv/k", "v")?.is_true());
        cluster.same(&[0, 1, 2])?;
        for number in [0, 1, 2] {
            cluster.server_mut(number).kill()?;
        }
        let address = format!("127.0.0.1:{}", cluster.server(0).seat().server);
        let file = cluster.server(0).data_dir().join("raft/peers.json");
        std::fs::write(&file, format!("[{address:?}, \"127.0.0.1:1\"]"))?;
        cluster.server_mut(0).relaunch()?;
        cluster.server_mut(0).await_exit()?;
        await_words(cluster, 0, "a cluster goes on from one server")?;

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

fn write(cluster: &Cluster, through: usize, name: &str) -> Result<()> {
    (0..50).try_for_each(|number| {
        let target = format!("/v1/kv/{name}/{number}");
        until("a write to succeed", LONG, || {
            Ok(cluster.server(through).put(&target, "v")?.is_true().then_some(()))
        })
    })
}

/// Stops a server, copies its data directory, and restarts it.
fn copy(cluster: &mut Cluster, number: usize) -> Result<()> {
    cluster.server_mut(number).kill()?;
    let dir = cluster.server(number).data_dir();
    ensure!(
        Command::new("cp")
            .arg("-a")
            .args([dir, &dir.with_file_name("copy")])
            .status()?
            .success()
    );
    cluster.server_mut(number).relaunch()?;
    cluster.await_ready()
}

/// Copies a server's data directory, then writes until every server knows that it has acknowledged later
/// entries.
fn back_up(cluster: &mut Cluster, number: usize) -> Result<()> {
    copy(cluster, number)?;
    write(cluster, number, "later")?;
    // Acknowledged positions spread with the heartbeats. No API shows when they have arrived, so sleep.
    for _ in 0..10 {
        std::thread::sleep(Duration::from_millis(100));
        until("a write to succeed", LONG, || {
            Ok(cluster
                .server(number)
                .put("/v1/kv/k", "v")?
                .is_true()
                .then_some(()))
        })?;
        cluster.same(&[0, 1, 2])?;
    }
    Ok(())
}

/// Stops a server and replaces its data directory with the copy, as when a virtual machine is restored from a
/// backup.
fn put_back(cluster: &mut Cluster, number: usize) -> Result<()> {
    cluster.server_mut(number).kill()?;
    wipe(cluster.server(number))?;
    let dir = cluster.server(number).data_dir();
    Ok(std::fs::rename(dir.with_file_name("copy"), dir)?)
}

#[test]
fn a_server_with_an_old_copy_of_its_data_votes_again_once_it_has_caught_up() -> Result<()> {
    trial(3, |cluster| {
        // Test both under the leader that received the server's acknowledgements, and under a later leader.
        for (restored, restarted) in [
            (cluster.others(cluster.leader(&[0, 1, 2])?)[0], false),
            (cluster.leader(&[0, 1, 2])?, true),
        ] {
            back_up(cluster, restored)?;
            put_back(cluster, restored)?;
            let others = cluster.others(restored);
            for &number in others.iter().filter(|_| restarted) {
                cluster.server_mut(number).kill()?;
                cluster.server_mut(number).relaunch()?;
            }
            cluster.leader(&others)?;
            let demotions = |cluster: &Cluster| -> usize {
                let logs = others.iter().map(|&number| cluster.server(number).log());
                logs.map(|log| log.matches("it votes again once it has caught up").count())
                    .sum()
            };
            let before = demotions(cluster);

            cluster.server_mut(restored).relaunch()?;

            await_words(cluster, restored, "server's data directory is an old copy")?;
            until("the restored server to be demoted", LONG, || {
                Ok((demotions(cluster) > before).then_some(()))
            })?;
            write(cluster, restored, "behind")?;
            await_voters(cluster, &[0, 1, 2])?;
            cluster.same(&[0, 1, 2])?;
        }
        Ok(())
    })
}

#[test]
fn a_restored_server_and_one_that_was_away_wait_for_the_server_that_has_all_writes() -> Result<()> {
    trial(3, |cluster| {
        let [whole, away, restored] = [0, 1, 2];
        back_up(cluster, restored)?;
        cluster.server_mut(away).kill()?;
        write(cluster, whole, "last")?;
        cluster.server_mut(whole).kill()?;
        put_back(cluster, restored)?;
        let [one, other] =
            [away, restored].map(|number| cluster.server(number).data_dir().display().to_string());
        let (_, said) = recover(&["-dry-run", &one, &other])?;

        for number in [away, restored] {
            cluster.server_mut(number).relaunch()?;
        }

        let read = until("the server to respond", LONG, || {
            cluster.server(away).get("/v1/kv/last/49").map(Some)
        })?;
        ensure!(read.status == 500, "{} {}", read.status, read.text());
        await_words(cluster, restored, "data directory is an old copy")?;
        ensure!(
            said.contains("server-2 is an old copy") && said.contains("are missing if only"),
            "{said}"
        );
        cluster.server_mut(whole).relaunch()?;
        ensure!(cluster.same(&[0, 1, 2])?.contains_key("last/49"));
        await_voters(cluster, &[0, 1, 2])
    })
}

#[test]
fn a_follower_that_is_left_alone_serves_its_first_stale_read() -> Result<()> {
    trial(3, |cluster| {
        let left = cluster.others(cluster.leader(&[0, 1, 2])?)[0];
        write(cluster, left, "k")?;

        for number in cluster.others(left) {
            cluster.server_mut(number).kill()?;
        }

        let read = cluster.server(left).get("/v1/kv/k/49?raw&stale")?.text();
        ensure!(read == "v", "{read}");
        Ok(())
    })
}

/// According to the copy, the server is the only voter. It could elect itself and grant the same locks as the
/// real leader.
#[test]
fn a_copy_from_when_a_server_was_alone_does_not_lead_beside_its_cluster() -> Result<()> {
    trial(1, |cluster| {
        copy(cluster, 0)?;
        for _ in 0..2 {
            let new = cluster.add()?;
            cluster.seat_mut(new).expect = 0;
        }
        cluster.start()?;
        await_voters(cluster, &[0, 1, 2])?;
        write(cluster, 0, "later")?;
        put_back(cluster, 0)?;
        cluster.leader(&[1, 2])?;

        cluster.server_mut(0).relaunch()?;

        until("the server to detect its stale data directory", LONG, || {
            Ok(cluster.server(0).log().contains("old cop").then_some(()))
        })?;
        ensure!(
            !cluster
                .server(0)
                .put("/v1/kv/k", "v")
                .is_ok_and(|answer| answer.is_true())
                || cluster.server(1).get("/v1/kv/k")?.status == 200
        );
        Ok(())
    })
}

/// The server's checkpoint still lists it as the only member.
#[test]
fn the_first_server_waits_for_others_that_had_only_just_joined() -> Result<()> {
    grown(|cluster| {
        for number in [0, 1, 2] {
            cluster.server_mut(number).kill()?;
        }

        cluster.server_mut(0).relaunch()?;

        until("the restarted server to respond", LONG, || {
            cluster.server(0).get("/v1/status/leader").map(Some)
        })
        .map(drop)
    })
}

#[test]
fn a_cluster_can_go_on_from_a_server_that_knows_it_is_an_old_copy() -> Result<()> {
    trial(3, |cluster| {
        back_up(cluster, 2)?;
        cluster.server_mut(0).kill()?;
        put_back(cluster, 2)?;
        cluster.server_mut(1).kill()?;
        for number in [1, 2] {
            cluster.server_mut(number).relaunch()?;
        }
        await_words(cluster, 2, "data directory is an old copy")?;
        // The read returns after the wait for a leader times out. By then the server has persisted the log
        // reversion.
        until("the server to respond", LONG, || {
            cluster.server(2).get("/v1/kv/k").map(Some)
        })?;
        cluster.server_mut(2).kill()?;

        let (_, said) = recover(&[&cluster.server(2).data_dir().display().to_string()])?;

        ensure!(said.contains("is an old copy"), "{said}");
        cluster.server_mut(2).relaunch()?;
        cluster.server_mut(2).await_ready()
    })
}
