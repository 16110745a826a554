//! Consecutive server crashes and pauses, and disk faults on one server. The total balance of the bank
//! workload (transfers between accounts) must stay constant, and no acknowledged write may be lost.

use std::fs::{self, File};
use std::io::{ErrorKind, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lictor_tests::{Bank, Cluster, Load, SmallDisk, skip, wait_until};
use rustix::process::Signal;

use crate::fault_injection_shim::{Shim, with_shim};
use crate::{FAST_PROMOTION_HCL, TIMEOUT, verify_histories, with_cluster};

/// Stops the bank workload and prints its statistics.
fn stop_bank(bank: Bank) -> Result<()> {
    let (transfers, balance_checks) = bank.stop()?;
    writeln!(
        std::io::stderr(),
        "{transfers} transfers, {balance_checks} balance checks"
    )?;
    Ok(())
}

/// Transfers between accounts must preserve the total balance when each server fault is injected while the
/// cluster is still recovering from the previous one.
#[test]
fn bank_total_is_constant_under_consecutive_faults() -> Result<()> {
    with_cluster(3, |cluster| {
        let bank = Bank::start(&cluster.http_addrs(&[0, 1, 2]))?;
        bank.await_more(50)?;
        for round in 0..3 {
            let first = cluster.await_leader(&[0, 1, 2])?;
            cluster.server_mut(first).kill()?;
            cluster.await_leader(&cluster.others(first))?;
            bank.await_more(5)?;
            cluster.server_mut(first).relaunch()?;

            // As soon as the old leader is back, pause, stop or kill the current one.
            cluster.await_ready()?;
            let second = cluster.await_leader(&[0, 1, 2])?;
            match round {
                0 => {
                    cluster.server(second).pause()?;
                    cluster.await_leader(&cluster.others(second))?;
                    bank.await_more(5)?;
                    cluster.server(second).signal(Signal::CONT)?;
                }
                1 => {
                    cluster.server(second).signal(Signal::INT)?;
                    cluster.server_mut(second).await_exit()?;
                    cluster.server_mut(second).relaunch()?;
                }
                _ => {
                    cluster.server_mut(second).kill()?;
                    cluster.server_mut(second).relaunch()?;
                }
            }
            cluster.await_ready()?;
            cluster.await_leader(&[0, 1, 2])?;
            bank.await_more(20)?;
        }

        stop_bank(bank)?;
        cluster.await_convergence(&[0, 1, 2]).map(|_| ())
    })
}

/// Ways in which a crash can tear the last record of a log file.
#[derive(Debug, Clone, Copy)]
enum TornWrite {
    /// The file ends in the middle of the record.
    Truncated,
    /// The record's last bytes are zero, because they never reached the disk.
    Zeroed,
    /// The record's last bytes are garbage.
    Garbage,
    /// The record is complete, and a partial record follows it.
    PartialNextRecord,
}

/// Number of bytes to corrupt, less than the size of any record.
const TORN_BYTES: usize = 9;

impl TornWrite {
    fn tear(self, log: &Path) -> Result<()> {
        let contents = fs::read(log)?;
        let end = end_of_records(log, &contents)?;
        let from = end
            .checked_sub(TORN_BYTES)
            .context("the Raft log file is too short to tear")?;
        let mut torn = contents;
        match self {
            Self::Truncated => torn.truncate(from),
            Self::Zeroed => torn[from..end].fill(0),
            Self::Garbage => torn[from..end].fill(0x5a),
            Self::PartialNextRecord => {
                let partial_record = b"\x12\x34\x56\x78\x20\x00\x01rest of a record";
                torn.resize(torn.len().max(end + partial_record.len()), 0);
                torn[end..end + partial_record.len()].copy_from_slice(partial_record);
            }
        }
        Ok(fs::write(log, torn)?)
    }
}

/// Returns the offset at which the records of a RocksDB WAL file end. The file is recycled, so records with an older
/// file number follow them.
fn end_of_records(log: &Path, contents: &[u8]) -> Result<usize> {
    const BLOCK_BYTES: usize = 32 << 10;
    /// A checksum, a length of two bytes, a type, and four bytes of the file's number.
    const HEADER_BYTES: usize = 11;
    let number = log.file_stem().and_then(|stem| stem.to_str());
    let number: u32 = number.context("the Raft log file has no number")?.parse()?;
    let mut end = 0;
    loop {
        let rest_of_block = BLOCK_BYTES - end % BLOCK_BYTES;
        let start = end
            + if rest_of_block < HEADER_BYTES {
                rest_of_block
            } else {
                0
            };
        match contents.get(start..start + HEADER_BYTES) {
            Some(header) if header[7..] == number.to_le_bytes() => {
                end = start + HEADER_BYTES + usize::from(u16::from_le_bytes([header[4], header[5]]));
            }
            _ => return Ok(end.min(contents.len())),
        }
    }
}

/// A follower discards its torn last record and gets the entry again from the other servers.
#[test]
fn follower_recovers_from_torn_last_record() -> Result<()> {
    with_cluster(3, |cluster| {
        for torn in [
            TornWrite::Truncated,
            TornWrite::Zeroed,
            TornWrite::Garbage,
            TornWrite::PartialNextRecord,
        ] {
            let number = cluster.others(cluster.await_leader(&[0, 1, 2])?)[0];
            let load = Load::start(
                &format!("torn/{torn:?}"),
                &cluster.http_addrs(&cluster.others(number)),
            );
            load.await_more(30)?;
            cluster.server_mut(number).kill()?;
            let newest = newest_log(&cluster.server(number).data_dir().join("raft"))?;
            // Wait for more writes, so that both other servers have every Raft log entry that this follower
            // acknowledged before its last record is torn.
            load.await_more(10)?;
            torn.tear(&newest)?;

            cluster.server_mut(number).relaunch()?;
            cluster.await_ready()?;

            verify_histories(cluster, &[0, 1, 2], &load.stop(cluster)?)?;
        }
        Ok(())
    })
}

fn newest_log(dir: &Path) -> Result<PathBuf> {
    let mut logs = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|end| end == "log") {
            logs.push((fs::metadata(&path)?.modified()?, path));
        }
    }
    let newest = logs.into_iter().max();
    Ok(newest
        .with_context(|| format!("no log file in {}", dir.display()))?
        .1)
}

/// Writes to the file `path` until its file system is full.
fn fill_disk(path: &Path) -> Result<()> {
    let mut file = File::create(path)?;
    for size in [1 << 20, 4096, 1] {
        let block = vec![0; size];
        loop {
            match file.write_all(&block) {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::StorageFull => break,
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}

/// Runs a test on three servers, launching server 0 with customized options.
fn with_custom_first_server(
    customize: impl FnOnce(&mut lictor_tests::ServerOptions),
    test: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    Cluster::new(3, 3)?
        .with_hcl(FAST_PROMOTION_HCL)
        .run_test(|cluster| {
            cluster.launch_with(0, customize)?;
            cluster.start()?;
            test(cluster)
        })
}

/// Transfers leadership until server 0 is the leader, or until it is a follower if `should_lead` is false.
pub(crate) fn set_first_server_leadership(cluster: &Cluster, should_lead: bool) -> Result<()> {
    wait_until("leadership to move to the required server", TIMEOUT, || {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        if (leader == 0) == should_lead {
            return Ok(Some(()));
        }
        let mut client = cluster.server(leader).client();
        // Name the transfer's target server explicitly, or the other two servers might pass leadership back
        // and forth.
        let to = if should_lead {
            let node_name =
                cluster.server(0).client().get("/v1/agent/self")?.json()?["Config"]["NodeName"].clone();
            let members = client.get("/v1/operator/raft/configuration")?.json()?;
            let servers = members["Servers"]
                .as_array()
                .context("the response has no JSON array of servers")?;
            let server = servers.iter().find(|server| server["Node"] == node_name);
            let id = server
                .and_then(|server| server["ID"].as_str())
                .context("server 0 is not in the Raft configuration")?;
            format!("?id={id}")
        } else {
            String::new()
        };
        let response = client.request(
            "POST",
            &format!("/v1/operator/raft/transfer-leader{to}"),
            &[],
            b"",
        )?;
        ensure!(response.status == 200, "{} {}", response.status, response.text());
        Ok(None)
    })
}

/// When one server's disk is full, the other servers keep accepting writes, whether it is the leader or a
/// follower. It catches up once space is freed.
#[test]
#[ignore = "needs root to mount a file system"]
fn full_disk_on_one_server_does_not_block_the_cluster() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    for is_leader in [false, true] {
        let Some(disk) = SmallDisk::mount(384 << 20)? else {
            return skip("needs root to mount a file system");
        };
        let dir = disk.path("data");
        with_custom_first_server(
            |options| options.data_dir = Some(dir),
            |cluster| {
                set_first_server_leadership(cluster, is_leader)?;
                let load = Load::start("full", &cluster.http_addrs(&[1, 2]));
                load.await_more(30)?;

                fill_disk(&disk.path("foreign"))?;
                // Writes through the other servers must still be acknowledged, after a leader change if
                // necessary.
                load.await_more(100)?;

                fs::remove_file(disk.path("foreign"))?;
                ensure!(
                    !cluster.server_mut(0).has_exited()?,
                    "the server exited when its disk was full"
                );
                cluster.await_ready()?;
                load.await_more(30)?;
                verify_histories(cluster, &[0, 1, 2], &load.stop(cluster)?)
            },
        )?;
    }
    Ok(())
}

/// C source of an `LD_PRELOAD` library that makes `fsync` and `fdatasync` slow, hang or fail, controlled by
/// flag files.
const DISK_FAULT_SHIM: &str = r#"
static int act(const char *name, int fd) {
    if (is_on("slow")) usleep(3 * 1000 * 1000);
    while (is_on("still")) usleep(5 * 1000);
    if (is_on("fails")) { errno = EIO; return -1; }
    int (*real)(int) = (int (*)(int))dlsym(RTLD_NEXT, name);
    return real(fd);
}

int fsync(int fd) { return act("fsync", fd); }
int fdatasync(int fd) { return act("fdatasync", fd); }
"#;

/// Duration of the disk stall. It exceeds the time after which a silent server is marked as failed.
const STALL_DURATION: Duration = Duration::from_secs(13);

fn with_faulty_disk(test: impl FnOnce(&Shim, &mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let Some(disk) = Shim::compile(DISK_FAULT_SHIM)? else {
        return skip("needs a C compiler");
    };
    with_custom_first_server(|options| options.env = disk.env(), |cluster| test(&disk, cluster))
}

/// A leader whose fsync stalls transfers leadership, because writes would otherwise hang while heartbeats
/// continue. A follower with a slow disk is not needed for a quorum.
#[test]
fn slow_disk_on_one_server_does_not_slow_the_cluster() -> Result<()> {
    with_faulty_disk(|disk, cluster| {
        for is_leader in [true, false] {
            set_first_server_leadership(cluster, is_leader)?;
            let load = Load::start(&format!("slow/{is_leader}"), &cluster.http_addrs(&[1, 2]));
            load.await_more(30)?;

            disk.set("slow", true)?;
            // These writes would take minutes if each one waited for the 3 s fsync.
            load.await_more(200)?;
            disk.set("slow", false)?;

            load.await_more(30)?;
            verify_histories(cluster, &[0, 1, 2], &load.stop(cluster)?)?;
        }
        Ok(())
    })
}

/// C source of an `LD_PRELOAD` library that fails the fsync of an uploaded snapshot if it would write more than 20 MiB.
const LARGE_FSYNC_SHIM: &str = r#"
#include <string.h>

static off_t synced;

static int act(const char *name, int fd) {
    char link[64], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/restore/")) {
        off_t size = lseek(fd, 0, SEEK_CUR);
        if (size - synced > 20 << 20) { errno = EIO; return -1; }
        synced = size;
    }
    return ((int (*)(int))dlsym(RTLD_NEXT, name))(fd);
}

int fsync(int fd) { return act("fsync", fd); }
int fdatasync(int fd) { return act("fdatasync", fd); }
"#;

/// An fsync of gigabytes would block the fsyncs of the Raft log for seconds.
#[test]
fn restored_snapshot_is_written_to_disk_in_steps() -> Result<()> {
    with_shim(LARGE_FSYNC_SHIM, Cluster::new(1, 1)?, |shim, cluster| {
        cluster.launch_with(0, |options| options.env = shim.env())?;
        cluster.await_ready()?;
        let (server, mut random) = (cluster.server(0), File::open("/dev/urandom")?);
        let mut value = vec![0; 500_000];
        for number in 0..60 {
            random.read_exact(&mut value)?;
            ensure!(server.put(&format!("/v1/kv/{number}"), &value)?.is_true());
        }
        let snapshot = server.get("/v1/snapshot")?.body;
        ensure!(snapshot.len() > 25 << 20);

        let response = server.put("/v1/snapshot", snapshot)?;

        ensure!(response.status == 200, "{}", response.text());
        Ok(())
    })
}

/// A server with a stalled disk is not marked as failed, whether leader or follower, so its clients keep
/// their locks.
#[test]
fn server_with_stalled_disk_keeps_its_sessions() -> Result<()> {
    with_faulty_disk(|disk, cluster| {
        for is_leader in [false, true] {
            set_first_server_leadership(cluster, is_leader)?;
            let load = Load::start(&format!("still/{is_leader}"), &cluster.http_addrs(&[1, 2]));
            load.await_more(30)?;
            let session = cluster.server(0).create_session(r#"{"LockDelay":"0s"}"#)?;
            let lock = format!("/v1/kv/lock/{is_leader}?acquire={session}");
            ensure!(cluster.server(0).put(&lock, "")?.is_true());

            disk.set("still", true)?;
            let from = Instant::now();
            while from.elapsed() < STALL_DURATION {
                load.await_more(30)?;
                let checks = cluster.server(1).get("/v1/health/node/server-0")?;
                ensure!(
                    !checks.text().contains("critical"),
                    "{:?}: {}",
                    from.elapsed(),
                    checks.text()
                );
            }
            disk.set("still", false)?;

            let held = cluster
                .server(1)
                .get(&format!("/v1/kv/lock/{is_leader}"))?
                .entry()?;
            ensure!(held["Session"] == session, "{held}");
            load.await_more(30)?;
            verify_histories(cluster, &[0, 1, 2], &load.stop(cluster)?)?;
        }
        Ok(())
    })
}

/// After a failed fsync the disk's contents are unknown, so the server exits and recovers from the synced
/// data.
#[test]
fn server_exits_on_fsync_failure_and_recovers() -> Result<()> {
    with_faulty_disk(|disk, cluster| {
        for is_leader in [true, false] {
            set_first_server_leadership(cluster, is_leader)?;
            let load = Load::start(&format!("fails/{is_leader}"), &cluster.http_addrs(&[1, 2]));
            load.await_more(30)?;

            disk.set("fails", true)?;
            wait_until("the server to exit after the fsync failure", TIMEOUT, || {
                Ok(cluster.server_mut(0).has_exited()?.then_some(()))
            })?;
            load.await_more(30)?;
            disk.set("fails", false)?;
            cluster.server_mut(0).relaunch()?;
            cluster.await_ready()?;

            load.await_more(30)?;
            verify_histories(cluster, &[0, 1, 2], &load.stop(cluster)?)?;
        }
        Ok(())
    })
}

/// C source of an `LD_PRELOAD` library that makes large reads of the Raft log's SST files fail. The small reads
/// that open those files still succeed.
const READ_FAULT_SHIM: &str = r#"
#include <string.h>

static ssize_t act(int fd, void *buffer, size_t size, off64_t at) {
    char link[64], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (size > 50000 && is_on("fails") && readlink(link, path, sizeof path - 1) > 0
        && strstr(path, "/raft/") && strstr(path, ".sst")) {
        errno = EMFILE;
        return -1;
    }
    ssize_t (*real)(int, void *, size_t, off64_t) = dlsym(RTLD_NEXT, "pread64");
    return real(fd, buffer, size, at);
}

ssize_t pread(int fd, void *buffer, size_t size, off_t at) { return act(fd, buffer, size, at); }
ssize_t pread64(int fd, void *buffer, size_t size, off64_t at) { return act(fd, buffer, size, at); }
"#;

/// A read error that does not indicate corruption stops the leader with a message that names the cause.
#[test]
fn server_exits_without_a_panic_if_its_log_cannot_be_read() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let Some(disk) = Shim::compile(READ_FAULT_SHIM)? else {
        return skip("needs a C compiler");
    };
    with_custom_first_server(
        |options| options.env = disk.env(),
        |cluster| {
            set_first_server_leadership(cluster, true)?;
            cluster.server_mut(2).kill()?;
            // The values must stay large after compression.
            let value: Vec<u8> = (0..25_000_u32)
                .flat_map(|n| n.wrapping_mul(0x9e37_79b9).to_le_bytes())
                .collect();
            for number in 0..10 {
                ensure!(
                    cluster
                        .server(0)
                        .put(&format!("/v1/kv/{number}"), &value)?
                        .is_true()
                );
            }
            // The restart moves the entries from memory to an SST file.
            cluster.server_mut(0).crash_and_restart()?;
            wait_until("a new leader to be elected", TIMEOUT, || {
                Ok(cluster
                    .server(0)
                    .put("/v1/kv/after", "v")?
                    .is_true()
                    .then_some(()))
            })?;

            disk.set("fails", true)?;
            cluster.server_mut(1).kill()?;
            // Only server 0 can win the election, and it must then read the entries that server 2 lacks.
            cluster.server_mut(2).relaunch()?;

            cluster.server_mut(0).await_exit()?;
            let log = cluster.server(0).log();
            ensure!(!log.contains("panic"), "the server panicked");
            ensure!(log.contains("failed to read the Raft log") && log.contains("Too many open files"));
            disk.set("fails", false)?;
            cluster.server_mut(0).relaunch()?;
            cluster.server_mut(1).relaunch()?;
            cluster.await_ready()?;
            ensure!(cluster.server(2).get("/v1/kv/9?raw")?.body == value);
            Ok(())
        },
    )
}

/// Opens and abandons 100,000 blocking queries in batches over a Unix socket. They must not leak file
/// descriptors or memory.
#[test]
fn abandoned_blocking_queries_leak_no_resources() -> Result<()> {
    const QUERIES: usize = 100_000;
    const BATCH_SIZE: usize = 2000;
    if lictor_tests::is_consul()? {
        return skip("Consul keeps abandoned queries until their wait time elapses");
    }
    let dir = tempfile::tempdir()?;
    let socket = dir.path().join("http.sock");
    let hcl = format!(
        "{FAST_PROMOTION_HCL}\naddresses {{ http = \"127.0.0.1 unix://{}\" }}\nlimits {{ http_max_conns_per_client = 0 }}",
        socket.display()
    );
    with_cluster(3, |cluster| {
        let follower = cluster.others(cluster.await_leader(&[0, 1, 2])?)[0];
        cluster.server_mut(follower).kill()?;
        cluster.set_hcl(&hcl);
        let data_dir = cluster.server(follower).data_dir().to_owned();
        let kept = cluster.server_mut(follower).keep_files().to_owned();
        cluster.launch_with(follower, |options| options.data_dir = Some(data_dir))?;
        cluster.await_ready()?;
        ensure!(cluster.server(follower).put("/v1/kv/k", "v")?.is_true());
        let index = cluster.server(follower).get("/v1/kv/k")?.index()?;
        let server = cluster.server(follower);
        let before = server.open_fds()?;
        let mut resident = Vec::new();
        let mut longest = Duration::ZERO;
        for round in 0..QUERIES / BATCH_SIZE {
            let mut polls = Vec::with_capacity(BATCH_SIZE);
            for n in 0..BATCH_SIZE {
                let mut poll = UnixStream::connect(&socket)?;
                let query = ["k?", "?recurse&", "k?stale&", "other?"][n % 4];
                // `?noforward` keeps the queries on this follower. After its restart it may still count as lagging, and
                // would then forward them to the leader instead of counting them as waiting.
                write!(
                    poll,
                    "GET /v1/kv/{query}index={index}&wait=10m&noforward HTTP/1.1\r\nHost: x\r\n\r\n"
                )?;
                polls.push(poll);
            }
            server.await_waiting_requests(BATCH_SIZE)?;
            let dropped = Instant::now();
            drop(polls);
            wait_until("the server to close the connections", TIMEOUT, || {
                Ok((server.open_fds()? <= before + 5).then_some(()))
            })?;
            longest = longest.max(dropped.elapsed());
            resident.push(server.resident_kib()?);
            ensure!(
                server.get("/v1/kv/k")?.value()? == b"v",
                "wrong value in round {round}"
            );
        }

        writeln!(
            std::io::stderr(),
            "file descriptors released within {longest:?}; RSS in KiB after each round: {resident:?}"
        )?;
        // The allocator retains a few tens of megabytes over time. A leak of 1 KB per query would add 100 MB.
        let (early, late) = (resident[2], resident[resident.len() - 1]);
        ensure!(late < 2 * early, "memory usage keeps growing: {resident:?}");
        cluster.await_convergence(&[0, 1, 2])?;
        Ok(fs::remove_dir_all(kept)?)
    })
}
