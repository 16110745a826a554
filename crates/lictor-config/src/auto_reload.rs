//! The rules of `auto_reload_config`: the files that trigger a reload, and the keys that it must not change.

use std::path::PathBuf;

use serde_json::{Map, Value};

use crate::runtime_config::RuntimeConfig;
use crate::schema;

impl RuntimeConfig {
    /// Returns whether the agent reloads its configuration when a file changes (`auto_reload_config`).
    pub fn reloads_automatically(&self) -> bool {
        self.merged.is_enabled("auto_reload_config")
    }

    /// Returns the configured certificate and private key files. CA files are not included, because a new CA that is
    /// loaded before the certificates that it issued would break connections.
    pub fn certificate_files(&self) -> Vec<PathBuf> {
        self.paths_of(["cert_file", "key_file"])
    }

    /// Returns the configured CA files and directories.
    pub fn ca_files(&self) -> Vec<PathBuf> {
        self.paths_of(["ca_file", "ca_path"])
    }

    fn paths_of(&self, keys: [&str; 2]) -> Vec<PathBuf> {
        let names = schema::leaves().filter(|(_, key)| keys.contains(&key.name));
        names.filter_map(|(name, _)| self.merged.path(&name)).collect()
    }
}

/// Resets the keys that decide which peers and clients are trusted to their values in `running`, and returns the
/// names of those that differed. As in Consul, only an explicit reload changes them.
pub(crate) fn keep_trust_settings(merged: &mut Map<String, Value>, running: &RuntimeConfig) -> Vec<String> {
    let mut changed = Vec::new();
    for (name, key) in schema::leaves() {
        if !(key.name.contains("verify_") || ["ca_file", "ca_path"].contains(&key.name)) {
            continue;
        }
        let mut parts = name.split('.');
        let first = parts.next().and_then(|first| merged.get(first));
        let new = parts.fold(first, |value, part| value?.get(part));
        let old = running.merged.value(&name);
        let is_still_default = new.is_none() && old.map(Value::to_string).as_deref() == key.default;
        if new != old && !is_still_default {
            match old {
                Some(old) => schema::set(merged, &name, old.clone()),
                None => remove(merged, &name),
            }
            changed.push(name);
        }
    }
    changed
}

fn remove(map: &mut Map<String, Value>, name: &str) {
    match name.split_once('.') {
        None => drop(map.remove(name)),
        Some((block, rest)) => {
            if let Some(Value::Object(block)) = map.get_mut(block) {
                remove(block, rest);
            }
        }
    }
}
