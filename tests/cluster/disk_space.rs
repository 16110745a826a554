//! Servers on small disks: the Raft log must not fill them, and a cluster whose disks are nearly full must keep
//! its leader, its sessions and the ability to delete data.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use lictor_tests::{Client, Cluster, Response, Server, SmallDisk, binary, run_binary, skip, wait_until};
use ring::rand::{SecureRandom as _, SystemRandom};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::process::Signal;

use crate::fault_injection_shim::Shim;
use crate::{FAST_PROMOTION_HCL, TIMEOUT};

const DISK_BYTES: usize = 200 << 20;
const VALUE_BYTES: usize = 400_000;
/// Number of values that add up to one and a half disks.
const REWRITES: usize = DISK_BYTES * 3 / 2 / VALUE_BYTES;

/// C source of an `LD_PRELOAD` library that prolongs the checkpoint thread's pause between two batches while the `lag`
/// flag is set.
const CHECKPOINT_LAG_SHIM: &str = r#"
#include <string.h>
#include <sys/prctl.h>
#include <time.h>

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *left) {
    int (*real)(clockid_t, int, const struct timespec *, struct timespec *) = dlsym(RTLD_NEXT, "clock_nanosleep");
    char thread[16];
    prctl(PR_GET_NAME, thread);
    while (!strcmp(thread, "checkpoint") && is_on("lag")) usleep(5 * 1000);
    return real(clock, flags, time, left);
}

int nanosleep(const struct timespec *time, struct timespec *left) {
    return (errno = clock_nanosleep(CLOCK_MONOTONIC, 0, time, left)) ? -1 : 0;
}
"#;

/// A small tmpfs mount.
struct Disk(SmallDisk);

impl Disk {
    fn foreign_file(&self) -> PathBuf {
        self.0.path("foreign")
    }

    /// Takes all free space except `left_bytes`, as another program might, unless `server` has already released its
    /// ballast file. The server is paused meanwhile, or it could release that file in time for the fill to take its
    /// space too.
    fn fill(&self, server: &Server, left_bytes: u64) -> Result<()> {
        server.pause()?;
        if self.0.path("data/BALLAST").exists() {
            let file = File::create(self.foreign_file())?;
            let bytes = free_bytes(&self.0.path(""))? - left_bytes;
            fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
        }
        server.signal(Signal::CONT)
    }
}

fn free_bytes(path: &Path) -> Result<u64> {
    let stats = statvfs(path)?;
    Ok(stats.f_bavail * stats.f_frsize)
}

/// Runs a test on `count` servers that each have a small disk.
fn with_small_disks(
    count: usize,
    bytes: usize,
    test: impl FnOnce(&mut Cluster, &[Disk]) -> Result<()>,
) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let disks: Option<Vec<Disk>> = (0..count)
        .map(|_| Ok(SmallDisk::mount(bytes)?.map(Disk)))
        .collect::<Result<_>>()?;
    let Some(disks) = disks else {
        return skip("needs root to mount a file system");
    };
    let hcl = format!("{FAST_PROMOTION_HCL}\nsession_ttl_min = \"1s\"");
    Cluster::new(count, count)?.with_hcl(&hcl).run_test(|cluster| {
        for (number, disk) in disks.iter().enumerate() {
            cluster.launch_with(number, |options| {
                options.data_dir = Some(disk.0.path("data"));
            })?;
        }
        cluster.start()?;
        test(cluster, &disks)
    })
}

/// Returns a value that cannot be compressed.
fn random_value() -> Result<Vec<u8>> {
    let mut value = vec![0; VALUE_BYTES];
    let filled = SystemRandom::new().fill(&mut value);
    filled.map_err(|_| anyhow!("failed to generate random bytes"))?;
    Ok(value)
}

fn is_out_of_space(response: &Response) -> bool {
    response.status == 500 && response.text().contains("nearly full")
}

/// Writes a key, and retries after a leader change. Returns `false` if the write is rejected for lack of space.
fn put(client: &mut Client, key: &str, value: &[u8]) -> Result<bool> {
    wait_until("a write to be accepted or rejected", TIMEOUT, || {
        let response = client.put(&format!("/v1/kv/{key}"), value)?;
        ensure!(
            response.is_true() || is_out_of_space(&response),
            "{}",
            response.text()
        );
        Ok(Some(response.is_true()))
    })
}

/// Writes the keys `data/N%4/N` until the disk is nearly full, and returns their number.
fn fill_with_keys(server: &Server) -> Result<usize> {
    let (mut client, mut keys) = (server.client(), 0);
    // The first rejections may be temporary, because the servers then free their garbage.
    let mut rejections = 0;
    while rejections < 20 {
        if put(
            &mut client,
            &format!("data/{}/{keys}", keys % 4),
            &random_value()?,
        )? {
            (keys, rejections) = (keys + 1, 0);
        } else {
            rejections += 1;
            std::thread::sleep(Duration::from_millis(100));
        }
    }
    Ok(keys)
}

/// Repeats an idempotent request until its status is 200.
fn await_ok(server: &Server, method: &str, target: &str) -> Result<Response> {
    wait_until(&format!("{method} {target} to succeed"), TIMEOUT, || {
        let response = server.client().request(method, target, &[], b"")?;
        ensure!(response.status == 200, "{} {}", response.status, response.text());
        Ok(Some(response))
    })
}

/// Waits until the leader reports `count` servers as short of space. Returns the status of that response.
fn await_short_of_space(server: &Server, count: usize) -> Result<u16> {
    wait_until("autopilot to report the disks", TIMEOUT, || {
        let response = server.get("/v1/operator/autopilot/health")?;
        let text = response.text();
        ensure!(text.matches("\"DiskStatus\"").count() == count, "{text}");
        Ok(Some(response.status))
    })
}

fn await_writes(server: &Server, are_accepted: bool) -> Result<()> {
    await_writes_within(server, are_accepted, TIMEOUT)
}

fn await_writes_within(server: &Server, are_accepted: bool, timeout: Duration) -> Result<()> {
    wait_until("writes to start or stop", timeout, || {
        Ok((put(&mut server.client(), "probe", b"v")? == are_accepted).then_some(()))
    })
}

#[test]
#[ignore = "needs root to mount a file system"]
fn rewriting_one_key_does_not_fill_the_disks() -> Result<()> {
    with_small_disks(3, DISK_BYTES, |cluster, _| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let lagging = cluster.others(leader)[0];
        let mut client = cluster.server(leader).client();

        for n in 0..REWRITES {
            // For a minute, the leader retains entries for a follower that has stopped responding.
            if n == REWRITES / 4 {
                cluster.server(lagging).pause()?;
            }
            ensure!(
                put(&mut client, "key", &random_value()?)?,
                "write {n} was rejected for lack of space"
            );
        }

        cluster.server(lagging).signal(Signal::CONT)?;
        cluster.await_convergence(&[0, 1, 2]).map(drop)
    })
}

#[test]
#[ignore = "needs root to mount a file system"]
fn writes_that_change_nothing_do_not_fill_the_disk() -> Result<()> {
    with_small_disks(1, DISK_BYTES, |cluster, _| {
        let (mut client, value) = (cluster.server(0).client(), random_value()?);
        ensure!(client.put("/v1/kv/key", &value)?.is_true());

        for n in 0..2 * REWRITES {
            // Write the same value at first, and then fail a check-and-set.
            let target = if n < REWRITES {
                "/v1/kv/key"
            } else {
                "/v1/kv/key?cas=0"
            };
            let response = client
                .put(target, &value)
                .with_context(|| format!("write {n} failed"))?;
            ensure!(response.status == 200, "write {n} failed: {}", response.text());
        }

        cluster.server_mut(0).crash_and_restart()?;
        ensure!(cluster.server(0).get("/v1/kv/key?raw")?.body == value);
        Ok(())
    })
}

#[test]
#[ignore = "needs root to mount a file system"]
fn cluster_on_filled_disks_keeps_serving_essential_requests_after_a_restart() -> Result<()> {
    // The reserve of these disks is larger than the space that the servers can free by themselves.
    with_small_disks(3, 4 * DISK_BYTES, |cluster, disks| {
        let server = cluster.server(0);
        let mut sessions = Vec::new();
        for (key, ttl) in [("released", "600s"), ("destroyed", "600s"), ("expired", "5s")] {
            let session = server.create_session(&format!(r#"{{"TTL":"{ttl}","NodeChecks":[]}}"#))?;
            ensure!(
                server
                    .put(&format!("/v1/kv/{key}?acquire={session}"), "v")?
                    .is_true()
            );
            sessions.push(session);
        }
        for (number, left_bytes) in [0, 1 << 20, 10 << 20].into_iter().enumerate() {
            disks[number].fill(cluster.server(number), left_bytes)?;
        }
        await_writes(server, false)?;

        for number in 0..3 {
            cluster.server_mut(number).kill()?;
        }
        for number in 0..3 {
            cluster.server_mut(number).relaunch()?;
        }

        let server = cluster.server(0);
        await_ok(server, "GET", "/v1/kv/released?consistent")?;
        await_ok(server, "PUT", &format!("/v1/session/renew/{}", sessions[0]))?;
        await_ok(server, "PUT", &format!("/v1/kv/released?release={}", sessions[0]))?;
        await_ok(server, "PUT", &format!("/v1/session/destroy/{}", sessions[1]))?;
        wait_until("all locks to be released", TIMEOUT, || {
            let keys = server.get("/v1/kv/?recurse")?;
            Ok((keys.status == 200 && !keys.text().contains("Session")).then_some(()))
        })?;
        await_ok(server, "DELETE", "/v1/kv/released")?;
        ensure!(!put(&mut server.client(), "new", b"v")?, "a new key was accepted");
        ensure!(await_short_of_space(server, 3)? == 429);
        let doctor = Command::new(binary()?)
            .arg("doctor")
            .env("CONSUL_HTTP_ADDR", server.http_addr().to_string())
            .output()?;
        let findings = String::from_utf8_lossy(&doctor.stdout);
        ensure!(
            findings.contains("The disk of server server-1 is nearly full"),
            "{findings}"
        );

        // Space on a quorum is enough, whichever server is the leader.
        let leader = cluster.await_leader(&[0, 1, 2])?;
        for number in cluster.others(leader) {
            fs::remove_file(disks[number].foreign_file())?;
        }
        await_writes(server, true)?;
        await_short_of_space(server, 1).map(drop)
    })
}

#[test]
#[ignore = "needs root to mount a file system"]
fn deleting_data_ends_the_disk_full_condition() -> Result<()> {
    with_small_disks(3, DISK_BYTES, |cluster, _| {
        let server = cluster.server(cluster.await_leader(&[0, 1, 2])?);
        let (mut client, keys) = (server.client(), fill_with_keys(server)?);
        ensure!(keys * VALUE_BYTES > DISK_BYTES / 5, "only {keys} keys fit");

        // Delete three quarters of the data, by prefix and key by key.
        await_ok(server, "DELETE", "/v1/kv/data/0/?recurse")?;
        for n in (0..keys).filter(|n| n % 4 > 1) {
            await_ok(server, "DELETE", &format!("/v1/kv/data/{}/{n}", n % 4))?;
        }

        await_short_of_space(server, 0)?;
        for n in 0..keys / 4 {
            wait_until("a new key to be accepted", TIMEOUT, || {
                Ok(put(&mut client, &format!("new/{n}"), &random_value()?)?.then_some(()))
            })?;
        }
        ensure!(server.get("/v1/kv/data/1/1?raw")?.body.len() == VALUE_BYTES);
        Ok(())
    })
}

#[test]
#[ignore = "needs root to mount a file system"]
fn full_disk_under_a_retention_rule_names_the_purge_that_frees_it() -> Result<()> {
    const REMEDY: &str = "`lictor kv retention purge PREFIX`";
    with_small_disks(1, DISK_BYTES, |cluster, _| {
        let server = cluster.server(0);
        let rule = format!(r#"{{"MaxAge": "1h", "MaxBytes": {DISK_BYTES}}}"#);
        ensure!(server.put("/v1/kv-retention/data/", rule)?.status == 200);
        fill_with_keys(server)?;

        await_ok(server, "DELETE", "/v1/kv/data/?recurse")?;

        let error = wait_until("a write to be rejected", TIMEOUT, || {
            Ok(Some(server.put("/v1/kv/other", random_value()?)?).filter(is_out_of_space))
        })?;
        ensure!(
            error.text().contains("history") && error.text().contains(REMEDY),
            "{}",
            error.text()
        );
        let address = format!("-http-addr={}", server.http_addr());
        wait_until("doctor to name the purge", TIMEOUT, || {
            let report = String::from_utf8(run_binary(&["doctor", &address])?.stdout)?;
            Ok(report
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" ")
                .contains(REMEDY)
                .then_some(()))
        })?;
        ensure!(
            run_binary(&["kv", "retention", "purge", &address, "data/"])?
                .status
                .success()
        );
        wait_until("half of the disk to be free", TIMEOUT, || {
            Ok((free_bytes(server.data_dir())? > DISK_BYTES as u64 / 2).then_some(()))
        })?;
        await_writes(server, true)
    })
}

#[test]
#[ignore = "needs root to mount a file system"]
fn deleting_data_frees_space_on_a_disk_that_another_program_filled() -> Result<()> {
    with_small_disks(1, DISK_BYTES, |cluster, disks| {
        let server = cluster.server(0);
        let mut client = server.client();
        for n in 0..120 {
            ensure!(put(
                &mut client,
                &format!("data/{}/{n}", n % 3),
                &random_value()?
            )?);
        }
        // The fill usually interrupts a flush. Repeat it if a compaction returned some space afterwards.
        wait_until("the fill to stop writes", TIMEOUT, || {
            disks[0].fill(server, 0)?;
            await_writes_within(server, false, Duration::from_secs(5)).map(Some)
        })?;

        for part in 0..3 {
            await_ok(server, "DELETE", &format!("/v1/kv/data/{part}/?recurse"))?;
        }

        await_writes(server, true)
    })
}

#[test]
#[ignore = "needs root to mount a file system"]
fn deleting_data_frees_space_on_a_disk_that_was_filled_while_the_checkpoint_lagged() -> Result<()> {
    let Some(shim) = Shim::compile(CHECKPOINT_LAG_SHIM)? else {
        return skip("needs a C compiler");
    };
    with_small_disks(1, DISK_BYTES, |cluster, disks| {
        cluster.server_mut(0).kill()?;
        cluster.launch_with(0, |options| {
            options.data_dir = Some(disks[0].0.path("data"));
            options.env = shim.env();
        })?;
        let server = cluster.server(0);
        await_writes(server, true)?;
        shim.set("lag", true)?;
        // While the checkpoint lags, write 1.5 times as much as the server's base reserve of free disk space.
        let mut client = server.client();
        for n in 0..100 {
            ensure!(put(&mut client, &format!("data/{n}"), &random_value()?)?);
        }
        let stored_values = || -> Result<u64> {
            let files = fs::read_dir(disks[0].0.path("data/values"))?;
            let bytes: Result<u64> = files.map(|file| Ok(file?.metadata()?.len())).sum();
            Ok(bytes? / VALUE_BYTES as u64)
        };
        ensure!(stored_values().unwrap_or(0) < 20, "the checkpoint did not lag");

        disks[0].fill(server, 0)?;
        shim.set("lag", false)?;

        wait_until("the checkpoint to catch up", TIMEOUT, || {
            Ok((stored_values()? >= 100).then_some(()))
        })?;
        await_ok(server, "DELETE", "/v1/kv/data/?recurse")?;
        await_writes(server, true)
    })
}
