//! Takes over the keyring and the registrations of a Consul agent that used the same data directory.

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lictor_agent::consul_state;
use lictor_config::RuntimeConfig;
use lictor_store::DataDir;

/// Imports Consul's files, if this is the first start in `dir`.
pub(super) fn run(config: &RuntimeConfig, dir: &DataDir) -> anyhow::Result<()> {
    let path = dir.path();
    if !consul_state::is_first_start(path) {
        return Ok(());
    }
    // Consul needs `encrypt` only at its first start, and its successor must not run without a key. A configured key
    // takes precedence, because that is the key of the agents that start in a new directory.
    if config.encrypt.is_none() && config.persist_keyring {
        import_keyring(dir).with_context(|| {
            format!(
                "failed to import Consul's serf/local.keyring in {}; set encrypt instead",
                path.display()
            )
        })?;
    }
    if let Some(key) = &config.encrypt
        && consul_state::keyring(path).is_ok_and(|keys| !keys.is_empty() && !keys.contains(key))
    {
        tracing::warn!(
            "the encrypt key is not in Consul's serf/local.keyring, but Lictor uses it; if that key was retired, \
             rotate it with `lictor keyring`"
        );
    }
    consul_state::import_registrations(path).with_context(|| {
        format!(
            "failed to import Consul's services and checks in {}",
            path.display()
        )
    })
}

fn import_keyring(dir: &DataDir) -> anyhow::Result<()> {
    let keys = consul_state::keyring(dir.path())?;
    let keys = keys
        .iter()
        .map(|key| STANDARD.decode(key))
        .collect::<Result<Vec<_>, _>>()?;
    if !keys.is_empty() {
        dir.keyring().save(&keys)?;
    }
    Ok(())
}
