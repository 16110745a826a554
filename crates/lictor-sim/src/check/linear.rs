//! Checks that the history of one key is linearizable.
//!
//! This is the search of Wing and Gong (1993) with the memoization of Lowe (2017). Operations are linearized
//! one at a time, and an operation can be next only if no remaining operation returned before it was invoked.
//! A combination of linearized operations and key value is never explored twice. Linearizability is local
//! (Herlihy and Wing), so each key is checked independently.
//!
//! Every write has a unique value, so each value that a read or CAS observes identifies one write.

use std::collections::BTreeSet;

/// The value of a key: the unique number of the write that set it, or `None` if the key is absent.
pub type Value = Option<u64>;

/// A client operation and its observed result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// A read that returned this value.
    Read(Value),
    /// A write of this value. If it was not acknowledged, it may or may not have taken effect.
    Write(u64),
    /// A delete. If it was not acknowledged, it may or may not have taken effect.
    Delete,
    /// A compare-and-set that writes `new` if the key holds `expected`.
    Cas {
        /// The value that the key must have.
        expected: Value,
        /// The value to write.
        new: u64,
        /// Whether the CAS succeeded, or `None` if there was no response.
        done: Option<bool>,
    },
}

/// An action with its invocation and completion times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Operation {
    /// Logical time of the invocation.
    pub called: u64,
    /// Logical time of the response. If `None`, the operation may take effect at any later time, or never.
    pub answered: Option<u64>,
    /// The operation and its result.
    pub action: Action,
}

/// The result of a linearizability check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Some order of the operations is consistent with every response.
    Linearizable,
    /// No order of the operations is consistent with all responses.
    Violation,
    /// The search reached its state limit without a result.
    Undecided,
}

/// Maximum number of states that the search visits.
const MAX_STATES: usize = 200_000;

/// Checks whether `operations` on a key with the value `initial` are linearizable.
pub fn check(operations: &[Operation], initial: Value) -> Verdict {
    let mut sorted: Vec<Operation> = operations.to_vec();
    // A read without a response places no constraint on the order.
    sorted.retain(|operation| operation.answered.is_some() || !matches!(operation.action, Action::Read(_)));
    sorted.sort_by_key(|operation| operation.called);
    let mut seen: BTreeSet<(Vec<u64>, Value)> = BTreeSet::new();
    let mut stack = vec![(vec![0u64; sorted.len().div_ceil(64)], initial)];
    while let Some((mut done, value)) = stack.pop() {
        take_what_changes_nothing(&sorted, &mut done, value);
        if is_complete(&sorted, &done) {
            return Verdict::Linearizable;
        }
        if !seen.insert((done.clone(), value)) {
            continue;
        }
        if seen.len() > MAX_STATES {
            return Verdict::Undecided;
        }
        let mut next: Vec<_> = possible(&sorted, &done).collect();
        // Try the operations that completed earliest first, by pushing them onto the stack last.
        next.sort_by_key(|&at| std::cmp::Reverse(sorted[at].answered.unwrap_or(u64::MAX)));
        for at in next {
            if let Some(after) = outcome(sorted[at].action, value) {
                let mut done = done.clone();
                done[at / 64] |= 1 << (at % 64);
                stack.push((done, after));
            }
        }
    }
    Verdict::Violation
}

fn is_done(done: &[u64], at: usize) -> bool {
    done[at / 64] & (1 << (at % 64)) != 0
}

fn is_complete(operations: &[Operation], done: &[u64]) -> bool {
    let mut all = operations.iter().enumerate();
    all.all(|(at, operation)| operation.answered.is_none() || is_done(done, at))
}

/// Returns the operations that can be linearized next: those invoked before any remaining operation
/// completed.
fn possible<'a>(operations: &'a [Operation], done: &'a [u64]) -> impl Iterator<Item = usize> + 'a {
    let left = move |at: &usize| !is_done(done, *at);
    let first_answer = (0..operations.len())
        .filter(left)
        .filter_map(|at| operations[at].answered)
        .min()
        .unwrap_or(u64::MAX);
    (0..operations.len())
        .take_while(move |&at| operations[at].called <= first_answer)
        .filter(left)
}

/// Linearizes all eligible operations that leave the value unchanged. Doing this eagerly cannot rule out a
/// valid order.
fn take_what_changes_nothing(operations: &[Operation], done: &mut [u64], value: Value) {
    loop {
        let idle = possible(operations, done).find(|&at| {
            let changes_nothing = match operations[at].action {
                Action::Read(found) => found == value,
                Action::Cas {
                    expected,
                    done: Some(false),
                    ..
                } => expected != value,
                _ => false,
            };
            changes_nothing && operations[at].answered.is_some()
        });
        let Some(at) = idle else { return };
        done[at / 64] |= 1 << (at % 64);
    }
}

/// Returns the key's value after `action`, or `None` if the action's result is impossible for `value`.
fn outcome(action: Action, value: Value) -> Option<Value> {
    match action {
        Action::Read(found) => (found == value).then_some(value),
        Action::Write(new) => Some(Some(new)),
        Action::Delete => Some(None),
        Action::Cas { expected, new, done } => match (expected == value, done) {
            (true, Some(true) | None) => Some(Some(new)),
            (false, Some(false) | None) => Some(value),
            (true, Some(false)) | (false, Some(true)) => None,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(called: u64, answered: u64, action: Action) -> Operation {
        Operation {
            called,
            answered: Some(answered),
            action,
        }
    }

    fn lost(called: u64, action: Action) -> Operation {
        Operation {
            called,
            answered: None,
            action,
        }
    }

    #[test]
    fn operations_at_the_same_time_may_take_effect_in_any_order() {
        let history = [
            at(0, 10, Action::Write(1)),
            at(0, 10, Action::Write(2)),
            at(11, 12, Action::Read(Some(1))),
            at(5, 6, Action::Read(Some(2))),
        ];

        assert_eq!(check(&history, None), Verdict::Linearizable);
    }

    #[test]
    fn a_stale_read_is_a_violation() {
        let history = [
            at(0, 1, Action::Write(1)),
            at(2, 3, Action::Write(2)),
            at(4, 5, Action::Read(Some(1))),
        ];

        assert_eq!(check(&history, None), Verdict::Violation);
    }

    #[test]
    fn a_value_that_comes_back_is_a_violation() {
        let history = [
            at(0, 10, Action::Write(1)),
            at(0, 10, Action::Write(2)),
            at(11, 12, Action::Read(Some(1))),
            at(13, 14, Action::Read(Some(2))),
        ];

        assert_eq!(check(&history, None), Verdict::Violation);
    }

    #[test]
    fn an_acknowledged_write_that_is_gone_is_a_violation() {
        let history = [at(0, 1, Action::Write(1)), at(2, 3, Action::Read(None))];

        assert_eq!(check(&history, None), Verdict::Violation);
    }

    #[test]
    fn a_write_without_an_answer_may_take_effect_late_or_never() {
        let write = lost(0, Action::Write(1));
        let late = [
            write,
            at(5, 6, Action::Read(None)),
            at(7, 8, Action::Read(Some(1))),
        ];
        let never = [write, at(5, 6, Action::Read(None)), at(7, 8, Action::Read(None))];
        let both = [
            write,
            at(5, 6, Action::Read(Some(1))),
            at(7, 8, Action::Read(None)),
        ];

        assert_eq!(check(&late, None), Verdict::Linearizable);
        assert_eq!(check(&never, None), Verdict::Linearizable);
        assert_eq!(check(&both, None), Verdict::Violation);
    }

    #[test]
    fn two_compare_and_sets_on_one_version_do_not_both_win() {
        let cas = |called, new, done| {
            let expected = Some(1);
            let done = Some(done);
            at(called, called + 10, Action::Cas { expected, new, done })
        };

        let both = [cas(0, 2, true), cas(0, 3, true)];
        let one = [cas(0, 2, true), cas(0, 3, false)];
        let none = [cas(0, 2, false), cas(0, 3, false)];
        assert_eq!(check(&both, Some(1)), Verdict::Violation);
        assert_eq!(check(&one, Some(1)), Verdict::Linearizable);
        assert_eq!(check(&none, Some(1)), Verdict::Violation);
    }

    #[test]
    fn a_delete_takes_the_value_away() {
        let history = [
            at(0, 1, Action::Write(1)),
            at(2, 9, Action::Delete),
            at(3, 4, Action::Read(Some(1))),
            at(5, 6, Action::Read(None)),
            at(7, 8, Action::Read(Some(1))),
        ];

        assert_eq!(check(&history[..4], None), Verdict::Linearizable);
        assert_eq!(check(&history, None), Verdict::Violation);
    }

    #[test]
    fn a_long_history_is_decided() {
        let mut history = Vec::new();
        for number in 0..400 {
            let begin = number * 10;
            history.push(at(begin, begin + 15, Action::Write(number)));
            history.push(at(begin + 16, begin + 17, Action::Read(Some(number))));
        }
        assert_ne!(check(&history, None), Verdict::Undecided);
        history[401].action = Action::Read(Some(7));

        assert_eq!(check(&history, None), Verdict::Violation);
    }
}
