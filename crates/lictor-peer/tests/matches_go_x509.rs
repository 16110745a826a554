//! Compares the verification of certificate chains with Go's `crypto/x509`, on cases from `go-reference`.

#![expect(clippy::unwrap_used, reason = "an unreadable fixture should fail the test")]

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lictor_net::tls::{ClientVerifier, ExpectedName, ServerVerifier, Trust};
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier as _;

/// The time at which Go verified the chains.
const NOW: Duration = Duration::from_secs(1_800_000_000);

struct Case<'a> {
    is_server: bool,
    verdict: &'a str,
    features: &'a str,
    roots: Vec<CertificateDer<'static>>,
    chain: Vec<CertificateDer<'static>>,
}

impl<'a> Case<'a> {
    fn parse(line: &'a str) -> Self {
        let [usage, verdict, features, roots, chain] =
            line.split('\t').collect::<Vec<_>>().try_into().unwrap();
        let decode = |list: &str| {
            list.split(' ')
                .map(|text| STANDARD.decode(text).unwrap().into())
                .collect()
        };
        Self {
            is_server: usage == "server",
            verdict,
            features,
            roots: decode(roots),
            chain: decode(chain),
        }
    }

    fn verify(&self, trust: Trust) -> Result<(), rustls::Error> {
        let (now, leaf, intermediates) = (UnixTime::since_unix_epoch(NOW), &self.chain[0], &self.chain[1..]);
        if !self.is_server {
            return ClientVerifier::new(trust)
                .verify_client_cert(leaf, intermediates, now)
                .map(drop);
        }
        let (verifier, name) = (
            ServerVerifier::new(Arc::new(trust), ExpectedName::Any),
            ServerName::try_from("a").unwrap(),
        );
        verifier
            .verify_server_cert(leaf, intermediates, &name, &[], now)
            .map(drop)
    }

    fn has(&self, feature: &str) -> bool {
        self.features.split(' ').any(|own| own.ends_with(feature))
    }
}

/// Returns the recorded cases, or the many more that `make x509` has generated.
fn records() -> String {
    let recorded = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/go_x509_results.tsv");
    std::fs::read_to_string(std::env::var("X509_RECORDS").as_deref().unwrap_or(recorded)).unwrap()
}

#[test]
fn configured_cas_accept_the_same_chains_as_go() {
    let records = records();
    let (mut accepted, mut differences) = (0, Vec::new());
    for case in records.lines().map(Case::parse) {
        let result = case.verify(Trust::new(case.roots.clone()));

        accepted += usize::from(result.is_ok());
        // The documented difference: name constraints are not evaluated for a leaf that is itself a CA.
        let may_be_stricter = case.has("leaf:ca") && case.has("leaf:names") && case.has("name-constraint");
        if result.is_ok() != (case.verdict == "ok") && !(result.is_err() && may_be_stricter) {
            differences.push(format!(
                "{}: Go: {}, Lictor: {result:?}",
                case.features, case.verdict
            ));
        }
    }

    let total = records.lines().count();
    assert!(
        differences.is_empty(),
        "{} of {total} differ: {:#?}",
        differences.len(),
        &differences[..differences.len().min(20)]
    );
    assert!(
        (total / 4..total * 3 / 4).contains(&accepted),
        "{accepted} of {total} were accepted"
    );
}

#[test]
fn system_roots_accept_no_leaf_that_needs_the_fallback() {
    let records = records();
    let cases = records
        .lines()
        .map(Case::parse)
        .filter(|case| case.verdict == "ok");
    let (unusual, usual): (Vec<_>, Vec<_>) =
        cases.partition(|case| case.has("leaf:v1") || case.has("leaf:ca"));
    let is_accepted = |case: &Case<'_>| case.verify(Trust::system(case.roots.clone())).is_ok();

    assert!(!unusual.is_empty() && !unusual.iter().any(is_accepted));
    assert!(usual.iter().any(is_accepted));
}
