//! The agent's own ACL tokens, used for its internal operations and for requests without a token (Consul's
//! `acl.tokens`).
//!
//! Tokens come from the configuration or are set through the API at run time. Tokens set through the API can
//! be persisted in `<data-dir>/acl-tokens.json`, which takes precedence over the configuration.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{fmt, fs, io};

use lictor_fs::write_atomic;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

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
pub enum TokenKind {
    /// Used for requests that do not supply a token.
    Default,
    /// Used for the agent's internal operations, such as anti-entropy.
    Agent,
    /// Grants access to this agent's management endpoints even when no server is reachable.
    #[serde(alias = "agent_master")]
    AgentRecovery,
    /// Used to register services and checks from configuration files that do not specify a token.
    ConfigFileServiceRegistration,
    /// Used by the leader of a secondary datacenter to replicate the ACLs of the primary.
    Replication,
    /// Used for DNS queries. If it is not set, the default token is used.
    Dns,
}

impl TokenKind {
    /// Parses a token name from the configuration or the API, including Consul's legacy names.
    pub fn from_name(name: &str) -> Option<Self> {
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
pub type TokenMap = BTreeMap<TokenKind, Secret>;

/// The current tokens of a running agent.
#[derive(Debug)]
pub struct Tokens {
    current: Mutex<TokenMap>,
    /// File for tokens that are set through the API. `None` disables token persistence.
    file: Option<PathBuf>,
}

impl Tokens {
    /// Loads the configured tokens. Persisted tokens override them.
    pub(crate) fn open(configured: TokenMap, file: Option<PathBuf>) -> io::Result<Self> {
        let tokens = Self {
            current: Mutex::default(),
            file,
        };
        tokens.replace(tokens.with_persisted(configured)?);
        Ok(tokens)
    }

    /// Returns the tokens of a configuration, overridden by the persisted tokens.
    pub(crate) fn with_persisted(&self, mut configured: TokenMap) -> io::Result<TokenMap> {
        configured.extend(self.load_persisted()?);
        Ok(configured)
    }

    /// Replaces all tokens.
    pub(crate) fn replace(&self, tokens: TokenMap) {
        *self.current.lock() = tokens;
    }

    fn load_persisted(&self) -> io::Result<TokenMap> {
        let Some(file) = &self.file else {
            return Ok(TokenMap::default());
        };
        match fs::read(file) {
            Ok(text) => serde_json::from_slice(&text).map_err(|error| {
                io::Error::other(format!("failed to parse token file {}: {error}", file.display()))
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(TokenMap::default()),
            Err(error) => Err(error),
        }
    }

    /// Returns the secret of the given token, or an empty string if it is not set.
    pub fn get(&self, kind: TokenKind) -> String {
        let current = self.current.lock();
        current
            .get(&kind)
            .map(|secret| secret.0.clone())
            .unwrap_or_default()
    }

    /// Sets a token, and persists it if token persistence is enabled. An empty secret clears the token.
    ///
    /// # Errors
    ///
    /// Returns an error if the token file cannot be updated. The token then stays in effect until the agent
    /// stops or reloads.
    pub(crate) fn set(&self, kind: TokenKind, secret: Secret) -> io::Result<()> {
        self.current.lock().insert(kind, secret.clone());
        let Some(file) = &self.file else { return Ok(()) };
        let mut persisted = self.load_persisted()?;
        persisted.insert(kind, secret);
        write_atomic(file, &serde_json::to_vec_pretty(&persisted)?)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn persisted_tokens_override_config_and_file_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("acl-tokens.json");
        let configured = || {
            [TokenKind::Default, TokenKind::Agent]
                .map(|kind| (kind, Secret("configured".to_owned())))
                .into()
        };
        let tokens = Tokens::open(configured(), Some(file.clone())).unwrap();
        tokens.set(TokenKind::Default, Secret("set".to_owned())).unwrap();

        let again = Tokens::open(configured(), Some(file.clone())).unwrap();

        assert_eq!(again.get(TokenKind::Default), "set");
        assert_eq!(again.get(TokenKind::Agent), "configured");
        assert_eq!(again.get(TokenKind::Dns), "");
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(!format!("{again:?}").contains("set\""));
    }
}
