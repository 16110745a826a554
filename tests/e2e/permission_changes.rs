//! Change lists and event streams of a token whose readable keys change.

use std::io::{BufRead as _, BufReader, Write as _};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Response, skip};
use serde_json::{Value, json};

use crate::acl::AclServer;

const LISTS: [&str; 2] = ["/v1/kv/app/?recurse&changed", "/v1/kv-watch?prefix=app/&changed"];

/// A server with the keys `app/a` and `app/b`, and a token that can read the first.
struct Fixture {
    acl: AclServer,
    token: String,
}

impl Fixture {
    fn new() -> Result<Self> {
        let mut acl = AclServer::start()?;
        let (token, _) = acl.create_token("app", "")?;
        for key in ["a", "b"] {
            acl.admin_request("PUT", &format!("/v1/kv/app/{key}"), &json!(1))?;
        }
        let mut fixture = Self { acl, token };
        fixture.allow(&["app/a"])?;
        Ok(fixture)
    }

    fn allow(&mut self, keys: &[&str]) -> Result<()> {
        let policy = self
            .acl
            .admin_request("GET", "/v1/acl/policy/name/app", &Value::Null)?;
        let rules: Vec<_> = keys
            .iter()
            .map(|key| format!(r#"key "{key}" {{ policy = "read" }}"#))
            .collect();
        let target = format!("/v1/acl/policy/{}", policy["ID"].as_str().unwrap_or_default());
        self.acl
            .admin_request("PUT", &target, &json!({"Name": "app", "Rules": rules.join("\n")}))
            .map(drop)
    }

    fn get(&mut self, target: &str) -> Result<Response> {
        self.acl.request(&self.token, "GET", target, "")
    }
}

/// Returns the keys of a full list.
fn full_list(response: &Response) -> Result<Vec<Value>> {
    ensure!(
        response.header("X-Lictor-Full").is_some(),
        "the list is not full: {}",
        response.text()
    );
    let entries: Vec<Value> = serde_json::from_slice(&response.body)?;
    Ok(entries.iter().map(|entry| entry["Key"].clone()).collect())
}

#[test]
fn change_list_is_full_after_a_policy_changes_the_readable_keys() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no change lists");
    }
    let mut fixture = Fixture::new()?;
    for list in LISTS {
        for (parameter, header) in [("position", "X-Lictor-Position"), ("index", "X-Consul-Index")] {
            let next = |last: &Response| {
                let cursor = last.header(header).context("the response has no cursor")?;
                anyhow::Ok(format!("{list}&wait=20s&{parameter}={cursor}"))
            };
            let first = fixture.get(list)?;
            let waiting = fixture
                .acl
                .server
                .spawn_get(format!("{}&token={}", next(&first)?, fixture.token));
            fixture.acl.server.await_waiting_requests(1)?;

            fixture.allow(&["app/a", "app/b"])?;
            let widened = waiting.join().ok().context("the thread panicked")??;
            assert_eq!(full_list(&widened)?, ["app/a", "app/b"], "{list} {parameter}");

            // This time, change the policy while no query is waiting. The next request must notice the change too.
            fixture.allow(&["app/a"])?;
            let narrowed = fixture.get(&next(&widened)?)?;
            assert_eq!(full_list(&narrowed)?, ["app/a"], "{list} {parameter}");
            let unchanged = fixture.get(&next(&narrowed)?.replace("20s", "50ms"))?;
            assert_eq!(
                (unchanged.json()?, unchanged.header("X-Lictor-Full")),
                (json!([]), None)
            );
        }
    }
    Ok(())
}

#[test]
fn stream_sends_a_full_list_after_a_policy_changes_the_readable_keys() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no event streams");
    }
    let mut fixture = Fixture::new()?;
    for list in [LISTS[0], LISTS[1], "/v1/kv/app/?recurse"] {
        let mut stream = fixture.acl.server.client().connect()?;
        write!(
            stream,
            "GET {list}&token={} HTTP/1.0\r\nAccept: text/event-stream\r\n\r\n",
            fixture.token
        )?;
        // A quiet stream keeps sending SSE comments, so a read would never time out. Limit the number of lines instead.
        let mut lines = BufReader::new(stream).lines().take(40).map_while(Result::ok);
        let mut next_keys = || {
            let data = lines
                .find(|line| line.starts_with("data"))
                .context("no event arrived")?;
            anyhow::Ok(["app/a", "app/b"].map(|key| data.contains(key)))
        };
        assert_eq!(next_keys()?, [true, false], "{list}");

        fixture.allow(&["app/a", "app/b"])?;
        assert_eq!(next_keys()?, [true, true], "{list}");
        fixture.allow(&["app/a"])?;
        assert_eq!(next_keys()?, [true, false], "{list}");
    }
    Ok(())
}
