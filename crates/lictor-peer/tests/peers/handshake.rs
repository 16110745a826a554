//! Tests which peers the handshake accepts and rejects.

use lictor_net::tls::CertificateFileError;
use lictor_peer::certs::{self, CaParams, CertKeyPair, CertRequest, CertUsage};
use lictor_peer::{Certificates, NotSentReason, Role, RpcError, Security, SecurityError, TlsPolicy};

use crate::roles::policy;
use crate::test_server::{ECHO, TestServerConfig};

pub(crate) fn key(byte: u8) -> Security {
    Security::cluster_key(&[byte; 32]).unwrap()
}

pub(crate) fn new_ca() -> CertKeyPair {
    let params = CaParams {
        common_name: "Test CA",
        days: 1,
        permitted_domains: &[],
    };
    certs::create_ca(&params).unwrap()
}

fn certificate(ca_pair: &CertKeyPair, name: &str) -> CertKeyPair {
    let request = CertRequest {
        usage: CertUsage::Server,
        names: &[name.to_owned()],
        addresses: &[],
        days: 1,
    };
    certs::issue(ca_pair, &request).unwrap()
}

pub(crate) fn server_security(ca_pair: &CertKeyPair, datacenter: &str) -> Security {
    let own = certificate(ca_pair, &format!("server.{datacenter}.consul"));
    let (ca, own_certificate, own_key) = (
        ca_pair.certificate.as_bytes(),
        own.certificate.as_bytes(),
        own.key.as_bytes(),
    );
    let policy = TlsPolicy {
        server_name: format!("server.{datacenter}.consul"),
        ..policy("ih")
    };
    load(policy, ca, own_certificate, own_key).unwrap()
}

fn load(policy: TlsPolicy, ca: &[u8], own: &[u8], key: &[u8]) -> Result<Security, SecurityError> {
    let certificates = Certificates::new(policy, Some(ca), Some((own, key)))?;
    certificates.check_server_name()?;
    Ok(Security::plaintext().with_certificates(certificates))
}

#[tokio::test]
async fn servers_connect_in_every_security_mode() {
    let ca_pair = new_ca();
    let modes = [
        [Security::plaintext(), Security::plaintext()],
        [key(1), key(1)],
        [server_security(&ca_pair, "dc1"), server_security(&ca_pair, "dc1")],
    ];
    for [one, other] in modes {
        let (a, mut b) = (
            TestServerConfig::secured(1, one).start().await,
            TestServerConfig::secured(2, other).start().await,
        );
        a.connect_to(&b);

        assert_eq!(a.call(b.id, ECHO, b"call").await.unwrap(), "call");
        a.peers.send_raft(b.id, true, "urgent".into()).unwrap();
        assert_eq!(b.raft_message().await, (a.id, "urgent".into()));
        a.peers.send_raft(b.id, false, "append".into()).unwrap();
        assert_eq!(b.raft_message().await, (a.id, "append".into()));
        let (remote, response) = a.echo_once(b.address).await.unwrap();
        assert_eq!(
            (&remote.identity, &response[..]),
            (b.peers.identity(), &b"hello"[..])
        );
        assert!(a.peers.health_of(b.id).unwrap().connected);
    }
}

#[tokio::test]
async fn different_cluster_key_is_rejected_with_a_reason() {
    let (a, b) = (
        TestServerConfig::secured(1, key(1)).start().await,
        TestServerConfig::secured(2, key(2)).start().await,
    );

    let text = a.expect_rejection(b.address).await;

    assert_eq!(text, "the peer uses a different cluster key");
}

#[tokio::test]
async fn certificate_from_another_ca_is_rejected_with_a_reason() {
    let a = TestServerConfig::secured(1, server_security(&new_ca(), "dc1"))
        .start()
        .await;
    let b = TestServerConfig::secured(2, server_security(&new_ca(), "dc1"))
        .start()
        .await;

    let text = a.expect_rejection(b.address).await;

    assert!(text.contains("certificate"), "{text}");
}

#[tokio::test]
async fn certificate_with_the_wrong_name_is_rejected_in_both_directions() {
    let ca_pair = new_ca();
    let b = TestServerConfig::secured(2, server_security(&ca_pair, "dc1"))
        .start()
        .await;
    // This certificate is from the same CA, but for the servers of another datacenter.
    let a = TestServerConfig::secured(1, server_security(&ca_pair, "dc2"))
        .start()
        .await;

    let from_a = a.expect_rejection(b.address).await;
    let from_b = b.expect_rejection(a.address).await;

    for text in [from_a, from_b] {
        assert!(text.contains("certificate"), "{text}");
    }
}

#[test]
fn invalid_credentials_are_rejected_at_construction() {
    let ca_pair = new_ca();
    let client = certificate(&ca_pair, "client.dc1.consul");
    let (ca, own, own_key) = (
        ca_pair.certificate.as_bytes(),
        client.certificate.as_bytes(),
        client.key.as_bytes(),
    );

    let wrong_name = load(policy("ih"), ca, own, own_key);
    let no_certificate = load(policy("ih"), ca, own_key, own_key);
    let no_key = load(policy("ih"), ca, own, own);
    let other_key = load(policy("ih"), ca, own, ca_pair.key.as_bytes());
    let short = Security::cluster_key(&[0; 15]);

    assert!(matches!(
        other_key,
        Err(SecurityError::File(CertificateFileError::KeyMismatch))
    ));
    assert!(matches!(wrong_name, Err(SecurityError::Certificate(_))));
    assert!(matches!(
        no_certificate,
        Err(SecurityError::File(CertificateFileError::Pem {
            expected: "certificate",
            ..
        }))
    ));
    assert!(matches!(
        no_key,
        Err(SecurityError::File(CertificateFileError::Pem {
            expected: "private key",
            ..
        }))
    ));
    assert!(matches!(
        short,
        Err(SecurityError::ShortKey { len_bytes: 15, .. })
    ));
}

#[tokio::test]
async fn mismatched_security_modes_are_rejected() {
    let (a, b) = (
        TestServerConfig::new(1).start().await,
        TestServerConfig::secured(2, key(1)).start().await,
    );

    let text = a.expect_rejection(b.address).await;
    assert!(
        text.contains("this server uses plaintext, the peer uses a cluster key"),
        "{text}"
    );
    let text = b.expect_rejection(a.address).await;
    assert!(
        text.contains("this server uses a cluster key, the peer uses plaintext"),
        "{text}"
    );
}

#[tokio::test]
async fn mismatched_clusters_and_datacenters_are_rejected() {
    let mut config = TestServerConfig::new(2);
    config.cluster = Some(2);
    let (a, b) = (TestServerConfig::new(1).start().await, config.start().await);
    let mut config = TestServerConfig::new(3);
    config.datacenter = "dc2";
    let c = config.start().await;

    let text = a.expect_rejection(b.address).await;
    assert!(
        text.contains("different clusters: lictor-2 belongs to cluster"),
        "{text}"
    );
    let text = a.expect_rejection(c.address).await;
    assert!(
        text.contains(
            "different datacenters: lictor-3 is in dc2, but lictor-1 is part of wrong datacenter 'dc1'"
        ),
        "{text}"
    );
}

#[tokio::test]
async fn unjoined_server_is_limited_to_one_shot_rpcs() {
    let mut config = TestServerConfig::new(2);
    config.cluster = None;
    let (a, mut b) = (TestServerConfig::new(1).start().await, config.start().await);

    let (remote, _) = b.echo_once(a.address).await.unwrap();
    assert_eq!(remote.cluster, a.peers.cluster());
    assert_eq!(a.echo_once(b.address).await.unwrap().0.cluster, None);
    a.connect_to(&b);
    let error = a.call(b.id, ECHO, b"x").await.unwrap_err();
    let refused =
        NotSentReason::Rejected("rejected by peer: lictor-2 has not joined a cluster yet".to_owned());
    assert_eq!(error, RpcError::NotSent(refused));

    b.peers.set_cluster(a.peers.cluster().unwrap());
    b.connect_to(&a);

    a.call_until_reached(b.id).await;
    while a.peers.send_raft(b.id, true, "now".into()).is_err() {
        tokio::task::yield_now().await;
    }
    assert_eq!(b.raft_message().await.1, "now");
}

#[tokio::test]
async fn handler_can_reject_a_node_name() {
    let mut config = TestServerConfig::new(2);
    config.rejected_name = Some("lictor-1");
    let (a, b) = (TestServerConfig::new(1).start().await, config.start().await);

    assert_eq!(
        a.expect_rejection(b.address).await,
        "rejected by peer: the name lictor-1 is taken"
    );
}

#[tokio::test]
async fn dialing_own_address_is_detected() {
    let a = TestServerConfig::new(1).start().await;

    let error = a.echo_once(a.address).await.unwrap_err();

    assert_eq!(error, RpcError::NotSent(NotSentReason::SelfConnection));
}

#[tokio::test]
async fn unexpected_server_at_the_peer_address_is_rejected() {
    let (a, b) = (
        TestServerConfig::new(1).start().await,
        TestServerConfig::new(2).start().await,
    );
    let third = lictor_proto::RaftId(3);
    a.peers.set_address(third, &b.address.to_string());

    let error = a.call(third, ECHO, b"x").await.unwrap_err();

    let text = error.to_string();
    assert!(text.contains("the address belongs to server lictor-2"), "{text}");
}

#[tokio::test]
async fn rpc_to_a_closed_port_is_not_sent() {
    let a = TestServerConfig::new(1).start().await;
    // The socket does not listen, and keeps other tests from listening on its port.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();

    let error = a.echo_once(socket.local_addr().unwrap()).await.unwrap_err();

    assert!(
        matches!(error, RpcError::NotSent(NotSentReason::Unreachable(_))),
        "{error:?}"
    );
}

/// A client agent certificate permits RPCs, but not the streams that are reserved for servers.
#[tokio::test]
async fn client_agent_certificate_does_not_grant_the_server_role() {
    let ca_pair = new_ca();
    let own = certificate(&ca_pair, "client.dc1.consul");
    let agent = load(
        policy("cih"),
        ca_pair.certificate.as_bytes(),
        own.certificate.as_bytes(),
        own.key.as_bytes(),
    );
    let a = TestServerConfig::secured(1, agent.unwrap()).start().await;
    let b = TestServerConfig::secured(2, server_security(&ca_pair, "dc1"))
        .start()
        .await;

    a.peers.set_rpc_only_address(b.id, &b.address.to_string());
    assert_eq!(a.call(b.id, ECHO, b"call").await.unwrap(), "call");
    assert_eq!(b.handler.last_role(), Some(Role::Agent));
    b.peers.set_rpc_only_address(a.id, &a.address.to_string());
    assert!(
        b.call(a.id, ECHO, b"back").await.is_err(),
        "a client agent certificate must not be accepted as a server certificate"
    );
    a.peers.remove(b.id);
    a.connect_to(&b);
    // The queue of a stream accepts messages until its first handshake has failed.
    let refused = async {
        while a.peers.send_raft(b.id, true, bytes::Bytes::new())
            != Err(lictor_peer::RaftSendError::Unreachable)
        {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    let refused = tokio::time::timeout(crate::test_server::TEST_TIMEOUT, refused).await;
    refused.expect("a client agent must not open a Raft stream");
}
