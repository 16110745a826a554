//! Verifying a certificate chain must not panic, and must fail against a CA that has not signed it.
//!
//! The input is a sequence of DER certificates, each after its length as two big-endian bytes. The first is trusted,
//! and the others are the presented chain.

#![no_main]
#![expect(clippy::expect_used, reason = "an invalid fixture should stop the fuzzer")]

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use lictor_net::tls::{ClientVerifier, ExpectedName, ServerVerifier, Trust};
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier as _;

/// A time at which the certificates in the seeds are valid.
const NOW: Duration = Duration::from_secs(1_800_000_000);

/// Trusts a CA that has the name of the seeds' root, but a key that has signed nothing.
static UNRELATED: LazyLock<Arc<ClientVerifier>> = LazyLock::new(|| {
    let pem = include_bytes!("../unrelated-ca.pem");
    ClientVerifier::new(Trust::from_pem(pem).expect("the CA should be valid"))
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let (mut certificates, mut rest) = (Vec::new(), input);
    while let Some((len, tail)) = rest.split_first_chunk()
        && let Some((der, tail)) = tail.split_at_checked(u16::from_be_bytes(*len).into())
    {
        certificates.push(CertificateDer::from(der.to_vec()));
        rest = tail;
    }
    let ([root, leaf, intermediates @ ..], Ok(name)) =
        (&certificates[..], ServerName::try_from("server.dc1.consul"))
    else {
        return;
    };
    let now = UnixTime::since_unix_epoch(NOW);
    let server = ServerVerifier::new(Arc::new(Trust::new([root.clone()])), ExpectedName::Dialed);
    let _ = server.verify_server_cert(leaf, intermediates, &name, &[], now);
    assert!(UNRELATED.verify_client_cert(leaf, intermediates, now).is_err());
});
