//! Tests the role that each credential gets under each combination of the `verify_*` settings.

use std::time::{Duration, Instant};

use lictor_peer::certs::{self, AgentCertRequest, CertKeyPair};
use lictor_peer::{Certificates, IssuedCertificate, KeyPolicy, Role, Security, TlsPolicy, Weakness};

use crate::handshake::{key, new_ca};
use crate::test_server::{ECHO, TEST_TIMEOUT, TestServer, TestServerConfig};

/// Reads a file that `tests/certificates/generate.sh` has made.
fn fixture(name: &str) -> Vec<u8> {
    std::fs::read(format!(
        "{}/../../tests/certificates/{name}.pem",
        env!("CARGO_MANIFEST_DIR")
    ))
    .unwrap()
}

/// Returns a policy with the settings in `flags`: `verify_`(i)`ncoming`, (o)`utgoing`, `server_`(h)`ostname`, and
/// (a)`uto_encrypt`. It is a server's unless `flags` has a `c`.
pub(crate) fn policy(flags: &str) -> TlsPolicy {
    TlsPolicy {
        is_server: !flags.contains('c'),
        verify_incoming: flags.contains('i'),
        verify_outgoing: flags.contains(['o', 'h']),
        verify_server_hostname: flags.contains('h'),
        auto_encrypt: flags.contains('a'),
        server_name: "server.dc1.consul".to_owned(),
        check_server_name: None,
    }
}

/// Loads the CAs `ca` and the certificate `own`, either of which may be empty.
fn load(flags: &str, ca: &str, own: &str) -> Certificates {
    let [ca, own] = [ca, own].map(|name| (!name.is_empty()).then(|| fixture(name)));
    Certificates::new(policy(flags), ca.as_deref(), own.as_deref().map(|own| (own, own))).unwrap()
}

fn tls(flags: &str, own: &str) -> Security {
    Security::plaintext().with_certificates(load(flags, "ca", own))
}

fn tls_and_key(flags: &str, own: &str, byte: u8) -> Security {
    key(byte).with_certificates(load(flags, "ca", own))
}

async fn start(client: Security, server: Security) -> (TestServer, TestServer) {
    let client = TestServerConfig::secured(1, client).start().await;
    (client, TestServerConfig::secured(2, server).start().await)
}

/// Returns the role that `server` grants to `client`, or `None` if either side rejects the other.
async fn role(client: Security, server: Security) -> Option<Role> {
    let (client, server) = start(client, server).await;
    client.echo_once(server.address).await.ok()?;
    server.handler.last_role()
}

#[tokio::test]
async fn role_follows_from_the_certificate_and_the_verify_settings() {
    let (server, agent) = (Some(Role::Server), Some(Role::Agent));
    for (own, expected) in [
        ("wildcard", [server, server, server, server]),
        ("any-usage", [server, server, server, server]),
        ("ca-as-leaf", [server, server, server, server]),
        ("server-usage", [server, None, server, None]),
        ("host", [server, server, agent, agent]),
        ("v1", [server, server, agent, agent]),
        ("v1-intermediate", [server, server, agent, agent]),
        ("consul-server", [server, None, agent, None]),
        ("self-signed", [server, None, agent, None]),
        ("", [server, None, agent, None]),
    ] {
        for (flags, expected) in ["o", "io", "h", "ih"].into_iter().zip(expected) {
            assert_eq!(
                role(tls("o", own), tls(flags, "wildcard")).await,
                expected,
                "{own} at {flags}"
            );
        }
    }
}

#[tokio::test]
async fn server_needs_a_name_only_with_verify_server_hostname() {
    for (own, has_name) in [
        ("wildcard", true),
        ("server-usage", true),
        ("host", false),
        ("v1", false),
    ] {
        assert!(role(tls("co", ""), tls("", own)).await.is_some(), "{own}");
        assert_eq!(
            role(tls("ch", ""), tls("", own)).await.is_some(),
            has_name,
            "{own}"
        );
        assert_eq!(
            load("h", "ca", own).check_server_name().is_ok(),
            has_name,
            "{own}"
        );
    }
    let error = load("h", "ca", "v1").check_server_name().unwrap_err().to_string();
    assert!(
        error.contains("X.509 version 1 has no subject alternative names"),
        "{error}"
    );
}

#[tokio::test]
async fn self_signed_certificate_and_those_of_consul_tls_pass_all_checks() {
    for (ca, own) in [("self-signed", "self-signed"), ("consul-ca", "consul-server")] {
        let security = || Security::plaintext().with_certificates(load("ih", ca, own));

        assert_eq!(role(security(), security()).await, Some(Role::Server), "{own}");
    }
}

#[tokio::test]
async fn certificates_can_be_issued_from_a_ca_of_consul_or_openssl() {
    for name in ["consul-ca", "self-signed"] {
        let pem = String::from_utf8(fixture(name)).unwrap();
        let ca = CertKeyPair {
            certificate: pem.clone(),
            key: pem,
        };

        let security = || crate::handshake::server_security(&ca, "dc1");

        assert_eq!(role(security(), security()).await, Some(Role::Server), "{name}");
    }
}

#[tokio::test]
async fn invalid_chains_are_rejected_in_both_directions() {
    for fault in [
        "expired",
        "sha1",
        "issuer",
        "issued-by-leaf",
        "issued-by-v1",
        "path-length",
        "key-usage",
        "key-usage-v3",
        "name-constraint",
        "critical-extension",
        "usage",
    ] {
        let own = format!("bad-{fault}");

        assert_eq!(
            role(tls("o", &own), tls("i", "host")).await,
            None,
            "client: {fault}"
        );
        assert_eq!(
            role(tls("o", "host"), tls("", &own)).await,
            None,
            "server: {fault}"
        );
    }
}

#[tokio::test]
async fn peer_without_tls_is_accepted_unless_verify_incoming_is_set() {
    for (flags, expected) in [("o", Some(Role::Server)), ("h", Some(Role::Agent)), ("i", None)] {
        assert_eq!(
            role(Security::plaintext(), tls(flags, "wildcard")).await,
            expected,
            "{flags}"
        );
        assert_eq!(
            role(key(1), tls_and_key(flags, "wildcard", 1)).await,
            expected,
            "{flags}"
        );
        // A server that has its certificate, but no `verify_*` setting yet, uses it when it must.
        let upgraded = role(tls("", "wildcard"), tls(flags, "wildcard")).await;
        assert_eq!(upgraded, Some(Role::Server), "{flags}");
    }
    assert_eq!(role(tls("o", "host"), Security::plaintext()).await, None);
    assert_eq!(role(tls_and_key("o", "host", 1), key(1)).await, None);
}

#[tokio::test]
async fn certificates_bypass_the_cluster_key_only_with_the_strongest_settings() {
    for flags in ["", "o", "i", "h", "ih"] {
        let is_waived = flags == "ih";
        for (client, is_accepted) in [
            (tls_and_key("h", "wildcard", 1), true),
            (tls_and_key("h", "wildcard", 2), is_waived),
            (tls("h", "wildcard"), is_waived),
        ] {
            assert_eq!(
                role(client, tls_and_key(flags, "wildcard", 1)).await.is_some(),
                is_accepted,
                "{flags}"
            );
        }
    }
    // A certificate of any name does not make its holder a server for an agent that has a key.
    assert_eq!(role(tls_and_key("co", "", 1), tls("", "host")).await, None);
    assert!(
        role(tls_and_key("co", "", 1), tls_and_key("", "host", 1))
            .await
            .is_some()
    );
}

#[tokio::test]
async fn removing_a_key_closes_a_certificate_connection_that_proved_it() {
    let (client, mut server) = start(tls_and_key("o", "", 1), tls_and_key("o", "host", 1)).await;
    client.connect_to(&server);
    let _stream = client.peers.open_bulk_stream(server.id, 1, &[]).await.unwrap();
    let (_, _, mut accepted) = server.bulk.recv().await.unwrap();

    let replace = |keys: &mut Vec<Vec<u8>>| {
        *keys = vec![vec![2; 32]];
        Ok::<_, lictor_peer::SecurityError>(())
    };
    server.peers.update_keys(replace).unwrap();

    let read = tokio::time::timeout(TEST_TIMEOUT, accepted.reader.read()).await;
    assert!(read.unwrap().is_err());
}

#[tokio::test]
async fn each_step_of_enabling_encryption_connects_to_its_neighbours() {
    let step = |step: usize| match step {
        0 => Security::plaintext(),
        _ => key(1).with_key_policy(KeyPolicy {
            verify_outgoing: step >= 2,
            verify_incoming: step >= 3,
        }),
    };
    for (client, server) in (0..4).flat_map(|client| (0..4).map(move |server| (client, server))) {
        let is_refused = matches!((client, server), (0, 3) | (2 | 3, 0));

        assert_eq!(
            role(step(client), step(server)).await.is_none(),
            is_refused,
            "{client} to {server}"
        );
    }
}

/// Returns a certificate from `auto_encrypt` that has the servers' name.
fn issued(ca: &CertKeyPair) -> CertKeyPair {
    let (key, public_key) = certs::generate_key().unwrap();
    let request = AgentCertRequest {
        node: "lictor-1",
        datacenter: "dc1",
        public_key: &public_key,
        names: &["server.dc1.consul".to_owned()],
        ttl: Duration::from_secs(3600),
    };
    let certificate = certs::issue_to_agent(ca, &request).unwrap();
    CertKeyPair { certificate, key }
}

#[tokio::test]
async fn auto_encrypt_certificate_never_identifies_a_server() {
    let (ca, own) = (new_ca(), fixture("wildcard"));
    let pair = issued(&ca);
    let both_cas = [fixture("ca"), ca.certificate.clone().into_bytes()].concat();
    for flags in ["", "o", "i", "io", "h", "ih"] {
        for is_in_ca_file in [false, true] {
            let agent = load("cao", "ca", "");
            let certificate = IssuedCertificate {
                pair: pair.clone(),
                issuer: ca.certificate.clone(),
                server_cas: Vec::new(),
                verify_server_hostname: false,
            };
            agent.install(certificate).unwrap();
            let mut server = load(flags, "ca", "wildcard");
            server.set_agent_ca(&ca.certificate).unwrap();
            if is_in_ca_file {
                server = Certificates::new(policy(flags), Some(&both_cas), Some((&own, &own))).unwrap();
            }
            let [agent, server] = [agent, server].map(|own| Security::plaintext().with_certificates(own));

            assert_eq!(
                role(agent, server).await,
                Some(Role::Agent),
                "{flags} {is_in_ca_file}"
            );
        }
    }
    for flags in ["co", "ch"] {
        let identity = Some((pair.certificate.as_bytes(), pair.key.as_bytes()));
        let impostor = Certificates::new(policy(""), None, identity).unwrap();
        let victim = Certificates::new(policy(flags), Some(&both_cas), None).unwrap();
        let [victim, impostor] = [victim, impostor].map(|own| Security::plaintext().with_certificates(own));

        let (victim, impostor) = start(victim, impostor).await;

        assert!(
            victim
                .expect_rejection(impostor.address)
                .await
                .contains("auto_encrypt"),
            "{flags}"
        );
    }
}

#[tokio::test]
async fn enrollment_needs_allow_tls_and_the_cluster_key() {
    let without_ca = || Security::plaintext().with_certificates(load("cao", "", ""));
    for (client, server, expected) in [
        (tls("cah", ""), tls("iha", "wildcard"), Some(Role::Enrollee)),
        (without_ca(), tls("iha", "wildcard"), Some(Role::Enrollee)),
        (
            tls_and_key("cah", "", 1),
            tls_and_key("iha", "wildcard", 1),
            Some(Role::Enrollee),
        ),
        (tls("cah", ""), tls("ih", "wildcard"), None),
        (tls("cah", ""), tls_and_key("iha", "wildcard", 1), None),
        (tls("cao", ""), tls("a", "self-signed"), None),
        (Security::plaintext(), tls("a", "wildcard"), None),
    ] {
        let (client, server) = start(client, server).await;
        let (address, deadline) = (server.address.to_string(), Instant::now() + TEST_TIMEOUT);

        let response = client
            .peers
            .call_as_enrollee(&address, ECHO, "a".into(), deadline)
            .await;

        assert_eq!(response.ok().and(server.handler.last_role()), expected);
    }
    // Only the request for a certificate may go to a server that is not verified.
    assert_eq!(role(without_ca(), tls("a", "wildcard")).await, None);
}

#[test]
fn weakness_names_the_peers_that_can_act_as_a_server() {
    let (required, optional) = (
        KeyPolicy::default(),
        KeyPolicy {
            verify_incoming: false,
            verify_outgoing: true,
        },
    );
    for (flags, key, expected) in [
        ("ih", None, None),
        ("h", Some(required), None),
        ("", Some(required), Some(Weakness::KeyHolders)),
        ("co", None, None),
        ("h", None, Some(Weakness::AnyoneAsAgent)),
        ("io", None, Some(Weakness::CertificateHolders)),
        ("io", Some(required), Some(Weakness::CertificateAndKeyHolders)),
        ("o", Some(required), Some(Weakness::KeyHolders)),
        ("o", None, Some(Weakness::Anyone)),
        ("", Some(optional), Some(Weakness::Anyone)),
    ] {
        assert_eq!(policy(flags).weakness(key), expected, "{flags} {key:?}");
        assert_eq!(
            expected.and_then(|weakness| Weakness::parse(weakness.as_str())),
            expected
        );
    }
}
