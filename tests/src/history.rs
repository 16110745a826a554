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

/// The atomic changes made by one request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Effect {
    /// Changed keys with their new state, or `None` if deleted.
    pub rows: Vec<(String, Option<Row>)>,
    /// Whether the request creates a session. Its ID is known only from the response.
    pub creates_session: bool,
    /// ID of the session that the request destroys, if any.
    pub destroys_session: Option<String>,
}

/// The state that one client expects, based on the responses it has received.
#[derive(Debug, Clone, Default)]
pub struct History {
    rows: Rows,
    sessions: BTreeSet<String>,
    undecided: Option<Effect>,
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

    /// Records the effect of a request that is about to be sent.
    pub fn begin(&mut self, effect: Effect) {
        debug_assert!(
            self.undecided.is_none(),
            "a client may have only one request in flight"
        );
        self.undecided = Some(effect);
    }

    /// Applies the in-flight effect after a successful response. `created` is the ID of the session that the
    /// request created, if any.
    pub fn acknowledged(&mut self, created: Option<String>) {
        if let Some(effect) = self.undecided.take() {
            apply(&effect, &mut self.rows, &mut self.sessions);
            self.sessions.extend(created);
        }
    }

    /// Discards the in-flight effect after a definite rejection. The effect must never become visible.
    pub fn refused(&mut self) {
        self.undecided = None;
    }

    /// Compares the history with the state found after a crash, and adopts that state if it is valid.
    ///
    /// # Errors
    ///
    /// Returns an error if an acknowledged write is missing, a rejected write is present, or an effect is
    /// partially applied.
    pub fn settle(&mut self, rows: &Rows, sessions: &BTreeSet<String>) -> Result<()> {
        if *rows == self.rows && *sessions == self.sessions {
            self.undecided = None;
            return Ok(());
        }
        let undecided = self.undecided.take();
        if let Some(effect) = &undecided {
            let (mut with_rows, mut with_sessions) = (self.rows.clone(), self.sessions.clone());
            apply(effect, &mut with_rows, &mut with_sessions);
            if effect.creates_session {
                let new: Vec<&String> = sessions.difference(&with_sessions).collect();
                if let [id] = new[..] {
                    with_sessions.insert(id.clone());
                }
            }
            if *rows == with_rows && *sessions == with_sessions {
                (self.rows, self.sessions) = (with_rows, with_sessions);
                return Ok(());
            }
        }
        bail!(
            "stored state does not match the history: {}\nmissing sessions: {:?}, unexpected \
             sessions: {:?}\nin flight: {undecided:?}",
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

/// One client's knowledge of a lock that it shares with other clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claim {
    /// The client never held the lock, or its last release was acknowledged.
    None,
    /// The client's acquire was acknowledged, and it has not sent a release.
    Held,
    /// The outcome of the client's last acquire or release is unknown.
    Undecided,
}

impl Claim {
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
            let may = claims
                .iter()
                .any(|(id, claim)| id == holder && *claim == Self::Undecided);
            ensure!(
                may,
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
pub fn check_counter(value: u64, acknowledged: u64, undecided: u64) -> Result<()> {
    let may = acknowledged..=acknowledged + undecided;
    ensure!(
        may.contains(&value),
        "the counter is {value}, outside the allowed range {may:?}"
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

    fn sets(pairs: &[(&str, &str)]) -> Effect {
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
        history.begin(sets(&[("a", "1")]));
        history.acknowledged(None);
        history.begin(sets(&[("b", "1")]));
        history.acknowledged(None);
        history.begin(sets(&[("a", "2"), ("b", "2")]));
        history
    }

    #[test]
    fn an_undecided_effect_may_be_there_or_not() {
        assert!(
            history()
                .settle(&stored(&[("a", "1"), ("b", "1")]), &ids(&[]))
                .is_ok()
        );
        assert!(
            history()
                .settle(&stored(&[("a", "2"), ("b", "2")]), &ids(&[]))
                .is_ok()
        );
    }

    #[test]
    fn half_an_effect_is_a_complaint() {
        assert!(
            history()
                .settle(&stored(&[("a", "2"), ("b", "1")]), &ids(&[]))
                .is_err()
        );
    }

    #[test]
    fn a_lost_write_is_a_complaint() {
        assert!(history().settle(&stored(&[("a", "1")]), &ids(&[])).is_err());
    }

    #[test]
    fn a_refused_write_that_shows_is_a_complaint() {
        let mut history = history();
        history.refused();

        assert!(
            history
                .settle(&stored(&[("a", "2"), ("b", "2")]), &ids(&[]))
                .is_err()
        );
    }

    #[test]
    fn what_was_settled_holds_from_then_on() {
        let mut history = history();
        history
            .settle(&stored(&[("a", "2"), ("b", "2")]), &ids(&[]))
            .unwrap();

        assert!(
            history
                .settle(&stored(&[("a", "1"), ("b", "1")]), &ids(&[]))
                .is_err()
        );
    }

    #[test]
    fn sessions_follow_the_same_rules() {
        let mut history = History::default();
        history.begin(Effect {
            creates_session: true,
            ..Effect::default()
        });
        history.acknowledged(Some("s".to_owned()));
        assert!(
            history.clone().settle(&Rows::new(), &ids(&[])).is_err(),
            "a lost acknowledged session should be detected"
        );
        assert!(
            history.clone().settle(&Rows::new(), &ids(&["s", "t"])).is_err(),
            "an unexpected session should be detected"
        );

        history.begin(Effect {
            creates_session: true,
            ..Effect::default()
        });
        assert!(
            history.clone().settle(&Rows::new(), &ids(&["s", "t"])).is_ok(),
            "a session from an in-flight create should be accepted"
        );

        history.acknowledged(Some("t".to_owned()));
        history.begin(Effect {
            destroys_session: Some("s".to_owned()),
            ..Effect::default()
        });
        history.acknowledged(None);
        assert!(
            history.settle(&Rows::new(), &ids(&["s", "t"])).is_err(),
            "a destroyed session that reappears should be detected"
        );
    }

    #[test]
    fn claims_are_compared_with_the_holder() {
        let claims = |a, b| [("a".to_owned(), a), ("b".to_owned(), b)];

        assert!(Claim::check(&claims(Claim::Held, Claim::None), Some("a")).is_ok());
        assert!(Claim::check(&claims(Claim::None, Claim::Undecided), Some("b")).is_ok());
        assert!(Claim::check(&claims(Claim::None, Claim::Undecided), None).is_ok());
        assert!(
            Claim::check(&claims(Claim::Held, Claim::None), None).is_err(),
            "a lost acknowledged lock should be detected"
        );
        assert!(
            Claim::check(&claims(Claim::Held, Claim::Undecided), Some("b")).is_err(),
            "a lock that moved to another session should be detected"
        );
        assert!(
            Claim::check(&claims(Claim::Held, Claim::Held), Some("a")).is_err(),
            "two simultaneous holders should be detected"
        );
        assert!(
            Claim::check(&claims(Claim::None, Claim::None), Some("a")).is_err(),
            "a released lock that is held again should be detected"
        );
    }

    #[test]
    fn a_counter_may_only_count_steps_that_were_asked_for() {
        assert!(check_counter(5, 5, 0).is_ok());
        assert!(check_counter(6, 5, 1).is_ok());
        assert!(check_counter(4, 5, 1).is_err());
        assert!(check_counter(7, 5, 1).is_err());
    }
}
