//! The agent's own ACL tokens, used for its internal operations and for requests without a token (Consul's
//! `acl.tokens`).
//!
//! Tokens come from the configuration or are set through the API at run time. Tokens set through the API can
//! be persisted in `<data-dir>/acl-tokens.json`, which takes precedence over the configuration.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{fmt, fs, io};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::store::write_whole;

/// The secret ID of an ACL token. Its `Debug` output is redacted.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "none" } else { "..." })
    }
}

/// The purpose of an agent token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    /// Used for requests that do not supply a token.
    Default,
    /// Used for the agent's internal operations, such as anti-entropy.
    Agent,
    /// Grants access to this agent's management endpoints even when no server is reachable.
    AgentRecovery,
    /// Used to register services and checks from configuration files that do not specify a token.
    ConfigFileServiceRegistration,
    /// Accepted for compatibility. Lictor does not replicate between datacenters.
    Replication,
    /// Accepted for compatibility. Lictor does not serve DNS.
    Dns,
}

impl Purpose {
    /// Parses a token name from the configuration or the API, including Consul's legacy names.
    pub fn named(name: &str) -> Option<Self> {
        Some(match name {
            "default" | "acl_token" => Self::Default,
            "agent" | "acl_agent_token" => Self::Agent,
            "agent_recovery" | "agent_master" | "acl_agent_master_token" => Self::AgentRecovery,
            "config_file_service_registration" => Self::ConfigFileServiceRegistration,
            "replication" | "acl_replication_token" => Self::Replication,
            "dns" => Self::Dns,
            _ => return None,
        })
    }
}

/// Agent tokens by kind.
pub type Held = BTreeMap<Purpose, Secret>;

/// The current tokens of a running agent.
#[derive(Debug)]
pub struct Tokens {
    held: Mutex<Held>,
    /// File for tokens that are set through the API. `None` disables token persistence.
    file: Option<PathBuf>,
}

impl Tokens {
    /// Loads the configured tokens. Persisted tokens override them.
    ///
    /// # Errors
    ///
    /// Returns an error if the token file cannot be read or parsed.
    pub(crate) fn open(configured: Held, file: Option<PathBuf>) -> io::Result<Self> {
        let tokens = Self {
            held: Mutex::default(),
            file,
        };
        tokens.configure(configured)?;
        Ok(tokens)
    }

    /// Replaces all tokens with those of a new configuration. Persisted tokens override them.
    pub(crate) fn configure(&self, mut configured: Held) -> io::Result<()> {
        configured.extend(self.kept()?);
        *self.held.lock() = configured;
        Ok(())
    }

    fn kept(&self) -> io::Result<Held> {
        let Some(file) = &self.file else {
            return Ok(Held::default());
        };
        match fs::read(file) {
            Ok(text) => serde_json::from_slice(&text).map_err(|error| {
                io::Error::other(format!("failed to parse token file {}: {error}", file.display()))
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Held::default()),
            Err(error) => Err(error),
        }
    }

    /// Returns the secret of the given token, or an empty string if it is not set.
    pub fn get(&self, purpose: Purpose) -> String {
        let held = self.held.lock();
        held.get(&purpose)
            .map(|secret| secret.0.clone())
            .unwrap_or_default()
    }

    /// Sets a token, and persists it if token persistence is enabled. An empty secret clears the token.
    ///
    /// # Errors
    ///
    /// Returns an error if the token file cannot be updated. The token then stays in effect until the agent
    /// stops or reloads.
    pub(crate) fn set(&self, purpose: Purpose, secret: Secret) -> io::Result<()> {
        self.held.lock().insert(purpose, secret.clone());
        let Some(file) = &self.file else { return Ok(()) };
        let mut kept = self.kept()?;
        kept.insert(purpose, secret);
        write_whole(file, &serde_json::to_vec_pretty(&kept)?)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn what_was_set_goes_before_the_configuration_and_only_its_owner_may_read_it() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("acl-tokens.json");
        let configured = || {
            [Purpose::Default, Purpose::Agent]
                .map(|purpose| (purpose, Secret("configured".to_owned())))
                .into()
        };
        let tokens = Tokens::open(configured(), Some(file.clone())).unwrap();
        tokens.set(Purpose::Default, Secret("set".to_owned())).unwrap();

        let again = Tokens::open(configured(), Some(file.clone())).unwrap();

        assert_eq!(again.get(Purpose::Default), "set");
        assert_eq!(again.get(Purpose::Agent), "configured");
        assert_eq!(again.get(Purpose::Dns), "");
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(!format!("{again:?}").contains("set\""));
    }
}
