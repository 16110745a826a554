//! Cutover of `lictor mirror` from the source to the target cluster while clients are active, and migration
//! of the catalog, prepared queries and ACLs.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Cli, Client, Server, ServerOptions, free_port, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{MirrorFixture, TIMEOUT, fill, with_each_source};

const WRITERS: usize = 3;

/// Clients that send requests to one address until stopped.
struct Workload {
    addr: SocketAddr,
    is_stopped: AtomicBool,
    written: [AtomicU64; WRITERS],
}

impl Workload {
    fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }

    fn total(&self) -> u64 {
        self.written
            .iter()
            .map(|count| count.load(Ordering::Relaxed))
            .sum()
    }

    /// Writes sequentially numbered keys, and stores the last number in another key.
    fn write(&self, writer: usize) -> Result<()> {
        let mut client = Client::new(self.addr);
        while !self.is_stopped() {
            let number = self.written[writer].load(Ordering::Relaxed);
            for (key, value) in [
                (format!("load/{writer}/{number}"), number),
                (format!("last/{writer}"), number),
            ] {
                let response = client.put(&format!("/v1/kv/{key}"), value.to_string())?;
                ensure!(response.is_true(), "{key}: {}", response.text());
            }
            self.written[writer].fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Follows the first writer's counter to its final value with blocking queries.
    fn watch(&self) -> Result<()> {
        let mut client = Client::new(self.addr);
        let (mut index, mut seen) = (1, 0);
        loop {
            let is_stopped = self.is_stopped();
            let response = client.get(&format!("/v1/kv/last/0?raw&wait=1s&index={index}"))?;
            let next = response.index()?;
            ensure!(next >= index, "the index decreased from {index} to {next}");
            index = next;
            if response.status == 200 {
                let now: u64 = response.text().parse()?;
                ensure!(now >= seen, "the counter went backwards, from {seen} to {now}");
                seen = now;
            }
            if is_stopped && seen + 1 == self.written[0].load(Ordering::Relaxed) {
                return Ok(());
            }
        }
    }

    /// Runs all clients during `action`, and for 100 more writes afterwards.
    fn run_during(&self, session: &str, action: impl FnOnce() -> Result<String>) -> Result<String> {
        thread::scope(|scope| {
            let writers = [0, 1, 2].map(|writer| scope.spawn(move || self.write(writer)));
            let others = [scope.spawn(|| self.watch()), scope.spawn(|| self.renew(session))];
            let output = action();
            let goal = self.total() + 100;
            let progress = wait_until("the clients to make progress after the cutover", TIMEOUT, || {
                Ok((self.total() > goal).then_some(()))
            });
            self.is_stopped.store(true, Ordering::Relaxed);
            for thread in writers.into_iter().chain(others) {
                thread
                    .join()
                    .map_err(|_| anyhow::anyhow!("a client thread panicked"))??;
            }
            progress.and(output)
        })
    }

    fn renew(&self, session: &str) -> Result<()> {
        let mut client = Client::new(self.addr);
        while !self.is_stopped() {
            let response = client.put(&format!("/v1/session/renew/{session}"), "")?;
            ensure!(
                response.status == 200,
                "failed to renew the session: {}",
                response.text()
            );
        }
        Ok(())
    }
}

fn pause_ms(output: &str) -> Result<u64> {
    let waited = output
        .split_once("Clients were paused for ")
        .context("the cutover output reports no client pause")?
        .1;
    Ok(waited
        .split(' ')
        .next()
        .context("the cutover output has no pause duration")?
        .parse()?)
}

#[test]
fn cutover_under_load_loses_no_writes_or_locks() -> Result<()> {
    with_each_source(|fixture| {
        fill(&fixture.source, "app/", 3000)?;
        let addr = SocketAddr::from(([127, 0, 0, 1], free_port()?));
        let mirror = fixture.start(&[&format!("-listen={addr}"), "-include=sessions"])?;
        let mut client = Client::new(addr);
        wait_until("the mirror's proxy to accept requests", TIMEOUT, || {
            let leader = client.get("/v1/status/leader");
            Ok(leader.is_ok_and(|response| response.status == 200).then_some(()))
        })?;
        let session = client.put("/v1/session/create", r#"{"TTL": "10s", "LockDelay": "0s"}"#)?;
        let session = session.json()?["ID"]
            .as_str()
            .context("the session ID is missing")?
            .to_owned();
        let lock = format!("/v1/kv/lock?acquire={session}");
        ensure!(client.put(&lock, "mine")?.is_true());
        let workload = Workload {
            addr,
            is_stopped: AtomicBool::new(false),
            written: Default::default(),
        };

        let output = workload.run_during(&session, || {
            wait_until("the initial copy to reach the target", TIMEOUT, || {
                Ok((fixture.target.get("/v1/kv/load/0/5")?.status == 200).then_some(()))
            })?;
            fixture.output(&["-switch"])
        })?;

        let paused_ms = pause_ms(&output)?;
        assert!(paused_ms < 1000, "{output}");
        for (writer, written) in workload.written.iter().enumerate() {
            let keys = fixture
                .target
                .get(&format!("/v1/kv/load/{writer}/?keys"))?
                .json()?;
            let count = keys.as_array().context("the response is not a JSON array")?.len() as u64;
            assert!(
                count >= written.load(Ordering::Relaxed),
                "the target has only {count} of {written:?} written keys"
            );
        }
        let held = fixture.target.get("/v1/kv/lock")?.entry()?;
        assert_eq!(
            (&held["Session"], &held["LockIndex"]),
            (&json!(session), &json!(1))
        );
        assert!(
            client
                .put(&format!("/v1/kv/lock?release={session}"), "")?
                .is_true()
        );
        assert_eq!(fixture.source.get("/v1/kv/lock?raw")?.text(), "mine");

        assert!(fixture.failure(&["-switch"])?.contains("was cut over at index"));
        mirror.signal(Signal::INT)?;
        let (code, output, _) = mirror.wait()?;
        assert_eq!(code, Some(0), "{output}");
        // After a restart, the mirror keeps proxying clients to the target cluster, and no longer needs the
        // source cluster.
        fixture.source.pause()?;
        let mirror = fixture.start(&[&format!("-listen={addr}")])?;
        wait_until("the restarted proxy to accept requests", TIMEOUT, || {
            let lock = client.get("/v1/kv/lock?raw");
            Ok(lock
                .is_ok_and(|response| response.status == 200 && response.text().is_empty())
                .then_some(()))
        })?;
        mirror.signal(Signal::INT)?;
        assert_eq!(mirror.wait()?.0, Some(0));
        Ok(())
    })
}

const MANAGEMENT_TOKEN: &str = "c0ffee00-1111-4222-8333-444444444444";

fn start_acl_server() -> Result<Server> {
    Server::start_with(ServerOptions {
        hcl: format!(
            r#"acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT_TOKEN}" }} }}"#
        ),
        token: MANAGEMENT_TOKEN.to_owned(),
        ..ServerOptions::default()
    })
}

/// Sends a GET request with the management token, and returns the JSON body.
fn get(server: &Server, path: &str) -> Result<Value> {
    server
        .get(&format!("/v1/{path}?token={MANAGEMENT_TOKEN}"))?
        .json()
}

fn put(server: &Server, path: &str, body: &Value) -> Result<Value> {
    let response = server.put(&format!("/v1/{path}?token={MANAGEMENT_TOKEN}"), body.to_string())?;
    ensure!(response.status == 200, "{path}: {}", response.text());
    response.json()
}

/// Removes the fields that differ between clusters.
fn without_cluster_fields(mut row: Value) -> Value {
    for field in ["CreateIndex", "ModifyIndex", "Hash", "CreateTime", "Datacenter"] {
        row.as_object_mut().and_then(|row| row.remove(field));
    }
    row
}

/// Creates one object of each kind on the source. Returns the API paths of the ACL objects, and the prepared
/// query's ID.
fn populate(source: &Server) -> Result<([String; 6], Value)> {
    put(source, "kv/a", &json!(1))?;
    let register = json!({
        "Node": "outside", "Address": "192.0.2.7", "NodeMeta": {"external-node": "true"},
        "Service": {"Service": "db", "Port": 5432, "Tags": ["main"]},
        "Checks": [{"CheckID": "up", "Name": "up", "Status": "passing", "ServiceID": "db"}],
    });
    put(source, "catalog/register", &register)?;
    let policy = put(
        source,
        "acl/policy",
        &json!({"Name": "app", "Rules": "key_prefix \"app/\" { policy = \"write\" }"}),
    )?;
    let policies = json!([{"ID": policy["ID"]}]);
    let role = put(source, "acl/role", &json!({"Name": "ops", "Policies": policies}))?;
    let token = put(
        source,
        "acl/token",
        &json!({"Policies": policies, "Roles": [{"Name": "ops"}]}),
    )?;
    let key = rcgen::KeyPair::generate()?.public_key_pem();
    let method = json!({"Name": "ci", "Type": "jwt", "Config": {"JWTValidationPubKeys": [key]}});
    put(source, "acl/auth-method", &method)?;
    let rule = json!({"AuthMethod": "ci", "BindType": "role", "BindName": "ops"});
    let rule = put(source, "acl/binding-rule", &rule)?;
    let login = source.put(
        &format!("/v1/acl/token?create&token={MANAGEMENT_TOKEN}"),
        r#"{"AuthMethod": "ci"}"#,
    )?;
    let query = json!({"Name": "db", "Service": {"Service": "db"}});
    let query = source.client().request(
        "POST",
        &format!("/v1/query?token={MANAGEMENT_TOKEN}"),
        &[],
        query.to_string().as_bytes(),
    )?;
    let text = |row: &Value, field: &str| row[field].as_str().unwrap_or_default().to_owned();
    let paths = [
        format!("acl/policy/{}", text(&policy, "ID")),
        format!("acl/role/{}", text(&role, "ID")),
        format!("acl/token/{}", text(&token, "AccessorID")),
        "acl/auth-method/ci".to_owned(),
        format!("acl/binding-rule/{}", text(&rule, "ID")),
        format!("acl/token/{}", text(&login.json()?, "AccessorID")),
    ];
    Ok((paths, query.json()?["ID"].clone()))
}

#[test]
fn catalog_queries_and_acls_are_mirrored_with_their_ids() -> Result<()> {
    let (source, target) = (start_acl_server()?, start_acl_server()?);
    let (paths, query) = populate(&source)?;
    let fixture = MirrorFixture {
        program: Cli::lictor(&target)?,
        source,
        target,
    };
    let tokens = [
        format!("-from-token={MANAGEMENT_TOKEN}"),
        format!("-token={MANAGEMENT_TOKEN}"),
    ];
    let args = [&*tokens[0], &tokens[1], "-include=all"];

    let mirror = fixture.start(&args)?;
    wait_until("the prepared query to be copied", TIMEOUT, || {
        Ok((get(&fixture.target, "query")? != json!([])).then_some(()))
    })?;
    for path in &paths {
        assert_eq!(
            without_cluster_fields(get(&fixture.source, path)?),
            without_cluster_fields(get(&fixture.target, path)?),
            "{path}"
        );
    }
    assert_eq!(get(&fixture.target, "query")?[0]["ID"], query);
    let found = get(&fixture.target, "health/service/db")?;
    assert_eq!(found[0]["Checks"][0]["CheckID"], "up");
    assert_eq!(found[0]["Service"]["Port"], 5432);
    mirror.signal(Signal::INT)?;
    assert_eq!(mirror.wait()?.0, Some(0));

    // Objects deleted on the source while the mirror is stopped are deleted on the target. Objects created on
    // the target are kept.
    let target_token = put(&fixture.target, "acl/token", &json!({"Description": "mine"}))?;
    fixture
        .source
        .delete(&format!("/v1/{}?token={MANAGEMENT_TOKEN}", paths[2]))?;
    put(&fixture.source, "catalog/deregister", &json!({"Node": "outside"}))?;
    fixture.output(&[args[0], args[1], "-switch"])?;
    let remaining = get(&fixture.target, "acl/tokens")?;
    let remaining: Vec<&Value> = remaining
        .as_array()
        .context("the response is not a JSON array")?
        .iter()
        .map(|row| &row["AccessorID"])
        .collect();
    let deleted = json!(paths[2].trim_start_matches("acl/token/"));
    assert!(!remaining.contains(&&deleted) && remaining.contains(&&target_token["AccessorID"]));
    assert_eq!(get(&fixture.target, "health/service/db")?, json!([]));
    Ok(())
}

#[test]
fn missing_source_permission_is_named_in_the_error() -> Result<()> {
    let fixture = MirrorFixture::new(start_acl_server()?)?;
    put(&fixture.source, "kv/a", &json!(1))?;
    let rules = "key_prefix \"\" { policy = \"read\" } node_prefix \"\" { policy = \"read\" }";
    put(
        &fixture.source,
        "acl/policy",
        &json!({"Name": "keys", "Rules": rules}),
    )?;
    let token = put(
        &fixture.source,
        "acl/token",
        &json!({"Policies": [{"Name": "keys"}]}),
    )?;
    let token = format!(
        "-from-token={}",
        token["SecretID"]
            .as_str()
            .context("the response has no SecretID field")?
    );

    for (part, expected) in [("tokens", "every policy"), ("services", "every service")] {
        let output = fixture.failure(&[
            &token,
            "-force",
            "-allow-weaker-acls",
            "-switch",
            &format!("-include={part}"),
        ])?;
        assert!(output.contains(expected), "{part}: {output}");
    }
    fixture
        .output(&[&token, "-force", "-allow-weaker-acls", "-switch"])
        .map(drop)
}
