//! The certificates that an agent presents and trusts. They change on a reload, and through `auto_encrypt`.

use std::sync::Arc;

use parking_lot::RwLock;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, Error};
use tokio_util::sync::CancellationToken;

use crate::certs::{self, CertKeyPair};
use crate::error::SecurityError;
use crate::policy::TlsPolicy;
use lictor_net::tls::{self, ExpectedName, Trust, Usage};

/// An agent's certificates and the policy for using them. Clones share the same certificates. The default has none.
///
/// As a [`ResolvesServerCert`], it supplies the certificate from `auto_encrypt`, once there is one.
#[derive(Debug, Clone, Default)]
pub struct Certificates {
    policy: Arc<TlsPolicy>,
    current: Arc<RwLock<Arc<CertificateSet>>>,
}

/// A certificate from `auto_encrypt`, and the issuing server's settings.
#[derive(Debug)]
pub struct IssuedCertificate {
    /// The certificate and its private key.
    pub pair: CertKeyPair,
    /// The certificate of the CA that issued it, as PEM.
    pub issuer: String,
    /// The CAs that the server trusts, in DER.
    pub server_cas: Vec<Vec<u8>>,
    /// Whether the server has `verify_server_hostname` set.
    pub verify_server_hostname: bool,
}

/// The TLS settings of health checks with `enable_agent_tls_for_checks`.
#[derive(Debug, Clone)]
pub struct CheckTls {
    /// The CAs to trust instead of the system's, if the agent has any.
    pub trust: Option<Arc<Trust>>,
    /// The certificate to present, if the agent has one.
    pub identity: Option<Arc<CertifiedKey>>,
    /// The name to expect if the check sets none.
    pub server_name: String,
}

/// An immutable version of the certificates.
#[derive(Debug, Clone, Default)]
pub(crate) struct CertificateSet {
    /// The CAs of the CA file, together and one by one.
    pub(crate) trust: Arc<Trust>,
    cas: Vec<TrustedCa>,
    /// The CA of `auto_encrypt`. It never identifies a server.
    agent_ca: Option<(TrustedCa, String)>,
    /// The certificate from the configuration.
    pub(crate) configured: Option<Arc<CertifiedKey>>,
    /// The certificate from `auto_encrypt`.
    issued: Option<Arc<CertifiedKey>>,
    /// Whether the server that issued it has `verify_server_hostname` set.
    issuer_verifies_hostname: bool,
    /// Cancelled when this agent's certificate is replaced.
    pub(crate) replaced: CancellationToken,
    /// The number of times that this agent's certificate was replaced.
    pub(crate) epoch: u64,
}

#[derive(Debug, Clone)]
struct TrustedCa {
    /// Contains only this CA.
    trust: Arc<Trust>,
    /// Cancelled when the CA is no longer trusted.
    removed: CancellationToken,
}

/// The meaning of a verified certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CertificateKind {
    /// The certificate is valid for the servers' name.
    Server,
    /// The certificate is valid for the servers of another datacenter, and has no name in this datacenter.
    ForeignServer,
    /// The certificate has any other name.
    Other,
    /// The certificate comes from `auto_encrypt`.
    Issued,
}

impl Certificates {
    /// Loads the CA certificates, and this agent's certificate chain and private key, all from PEM text.
    ///
    /// # Errors
    ///
    /// Returns an error if an input is invalid, or if `policy` verifies host names and its server name is not one.
    pub fn new(
        policy: TlsPolicy,
        cas: Option<&[u8]>,
        identity: Option<(&[u8], &[u8])>,
    ) -> Result<Self, SecurityError> {
        let mut set = CertificateSet::default();
        set.set_trust(Arc::new(
            cas.map(Trust::from_pem).transpose()?.unwrap_or_default(),
        ));
        set.configured = identity
            .map(|(chain, key)| tls::key_pair(chain, key))
            .transpose()?;
        let certificates = Self {
            policy: Arc::new(policy),
            current: Arc::new(RwLock::new(Arc::new(set))),
        };
        certificates.expected_name()?;
        Ok(certificates)
    }

    /// Returns the policy, which does not change while the agent runs.
    pub fn policy(&self) -> &TlsPolicy {
        &self.policy
    }

    /// Checks that agents with the same policy would accept this server's certificate as a server's.
    ///
    /// # Errors
    ///
    /// Returns [`SecurityError::Certificate`] if host names are verified and the certificate lacks the servers' name.
    pub fn check_server_name(&self) -> Result<(), SecurityError> {
        let (current, name) = (self.current(), self.expected_name()?);
        let (true, ExpectedName::Fixed(name), Some(own)) = (self.policy.is_server, name, &current.configured)
        else {
            return Ok(());
        };
        tls::verify_name(own.end_entity_cert()?, &name).map_err(|error| {
            SecurityError::Certificate(format!("{error}; check the settings datacenter and domain"))
        })
    }

    /// Checks that peers with the same policy and CAs would accept this agent's certificate now. The issuer of a
    /// client agent's certificate is not checked, because only the servers need to trust it.
    pub fn check_accepted_by_peers(&self) -> Result<(), SecurityError> {
        let current = self.current();
        let Some(own) = current.configured.as_ref().filter(|_| self.is_own_in_use()) else {
            return Ok(());
        };
        tls::check_not_expired(own)?;
        if !self.policy.is_server || !self.policy.is_enabled() || !current.has_cas() {
            return Ok(());
        }
        let as_client = self.policy.verify_incoming.then_some(Usage::Client);
        for usage in [Usage::Server].into_iter().chain(as_client) {
            let reason = match self.identify(Some(&own.cert), usage) {
                Ok((CertificateKind::Server | CertificateKind::ForeignServer | CertificateKind::Other, _)) => continue,
                Ok((CertificateKind::Issued, _)) => {
                    "it is a client agent certificate from auto_encrypt".to_owned()
                }
                Err(Error::InvalidCertificate(
                    CertificateError::UnknownIssuer | CertificateError::BadSignature,
                )) => "no CA in ca_file has issued it; use the cluster's CA, or add its CA to ca_file on all agents first".to_owned(),
                Err(Error::InvalidCertificate(CertificateError::InvalidPurpose)) => {
                    "its extended key usage must include serverAuth, and with verify_incoming also clientAuth"
                        .to_owned()
                }
                Err(Error::InvalidCertificate(CertificateError::Expired | CertificateError::NotValidYet)) => {
                    "an intermediate CA in cert_file has expired, or is not valid yet".to_owned()
                }
                Err(Error::General(reason)) => reason,
                Err(error) => error.to_string(),
            };
            return Err(SecurityError::Unusable(format!(
                "other agents would reject the certificate: {reason}"
            )));
        }
        Ok(())
    }

    /// Checks that [`Self::reload`] would not cut this agent off. `newer` must have the same policy.
    ///
    /// # Errors
    ///
    /// Returns the reason if `newer` lacks a file that is in use, or if peers would reject it. A reload that keeps
    /// the certificate and all CAs cannot make matters worse, and always passes.
    pub fn check_reload(&self, newer: &Self) -> Result<(), SecurityError> {
        let (old, new) = (self.current(), newer.current());
        let has_lost_file =
            old.configured.is_some() && new.configured.is_none() || old.has_cas() && !new.has_cas();
        let enrolls = self.policy.auto_encrypt && !self.policy.is_server;
        if self.policy.is_enabled() && !enrolls && has_lost_file {
            let text =
                "ca_file or cert_file was removed, but the verify_ settings stay in force until a restart";
            return Err(SecurityError::Unusable(text.to_owned()));
        }
        let [old_chain, new_chain] = [&old, &new].map(|set| set.configured.as_ref().map(|pair| &pair.cert));
        let keeps_cas = old
            .trust
            .certificates()
            .iter()
            .all(|ca| new.trust.certificates().contains(ca));
        if old_chain == new_chain && keeps_cas {
            return Ok(());
        }
        // A server that bootstraps alone may have started without the name.
        if self.check_server_name().is_ok() {
            newer.check_server_name()?;
        }
        newer.check_accepted_by_peers()
    }

    /// Switches to the certificate and CAs of `newer`, and keeps the policy. If the certificate changes, connections
    /// reconnect gracefully. Connections whose peer authenticated through a removed CA are closed.
    pub fn reload(&self, newer: &Self) {
        let newer = newer.current();
        self.update(|set| {
            set.configured.clone_from(&newer.configured);
            // A client agent without a CA file keeps the CAs that came with its certificate.
            if self.policy.is_server || !self.policy.auto_encrypt || !newer.cas.is_empty() {
                set.set_trust(Arc::clone(&newer.trust));
            }
        });
    }

    /// Makes a client agent present a certificate from `auto_encrypt`. An agent without CAs adopts the server's.
    ///
    /// # Errors
    ///
    /// Returns an error and changes nothing if a certificate is invalid or does not match the key.
    pub fn install(&self, issued: IssuedCertificate) -> Result<(), SecurityError> {
        let pair = tls::key_pair(issued.pair.certificate.as_bytes(), issued.pair.key.as_bytes())?;
        self.set_agent_ca(&issued.issuer)?;
        self.update(|set| {
            set.issued = Some(pair);
            set.issuer_verifies_hostname = issued.verify_server_hostname;
            if set.cas.is_empty() {
                set.set_trust(Arc::new(Trust::new(
                    issued.server_cas.into_iter().map(Into::into),
                )));
            }
        });
        Ok(())
    }

    /// Trusts the CA of `auto_encrypt`, given as PEM, to identify client agents. It replaces any earlier one.
    ///
    /// # Errors
    ///
    /// Returns an error if `pem` contains no certificate.
    pub fn set_agent_ca(&self, pem: &str) -> Result<(), SecurityError> {
        let certificate =
            CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|_| tls::CertificateFileError::Pem {
                expected: "certificate",
                input: "the CA of auto_encrypt",
            })?;
        self.update(|set| {
            if set.agent_ca.as_ref().is_none_or(|(_, known)| known != pem) {
                let old = set
                    .agent_ca
                    .replace((TrustedCa::new(certificate), pem.to_owned()));
                old.inspect(|(old, _)| old.removed.cancel());
            }
        });
        Ok(())
    }

    /// Returns the certificate of the CA of `auto_encrypt` as PEM, once this agent knows it.
    pub fn agent_ca(&self) -> Option<String> {
        self.current().agent_ca.as_ref().map(|(_, pem)| pem.clone())
    }

    /// Returns the trusted CAs, without that of `auto_encrypt`.
    pub fn trust(&self) -> Arc<Trust> {
        Arc::clone(&self.current().trust)
    }

    /// Returns the certificate and key that this agent presents to servers.
    pub fn identity(&self) -> Option<Arc<CertifiedKey>> {
        self.current().identity().cloned()
    }

    /// Returns the earliest expiry in each kind of certificate that secures connections between agents, in Unix
    /// seconds. The kinds are `internal_rpc`, `internal_rpc_ca`, `auto_encrypt` and `auto_encrypt_ca`.
    pub fn expiries(&self) -> Vec<(&'static str, i64)> {
        let current = self.current();
        let kinds = [
            (
                "internal_rpc",
                current.configured.as_ref().map(|pair| &pair.cert[..]),
            ),
            ("internal_rpc_ca", Some(current.trust.certificates())),
            ("auto_encrypt", current.issued.as_ref().map(|pair| &pair.cert[..])),
            (
                "auto_encrypt_ca",
                current.agent_ca.as_ref().map(|(ca, _)| ca.trust.certificates()),
            ),
        ];
        let is_in_use = |kind| self.policy.is_enabled() || kind == "internal_rpc" && self.is_own_in_use();
        let in_use = kinds.into_iter().filter(|(kind, _)| is_in_use(*kind));
        let earliest = |all: &[CertificateDer<'_>]| all.iter().filter_map(|der| certs::expires_at(der)).min();
        in_use
            .filter_map(|(kind, all)| Some((kind, earliest(all?)?)))
            .collect()
    }

    /// Returns the TLS settings of health checks, or `None` if checks do not use this agent's certificates.
    pub fn for_checks(&self) -> Option<CheckTls> {
        let (server_name, current) = (self.policy.check_server_name.clone()?, self.current());
        let trust = match &current.agent_ca {
            None => Arc::clone(&current.trust),
            Some((ca, _)) => Arc::new(Trust::new(
                [current.trust.certificates(), ca.trust.certificates()].concat(),
            )),
        };
        Some(CheckTls {
            trust: Some(trust).filter(|trust| !trust.certificates().is_empty()),
            identity: current.identity().cloned(),
            server_name,
        })
    }

    pub(crate) fn current(&self) -> Arc<CertificateSet> {
        Arc::clone(&self.current.read())
    }

    /// Returns the name that this agent expects of the servers that it dials.
    pub(crate) fn expected_name(&self) -> Result<ExpectedName, SecurityError> {
        if !self.policy.verify_server_hostname && !self.current().issuer_verifies_hostname {
            return Ok(ExpectedName::Any);
        }
        let name = &self.policy.server_name;
        let parsed = ServerName::try_from(name.clone());
        let parsed =
            parsed.map_err(|_| SecurityError::Certificate(format!("{name} is not a valid DNS name")))?;
        Ok(ExpectedName::Fixed(parsed))
    }

    /// Verifies a peer's certificate chain against the current CAs. Returns its meaning, and a token that is
    /// cancelled when its CA is removed.
    pub(crate) fn identify(
        &self,
        chain: Option<&[CertificateDer<'_>]>,
        usage: Usage,
    ) -> Result<(CertificateKind, CancellationToken), Error> {
        let (leaf, intermediates) = chain
            .and_then(<[_]>::split_first)
            .ok_or(Error::NoCertificatesPresented)?;
        let (current, now) = (self.current(), UnixTime::now());
        let verify = |ca: &TrustedCa| ca.trust.verify(leaf, intermediates, usage, now);
        if let Some((ca, _)) = current.agent_ca.as_ref().filter(|(ca, _)| verify(ca).is_ok()) {
            return Ok((CertificateKind::Issued, ca.removed.clone()));
        }
        let Some(ca) = current.cas.iter().find(|ca| verify(ca).is_ok()) else {
            current.trust.verify(leaf, intermediates, usage, now)?;
            return Err(CertificateError::UnknownIssuer.into());
        };
        let name = ServerName::try_from(self.policy.server_name.as_str());
        // An operator may have added the CA of `auto_encrypt` to the CA file, so check the certificate as well.
        let kind = if certs::agent_node(leaf).is_some() {
            CertificateKind::Issued
        } else if name.is_ok_and(|name| tls::verify_name(leaf, &name).is_ok()) {
            CertificateKind::Server
        } else if self.policy.names_only_foreign_servers(&certs::dns_names(leaf)) {
            CertificateKind::ForeignServer
        } else {
            CertificateKind::Other
        };
        Ok((kind, ca.removed.clone()))
    }

    /// Returns whether peers may see the configured certificate. A server presents it to any peer that uses TLS.
    fn is_own_in_use(&self) -> bool {
        self.policy.is_server || self.policy.is_enabled()
    }

    /// Applies `change`, and notifies the connections if it replaces this agent's certificate.
    fn update(&self, change: impl FnOnce(&mut CertificateSet)) {
        let mut current = self.current.write();
        let mut next = CertificateSet::clone(&current);
        change(&mut next);
        if next.identity().map(|pair| &pair.cert) != current.identity().map(|pair| &pair.cert) {
            std::mem::take(&mut next.replaced).cancel();
            next.epoch += 1;
        }
        *current = Arc::new(next);
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.current().issued.clone()
    }
}

impl CertificateSet {
    pub(crate) fn identity(&self) -> Option<&Arc<CertifiedKey>> {
        self.issued.as_ref().or(self.configured.as_ref())
    }

    pub(crate) fn has_cas(&self) -> bool {
        !self.cas.is_empty()
    }

    /// Replaces the CAs. Those that remain keep their tokens, because open connections hold them.
    fn set_trust(&mut self, trust: Arc<Trust>) {
        let (mut kept, removed): (Vec<_>, Vec<_>) = std::mem::take(&mut self.cas)
            .into_iter()
            .partition(|ca| trust.certificates().iter().any(|certificate| ca.is(certificate)));
        for ca in removed {
            ca.removed.cancel();
        }
        for certificate in trust.certificates() {
            if !kept.iter().any(|ca| ca.is(certificate)) {
                kept.push(TrustedCa::new(certificate.clone()));
            }
        }
        (self.cas, self.trust) = (kept, trust);
    }
}

impl TrustedCa {
    fn new(certificate: CertificateDer<'static>) -> Self {
        Self {
            trust: Arc::new(Trust::new([certificate])),
            removed: CancellationToken::new(),
        }
    }

    fn is(&self, certificate: &CertificateDer<'_>) -> bool {
        self.trust.certificates().iter().any(|own| own == certificate)
    }
}
