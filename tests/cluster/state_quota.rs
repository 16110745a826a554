//! The state quota keeps the data within the servers' memory, and existing locks keep working at the quota.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use lictor_tests::{Cluster, Server, ServerOptions, binary, skip};
use serde_json::json;

const QUOTA_ERROR: &str = "state quota exceeded";
/// Keeps all values in memory, so that a few large ones reach the state quota.
const IN_MEMORY_HCL: &str = "storage { large_value_min_bytes = 1048576 }";

/// A memory cgroup below this process's own cgroup.
struct Cgroup {
    dir: PathBuf,
}

impl Cgroup {
    /// Returns `None` if this process may not create a cgroup with a memory limit.
    fn create(limit_bytes: u64) -> Option<Self> {
        let own = fs::read_to_string("/proc/self/cgroup").ok()?;
        let v1 = own.lines().find_map(|line| line.split_once(":memory:/"));
        let (parent, file) = match v1 {
            Some((_, path)) => (
                Path::new("/sys/fs/cgroup/memory").join(path),
                "memory.limit_in_bytes",
            ),
            None => (
                Path::new("/sys/fs/cgroup").join(own.trim().strip_prefix("0::/")?),
                "memory.max",
            ),
        };
        let dir = parent.join(format!("lictor-test-{}", std::process::id()));
        fs::create_dir(&dir).ok()?;
        let cgroup = Self { dir };
        // The file is missing if the memory controller is not enabled here.
        let file = Some(cgroup.dir.join(file)).filter(|file| file.exists())?;
        fs::write(file, limit_bytes.to_string()).ok()?;
        Some(cgroup)
    }

    /// Writes a script to `dir` that runs the binary under test in this cgroup.
    fn launcher(&self, dir: &Path) -> Result<PathBuf> {
        let (path, procs) = (dir.join("lictor"), self.dir.join("cgroup.procs"));
        let script = format!(
            "#!/bin/sh\necho $$ >{} && exec {} \"$@\"\n",
            procs.display(),
            binary()?.display()
        );
        fs::write(&path, script)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
        Ok(path)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // Ignore errors, because an empty cgroup that is left behind does no harm.
        let _ = fs::remove_dir(&self.dir);
    }
}

/// Writes values of `value_bytes` under `prefix` until the quota rejects one. Returns the number written.
fn fill(server: &Server, prefix: &str, value_bytes: usize) -> Result<usize> {
    let (mut client, value) = (server.client(), vec![b'v'; value_bytes]);
    for count in 0..2000 {
        let response = client.put(&format!("/v1/kv/{prefix}/{count}"), &value);
        let response = response.with_context(|| format!("the server failed after {count} writes"))?;
        if response.status == 500 && response.text().starts_with(QUOTA_ERROR) {
            return Ok(count);
        }
        ensure!(
            response.is_true(),
            "write {count}: {} {}",
            response.status,
            response.text()
        );
    }
    bail!("no write was rejected")
}

#[test]
#[ignore = "needs permission to create a memory cgroup"]
fn server_survives_writes_beyond_its_cgroup_memory_limit() -> Result<()> {
    let Some(cgroup) = Cgroup::create(384 << 20) else {
        return skip("needs permission to create a memory cgroup");
    };
    let dir = tempfile::tempdir()?;
    let mut server = Server::start_with(ServerOptions {
        program: Some(cgroup.launcher(dir.path())?),
        hcl: IN_MEMORY_HCL.to_owned(),
        ..ServerOptions::default()
    })?;

    let count = fill(&server, "data", 500_000)?;

    assert_eq!(server.metric("lictor_state_quota_bytes")?, 64 << 20);
    assert!((120..=134).contains(&count), "{count} values fit in 64 MiB");
    assert_eq!(server.log().matches("state is close to its quota").count(), 1);
    server.crash_and_restart()?;
    assert_eq!(
        server.get(&format!("/v1/kv/data/{}?raw", count - 1))?.body.len(),
        500_000
    );
    assert_eq!(fill(&server, "more", 500_000)?, 0);
    Ok(())
}

#[test]
fn locks_and_deletes_work_at_the_quota() -> Result<()> {
    let cluster = Cluster::new(3, 3)?.with_hcl(&format!(
        "limits {{ state_quota_bytes = 1000000 }}\n{IN_MEMORY_HCL}"
    ));
    cluster.run_test(|cluster| {
        cluster.start()?;
        let leader = cluster.await_leader(&cluster.all())?;
        let server = cluster.server(cluster.others(leader)[0]);
        let new_session = || server.create_session(r#"{"TTL":"600s","LockDelay":"0s","Behavior":"delete"}"#);
        let first = new_session()?;
        assert!(
            server
                .put(&format!("/v1/kv/lock?acquire={first}"), "a")?
                .is_true()
        );
        for (prefix, value_bytes) in [("large", 50_000), ("medium", 2000), ("small", 1)] {
            fill(server, prefix, value_bytes)?;
        }

        let set = json!([{"KV": {"Verb": "set", "Key": "new-key-in-a-transaction"}}]);
        let node = json!({"Node": "external", "Address": "127.0.0.1"});
        for (target, body) in [
            ("/v1/txn".to_owned(), set.to_string()),
            ("/v1/catalog/register".to_owned(), node.to_string()),
            (
                format!("/v1/kv/new-lock-at-the-quota?acquire={first}"),
                String::new(),
            ),
            (format!("/v1/kv/lock?acquire={first}"), "v".repeat(10_000)),
            ("/v1/kv/small/0".to_owned(), "v".repeat(10_000)),
        ] {
            let text = server.put(&target, body)?.text();
            assert!(text.contains(QUOTA_ERROR), "{target}: {text}");
        }

        let (second, third) = (new_session()?, new_session()?);
        assert_eq!(server.put(&format!("/v1/session/renew/{first}"), "")?.status, 200);
        assert!(server.put(&format!("/v1/kv/lock?release={first}"), "")?.is_true());
        assert!(
            server
                .put(&format!("/v1/kv/lock?acquire={second}"), "second")?
                .is_true()
        );
        assert!(
            server
                .put(&format!("/v1/session/destroy/{second}"), "")?
                .is_true()
        );
        assert!(
            server
                .put(&format!("/v1/kv/lock?acquire={third}&queue"), "third")?
                .is_true()
        );
        assert!(server.put("/v1/kv/large/0", "w".repeat(50_000))?.is_true());
        assert!(server.metric("lictor_state_size_bytes")? > 1_000_000);

        let snapshot = server.get("/v1/snapshot")?.body;
        assert_eq!(server.put("/v1/snapshot", &snapshot)?.status, 200);
        assert!(server.delete("/v1/kv/large/?recurse")?.is_true());
        assert!(fill(server, "again", 50_000)? >= 15);

        let smaller = Server::start_with(ServerOptions {
            hcl: format!("limits {{ state_quota_bytes = 500000 }}\n{IN_MEMORY_HCL}"),
            ..ServerOptions::default()
        })?;
        let text = smaller.put("/v1/snapshot", &snapshot)?.text();
        assert!(text.contains(QUOTA_ERROR), "{text}");
        assert_eq!(smaller.get("/v1/kv/lock")?.status, 404);
        Ok(())
    })
}

#[test]
fn large_values_count_against_the_value_quota_and_not_against_memory() -> Result<()> {
    let start = |value_quota_bytes: u64, dev| {
        Server::start_with(ServerOptions {
            hcl: format!("limits {{ state_quota_bytes = 100000\n value_quota_bytes = {value_quota_bytes} }}"),
            dev,
            ..ServerOptions::default()
        })
    };
    let (server, value) = (start(1_000_000, false)?, "v".repeat(50_000));
    for at in 0..20 {
        assert!(server.put(&format!("/v1/kv/data/{at}"), &value)?.is_true());
    }

    let text = server.put("/v1/kv/one-more", &value)?.text();

    assert!(text.starts_with("value quota exceeded"), "{text}");
    assert!(server.put("/v1/kv/small", "v")?.is_true());
    assert_eq!(server.metric("lictor_state_value_bytes")?, 1_000_000);
    assert!(server.metric("lictor_state_size_bytes")? < 50_000);
    let doctor = Command::new(binary()?)
        .arg("doctor")
        .env("CONSUL_HTTP_ADDR", server.http_addr().to_string())
        .output()?;
    assert!(
        String::from_utf8_lossy(&doctor.stdout).contains("The value store uses 1000000 of the 1000000 bytes")
    );
    let snapshot = server.get("/v1/snapshot")?.body;
    assert_eq!(server.put("/v1/snapshot", &snapshot)?.status, 200);
    let text = start(500_000, false)?.put("/v1/snapshot", &snapshot)?.text();
    assert!(text.contains("value quota exceeded"), "{text}");
    // A development server has no disk.
    let dev = start(0, true)?;
    assert_eq!(fill(&dev, "data", 50_000)?, 1);
    assert!(dev.put("/v1/snapshot", &snapshot)?.text().contains(QUOTA_ERROR));
    Ok(())
}

#[test]
fn check_failures_renewals_and_releases_work_beyond_the_reserve() -> Result<()> {
    let server = Server::start_with(ServerOptions {
        hcl: "limits { state_quota_bytes = 100000 }".to_owned(),
        ..ServerOptions::default()
    })?;
    let check = json!({"ID": "alive", "Name": "alive", "TTL": "600s", "Status": "passing"});
    server.put("/v1/agent/check/register", check.to_string())?;
    let session = server.create_session(r#"{"NodeChecks":["alive"]}"#)?;
    let fair_lock = |method: &str, query: &str| {
        server
            .client()
            .request(method, &format!("/mod/v2/lock/fair?ttl=600&{query}"), &[], b"")
    };
    let index = fair_lock("POST", "value=holder")?.text();
    fill(&server, "data", 1000)?;
    // Use up the reserve.
    let is_full = (0..100).any(|_| server.create_session("{}").is_err());
    assert!(is_full);

    assert_eq!(fair_lock("POST", "value=holder")?.status, 200);
    let enlarged = fair_lock("PUT", &format!("index={index}&value={}", "v".repeat(5000)))?.text();
    assert!(enlarged.contains(QUOTA_ERROR), "{enlarged}");
    assert!(
        server
            .put(&format!("/v1/kv/missing?release={session}"), "")?
            .is_false()
    );
    let failure = json!({"Status": "critical", "Output": "x".repeat(10_000)});
    assert_eq!(
        server
            .put("/v1/agent/check/update/alive", failure.to_string())?
            .status,
        200
    );
    assert_eq!(
        server.get(&format!("/v1/session/info/{session}"))?.json()?,
        json!([])
    );
    Ok(())
}

#[test]
fn rejected_service_does_not_make_the_agent_rewrite_other_services() -> Result<()> {
    const SERVICES: u64 = 20;
    let cluster = Cluster::new(1, 1)?.with_hcl("limits { state_quota_bytes = 200000 }");
    cluster.run_test(|cluster| {
        cluster.start()?;
        let server = cluster.server(0);
        let register = |name: &str, tag_bytes: usize| {
            let service = json!({"Name": name, "Tags": ["t".repeat(tag_bytes)]});
            server.put("/v1/agent/service/register", service.to_string())?;
            server.get(&format!("/v1/catalog/service/{name}"))
        };
        ensure!(
            register("large", 300_000)?.text() == "[]",
            "the quota must reject the service"
        );
        let before = register("first", 1)?.index()?;

        let mut after = before;
        for number in 0..SERVICES {
            after = register(&format!("small-{number}"), 1)?.index()?;
        }

        let entries = after - before;
        ensure!(
            (SERVICES..2 * SERVICES).contains(&entries),
            "{SERVICES} registrations took {entries} log entries"
        );
        Ok(())
    })
}
