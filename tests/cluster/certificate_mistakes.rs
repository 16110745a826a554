//! Mistakes with certificates and TLS settings, which must neither open nor stop a cluster.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use lictor_peer::{Certificates, Security, TlsPolicy};
use lictor_tests::{Cluster, Response, Server, free_port, run_binary, wait_until};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    date_time_ymd,
};
use tempfile::TempDir;

use crate::TIMEOUT;
use crate::bootstrap::await_log_line;
use crate::test_peer::TestPeer;
use crate::tls_settings::{ENCRYPT, STRONG, await_write, run};

/// A change to the parameters of a valid certificate.
type Change = fn(&mut CertificateParams);
const VALID: Change = |_| {};
const EXPIRED: Change = |params| params.not_after = date_time_ymd(2001, 1, 1);
const NOT_YET_VALID: Change = |params| params.not_before = date_time_ymd(3000, 1, 1);

struct Ca(CertifiedIssuer<'static, KeyPair>);

impl Ca {
    fn new(name: &str, change: Change) -> Result<Self> {
        let mut params = Self::params(name);
        change(&mut params);
        Ok(Self(CertifiedIssuer::self_signed(params, KeyPair::generate()?)?))
    }

    fn params(name: &str) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    }

    /// Returns a server certificate, followed by its key.
    fn issue(&self, change: Change) -> Result<String> {
        let (mut params, key) = (
            CertificateParams::new(["server.dc1.consul".to_owned()])?,
            KeyPair::generate()?,
        );
        change(&mut params);
        Ok(params.signed_by(&key, &self.0)?.pem() + &key.serialize_pem())
    }

    /// Like [`Self::issue`], through an intermediate CA to which `change` applies.
    fn issue_indirectly(&self, change: Change) -> Result<String> {
        let mut params = Self::params("intermediate");
        change(&mut params);
        let issuer = Self(CertifiedIssuer::signed_by(params, KeyPair::generate()?, &self.0)?);
        Ok(issuer.issue(VALID)? + &issuer.0.pem())
    }

    /// Returns the credentials of a peer that trusts this CA, and has the certificate `own`.
    fn security(&self, own: &str) -> Result<Security> {
        let (policy, own) = (
            TlsPolicy {
                verify_outgoing: true,
                ..TlsPolicy::default()
            },
            own.as_bytes(),
        );
        let certificates = Certificates::new(policy, Some(self.0.pem().as_bytes()), Some((own, own)))?;
        Ok(Security::plaintext().with_certificates(certificates))
    }
}

/// The files that all servers of a test share: `ca.pem`, `own.pem` and `tls.hcl`.
struct Files(TempDir);

impl Files {
    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, text: &str) -> Result<()> {
        Ok(fs::write(self.path(name), text)?)
    }

    fn configure(&self, settings: &str) -> Result<()> {
        let (ca, own) = (self.path("ca.pem"), self.path("own.pem"));
        let (ca, own) = (ca.display(), own.display());
        self.write(
            "tls.hcl",
            &format!("ca_file = \"{ca}\"\ncert_file = \"{own}\"\nkey_file = \"{own}\"\n{settings}"),
        )
    }
}

/// Starts `count` servers that have a certificate from the test's CA, and also trust `other_cas`.
fn with_servers(
    count: usize,
    (settings, other_cas): (&str, &str),
    test: impl FnOnce(&mut Cluster, &Ca, &Files) -> Result<()>,
) -> Result<()> {
    let (ca, files) = (Ca::new("current", VALID)?, Files(tempfile::tempdir()?));
    files.write("ca.pem", &(other_cas.to_owned() + &ca.0.pem()))?;
    files.write("own.pem", &ca.issue(VALID)?)?;
    files.configure(settings)?;
    run(Cluster::new(count, count)?, |cluster| {
        for number in 0..count {
            let argument = format!("-config-file={}", files.path("tls.hcl").display());
            cluster.launch_with(number, |options| options.args = vec![argument])?;
        }
        cluster.await_ready()?;
        test(cluster, &ca, &files)
    })
}

fn reload(server: &Server) -> Result<Response> {
    server.put("/v1/agent/reload", "")
}

fn ensure_reload_fails(server: &Server, reason: &str) -> Result<()> {
    let response = reload(server)?;
    ensure!(
        response.status == 500 && response.text().contains(reason),
        "{reason}: {} {}",
        response.status,
        response.text()
    );
    Ok(())
}

/// Returns the seconds until the expiry of this kind of certificate.
fn expiry(agent: &Server, kind: &str) -> Result<f64> {
    let page = agent.get("/v1/agent/metrics?format=prometheus")?.text();
    let series = format!("lictor_tls_certificate_expiry_seconds{{certificate=\"{kind}\"}} ");
    let value = page.lines().find_map(|line| line.strip_prefix(&series));
    Ok(value.with_context(|| format!("no expiry for {kind}"))?.parse()?)
}

#[test]
fn reload_of_an_unusable_certificate_is_rejected_and_the_cluster_keeps_running() -> Result<()> {
    with_servers(3, (STRONG, ""), |cluster, ca, files| {
        let (own, unknown) = (
            fs::read_to_string(files.path("own.pem"))?,
            Ca::new("unknown", VALID)?,
        );
        let server_only: Change =
            |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        for (certificate, trusted, reason) in [
            (ca.issue(EXPIRED)?, ca, "expired on"),
            (ca.issue(NOT_YET_VALID)?, ca, "not valid until"),
            (ca.issue(server_only)?, ca, "clientAuth"),
            (unknown.issue(VALID)?, ca, "no CA in ca_file"),
            (own.clone(), &unknown, "no CA in ca_file"),
        ] {
            files.write("own.pem", &certificate)?;
            files.write("ca.pem", &trusted.0.pem())?;

            for number in 0..3 {
                ensure_reload_fails(cluster.server(number), reason)?;
            }

            for number in 0..3 {
                TestPeer::connect(cluster.server(number), "web-1", ca.security(&own)?)?;
                await_write(cluster.server(number))?;
            }
        }
        files.write("tls.hcl", "ui = false")?;
        ensure_reload_fails(cluster.server(0), "stay in force")
    })
}

#[test]
fn reload_checks_the_certificate_of_a_server_that_bootstraps_alone_or_verifies_nothing() -> Result<()> {
    let unnamed: Change = |params| params.subject_alt_names.clear();
    for (settings, change, reason) in [
        (STRONG, unnamed, "server.dc1.consul"),
        ("", EXPIRED, "expired on"),
    ] {
        with_servers(1, (settings, ""), |cluster, ca, files| {
            files.write("own.pem", &ca.issue(change)?)?;

            ensure_reload_fails(cluster.server(0), reason)?;
            ensure!(expiry(cluster.server(0), "internal_rpc")? > 0.0);
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn server_with_an_expired_certificate_reloads_unless_it_would_lose_a_ca() -> Result<()> {
    with_servers(1, (STRONG, ""), |cluster, ca, files| {
        files.write("own.pem", &ca.issue(EXPIRED)?)?;
        let (server, other) = (cluster.server_mut(0), Ca::new("other", VALID)?);
        server.kill()?;
        server.relaunch()?;
        server.await_ready()?;

        files.write("ca.pem", &other.0.pem())?;
        ensure_reload_fails(server, "expired on")?;
        files.write("ca.pem", &(ca.0.pem() + &other.0.pem()))?;
        ensure!(reload(server)?.status == 200);
        Ok(())
    })
}

#[test]
fn reload_checks_only_the_validity_of_an_https_certificate() -> Result<()> {
    with_servers(
        1,
        (&format!("ports {{ https = {} }}", free_port()?), ""),
        |cluster, _, files| {
            let (server, public) = (cluster.server(0), Ca::new("public", VALID)?);

            files.write("own.pem", &public.issue(EXPIRED)?)?;
            ensure_reload_fails(server, "expired on")?;
            files.write("own.pem", &public.issue_indirectly(EXPIRED)?)?;
            ensure_reload_fails(server, "issuer in cert_file expired on")?;
            files.write("own.pem", &public.issue_indirectly(VALID)?)?;

            ensure!(reload(server)?.status == 200);
            Ok(())
        },
    )
}

#[test]
fn automatic_reload_is_repeated_when_the_missing_ca_arrives() -> Result<()> {
    with_servers(
        1,
        (&format!("{STRONG}auto_reload_config = true"), ""),
        |cluster, ca, files| {
            let (server, next) = (cluster.server(0), Ca::new("next", VALID)?);
            let own = next.issue(VALID)?;
            files.write("own.pem", &own)?;
            await_log_line(server, &["ERROR", "failed to reload", "no CA in ca_file"])?;

            files.write("ca.pem", &(ca.0.pem() + &next.0.pem()))?;

            wait_until("the server to use the new certificate", TIMEOUT, || {
                Ok(TestPeer::connect(server, "web-1", next.security(&own)?)
                    .ok()
                    .map(drop))
            })
        },
    )
}

#[test]
fn reload_that_changes_a_verify_setting_still_removes_a_ca_and_says_what_it_skipped() -> Result<()> {
    let old = Ca::new("old", VALID)?;
    with_servers(1, (STRONG, &old.0.pem()), |cluster, ca, files| {
        let (server, security) = (cluster.server(0), ca.security(&old.issue(VALID)?)?);
        TestPeer::connect(server, "web-1", security.clone())?;
        files.write("ca.pem", &ca.0.pem())?;
        files.configure("verify_incoming = true\nverify_outgoing = true")?;

        let output = run_binary(&["reload", &format!("-http-addr={}", server.http_addr())])?;

        ensure!(
            TestPeer::connect(server, "web-2", security).is_err(),
            "the removed CA is still trusted"
        );
        let warning = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success() && warning.contains("verify_server_hostname"),
            "{warning}"
        );
        Ok(())
    })
}

#[test]
fn weaker_authentication_prevents_startup_unless_it_is_announced() -> Result<()> {
    let (hostname, unstored_key) = (
        "verify_server_hostname = true",
        format!("{ENCRYPT}disable_keyring_file = true"),
    );
    for (before, weaker, announced) in [
        (
            hostname,
            Some("verify_outgoing = true"),
            "verify_outgoing = true\nverify_server_hostname = false",
        ),
        (hostname, None, "verify_server_hostname = false"),
        (
            STRONG,
            Some("verify_incoming = true\nverify_outgoing = true"),
            "verify_incoming = true\nverify_outgoing = false\nverify_server_hostname = false",
        ),
        // A `false` that a more specific key overrode announces nothing.
        (
            "verify_incoming = false\nverify_incoming_rpc = true\nverify_outgoing = true",
            Some("verify_incoming = false\nverify_outgoing = true"),
            "verify_outgoing = true\ntls { internal_rpc { verify_incoming = false } }",
        ),
        (
            "verify_outgoing = false\ntls { internal_rpc { verify_outgoing = true } }",
            Some("verify_outgoing = false"),
            "tls { internal_rpc { verify_outgoing = false } }",
        ),
        (
            STRONG,
            Some(&*format!("{hostname}\n{ENCRYPT}")),
            "verify_incoming = false\nverify_server_hostname = true",
        ),
        (
            &format!("{hostname}\nverify_outgoing = false"),
            Some("verify_outgoing = false"),
            "verify_server_hostname = false",
        ),
        (&unstored_key, None, "encrypt_verify_incoming = false"),
        (
            ENCRYPT,
            Some("disable_keyring_file = true"),
            "disable_keyring_file = true\nencrypt_verify_incoming = false",
        ),
    ] {
        with_servers(1, (before, ""), |cluster, _, files| {
            let server = cluster.server_mut(0);
            match weaker {
                Some(settings) => files.configure(settings)?,
                None => files.write("tls.hcl", "ui = false")?,
            }
            server.kill()?;
            server.relaunch()?;

            ensure!(
                server.await_ready().is_err(),
                "{before:?} was replaced by {weaker:?}"
            );
            await_log_line(server, &["refusing to start with weaker authentication"])?;
            files.configure(announced)?;
            server.relaunch()?;
            server.await_ready()
        })?;
    }
    Ok(())
}

#[test]
fn chain_that_ends_in_an_unusable_ca_is_refused_but_the_bundle_works() -> Result<()> {
    let cases: [(Change, &str); 4] = [
        (EXPIRED, "has expired"),
        (NOT_YET_VALID, "is not valid yet"),
        (
            |params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)),
            "path length",
        ),
        (
            |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning],
            "extended key usage",
        ),
    ];
    let unusable = cases
        .iter()
        .enumerate()
        .map(|(at, (change, _))| Ca::new(&at.to_string(), *change));
    let unusable = unusable.collect::<Result<Vec<_>>>()?;
    let bundle: String = unusable.iter().map(|ca| ca.0.pem()).collect();
    with_servers(1, (STRONG, &bundle), |cluster, ca, _| {
        let server = cluster.server(0);
        let member = TestPeer::connect(server, "web-1", ca.security(&ca.issue_indirectly(VALID)?)?)?;
        let mut tunnel = member.open_tunnel()?;

        for (other, (_, reason)) in unusable.iter().zip(cases) {
            let refusal =
                TestPeer::connect(server, "web-2", ca.security(&other.issue_indirectly(VALID)?)?).err();
            let refusal = refusal
                .with_context(|| format!("accepted: {reason}"))?
                .to_string();
            ensure!(refusal.contains(reason), "{refusal}");
        }

        ensure!(reload(server)?.status == 200 && member.is_open(&mut tunnel)?);
        ensure!(expiry(server, "internal_rpc_ca")? < 0.0);
        Ok(())
    })
}

#[test]
fn expiry_metric_covers_the_certificates_of_auto_encrypt() -> Result<()> {
    const DAY: f64 = 86_400.0;
    with_servers(
        1,
        (&format!("{STRONG}auto_encrypt {{ allow_tls = true }}"), ""),
        |cluster, _, _| {
            // This agent has no files, and gets the server's CAs with its certificate.
            cluster.set_hcl("auto_encrypt { tls = true }");
            let agent = cluster.start_client_agent("web-1")?;

            ensure!((2.9 * DAY..=3.0 * DAY).contains(&expiry(&agent, "auto_encrypt")?));
            for member in [&agent, cluster.server(0)] {
                ensure!((3649.0 * DAY..=3650.0 * DAY).contains(&expiry(member, "auto_encrypt_ca")?));
                ensure!(expiry(member, "internal_rpc_ca")? > 0.0);
            }
            Ok(())
        },
    )
}
