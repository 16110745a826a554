//! The tokens that an agent has itself, for its own work and for requests that bring none (Consul: `acl.tokens`).
//!
//! They come from the configuration, or from whoever sets them while the agent runs. Such ones may be kept in
//! `<data-dir>/acl-tokens.json`, which goes before the configuration.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{fmt, fs, io};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::store::write_whole;

/// The secret of a token. It does not show in logs.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "none" } else { "..." })
    }
}

/// What a token of an agent is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    /// Requests that bring none.
    Default,
    /// The agent's own work.
    Agent,
    /// Whoever has it may manage this agent while no server answers.
    AgentRecovery,
    /// Services and checks in configuration files that name none.
    ConfigFileServiceRegistration,
    /// Copies between datacenters, which this release does not make.
    Replication,
    /// Lookups by DNS, which this release does not answer.
    Dns,
}

impl Purpose {
    /// By its name in the configuration and the API, of today or an older one.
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

/// The tokens of an agent.
pub type Held = BTreeMap<Purpose, Secret>;

/// The tokens of a running agent.
#[derive(Debug)]
pub struct Tokens {
    held: Mutex<Held>,
    /// Where those are kept that were set while it ran, if they are.
    file: Option<PathBuf>,
}

impl Tokens {
    /// Takes those of the configuration, but for what was set and kept.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(crate) fn open(configured: Held, file: Option<PathBuf>) -> io::Result<Self> {
        let tokens = Self {
            held: Mutex::default(),
            file,
        };
        tokens.configure(configured)?;
        Ok(tokens)
    }

    /// The same for another configuration.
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

    /// The secret for a purpose; empty without one.
    pub fn get(&self, purpose: Purpose) -> String {
        let held = self.held.lock();
        held.get(&purpose)
            .map(|secret| secret.0.clone())
            .unwrap_or_default()
    }

    /// Sets the token for a purpose, and keeps it if that is wanted. An empty one takes it away.
    ///
    /// # Errors
    /// The disk's; then it holds until the agent stops.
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
