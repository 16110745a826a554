//! Several datacenters: joining, forwarding with `?dc=`, sessions, lookups, security, ACL replication and failures.

mod acl_replication;
mod failures;
mod joining;
mod lookups;
mod operators;
mod requests;
mod security;
mod sessions;
mod upgrade;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Federation, Response, Server, skip, wait_until};
use serde_json::{Value, json};

use crate::mutual_tls::TestCa;
use crate::{FAST_PROMOTION_HCL, TIMEOUT};

const NO_PATH: &str = "No path to datacenter";
const UNREACHABLE: &str = "Remote DC has no server currently reachable";
/// Keeps ACLs disabled even if `$LICTOR_TEST_ACLS` is set.
const OPEN: &str = "acl { enabled = false }";
/// The promised time within which a server notices that a link or a server has fallen silent, or has returned.
const NOTICED_WITHIN: Duration = Duration::from_secs(10);
/// The longest time that counts as failing at once on a loaded machine. A request that waits for a timeout takes longer.
const AT_ONCE: Duration = Duration::from_secs(2);

/// The settings that secure the connections between agents.
#[derive(Debug, Clone, Copy)]
enum Transport {
    Plaintext,
    Tls,
}

/// Runs a test on datacenters on loopback that have not been started.
fn on_loopback(sizes: &[usize], test: impl FnOnce(&mut Federation) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    Federation::on_loopback(sizes)?.run_test(|federation| {
        for datacenter in 1..=sizes.len() {
            federation.add_hcl(datacenter, FAST_PROMOTION_HCL);
        }
        test(federation)
    })
}

/// Runs a test on federated datacenters on loopback, without ACLs.
fn federated(sizes: &[usize], test: impl FnOnce(&mut Federation) -> Result<()>) -> Result<()> {
    on_loopback(sizes, |federation| {
        for datacenter in 1..=sizes.len() {
            federation.add_hcl(datacenter, OPEN);
        }
        federation.start()?;
        test(federation)
    })
}

/// Runs a test on federated datacenters in network namespaces, without ACLs. The test also gets a client agent of `dc1`, which
/// is named `agent`.
fn in_namespaces(
    sizes: &[usize],
    transport: Transport,
    hcl: &str,
    test: impl FnOnce(&mut Federation, &Server) -> Result<()>,
) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let Some(federation) = Federation::in_namespaces(sizes)? else {
        return skip("needs root to create network namespaces");
    };
    let ca = TestCa::new()?;
    federation.run_test(|federation| {
        let mut agent_hcl = String::new();
        for datacenter in 1..=sizes.len() {
            federation.add_hcl(datacenter, &format!("{OPEN}\n{hcl}"));
            match transport {
                Transport::Tls => {
                    federation.add_hcl(datacenter, &ca.issue_in(&format!("dc{datacenter}"), "server", 0)?);
                }
                Transport::Plaintext => federation.add_hcl(datacenter, FAST_PROMOTION_HCL),
            }
        }
        if matches!(transport, Transport::Tls) {
            agent_hcl = ca.issue_for("client", 0)?;
        }
        federation.start()?;
        let agent = federation.start_client_agent(1, "agent", &agent_hcl)?;
        test(federation, &agent).with_context(|| agent.log_tail())
    })
}

/// Defines a module with two tests that run `$scenario` with and without TLS.
macro_rules! with_and_without_tls {
    ($scenario:ident) => {
        mod $scenario {
            #[test]
            fn plaintext() -> anyhow::Result<()> {
                super::$scenario(crate::datacenters::Transport::Plaintext)
            }

            #[test]
            fn tls() -> anyhow::Result<()> {
                super::$scenario(crate::datacenters::Transport::Tls)
            }
        }
    };
}
use with_and_without_tls;

/// Checks the status of a response, and that its body contains `text`.
fn expect(response: &Response, status: u16, text: &str) -> Result<()> {
    let body = response.text();
    ensure!(
        response.status == status && body.contains(text),
        "expected {status} {text:?}, got {} {body:?}",
        response.status
    );
    Ok(())
}

/// Sends a PUT request, and checks that it succeeds.
fn put(agent: &Server, target: &str, body: impl AsRef<[u8]>) -> Result<Response> {
    let response = agent.put(target, body)?;
    ensure!(
        response.status == 200 && !response.is_false(),
        "PUT {target}: {} {}",
        response.status,
        response.text()
    );
    Ok(response)
}

/// Waits until a GET request has this status, and a body that contains `text`. Returns the time that this took.
fn await_response(agent: &Server, target: &str, status: u16, text: &str) -> Result<Duration> {
    let started = Instant::now();
    wait_until(&format!("{target} to give {status} {text}"), TIMEOUT, || {
        expect(&agent.get(target)?, status, text).map(Some)
    })?;
    Ok(started.elapsed())
}

/// Waits until `agent` lists exactly these datacenters. The order of all but the first is ignored.
fn await_datacenters(agent: &Server, expected: &[&str]) -> Result<()> {
    wait_until(&format!("the datacenters to be {expected:?}"), TIMEOUT, || {
        let mut names: Vec<String> = serde_json::from_value(agent.get("/v1/catalog/datacenters")?.json()?)?;
        names[1..].sort();
        ensure!(names == expected, "the last list was {names:?}");
        Ok(Some(()))
    })
}

/// Returns the entry of a server in the list of WAN members, or `null`.
fn wan_member(server: &Server, name: &str) -> Result<Value> {
    let members = server.get("/v1/agent/members?wan=1")?.json()?;
    let mut members = members.as_array().context("the members are not a list")?.iter();
    Ok(members
        .find(|member| member["Name"] == name)
        .cloned()
        .unwrap_or_default())
}

/// Waits until a WAN member has this status: 1 for alive, 3 for left, or 4 for failed.
fn await_status(server: &Server, name: &str, status: u8) -> Result<()> {
    wait_until(&format!("{name} to have status {status}"), TIMEOUT, || {
        let member = wan_member(server, name)?;
        ensure!(member["Status"] == status, "the last entry was {member}");
        Ok(Some(()))
    })
}

/// Creates a session in another datacenter, and returns its ID.
fn create_session(agent: &Server, datacenter: &str, body: &Value) -> Result<String> {
    let response = put(
        agent,
        &format!("/v1/session/create?dc={datacenter}"),
        body.to_string(),
    )?
    .json()?;
    Ok(response["ID"]
        .as_str()
        .context("the response has no ID")?
        .to_owned())
}

/// Registers an instance of the service `web` on an external node.
fn register_web(server: &Server, node: &str, address: &str) -> Result<()> {
    let body = json!({"Node": node, "Address": address, "Service": {"Service": "web", "Port": 80}});
    put(server, "/v1/catalog/register", body.to_string()).map(drop)
}
