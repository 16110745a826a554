//! Reads of values that are on disk, through a server, a client agent and the command line.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::FileExt as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cluster, Server, binary};
use rustix::process::Signal;
use serde_json::json;

/// Sends every value to a disk that has almost no cache.
const ON_DISK_HCL: &str = "storage { large_value_min_bytes = 1\n value_cache_bytes = 1048576 }";
const KEYS: u64 = 40;

/// Returns 100 kB that cannot be compressed.
fn value(mut seed: u64) -> Vec<u8> {
    let next = || {
        seed = seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        seed.to_be_bytes()[0]
    };
    std::iter::repeat_with(next).take(100_000).collect()
}

fn write_values(server: &Server) -> Result<()> {
    for at in 0..KEYS {
        ensure!(server.put(&format!("/v1/kv/data/{at:02}"), value(at))?.is_true());
    }
    ensure!(server.put("/v1/kv/tiny", "x")?.is_true());
    Ok(())
}

/// Restarts a server cleanly, after which all of its values are on disk and none is cached.
fn restart(server: &mut Server) -> Result<()> {
    server.signal(Signal::TERM)?;
    server.await_exit()?;
    server.relaunch()?;
    server.await_ready()
}

/// Returns the bodies of all kinds of reads.
fn read_everything(server: &Server) -> Result<Vec<Vec<u8>>> {
    let tree = json!([{"KV": {"Verb": "get-tree", "Key": "data/"}}]);
    let mut responses = vec![server.put("/v1/txn", tree.to_string())?];
    for target in [
        "kv/tiny",
        "kv/data/00",
        "kv/data/01?raw",
        "kv/data/02?explain",
        "kv/?recurse",
        "kv/data/?recurse&limit=1&after=data/10",
        "kv/?recurse&changed",
        "kv-watch?key=tiny&prefix=data/2",
    ] {
        responses.push(server.get(&format!("/v1/{target}"))?);
    }
    for response in &responses {
        ensure!(response.status == 200, "{}", response.text());
    }
    Ok(responses.into_iter().map(|response| response.body).collect())
}

/// Overwrites a part of the last quarter of the largest file of values.
fn corrupt_a_late_value(server: &Server) -> Result<()> {
    let mut files = Vec::new();
    for entry in fs::read_dir(server.data_dir().join("values"))? {
        let entry = entry?;
        files.push((entry.metadata()?.len(), entry.path()));
    }
    let (len, path) = files.into_iter().max().context("there are no files of values")?;
    fs::File::options()
        .write(true)
        .open(path)?
        .write_all_at(&[0; 1000], len / 5 * 4)?;
    Ok(())
}

/// Checks that the commands that list `data/` report an error, and print no complete result.
fn ensure_commands_fail(server: &Server) -> Result<()> {
    let command = |args: &str| -> Result<Command> {
        let mut command = Command::new(binary()?);
        command
            .args(args.split(' '))
            .env("CONSUL_HTTP_ADDR", server.http_addr().to_string());
        Ok(command)
    };
    let export = command("kv export data/")?.output()?;
    ensure!(!export.status.success() && serde_json::from_slice::<serde_json::Value>(&export.stdout).is_err());
    ensure!(!command("kv get -recurse data/")?.output()?.status.success());
    // A watch retries after an error, and exits after its first result.
    let mut watch = command("watch -type=keyprefix -prefix=data/")?
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let line = watch
        .stderr
        .take()
        .and_then(|stderr| BufReader::new(stderr).lines().next());
    watch.kill()?;
    watch.wait()?;
    ensure!(
        line.context("the watch accepted the list")??
            .contains("Watch errored")
    );
    Ok(())
}

#[test]
fn responses_are_the_same_after_the_values_have_moved_to_disk() -> Result<()> {
    Cluster::new(1, 1)?.with_hcl(ON_DISK_HCL).run_test(|cluster| {
        cluster.start()?;
        write_values(cluster.server(0))?;
        let expected = read_everything(cluster.server(0))?;

        restart(cluster.server_mut(0))?;

        let agent = cluster.start_client_agent("agent")?;
        ensure!(read_everything(&agent)? == expected);
        ensure!(read_everything(cluster.server(0))? == expected);
        ensure!(agent.get("/v1/kv/data/07?raw")?.body == value(7));
        Ok(())
    })
}

#[test]
fn corrupt_value_fails_lists_through_an_agent_and_the_command_line() -> Result<()> {
    Cluster::new(1, 1)?.with_hcl(ON_DISK_HCL).run_test(|cluster| {
        cluster.start()?;
        write_values(cluster.server(0))?;
        restart(cluster.server_mut(0))?;
        let agent = cluster.start_client_agent("agent")?;

        corrupt_a_late_value(cluster.server(0))?;

        for via in [cluster.server(0), &agent] {
            for headers in [&[][..], &[("Accept-Encoding", "gzip")]] {
                let list = via.client().request("GET", "/v1/kv/data/?recurse", headers, b"");
                ensure!(list.is_err(), "the body of the list was not aborted");
            }
            ensure_commands_fail(via)?;
            let mut errors = Vec::new();
            for at in 0..KEYS {
                let response = via.get(&format!("/v1/kv/data/{at:02}?raw"))?;
                if response.body != value(at) {
                    errors.push((response.status, response.text()));
                }
            }
            let names_cause =
                |(status, text): &(u16, String)| *status == 500 && text.starts_with("failed to read a value");
            ensure!(!errors.is_empty() && errors.iter().all(names_cause), "{errors:?}");
        }
        Ok(())
    })
}
