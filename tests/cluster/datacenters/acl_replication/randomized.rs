//! Random ACL changes, cuts, failovers and restores on both sides, while a client probes the permissions at the secondary.
//!
//! Each policy allows a few random keys. A mixture of two states therefore gives a token permissions that it had in neither.
//! `ACL_REPLICATION_SEED` and `ACL_REPLICATION_STEPS` choose the run.

use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use lictor_tests::{Client, Federation, Rng, Server, skip, wait_until};
use serde_json::{Value, json};

use super::{admin, await_replication, restore, save, start};
use crate::{FAST_PROMOTION_HCL, TIMEOUT};

/// The number of tokens, of policies and of roles.
const OBJECTS: usize = 4;
const KEYS: u64 = 48;
/// A policy with this much padding fills a replication batch. A change set with several such policies thus spans
/// several log entries.
const PADDING_BYTES: usize = 270_000;
const SERVERS: [usize; 3] = [0, 1, 2];

/// The keys that a token may write as a bit mask, or `None` if the token does not exist.
type Permissions = Option<u64>;

/// A model of the primary's ACL objects. Links between them are bit masks, and a link stays set when its target is deleted.
#[derive(Debug, Clone, Copy, Default)]
struct Model {
    /// The keys of each policy.
    policies: [Option<u64>; OBJECTS],
    /// The policies of each role.
    roles: [Option<u64>; OBJECTS],
    /// The policies and the roles of each token.
    tokens: [Option<(u64, u64)>; OBJECTS],
}

/// Performs the changes and the faults, and records each state of the primary.
struct Driver<'a> {
    federation: &'a mut Federation,
    rng: Rng,
    states: Vec<Model>,
    /// A snapshot of each datacenter, with the state that the primary had then.
    snapshots: [Option<(Vec<u8>, Model)>; 2],
    is_cut: bool,
}

fn bits(mask: u64) -> impl Iterator<Item = usize> {
    (0..64).filter(move |bit| mask >> bit & 1 == 1)
}

fn id(kind: &str, number: usize) -> String {
    format!("{kind}-1111-4222-8333-00000000000{number}")
}

impl Model {
    fn permissions(&self, token: usize) -> Permissions {
        let (policies, roles) = self.tokens[token]?;
        let policies = bits(roles)
            .filter_map(|role| self.roles[role])
            .fold(policies, |all, more| all | more);
        Some(
            bits(policies)
                .filter_map(|policy| self.policies[policy])
                .fold(0, |all, more| all | more),
        )
    }
}

impl Driver<'_> {
    fn server(&mut self, datacenter: usize) -> &Server {
        self.federation
            .server(datacenter, self.rng.pick(0..SERVERS.len()))
    }

    /// Chooses some of the existing objects, and returns them as a mask and as links.
    fn links(&mut self, kind: &str, objects: &[Option<u64>]) -> (u64, Vec<Value>) {
        let chosen = bits(self.rng.below(1 << OBJECTS)).filter(|at| objects[*at].is_some());
        let mask = chosen.fold(0, |mask, at| mask | 1 << at);
        (mask, bits(mask).map(|at| json!({"ID": id(kind, at)})).collect())
    }

    fn change(&mut self) -> Result<()> {
        let (mut model, at) = (self.states[self.states.len() - 1], self.rng.pick(0..OBJECTS));
        let (policies, policy_links) = self.links("aaaaaaaa", &model.policies);
        let (roles, role_links) = self.links("bbbbbbbb", &model.roles);
        let [policy, role, token] = [
            ("policy", "aaaaaaaa"),
            ("role", "bbbbbbbb"),
            ("token", "cccccccc"),
        ]
        .map(|(name, kind)| format!("/v1/acl/{name}/{}", id(kind, at)));
        let (line, body) = match self.rng.below(14) {
            0 if model.policies[at].take().is_some() => (format!("DELETE {policy}"), Value::Null),
            1 if model.roles[at].take().is_some() => (format!("DELETE {role}"), Value::Null),
            2 if model.tokens[at].take().is_some() => (format!("DELETE {token}"), Value::Null),
            0..7 => {
                let keys = (0..4).fold(0, |keys, _| keys | 1 << self.rng.below(KEYS));
                model.policies[at] = Some(keys);
                let rules: Vec<_> = bits(keys)
                    .map(|key| format!("key \"{key}\" {{ policy = \"write\" }}"))
                    .collect();
                let (rules, padding) = (rules.join("\n"), "x".repeat(PADDING_BYTES));
                (
                    format!("PUT {policy}?create"),
                    json!({"Name": format!("p{at}"), "Rules": rules, "Description": padding}),
                )
            }
            7..9 => {
                model.roles[at] = Some(policies);
                (
                    format!("PUT {role}?create"),
                    json!({"Name": format!("r{at}"), "Policies": policy_links}),
                )
            }
            _ => {
                let target = model.tokens[at]
                    .replace((policies, roles))
                    .map_or("/v1/acl/token", |_| &token);
                let (accessor, secret) = (id("cccccccc", at), id("dddddddd", at));
                let body = json!({"AccessorID": accessor, "SecretID": secret, "Policies": policy_links, "Roles": role_links});
                (format!("PUT {target}"), body)
            }
        };
        self.states.push(model);
        admin(self.server(1), &line, &body).map(drop)
    }

    fn fault(&mut self) -> Result<()> {
        let datacenter = self.rng.pick(1..3);
        match (self.rng.below(5), self.snapshots[datacenter - 1].clone()) {
            (0, _) => {
                self.is_cut = !self.is_cut;
                self.federation.set_cut(1, 2, self.is_cut)
            }
            (1, _) => {
                let leader = self.federation.cluster(datacenter).await_leader(&SERVERS)?;
                self.federation.server_mut(datacenter, leader).crash_and_restart()
            }
            (2 | 3, Some((snapshot, model))) => {
                self.states.extend((datacenter == 1).then_some(model));
                restore(self.server(datacenter), &snapshot)
            }
            _ => {
                self.snapshots[datacenter - 1] =
                    Some((save(self.server(datacenter))?, self.states[self.states.len() - 1]));
                Ok(())
            }
        }
    }

    /// Ends a cut, and waits until every server of the secondary has the primary's state.
    fn converge(&mut self) -> Result<()> {
        if std::mem::take(&mut self.is_cut) {
            self.federation.set_cut(1, 2, false)?;
        }
        let model = self.states[self.states.len() - 1];
        for (number, token) in SERVERS
            .into_iter()
            .flat_map(|number| (0..OBJECTS).map(move |token| (number, token)))
        {
            let mut client = self.federation.server(2, number).client();
            wait_until("the secondary to converge", TIMEOUT, || {
                Ok((probe(&mut client, token)? == model.permissions(token)).then_some(()))
            })?;
        }
        Ok(())
    }

    fn run(&mut self, steps: u64) -> Result<()> {
        for step in 1..=steps {
            match self.rng.below(5) {
                _ if step % 25 == 0 => self.converge(),
                0 => self.fault(),
                _ => self.change(),
            }
            .with_context(|| format!("step {step}"))?;
        }
        self.converge()
    }
}

fn probe(client: &mut Client, token: usize) -> Result<Permissions> {
    let checks =
        (0..KEYS).map(|key| json!({"Resource": "key", "Access": "write", "Segment": key.to_string()}));
    let (target, body) = (
        format!("/v1/internal/acl/authorize?token={}", id("dddddddd", token)),
        checks.collect::<Value>(),
    );
    let response = client.request("POST", &target, &[], body.to_string().as_bytes())?;
    if response.status == 403 {
        return Ok(None);
    }
    let results = response.json().with_context(|| response.text())?;
    let allowed = (0..)
        .zip(results.as_array().context("not a list")?)
        .filter(|(_, result)| result["Allow"] == true);
    Ok(Some(allowed.fold(0, |mask, (key, _)| mask | 1 << key)))
}

/// Probes all tokens at all servers, one request at a time.
fn probe_until(is_done: &AtomicBool, addresses: &[SocketAddr]) -> Vec<(usize, Permissions)> {
    let client = |address: &SocketAddr| Client::new(*address).with_timeout(Duration::from_secs(2));
    let (mut clients, mut seen) = (addresses.iter().map(client).collect::<Vec<_>>(), Vec::new());
    for turn in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
        let (at, token) = (turn % clients.len(), turn % OBJECTS);
        match probe(&mut clients[at], token) {
            Ok(permissions) => seen.push((token, permissions)),
            Err(_) => clients[at] = client(&addresses[at]),
        }
    }
    seen
}

/// Checks that each observed permission matches a state of the primary, and that the states never go backwards. Returns
/// the number of times that the observations advance to a later state.
fn check(states: &[Model], seen: &[(usize, Permissions)]) -> Result<usize> {
    let (mut at, mut moves) = (0, 0);
    for (number, (token, permissions)) in seen.iter().enumerate() {
        let matches = |state: &Model| state.permissions(*token) == *permissions;
        let Some(ahead) = states[at..].iter().position(matches) else {
            let earlier = states.iter().rposition(matches);
            bail!(
                "probe {number} found {permissions:?} for token {token} after state {at}; the primary had that in state {earlier:?}"
            );
        };
        (at, moves) = (at + ahead, moves + usize::from(ahead > 0));
    }
    Ok(moves)
}

#[test]
fn checker_rejects_a_mixture_of_states_and_a_revived_token() {
    let state = |keys, token| Model {
        policies: [Some(keys), None, None, None],
        tokens: [token, None, None, None],
        ..Model::default()
    };
    let states = [
        state(1, Some((1, 0))),
        state(1, Some((0, 0))),
        state(2, Some((0, 0))),
        state(2, None),
    ];

    assert!(check(&states, &[(0, Some(1)), (0, Some(0)), (0, None)]).is_ok());
    assert!(check(&states, &[(0, Some(1)), (0, Some(2))]).is_err());
    assert!(check(&states, &[(0, None), (0, Some(1))]).is_err());
}

#[test]
fn secondary_converges_and_grants_only_what_a_state_of_the_primary_did() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let Some(federation) = Federation::in_namespaces(&[SERVERS.len(); 2])? else {
        return skip("needs root to create network namespaces");
    };
    let setting = |name, default| std::env::var(name).map_or(Ok(default), |text| text.parse::<u64>());
    let seed = setting(
        "ACL_REPLICATION_SEED",
        SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs(),
    )?;
    let steps = setting("ACL_REPLICATION_STEPS", 200)?;
    federation.run_test(|federation| {
        (1..=2).for_each(|datacenter| federation.add_hcl(datacenter, FAST_PROMOTION_HCL));
        start(federation, 2)?;
        let (addresses, is_done) = (federation.cluster(2).http_addrs(&SERVERS), AtomicBool::new(false));
        let mut driver = Driver {
            federation,
            rng: Rng::new(seed),
            states: vec![Model::default()],
            snapshots: [None, None],
            is_cut: false,
        };

        let (result, seen) = std::thread::scope(|scope| {
            let prober = scope.spawn(|| probe_until(&is_done, &addresses));
            let result = driver.run(steps);
            is_done.store(true, Ordering::Relaxed);
            (result, prober.join().unwrap_or_default())
        });

        let moves = check(&driver.states, &seen).and_then(|moves| result.map(|()| moves));
        let moves = moves.with_context(|| format!("ACL_REPLICATION_SEED={seed}"))?;
        writeln!(
            std::io::stderr(),
            "seed {seed}: {} probes saw {moves} of {} states",
            seen.len(),
            driver.states.len()
        )?;
        ensure!(moves >= 3, "the probes saw only {moves} changes");
        let (primary, secondary) = (driver.federation.server(1, 0), driver.federation.server(2, 0));
        await_replication(primary, secondary)?;
        for list in ["policies", "roles", "tokens"] {
            let hashes = |server| -> Result<Vec<Value>> {
                let objects = admin(server, &format!("GET /v1/acl/{list}"), &Value::Null)?;
                Ok(objects
                    .as_array()
                    .into_iter()
                    .flatten()
                    .map(|object| object["Hash"].clone())
                    .collect())
            };
            ensure!(
                hashes(primary)? == hashes(secondary)?,
                "the {list} differ with seed {seed}"
            );
        }
        Ok(())
    })
}
