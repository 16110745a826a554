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
    pub invoked_at: u64,
    /// Logical time of the response. If `None`, the operation may take effect at any later time, or never.
    pub completed_at: Option<u64>,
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
    sorted
        .retain(|operation| operation.completed_at.is_some() || !matches!(operation.action, Action::Read(_)));
    sorted.sort_by_key(|operation| operation.invoked_at);
    let mut seen: BTreeSet<(Vec<u64>, Value)> = BTreeSet::new();
    let mut stack = vec![(vec![0u64; sorted.len().div_ceil(64)], initial)];
    while let Some((mut done, value)) = stack.pop() {
        linearize_read_only(&sorted, &mut done, value);
        if is_complete(&sorted, &done) {
            return Verdict::Linearizable;
        }
        if !seen.insert((done.clone(), value)) {
            continue;
        }
        if seen.len() > MAX_STATES {
            return Verdict::Undecided;
        }
        let mut next: Vec<_> = candidates(&sorted, &done).collect();
        // Try the operations that completed earliest first. The search pops from a stack, so they are pushed
        // last.
        next.sort_by_key(|&index| std::cmp::Reverse(sorted[index].completed_at.unwrap_or(u64::MAX)));
        for index in next {
            if let Some(after) = apply(sorted[index].action, value) {
                let mut done = done.clone();
                done[index / 64] |= 1 << (index % 64);
                stack.push((done, after));
            }
        }
    }
    Verdict::Violation
}

fn is_done(done: &[u64], index: usize) -> bool {
    done[index / 64] & (1 << (index % 64)) != 0
}

fn is_complete(operations: &[Operation], done: &[u64]) -> bool {
    let mut all = operations.iter().enumerate();
    all.all(|(index, operation)| operation.completed_at.is_none() || is_done(done, index))
}

/// Returns the operations that can be linearized next: those invoked before any remaining operation
/// completed.
fn candidates<'a>(operations: &'a [Operation], done: &'a [u64]) -> impl Iterator<Item = usize> + 'a {
    let is_remaining = move |index: &usize| !is_done(done, *index);
    let first_completion = (0..operations.len())
        .filter(is_remaining)
        .filter_map(|index| operations[index].completed_at)
        .min()
        .unwrap_or(u64::MAX);
    (0..operations.len())
        .take_while(move |&index| operations[index].invoked_at <= first_completion)
        .filter(is_remaining)
}

/// Marks as linearized every operation that could come next and does not change the key's value, such as a
/// read. Doing this eagerly cannot rule out a valid order.
fn linearize_read_only(operations: &[Operation], done: &mut [u64], value: Value) {
    loop {
        let idle = candidates(operations, done).find(|&index| {
            let changes_nothing = match operations[index].action {
                Action::Read(found) => found == value,
                Action::Cas {
                    expected,
                    done: Some(false),
                    ..
                } => expected != value,
                _ => false,
            };
            changes_nothing && operations[index].completed_at.is_some()
        });
        let Some(index) = idle else { return };
        done[index / 64] |= 1 << (index % 64);
    }
}

/// Returns the key's value after `action`, or `None` if the action's result is impossible for `value`.
fn apply(action: Action, value: Value) -> Option<Value> {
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

    fn completed(invoked_at: u64, completed_at: u64, action: Action) -> Operation {
        Operation {
            invoked_at,
            completed_at: Some(completed_at),
            action,
        }
    }

    fn unacknowledged(invoked_at: u64, action: Action) -> Operation {
        Operation {
            invoked_at,
            completed_at: None,
            action,
        }
    }

    #[test]
    fn concurrent_operations_can_take_effect_in_any_order() {
        let history = [
            completed(0, 10, Action::Write(1)),
            completed(0, 10, Action::Write(2)),
            completed(11, 12, Action::Read(Some(1))),
            completed(5, 6, Action::Read(Some(2))),
        ];

        assert_eq!(check(&history, None), Verdict::Linearizable);
    }

    #[test]
    fn stale_read_is_a_violation() {
        let history = [
            completed(0, 1, Action::Write(1)),
            completed(2, 3, Action::Write(2)),
            completed(4, 5, Action::Read(Some(1))),
        ];

        assert_eq!(check(&history, None), Verdict::Violation);
    }

    #[test]
    fn reappearing_value_is_a_violation() {
        let history = [
            completed(0, 10, Action::Write(1)),
            completed(0, 10, Action::Write(2)),
            completed(11, 12, Action::Read(Some(1))),
            completed(13, 14, Action::Read(Some(2))),
        ];

        assert_eq!(check(&history, None), Verdict::Violation);
    }

    #[test]
    fn lost_acknowledged_write_is_a_violation() {
        let history = [
            completed(0, 1, Action::Write(1)),
            completed(2, 3, Action::Read(None)),
        ];

        assert_eq!(check(&history, None), Verdict::Violation);
    }

    #[test]
    fn unacknowledged_write_can_take_effect_late_or_never() {
        let write = unacknowledged(0, Action::Write(1));
        let late = [
            write,
            completed(5, 6, Action::Read(None)),
            completed(7, 8, Action::Read(Some(1))),
        ];
        let never = [
            write,
            completed(5, 6, Action::Read(None)),
            completed(7, 8, Action::Read(None)),
        ];
        let both = [
            write,
            completed(5, 6, Action::Read(Some(1))),
            completed(7, 8, Action::Read(None)),
        ];

        assert_eq!(check(&late, None), Verdict::Linearizable);
        assert_eq!(check(&never, None), Verdict::Linearizable);
        assert_eq!(check(&both, None), Verdict::Violation);
    }

    #[test]
    fn exactly_one_of_two_cas_on_same_version_succeeds() {
        let cas = |invoked_at, new, done| {
            let expected = Some(1);
            let done = Some(done);
            completed(invoked_at, invoked_at + 10, Action::Cas { expected, new, done })
        };

        let both = [cas(0, 2, true), cas(0, 3, true)];
        let one = [cas(0, 2, true), cas(0, 3, false)];
        let none = [cas(0, 2, false), cas(0, 3, false)];
        assert_eq!(check(&both, Some(1)), Verdict::Violation);
        assert_eq!(check(&one, Some(1)), Verdict::Linearizable);
        assert_eq!(check(&none, Some(1)), Verdict::Violation);
    }

    #[test]
    fn delete_removes_the_value() {
        let history = [
            completed(0, 1, Action::Write(1)),
            completed(2, 9, Action::Delete),
            completed(3, 4, Action::Read(Some(1))),
            completed(5, 6, Action::Read(None)),
            completed(7, 8, Action::Read(Some(1))),
        ];

        assert_eq!(check(&history[..4], None), Verdict::Linearizable);
        assert_eq!(check(&history, None), Verdict::Violation);
    }

    #[test]
    fn long_history_is_decided() {
        let mut history = Vec::new();
        for number in 0..400 {
            let begin = number * 10;
            history.push(completed(begin, begin + 15, Action::Write(number)));
            history.push(completed(begin + 16, begin + 17, Action::Read(Some(number))));
        }
        assert_ne!(check(&history, None), Verdict::Undecided);
        history[401].action = Action::Read(Some(7));

        assert_eq!(check(&history, None), Verdict::Violation);
    }
}
