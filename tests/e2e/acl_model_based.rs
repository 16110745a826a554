//! Model-based ACL test: random KV requests are compared with a simple model, while policies, roles and
//! tokens change.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use lictor_tests::{Response, skip};
use serde_json::{Value, json};

use crate::acl::{AclServer, MANAGEMENT_TOKEN};

const STEPS: usize = 1500;
const KEYS: [&str; 8] = ["a", "a/1", "a/b", "a/b/1", "a/c", "b", "b/1", "c"];
const PREFIXES: [&str; 6] = ["", "a", "a/", "a/b", "b", "none"];
/// Access levels, in increasing order of precedence.
const ACCESSES: [&str; 4] = ["read", "list", "write", "deny"];

/// A seeded linear congruential generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, count: usize) -> usize {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).unwrap_or_default() % count
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())]
    }

    fn subset(&mut self, count: usize) -> BTreeSet<usize> {
        (0..count).filter(|_| self.below(3) == 0).collect()
    }
}

/// Maps a key name, and whether the rule is a prefix rule, to an access level.
type Rules = BTreeMap<(&'static str, bool), &'static str>;
/// Keys, each with its value if the response includes values.
type Rows = Vec<(String, Option<String>)>;

/// The expected keys, policies, roles and tokens.
#[derive(Default)]
struct Model {
    keys: BTreeMap<&'static str, String>,
    policies: [Rules; 4],
    /// The policies of each role.
    roles: [BTreeSet<usize>; 2],
    /// The policies and roles of each token.
    tokens: [(BTreeSet<usize>, BTreeSet<usize>); 3],
}

impl Model {
    /// Merges a token's rules. Among rules for the same name, the one with the highest precedence wins.
    fn rules(&self, token: usize) -> Rules {
        let (own, roles) = &self.tokens[token];
        let policies = own.iter().chain(roles.iter().flat_map(|role| &self.roles[*role]));
        let mut all = Rules::new();
        for (name, access) in policies.flat_map(|policy| &self.policies[*policy]) {
            let strength = |access: &str| ACCESSES.iter().position(|other| *other == access);
            let found = all.entry(*name).or_insert(access);
            if strength(access) > strength(found) {
                *found = access;
            }
        }
        all
    }

    /// Returns the access level of the exact rule for `key`, or else of the longest matching prefix rule.
    fn access(&self, token: usize, key: &str) -> &'static str {
        let rules = self.rules(token);
        let exact = rules
            .iter()
            .find(|((name, is_prefix), _)| !is_prefix && *name == key);
        let prefixes = rules
            .iter()
            .filter(|((name, is_prefix), _)| *is_prefix && key.starts_with(name));
        exact.or(prefixes.max()).map_or("deny", |(_, access)| access)
    }

    fn can_read(&self, token: usize, key: &str) -> bool {
        self.access(token, key) != "deny"
    }

    fn can_write(&self, token: usize, key: &str) -> bool {
        self.access(token, key) == "write"
    }

    /// Returns whether a token may write every possible key under `prefix`.
    fn can_write_prefix(&self, token: usize, prefix: &str) -> bool {
        let rules = self.rules(token);
        let above = rules
            .iter()
            .filter(|((name, is_prefix), _)| *is_prefix && prefix.starts_with(name));
        let mut below = rules.iter().filter(|((name, _), _)| name.starts_with(prefix));
        above.max().is_some_and(|(_, access)| *access == "write")
            && below.all(|(_, access)| *access == "write")
    }

    fn list(&self, token: usize, prefix: &str) -> Rows {
        let rows = self
            .keys
            .iter()
            .filter(|(key, _)| key.starts_with(prefix) && self.can_read(token, key));
        rows.map(|(key, value)| ((*key).to_owned(), Some(value.clone())))
            .collect()
    }

    /// Returns the expected status and rows for a read of one key.
    fn get(&self, token: usize, key: &str) -> (u16, Rows) {
        match self.keys.get(key) {
            _ if !self.can_read(token, key) => (403, Rows::new()),
            None => (404, Rows::new()),
            Some(value) => (200, vec![(key.to_owned(), Some(value.clone()))]),
        }
    }

    /// Returns the expected status and rows for a recursive read.
    fn recurse(&self, token: usize, prefix: &str) -> (u16, Rows) {
        let rows = self.list(token, prefix);
        (if rows.is_empty() { 404 } else { 200 }, rows)
    }

    /// Applies all operations of a transaction or none, and returns the expected status and rows.
    fn transact(&mut self, token: usize, ops: &[(&str, &'static str)], value: &str) -> (u16, Rows) {
        let before = self.keys.clone();
        let (mut succeeded, mut rows) = (true, Rows::new());
        for (verb, key) in ops {
            match *verb {
                "get-tree" => rows.extend(self.list(token, key)),
                "get" => match self.keys.get(key) {
                    Some(value) if self.can_read(token, key) => {
                        rows.push(((*key).to_owned(), Some(value.clone())));
                    }
                    found => succeeded &= found.is_some(),
                },
                _ if !self.can_write(token, key) => succeeded = false,
                "delete" => drop(self.keys.remove(key)),
                _ => {
                    self.keys.insert(key, value.to_owned());
                    rows.push(((*key).to_owned(), None));
                }
            }
        }
        if succeeded {
            return (200, rows);
        }
        self.keys = before;
        (409, Rows::new())
    }
}

/// Returns the status and rows of a response.
fn parse_rows(response: &Response) -> Result<(u16, Rows)> {
    if response.status != 200 {
        return Ok((response.status, Rows::new()));
    }
    let found = response.json()?;
    let rows = found
        .get("Results")
        .unwrap_or(&found)
        .as_array()
        .context("the response is not a JSON array")?;
    let row = |row: &Value| {
        let row = row.get("KV").unwrap_or(row);
        let value = row["Value"]
            .as_str()
            .map(|text| base64::prelude::BASE64_STANDARD.decode(text))
            .transpose()?;
        let value = value.map(|value| String::from_utf8_lossy(&value).into_owned());
        Ok((
            row["Key"]
                .as_str()
                .or(row.as_str())
                .context("the response has no Key field")?
                .to_owned(),
            value,
        ))
    };
    Ok((200, rows.iter().map(row).collect::<Result<_>>()?))
}

/// Generates a random transaction. Returns its verbs and keys, and its JSON body.
fn transaction(rng: &mut Rng, value: &str) -> (Vec<(&'static str, &'static str)>, String) {
    let verbs = ["get", "get-tree", "set", "set", "delete"];
    let ops: Vec<_> = (0..=rng.below(3))
        .map(|_| (rng.pick(&verbs), rng.pick(&KEYS)))
        .collect();
    let encoded = base64::prelude::BASE64_STANDARD.encode(value);
    let op = |(verb, key): &(&str, &str)| json!({"KV": {"Verb": verb, "Key": key, "Value": encoded}});
    let body: Value = ops.iter().map(op).collect();
    (ops, body.to_string())
}

/// A server under test, and the in-memory model that predicts its responses.
struct ModelTest {
    acl_server: AclServer,
    model: Model,
    policies: Vec<String>,
    roles: Vec<String>,
    /// Secret ID and accessor ID of each token.
    tokens: Vec<(String, String)>,
}

impl ModelTest {
    fn start() -> Result<Self> {
        let (mut acl_server, model) = (AclServer::start()?, Model::default());
        let mut create_all = |kind: &str, count: usize, field: &str| {
            let make = |number| {
                let body = json!({"Name": format!("{kind}-{number}")});
                let created = acl_server.admin_request("PUT", &format!("/v1/acl/{kind}"), &body)?;
                Ok(created[field]
                    .as_str()
                    .context("the response has no ID field")?
                    .to_owned())
            };
            (0..count).map(make).collect::<Result<Vec<_>>>()
        };
        let policies = create_all("policy", model.policies.len(), "ID")?;
        let roles = create_all("role", model.roles.len(), "ID")?;
        let mut test = Self {
            acl_server,
            model,
            policies,
            roles,
            tokens: Vec::new(),
        };
        for _ in 0..test.model.tokens.len() {
            let token = test.new_token()?;
            test.tokens.push(token);
        }
        Ok(test)
    }

    fn new_token(&mut self) -> Result<(String, String)> {
        let created = self
            .acl_server
            .admin_request("PUT", "/v1/acl/token", &json!({}))?;
        let text = |field: &str| created[field].as_str().unwrap_or_default().to_owned();
        Ok((text("SecretID"), text("AccessorID")))
    }

    /// Makes a random change to a policy, role or token.
    fn change_acls(&mut self, rng: &mut Rng) -> Result<()> {
        let links = |ids: &[String], selected: &BTreeSet<usize>| -> Vec<Value> {
            selected.iter().map(|at| json!({"ID": ids[*at]})).collect()
        };
        match rng.below(7) {
            0..4 => {
                let at = rng.below(self.policies.len());
                let rule = |_| ((rng.pick(&PREFIXES[..5]), true), rng.pick(&ACCESSES));
                let mut rules: Rules = (0..2).map(rule).collect();
                rules.insert((rng.pick(&KEYS), false), rng.pick(&ACCESSES));
                let text = |((name, is_prefix), access): (&(&str, bool), &&str)| {
                    let kind = if *is_prefix { "key_prefix" } else { "key" };
                    format!("{kind} \"{name}\" {{ policy = \"{access}\" }}\n")
                };
                let body = json!({"Name": format!("policy-{at}"), "Rules": rules.iter().map(text).collect::<String>()});
                self.acl_server.admin_request(
                    "PUT",
                    &format!("/v1/acl/policy/{}", self.policies[at]),
                    &body,
                )?;
                self.model.policies[at] = rules;
            }
            4 => {
                let (at, selected) = (rng.below(self.roles.len()), rng.subset(self.policies.len()));
                let body =
                    json!({"Name": format!("role-{at}"), "Policies": links(&self.policies, &selected)});
                self.acl_server
                    .admin_request("PUT", &format!("/v1/acl/role/{}", self.roles[at]), &body)?;
                self.model.roles[at] = selected;
            }
            kind => {
                let at = rng.below(self.tokens.len());
                if kind == 5 {
                    // Replace the token, and check that the old secret is rejected.
                    let (secret, accessor) = std::mem::take(&mut self.tokens[at]);
                    self.acl_server.admin_request(
                        "DELETE",
                        &format!("/v1/acl/token/{accessor}"),
                        &Value::Null,
                    )?;
                    ensure!(self.acl_server.request(&secret, "GET", "/v1/kv/a", "")?.status == 403);
                    self.tokens[at] = self.new_token()?;
                }
                let (policies, roles) = (rng.subset(self.policies.len()), rng.subset(self.roles.len()));
                let body = json!({"Policies": links(&self.policies, &policies), "Roles": links(&self.roles, &roles)});
                self.acl_server.admin_request(
                    "PUT",
                    &format!("/v1/acl/token/{}", self.tokens[at].1),
                    &body,
                )?;
                self.model.tokens[at] = (policies, roles);
            }
        }
        Ok(())
    }

    /// Sends a random request and compares the response with the model.
    fn check_request(&mut self, rng: &mut Rng, value: &str) -> Result<()> {
        let (token, key, prefix) = (rng.below(self.tokens.len()), rng.pick(&KEYS), rng.pick(&PREFIXES));
        let (target, below) = (format!("/v1/kv/{key}"), format!("/v1/kv/{prefix}"));
        let model = &mut self.model;
        let write_result = |is_allowed| (if is_allowed { 200 } else { 403 }, Rows::new());
        let (method, target, body, expected) = match rng.below(12) {
            kind @ 0..4 => {
                let expected = write_result(model.can_write(token, key));
                let is_delete = kind == 3;
                if expected.0 == 200 {
                    model.keys.remove(key);
                    model.keys.extend((!is_delete).then(|| (key, value.to_owned())));
                }
                (
                    if is_delete { "DELETE" } else { "PUT" },
                    target,
                    value.to_owned(),
                    expected,
                )
            }
            4 => {
                let expected = write_result(model.can_write_prefix(token, prefix));
                if expected.0 == 200 {
                    model.keys.retain(|key, _| !key.starts_with(prefix));
                }
                ("DELETE", format!("{below}?recurse"), String::new(), expected)
            }
            5 => ("GET", target, String::new(), model.get(token, key)),
            6 => (
                "GET",
                format!("{below}?recurse"),
                String::new(),
                model.recurse(token, prefix),
            ),
            7 => {
                let (status, mut rows) = model.recurse(token, prefix);
                for (_, value) in &mut rows {
                    *value = None;
                }
                // An empty `?keys` result is 200 only for the root prefix, and 404 otherwise.
                let status = if prefix.is_empty() { 200 } else { status };
                ("GET", format!("{below}?keys"), String::new(), (status, rows))
            }
            8 => return self.check_blocking_query(rng, token, key, prefix, value),
            _ => {
                let (ops, body) = transaction(rng, value);
                (
                    "PUT",
                    "/v1/txn".to_owned(),
                    body,
                    model.transact(token, &ops, value),
                )
            }
        };
        let response = self
            .acl_server
            .request(&self.tokens[token].0, method, &target, &body)?;
        let found = match (method, &*target) {
            ("PUT", "/v1/txn") | ("GET", _) => parse_rows(&response)?,
            _ => (response.status, Rows::new()),
        };
        ensure!(
            found == expected,
            "{method} {target} {body}\ntoken rules: {:?}\nactual:   {found:?}\nexpected: {expected:?}",
            self.model.rules(token)
        );
        Ok(())
    }

    /// Runs a blocking query whose token's permissions may change before the query wakes.
    fn check_blocking_query(
        &mut self,
        rng: &mut Rng,
        token: usize,
        key: &'static str,
        prefix: &str,
        value: &str,
    ) -> Result<()> {
        let is_list = rng.below(2) == 0 && key.starts_with(prefix);
        let target = if is_list {
            format!("/v1/kv/{prefix}?recurse")
        } else {
            format!("/v1/kv/{key}?x")
        };
        let index = self
            .acl_server
            .request(MANAGEMENT_TOKEN, "GET", &target, "")?
            .index()?;
        let secret = &self.tokens[token].0;
        let query = self
            .acl_server
            .server
            .spawn_get(format!("{target}&index={index}&wait=60s&token={secret}"));
        let is_denied = !is_list && !self.model.can_read(token, key);
        if !is_denied {
            self.acl_server.server.await_waiting_requests(1)?;
            if rng.below(2) == 0 {
                self.change_acls(rng)?;
            }
            ensure!(
                self.acl_server
                    .request(MANAGEMENT_TOKEN, "PUT", &format!("/v1/kv/{key}"), value)?
                    .is_true()
            );
            self.model.keys.insert(key, value.to_owned());
        }
        let response = query
            .join()
            .map_err(|_| anyhow::anyhow!("a watcher thread panicked"))??;
        let found = parse_rows(&response)?;
        let expected = if is_list {
            self.model.recurse(token, prefix)
        } else {
            self.model.get(token, key)
        };
        // The query's token may have been deleted while it was blocked.
        let is_token_deleted = found.0 == 403 && response.text() == "ACL not found";
        ensure!(
            found == expected || is_token_deleted,
            "{target}\nactual:   {found:?}\nexpected: {expected:?}"
        );
        Ok(())
    }
}

#[test]
fn random_requests_match_acl_model() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul caches tokens for a while");
    }
    let mut test = ModelTest::start()?;
    let mut rng = Rng(std::env::var("LICTOR_SEED").map_or(Ok(7), |seed| seed.parse())?);
    for step in 0..STEPS {
        let seed = rng.0;
        let result = if rng.below(5) == 0 {
            test.change_acls(&mut rng)
        } else {
            test.check_request(&mut rng, &format!("v{step}"))
        };
        result.with_context(|| format!("step {step} failed (RNG state {seed})"))?;
    }
    Ok(())
}
