//! Cutover with active clients, and migration of the catalog, prepared queries and ACLs.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Client, Options, Server, free_port, until};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::super::{Program, SOON};
use super::{Pair, fill, from_each};

const WRITERS: usize = 3;

/// Clients that send requests to one address until stopped.
struct Work {
    at: SocketAddr,
    is_over: AtomicBool,
    written: [AtomicU64; WRITERS],
}

impl Work {
    fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    fn total(&self) -> u64 {
        self.written
            .iter()
            .map(|count| count.load(Ordering::Relaxed))
            .sum()
    }

    /// Writes sequentially numbered keys, and stores the last number in another key.
    fn write(&self, writer: usize) -> Result<()> {
        let mut client = Client::new(self.at);
        while !self.is_over() {
            let number = self.written[writer].load(Ordering::Relaxed);
            for (key, value) in [
                (format!("load/{writer}/{number}"), number),
                (format!("last/{writer}"), number),
            ] {
                let answer = client.put(&format!("/v1/kv/{key}"), value.to_string())?;
                ensure!(answer.is_true(), "{key}: {}", answer.text());
            }
            self.written[writer].fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Follows the first writer's counter to its final value with blocking queries.
    fn watch(&self) -> Result<()> {
        let mut client = Client::new(self.at);
        let (mut index, mut seen) = (1, 0);
        loop {
            let is_over = self.is_over();
            let answer = client.get(&format!("/v1/kv/last/0?raw&wait=1s&index={index}"))?;
            let next = answer.index()?;
            ensure!(next >= index, "the index decreased from {index} to {next}");
            index = next;
            if answer.status == 200 {
                let now: u64 = answer.text().parse()?;
                ensure!(now >= seen, "the counter went backwards, from {seen} to {now}");
                seen = now;
            }
            if is_over && seen + 1 == self.written[0].load(Ordering::Relaxed) {
                return Ok(());
            }
        }
    }

    /// Runs all clients during `action`, and for 100 more writes afterwards.
    fn around(&self, session: &str, between: impl FnOnce() -> Result<String>) -> Result<String> {
        thread::scope(|scope| {
            let writers = [0, 1, 2].map(|writer| scope.spawn(move || self.write(writer)));
            let others = [scope.spawn(|| self.watch()), scope.spawn(|| self.renew(session))];
            let said = between();
            let goal = self.total() + 100;
            let goes_on = until("the clients to make progress after the cutover", SOON, || {
                Ok((self.total() > goal).then_some(()))
            });
            self.is_over.store(true, Ordering::Relaxed);
            for thread in writers.into_iter().chain(others) {
                thread
                    .join()
                    .map_err(|_| anyhow::anyhow!("a client thread panicked"))??;
            }
            goes_on.and(said)
        })
    }

    fn renew(&self, session: &str) -> Result<()> {
        let mut client = Client::new(self.at);
        while !self.is_over() {
            let answer = client.put(&format!("/v1/session/renew/{session}"), "")?;
            ensure!(
                answer.status == 200,
                "failed to renew the session: {}",
                answer.text()
            );
        }
        Ok(())
    }
}

fn moved_ms(said: &str) -> Result<u64> {
    let waited = said
        .split_once("Clients waited ")
        .context("the cutover output reports no client pause")?
        .1;
    Ok(waited
        .split(' ')
        .next()
        .context("the cutover output has no pause duration")?
        .parse()?)
}

#[test]
fn clients_move_under_load_and_lose_nothing() -> Result<()> {
    from_each(|pair| {
        fill(&pair.source, "app/", 3000)?;
        let at = SocketAddr::from(([127, 0, 0, 1], free_port()?));
        let mirror = pair.start(&[&format!("-listen={at}"), "-include=sessions"])?;
        let mut client = Client::new(at);
        until("the mirror's proxy to accept requests", SOON, || {
            let leader = client.get("/v1/status/leader");
            Ok(leader.is_ok_and(|answer| answer.status == 200).then_some(()))
        })?;
        let session = client.put("/v1/session/create", r#"{"TTL": "10s", "LockDelay": "0s"}"#)?;
        let session = session.json()?["ID"]
            .as_str()
            .context("the session ID is missing")?
            .to_owned();
        let lock = format!("/v1/kv/lock?acquire={session}");
        ensure!(client.put(&lock, "mine")?.is_true());
        let work = Work {
            at,
            is_over: AtomicBool::new(false),
            written: Default::default(),
        };

        let said = work.around(&session, || {
            until("the initial copy to reach the target", SOON, || {
                Ok((pair.target.get("/v1/kv/load/0/5")?.status == 200).then_some(()))
            })?;
            pair.output(&["-switch"])
        })?;

        let paused_ms = moved_ms(&said)?;
        assert!(paused_ms < 1000, "{said}");
        for (writer, written) in work.written.iter().enumerate() {
            let keys = pair.target.get(&format!("/v1/kv/load/{writer}/?keys"))?.json()?;
            let count = keys.as_array().context("the response is not a JSON array")?.len() as u64;
            assert!(
                count >= written.load(Ordering::Relaxed),
                "the target has only {count} of {written:?} written keys"
            );
        }
        let held = pair.target.get("/v1/kv/lock")?.entry()?;
        assert_eq!(
            (&held["Session"], &held["LockIndex"]),
            (&json!(session), &json!(1))
        );
        assert!(
            client
                .put(&format!("/v1/kv/lock?release={session}"), "")?
                .is_true()
        );
        assert_eq!(pair.source.get("/v1/kv/lock?raw")?.text(), "mine");

        assert!(pair.failure(&["-switch"])?.contains("on its own since"));
        mirror.signal(Signal::INT)?;
        let (code, said, _) = mirror.end()?;
        assert_eq!(code, Some(0), "{said}");
        // After a restart the mirror keeps proxying to the target, and no longer needs the source.
        pair.source.pause()?;
        let mirror = pair.start(&[&format!("-listen={at}")])?;
        until("the restarted proxy to accept requests", SOON, || {
            let lock = client.get("/v1/kv/lock?raw");
            Ok(lock
                .is_ok_and(|answer| answer.status == 200 && answer.text().is_empty())
                .then_some(()))
        })?;
        mirror.signal(Signal::INT)?;
        assert_eq!(mirror.end()?.0, Some(0));
        Ok(())
    })
}

const MANAGEMENT: &str = "c0ffee00-1111-4222-8333-444444444444";

fn guarded() -> Result<Server> {
    Server::with(Options {
        hcl: format!(
            r#"acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT}" }} }}"#
        ),
        token: MANAGEMENT.to_owned(),
        ..Options::default()
    })
}

/// Sends a GET request with the management token, and returns the JSON body.
fn get(server: &Server, path: &str) -> Result<Value> {
    server.get(&format!("/v1/{path}?token={MANAGEMENT}"))?.json()
}

fn put(server: &Server, path: &str, body: &Value) -> Result<Value> {
    let answer = server.put(&format!("/v1/{path}?token={MANAGEMENT}"), body.to_string())?;
    ensure!(answer.status == 200, "{path}: {}", answer.text());
    answer.json()
}

/// Removes the fields that differ between clusters.
fn plain(mut row: Value) -> Value {
    for field in ["CreateIndex", "ModifyIndex", "Hash", "CreateTime", "Datacenter"] {
        row.as_object_mut().and_then(|row| row.remove(field));
    }
    row
}

/// Creates one object of each kind on the source. Returns the API paths of the ACL objects, and the prepared
/// query's ID.
fn furnish(source: &Server) -> Result<([String; 6], Value)> {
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
    let given = json!([{"ID": policy["ID"]}]);
    let role = put(source, "acl/role", &json!({"Name": "ops", "Policies": given}))?;
    let token = put(
        source,
        "acl/token",
        &json!({"Policies": given, "Roles": [{"Name": "ops"}]}),
    )?;
    let key = rcgen::KeyPair::generate()?.public_key_pem();
    let method = json!({"Name": "ci", "Type": "jwt", "Config": {"JWTValidationPubKeys": [key]}});
    put(source, "acl/auth-method", &method)?;
    let rule = json!({"AuthMethod": "ci", "BindType": "role", "BindName": "ops"});
    let rule = put(source, "acl/binding-rule", &rule)?;
    let login = source.put(
        &format!("/v1/acl/token?create&token={MANAGEMENT}"),
        r#"{"AuthMethod": "ci"}"#,
    )?;
    let query = json!({"Name": "db", "Service": {"Service": "db"}});
    let query = source.client().call(
        "POST",
        &format!("/v1/query?token={MANAGEMENT}"),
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
fn catalog_queries_and_tokens_come_with_their_ids() -> Result<()> {
    let (source, target) = (guarded()?, guarded()?);
    let (paths, query) = furnish(&source)?;
    let pair = Pair {
        program: Program::own(&target)?,
        source,
        target,
    };
    let tokens = [
        format!("-from-token={MANAGEMENT}"),
        format!("-token={MANAGEMENT}"),
    ];
    let args = [&*tokens[0], &tokens[1], "-include=all"];

    let mirror = pair.start(&args)?;
    until("the prepared query to be copied", SOON, || {
        Ok((get(&pair.target, "query")? != json!([])).then_some(()))
    })?;
    for path in &paths {
        assert_eq!(
            plain(get(&pair.source, path)?),
            plain(get(&pair.target, path)?),
            "{path}"
        );
    }
    assert_eq!(get(&pair.target, "query")?[0]["ID"], query);
    let found = get(&pair.target, "health/service/db")?;
    assert_eq!(found[0]["Checks"][0]["CheckID"], "up");
    assert_eq!(found[0]["Service"]["Port"], 5432);
    mirror.signal(Signal::INT)?;
    assert_eq!(mirror.end()?.0, Some(0));

    // Objects deleted on the source while the mirror is stopped are deleted on the target. Objects created on
    // the target are kept.
    let mine = put(&pair.target, "acl/token", &json!({"Description": "mine"}))?;
    pair.source
        .delete(&format!("/v1/{}?token={MANAGEMENT}", paths[2]))?;
    put(&pair.source, "catalog/deregister", &json!({"Node": "outside"}))?;
    pair.output(&[args[0], args[1], "-switch"])?;
    let left = get(&pair.target, "acl/tokens")?;
    let left: Vec<&Value> = left
        .as_array()
        .context("the response is not a JSON array")?
        .iter()
        .map(|row| &row["AccessorID"])
        .collect();
    let gone = json!(paths[2].trim_start_matches("acl/token/"));
    assert!(!left.contains(&&gone) && left.contains(&&mine["AccessorID"]));
    assert_eq!(get(&pair.target, "health/service/db")?, json!([]));
    Ok(())
}

#[test]
fn a_part_that_the_sources_token_does_not_see_is_named() -> Result<()> {
    let pair = Pair::new(guarded()?)?;
    put(&pair.source, "kv/a", &json!(1))?;
    let rules = "key_prefix \"\" { policy = \"read\" } node_prefix \"\" { policy = \"read\" }";
    put(
        &pair.source,
        "acl/policy",
        &json!({"Name": "keys", "Rules": rules}),
    )?;
    let token = put(
        &pair.source,
        "acl/token",
        &json!({"Policies": [{"Name": "keys"}]}),
    )?;
    let token = format!(
        "-from-token={}",
        token["SecretID"]
            .as_str()
            .context("the response has no SecretID field")?
    );

    for (part, what) in [("tokens", "every policy"), ("services", "every service")] {
        let said = pair.failure(&[&token, "-force", "-switch", &format!("-include={part}")])?;
        assert!(said.contains(what), "{part}: {said}");
    }
    pair.output(&[&token, "-force", "-switch"]).map(drop)
}
