//! Records which settings authenticate an agent's peers, so that a lost setting cannot open the cluster.
//!
//! A recorded key whose check is no longer in force prevents startup, unless the configuration sets it to `false`.

use std::{fs, io};

use anyhow::{Context as _, bail};
use lictor_config::RuntimeConfig;
use lictor_store::DataDir;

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
    let (key_setting, requires_key) = if config.server {
        ("encrypt_verify_incoming", tls.key_policy.verify_incoming)
    } else {
        ("encrypt_verify_outgoing", tls.key_policy.verify_outgoing)
    };
    let is_lost = |key: &&str| *key != ENCRYPT && !tls.auth_keys.covered.iter().any(|covered| covered == key);
    let lost: Vec<&str> = recorded.lines().filter(is_lost).collect();
    if !lost.is_empty() {
        bail!(
            "refusing to start with weaker authentication of peers, because these settings are no longer in force: {}; \
             restore them, their TLS files and any lost ACL settings; only if the whole cluster is to run without them, set these keys to false, or delete {}",
            lost.join(", "),
            path.display()
        );
    }
    let had_key = recorded.lines().any(|line| line == ENCRYPT);
    let evidence = [(had_key, &path), (keyring.exists(), &keyring)]
        .into_iter()
        .find(|(is_set, _)| *is_set);
    if let Some((_, file)) = evidence.filter(|_| !has_key && requires_key) {
        bail!(
            "refusing to start with weaker authentication of peers, because this agent has used a cluster key; restore \
             encrypt and any lost ACL settings, or set {key_setting} = false or delete {} to turn authentication off",
            file.display()
        );
    }
    let in_force = tls.auth_keys.enabled.iter().map(String::as_str);
    let key = (has_key && requires_key && !config.persist_keyring).then_some(ENCRYPT);
    let record: String = in_force.chain(key).flat_map(|name| [name, "\n"]).collect();
    if record != recorded {
        dir.save_peer_auth(&record)?;
    }
    Ok(())
}
