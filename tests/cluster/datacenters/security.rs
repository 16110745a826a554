//! The credentials of other datacenters, the tokens that reach them, and the limits of their role.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use lictor_peer::{ClusterId, Identity, Security};
use lictor_tests::{Cli, Federation, Server, ServerOptions, wait_until, wan_address};
use serde_json::{Value, json};
use uuid::Uuid;

use super::{
    NO_PATH, OPEN, await_datacenters, await_response, create_session, expect, federated, on_loopback, put,
};
use crate::TIMEOUT;
use crate::bootstrap::await_log_line;
use crate::mutual_tls::TestCa;
use crate::test_peer::{FixedReply, TestPeer, identity};

pub(super) const KEYS: [&str; 2] = [
    "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=",
    "T9jncgl9mbLus+baTTa7q7nPSUrXwbDi2dhbtqir37s=",
];
/// The management tokens of `dc1` and `dc2`.
const MANAGEMENT: [&str; 2] = [
    "d1000000-1111-4222-8333-444444444444",
    "d2000000-1111-4222-8333-444444444444",
];

fn start_server(hcl: &str) -> Result<Server> {
    Server::start_with(ServerOptions {
        hcl: format!("{OPEN}\n{hcl}"),
        ..ServerOptions::default()
    })
}

fn join(from: &Server, to: &Server) -> Result<lictor_tests::Response> {
    from.put(
        &format!("/v1/agent/join/{}?wan=1", wan_address(to.node_config())),
        "",
    )
}

/// Starts two datacenters with separate ACLs. `tokens` has further settings for the `tokens` block of each.
fn start_with_acls(federation: &mut Federation, tokens: [&str; 2]) -> Result<()> {
    for (at, (management, tokens)) in MANAGEMENT.into_iter().zip(tokens).enumerate() {
        let tokens =
            format!("tokens {{ initial_management = \"{management}\" agent = \"{management}\" {tokens} }}");
        federation.add_hcl(
            at + 1,
            &format!("acl {{ enabled = true default_policy = \"deny\" {tokens} }}"),
        );
        federation.set_token(at + 1, management);
    }
    federation.start()
}

/// Creates a token with this secret and these rules in a datacenter.
fn create_token(
    federation: &Federation,
    datacenter: usize,
    secret: &str,
    rules: &str,
    is_local: bool,
) -> Result<()> {
    let (server, management) = (federation.server(datacenter, 0), MANAGEMENT[datacenter - 1]);
    let policy = json!({"Name": format!("policy-{secret}"), "Rules": rules});
    put(
        server,
        &format!("/v1/acl/policy?token={management}"),
        policy.to_string(),
    )?;
    let token = json!({"SecretID": secret, "Local": is_local, "Policies": [{"Name": policy["Name"]}]});
    put(
        server,
        &format!("/v1/acl/token?token={management}"),
        token.to_string(),
    )
    .map(drop)
}

fn secret() -> String {
    Uuid::new_v4().to_string()
}

/// Returns a server of the datacenter `name` that the test controls.
fn foreign_peer(name: &str) -> Result<TestPeer> {
    let identity = Identity {
        datacenter: name.to_owned(),
        ..identity("visitor")?
    };
    let peer = TestPeer::new(identity, Security::plaintext(), Arc::<FixedReply>::default())?;
    peer.peers.set_cluster(ClusterId(Uuid::new_v4()));
    Ok(peer)
}

#[test]
fn datacenters_need_the_same_cluster_key() -> Result<()> {
    on_loopback(&[], |_| {
        let with_key = |datacenter: &str, key: &str| {
            start_server(&format!("datacenter = \"{datacenter}\" encrypt = \"{key}\""))
        };
        let (one, same) = (with_key("dc1", KEYS[0])?, with_key("dc2", KEYS[0])?);

        for other in [with_key("dc3", KEYS[1])?, start_server("datacenter = \"dc4\"")?] {
            expect(&join(&one, &other)?, 500, "Failed to join")?;
            expect(&join(&other, &one)?, 500, "Failed to join")?;
        }

        expect(&join(&one, &same)?, 200, "")?;
        await_datacenters(&one, &["dc1", "dc2"])
    })
}

#[test]
fn both_sides_verify_the_name_of_the_others_datacenter() -> Result<()> {
    on_loopback(&[], |_| {
        let ca = TestCa::new()?;
        let one = start_server(&ca.issue(0)?)?;
        // Each impostor claims to be dc2 with a certificate for another name. It must not verify names itself, or it
        // would refuse to start.
        let lax = |hcl: String| hcl.replace("verify_server_hostname = true", "");
        let certificates = [
            ca.issue_in("dc3", "server", 0)?,
            ca.issue_in("dc2", "client", 0)?,
            ca.issue(1)?,
        ];

        for certificate in certificates {
            let impostor = start_server(&format!("datacenter = \"dc2\"\n{}", lax(certificate)))?;
            expect(
                &join(&one, &impostor)?,
                500,
                "no certificate for server.dc2.consul",
            )?;
            expect(
                &join(&impostor, &one)?,
                500,
                "no certificate for server.dc2.consul",
            )?;
        }
        let other_ca = TestCa::new()?;
        let stranger = start_server(&format!(
            "datacenter = \"dc2\"\n{}",
            other_ca.issue_in("dc2", "server", 0)?
        ))?;
        expect(&join(&one, &stranger)?, 500, "Failed to join")?;
        await_datacenters(&one, &["dc1"])?;

        // A server certificate of dc2 must not let its holder join dc1 as a client agent either.
        let mut node_config = lictor_tests::NodeConfig::standalone()?;
        (node_config.name, node_config.retry_join) = (
            "agent".to_owned(),
            vec![lictor_tests::join_address(one.node_config())],
        );
        let _agent = Server::launch(ServerOptions {
            node_config: Some(node_config),
            hcl: format!("{OPEN}\n{}", ca.issue_in("dc2", "server", 0)?),
            client: true,
            ..ServerOptions::default()
        })?;
        await_log_line(&one, &["the certificate of a server of another datacenter"]).map(drop)
    })
}

#[test]
fn wan_port_accepts_no_member_of_the_own_datacenter() -> Result<()> {
    federated(&[1], |federation| {
        let agent = federation.start_client_agent(1, "agent", "")?;
        let response = agent.put(&format!("/v1/agent/join/{}", federation.wan_address(1, 0)), "")?;
        expect(&response, 500, "accepts only servers of other datacenters")
    })
}

#[test]
fn key_rotation_covers_all_datacenters() -> Result<()> {
    on_loopback(&[3, 1, 1], |federation| {
        (1..=3).for_each(|at| federation.add_hcl(at, &format!("{OPEN} encrypt = \"{}\"", KEYS[0])));
        federation.start()?;
        let agent = federation.start_client_agent(2, "agent", "")?;
        let cli = Cli::lictor(federation.server(1, 1))?;

        for (operation, key) in [("-install", KEYS[1]), ("-use", KEYS[1]), ("-remove", KEYS[0])] {
            cli.output(&["keyring", operation, key])?;
            put(&agent, "/v1/kv/a?dc=dc3", operation)?;
        }

        let keyrings = wait_until("the client agent to have the keys", TIMEOUT, || {
            let keyrings = federation.server(3, 0).get("/v1/operator/keyring")?.json()?;
            let keyrings = keyrings.as_array().context("the response is not a list")?.clone();
            let has_only_new_key = |keyring: &Value| keyring["Keys"] == json!({KEYS[1]: keyring["NumNodes"]});
            Ok(keyrings.iter().all(has_only_new_key).then_some(keyrings))
        })?;
        let mut counts: Vec<_> = keyrings
            .iter()
            .map(|ring| format!("{} {} {}", ring["WAN"], ring["Datacenter"], ring["NumNodes"]))
            .collect();
        counts.sort();
        ensure!(
            counts
                == [
                    r#"false "dc1" 3"#,
                    r#"false "dc2" 2"#,
                    r#"false "dc3" 1"#,
                    r#"true "dc3" 5"#
                ],
            "{counts:?}"
        );
        ensure!(
            agent
                .get("/v1/operator/keyring?local-only=true")?
                .json()?
                .as_array()
                .map(Vec::len)
                == Some(1)
        );

        federation.server_mut(3, 0).crash_and_restart()?;
        federation.await_federated()?;
        federation.server_mut(3, 0).kill()?;
        ensure!(
            cli.failure(&["keyring", "-install", KEYS[0]])?
                .1
                .contains("dc3 (LAN) error")
        );
        Ok(())
    })
}

#[test]
fn keyring_reports_different_keys_and_works_once_they_are_the_same() -> Result<()> {
    on_loopback(&[1, 1], |federation| {
        let ca = TestCa::new()?;
        for (at, key) in (1..).zip(KEYS) {
            let tls = ca.issue_in(&format!("dc{at}"), "server", 0)?;
            federation.add_hcl(at, &format!("{OPEN} encrypt = \"{key}\"\n{tls}"));
        }
        federation.start()?;
        let (one, two) = (federation.server(1, 0), federation.server(2, 0));
        expect(&one.get("/v1/operator/keyring")?, 500, "different cluster keys")?;

        let cli = Cli::lictor(two)?;
        for operation in ["-install", "-use"] {
            // dc1 may refuse the request while the keys differ, but each step must still take effect in dc2.
            cli.run(&["keyring", operation, KEYS[0]])?;
        }

        for server in [one, two] {
            expect(&server.get("/v1/operator/keyring")?, 200, KEYS[0])?;
        }
        Ok(())
    })
}

#[test]
fn destination_authorizes_with_its_own_tokens() -> Result<()> {
    on_loopback(&[1, 1], |federation| {
        start_with_acls(federation, ["", ""])?;
        let (agent, holder) = (federation.start_client_agent(1, "agent", "")?, secret());
        create_token(
            federation,
            2,
            &holder,
            r#"key "a" { policy = "write" } session "agent.dc1" { policy = "write" }"#,
            true,
        )?;

        for origin in [&agent, federation.server(1, 0)] {
            put(origin, &format!("/v1/kv/a?dc=dc2&token={holder}"), "1")?;
            let bearer = [("Authorization", &*format!("Bearer {holder}"))];
            expect(
                &origin
                    .client()
                    .request("GET", "/v1/kv/a?raw&dc=dc2", &bearer, b"")?,
                200,
                "1",
            )?;
            expect(
                &origin.get(&format!("/v1/kv/b?dc=dc2&token={holder}"))?,
                403,
                "Permission denied",
            )?;
            expect(
                &origin.get(&format!("/v1/kv/a?dc=dc2&token={}", MANAGEMENT[0]))?,
                403,
                "ACL not found",
            )?;
            expect(
                &origin.get(&format!("/v1/acl/tokens?dc=dc2&token={}", MANAGEMENT[1]))?,
                200,
                &holder,
            )?;
        }
        let (target, body) = (format!("dc2&token={holder}"), json!({"TTL": "1m"}));
        let id = create_session(&agent, &target, &body)?;
        put(&agent, &format!("/v1/session/renew/{id}?dc={target}"), "")?;
        let forged = [("X-Lictor-Origin-Node", "agent")];
        let denied = (federation.server(1, 0).client()).request(
            "PUT",
            &format!("/v1/session/create?dc={target}"),
            &forged,
            br#"{"TTL": "1m"}"#,
        )?;
        expect(&denied, 403, "server-0.dc1")
    })
}

#[test]
fn local_tokens_and_recovery_tokens_never_leave_the_origin() -> Result<()> {
    on_loopback(&[1, 1], |federation| {
        let [local, of_server, of_agent, global] = [(); 4].map(|()| secret());
        start_with_acls(
            federation,
            [
                &format!("agent_recovery = \"{of_server}\" default = \"{local}\""),
                "",
            ],
        )?;
        let agent = federation.start_client_agent(
            1,
            "agent",
            &format!("acl {{ tokens {{ agent_recovery = \"{of_agent}\" }} }}"),
        )?;
        let rules = r#"key_prefix "" { policy = "read" } service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }"#;
        create_token(federation, 1, &local, rules, true)?;
        create_token(federation, 1, &global, rules, false)?;
        // Create the same secrets in dc2. If dc1 leaked one of them, dc2 would accept it, and the test would notice.
        for secret in [&local, &of_server, &of_agent, &global] {
            create_token(federation, 2, secret, rules, false)?;
        }
        let one = federation.server(1, 0);
        let read = |origin: &Server, query: &str, headers: &[(&str, &str)]| {
            origin
                .client()
                .request("GET", &format!("/v1/kv/a?dc=dc2{query}"), headers, b"")
        };

        for (origin, recovery) in [(one, &of_server), (&agent, &of_agent)] {
            expect(&read(origin, &format!("&token={global}"), &[])?, 404, "")?;
            expect(&read(origin, "", &[])?, 403, "anonymous")?;
            for secret in [&local, recovery] {
                expect(&read(origin, &format!("&token={secret}"), &[])?, 403, "anonymous")?;
                expect(
                    &read(
                        origin,
                        &format!("&tok%65n={secret}&token={secret}"),
                        &[("X-Consul-Token", secret)],
                    )?,
                    403,
                    "anonymous",
                )?;
                expect(
                    &read(origin, "", &[("Authorization", &format!("Bearer {secret}"))])?,
                    403,
                    "anonymous",
                )?;
            }
        }
        check_failover_tokens(federation, &agent, &local, &global)
    })
}

#[test]
fn local_token_stays_in_the_origin_also_at_a_follower_that_has_not_applied_it() -> Result<()> {
    on_loopback(&[3, 1], |federation| {
        start_with_acls(federation, ["", ""])?;
        let cluster = federation.cluster(1);
        let leader = cluster.await_leader(&[0, 1, 2])?;

        for follower in cluster.others(leader).into_iter().cycle().take(100) {
            let local = secret();
            let token = json!({"SecretID": local, "Local": true});
            put(
                cluster.server(leader),
                &format!("/v1/acl/token?token={}", MANAGEMENT[0]),
                token.to_string(),
            )?;

            let response = cluster
                .server(follower)
                .get(&format!("/v1/kv/a?dc=dc2&token={local}"))?;

            // dc2 must see an anonymous request. If the secret had reached it, the error would be "ACL not found".
            expect(&response, 403, "anonymous")?;
        }
        let follower = cluster.server(cluster.others(leader)[0]);
        expect(
            &follower.get(&format!("/v1/kv/a?dc=dc2&token={}", MANAGEMENT[1]))?,
            404,
            "",
        )
    })
}

/// Checks which tokens the failover of a prepared query sends to `dc2`, which would accept both `local` and `global`.
fn check_failover_tokens(federation: &Federation, agent: &Server, local: &str, global: &str) -> Result<()> {
    let one = federation.server(1, 0);
    let web = json!({"Node": "n", "Address": "10.2.0.1", "Service": {"Service": "web"}});
    put(
        federation.server(2, 0),
        &format!("/v1/catalog/register?token={}", MANAGEMENT[1]),
        web.to_string(),
    )?;
    for (name, token) in [("callers", ""), ("own", global), ("own-local", local)] {
        let query =
            json!({"Name": name, "Token": token, "Service": {"Service": "web", "Failover": {"NearestN": 1}}});
        let target = format!("/v1/query?token={}", MANAGEMENT[0]);
        expect(
            &one.client()
                .request("POST", &target, &[], query.to_string().as_bytes())?,
            200,
            "ID",
        )?;
    }
    for (name, token, is_visible) in [
        ("callers", global, true),
        ("callers", local, false),
        ("own", local, true),
        ("own-local", global, false),
    ] {
        let result = agent
            .get(&format!("/v1/query/{name}/execute?token={token}"))?
            .text();
        ensure!(
            result.contains("10.2.0.1") == is_visible && result.contains("\"dc2\""),
            "{name}: {result}"
        );
    }
    Ok(())
}

#[test]
fn only_the_default_token_of_the_first_agent_applies() -> Result<()> {
    on_loopback(&[1, 1], |federation| {
        let [of_origin, of_destination, of_agent] = [(); 3].map(|()| secret());
        start_with_acls(
            federation,
            [
                &format!("default = \"{of_origin}\""),
                &format!("default = \"{of_destination}\""),
            ],
        )?;
        for (secret, key) in [
            (&of_origin, "origin"),
            (&of_destination, "destination"),
            (&of_agent, "agent"),
        ] {
            create_token(
                federation,
                2,
                secret,
                &format!("key \"{key}\" {{ policy = \"read\" }}"),
                false,
            )?;
        }
        let with_default = |name: &str, secret: &str| {
            federation.start_client_agent(1, name, &format!("acl {{ tokens {{ default = \"{secret}\" }} }}"))
        };
        let readable = |origin: &Server| -> Result<Vec<&str>> {
            let keys = ["origin", "destination", "agent"]
                .map(|key| Ok((key, origin.get(&format!("/v1/kv/{key}?dc=dc2"))?.status)));
            let keys = keys.into_iter().collect::<Result<Vec<_>>>()?;
            Ok(keys
                .into_iter()
                .filter(|(_, status)| *status == 404)
                .map(|(key, _)| key)
                .collect())
        };

        ensure!(readable(federation.server(1, 0))? == ["origin"]);
        ensure!(readable(&with_default("with", &of_agent)?)? == ["agent"]);
        ensure!(readable(&with_default("without", "")?)?.is_empty());
        Ok(())
    })
}

#[test]
fn another_datacenter_has_none_of_an_agents_exemptions() -> Result<()> {
    on_loopback(&[1, 1, 1], |federation| {
        (1..=3).for_each(|at| federation.add_hcl(at, OPEN));
        federation.add_hcl(2, r#"http_config { block_endpoints = ["/v1/kv/secret"] }"#);
        federation.add_hcl(3, r#"http_config { allow_write_http_from = ["192.0.2.0/24"] }"#);
        federation.start()?;
        let one = federation.server(1, 0);

        expect(&one.get("/v1/kv/secret/a?dc=dc2")?, 403, "Endpoint is blocked")?;
        expect(&one.get("/v1/kv/?recurse&dc=dc2")?, 403, "Endpoint is blocked")?;
        put(one, "/v1/kv/open?dc=dc2", "")?;
        expect(&one.put("/v1/kv/open?dc=dc3", "")?, 403, "Access is restricted")?;
        expect(&one.get("/v1/kv/open?dc=dc3")?, 404, "")?;
        Ok(())
    })
}

#[test]
fn foreign_server_reaches_no_agent_route_no_third_datacenter_and_no_other_name() -> Result<()> {
    federated(&[1, 1], |federation| {
        let (one, peer) = (federation.server(1, 0), foreign_peer("dc7")?);
        let forward = |method, path, headers: &[(&str, &str)], body| {
            peer.forward_from_datacenter(one, method, path, headers, body)
        };

        ensure!(forward("GET", "/v1/kv/a?dc=dc1", &[], "")?.0 == 404);
        ensure!(forward("GET", "/v1/kv/a?dc=dc2", &[], "")? == (500, NO_PATH.to_owned()));
        let in_body = r#"{"Node": "n", "Address": "a", "Datacenter": "dc2"}"#;
        ensure!(forward("PUT", "/v1/catalog/register", &[], in_body)? == (500, NO_PATH.to_owned()));
        for (method, path) in [
            ("GET", "/v1/agent/self"),
            ("GET", "/v1/agent/members"),
            ("PUT", "/v1/agent/leave"),
        ] {
            ensure!(forward(method, path, &[], "")?.0 == 403, "{path}");
        }
        let forged = [
            ("x-lictor-origin-node", "server-0"),
            ("x-lictor-origin-datacenter", "dc2"),
            ("content-type", "application/json"),
        ];
        ensure!(forward("PUT", "/v1/session/create", &forged, r#"{"TTL": "1m"}"#)?.0 == 200);
        await_response(one, "/v1/session/list", 200, "\"server-0.dc7\"")?;

        // Forwarding a request must not have added dc7 to the list of datacenters. Only the discovery RPC (the
        // greeting) does that.
        await_datacenters(one, &["dc1", "dc2"])?;
        let twin = foreign_peer("dc2")?.forward_from_datacenter(one, "GET", "/v1/kv/a", &[], "");
        ensure!(twin.is_err_and(|error| {
            error
                .to_string()
                .contains("another cluster is known as datacenter dc2")
        }));
        Ok(())
    })
}
