//! Describes why a session or a lock ended. The descriptions are effects of commands, and no part of the state.

use bytes::Bytes;
use lictor_proto::v1::{CheckRow, LockEndReason, LockEnding, SessionEndReason, SessionEnding, SessionRow};
use lictor_proto::{SessionId, lock_session_name};

use crate::State;
use crate::cmd::effective_delay_ms;
use crate::composite_key::Key;

/// Maximum length of the session's name, and of a check's output, in an ending.
const TEXT_MAX_BYTES: usize = 256;
/// Maximum number of keys in an ending, and their total length.
const LOCKS_MAX: usize = 16;
const LOCKS_MAX_BYTES: usize = 2048;
/// The ending of a lock with a longer key is not recorded.
const LOCK_KEY_MAX_BYTES: usize = 1024;

/// Returns an ending that holds only its reason.
pub(crate) fn cause(reason: SessionEndReason) -> SessionEnding {
    SessionEnding {
        reason: reason.into(),
        ..SessionEnding::default()
    }
}

/// Returns an ending that holds only its reason, and the check that caused it.
pub(crate) fn cause_of_check(reason: SessionEndReason, check: &CheckRow) -> SessionEnding {
    let is_critical = reason == SessionEndReason::CheckCritical;
    SessionEnding {
        check_id: check.check_id.clone(),
        check_service: check.service_name.clone(),
        check_output: truncated(&without_queries(if is_critical { &check.output } else { "" })),
        ..cause(reason)
    }
}

impl State {
    /// Returns the endings of this state's sessions that `restored` lacks. `restored` is the result of
    /// [`Self::restored`].
    pub fn sessions_ended_by_restore<'a>(
        &'a self,
        restored: &'a Self,
    ) -> impl Iterator<Item = SessionEnding> {
        let lost = self
            .sessions
            .iter()
            .filter(|row| restored.sessions.get(&row.id).is_none());
        lost.map(|row| SessionEnding {
            lock_delay_ms: 0,
            ..self.session_ending(row, restored.restored_at, cause(SessionEndReason::Restored))
        })
    }

    /// Completes `cause` with a session that ends at `index`. Its locks must not have been released yet.
    pub(crate) fn session_ending(&self, row: &SessionRow, index: u64, cause: SessionEnding) -> SessionEnding {
        let prefix = Key::bytes(&row.id);
        let (mut locks, mut len_bytes, mut has_more_locks) = (Vec::new(), 0, false);
        for (number, entry) in self.kv.held.prefix(&prefix).take(LOCKS_MAX + 1).enumerate() {
            let key = &entry.key()[prefix.len()..];
            // A truncated key could not be checked against ACL rules.
            if number == LOCKS_MAX || len_bytes + key.len() > LOCKS_MAX_BYTES {
                has_more_locks = true;
            } else {
                len_bytes += key.len();
                locks.push(Bytes::copy_from_slice(key));
            }
        }
        SessionEnding {
            id: Bytes::copy_from_slice(&row.id),
            name: truncated(&lock_session_name::shorten(&row.name)),
            node: row.node.clone(),
            ttl: truncated(&row.ttl),
            index,
            locks,
            has_more_locks,
            lock_delay_ms: effective_delay_ms(row.lock_delay_ns),
            behavior: row.behavior,
            ..cause
        }
    }

    /// Describes how session `id` stops holding `key` at `index`. `reason` applies only if the session still exists.
    pub(crate) fn lock_ending(
        &self,
        key: &[u8],
        id: SessionId,
        index: u64,
        reason: LockEndReason,
    ) -> Option<LockEnding> {
        if key.len() > LOCK_KEY_MAX_BYTES {
            return None;
        }
        let session = self.sessions.get(&id.0);
        let reason = session.map_or(LockEndReason::SessionEnded, |_| reason);
        // Omit the session's name and node if the node's name is too long to record. Reading the record needs an ACL permission
        // for that node, which cannot be checked against a truncated name.
        let session = session.filter(|row| row.node.len() <= TEXT_MAX_BYTES);
        Some(LockEnding {
            key: Bytes::copy_from_slice(key),
            session: Bytes::copy_from_slice(&id.0),
            name: session
                .map(|row| truncated(&lock_session_name::shorten(&row.name)))
                .unwrap_or_default(),
            node: session.map(|row| row.node.clone()).unwrap_or_default(),
            index,
            at_ms: 0,
            reason: reason.into(),
        })
    }
}

/// Removes the query string from each URL in a check's output. It may contain a token, and the output is logged when the check
/// invalidates a session.
fn without_queries(output: &str) -> String {
    let mut kept = String::new();
    for word in output.split_inclusive(|next: char| next.is_whitespace() || next == '"') {
        match word.split_once('?').filter(|(url, _)| url.contains("://")) {
            Some((url, query)) => {
                kept.push_str(url);
                kept.extend(
                    query
                        .chars()
                        .next_back()
                        .filter(|last| last.is_whitespace() || *last == '"'),
                );
            }
            None => kept.push_str(word),
        }
        if kept.len() > TEXT_MAX_BYTES {
            break;
        }
    }
    kept
}

fn truncated(text: &str) -> String {
    let end = (0..=text.len().min(TEXT_MAX_BYTES)).rfind(|end| text.is_char_boundary(*end));
    text[..end.unwrap_or_default()].to_owned()
}
