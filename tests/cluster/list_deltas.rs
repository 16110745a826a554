//! Lists through a client agent. Regardless of the caches, the response equals an uncached rendering at a server, and
//! has no element that its token may not read.

use std::io::Read as _;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cluster, Response, Rng, Server, skip, wait_until};
use serde_json::{Value, json};

use crate::client_agent_acl::{MANAGEMENT_TOKEN, request_with_token};
use crate::{FAST_PROMOTION_HCL, TIMEOUT};

const LISTS: [&str; 24] = [
    "/v1/health/service/web?",
    "/v1/health/service/web?passing",
    "/v1/health/service/web?tag=t0&pretty",
    "/v1/health/service/web?filter=Service.Port%3D%3D1",
    "/v1/health/state/critical?",
    "/v1/health/state/any?node-meta=rack:0",
    "/v1/health/checks/web?",
    "/v1/health/node/n0-0?",
    "/v1/catalog/service/web?near=n1-1",
    "/v1/catalog/services?",
    "/v1/catalog/services?node-meta=rack:1",
    "/v1/catalog/nodes?",
    "/v1/catalog/node/n1-0?",
    "/v1/coordinate/nodes?",
    "/v1/session/list?",
    "/v1/locks?",
    "/v1/kv/?recurse",
    "/v1/kv/k0/?recurse",
    "/v1/kv/k1/?keys",
    "/v1/kv/k1/?recurse&explain",
    "/v1/kv/k1/?recurse&deleted",
    "/v1/kv/k1/?recurse&changed",
    "/v1/kv/k0/versioned?history",
    "/v1/kv-watch?prefix=k0/&prefix=k1/",
];
/// Nodes and keys belong to one of these groups. A token may read a subset of them.
const GROUPS: u64 = 3;
const TOKENS: usize = 4;

struct Token {
    secret: String,
    policy: String,
    /// One bit for each group.
    readable: u64,
}

struct World<'a> {
    cluster: &'a mut Cluster,
    agent: Server,
    rng: Rng,
    tokens: Vec<Token>,
    /// A snapshot, and the groups that each token could read at its time.
    snapshot: Option<(Vec<u8>, Vec<u64>)>,
    /// Counts the requests that must bypass the caches.
    serial: u64,
}

fn rules(number: usize, readable: u64) -> String {
    let groups = (0..GROUPS).filter(|group| readable >> group & 1 == 1).map(|group| {
        let read = r#"{ policy = "read" }"#;
        format!(r#"node_prefix "n{group}-" {read} session_prefix "n{group}-" {read} key_prefix "k{group}/" {read} "#)
    });
    let own =
        format!(r#"service_prefix "" {{ policy = "read" }} event "own-{number}" {{ policy = "write" }}"#);
    // Only this permission shows the description of the token that wrote a key.
    let acl = (number % 2 == 1).then(|| r#" acl = "read""#.to_owned());
    groups.chain([own]).chain(acl).collect()
}

impl World<'_> {
    fn write(&self, method: &str, target: &str, body: &Value) -> Result<Response> {
        let response = request_with_token(self.cluster.server(0), MANAGEMENT_TOKEN, method, target, body)?;
        ensure!(response.status == 200, "{target}: {}", response.text());
        Ok(response)
    }

    fn set_policy(&mut self, number: usize, readable: u64) -> Result<()> {
        let policy = json!({"Name": format!("p{number}"), "Rules": rules(number, readable)});
        self.write(
            "PUT",
            &format!("/v1/acl/policy/{}", self.tokens[number].policy),
            &policy,
        )?;
        self.tokens[number].readable = readable;
        Ok(())
    }

    fn change_data(&mut self) -> Result<()> {
        let mut random = |bound| self.rng.below(bound);
        let (node, key) = (
            format!("n{}-{}", random(GROUPS), random(8)),
            format!("k{}/{}", random(GROUPS), random(30)),
        );
        let status = ["passing", "passing", "warning", "critical"][usize::try_from(random(4))?];
        let (id, value) = (format!("s{}", random(2)), random(3));
        let check = |id: &str, service: &str| json!({"CheckID": id, "Name": id, "ServiceID": service, "Status": status});
        let (method, target, body) = match random(14) {
            0..=4 => (
                "PUT",
                "/v1/catalog/register".to_owned(),
                json!({
                    "Node": node, "Address": "127.0.0.9", "NodeMeta": {"rack": random(2).to_string()},
                    "Service": {"ID": id, "Service": if random(5) == 0 { "db" } else { "web" }, "Port": value, "Tags": [format!("t{}", random(2))]},
                    "Check": check(&format!("{id}-alive"), &id),
                }),
            ),
            5 => (
                "PUT",
                "/v1/catalog/register".to_owned(),
                json!({"Node": node, "Address": "127.0.0.9", "SkipNodeUpdate": true, "Check": check("disk", "")}),
            ),
            6 => {
                let part = ["Other", "ServiceID", "CheckID"][usize::try_from(value)?];
                let mut target = json!({"Node": node});
                if value > 0 {
                    target[part] = if value == 1 { id } else { "disk".to_owned() }.into();
                }
                ("PUT", "/v1/catalog/deregister".to_owned(), target)
            }
            7..=10 => (
                "PUT",
                format!("/v1/kv/{key}"),
                json!("v".repeat(usize::try_from(random(3).pow(13))?)),
            ),
            11 => ("DELETE", format!("/v1/kv/{key}"), Value::Null),
            12 => ("DELETE", format!("/v1/kv/{}?recurse", &key[..4]), Value::Null),
            _ => {
                self.write(
                    "PUT",
                    "/v1/catalog/register",
                    &json!({"Node": node, "Address": "127.0.0.9", "SkipNodeUpdate": true}),
                )?;
                let session = self.write(
                    "PUT",
                    "/v1/session/create",
                    &json!({"Node": node, "NodeChecks": [], "LockDelay": "0s"}),
                )?;
                let session = session.json()?["ID"].as_str().unwrap_or_default().to_owned();
                ("PUT", format!("/v1/kv/{key}?acquire={session}"), Value::Null)
            }
        };
        self.write(method, &target, &body).map(drop)
    }

    fn save_or_restore(&mut self) -> Result<()> {
        let (server, target) = (
            self.cluster.server(0),
            format!("/v1/snapshot?token={MANAGEMENT_TOKEN}"),
        );
        let Some((snapshot, readable)) = self.snapshot.take() else {
            let readable = self.tokens.iter().map(|token| token.readable).collect();
            self.snapshot = Some((server.get(&target)?.body, readable));
            return Ok(());
        };
        ensure!(server.put(&target, snapshot)?.status == 200);
        for (token, readable) in self.tokens.iter_mut().zip(readable) {
            token.readable = readable;
        }
        Ok(())
    }

    /// Restarts every server in turn, which moves the agent and empties the servers' caches.
    fn restart_servers(&mut self) -> Result<()> {
        for number in self.cluster.all() {
            self.cluster.server_mut(number).crash_and_restart()?;
        }
        self.cluster.await_ready()?;
        self.agent.await_ready()
    }

    /// Requests more distinct lists than fit in the caches of the agent and its server.
    fn evict(&mut self) -> Result<()> {
        self.write("PUT", "/v1/kv/filler", &json!("f".repeat(400_000)))?;
        let mut client = self.agent.client();
        for _ in 0..130 {
            self.serial += 1;
            ensure!(
                client
                    .get(&format!(
                        "/v1/kv/filler?recurse&token={MANAGEMENT_TOKEN}&serial={}",
                        self.serial
                    ))?
                    .status
                    == 200
            );
        }
        self.write("DELETE", "/v1/kv/filler", &Value::Null).map(drop)
    }

    fn compare(&mut self, list: &str, token: usize) -> Result<()> {
        let Token { secret, readable, .. } = &self.tokens[token];
        let encoding = if self.rng.below(2) == 0 {
            "gzip"
        } else {
            "identity"
        };
        let headers = [("X-Consul-Token", &**secret), ("Accept-Encoding", encoding)];
        let server = self.cluster.server(self.rng.pick(0..3));
        let serial = &mut self.serial;
        let (cached, fresh) = wait_until("two reads of the same state", TIMEOUT, || {
            // An unknown parameter makes the query new to every cache.
            let mut render = || {
                *serial += 1;
                server
                    .client()
                    .request("GET", &format!("{list}&serial={serial}"), &headers, b"")
            };
            let (before, cached) = (
                render()?,
                self.agent.client().request("GET", list, &headers, b"")?,
            );
            let is_complete = |response: &Response| matches!(response.status, 200 | 400 | 403 | 404);
            let is_valid = is_complete(&before) && is_complete(&cached) && render()?.body == before.body;
            Ok(is_valid.then_some((cached, before)))
        })?;
        let text = decoded(&cached)?;
        ensure!(
            cached.body == fresh.body,
            "{list}\nthrough the agent: {text}\nuncached: {}",
            decoded(&fresh)?
        );
        let names = [
            "Content-Type",
            "Content-Encoding",
            "Content-Length",
            "X-Consul-Results-Filtered-By-ACLs",
        ];
        for name in names.into_iter().chain(["X-Lictor-Base", "X-Lictor-Rendering"]) {
            ensure!(
                cached.header(name) == fresh.header(name),
                "{list}: {name} differs"
            );
        }
        ensure!(cached.status == fresh.status, "{list}: the status differs");
        for group in (0..GROUPS).filter(|group| readable >> group & 1 == 0) {
            for hidden in [format!("\"n{group}-"), format!("\"k{group}/")] {
                // An error may repeat the name in the request.
                ensure!(
                    cached.status != 200 || !text.contains(&hidden),
                    "{list} reveals {hidden}: {text}"
                );
            }
        }
        Ok(())
    }
}

fn decoded(response: &Response) -> Result<String> {
    if response.header("Content-Encoding").is_none() {
        return Ok(response.text());
    }
    let mut text = String::new();
    flate2::read::GzDecoder::new(&*response.body).read_to_string(&mut text)?;
    Ok(text)
}

fn with_world(test: impl FnOnce(&mut World<'_>) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor client agents");
    }
    let seed = match std::env::var("LIST_DELTAS_SEED") {
        Ok(seed) => seed.parse()?,
        Err(_) => SystemTime::now()
            .duration_since(UNIX_EPOCH)?
            .subsec_nanos()
            .into(),
    };
    let hcl = format!(
        r#"{FAST_PROMOTION_HCL} audit {{ modified_by = true }} acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT_TOKEN}" }} }}"#
    );
    let cluster = Cluster::new(3, 3)?.with_hcl(&hcl).with_token(MANAGEMENT_TOKEN);
    cluster.run_test(|cluster| {
        cluster.start()?;
        let mut world = World {
            agent: cluster.start_client_agent("agent")?,
            cluster,
            rng: Rng::new(seed),
            tokens: Vec::new(),
            snapshot: None,
            serial: 0,
        };
        for number in 0..TOKENS {
            let (name, readable) = (format!("p{number}"), 0b111);
            let policy = world.write(
                "PUT",
                "/v1/acl/policy",
                &json!({"Name": name, "Rules": rules(number, readable)}),
            )?;
            let token = world.write("PUT", "/v1/acl/token", &json!({"Policies": [{"Name": name}]}))?;
            let text = |response: &Response, field| {
                Ok::<_, anyhow::Error>(response.json()?[field].as_str().unwrap_or_default().to_owned())
            };
            let (secret, policy) = (text(&token, "SecretID")?, text(&policy, "ID")?);
            world.tokens.push(Token {
                secret,
                policy,
                readable,
            });
        }
        world.write("PUT", "/v1/kv-retention/k", &json!({"MaxAge": "24h"}))?;
        for version in 0..20 {
            world.write("PUT", "/v1/kv/k0/versioned", &json!(version))?;
        }
        for _ in 0..200 {
            world.change_data()?;
        }
        test(&mut world).with_context(|| format!("LIST_DELTAS_SEED={seed}"))
    })
}

#[test]
fn list_through_an_agent_equals_a_new_rendering_after_any_change() -> Result<()> {
    with_world(|world| {
        for step in 1..=240 {
            match step {
                _ if step % 100 == 0 => world.restart_servers()?,
                _ if step % 70 == 0 => world.evict()?,
                _ if step % 30 == 0 => world.save_or_restore()?,
                _ if step % 8 == 0 => {
                    let (token, readable) = (world.rng.pick(1..TOKENS), world.rng.below(1 << GROUPS));
                    world.set_policy(token, readable)?;
                }
                _ => world.change_data()?,
            }
            for list in LISTS {
                // The first token reads every list after most steps, so that a missed change is noticed.
                let token = if world.rng.below(3) == 0 {
                    world.rng.pick(1..TOKENS)
                } else {
                    0
                };
                world
                    .compare(list, token)
                    .with_context(|| format!("step {step}"))?;
            }
        }
        world
            .agent
            .await_gauge("lictor_client_lists_total{result=\"delta\"}", |count| count > 500)
    })
}

#[test]
fn watchers_with_equal_permissions_share_one_rendering_and_receive_deltas() -> Result<()> {
    with_world(|world| {
        let total = |cluster: &Cluster, series: &str| -> Result<u64> {
            let target = format!("/v1/agent/metrics?format=prometheus&token={MANAGEMENT_TOKEN}");
            let value = |at| cluster.server(at).get(&target)?.metric::<u64>(series);
            cluster.all().into_iter().map(value).sum()
        };
        let series = [
            "lictor_http_list_cache_total{result=\"rendered\"}",
            "lictor_http_list_deltas_total",
        ];
        let mut watchers = Vec::new();
        for token in &world.tokens {
            let target = format!("/v1/health/service/web?token={}", token.secret);
            let index = world.agent.get(&target)?.index()?;
            watchers.push(world.agent.spawn_get(format!("{target}&index={index}")));
        }
        let before = [total(world.cluster, series[0])?, total(world.cluster, series[1])?];

        let instance = json!({"Node": "n0-new", "Address": "127.0.0.9", "Service": {"Service": "web"}});
        world.write("PUT", "/v1/catalog/register", &instance)?;

        for watcher in watchers {
            let response = watcher.join().ok().context("the watcher panicked")??;
            ensure!(response.text().contains("n0-new"), "{}", response.text());
        }
        let added = [
            total(world.cluster, series[0])? - before[0],
            total(world.cluster, series[1])? - before[1],
        ];
        ensure!(added == [1, TOKENS as u64], "renderings and deltas: {added:?}");
        Ok(())
    })
}

/// A query that a change has woken gets room in the cache before all others. A short `?wait` must not earn that.
#[test]
fn query_that_times_out_is_not_cached_like_a_woken_one() -> Result<()> {
    const RENDERED: &str = "lictor_http_list_cache_total{result=\"rendered\"}";
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    crate::with_cluster(1, |cluster| {
        let server = cluster.server(0);
        ensure!(server.put("/v1/kv/app/a", "v")?.is_true());
        let target = format!(
            "/v1/kv/app/?recurse&index={}",
            server.get("/v1/kv/app/a")?.index()?
        );

        ensure!(server.get(&format!("{target}&wait=50ms"))?.status == 200);
        ensure!(
            server.metric(RENDERED)? == 0,
            "the query that timed out was cached"
        );

        let watcher = server.spawn_get(target);
        server.await_waiting_requests(1)?;
        ensure!(server.put("/v1/kv/app/b", "v")?.is_true());
        ensure!(watcher.join().ok().context("the watcher panicked")??.status == 200);
        ensure!(server.metric(RENDERED)? == 1, "the woken query was not cached");
        Ok(())
    })
}
