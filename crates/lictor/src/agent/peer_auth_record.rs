//! Records which settings authenticate an agent's peers, so that a lost setting cannot open the cluster.
//!
//! A recorded setting that is no longer in force prevents startup, unless the configuration sets it to `false`.

use std::{fs, io};

use anyhow::{Context as _, bail};
use lictor_config::RuntimeConfig;
use lictor_store::DataDir;

const INCOMING: &str = "verify_incoming";
const OUTGOING: &str = "verify_outgoing";
const HOSTNAME: &str = "verify_server_hostname";
/// The cluster key. A stored keyring stands for this line, so that deleting that file turns the key off.
const ENCRYPT: &str = "encrypt";

/// Compares the settings with those of the last start, and records them.
///
/// # Errors
///
/// Returns a one-line error with the remedy if the authentication is weaker than before.
pub(super) fn check_and_update(config: &RuntimeConfig, dir: &DataDir, has_key: bool) -> anyhow::Result<()> {
    let (tls, path, keyring) = (&config.peer_tls, dir.peer_auth_path(), dir.path().join("KEYRING"));
    let recorded = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        read => read.with_context(|| format!("failed to read {}", path.display()))?,
    };
    let was_on = |name: &str| recorded.lines().any(|line| line == name);
    let is_off = |name: &str| tls.declined.contains(&name);
    let (key_setting, requires_key) = if config.server {
        ("encrypt_verify_incoming", tls.key_policy.verify_incoming)
    } else {
        ("encrypt_verify_outgoing", tls.key_policy.verify_outgoing)
    };
    let settings = [
        (
            INCOMING,
            tls.policy.verify_incoming,
            is_off(INCOMING) || !config.server,
        ),
        (OUTGOING, tls.policy.verify_outgoing, is_off(OUTGOING)),
        // A server's name cannot be verified without `verify_outgoing`, so turning that off covers both.
        (
            HOSTNAME,
            tls.policy.verify_server_hostname,
            is_off(HOSTNAME) || was_on(OUTGOING) && is_off(OUTGOING),
        ),
    ];
    let lost = settings
        .iter()
        .filter(|(name, is_on, is_announced)| was_on(name) && !is_on && !is_announced);
    let lost: Vec<&str> = lost.map(|(name, ..)| *name).collect();
    if !lost.is_empty() {
        bail!(
            "refusing to start with weaker authentication of peers, because this agent has used mutual TLS with {0}; \
             restore the tls block with {0} set to true, or set to false or delete {1} to turn authentication off",
            lost.join(", "),
            path.display()
        );
    }
    let evidence = [(was_on(ENCRYPT), &path), (keyring.exists(), &keyring)]
        .into_iter()
        .find(|(is_set, _)| *is_set);
    if let Some((_, file)) = evidence.filter(|_| !has_key && requires_key) {
        bail!(
            "refusing to start with weaker authentication of peers, because this agent has used a cluster key; restore \
             encrypt, or set {key_setting} = false or delete {} to turn authentication off",
            file.display()
        );
    }
    let in_force = settings
        .iter()
        .filter(|(name, is_on, _)| *is_on && !is_off(name))
        .map(|(name, ..)| *name);
    let key = (has_key && requires_key && !config.persist_keyring).then_some(ENCRYPT);
    let record: String = in_force.chain(key).flat_map(|name| [name, "\n"]).collect();
    if record != recorded {
        dir.save_peer_auth(&record)?;
    }
    Ok(())
}
