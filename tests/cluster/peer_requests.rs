//! The requests that each kind of peer may send, and the keys and certificates that it may obtain.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use lictor_peer::certs::{self, CertKeyPair};
use lictor_peer::{Certificates, ClusterId, Identity, IssuedCertificate, KeyPolicy, Security, TlsPolicy};
use lictor_proto::v1::{AgentCertificateReply, AgentCertificateRequest, AgentHeartbeatReply};
use lictor_tests::{Cluster, Server, join_address, repository_path, wait_until};
use prost::Message as _;
use tokio::io::AsyncWriteExt as _;
use uuid::Uuid;

use crate::TIMEOUT;
use crate::bootstrap::await_log_line;
use crate::mutual_tls::TestCa;
use crate::node_ownership::node_state;
use crate::test_peer::{AGENT_CERTIFICATE, AGENT_LEAVE, FixedReply, TestPeer, identity};
use crate::tls_settings::{ENCRYPT, STRONG, await_root, files, fixture, run};

/// An upper bound on the numbers of RPCs and streams.
const KINDS_END: u16 = 128;
/// A body that no request can be decoded from, so that a request that is served has no effect.
const MALFORMED: &[u8] = b"\xff";
/// The first step of a key roll-out, on agents that use TLS but do not verify names.
const OPTIONAL_KEY: &str =
    "verify_outgoing = true\nencrypt_verify_incoming = false\nencrypt_verify_outgoing = false\n";

/// Returns the certificates of a peer that has the fixture `own`, or no certificate if it is empty.
fn certificates(own: &str) -> Result<Certificates> {
    let own = (!own.is_empty()).then(|| fs::read(fixture(own))).transpose()?;
    let policy = TlsPolicy {
        verify_outgoing: true,
        ..TlsPolicy::default()
    };
    Ok(Certificates::new(
        policy,
        Some(&fs::read(fixture("ca"))?),
        own.as_deref().map(|own| (own, own)),
    )?)
}

fn security(own: &str) -> Result<Security> {
    Ok(Security::plaintext().with_certificates(certificates(own)?))
}

fn with_auto_encrypt(test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    let hcl = format!(
        "{}{STRONG}auto_encrypt {{ allow_tls = true }}\nlog_level = \"debug\"",
        files("ca", "wildcard")
    );
    run(Cluster::new(1, 1)?.with_hcl(&hcl), |cluster| {
        cluster.start()?;
        await_root(cluster.server(0))?;
        test(cluster)
    })
}

/// Returns the requests that the manual's table allows in this column, such as `RPC 60`.
fn documented(column: usize) -> Result<BTreeSet<String>> {
    let page = fs::read_to_string(repository_path("docs/operations/security.md"))?;
    let (_, section) = page
        .split_once("## Requests between agents")
        .context("the table is missing")?;
    let rows = section
        .lines()
        .skip_while(|line| !line.starts_with("| ---"))
        .skip(1);
    let mut allowed = BTreeSet::new();
    for row in rows.take_while(|line| line.starts_with('|')) {
        let cells: Vec<&str> = row.split('|').map(str::trim).skip(2).collect();
        if cells[1 + column] == "yes" {
            let (channel, kinds) = cells[0].split_once(' ').context("a row has no numbers")?;
            allowed.extend(kinds.split(", ").map(|kind| format!("{channel} {kind}")));
        }
    }
    Ok(allowed)
}

/// Sends every RPC and opens every stream. Returns those that the server neither rejected with their connection, nor
/// logged as refused. Many requests have no response, so the log must show the difference.
fn served(server: &Server, peer: &TestPeer, enrolls: bool) -> Result<BTreeSet<String>> {
    let (name, mut delivered) = (&peer.peers.identity().name, BTreeSet::new());
    let address = join_address(server.node_config());
    let call = |kind| {
        if enrolls {
            return peer.call_as_enrollee(server, kind, MALFORMED).is_ok();
        }
        let deadline = std::time::Instant::now() + TIMEOUT;
        peer.runtime
            .block_on(
                peer.peers
                    .call_address(&address, kind, MALFORMED.into(), deadline),
            )
            .is_ok()
    };
    let open = async |kind| {
        let mut stream = peer
            .peers
            .open_bulk_stream(peer.server, kind, MALFORMED)
            .await
            .ok()?
            .into_raw();
        // The server may already have closed the stream.
        let _ = stream.shutdown().await;
        tokio::time::timeout(TIMEOUT, tokio::io::copy(&mut stream, &mut tokio::io::sink()))
            .await
            .ok()
    };
    for kind in 0..KINDS_END {
        delivered.extend(call(kind).then(|| format!("RPC {kind}")));
        delivered.extend(
            peer.runtime
                .block_on(open(kind))
                .map(|_| format!("Stream {kind}")),
        );
    }
    remove_refused(server, name, &mut delivered)?;

    // The transport opens both Raft streams by itself.
    let _runtime = peer.runtime.enter();
    peer.peers.remove(peer.server);
    let rejections = || server.log().matches("rejected inbound peer connection").count();
    let before = rejections();
    peer.peers.set_address(peer.server, &address);
    wait_until("the Raft streams to be accepted or rejected", TIMEOUT, || {
        let log = server.log();
        let is_accepted = |kind: &&str| {
            let parts = ["accepted peer connection", name, kind];
            log.lines()
                .any(|line| parts.iter().all(|part| line.contains(part)))
        };
        let accepted: Vec<&str> = ["Urgent", "Append"].into_iter().filter(is_accepted).collect();
        delivered.extend(
            accepted
                .iter()
                .map(|kind| format!("Raft {}", kind.to_lowercase())),
        );
        Ok((accepted.len() == 2 || rejections() >= before + 6).then_some(()))
    })?;
    peer.peers.remove(peer.server);
    Ok(delivered)
}

/// Removes the requests that the server has logged as refused for the peer `name`.
fn remove_refused(server: &Server, name: &str, delivered: &mut BTreeSet<String>) -> Result<()> {
    // Send a marker request and wait for its log line. All earlier refusals have then been logged too.
    let marker = format!("end-of-{}", Uuid::new_v4());
    server.get(&format!("/v1/kv/{marker}"))?;
    await_log_line(server, &[&marker])?;
    let log = server.log();
    for line in log
        .lines()
        .filter(|line| line.contains("refused peer request") && line.contains(name))
    {
        let (_, request) = line.split_once("channel=").context("the line has no channel")?;
        delivered.remove(&request.replace("Rpc", "RPC").replace("kind=", ""));
    }
    Ok(())
}

#[test]
fn server_of_another_datacenter_is_served_the_requests_in_the_manual() -> Result<()> {
    let ca = TestCa::new()?;
    let hcl = format!("{}\nlog_level = \"debug\"", ca.issue(0)?);
    ca.issue_in("dc2", "server", 0)?;
    let read = |name: &str| fs::read(ca.0.path().join(name));
    let policy = TlsPolicy {
        verify_outgoing: true,
        ..TlsPolicy::default()
    };
    let (certificate, key) = (
        read("dc2-server-consul-0.pem")?,
        read("dc2-server-consul-0-key.pem")?,
    );
    let certificates = Certificates::new(
        policy,
        Some(&read("consul-agent-ca.pem")?),
        Some((&certificate, &key)),
    )?;
    let security = Security::plaintext().with_certificates(certificates);
    run(Cluster::new(1, 1)?.with_hcl(&hcl), |cluster| {
        cluster.start()?;
        let (server, name) = (cluster.server(0), "test-foreign");
        let address = join_address(server.node_config());
        let foreign = Identity {
            datacenter: "dc2".to_owned(),
            ..identity(name)?
        };
        let peer = TestPeer::new(foreign, security.clone(), Arc::<FixedReply>::default())?;
        peer.peers.set_cluster(ClusterId(Uuid::new_v4()));
        let (mut delivered, deadline) = (BTreeSet::new(), std::time::Instant::now() + TIMEOUT);
        peer.runtime.block_on(async {
            let connection = peer.peers.connect_wan(&address).await?;
            for kind in 0..KINDS_END {
                connection.call(kind, MALFORMED.into(), deadline).await?;
                let mut stream = peer.peers.open_wan_stream(&address, kind).await?.1.into_raw();
                // The server may already have closed the stream.
                let _ = stream.shutdown().await;
                let _ = tokio::time::timeout(TIMEOUT, tokio::io::copy(&mut stream, &mut tokio::io::sink()))
                    .await?;
                delivered.extend([format!("RPC {kind}"), format!("Stream {kind}")]);
            }
            anyhow::Ok(())
        })?;
        remove_refused(server, name, &mut delivered)?;
        ensure!(delivered == documented(4)?, "{delivered:?}");

        // A server of another datacenter must not be able to act as a member of this one, whichever datacenter and
        // cluster it claims.
        let cluster_id = peer
            .runtime
            .block_on(peer.peers.connect_wan(&address))?
            .remote()
            .cluster;
        for datacenter in ["dc1", "dc2"] {
            let claimed = Identity {
                datacenter: datacenter.to_owned(),
                ..identity(name)?
            };
            let peer = TestPeer::new(claimed, security.clone(), Arc::<FixedReply>::default())?;
            peer.peers
                .set_cluster(cluster_id.context("the server has no cluster")?);
            let call = peer.runtime.block_on(peer.peers.call_address(
                &address,
                AGENT_LEAVE,
                MALFORMED.into(),
                deadline,
            ));
            ensure!(
                call.is_err_and(|error| error.to_string().contains("part of wrong datacenter")),
                "{datacenter}"
            );
        }
        Ok(())
    })
}

#[test]
fn each_kind_of_peer_is_served_the_requests_in_the_manual() -> Result<()> {
    with_auto_encrypt(|cluster| {
        let server = cluster.server(0);
        let member = TestPeer::connect(server, "probe", security("host")?)?;
        let kinds = [
            ("test-server", security("wildcard")?),
            ("test-agent", security("host")?),
            ("test-enrollee", security("")?),
            ("test-outsider", security("")?),
        ];

        for (column, (name, security)) in kinds.into_iter().enumerate() {
            let mut peer = TestPeer::new(identity(name)?, security, Arc::<FixedReply>::default())?;
            peer.server = member.server;
            peer.peers
                .set_cluster(member.peers.cluster().context("the server has no cluster")?);
            let address = join_address(server.node_config());
            peer.runtime
                .block_on(async { peer.peers.set_rpc_only_address(peer.server, &address) });

            let (served, documented) = (
                served(server, &peer, name == "test-enrollee")?,
                documented(column)?,
            );

            let differences: Vec<_> = served.symmetric_difference(&documented).collect();
            ensure!(differences.is_empty(), "{name}: {differences:?}");
        }
        Ok(())
    })
}

/// Requests a certificate for the node `name`. Returns credentials with it, or the server's refusal.
fn enroll(server: &Server, name: &str) -> Result<Result<Security, String>> {
    let (key, public_key) = certs::generate_key()?;
    let request = AgentCertificateRequest {
        public_key: public_key.into(),
        ..AgentCertificateRequest::default()
    };
    let peer = TestPeer::new(identity(name)?, security("")?, Arc::<FixedReply>::default())?;
    let reply = AgentCertificateReply::decode(peer.call_as_enrollee(
        server,
        AGENT_CERTIFICATE,
        request.encode_to_vec(),
    )?)?;
    if !reply.refusal.is_empty() {
        return Ok(Err(reply.refusal));
    }
    let certificates = certificates("")?;
    certificates.install(IssuedCertificate {
        pair: CertKeyPair {
            certificate: reply.certificate,
            key,
        },
        issuer: reply.issuer,
        server_cas: Vec::new(),
        verify_server_hostname: false,
    })?;
    Ok(Ok(Security::plaintext().with_certificates(certificates)))
}

#[test]
fn auto_encrypt_certificate_is_valid_only_for_its_node() -> Result<()> {
    with_auto_encrypt(|cluster| {
        cluster.set_hcl(&format!("{}auto_encrypt {{ tls = true }}", files("ca", "")));
        let (server, victim) = (cluster.server(0), cluster.start_client_agent("db-1")?);
        victim.create_session("{}")?;
        let before = node_state(server, "db-1")?;
        let node_id = before[0]["Node"]["ID"].as_str().unwrap_or_default().parse()?;

        // Characters that a SPIFFE ID cannot hold must not make two names equal.
        for name in ["web", "db 1", "x/id/db-1"] {
            let security = enroll(server, name)?.map_err(anyhow::Error::msg)?;
            TestPeer::connect(server, name, security.clone())?;
            let refusal = match TestPeer::connect_as(
                server,
                Identity {
                    node_id,
                    ..identity("db-1")?
                },
                security,
            ) {
                Ok(peer) => peer
                    .call(AGENT_LEAVE, peer.own_node().encode_to_vec())
                    .map(|_| String::new())?,
                Err(error) => error.to_string(),
            };

            ensure!(
                node_state(server, "db-1")? == before,
                "{name} deregistered another node"
            );
            ensure!(refusal.contains("was issued to node"), "{refusal}");
        }
        await_log_line(server, &["INFO", "issued a certificate", "node=web"]).map(drop)
    })
}

#[test]
fn certificates_are_limited_per_node_but_not_across_nodes() -> Result<()> {
    with_auto_encrypt(|cluster| {
        let server = cluster.server(0);
        // A window may end during the loop.
        let results = (0..21)
            .map(|_| enroll(server, "web"))
            .collect::<Result<Vec<_>>>()?;
        let refusal = results
            .into_iter()
            .find_map(Result::err)
            .context("no request was refused")?;
        ensure!(refusal.contains("more than 10 certificates"), "{refusal}");

        for node in 0..50 {
            enroll(server, &format!("node-{node}"))?.map_err(anyhow::Error::msg)?;
        }
        Ok(())
    })
}

#[test]
fn agent_takes_keys_only_from_a_server_that_must_prove_one() -> Result<()> {
    for (settings, is_trusted) in [(OPTIONAL_KEY, false), ("verify_outgoing = true\n", true)] {
        run(Cluster::new(1, 1)?, |cluster| {
            let (identity, cluster_id) = (identity("impostor")?, Uuid::new_v4());
            let reply = AgentHeartbeatReply {
                cluster_id: cluster_id.to_string(),
                leader_notified: true,
                keys: vec![Bytes::from(vec![1; 32]), Bytes::from(vec![2; 32])],
                ..AgentHeartbeatReply::default()
            };
            let handler = Arc::new(FixedReply(reply.encode_to_vec().into()));
            let keys = if is_trusted {
                Security::cluster_key(&[1; 32])?
            } else {
                Security::plaintext()
            };
            let policy = KeyPolicy {
                verify_incoming: false,
                verify_outgoing: false,
            };
            let security = keys
                .with_key_policy(policy)
                .with_certificates(certificates("host")?);
            let server = TestPeer::new(identity, security, handler)?;
            server.serve(ClusterId(cluster_id), &join_address(cluster.node_config_mut(0)))?;

            let agent =
                cluster.launch_client_agent("web-1", &format!("{}{ENCRYPT}{settings}", files("ca", "")))?;
            // The agent has processed the first response by the time that it logs this.
            await_log_line(&agent, &["connected to upstream server"])?;

            ensure!(
                agent.log().contains("updated keyring") == is_trusted,
                "{}",
                agent.log()
            );
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn server_sends_no_key_to_a_peer_that_has_only_a_certificate() -> Result<()> {
    run(Cluster::new(2, 2)?, |cluster| {
        for (number, key) in [ENCRYPT, ""].into_iter().enumerate() {
            cluster.set_hcl(&format!("{}{key}{OPTIONAL_KEY}", files("ca", "host")));
            cluster.launch(number)?;
        }
        cluster.await_ready()?;
        let server = cluster.server(0);

        let body = br#"{"Key": "AgICAgICAgICAgICAgICAg=="}"#;
        let text = server
            .client()
            .request("POST", "/v1/operator/keyring", &[], body)?
            .text();

        // The other server would report that it has no keyring if it had received the key.
        ensure!(
            text.contains("only over connections") && !text.contains("No keyring"),
            "{text}"
        );
        for (security, expected) in [
            (Security::plaintext(), 403),
            (Security::cluster_key(&[1; 32])?, 500),
        ] {
            let agent = TestPeer::connect(
                server,
                &format!("web-{expected}"),
                security.with_certificates(certificates("host")?),
            )?;
            let status = agent.forward("GET", "/v1/operator/keyring", "")?;
            ensure!(status == expected, "{status}");
        }
        Ok(())
    })
}
