//! Loads the credentials for connections between agents, and starts `auto_encrypt`.

use std::sync::Arc;

use anyhow::Context as _;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use lictor_agent::{Agent, TokenKind};
use lictor_config::{PeerTls, RuntimeConfig};
use lictor_node::{EnrollmentOptions, Node};
use lictor_peer::{Certificates, Security};
use lictor_proto::go_compat;
use lictor_store::DataDir;

/// Returns how peer connections are authenticated and encrypted.
pub(super) fn load(config: &RuntimeConfig, dir: &DataDir) -> anyhow::Result<Security> {
    let (certificates, keys) = (certificates(config)?, cluster_keys(config, dir)?);
    if let Err(error) = certificates.check_accepted_by_peers() {
        tracing::warn!(%error, "connections between agents may fail; replace cert_file or ca_file, and reload");
    }
    super::peer_auth_record::check_and_update(config, dir, keys.is_some())?;
    let security = keys.unwrap_or_else(Security::plaintext);
    Ok(security
        .with_key_policy(config.peer_tls.key_policy)
        .with_certificates(certificates))
}

/// Loads the certificates of a reloaded configuration, under the policy with which `running` was started.
///
/// # Errors
///
/// Returns a one-line error that names the files, if they are invalid or would cut this agent off.
pub(super) fn reloaded_certificates(
    config: &RuntimeConfig,
    running: &Certificates,
) -> anyhow::Result<Certificates> {
    let tls = PeerTls {
        policy: running.policy().clone(),
        ..config.peer_tls.clone()
    };
    let newer = tls.load()?;
    running.check_reload(&newer).map_err(|error| tls.invalid(error))?;
    Ok(newer)
}

fn certificates(config: &RuntimeConfig) -> anyhow::Result<Certificates> {
    let tls = &config.peer_tls;
    let certificates = tls.load()?;
    match certificates
        .check_server_name()
        .map_err(|error| tls.invalid(error))
    {
        // A server that forms a cluster by itself works as long as no agent connects to it.
        Err(error) if config.bootstrap => {
            tracing::warn!(%error, "other agents will reject this server's certificate");
        }
        checked => checked?,
    }
    Ok(certificates)
}

/// Makes a server issue certificates, or a client agent request one, if `auto_encrypt` is configured.
pub(super) fn start_auto_encrypt(
    config: &RuntimeConfig,
    dir: &DataDir,
    node: &Node,
    agent: &Agent,
) -> anyhow::Result<()> {
    let tls = &config.peer_tls;
    if !tls.policy.auto_encrypt {
        return Ok(());
    }
    if config.server {
        let file = dir.path().join("AUTO_ENCRYPT_CA");
        let started = node.issue_agent_certificates(file.clone(), tls.auto_encrypt_ttl);
        return started.with_context(|| {
            format!(
                "failed to read {}; remove it to fetch the CA from the other servers",
                file.display()
            )
        });
    }
    let tokens = Arc::clone(agent.tokens());
    node.enroll(EnrollmentOptions {
        names: tls.auto_encrypt_names.clone(),
        token: Box::new(move || {
            let mut secrets = [TokenKind::Agent, TokenKind::Default]
                .map(|kind| tokens.get(kind))
                .into_iter();
            secrets.find(|secret| !secret.is_empty()).unwrap_or_default()
        }),
    });
    Ok(())
}

/// Loads the cluster keys for peer connections, if there are any.
///
/// The `encrypt` key is stored in the data directory at the first start. From then on, the stored keyring takes
/// precedence, also if `encrypt` is removed, so that a lost setting cannot open the cluster.
fn cluster_keys(config: &RuntimeConfig, dir: &DataDir) -> anyhow::Result<Option<Security>> {
    let decode = |key: &String| go_compat::decode_base64(key, |text| BASE64_STANDARD.decode(text));
    let configured_key = config.encrypt.as_ref().map(decode).transpose();
    let configured_key = configured_key.context("encrypt: the encryption key is not valid base64")?;
    let configured = configured_key.as_deref().map(Security::cluster_key).transpose();
    let configured = configured.context("encrypt: invalid encryption key")?;
    if !config.persist_keyring {
        return Ok(configured);
    }
    let (file, path) = (dir.keyring(), dir.path().join("KEYRING"));
    let stored = file.load().with_context(|| {
        format!(
            "failed to read keyring file {}; remove it to start over with the configured encryption \
             key (encrypt)",
            path.display()
        )
    })?;
    let keys = match (stored, configured_key) {
        (None, None) => return Ok(None),
        (None, Some(key)) => {
            let keys = vec![key];
            let saved = file.save(&keys);
            saved.with_context(|| format!("failed to write keyring file {}", path.display()))?;
            keys
        }
        (Some(keys), None) => {
            tracing::warn!(
                file = %path.display(),
                "using the stored keyring although no encryption key (encrypt) is configured; to disable \
                 encryption, stop the agent and delete the file"
            );
            keys
        }
        (Some(keys), Some(key)) => {
            if !keys.contains(&key) {
                tracing::warn!(
                    file = %path.display(),
                    "ignoring the configured encryption key (encrypt) because the keyring in the data \
                     directory does not contain it and takes precedence; to use the configured key, stop the \
                     agent and delete the file"
                );
            }
            keys
        }
    };
    Security::keyring(&keys, move |keys| file.save(keys))
        .map(Some)
        .with_context(|| format!("invalid encryption key in keyring file {}", path.display()))
}
