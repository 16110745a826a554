//! Checks fencing tokens from the clients' point of view: they increase strictly from one holder of a lock to
//! the next. The check holds across snapshot restores, so this checker is never reset.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{CheckResult, ensure};

/// A successful request for a lock.
#[derive(Debug, Clone)]
pub struct Acquisition {
    /// The session that holds a KV lock, or the index of the entry that holds a fair lock.
    pub holder: String,
    /// The fencing token in the response.
    pub token: Option<u64>,
    /// The time at which the client sent the request.
    pub sent_ms: u64,
    /// The time at which the client received the response.
    pub acknowledged_ms: u64,
}

/// The acquisitions that were acknowledged to clients, by lock name.
#[derive(Debug, Default)]
pub struct FencingChecker(BTreeMap<Bytes, Vec<Acquisition>>);

impl FencingChecker {
    /// Checks that an acquisition has a token that no other holder had, and that the token is not below that
    /// of any acquisition that completed before this one was requested.
    ///
    /// # Errors
    ///
    /// Returns a violation if the token is missing, reused or too low.
    pub fn on_acquired(&mut self, name: &Bytes, new: Acquisition) -> CheckResult {
        ensure(new.token.is_some(), || {
            format!("lock {name:?} was acquired without a fencing token: {new:?}")
        })?;
        let history = self.0.entry(name.clone()).or_default();
        let conflict = history.iter().find(|old| {
            let is_reused = old.token == new.token && old.holder != new.holder;
            is_reused || old.acknowledged_ms < new.sent_ms && old.token > new.token
        });
        ensure(conflict.is_none(), || {
            format!("the fencing token of lock {name:?} did not increase from {conflict:?} to {new:?}")
        })?;
        history.push(new);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks an acquisition that follows one by the holder `a`, which got token 5 at 20 ms.
    fn check_next(holder: &str, token: Option<u64>, sent_ms: u64) -> CheckResult {
        let acquisition = |holder: &str, token, sent_ms| Acquisition {
            holder: holder.to_owned(),
            token,
            sent_ms,
            acknowledged_ms: sent_ms + 10,
        };
        let (name, mut fencing) = (Bytes::from_static(b"n"), FencingChecker::default());
        fencing.on_acquired(&name, acquisition("a", Some(5), 10)).unwrap();
        fencing.on_acquired(&name, acquisition(holder, token, sent_ms))
    }

    #[test]
    fn missing_reused_or_decreasing_token_is_detected() {
        assert!(check_next("b", None, 15).is_err());
        assert!(check_next("b", Some(5), 15).is_err());
        assert!(check_next("b", Some(4), 30).is_err());
        assert!(check_next("a", Some(4), 30).is_err());
    }

    #[test]
    fn holder_may_keep_its_token_and_concurrent_responses_may_be_reordered() {
        assert_eq!(check_next("a", Some(5), 30), Ok(()));
        assert_eq!(check_next("b", Some(6), 30), Ok(()));
        assert_eq!(check_next("b", Some(4), 15), Ok(()));
    }
}
