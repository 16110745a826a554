//! Detailed results of KV writes, including the reason for a refusal, for clients that pass the `?explain`
//! query parameter (a Lictor extension).

use lictor_proto::v1;
use lictor_proto::{Command, ConsulIndex};

use crate::{KvRow, Outcome, State};

/// The detailed outcome of a KV command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KvWriteDetails {
    /// Whether the command succeeded, as in [`Outcome::Bool`].
    pub done: bool,
    /// The key's `ModifyIndex` after the command or, for a delete, the index of the command. `None` if the
    /// command was refused.
    pub modify_index: Option<ConsulIndex>,
    /// The key's `LockIndex`, if the command acquired a lock.
    pub lock_index: Option<u64>,
    /// The holder's fencing token, if the command acquired a lock.
    pub fencing_token: Option<u64>,
    /// The reason why the command was refused, if known.
    pub refused: Option<RefusalReason>,
}

/// The reason why a KV command was refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RefusalReason {
    /// Another session holds the lock.
    Held {
        /// The holder's session ID, as sent by its client.
        session: String,
    },
    /// The release was refused because the key is not locked.
    NotHeld,
    /// The key has an active lock-delay.
    LockDelay {
        /// The remaining lock-delay in milliseconds.
        remaining_ms: u64,
    },
    /// The key's `ModifyIndex` does not match the check-and-set index.
    IndexMismatch {
        /// The current `ModifyIndex`, or 0 if the key does not exist.
        modify_index: u64,
    },
    /// The lock is free, but other sessions are already queued for it.
    Queued {
        /// The number of sessions in the key's lock queue.
        waiting: u64,
    },
}

impl KvWriteDetails {
    /// Returns the details of a refused command.
    pub fn refused(refused: Option<RefusalReason>) -> Self {
        Self {
            done: false,
            modify_index: None,
            lock_index: None,
            fencing_token: None,
            refused,
        }
    }
}

impl State {
    /// Converts the `outcome` of a KV command to [`Outcome::Explained`]. `command` must be the most recently
    /// applied command. Errors and the outcomes of other commands are returned unchanged.
    #[must_use]
    pub fn explain(&self, command: &Command, outcome: Outcome) -> Outcome {
        let Outcome::Bool(done) = outcome else {
            return outcome;
        };
        let key = match command {
            Command::KvSet(set) | Command::KvSetTtl(v1::KvSetTtl { set: Some(set), .. }) => Some(&set.key),
            Command::KvLock(lock) if done => return Outcome::Explained(self.grant_details(&lock.key)),
            Command::KvLock(lock) => Some(&lock.key),
            Command::KvUnlock(unlock) => Some(&unlock.key),
            Command::KvDelete(_) | Command::KvDeleteTree(_) => None,
            _ => return outcome,
        };
        if !done {
            return Outcome::Explained(KvWriteDetails::refused(self.refusal_reason(command)));
        }
        let row = key.and_then(|key| self.kv_get(key));
        Outcome::Explained(KvWriteDetails {
            done,
            modify_index: Some(match row {
                Some(row) => ConsulIndex(row.modify_index()),
                None => self.consul_index(self.applied().0),
            }),
            lock_index: None,
            fencing_token: None,
            refused: None,
        })
    }

    /// Returns the details of a successful acquisition by the session that now holds the lock on `key`.
    pub fn grant_details(&self, key: &[u8]) -> KvWriteDetails {
        let row = self.kv_get(key);
        KvWriteDetails {
            done: true,
            modify_index: row.map(|row| ConsulIndex(row.modify_index())),
            lock_index: row.map(KvRow::lock_index),
            fencing_token: row.and_then(|row| self.kv_fencing_token(row)),
            refused: None,
        }
    }

    /// Returns the reason why this state refuses a KV command.
    pub fn refusal_reason(&self, command: &Command) -> Option<RefusalReason> {
        match command {
            Command::KvSet(v1::KvSet { key, .. })
            | Command::KvSetTtl(v1::KvSetTtl {
                set: Some(v1::KvSet { key, .. }),
                ..
            })
            | Command::KvDelete(v1::KvDelete { key, .. }) => {
                let modify_index = self.kv_get(key).map_or(0, KvRow::modify_index);
                Some(RefusalReason::IndexMismatch { modify_index })
            }
            Command::KvLock(lock) => {
                let delay = self.kv.lock_delays.get(&lock.key);
                match delay.filter(|delay| delay.set_index > lock.checked_at) {
                    Some(delay) => Some(RefusalReason::LockDelay {
                        remaining_ms: delay.delay_ms,
                    }),
                    None => self
                        .held_refusal(&lock.key)
                        .or_else(|| self.queued_refusal(&lock.key)),
                }
            }
            Command::KvUnlock(unlock) => {
                Some(self.held_refusal(&unlock.key).unwrap_or(RefusalReason::NotHeld))
            }
            _ => None,
        }
    }

    fn queued_refusal(&self, key: &[u8]) -> Option<RefusalReason> {
        let waiting = self.waiting_sessions(key).count() as u64;
        (waiting > 0).then_some(RefusalReason::Queued { waiting })
    }

    fn held_refusal(&self, key: &[u8]) -> Option<RefusalReason> {
        let session = self.kv_get(key)?.session()?.to_owned();
        Some(RefusalReason::Held { session })
    }
}
