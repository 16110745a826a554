//! Non-interference: a response does not depend on the rows that the caller's token cannot read.
//!
//! Readable rows have names that start with `pub`, and hidden rows have names that start with `sec`. The tests
//! rewrite the hidden rows at random and compare all responses before and after. `docs/operations/security.md`
//! lists the differences that are allowed.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Response, Rng, skip, wait_until};
use serde_json::{Value, json};

use crate::acl::{AclServer, MANAGEMENT_TOKEN, TIMEOUT};

const FILTERED: &str = "X-Consul-Results-Filtered-By-Acls";
const ANONYMOUS_ACCESSOR: &str = "00000000-0000-0000-0000-000000000002";
const HIDDEN_QUERY: &str = "5ec00000-1111-4222-8333-444444444444";
const UNNAMED_QUERY: &str = "5ec00001-1111-4222-8333-444444444444";
const HIDDEN_KEYS: [&str; 6] = [
    "sec/a",
    "sec/b/c",
    "pub/",
    "pub/a/sec",
    "pub/sec/x",
    "pub/sec/y/z",
];
const RESOURCES: [&str; 6] = ["key", "node", "service", "session", "event", "query"];

/// The routes with a `GET` method that have no probes, with the reason.
const EXEMPT: [(&str, &str); 8] = [
    (
        "/v1/acl/",
        "requires acl:read, or describes the caller's own token",
    ),
    ("/v1/agent/host", "requires operator:read"),
    (
        "/v1/agent/m",
        "metrics and monitor require agent:read; members has probes",
    ),
    ("/v1/agent/self", "requires agent:read"),
    ("/v1/agent/version", "requires agent:read"),
    ("/v1/agent/connect/ca/roots", "has no rows"),
    ("/v1/connect/ca/roots", "has no rows"),
    ("/v1/operator/", "requires operator:read or a keyring permission"),
];

/// Reads whose responses must not depend on hidden rows at all. `{a,b}` expands to both alternatives.
const PROBES: &[&str] = &[
    "/mod/v2/{lock,leader}/{pub-lock,sec-lock}",
    "/v1/{snapshot,status/leader,status/peers,fair-locks,locks,session/list,catalog/datacenters,query}",
    "/v1/{locks,fair-locks}?prefix={pub,sec}",
    "/v1/session/ended",
    "/v1/kv-usage/{,pub/,pub/sec/,sec/}{,?depth=3}",
    "/v1/locks/ended?key=sec/a",
    "/v1/locks/times?key=sec/a&fair-lock=sec-lock",
    "/v1/session/node/{pub-host,sec-host}",
    "/v1/kv/{pub/a/1,pub/sec/x,sec/a}{,?raw,?explain}",
    "/v1/kv/{,pub/,pub/a/,pub/sec/,sec/}?{export,recurse&changed,recurse&changed&index=SINCE&wait=1ms}",
    "/v1/kv/{,pub/,sec/}?{recurse,keys,keys&separator=/}{,&reverse,&count,&limit=2,&limit=1&after=pub/b,&match=*x*}",
    "/v1/kv/{pub/a/1,pub/sec/x,sec/a}?{history,at=SINCE}",
    "/v1/kv/{pub/,pub/sec/,sec/}?{deleted,deleted&keys&separator=/,recurse&at=SINCE}{,&reverse,&count,&limit=1}",
    "/v1/kv/{pub/,pub/sec/,sec/}?recurse&changed&each&index=SINCE&wait=1ms{,&limit=1}",
    "/v1/kv-retention/{,pub/,sec/}",
    "/v1/kv-watch?{prefix=,prefix=pub/,prefix=pub/sec/,prefix=sec/a,key=pub/b}{,&changed&index=SINCE&wait=1ms}",
    "/v1/agent/services{,?filter=Service==%22sec-a%22}",
    "/v1/agent/checks{,?filter=Output==a,?filter=Unknown==a}",
    "/v1/agent/members",
    "/v1/agent/{service,health/service/id,health/service/name}/pub-local",
    "/v1/agent/health/service/name/sec-a",
    "/v1/catalog/nodes{,?node-meta=m:a,?filter=Meta.m==a,?near=sec-extra}",
    "/v1/catalog/services{,?node-meta=m:a,?filter=NodeMeta.m==a,?filter=a+in+ServiceTags}",
    "/v1/catalog/{service,connect}/{pub-web,sec-db}{,?tag=a,?node-meta=m:a,?filter=a+in+ServiceTags}",
    "/v1/catalog/{node,node-services}/{pub-host,pub-bare,sec-host,sec-extra}{,?filter=a+in+Tags}",
    "/v1/health/{node/pub-host,node/sec-host,checks/pub-web,checks/sec-db}{,?node-meta=m:a,?filter=Output==a}",
    "/v1/health/state/{any,passing,warning}{,?node-meta=m:a,?filter=Output==a}",
    "/v1/health/{service,connect,ingress}/{pub-web,sec-db}{,?passing,?tag=a,?node-meta=m:a}",
    "/v1/coordinate/{datacenters,nodes,node/pub-host,node/sec-extra,node/SEC-EXTRA}",
    "/v1/event/list{,?name=sec-event}",
    "/v1/query/{pub-query,pub-tagged}/{execute,explain}",
    "/v1/session/info/SESSION",
];

/// Reads that name one hidden row. As in Consul, their status reveals whether the row exists.
const EXISTENCE_PROBES: &[&str] = &[
    "/v1/agent/{service,health/service/id}/local-2",
    "/v1/query/5ec00000-1111-4222-8333-444444444444{,/explain}",
];

fn expand(pattern: &str) -> Vec<String> {
    let Some((head, rest)) = pattern.split_once('{') else {
        return vec![pattern.to_owned()];
    };
    let (choices, tail) = rest.split_once('}').unwrap_or_default();
    choices
        .split(',')
        .flat_map(|choice| expand(&format!("{head}{choice}{tail}")))
        .collect()
}

/// The endpoint table is itself compared with the route table, by a test of `lictor-http`.
#[test]
fn every_read_route_has_a_probe_or_an_exemption() {
    let probes: Vec<_> = PROBES
        .iter()
        .chain(EXISTENCE_PROBES)
        .flat_map(|pattern| expand(pattern))
        .collect();
    let rows = include_str!("../../docs/reference/compatibility.md").lines();
    let reads = rows.filter(|row| row.starts_with("| `/") && row.contains("| GET") && !row.contains("(501)"));
    let routes: Vec<_> = reads.filter_map(|row| row.split('`').nth(1)).collect();

    assert!(routes.len() > 50, "{routes:?}");
    for route in routes {
        let is_probe = |probe: &String| {
            let path = probe.split('?').next().unwrap_or_default();
            path == route || (route.ends_with('/') && path.starts_with(route))
        };
        let is_exempt = EXEMPT.iter().any(|(prefix, _)| route.starts_with(prefix));
        assert!(
            is_exempt || probes.iter().any(is_probe),
            "add a probe for {route}"
        );
    }
}

struct World {
    server: AclServer,
    /// The secret of each caller, by the name of its policy.
    callers: Vec<(&'static str, String)>,
    /// The index after the last write to a readable key.
    since: u64,
    /// The newest hidden session.
    session: String,
    readable_session: String,
}

impl World {
    fn start() -> Result<Self> {
        let mut server = AclServer::start()?;
        let rules = |name: &str, policy: &str| {
            RESOURCES
                .map(|kind| format!("{kind}_prefix \"{name}\" {{ policy = \"{policy}\" }}\n"))
                .concat()
        };
        let holes = format!(
            r#"key "pub/" {{ policy = "deny" }} key "pub/a/sec" {{ policy = "deny" }}
            key_prefix "pub/sec/" {{ policy = "deny" }} node "{}" {{ policy = "deny" }}"#,
            server.server.node()
        );
        let mut callers = vec![
            ("no token", String::new()),
            ("anonymous secret", "anonymous".to_owned()),
        ];
        for (name, rules) in [
            ("allow-list", rules("pub", "read") + &holes),
            ("deny-list", rules("", "read") + &rules("sec", "deny") + &holes),
            (
                "services-only",
                r#"service_prefix "pub" { policy = "read" }"#.to_owned(),
            ),
        ] {
            callers.push((name, server.create_token(name, &rules)?.0));
        }
        let policies = json!({"Policies": [{"Name": "allow-list"}]});
        server.admin_request("PUT", &format!("/v1/acl/token/{ANONYMOUS_ACCESSOR}"), &policies)?;
        let mut world = Self {
            server,
            callers,
            since: 0,
            session: HIDDEN_QUERY.to_owned(),
            readable_session: String::new(),
        };
        world.write_readable_rows()?;
        Ok(world)
    }

    fn put(&mut self, target: &str, body: &Value) -> Result<Value> {
        self.server.admin_request("PUT", target, body)
    }

    /// Sends a request that may fail because its row does not exist.
    fn remove(&mut self, method: &str, target: &str, body: &Value) -> Result<()> {
        self.server
            .request(MANAGEMENT_TOKEN, method, target, &body.to_string())
            .map(drop)
    }

    fn create_session(&mut self, node: &str, name: &str) -> Result<String> {
        let session = json!({"Node": node, "Name": name, "NodeChecks": [], "LockDelay": "0s"});
        Ok(self.put("/v1/session/create", &session)?["ID"]
            .as_str()
            .context("no ID")?
            .to_owned())
    }

    fn write_readable_rows(&mut self) -> Result<()> {
        for node in ["pub-host", "sec-host"] {
            let check = json!({"CheckID": "web", "Name": "web", "ServiceID": "pub-web", "Status": "passing"});
            let service = json!({"Service": "pub-web", "Tags": ["a"]});
            let body = json!({"Node": node, "Address": "192.0.2.1", "NodeMeta": {"m": "a"}, "Service": service, "Check": check});
            self.put("/v1/catalog/register", &body)?;
        }
        self.put(
            "/v1/catalog/register",
            &json!({"Node": "pub-bare", "Address": "192.0.2.2"}),
        )?;
        self.put("/v1/agent/service/register", &json!({"Name": "pub-local"}))?;
        self.put("/v1/event/fire/pub-event", &json!(1))?;
        for (name, service) in [
            ("pub-query", json!({"Service": "pub-web", "NodeMeta": {"m": "a"}})),
            ("pub-tagged", json!({"Service": "sec-db", "Tags": ["a"]})),
        ] {
            self.server
                .admin_request("POST", "/v1/query", &json!({"Name": name, "Service": service}))?;
        }
        self.server
            .admin_request("POST", "/mod/v2/lock/pub-lock?ttl=3600&value=v", &Value::Null)?;
        for prefix in ["pub/", "sec/"] {
            self.put(&format!("/v1/kv-retention/{prefix}"), &json!({"MaxAge": "1h"}))?;
        }
        let session = self.create_session("pub-host", "a")?;
        for key in [
            "pub/a/1",
            "pub/a/x",
            "pub/b",
            "pub/c/x",
            &format!("pub/z?acquire={session}"),
        ] {
            self.put(&format!("/v1/kv/{key}"), &json!(1))?;
        }
        self.readable_session = session;
        self.since = self
            .server
            .request(MANAGEMENT_TOKEN, "GET", "/v1/kv/pub/z", "")?
            .index()?;
        Ok(())
    }

    /// Gives all hidden rows random content. Each row is also removed with a probability of `absent` in 4.
    fn rewrite_hidden_rows(&mut self, rng: &mut Rng, absent: u64) -> Result<()> {
        let mut next = || {
            (
                rng.below(4) >= absent,
                ["a", "b"][rng.pick(0..2)],
                ["passing", "warning"][rng.pick(0..2)],
            )
        };
        for key in HIDDEN_KEYS {
            match next() {
                (true, text, _) => drop(self.put(&format!("/v1/kv/{key}"), &json!(text))?),
                _ => self.remove("DELETE", &format!("/v1/kv/{key}"), &Value::Null)?,
            }
        }
        for node in ["sec-host", "sec-extra", "pub-host", "pub-bare"] {
            let (exists, text, status) = next();
            let is_hidden = node.starts_with("sec");
            let mut body = json!({"Node": node, "Address": "192.0.2.3", "NodeMeta": {"m": text}, "SkipNodeUpdate": !is_hidden});
            body["Service"] = json!({"Service": "sec-db", "Tags": [text]});
            let owner = if is_hidden { "" } else { "sec-db" };
            body["Check"] =
                json!({"CheckID": "c", "Name": "c", "ServiceID": owner, "Status": status, "Output": text});
            self.put("/v1/catalog/register", &body)?;
            if !exists {
                let service = if node == "sec-extra" { "" } else { "sec-db" };
                self.put(
                    "/v1/catalog/deregister",
                    &json!({"Node": node, "ServiceID": service}),
                )?;
            }
        }
        let (exists, text, _) = next();
        self.put(&format!("/v1/session/destroy/{}", self.session), &Value::Null)?;
        self.remove("DELETE", "/mod/v2/lock/sec-lock?value=v", &Value::Null)?;
        if exists {
            self.session = self.create_session("sec-host", text)?;
            self.put(&format!("/v1/kv/sec/lock?acquire={}", self.session), &json!(text))?;
            self.server
                .admin_request("POST", "/mod/v2/lock/sec-lock?ttl=3600&value=v", &Value::Null)?;
            self.put("/v1/event/fire/sec-event", &json!(text))?;
        }
        let (exists, text, _) = next();
        self.rewrite_hidden_definitions(exists, text)
    }

    /// Rewrites or removes the hidden prepared queries and the hidden rows of the agent.
    fn rewrite_hidden_definitions(&mut self, exists: bool, text: &str) -> Result<()> {
        let name = format!("sec-{text}");
        let coordinate = json!({"Vec": [0, 0, 0, 0, 0, 0, 0, 0], "Height": text.as_bytes()[0]});
        self.put(
            "/v1/coordinate/update",
            &json!({"Node": self.server.server.node(), "Coord": coordinate}),
        )?;
        for (id, name) in [(HIDDEN_QUERY, &*name), (UNNAMED_QUERY, "")] {
            self.put(
                &format!("/v1/query/{id}?create"),
                &json!({"Name": name, "Session": self.readable_session, "Service": {"Service": text}}),
            )?;
        }
        self.put(
            "/v1/agent/service/register",
            &json!({"ID": "local-2", "Name": name}),
        )?;
        self.put(
            "/v1/agent/check/register",
            &json!({"Name": "c", "TTL": "1h", "Status": "passing"}),
        )?;
        self.put(&format!("/v1/agent/check/pass/c?note={text}"), &Value::Null)?;
        if !exists {
            for id in [HIDDEN_QUERY, UNNAMED_QUERY] {
                self.remove("DELETE", &format!("/v1/query/{id}"), &Value::Null)?;
            }
            self.put("/v1/agent/service/deregister/local-2", &Value::Null)?;
            self.put("/v1/agent/check/deregister/c", &Value::Null)?;
        }
        Ok(())
    }

    /// Returns each caller's response to each probe and to some transactions.
    fn observe(&mut self) -> Result<BTreeMap<(&'static str, String), Response>> {
        let op = |verb: &str, key: &str| json!([{"KV": {"Verb": verb, "Key": key}}]).to_string();
        let txns = [
            op("get-tree", "pub/"),
            op("get-tree", "sec/"),
            op("get-or-empty", "sec/a"),
            op("check-index", "sec/a"),
        ];
        let mut seen = BTreeMap::new();
        for (caller, token) in self.callers.clone() {
            for probe in PROBES
                .iter()
                .chain(EXISTENCE_PROBES)
                .flat_map(|pattern| expand(pattern))
            {
                let target = probe
                    .replace("SINCE", &self.since.to_string())
                    .replace("SESSION", &self.session);
                seen.insert((caller, probe), self.server.request(&token, "GET", &target, "")?);
            }
            for txn in &txns {
                seen.insert(
                    (caller, txn.clone()),
                    self.server.request(&token, "PUT", "/v1/txn", txn)?,
                );
            }
        }
        Ok(seen)
    }
}

fn has_flag(response: &Response) -> bool {
    response
        .headers
        .iter()
        .any(|(name, _)| name.eq_ignore_ascii_case(FILTERED))
}

/// Returns whether the probe selects by a tag, node metadata or a health state, on which the filtered flag depends.
fn selects_before_acls(probe: &str) -> bool {
    ["?tag=", "?node-meta=", "/state/passing", "/state/warning"]
        .iter()
        .any(|part| probe.contains(part))
}

/// Returns the parts of a response that must not depend on hidden rows.
fn comparable(probe: &str, response: &Response, with_flag: bool) -> String {
    let has_own_index = probe.contains("kv-watch") || probe.contains("changed") || probe.contains("/event/");
    let headers = response.headers.iter().filter(|(name, _)| match name.as_str() {
        "Date" | "Content-Length" | "Transfer-Encoding" | "X-Consul-Lastcontact" => false,
        "X-Consul-Index" => has_own_index,
        name => with_flag || !name.eq_ignore_ascii_case(FILTERED),
    });
    let mut text = response.text();
    if !with_flag {
        text = text.replace("ByACLs\":true", "ByACLs\":false");
        if has_flag(response) && !probe.contains("filter=") {
            text = text.replace("\"Services\":[]", "\"Services\":null");
        }
    }
    format!("{} {:?} {text}", response.status, headers.collect::<Vec<_>>())
}

#[test]
fn responses_do_not_depend_on_unreadable_rows() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul reveals more about unreadable rows");
    }
    let mut world = World::start()?;
    let mut rng = Rng::new(30);
    world.rewrite_hidden_rows(&mut rng, 0)?;
    // This ends the first hidden session, so that a hidden ending exists too.
    world.rewrite_hidden_rows(&mut rng, 0)?;
    let expected = world.observe()?;
    let listed = &expected[&("allow-list", "/v1/kv/pub/?keys".to_owned())];
    assert_eq!(
        listed.json()?,
        json!(["pub/a/1", "pub/a/x", "pub/b", "pub/c/x", "pub/z"])
    );
    let existence_probes: Vec<_> = EXISTENCE_PROBES
        .iter()
        .flat_map(|pattern| expand(pattern))
        .collect();

    // While the same hidden rows exist, the filtered flag may differ only as it does in Consul.
    let mut leaks = BTreeMap::new();
    for absent in [0, 0, 0, 0, 2, 2, 4] {
        world.rewrite_hidden_rows(&mut rng, absent)?;
        for (request, response) in world.observe()? {
            let (caller, probe) = &request;
            let with_flag = (absent == 0 && !selects_before_acls(probe))
                || ["no token", "anonymous secret"].contains(caller);
            let [before, after] =
                [&expected[&request], &response].map(|response| comparable(probe, response, with_flag));
            if before != after && (absent == 0 || !existence_probes.contains(probe)) {
                leaks
                    .entry(probe.clone())
                    .or_insert(format!("{probe} for {caller}:\n  {before}\n  {after}\n"));
            }
        }
    }

    ensure!(
        leaks.is_empty(),
        "{} responses differ:\n{}",
        leaks.len(),
        leaks.into_values().collect::<String>()
    );
    Ok(())
}

#[test]
fn index_of_the_lock_list_ignores_unreadable_keys() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no list of locks");
    }
    let mut server = AclServer::start()?;
    let (token, _) = server.create_token("pub", r#"key_prefix "pub/" { policy = "read" }"#)?;
    let session = server.admin_request("PUT", "/v1/session/create", &json!({}))?;
    let session = session["ID"].as_str().context("no ID")?;
    let mut index_after = |method: &str, target: &str| {
        server.admin_request(method, &format!("/v1/kv/{target}"), &json!(1))?;
        server.request(&token, "GET", "/v1/locks", "")?.index()
    };
    let first = index_after("PUT", &format!("pub/a?acquire={session}"))?;

    assert_eq!(index_after("PUT", &format!("sec/a?acquire={session}"))?, first);
    assert_eq!(index_after("DELETE", "sec/a")?, first);
    assert!(index_after("DELETE", "pub/a")? > first);
    Ok(())
}

#[test]
fn streamed_list_of_changes_reports_a_hidden_change_at_its_end() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no list of changes");
    }
    let mut server = AclServer::start()?;
    let rules = r#"key_prefix "a/" { policy = "read" } key_prefix "a/sec/" { policy = "deny" }"#;
    let (token, _) = server.create_token("a", rules)?;
    for key in ["a/sec/old", "a/first"] {
        server.admin_request("PUT", &format!("/v1/kv/{key}"), &json!(1))?;
    }
    let since = server.request(&token, "GET", "/v1/kv/a/first", "")?.index()?;
    server.admin_request("PUT", "/v1/kv/a/large", &json!("x".repeat(400_000)))?;
    let flags = |server: &mut AclServer| {
        ["kv/a/?recurse", "kv-watch?prefix=a/"].map(|path| {
            let target = format!("/v1/{path}&changed&index={since}");
            server
                .request(&token, "GET", &target, "")
                .ok()
                .map(|response| has_flag(&response))
        })
    };
    assert_eq!(flags(&mut server), [Some(false); 2]);

    for (method, key) in [
        ("PUT", "a/sec/x"),
        ("DELETE", "a/sec/x"),
        ("DELETE", "a/sec/?recurse"),
    ] {
        server.admin_request(method, &format!("/v1/kv/{key}"), &json!(1))?;
        assert_eq!(flags(&mut server), [Some(true); 2], "{method} {key}");
    }
    Ok(())
}

#[test]
fn hidden_values_do_not_count_towards_the_size_limit_of_a_transaction() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no limit on the results of a transaction");
    }
    let mut server = AclServer::start()?;
    let rules = r#"key_prefix "a/" { policy = "write" } key_prefix "a/sec/" { policy = "deny" }"#;
    let (token, _) = server.create_token("a", rules)?;
    // 63 reads of these values exceed the limit of 512 MiB.
    for at in 0..18 {
        server.request(
            MANAGEMENT_TOKEN,
            "PUT",
            &format!("/v1/kv/a/sec/{at}"),
            &"x".repeat(500_000),
        )?;
    }

    for last in ["get-or-empty", "set"] {
        let mut ops = vec![json!({"KV": {"Verb": "get-tree", "Key": "a/"}}); 63];
        ops.push(json!({"KV": {"Verb": last, "Key": "a/pub"}}));
        let response = server.request(&token, "PUT", "/v1/txn", &json!(ops).to_string())?;
        ensure!(response.status == 200, "{last}: {}", response.text());
        assert_eq!(response.json()?["Results"].as_array().map(Vec::len), Some(1));
    }
    Ok(())
}

#[test]
fn write_transaction_carries_only_the_rules_for_the_keys_that_it_reads() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no limit on the rules that apply to a transaction");
    }
    let mut server = AclServer::start()?;
    let mut rules: Vec<_> = (0..200)
        .map(|at| format!(r#"key "many/{at:0200}" {{ policy = "deny" }}"#))
        .collect();
    rules.push(r#"key_prefix "" { policy = "write" } key "few/secret" { policy = "deny" }"#.to_owned());
    let (token, _) = server.create_token("a", &rules.join("\n"))?;
    server.request(MANAGEMENT_TOKEN, "PUT", "/v1/kv/few/secret", "x")?;

    for (prefix, last, status) in [("few/", "set", 200), ("many/", "get", 200), ("many/", "set", 413)] {
        let ops = json!([{"KV": {"Verb": "get-tree", "Key": prefix}}, {"KV": {"Verb": last, "Key": "a"}}]);
        let response = server.request(&token, "PUT", "/v1/txn", &ops.to_string())?;
        ensure!(
            response.status == status && !response.text().contains("secret"),
            "{prefix} {last}: {} {}",
            response.status,
            response.text()
        );
    }
    Ok(())
}

#[test]
fn alias_check_has_the_permissions_of_the_token_that_registered_it() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul's local alias checks ignore ACLs");
    }
    let mut server = AclServer::start()?;
    let node = server.server.node().to_owned();
    let check = json!({"CheckID": "db", "TTL": "1h"});
    server.admin_request(
        "PUT",
        "/v1/agent/service/register",
        &json!({"Name": "db", "Check": check}),
    )?;
    server.admin_request("PUT", "/v1/agent/check/warn/db?note=private", &Value::Null)?;
    let own = r#"service "web" { policy = "write" } node_prefix "" { policy = "read" }"#;
    let (outsider, _) = server.create_token("outsider", own)?;
    let (reader, accessor) =
        server.create_token("reader", &format!(r#"{own} service "db" {{ policy = "read" }}"#))?;
    for (id, token) in [("outsider", &outsider), ("reader", &reader)] {
        let embedded = json!({"CheckID": format!("{id}-local"), "AliasService": "db"});
        let alone = json!({"Name": format!("{id}-catalog"), "ServiceID": id, "AliasService": "db", "AliasNode": node});
        for (kind, body) in [
            ("service", json!({"ID": id, "Name": "web", "Check": embedded})),
            ("check", alone),
        ] {
            let response = server.request(
                token,
                "PUT",
                &format!("/v1/agent/{kind}/register"),
                &body.to_string(),
            )?;
            ensure!(response.status == 200, "{}", response.text());
        }
    }
    let await_outputs = |server: &mut AclServer, id: &str, expected: &str| {
        wait_until(
            &format!("the checks of {id} to report {expected:?}"),
            TIMEOUT,
            || {
                let checks = server.admin_request("GET", "/v1/agent/checks", &Value::Null)?;
                let outputs =
                    ["local", "catalog"].map(|kind| checks[format!("{id}-{kind}")]["Output"].to_string());
                ensure!(
                    id == "reader" || !outputs.concat().contains("private"),
                    "{outputs:?}"
                );
                Ok(outputs
                    .iter()
                    .all(|output| output.contains(expected))
                    .then_some(()))
            },
        )
    };

    await_outputs(&mut server, "reader", "private")?;
    await_outputs(&mut server, "outsider", "could not be found")?;
    server.restart()?;
    server.admin_request("DELETE", &format!("/v1/acl/token/{accessor}"), &Value::Null)?;
    await_outputs(&mut server, "reader", "ACL not found")
}
