//! Compares `?at`, `?history`, `?deleted` and `?changed&each` with a list of all past states, across trimming,
//! restarts, a Raft snapshot and a failover. Set `LICTOR_TEST_SEED` to try other writes.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lictor_tests::{Cluster, Response, Rng, Server, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{TIMEOUT, term, with_cluster};

/// The history under the first prefix is limited by its size, and that under the second by its age.
const RULES: [(&str, &str); 2] = [
    ("size/", r#"{"MaxAge": "1h", "MaxBytes": 40000}"#),
    ("time/", r#"{"MaxAge": "3s"}"#),
];
const KEYS: [&str; 8] = [
    "size/1", "size/2", "size/d/1", "size/d/2", "time/1", "time/d/1", "time/d/2", "other",
];

type Keys = BTreeMap<String, Value>;

struct Model {
    rng: Rng,
    /// All keys after each index at which any of them changed.
    states: BTreeMap<u64, Keys>,
    session: String,
}

/// Sends a read, and repeats it while the cluster has no leader.
fn get(server: &Server, target: &str) -> Result<Response> {
    wait_until(target, TIMEOUT, || {
        Ok(Some(server.get(target)?).filter(|response| response.status < 500))
    })
}

fn entries(response: &Response) -> Result<Vec<Value>> {
    if response.status == 404 {
        return Ok(Vec::new());
    }
    Ok(serde_json::from_value(response.json()?)?)
}

fn floor_of(response: &Response) -> Result<u64> {
    let floor = response.header("X-Lictor-Floor");
    Ok(floor
        .with_context(|| format!("no floor: {} {}", response.status, response.text()))?
        .parse()?)
}

fn rule(server: &Server, prefix: &str, field: &str) -> Result<u64> {
    let rule = get(server, &format!("/v1/kv-retention/{prefix}"))?.entry()?;
    rule[field].as_u64().context("the rule lacks a field")
}

/// Reads all pages of a list. Returns `None` unless all pages have the same floor.
fn pages(server: &Server, target: &str) -> Result<Option<(u64, Response, Vec<Value>)>> {
    let mut page = get(server, target)?;
    let (floor, mut all) = (floor_of(&page)?, Vec::new());
    while page.status != 410 {
        all.extend(entries(&page)?);
        let Some(next) = page.header("X-Lictor-Next") else {
            break;
        };
        page = get(server, &format!("{target}&after={next}"))?;
        if floor_of(&page)? != floor {
            return Ok(None);
        }
    }
    Ok(Some((floor, page, all)))
}

impl Model {
    fn value(&mut self) -> String {
        let len = [0, 3, 3, 200, 5000][self.rng.pick(0..5)];
        self.rng.below(10).to_string().repeat(len)
    }

    fn key(&mut self) -> &'static str {
        KEYS[self.rng.pick(0..KEYS.len())]
    }

    /// Makes random writes. A write may fail, because the model reads the state after each one.
    fn write(&mut self, server: &Server, count: usize) -> Result<()> {
        for _ in 0..count {
            let (key, value) = (self.key(), self.value());
            let target = format!("/v1/kv/{key}");
            match self.rng.below(16) {
                0 | 1 => server.delete(&target)?,
                2 => server.delete(&format!("/v1/kv/{}?recurse", &key[..self.rng.pick(0..5)]))?,
                3..=6 => {
                    let ops: Vec<_> = (0..4).map(|_| self.txn_op()).collect();
                    server.put("/v1/txn", json!(ops).to_string())?
                }
                7 => server.put(&format!("{target}?acquire={}", self.session), value)?,
                8 => server.put(&format!("{target}?release={}", self.session), value)?,
                9 => server.put(&format!("{target}?flags=7"), "")?,
                10 => {
                    let destroyed = server.put(&format!("/v1/session/destroy/{}", self.session), "")?;
                    let session = r#"{"NodeChecks": [], "LockDelay": "0s"}"#;
                    self.session = server.create_session(session).unwrap_or_default();
                    destroyed
                }
                _ => server.put(&target, value)?,
            };
            self.record(server)?;
        }
        Ok(())
    }

    fn txn_op(&mut self) -> Value {
        let verb = ["set", "set", "set", "set", "delete", "delete-tree", "cas"][self.rng.pick(0..7)];
        json!({"KV": {"Verb": verb, "Key": self.key(), "Value": STANDARD.encode(self.value())}})
    }

    fn record(&mut self, server: &Server) -> Result<()> {
        let response = get(server, "/v1/kv/?recurse&consistent")?;
        let keys = entries(&response)?
            .into_iter()
            .map(|entry| (entry["Key"].as_str().unwrap_or_default().to_owned(), entry));
        self.states.insert(response.index()?, keys.collect());
        Ok(())
    }

    fn keys_at(&self, index: u64) -> Keys {
        self.states
            .range(..=index)
            .next_back()
            .map(|(_, keys)| keys.clone())
            .unwrap_or_default()
    }

    /// Returns the differences between consecutive states after index `since`, as the API reports them.
    fn changes(&self, prefix: &str, since: u64) -> Vec<Value> {
        let (mut changes, mut before) = (Vec::new(), &self.keys_at(since));
        for (index, after) in self.states.range(since + 1..) {
            let keys: BTreeSet<_> = before.keys().chain(after.keys()).collect();
            let changed = keys
                .into_iter()
                .filter(|key| key.starts_with(prefix) && before.get(*key) != after.get(*key));
            changes.extend(changed.map(|key| {
                let deleted = || json!({"Key": key, "Deleted": true, "ModifyIndex": index});
                after.get(key).cloned().unwrap_or_else(deleted)
            }));
            before = after;
        }
        changes
    }

    /// Checks all kinds of reads. Each response names its floor, because the floor may rise at any time.
    fn check(&mut self, server: &Server) -> Result<()> {
        for (prefix, _) in RULES {
            let floor = rule(server, prefix, "Floor")?;
            let retained = self.states.range(floor..).map(|(index, _)| *index);
            for index in retained.chain([floor - 1, floor]).collect::<Vec<_>>() {
                self.check_at(server, prefix, index)?;
            }
            self.check_each(server, prefix, floor)?;
            self.check_deleted(server, prefix)?;
        }
        for key in &KEYS[..KEYS.len() - 1] {
            let Some((floor, _, found)) = pages(server, &format!("/v1/kv/{key}?history&limit=3"))? else {
                continue;
            };
            let mut expected: Vec<_> = self.keys_at(floor).remove(*key).into_iter().collect();
            expected.extend(self.changes(key, floor));
            expected.reverse();
            ensure!(
                found == expected,
                "history of {key}: {found:?}, expected {expected:?}"
            );
        }
        Ok(())
    }

    fn check_at(&mut self, server: &Server, prefix: &str, index: u64) -> Result<()> {
        let variant = [
            "recurse",
            "recurse&limit=2",
            "recurse&limit=3&reverse",
            "keys&separator=/",
        ][self.rng.pick(0..4)];
        let target = format!("/v1/kv/{prefix}?at={index}&{variant}");
        let Some((floor, last, found)) = pages(server, &target)? else {
            return Ok(());
        };
        ensure!(
            (last.status == 410) == (index < floor),
            "{target}: {}",
            last.status
        );
        let mut keys = self.keys_at(index);
        keys.retain(|key, _| key.starts_with(prefix));
        let mut expected: Vec<_> = keys.values().cloned().collect();
        if variant.starts_with("keys") {
            expected = keys
                .keys()
                .map(|key| json!(key.split_inclusive('/').take(2).collect::<String>()))
                .collect();
            expected.dedup();
        } else if variant.ends_with("reverse") {
            expected.reverse();
        }
        ensure!(
            index < floor || found == expected,
            "{target}: {found:?}, expected {expected:?}"
        );

        let key = format!("{prefix}1");
        let raw = get(server, &format!("/v1/kv/{key}?at={index}&raw"))?;
        let value = keys
            .get(&key)
            .map(|entry| STANDARD.decode(entry["Value"].as_str().unwrap_or_default()));
        let is_same = match raw.status {
            410 => index < floor_of(&raw)?,
            status => value.transpose()? == (status == 200).then_some(raw.body),
        };
        ensure!(is_same, "{key} at {index}: {}", raw.status);
        Ok(())
    }

    fn check_each(&self, server: &Server, prefix: &str, floor: u64) -> Result<()> {
        let (mut since, mut cursor) = (floor, format!("index={floor}"));
        loop {
            let target = format!("/v1/kv/{prefix}?recurse&changed&each&limit=3&wait=1ms&{cursor}");
            let page = get(server, &target)?;
            if page.header("X-Lictor-Full").is_some() {
                ensure!(since < floor_of(&page)?, "{target}: the response is a full list");
                return Ok(());
            }
            let (found, mut expected) = (entries(&page)?, self.changes(prefix, since));
            let is_last = page.header("X-Lictor-Next").is_none();
            since = page.index()?;
            // The model's changes up to the page's index include the whole of its last transaction.
            expected.retain(|change| is_last || change["ModifyIndex"].as_u64() <= Some(since));
            ensure!(found == expected, "{target}: {found:?}, expected {expected:?}");
            if is_last {
                return Ok(());
            }
            cursor = format!(
                "position={}",
                page.header("X-Lictor-Position").context("no position")?
            );
        }
    }

    fn check_deleted(&self, server: &Server, prefix: &str) -> Result<()> {
        let Some((floor, _, found)) = pages(server, &format!("/v1/kv/{prefix}?deleted&limit=1"))? else {
            return Ok(());
        };
        let changes = self.changes(prefix, floor).into_iter();
        let last: Keys = changes
            .map(|change| (change["Key"].to_string(), change))
            .collect();
        let expected: Vec<_> = last
            .into_values()
            .filter(|change| change["Deleted"] == true)
            .collect();
        ensure!(
            found == expected,
            "deleted under {prefix}: {found:?}, expected {expected:?}"
        );
        Ok(())
    }
}

fn has_received_snapshot(server: &Server) -> Result<bool> {
    let metrics = server.get("/v1/agent/metrics?format=prometheus")?.text();
    let mut lines = metrics.lines();
    Ok(lines.any(|line| line.starts_with("lictor_snapshots_received_total") && !line.ends_with(" 0")))
}

fn run(cluster: &mut Cluster, model: &mut Model) -> Result<()> {
    let leader = cluster.await_leader(&[0, 1, 2])?;
    let follower = cluster.others(leader)[0];
    model.write(cluster.server(leader), 5)?;
    for (prefix, limits) in RULES {
        ensure!(
            cluster
                .server(follower)
                .put(&format!("/v1/kv-retention/{prefix}"), limits)?
                .is_true()
        );
    }
    let first_floor = rule(cluster.server(leader), "time/", "Floor")?;
    let agent = cluster.start_client_agent("agent")?;
    model.write(&agent, 30)?;
    model.check(&agent)?;
    wait_until("the history to reach its size limit", TIMEOUT, || {
        model.write(&agent, 10)?;
        Ok((rule(&agent, "size/", "Floor")? > first_floor).then_some(()))
    })?;

    // After a graceful shutdown, the history comes from the checkpoint.
    let pid = cluster.server(follower).pid();
    cluster.server(follower).signal(Signal::TERM)?;
    cluster.server_mut(follower).await_exit()?;
    model.write(cluster.server(leader), 10)?;
    cluster.server_mut(follower).relaunch()?;
    cluster.await_ready()?;
    ensure!(
        cluster.server(follower).pid() != pid,
        "the follower did not restart"
    );
    model.check(cluster.server(follower))?;

    let added = cluster.add_server()?;
    cluster.launch(added)?;
    cluster.await_ready()?;
    wait_until("a Raft snapshot", TIMEOUT, || {
        Ok(has_received_snapshot(cluster.server(added))?.then_some(()))
    })?;
    model.check(cluster.server(added))?;
    model.write(cluster.server(added), 40)?;

    let leader = cluster.await_leader(&cluster.all())?;
    let first_term = term(cluster, leader)?;
    cluster.server_mut(leader).kill()?;
    let successor = cluster.await_leader(&cluster.others(leader))?;
    ensure!(term(cluster, successor)? > first_term, "no failover occurred");
    model.write(cluster.server(successor), 40)?;
    cluster.server_mut(leader).relaunch()?;
    cluster.await_ready()?;
    for number in cluster.all() {
        model.check(cluster.server(number))?;
    }

    let server = cluster.server(added);
    wait_until("the history of an idle prefix to expire", TIMEOUT, || {
        Ok((rule(server, "time/", "Bytes")? == 0).then_some(()))
    })?;
    for (prefix, _) in RULES {
        ensure!(
            rule(server, prefix, "Floor")? > first_floor,
            "the history of {prefix} was never trimmed"
        );
    }
    ensure!((1..=40_000).contains(&rule(server, "size/", "Bytes")?));
    model.check(server)
}

#[test]
fn history_equals_the_list_of_all_states() -> Result<()> {
    let seed = std::env::var("LICTOR_TEST_SEED").map_or(Ok(1), |seed| seed.parse())?;
    let mut model = Model {
        rng: Rng::new(seed),
        states: BTreeMap::new(),
        session: "00000000-0000-0000-0000-000000000000".to_owned(),
    };
    with_cluster(3, |cluster| {
        run(cluster, &mut model).with_context(|| format!("seed {seed}"))
    })
}

#[test]
fn followers_return_the_errors_of_the_leader() -> Result<()> {
    with_cluster(3, |cluster| {
        let server = cluster.server(cluster.others(cluster.await_leader(&[0, 1, 2])?)[0]);
        ensure!(server.put("/v1/kv/a/1", [0; 2000])?.is_true());
        ensure!(
            server
                .put("/v1/kv-retention/a/", r#"{"MaxAge": "1h", "MaxBytes": 1024}"#)?
                .is_true()
        );

        ensure!(server.put("/v1/kv-retention/a", r#"{"MaxAge": "1h"}"#)?.status == 400);
        ensure!(server.delete("/v1/kv/a/?recurse")?.status == 413);
        ensure!(server.delete("/v1/kv/a/?recurse&nohistory")?.is_true());
        Ok(())
    })
}
