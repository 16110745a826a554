//! `auto_reload_config`. The tests of certificates are in `tls.rs`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use lictor_tests::{Server, ServerOptions, skip, wait_until};

const TIMEOUT: Duration = Duration::from_secs(30);

fn start(config_dir: &Path) -> Result<Server> {
    Server::start_with(ServerOptions {
        args: vec![
            "-auto-reload-config".to_owned(),
            format!("-config-dir={}", config_dir.display()),
        ],
        ..ServerOptions::default()
    })
}

fn service(name: &str) -> String {
    format!("service {{ name = \"{name}\" }}")
}

fn await_services(server: &Server, expected: &[&str]) -> Result<()> {
    wait_until(&format!("the services {expected:?}"), TIMEOUT, || {
        let services = server.get("/v1/agent/services")?.json()?;
        Ok(services
            .as_object()
            .filter(|services| services.keys().eq(expected))
            .map(drop))
    })
}

#[test]
fn changed_added_and_removed_files_are_reloaded() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul words its reload errors differently");
    }
    let dir = tempfile::tempdir()?;
    let (first, second) = (dir.path().join("a.hcl"), dir.path().join("b.hcl"));
    fs::write(&first, service("a"))?;
    let server = start(dir.path())?;

    fs::write(&first, service("b"))?;
    await_services(&server, &["b"])?;

    fs::write(&second, "service {")?;
    wait_until("the invalid file to be reported", TIMEOUT, || {
        Ok(server
            .log()
            .contains("failed to reload configuration")
            .then_some(()))
    })?;
    fs::write(&second, service("c"))?;
    await_services(&server, &["b", "c"])?;

    fs::remove_file(&first)?;
    await_services(&server, &["c"])
}

/// Kubernetes writes each version of a volume to a new directory, and then replaces the link `..data`.
#[test]
fn swapped_symbolic_link_is_reloaded() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let path = |name: &str| dir.path().join(name);
    let publish = |version: &str| -> Result<()> {
        fs::create_dir(path(version))?;
        fs::write(path(version).join("a.hcl"), service(version))?;
        symlink(version, path("..data_tmp"))?;
        Ok(fs::rename(path("..data_tmp"), path("..data"))?)
    };
    publish("v1")?;
    symlink("..data/a.hcl", path("a.hcl"))?;
    let server = start(dir.path())?;

    for version in ["v2", "v3"] {
        publish(version)?;
        await_services(&server, &[version])?;
    }
    Ok(())
}
