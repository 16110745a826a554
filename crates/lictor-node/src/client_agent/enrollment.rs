//! The client agent's side of `auto_encrypt`: requests a certificate from a server, and renews it.
//!
//! The certificate and its key are kept only in memory, as in Consul.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_peer::certs::{self, CertKeyPair};
use lictor_peer::{IssuedCertificate, NotSentReason, Peers, RemotePeer, RpcError};
use lictor_proto::v1::{AgentCertificateReply, AgentCertificateRequest};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::SetOnce;

use crate::transport::rpc_kind;

/// Timeout for the request of a certificate.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Initial and maximum interval at which the agent checks whether a renewal is due. Each failure doubles it.
const RENEWAL_INTERVALS: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
/// Minimum age at which a certificate is replaced because a server rejected it.
const REJECTED_MIN_AGE: Duration = Duration::from_secs(5);
/// Upper bound for the validity period that a server reports.
const TTL_MAX: Duration = Duration::from_secs(3650 * 24 * 60 * 60);

/// The contents of a client agent's requests for a certificate.
pub struct EnrollmentOptions {
    /// The DNS names and IP addresses for which the certificate is valid.
    pub names: Vec<String>,
    /// Returns the secret of the ACL token that authorizes a request.
    pub token: Box<dyn Fn() -> String + Send + Sync>,
}

/// Obtains a client agent's certificate, if its policy has `auto_encrypt`.
#[derive(Debug)]
pub(crate) struct Enrollment {
    peers: Peers,
    /// Set shortly after the agent has started. Requests wait for it.
    pub(crate) options: SetOnce<EnrollmentOptions>,
    /// When the current certificate was issued, and when it should be replaced.
    schedule: Mutex<Option<(Instant, Instant)>>,
}

impl fmt::Debug for EnrollmentOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EnrollmentOptions").finish_non_exhaustive()
    }
}

impl Enrollment {
    pub(crate) fn new(peers: Peers) -> Self {
        Self {
            peers,
            options: SetOnce::new(),
            schedule: Mutex::default(),
        }
    }

    /// Sends a heartbeat to `address` over a new connection, after requesting a certificate there if one is due.
    pub(crate) async fn probe(
        &self,
        peers: &Peers,
        address: &str,
        heartbeat: Bytes,
        timeout: Duration,
    ) -> Result<(RemotePeer, Bytes), RpcError> {
        // After a failure, an older certificate or one from the configuration may still be accepted.
        if let Err(error) = self.request_if_due(peers, address).await
            && self.peers.certificates().identity().is_none()
        {
            let text = format!("failed to get a certificate (auto_encrypt): {error}");
            return Err(NotSentReason::Unreachable(text).into());
        }
        let deadline = Instant::now() + timeout;
        let response = peers
            .call_address(address, rpc_kind::AGENT_HEARTBEAT, heartbeat, deadline)
            .await;
        // The servers may have another CA by now, or the certificate has expired while this host was suspended.
        if matches!(&response, Err(RpcError::NotSent(NotSentReason::Rejected(text))) if text.contains("certificate"))
            && let Some((issued, due)) = &mut *self.schedule.lock()
        {
            *due = (*due).min(*issued + REJECTED_MIN_AGE);
        }
        response
    }

    /// Renews the certificate at the address that `upstream` returns. Never returns.
    pub(crate) async fn renew(&self, upstream: impl Fn() -> Option<Arc<str>>) {
        if !self.peers.certificates().policy().auto_encrypt {
            return std::future::pending().await;
        }
        let mut interval = RENEWAL_INTERVALS.0;
        loop {
            tokio::time::sleep(interval).await;
            let Some(address) = upstream() else { continue };
            interval = match self.request_if_due(&self.peers, &address).await {
                Ok(()) => RENEWAL_INTERVALS.0,
                Err(error) => {
                    tracing::warn!(
                        error,
                        "failed to renew the certificate (auto_encrypt); will retry"
                    );
                    (interval * 2).min(RENEWAL_INTERVALS.1)
                }
            };
        }
    }

    async fn request_if_due(&self, peers: &Peers, address: &str) -> Result<(), String> {
        let is_due =
            |schedule: &Option<(Instant, Instant)>| schedule.is_none_or(|(_, due)| due <= Instant::now());
        if !self.peers.certificates().policy().auto_encrypt || !is_due(&self.schedule.lock()) {
            return Ok(());
        }
        let options = self.options.wait().await;
        let (key, public_key) = certs::generate_key().map_err(|error| error.to_string())?;
        let request = AgentCertificateRequest {
            token: (options.token)(),
            public_key: public_key.into(),
            names: options.names.clone(),
        };
        let (body, sent) = (request.encode_to_vec().into(), Instant::now());
        let call = peers.call_as_enrollee(address, rpc_kind::AGENT_CERTIFICATE, body, sent + REQUEST_TIMEOUT);
        let response = call.await.map_err(|error| error.to_string())?;
        let reply = AgentCertificateReply::decode(response).map_err(|error| error.to_string())?;
        if !reply.refusal.is_empty() {
            return Err(reply.refusal);
        }
        let mut schedule = self.schedule.lock();
        // The agent asks several servers at once while it looks for one. The first response wins.
        if !is_due(&schedule) {
            return Ok(());
        }
        let issued = IssuedCertificate {
            pair: CertKeyPair {
                certificate: reply.certificate,
                key,
            },
            issuer: reply.issuer,
            server_cas: reply.server_cas.into_iter().map(Vec::from).collect(),
            verify_server_hostname: reply.verify_server_hostname,
        };
        self.peers
            .certificates()
            .install(issued)
            .map_err(|error| error.to_string())?;
        // Renew after 50 to 80% of the validity period, so that agents that started together spread out.
        let percent = 50 + u32::from(self.peers.identity().raft_id.0.to_le_bytes()[0]) % 31;
        let renew_in = Duration::from_millis(reply.ttl_ms).min(TTL_MAX) * percent / 100;
        *schedule = Some((sent, sent + renew_in));
        tracing::info!(?renew_in, "received a certificate from a server (auto_encrypt)");
        Ok(())
    }
}
