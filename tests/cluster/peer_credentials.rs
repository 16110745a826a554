//! The permissions of each credential on the server RPC port, and their end when the credential is removed.

use std::fs;

use anyhow::{Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use lictor_peer::{Certificates, Identity, Security, TlsPolicy};
use lictor_proto::Command;
use lictor_proto::v1::{
    AgentHeartbeat, AgentHeartbeatReply, CheckRow, Deregister, KeyringReply, KeyringRequest, KvDelete,
    NodeRow, Register, ServiceRow, keyring_request,
};
use lictor_tests::{Cluster, join_address, skip, wait_until};
use prost::Message as _;
use serde_json::{Value, json};

use crate::TIMEOUT;
use crate::bootstrap::await_log_line;
use crate::client_agent_acl::{MANAGEMENT_TOKEN, create_token, request_with_token};
use crate::mutual_tls::TestCa;
use crate::node_ownership::{FOREIGN_CHECK_IDS, node_state, with_acl_server};
use crate::test_peer::{AGENT_HEARTBEAT, AGENT_LEAVE, AGENT_TUNNEL, KEYRING, PROPOSE, TestPeer, identity};

const KEY_OFF: &str = "encrypt_verify_incoming = false\nencrypt_verify_outgoing = false";
pub(crate) const CA_FILE: &str = "consul-agent-ca.pem";

/// Returns the credentials of a peer that trusts `trusted` and has the first `role` certificate of `issuer`.
fn certificates(trusted: &TestCa, issuer: &TestCa, role: &str) -> Result<Certificates> {
    let read = |ca: &TestCa, name: &str| fs::read(ca.0.path().join(name));
    let certificate = read(issuer, &format!("dc1-{role}-consul-0.pem"))?;
    let key = read(issuer, &format!("dc1-{role}-consul-0-key.pem"))?;
    let policy = TlsPolicy {
        verify_outgoing: true,
        ..TlsPolicy::default()
    };
    Ok(Certificates::new(
        policy,
        Some(&read(trusted, CA_FILE)?),
        Some((&certificate, &key)),
    )?)
}

pub(crate) fn credentials(trusted: &TestCa, issuer: &TestCa, role: &str) -> Result<Security> {
    Ok(Security::plaintext().with_certificates(certificates(trusted, issuer, role)?))
}

/// Runs a test on `count` servers with certificates. The cluster is then configured with a client certificate.
pub(crate) fn with_certificates(
    count: usize,
    test: impl FnOnce(&mut Cluster, &TestCa) -> Result<()>,
) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let ca = TestCa::new()?;
    let hcl = format!("{}\nlog_level = \"debug\"", ca.issue(0)?);
    Cluster::new(count, count)?.with_hcl(&hcl).run_test(|cluster| {
        cluster.start()?;
        cluster.set_hcl(&ca.issue_for("client", 0)?);
        test(cluster, &ca)
    })
}

fn delete_key() -> Command {
    Command::KvDelete(KvDelete {
        key: Bytes::from_static(b"a"),
        ..KvDelete::default()
    })
}

#[test]
fn only_a_server_certificate_permits_a_forwarded_write() -> Result<()> {
    with_certificates(1, |cluster, ca| {
        let server = cluster.server(0);
        ensure!(server.put("/v1/kv/a", "1")?.is_true());

        for (role, expected) in [("client", 200), ("server", 404)] {
            let peer = TestPeer::connect(server, &format!("{role}-9"), credentials(ca, ca, role)?)?;
            peer.call(PROPOSE, delete_key().to_entry_bytes())?;

            ensure!(server.get("/v1/kv/a")?.status == expected, "{role}");
        }
        Ok(())
    })
}

/// The outsider trusts the cluster's CA, so only the server's verification can end the handshake.
#[test]
fn certificate_from_another_ca_is_refused() -> Result<()> {
    with_certificates(1, |cluster, ca| {
        let (server, other) = (cluster.server(0), TestCa::new()?);
        for role in ["server", "client"] {
            other.issue_for(role, 0)?;
            TestPeer::connect(server, "member", credentials(ca, ca, role)?)?;

            let outsider = TestPeer::connect(server, "outsider", credentials(ca, &other, role)?);

            ensure!(
                outsider.is_err(),
                "a {role} certificate from another CA was accepted"
            );
        }
        Ok(())
    })
}

#[test]
fn client_certificate_cannot_change_the_address_of_a_server() -> Result<()> {
    with_certificates(2, |cluster, ca| {
        let leader = cluster.await_leader(&[0, 1])?;
        let (leader, follower) = (cluster.server(leader), cluster.server(1 - leader));
        let peers = leader.get("/v1/status/peers")?.json()?;
        let raft_id = TestPeer::connect(follower, "web-1", credentials(ca, ca, "client")?)?.server;

        let Err(error) = TestPeer::connect_as(
            leader,
            Identity {
                raft_id,
                ..identity(follower.node())?
            },
            credentials(ca, ca, "client")?,
        ) else {
            bail!("the leader accepted the follower's Raft ID from a client certificate");
        };

        ensure!(
            error.to_string().contains("presents the Raft ID of a server"),
            "{error}"
        );
        ensure!(leader.put("/v1/kv/a", "1")?.is_true());
        ensure!(leader.get("/v1/status/peers")?.json()? == peers);
        Ok(())
    })
}

#[test]
fn compromised_agent_cannot_change_other_nodes_or_keys() -> Result<()> {
    with_certificates(1, |cluster, ca| {
        let (server, victim) = (cluster.server(0), cluster.start_client_agent("kafka")?);
        victim.create_session("{}")?;
        ensure!(server.put("/v1/kv/a", "1")?.is_true());
        let before = node_state(server, "kafka")?;

        // The catalog folds the Kelvin sign to `k`.
        for name in ["web-1", "kafka", "\u{212a}afka"] {
            let agent = TestPeer::connect(server, name, credentials(ca, ca, "client")?)?;
            let other_name = NodeRow {
                node: "kafka".to_owned(),
                ..agent.own_node()
            };
            let other_id = NodeRow {
                id: before[0]["Node"]["ID"].as_str().unwrap_or_default().to_owned(),
                ..agent.own_node()
            };
            for node in [other_name, other_id] {
                agent.propose_as_agent(Command::Register(Box::new(Register {
                    node: Some(node.clone()),
                    ..Register::default()
                })))?;
                agent.propose_as_agent(Command::Deregister(Deregister {
                    node: node.node.clone(),
                    ..Deregister::default()
                }))?;
                agent.call(AGENT_LEAVE, node.encode_to_vec())?;
            }
            agent.propose_as_agent(delete_key())?;

            ensure!(
                node_state(server, "kafka")? == before,
                "agent {name} changed another node"
            );
            ensure!(
                server.get("/v1/kv/a")?.status == 200,
                "agent {name} deleted a key"
            );
            ensure!(
                agent.open(AGENT_TUNNEL)?.is_some() == (name == "web-1"),
                "tunnel of {name}"
            );
        }
        Ok(())
    })
}

#[test]
fn agent_cannot_sync_a_reserved_check_id_with_the_token_of_a_service() -> Result<()> {
    with_acl_server(|cluster| {
        let server = cluster.server(0);
        let (token, _) = create_token(server, "web", r#"service "web" { policy = "write" }"#)?;
        let agent = TestPeer::connect(server, "web-1", Security::plaintext())?;
        let service = ServiceRow {
            node: "web-1".to_owned(),
            id: "web".to_owned(),
            service: "web".to_owned(),
            ..ServiceRow::default()
        };

        for id in ["_service_maintenance:web"].into_iter().chain(FOREIGN_CHECK_IDS) {
            let check = CheckRow {
                node: "web-1".to_owned(),
                check_id: id.to_owned(),
                service_id: "web".to_owned(),
                ..CheckRow::default()
            };
            let register = Register {
                node: Some(agent.own_node()),
                service: Some(service.clone()),
                checks: vec![check],
                ..Register::default()
            };
            agent.propose_with_token(&token, Command::Register(Box::new(register)))?;

            let checks = request_with_token(
                server,
                MANAGEMENT_TOKEN,
                "GET",
                "/v1/health/checks/web",
                &Value::Null,
            )?
            .json()?;
            ensure!(
                checks[0]["CheckID"] == "_service_maintenance:web" && checks[1].is_null(),
                "{id}: {checks}"
            );
        }
        Ok(())
    })
}

#[test]
fn removing_a_ca_closes_the_connections_that_relied_on_it() -> Result<()> {
    with_certificates(1, |cluster, ca| {
        let (server, old_ca) = (cluster.server(0), TestCa::new()?);
        old_ca.issue_for("client", 0)?;
        let (file, pem) = (
            ca.0.path().join(CA_FILE),
            fs::read_to_string(ca.0.path().join(CA_FILE))?,
        );
        let trust = |pem: String| {
            fs::write(&file, pem)?;
            ensure!(server.put("/v1/agent/reload", "")?.status == 200);
            Ok(())
        };
        trust(fs::read_to_string(old_ca.0.path().join(CA_FILE))? + &pem)?;
        let old = TestPeer::connect(server, "web-1", credentials(ca, &old_ca, "client")?)?;
        let new = TestPeer::connect(server, "web-2", credentials(ca, ca, "client")?)?;
        let (mut old_tunnel, mut new_tunnel) = (old.open_tunnel()?, new.open_tunnel()?);
        old.call(AGENT_HEARTBEAT, Bytes::new())?;

        trust(pem)?;

        ensure!(!old.is_open(&mut old_tunnel)?, "the tunnel outlived its CA");
        wait_until("the RPC connection to be closed", TIMEOUT, || {
            Ok(old.call(AGENT_HEARTBEAT, Bytes::new()).err().map(drop))
        })?;
        ensure!(
            new.is_open(&mut new_tunnel)?,
            "a tunnel that relies on another CA was closed"
        );

        // The dialing side also closes its connections when it no longer trusts the server's CA.
        new.peers
            .certificates()
            .reload(&certificates(&old_ca, ca, "client")?);
        ensure!(!new.is_open(&mut new_tunnel)?);
        wait_until("the outbound RPC connection to be closed", TIMEOUT, || {
            Ok(new.call(AGENT_HEARTBEAT, Bytes::new()).err().map(drop))
        })
    })
}

#[test]
fn removing_a_cluster_key_closes_the_tunnels_that_relied_on_it() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let key = |byte: u8| STANDARD.encode([byte; 32]);
    let cluster = Cluster::new(1, 1)?.with_hcl(&format!("encrypt = \"{}\"", key(1)));
    cluster.run_test(|cluster| {
        cluster.start()?;
        let server = cluster.server(0);
        let agent = TestPeer::connect(server, "web-1", Security::cluster_key(&[1; 32])?)?;
        let mut tunnel = agent.open_tunnel()?;

        for (method, byte) in [("POST", 2), ("PUT", 2), ("DELETE", 1)] {
            ensure!(agent.is_open(&mut tunnel)?);
            let body = json!({"Key": key(byte)}).to_string();
            let response = server
                .client()
                .request(method, "/v1/operator/keyring", &[], body.as_bytes())?;
            ensure!(response.status == 200, "{}", response.text());
        }

        ensure!(
            !agent.is_open(&mut tunnel)?,
            "the tunnel outlived its cluster key"
        );
        Ok(())
    })
}

#[test]
fn peer_without_the_cluster_key_cannot_obtain_it() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let hcl = format!(
        "encrypt = \"{}\"\nencrypt_verify_incoming = false",
        STANDARD.encode([1; 32])
    );
    Cluster::new(1, 1)?.with_hcl(&hcl).run_test(|cluster| {
        cluster.start()?;
        for (security, expected) in [(Security::cluster_key(&[1; 32])?, 1), (Security::plaintext(), 0)] {
            let peer = TestPeer::connect(cluster.server(0), &format!("web-{expected}"), security)?;
            let heartbeat = AgentHeartbeat {
                node: Some(peer.own_node()),
                ..AgentHeartbeat::default()
            };
            let list = KeyringRequest {
                operation: Some(keyring_request::Operation::List(true)),
            };

            let reply = AgentHeartbeatReply::decode(peer.call(AGENT_HEARTBEAT, heartbeat.encode_to_vec())?)?;
            let listed = KeyringReply::decode(peer.call(KEYRING, list.encode_to_vec())?)?;

            ensure!(!reply.servers.is_empty());
            ensure!((reply.keys.len(), listed.keys.len()) == (expected, expected));
        }
        Ok(())
    })
}

#[test]
fn stored_cluster_key_stays_in_force_without_encrypt() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("encrypt.hcl");
    let encrypt = format!("encrypt = \"{}\"\n", STANDARD.encode([1; 32]));
    fs::write(&file, &encrypt)?;
    Cluster::new(2, 1)?.run_test(|cluster| {
        let server_address = join_address(cluster.node_config_mut(0));
        for number in 0..2 {
            cluster.node_config_mut(number).retry_join = vec![server_address.clone(); number];
            cluster.launch_with(number, |options| {
                options.args = vec![format!("-config-file={}", file.display())];
                options.client = number == 1;
            })?;
        }
        cluster.await_ready()?;
        // Restarts the server and the client agent, and returns whether the server accepts a peer without a key.
        let restart = |cluster: &mut Cluster, config: &str| -> Result<bool> {
            fs::write(&file, config)?;
            for number in 0..2 {
                cluster.server_mut(number).crash_and_restart()?;
            }
            Ok(TestPeer::connect(cluster.server(0), "outsider", Security::plaintext()).is_ok())
        };

        ensure!(
            !restart(cluster, "ui = false")?,
            "removing encrypt opened the cluster"
        );
        for number in 0..2 {
            await_log_line(cluster.server(number), &["WARN", "using the stored keyring"])?;
        }
        ensure!(restart(
            cluster,
            &format!("disable_keyring_file = true\n{KEY_OFF}")
        )?);
        for number in 0..2 {
            fs::remove_file(cluster.server(number).data_dir().join("KEYRING"))?;
        }
        ensure!(!restart(
            cluster,
            &format!("{encrypt}disable_keyring_file = true")
        )?);
        ensure!(!cluster.server(0).data_dir().join("KEYRING").exists());
        ensure!(restart(cluster, KEY_OFF)?);
        Ok(())
    })
}
