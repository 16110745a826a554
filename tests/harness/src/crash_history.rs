//! Checks the state after a crash against the responses that a client received.
//!
//! Each client owns its keys and sessions and sends one request at a time, so at most one [`Effect`] is in
//! flight at a crash. After the restart the store must contain exactly the acknowledged writes, with the
//! in-flight effect applied completely or not at all. Locks and counters shared between clients have their
//! own checks: [`LockClaim::check`] and [`check_counter`].

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};

/// The state of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// The key's value.
    pub value: String,
    /// ID of the session that holds the lock on the key, if any.
    pub session: Option<String>,
}

/// The keys that one client owns.
pub type Rows = BTreeMap<String, Row>;

/// The changes to keys and sessions that one request makes atomically.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Effect {
    /// Changed keys with their new state, or `None` if deleted.
    pub rows: Vec<(String, Option<Row>)>,
    /// Whether the request creates a session. The session's ID is unknown until the response arrives.
    pub creates_session: bool,
    /// ID of the session that the request destroys, if any.
    pub destroys_session: Option<String>,
}

/// The state that one client expects, based on the responses it has received.
#[derive(Debug, Clone, Default)]
pub struct History {
    rows: Rows,
    sessions: BTreeSet<String>,
    in_flight: Option<Effect>,
}

impl History {
    /// Returns the keys that are known to be stored.
    pub fn rows(&self) -> &Rows {
        &self.rows
    }

    /// Returns the IDs of the sessions that are known to exist.
    pub fn sessions(&self) -> &BTreeSet<String> {
        &self.sessions
    }

    /// Records the changes that a request will make as in flight. Call it before sending the request.
    pub fn begin(&mut self, effect: Effect) {
        debug_assert!(
            self.in_flight.is_none(),
            "a client may have only one request in flight"
        );
        self.in_flight = Some(effect);
    }

    /// Applies the in-flight request's changes to the expected state, after a successful response. `created`
    /// is the ID of the session that the request created, if any.
    pub fn acknowledge(&mut self, created: Option<String>) {
        if let Some(effect) = self.in_flight.take() {
            apply(&effect, &mut self.rows, &mut self.sessions);
            self.sessions.extend(created);
        }
    }

    /// Discards the in-flight request's changes after the server definitely rejected it. They must never
    /// become visible.
    pub fn reject(&mut self) {
        self.in_flight = None;
    }

    /// Compares the expected keys and sessions with those found after a crash. If the found state is valid,
    /// it becomes the new expected state.
    ///
    /// # Errors
    ///
    /// Returns an error if an acknowledged write is missing, a rejected write is present, or a request is
    /// partially applied.
    pub fn reconcile(&mut self, rows: &Rows, sessions: &BTreeSet<String>) -> Result<()> {
        if *rows == self.rows && *sessions == self.sessions {
            self.in_flight = None;
            return Ok(());
        }
        let in_flight = self.in_flight.take();
        if let Some(effect) = &in_flight {
            let (mut applied_rows, mut applied_sessions) = (self.rows.clone(), self.sessions.clone());
            apply(effect, &mut applied_rows, &mut applied_sessions);
            if effect.creates_session {
                let new: Vec<&String> = sessions.difference(&applied_sessions).collect();
                if let [id] = new[..] {
                    applied_sessions.insert(id.clone());
                }
            }
            if *rows == applied_rows && *sessions == applied_sessions {
                (self.rows, self.sessions) = (applied_rows, applied_sessions);
                return Ok(());
            }
        }
        bail!(
            "stored state does not match the history: {}\nmissing sessions: {:?}, unexpected \
             sessions: {:?}\nin flight: {in_flight:?}",
            differences(&self.rows, rows),
            self.sessions.difference(sessions).collect::<Vec<_>>(),
            sessions.difference(&self.sessions).collect::<Vec<_>>(),
        )
    }
}

fn apply(effect: &Effect, rows: &mut Rows, sessions: &mut BTreeSet<String>) {
    for (key, row) in &effect.rows {
        match row {
            Some(row) => rows.insert(key.clone(), row.clone()),
            None => rows.remove(key),
        };
    }
    if let Some(id) = &effect.destroys_session {
        sessions.remove(id);
    }
}

fn differences(expected: &Rows, found: &Rows) -> String {
    let keys: BTreeSet<&String> = expected.keys().chain(found.keys()).collect();
    let lines: Vec<String> = keys
        .into_iter()
        .filter(|&key| expected.get(key) != found.get(key))
        .map(|key| {
            format!(
                "{key}: expected {:?}, found {:?}",
                expected.get(key),
                found.get(key)
            )
        })
        .collect();
    lines.join("; ")
}

/// Whether one client believes that it holds a lock shared with other clients, based on the responses it
/// received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockClaim {
    /// The client never held the lock, or its last release was acknowledged.
    None,
    /// The client's acquire was acknowledged, and it has not sent a release.
    Held,
    /// The outcome of the client's last acquire or release is unknown.
    Unknown,
}

impl LockClaim {
    /// Checks the claims of all clients, keyed by session ID, against the actual lock holder.
    ///
    /// # Errors
    ///
    /// Returns an error if two clients believe that they hold the lock, if an acknowledged holder does not
    /// hold it, or if the actual holder has no claim to it.
    pub fn check(claims: &[(String, Self)], holder: Option<&str>) -> Result<()> {
        let held: Vec<&str> = claims
            .iter()
            .filter(|(_, claim)| *claim == Self::Held)
            .map(|(id, _)| id.as_str())
            .collect();
        ensure!(
            held.len() <= 1,
            "the lock was granted to several sessions at once: {held:?}"
        );
        if let Some(&id) = held.first() {
            ensure!(
                holder == Some(id),
                "the lock was granted to session {id}, but the holder is {holder:?}"
            );
        } else if let Some(holder) = holder {
            let is_allowed = claims
                .iter()
                .any(|(id, claim)| id == holder && *claim == Self::Unknown);
            ensure!(
                is_allowed,
                "session {holder} holds the lock, but has released it or never requested it"
            );
        }
        Ok(())
    }
}

/// Checks a counter that several clients incremented with `cas` against the responses they received.
///
/// # Errors
///
/// Returns an error if an acknowledged increment is missing or a rejected one was applied.
pub fn check_counter(value: u64, acknowledged: u64, in_flight: u64) -> Result<()> {
    let allowed = acknowledged..=acknowledged + in_flight;
    ensure!(
        allowed.contains(&value),
        "the counter is {value}, outside the allowed range {allowed:?}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(value: &str) -> Row {
        Row {
            value: value.to_owned(),
            session: None,
        }
    }

    fn set_effect(pairs: &[(&str, &str)]) -> Effect {
        let rows = pairs
            .iter()
            .map(|(key, value)| ((*key).to_owned(), Some(row(value))))
            .collect();
        Effect {
            rows,
            ..Effect::default()
        }
    }

    fn stored(pairs: &[(&str, &str)]) -> Rows {
        pairs
            .iter()
            .map(|(key, value)| ((*key).to_owned(), row(value)))
            .collect()
    }

    fn ids(ids: &[&str]) -> BTreeSet<String> {
        ids.iter().map(|id| (*id).to_owned()).collect()
    }

    /// Returns a history with two acknowledged writes, followed by an in-flight write to two keys.
    fn history() -> History {
        let mut history = History::default();
        history.begin(set_effect(&[("a", "1")]));
        history.acknowledge(None);
        history.begin(set_effect(&[("b", "1")]));
        history.acknowledge(None);
        history.begin(set_effect(&[("a", "2"), ("b", "2")]));
        history
    }

    #[test]
    fn in_flight_effect_may_or_may_not_be_applied() {
        assert!(
            history()
                .reconcile(&stored(&[("a", "1"), ("b", "1")]), &ids(&[]))
                .is_ok()
        );
        assert!(
            history()
                .reconcile(&stored(&[("a", "2"), ("b", "2")]), &ids(&[]))
                .is_ok()
        );
    }

    #[test]
    fn partially_applied_effect_is_detected() {
        assert!(
            history()
                .reconcile(&stored(&[("a", "2"), ("b", "1")]), &ids(&[]))
                .is_err()
        );
    }

    #[test]
    fn lost_write_is_detected() {
        assert!(history().reconcile(&stored(&[("a", "1")]), &ids(&[])).is_err());
    }

    #[test]
    fn visible_rejected_write_is_detected() {
        let mut history = history();
        history.reject();

        assert!(
            history
                .reconcile(&stored(&[("a", "2"), ("b", "2")]), &ids(&[]))
                .is_err()
        );
    }

    #[test]
    fn reconciled_state_becomes_the_baseline() {
        let mut history = history();
        history
            .reconcile(&stored(&[("a", "2"), ("b", "2")]), &ids(&[]))
            .unwrap();

        assert!(
            history
                .reconcile(&stored(&[("a", "1"), ("b", "1")]), &ids(&[]))
                .is_err()
        );
    }

    #[test]
    fn lost_and_unexpected_sessions_are_detected() {
        let mut history = History::default();
        history.begin(Effect {
            creates_session: true,
            ..Effect::default()
        });
        history.acknowledge(Some("s".to_owned()));
        assert!(
            history.clone().reconcile(&Rows::new(), &ids(&[])).is_err(),
            "a lost acknowledged session should be detected"
        );
        assert!(
            history
                .clone()
                .reconcile(&Rows::new(), &ids(&["s", "t"]))
                .is_err(),
            "an unexpected session should be detected"
        );

        history.begin(Effect {
            creates_session: true,
            ..Effect::default()
        });
        assert!(
            history.clone().reconcile(&Rows::new(), &ids(&["s", "t"])).is_ok(),
            "a session from an in-flight create should be accepted"
        );

        history.acknowledge(Some("t".to_owned()));
        history.begin(Effect {
            destroys_session: Some("s".to_owned()),
            ..Effect::default()
        });
        history.acknowledge(None);
        assert!(
            history.reconcile(&Rows::new(), &ids(&["s", "t"])).is_err(),
            "a destroyed session that reappears should be detected"
        );
    }

    #[test]
    fn lock_claims_are_checked_against_the_holder() {
        let claims = |a, b| [("a".to_owned(), a), ("b".to_owned(), b)];

        assert!(LockClaim::check(&claims(LockClaim::Held, LockClaim::None), Some("a")).is_ok());
        assert!(LockClaim::check(&claims(LockClaim::None, LockClaim::Unknown), Some("b")).is_ok());
        assert!(LockClaim::check(&claims(LockClaim::None, LockClaim::Unknown), None).is_ok());
        assert!(
            LockClaim::check(&claims(LockClaim::Held, LockClaim::None), None).is_err(),
            "a lost acknowledged lock should be detected"
        );
        assert!(
            LockClaim::check(&claims(LockClaim::Held, LockClaim::Unknown), Some("b")).is_err(),
            "a lock that moved to another session should be detected"
        );
        assert!(
            LockClaim::check(&claims(LockClaim::Held, LockClaim::Held), Some("a")).is_err(),
            "two simultaneous holders should be detected"
        );
        assert!(
            LockClaim::check(&claims(LockClaim::None, LockClaim::None), Some("a")).is_err(),
            "a released lock that is held again should be detected"
        );
    }

    #[test]
    fn counter_must_be_within_acknowledged_and_in_flight_increments() {
        assert!(check_counter(5, 5, 0).is_ok());
        assert!(check_counter(6, 5, 1).is_ok());
        assert!(check_counter(4, 5, 1).is_err());
        assert!(check_counter(7, 5, 1).is_err());
    }
}
