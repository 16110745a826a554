//! Behaviour on a full disk: writes fail, reads continue, no data is lost, and writes resume once space is
//! freed.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use lictor_tests::{Client, Server, ServerOptions, SmallDisk, skip, wait_until};

const DISK_BYTES: usize = 768 << 20;
const VALUE_BYTES: usize = 100_000;

/// Fills the file system with a file at `path`, leaving `free_bytes` free.
pub(crate) fn fill_disk(path: &Path, free_bytes: u64) -> Result<()> {
    let mut file = File::create(path)?;
    let block = vec![0; 1 << 20];
    for size in [block.len(), 4096, 1] {
        loop {
            match file.write_all(&block[..size]) {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::StorageFull => break,
                Err(error) => return Err(error.into()),
            }
        }
    }
    let len = file.metadata()?.len();
    file.set_len(len.saturating_sub(free_bytes))?;
    Ok(())
}

fn value(n: usize) -> String {
    format!("{n:0>10}").repeat(VALUE_BYTES / 10)
}

/// Writes key `n` and returns whether the write was acknowledged.
fn write(client: &mut Client, n: usize) -> Result<bool> {
    let response = client.put(&format!("/v1/kv/full/{n}"), value(n))?;
    ensure!(
        response.is_true() || response.status >= 429,
        "{} {}",
        response.status,
        response.text()
    );
    Ok(response.is_true())
}

fn ensure_all_stored(server: &Server, acknowledged: &BTreeSet<usize>) -> Result<()> {
    for &n in acknowledged {
        let stored = server.get(&format!("/v1/kv/full/{n}?raw&consistent"))?.body;
        ensure!(
            stored == value(n).as_bytes(),
            "acknowledged write to key {n} was lost"
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root to mount a file system"]
fn full_disk_fails_only_writes_until_space_is_freed() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul does not survive a full disk");
    }
    let Some(disk) = SmallDisk::mount(DISK_BYTES)? else {
        return skip("needs root to mount a file system");
    };
    let mut server = Server::start_with(ServerOptions {
        data_dir: Some(disk.path("data")),
        ..ServerOptions::default()
    })?;
    let mut client = server.client();
    let mut acknowledged = BTreeSet::new();
    for n in 0..20 {
        ensure!(write(&mut client, n)?, "a write failed before the disk was full");
        acknowledged.insert(n);
    }

    fill_disk(&disk.path("ballast"), 0)?;
    let mut next = 20;
    wait_until("writes to fail", Duration::from_secs(60), || {
        next += 1;
        let succeeded = write(&mut client, next)?;
        if succeeded {
            acknowledged.insert(next);
        }
        Ok((!succeeded).then_some(()))
    })?;
    for _ in 0..5 {
        next += 1;
        ensure!(
            !write(&mut client, next)?,
            "a write was acknowledged on a full disk"
        );
        ensure_all_stored(&server, &acknowledged)?;
    }

    fs::remove_file(disk.path("ballast"))?;
    wait_until("writes to resume", Duration::from_secs(60), || {
        next += 1;
        let succeeded = write(&mut client, next)?;
        if succeeded {
            acknowledged.insert(next);
        }
        Ok(succeeded.then_some(()))
    })?;
    ensure_all_stored(&server, &acknowledged)?;
    server.crash_and_restart()?;
    ensure_all_stored(&server, &acknowledged)
}

#[test]
#[ignore = "needs root to mount a file system"]
fn server_starts_on_nearly_full_disk() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul does not survive a full disk");
    }
    let Some(disk) = SmallDisk::mount(DISK_BYTES)? else {
        return skip("needs root to mount a file system");
    };
    let mut server = Server::start_with(ServerOptions {
        data_dir: Some(disk.path("data")),
        ..ServerOptions::default()
    })?;
    let acknowledged = BTreeSet::from([0, 1, 2]);
    for &n in &acknowledged {
        ensure!(
            write(&mut server.client(), n)?,
            "a write failed before the disk was full"
        );
    }

    server.kill()?;
    // Leave space for little more than RocksDB's manifests.
    fill_disk(&disk.path("ballast"), 4 << 20)?;
    server.relaunch()?;
    server.await_ready()?;

    ensure_all_stored(&server, &acknowledged)?;
    fs::remove_file(disk.path("ballast"))?;
    wait_until("writes to resume", Duration::from_secs(60), || {
        Ok(write(&mut server.client(), 3)?.then_some(()))
    })
}
