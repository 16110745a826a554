//! The reasons for the loss of a session or a lock.

use std::fmt;

use serde::Deserialize;

use crate::ClientError;

/// The reason why a session or a lock is no longer held, or may not be. It displays as a clause, as in "lost the lock: ...".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Loss {
    /// The cluster has ended the session. Holds its record of the cause. Consul keeps none.
    #[error("{}", .0.as_ref().map_or_else(|| "its session has expired or was invalidated".to_owned(), ToString::to_string))]
    SessionEnded(Option<Box<SessionEnding>>),
    /// No renewal was acknowledged for one TTL, so the session may have expired.
    #[error("its session could not be renewed, because {0}")]
    NotRenewed(Outage),
    /// No read has confirmed the lock within the limits of [`Confirmation`](crate::Confirmation).
    #[error("it could not be confirmed, because {0}")]
    Unconfirmed(Outage),
    /// A client has deleted the lock's key.
    #[error("its key was deleted")]
    KeyDeleted,
    /// The key no longer names this session as a holder. Either a client has released it, or the session has ended and
    /// the cluster could not be asked about that in time.
    #[error("its key was released")]
    Released,
    /// The session with this ID now holds the key.
    #[error("its key is now held by session {0}")]
    Taken(String),
}

/// The reason why requests did not succeed.
#[derive(Debug, Clone, Default, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Outage {
    /// This process did not send a request in time, for example because it was paused.
    #[default]
    #[error("this process was paused, suspended or overloaded")]
    Paused,
    /// The agent refused or closed the connection. Holds the error.
    #[error("the agent is unreachable: {0}")]
    Unreachable(String),
    /// The agent, or the network on the way to it, is silent.
    #[error("the agent did not respond")]
    Silent,
    /// The agent responds, but has no leader. A quorum of servers is down, or the agent is cut off from it.
    #[error("the agent has no cluster leader")]
    NoLeader,
    /// The agent responds and knows a leader, but the request did not complete.
    #[error("the cluster's leader did not respond")]
    LeaderSilent,
    /// The agent responded with this error.
    #[error("the request failed: {0}")]
    Failed(String),
}

impl From<&ClientError> for Outage {
    fn from(error: &ClientError) -> Self {
        match error {
            ClientError::Transport { reason, .. } => Self::Unreachable(reason.clone()),
            ClientError::Status { body, .. } if body.contains("No cluster leader") => Self::NoLeader,
            _ => Self::Failed(error.to_string()),
        }
    }
}

/// Lictor's record of the end of a session, from `GET /v1/session/ended`. It displays as a clause.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SessionEnding {
    /// The ID of the session.
    #[serde(rename = "ID")]
    pub id: String,
    /// The cause as a fixed word, such as `expired`, `destroyed`, `node-failed` or `restored`.
    pub reason: String,
    /// The cause as a phrase for people.
    pub detail: String,
    /// The client that destroyed the session, if the token has `acl:read`.
    pub destroyed_by: Option<Destroyer>,
}

/// The client that has destroyed a session.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Destroyer {
    /// Its IP address, or `agent:NODE` if it used a client agent.
    pub address: String,
    /// The accessor ID of its ACL token.
    #[serde(rename = "AccessorID")]
    pub accessor_id: Option<String>,
    /// The description of that token.
    pub description: Option<String>,
}

impl fmt::Display for SessionEnding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.destroyed_by.as_ref().filter(|_| self.reason == "destroyed") {
            Some(destroyer) => write!(f, "session {} was destroyed by {destroyer}", self.id),
            None => write!(f, "session {} ended because {}", self.id, self.detail),
        }
    }
}

impl fmt::Display for Destroyer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)?;
        if let Some(accessor) = &self.accessor_id {
            write!(f, " with token {accessor}")?;
        }
        match self.description.as_deref() {
            None | Some("") => Ok(()),
            Some(description) => write!(f, " ({description})"),
        }
    }
}
