//! Invalid uses of `lictor recover`. Each fails with a one-line error and exit code 1, and changes no files.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Server, binary, skip};
use rustix::process::Signal;

use crate::data_dir::{populated_data_dir, read_files};

/// Runs `lictor recover` on `dirs`, and checks that it fails with an error that contains `expected`.
fn ensure_rejected(dirs: &[&Path], expected: &str) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no recover command");
    }
    let read_dirs = || dirs.iter().map(|dir| read_files(dir)).collect::<Result<Vec<_>>>();
    let before = read_dirs()?;

    let output = Command::new(binary()?).arg("recover").args(dirs).output()?;

    let stderr = String::from_utf8(output.stderr)?;
    ensure!(output.status.code() == Some(1), "{}: {stderr}", output.status);
    ensure!(
        stderr.contains(expected) && stderr.lines().count() == 1,
        "{stderr}"
    );
    // The directory may hold the last copy of the data, so the error must not advise deleting it.
    ensure!(!stderr.contains("empty the data directory"), "{stderr}");
    ensure!(
        read_dirs()? == before,
        "the failed recovery modified files: {stderr}"
    );
    Ok(())
}

#[test]
fn recover_rejects_running_server() -> Result<()> {
    let server = Server::start()?;
    // Pause the server, so that it does not modify any file itself.
    server.pause()?;

    ensure_rejected(&[server.data_dir()], "in use")?;

    server.signal(Signal::CONT)?;
    ensure!(server.put("/v1/kv/k", "v")?.is_true());
    Ok(())
}

#[test]
fn recover_rejects_directories_from_different_clusters() -> Result<()> {
    let (one, other) = (populated_data_dir()?, populated_data_dir()?);

    ensure_rejected(
        &[&one.path().join("data"), &other.path().join("data")],
        "different clusters",
    )
}

#[test]
fn recover_rejects_duplicate_directory() -> Result<()> {
    let dir = populated_data_dir()?;
    let data = dir.path().join("data");

    ensure_rejected(&[&data, &data.join(".")], "is specified more than once")
}

#[test]
fn recover_rejects_empty_directory() -> Result<()> {
    let (dir, empty) = (populated_data_dir()?, tempfile::tempdir()?);

    ensure_rejected(
        &[&dir.path().join("data"), empty.path()],
        &empty.path().to_string_lossy(),
    )
}

#[test]
fn recover_rejects_corrupt_directory() -> Result<()> {
    const TEXT: &[u8] = b"QWERTZUIOP";
    if lictor_tests::is_consul()? {
        return skip("Consul's data directory has a different layout");
    }
    // After `SIGKILL` the write is only in the Raft log. A graceful shutdown also writes it to the
    // checkpoint.
    for (signal, subdir) in [(Signal::KILL, "raft"), (Signal::TERM, "state")] {
        let mut server = Server::start()?;
        // Write more records after the one that will be corrupted, because corruption in the last record
        // would be treated as a torn write.
        for (key, value) in [("a", TEXT), ("b", b""), ("c", b"")] {
            ensure!(server.put(&format!("/v1/kv/{key}"), value)?.is_true());
        }
        server.signal(signal)?;
        server.await_exit()?;
        let data = server.data_dir();
        for (path, mut bytes) in read_files(&data.join(subdir))? {
            if let Some(at) = bytes.windows(TEXT.len()).position(|part| part == TEXT) {
                bytes[at] ^= 0x5a;
                fs::write(path, bytes)?;
            }
        }

        ensure_rejected(&[data], "corrupt").context(subdir)?;
    }
    Ok(())
}
