//! Behaviour on a full disk: writes fail, reads continue, no data is lost, and writes resume once space is
//! freed.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use lictor_tests::{Client, Options, Server, until};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use tempfile::TempDir;

const DISK_BYTES: usize = 768 << 20;
const VALUE_BYTES: usize = 100_000;

/// A small tmpfs mount.
pub(crate) struct SmallDisk {
    dir: TempDir,
}

impl SmallDisk {
    /// Mounts a file system of `bytes` bytes. Returns `None` if mounting is not permitted.
    pub(crate) fn mount(bytes: usize) -> Result<Option<Self>> {
        let dir = tempfile::tempdir()?;
        let options = std::ffi::CString::new(format!("size={bytes}"))?;
        let mounted = mount(
            "tmpfs",
            dir.path(),
            "tmpfs",
            MountFlags::empty(),
            Some(options.as_c_str()),
        );
        Ok(mounted.is_ok().then_some(Self { dir }))
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The directory cannot be removed while it is a mount point.
        let _ = unmount(self.dir.path(), UnmountFlags::DETACH);
    }
}

/// Fills the file system with a file at `path`, leaving `free_bytes` free.
pub(crate) fn fill(path: &Path, but_for: u64) -> Result<()> {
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
    let all = file.metadata()?.len();
    file.set_len(all.saturating_sub(but_for))?;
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

fn all_there(server: &Server, acknowledged: &BTreeSet<usize>) -> Result<()> {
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
fn a_full_disk_stops_writes_alone_and_only_while_it_is_full() -> Result<()> {
    if lictor_tests::is_consul()? {
        return crate::skip("Consul does not survive a full disk");
    }
    let Some(disk) = SmallDisk::mount(DISK_BYTES)? else {
        return crate::skip("mounting a tmpfs requires root");
    };
    let mut server = Server::with(Options {
        data_dir: Some(disk.path("data")),
        ..Options::default()
    })?;
    let mut client = server.client();
    let mut acknowledged = BTreeSet::new();
    for n in 0..20 {
        ensure!(write(&mut client, n)?, "a write failed before the disk was full");
        acknowledged.insert(n);
    }

    fill(&disk.path("ballast"), 0)?;
    let mut next = 20;
    until("writes to fail", Duration::from_secs(60), || {
        next += 1;
        let done = write(&mut client, next)?;
        if done {
            acknowledged.insert(next);
        }
        Ok((!done).then_some(()))
    })?;
    for _ in 0..5 {
        next += 1;
        ensure!(
            !write(&mut client, next)?,
            "a write was acknowledged on a full disk"
        );
        all_there(&server, &acknowledged)?;
    }

    fs::remove_file(disk.path("ballast"))?;
    until("writes to resume", Duration::from_secs(60), || {
        next += 1;
        let done = write(&mut client, next)?;
        if done {
            acknowledged.insert(next);
        }
        Ok(done.then_some(()))
    })?;
    all_there(&server, &acknowledged)?;
    server.crash_and_restart()?;
    all_there(&server, &acknowledged)
}

#[test]
fn a_server_starts_where_hardly_any_room_is_left() -> Result<()> {
    if lictor_tests::is_consul()? {
        return crate::skip("Consul does not survive a full disk");
    }
    let Some(disk) = SmallDisk::mount(DISK_BYTES)? else {
        return crate::skip("mounting a tmpfs requires root");
    };
    let mut server = Server::with(Options {
        data_dir: Some(disk.path("data")),
        ..Options::default()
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
    fill(&disk.path("ballast"), 4 << 20)?;
    server.relaunch()?;
    server.await_ready()?;

    all_there(&server, &acknowledged)?;
    fs::remove_file(disk.path("ballast"))?;
    until("writes to resume", Duration::from_secs(60), || {
        Ok(write(&mut server.client(), 3)?.then_some(()))
    })
}
