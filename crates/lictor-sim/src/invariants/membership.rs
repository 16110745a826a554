//! Checks the guarantees about membership. The inputs are facts that the simulator knows, not the servers' own views.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{CheckResult, ensure};

/// A process that was heard more recently than this keeps its place. It is one second on the fastest clock.
const PLACE_KEPT_FOR: Duration = Duration::from_millis(940);
/// The time within which autopilot removes a dead voter from a healthy cluster: ten seconds on the slowest clock, and time
/// for leadership transfers.
const DEAD_VOTER_REMOVED_WITHIN: Duration = Duration::from_secs(13);

/// Checks a proposed change from the voters `before` to the voters `after`. `ready` are the servers that were running at the
/// leader's last safety check, and have applied a recent entry.
///
/// # Errors
///
/// Returns a violation if a new voter is not ready, or if the ready ones are no quorum.
pub fn check_voter_change(
    before: &BTreeSet<u64>,
    after: &BTreeSet<u64>,
    ready: &BTreeSet<u64>,
) -> CheckResult {
    let unready = after.difference(before).find(|voter| !ready.contains(voter));
    ensure(unready.is_none(), || {
        format!(
            "server {} was promoted before it had caught up",
            unready.unwrap_or(&0)
        )
    })?;
    ensure(2 * after.intersection(ready).count() > after.len(), || {
        format!(
            "a membership change cost the quorum: of the new voters {after:?}, only those in {ready:?} are running and caught up"
        )
    })
}

/// Checks that `server` was entitled to accept another process for a Raft ID. The previous one had been silent for `silence`.
///
/// # Errors
///
/// Returns a violation if the previous process is running and was in contact.
pub fn check_takeover(server: u64, is_previous_running: bool, silence: Duration) -> CheckResult {
    ensure(!is_previous_running || silence >= PLACE_KEPT_FOR, || {
        format!(
            "server {server} accepted two processes with one identity: it heard from the first {silence:?} ago"
        )
    })
}

/// Checks the `members` of the cluster against the `outsiders`, whom nobody asked to be in it.
///
/// # Errors
///
/// Returns a violation if an outsider is a member.
pub fn check_outsiders(members: &BTreeSet<u64>, outsiders: &BTreeSet<u64>) -> CheckResult {
    let entered = members.intersection(outsiders).next();
    ensure(entered.is_none(), || {
        format!(
            "server {} entered a cluster that it was not asked into",
            entered.unwrap_or(&0)
        )
    })
}

/// Checks that the leader may declare `member` failed, or remove it as dead. `hearers` are the other servers that had recently
/// heard from it at the leader's last survey.
///
/// # Errors
///
/// Returns a violation if they form a quorum of the `voters`, together with the member.
pub fn check_failure_verdict(member: u64, hearers: &BTreeSet<u64>, voters: &BTreeSet<u64>) -> CheckResult {
    let count = hearers.intersection(voters).count();
    ensure(
        count == 0 || 2 * (count + usize::from(voters.contains(&member))) <= voters.len(),
        || format!("server {member} was declared failed, although servers {hearers:?} hear from it"),
    )
}

/// Checks a spare voter that has been dead for `duration` in an otherwise healthy cluster.
///
/// # Errors
///
/// Returns a violation if autopilot should have removed it by now.
pub fn check_dead_voter(voter: u64, duration: Duration) -> CheckResult {
    ensure(duration <= DEAD_VOTER_REMOVED_WITHIN, || {
        format!("dead server {voter} is still a voter after {duration:?} in a healthy cluster")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(ids: &[u64]) -> BTreeSet<u64> {
        ids.iter().copied().collect()
    }

    #[test]
    fn unsafe_voter_changes_are_detected() {
        let check = |after: &[u64], ready: &[u64]| {
            check_voter_change(&set(&[1, 2, 3]), &set(after), &set(ready)).is_ok()
        };

        assert!(check(&[1, 2], &[1, 2]) && check(&[1, 2, 3, 4], &[1, 2, 4]));
        assert!(!check(&[1, 2], &[1, 3]) && !check(&[1, 2, 3, 4], &[1, 4]));
        assert!(!check(&[1, 2, 3, 4], &[1, 2, 3]));
    }

    #[test]
    fn two_processes_with_one_identity_are_detected() {
        let (brief, long) = (Duration::from_millis(300), Duration::from_secs(2));

        assert!(check_takeover(1, false, brief).is_ok() && check_takeover(1, true, long).is_ok());
        assert!(check_takeover(1, true, brief).is_err());
    }

    #[test]
    fn outsider_among_the_members_is_detected() {
        assert!(check_outsiders(&set(&[1, 2]), &set(&[7])).is_ok());
        assert!(check_outsiders(&set(&[1, 7]), &set(&[7])).is_err());
    }

    #[test]
    fn failure_of_a_member_that_a_quorum_hears_is_detected() {
        let check =
            |hearers: &[u64], voters: &[u64]| check_failure_verdict(3, &set(hearers), &set(voters)).is_ok();

        assert!(check(&[], &[1, 2, 3]) && check(&[2], &[1, 2, 3, 4, 5]));
        assert!(!check(&[2], &[1, 2, 3]) && !check(&[1], &[1]));
    }

    #[test]
    fn dead_voter_that_stays_is_detected() {
        assert!(check_dead_voter(3, Duration::from_secs(11)).is_ok());
        assert!(check_dead_voter(3, Duration::from_secs(14)).is_err());
    }
}
