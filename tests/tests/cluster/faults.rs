//! Consecutive faults, and disk faults on one server. The bank total must stay constant, and no acknowledged
//! write may be lost.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lictor_tests::{Bank, Cluster, Load, until};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::shim::Shim;
use crate::{LONG, QUICK, settle, skip, trial};

/// Stops the bank workload and prints its statistics.
fn close(bank: Bank) -> Result<()> {
    let (transfers, sums) = bank.close()?;
    writeln!(std::io::stderr(), "{transfers} transfers, {sums} balance checks")?;
    Ok(())
}

/// Each fault is injected while the cluster is still recovering from the previous one.
#[test]
fn money_neither_comes_nor_goes_while_one_fault_follows_the_other() -> Result<()> {
    trial(3, |cluster| {
        let bank = Bank::open(&cluster.http(&[0, 1, 2]))?;
        bank.await_more(50)?;
        for round in 0..3 {
            let first = cluster.leader(&[0, 1, 2])?;
            cluster.server_mut(first).kill()?;
            cluster.leader(&cluster.others(first))?;
            bank.await_more(5)?;
            cluster.server_mut(first).relaunch()?;

            // As soon as the old leader is back, pause, stop or kill the current one.
            cluster.await_ready()?;
            let second = cluster.leader(&[0, 1, 2])?;
            match round {
                0 => {
                    cluster.server(second).pause()?;
                    cluster.leader(&cluster.others(second))?;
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
            cluster.leader(&[0, 1, 2])?;
            bank.await_more(20)?;
        }

        close(bank)?;
        cluster.same(&[0, 1, 2]).map(|_| ())
    })
}

/// Ways in which a crash can tear the last record of a log file.
#[derive(Debug, Clone, Copy)]
enum Torn {
    /// The file ends in the middle of the record.
    Cut,
    /// The record's last bytes are zero, because they never reached the disk.
    Blank,
    /// The record's last bytes are garbage.
    Foreign,
    /// The record is complete, and a partial record follows it.
    Begun,
}

/// Number of bytes to corrupt, less than the size of any record.
const TORN_BYTES: usize = 9;

impl Torn {
    fn tear(self, log: &Path) -> Result<()> {
        let whole = fs::read(log)?;
        // The file may be preallocated, so find the last non-zero byte.
        let end = whole
            .iter()
            .rposition(|byte| *byte != 0)
            .context("the Raft log file is empty")?
            + 1;
        let from = end
            .checked_sub(TORN_BYTES)
            .context("the Raft log file is too short to tear")?;
        let mut torn = whole;
        match self {
            Self::Cut => torn.truncate(from),
            Self::Blank => torn[from..end].fill(0),
            Self::Foreign => torn[from..end].fill(0x5a),
            Self::Begun => {
                let begun = b"\x12\x34\x56\x78\x20\x00\x01rest of a record";
                torn.resize(torn.len().max(end + begun.len()), 0);
                torn[end..end + begun.len()].copy_from_slice(begun);
            }
        }
        Ok(fs::write(log, torn)?)
    }
}

/// A follower discards its torn last record and gets the entry again from the other servers.
#[test]
fn a_server_whose_last_record_is_torn_comes_back() -> Result<()> {
    trial(3, |cluster| {
        for torn in [Torn::Cut, Torn::Blank, Torn::Foreign, Torn::Begun] {
            let number = cluster.others(cluster.leader(&[0, 1, 2])?)[0];
            let load = Load::start(&format!("torn/{torn:?}"), &cluster.http(&cluster.others(number)));
            load.await_more(30)?;
            cluster.server_mut(number).kill()?;
            let newest = newest_log(&cluster.server(number).data_dir().join("raft"))?;
            // After these writes, both other servers have every entry that this follower acknowledged.
            load.await_more(10)?;
            torn.tear(&newest)?;

            cluster.server_mut(number).relaunch()?;
            cluster.await_ready()?;

            settle(cluster, &[0, 1, 2], &load.stop()?)?;
        }
        Ok(())
    })
}

fn newest_log(folder: &Path) -> Result<PathBuf> {
    let mut logs = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|end| end == "log") {
            logs.push((fs::metadata(&path)?.modified()?, path));
        }
    }
    let newest = logs.into_iter().max();
    Ok(newest
        .with_context(|| format!("no log file in {}", folder.display()))?
        .1)
}

/// A small tmpfs mount.
struct SmallDisk(TempDir);

impl SmallDisk {
    /// Mounts the file system. Returns `None` if mounting is not permitted.
    fn mount() -> Result<Option<Self>> {
        let dir = tempfile::tempdir()?;
        let mounted = mount(
            "tmpfs",
            dir.path(),
            "tmpfs",
            MountFlags::empty(),
            Some(c"size=384m"),
        );
        Ok(mounted.is_ok().then_some(Self(dir)))
    }

    /// Uses up all free space.
    fn fill(&self) -> Result<()> {
        let mut file = File::create(self.0.path().join("ballast"))?;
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

    fn free(&self) -> Result<()> {
        Ok(fs::remove_file(self.0.path().join("ballast"))?)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The directory cannot be removed while it is a mount point.
        let _ = unmount(self.0.path(), UnmountFlags::DETACH);
    }
}

/// Runs a test on three servers, launching server 0 with customized options.
fn special(
    change: impl FnOnce(&mut lictor_tests::Options),
    test: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    Cluster::plan(3, 3)?.with_hcl(QUICK).trial(|cluster| {
        cluster.launch_with(0, change)?;
        cluster.start()?;
        test(cluster)
    })
}

/// Transfers leadership until server 0 is the leader, or until it is a follower if `should_lead` is false.
pub(crate) fn lead(cluster: &Cluster, wanted: bool) -> Result<()> {
    until("leadership to move to the required server", LONG, || {
        let leader = cluster.leader(&[0, 1, 2])?;
        if (leader == 0) == wanted {
            return Ok(Some(()));
        }
        let mut client = cluster.server(leader).client();
        // Name the target, or the other two servers might pass leadership back and forth.
        let to = if wanted {
            let wanted =
                cluster.server(0).client().get("/v1/agent/self")?.json()?["Config"]["NodeName"].clone();
            let members = client.get("/v1/operator/raft/configuration")?.json()?;
            let servers = members["Servers"]
                .as_array()
                .context("the response has no JSON array of servers")?;
            let server = servers.iter().find(|server| server["Node"] == wanted);
            let id = server
                .and_then(|server| server["ID"].as_str())
                .context("server 0 is not in the Raft configuration")?;
            format!("?id={id}")
        } else {
            String::new()
        };
        let moved = client.call(
            "POST",
            &format!("/v1/operator/raft/transfer-leader{to}"),
            &[],
            b"",
        )?;
        ensure!(moved.status == 200, "{} {}", moved.status, moved.text());
        Ok(None)
    })
}

/// The other servers keep accepting writes whether the affected server is the leader or a follower. It
/// catches up once space is freed.
#[test]
fn a_full_disk_on_one_server_stops_nobody_else() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    for leads in [false, true] {
        let Some(disk) = SmallDisk::mount()? else {
            return skip("mounting a tmpfs requires root");
        };
        let folder = disk.0.path().join("data");
        special(
            |options| options.data_dir = Some(folder),
            |cluster| {
                lead(cluster, leads)?;
                let load = Load::start("full", &cluster.http(&[1, 2]));
                load.await_more(30)?;

                disk.fill()?;
                // Writes through the other servers must still be acknowledged, after a leader change if
                // necessary.
                load.await_more(100)?;

                disk.free()?;
                ensure!(
                    !cluster.server_mut(0).has_ended()?,
                    "the server exited when its disk was full"
                );
                cluster.await_ready()?;
                load.await_more(30)?;
                settle(cluster, &[0, 1, 2], &load.stop()?)
            },
        )?;
    }
    Ok(())
}

/// C source of a shim that makes `fsync` and `fdatasync` slow, hang or fail, controlled by flag files.
const DISK: &str = r#"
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
const STILL: Duration = Duration::from_secs(8);

fn with_disk(test: impl FnOnce(&Shim, &mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let Some(disk) = Shim::compile(DISK)? else {
        return skip("the disk fault shim requires a C compiler");
    };
    special(|options| options.env = disk.env(), |cluster| test(&disk, cluster))
}

/// A leader whose fsync stalls transfers leadership, because writes would otherwise hang while heartbeats
/// continue. A follower with a slow disk is not needed for a quorum.
#[test]
fn a_slow_disk_on_one_server_slows_nobody_else() -> Result<()> {
    with_disk(|disk, cluster| {
        for leads in [true, false] {
            lead(cluster, leads)?;
            let load = Load::start(&format!("slow/{leads}"), &cluster.http(&[1, 2]));
            load.await_more(30)?;

            disk.set("slow", true)?;
            // These writes would take minutes if each one waited for the 3 s fsync.
            load.await_more(200)?;
            disk.set("slow", false)?;

            load.await_more(30)?;
            settle(cluster, &[0, 1, 2], &load.stop()?)?;
        }
        Ok(())
    })
}

/// A server with a stalled disk is not marked as failed, whether leader or follower, so its clients keep
/// their locks.
#[test]
fn a_server_whose_disk_stands_still_keeps_its_sessions() -> Result<()> {
    with_disk(|disk, cluster| {
        for leads in [false, true] {
            lead(cluster, leads)?;
            let load = Load::start(&format!("still/{leads}"), &cluster.http(&[1, 2]));
            load.await_more(30)?;
            let session = cluster.server(0).session(r#"{"LockDelay":"0s"}"#)?;
            let lock = format!("/v1/kv/lock/{leads}?acquire={session}");
            ensure!(cluster.server(0).put(&lock, "")?.is_true());

            disk.set("still", true)?;
            let from = Instant::now();
            while from.elapsed() < STILL {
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

            let held = cluster.server(1).get(&format!("/v1/kv/lock/{leads}"))?.entry()?;
            ensure!(held["Session"] == session, "{held}");
            load.await_more(30)?;
            settle(cluster, &[0, 1, 2], &load.stop()?)?;
        }
        Ok(())
    })
}

/// After a failed fsync the disk's contents are unknown, so the server exits and recovers from the synced
/// data.
#[test]
fn a_server_whose_sync_fails_ends_and_comes_back() -> Result<()> {
    with_disk(|disk, cluster| {
        for leads in [true, false] {
            lead(cluster, leads)?;
            let load = Load::start(&format!("fails/{leads}"), &cluster.http(&[1, 2]));
            load.await_more(30)?;

            disk.set("fails", true)?;
            until("the server to exit after the fsync failure", LONG, || {
                Ok(cluster.server_mut(0).has_ended()?.then_some(()))
            })?;
            load.await_more(30)?;
            disk.set("fails", false)?;
            cluster.server_mut(0).relaunch()?;
            cluster.await_ready()?;

            load.await_more(30)?;
            settle(cluster, &[0, 1, 2], &load.stop()?)?;
        }
        Ok(())
    })
}

/// Opens and abandons 100,000 blocking queries in batches over a Unix socket. They must not leak file
/// descriptors or memory.
#[test]
fn queries_that_were_dropped_leave_nothing_behind() -> Result<()> {
    const QUERIES: usize = 100_000;
    const AT_ONCE: usize = 2000;
    if lictor_tests::is_consul()? {
        return skip("Consul keeps abandoned queries until their wait time elapses");
    }
    let folder = tempfile::tempdir()?;
    let socket = folder.path().join("http.sock");
    let hcl = format!(
        "{QUICK}\naddresses {{ http = \"127.0.0.1 unix://{}\" }}\nlimits {{ http_max_conns_per_client = 0 }}",
        socket.display()
    );
    trial(3, |cluster| {
        let follower = cluster.others(cluster.leader(&[0, 1, 2])?)[0];
        cluster.server_mut(follower).kill()?;
        cluster.set_hcl(&hcl);
        let data_dir = cluster.server(follower).data_dir().to_owned();
        let kept = cluster.server_mut(follower).keep_files().to_owned();
        cluster.launch_with(follower, |options| options.data_dir = Some(data_dir))?;
        cluster.await_ready()?;
        ensure!(cluster.server(follower).put("/v1/kv/k", "v")?.is_true());
        let index = cluster.server(follower).get("/v1/kv/k")?.index()?;
        let server = cluster.server(follower);
        let before = server.descriptors()?;
        let mut resident = Vec::new();
        let mut longest = Duration::ZERO;
        for round in 0..QUERIES / AT_ONCE {
            let mut polls = Vec::with_capacity(AT_ONCE);
            for n in 0..AT_ONCE {
                let mut poll = UnixStream::connect(&socket)?;
                let query = ["k?", "?recurse&", "k?stale&", "other?"][n % 4];
                write!(
                    poll,
                    "GET /v1/kv/{query}index={index}&wait=10m HTTP/1.1\r\nHost: x\r\n\r\n"
                )?;
                polls.push(poll);
            }
            until("the server to accept the connections", LONG, || {
                Ok((server.descriptors()? >= before + AT_ONCE).then_some(()))
            })?;
            let dropped = Instant::now();
            drop(polls);
            until("the server to close the connections", LONG, || {
                Ok((server.descriptors()? <= before + 5).then_some(()))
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
        cluster.same(&[0, 1, 2])?;
        Ok(fs::remove_dir_all(kept)?)
    })
}
