//! Invalid uses of `lictor recover`. Each fails with a one-line error and exit code 1, and changes no files.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Server, binary};
use rustix::process::Signal;

use crate::data_dir::{files, filled};

/// Runs `lictor recover` on `dirs`, and checks that it fails with an error that contains `expected`.
fn refused(dirs: &[&Path], words: &str) -> Result<()> {
    if lictor_tests::is_consul()? {
        return crate::skip("Consul has no recover command");
    }
    let held = || dirs.iter().map(|dir| files(dir)).collect::<Result<Vec<_>>>();
    let before = held()?;

    let ran = Command::new(binary()?).arg("recover").args(dirs).output()?;

    let said = String::from_utf8(ran.stderr)?;
    ensure!(ran.status.code() == Some(1), "{}: {said}", ran.status);
    ensure!(said.contains(words) && said.lines().count() == 1, "{said}");
    ensure!(!said.contains("start empty"), "{said}");
    ensure!(held()? == before, "the failed recovery modified files: {said}");
    Ok(())
}

#[test]
fn a_recovery_of_a_running_server_is_refused() -> Result<()> {
    let server = Server::start()?;
    // Pause the server, so that it does not modify any file itself.
    server.pause()?;

    refused(&[server.data_dir()], "in use")?;

    server.signal(Signal::CONT)?;
    ensure!(server.put("/v1/kv/k", "v")?.is_true());
    Ok(())
}

#[test]
fn a_recovery_from_servers_of_different_clusters_is_refused() -> Result<()> {
    let (one, other) = (filled()?, filled()?);

    refused(
        &[&one.path().join("data"), &other.path().join("data")],
        "different clusters",
    )
}

#[test]
fn a_recovery_from_a_directory_that_is_named_twice_is_refused() -> Result<()> {
    let dir = filled()?;
    let data = dir.path().join("data");

    refused(&[&data, &data.join(".")], "named twice")
}

#[test]
fn a_recovery_from_a_directory_of_no_server_is_refused() -> Result<()> {
    let (dir, empty) = (filled()?, tempfile::tempdir()?);

    refused(
        &[&dir.path().join("data"), empty.path()],
        &empty.path().to_string_lossy(),
    )
}

#[test]
fn a_recovery_from_a_damaged_directory_is_refused() -> Result<()> {
    const TEXT: &[u8] = b"QWERTZUIOP";
    if lictor_tests::is_consul()? {
        return crate::skip("Consul's data directory has a different layout");
    }
    // After `SIGKILL` the write is only in the Raft log. A graceful shutdown also writes it to the
    // checkpoint.
    for (signal, place) in [(Signal::KILL, "raft"), (Signal::TERM, "state")] {
        let mut server = Server::start()?;
        // Write more records after it, because corruption in the last record would be treated as a torn
        // write.
        for (key, value) in [("a", TEXT), ("b", b""), ("c", b"")] {
            ensure!(server.put(&format!("/v1/kv/{key}"), value)?.is_true());
        }
        server.signal(signal)?;
        server.await_exit()?;
        let data = server.data_dir();
        for (path, mut bytes) in files(&data.join(place))? {
            if let Some(at) = bytes.windows(TEXT.len()).position(|part| part == TEXT) {
                bytes[at] ^= 0x5a;
                fs::write(path, bytes)?;
            }
        }

        refused(&[data], "damaged").context(place)?;
    }
    Ok(())
}
