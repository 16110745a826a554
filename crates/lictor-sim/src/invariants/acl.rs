//! Checks the leader's ACL tasks: each built-in policy and token is created exactly once, whichever servers
//! lead, and a token is reaped if and only if it has expired.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lictor_proto::Command;
use lictor_proto::builtin_acl::{ANONYMOUS_SECRET, MANAGEMENT_POLICY_ID, READ_ONLY_POLICY_ID};
use lictor_proto::v1::{AclDelete, AclTokenRow, acl_delete, acl_set};
use lictor_state::State;

use super::{CheckResult, ensure};

/// Secret of the initial management token on all simulated servers.
pub(crate) const INITIAL_MANAGEMENT: &str = "initial-management";

const BUILTIN_POLICY_IDS: [[u8; 16]; 2] = [MANAGEMENT_POLICY_ID, READ_ONLY_POLICY_ID];
const BUILTIN_TOKEN_SECRETS: [&str; 2] = [ANONYMOUS_SECRET, INITIAL_MANAGEMENT];

/// Follows the committed ACL commands. Simulated clients never delete tokens or write built-in objects, so all
/// such commands come from a leader.
#[derive(Debug, Default)]
pub(crate) struct AclChecker {
    /// The names of the built-in policies and the secrets of the built-in tokens that have been created.
    created: BTreeSet<String>,
    /// The expiry time in nanoseconds of each token that has one and has not been reaped, by accessor ID.
    expiries: BTreeMap<Bytes, u64>,
}

impl AclChecker {
    /// Checks a command that is first applied at `now_ns`.
    pub(crate) fn on_command(&mut self, command: &Command, now_ns: u64) -> CheckResult {
        match command {
            Command::AclSet(set) => match &set.row {
                Some(acl_set::Row::Policy(policy))
                    if BUILTIN_POLICY_IDS.iter().any(|id| policy.id == id[..]) =>
                {
                    self.on_builtin_created(&policy.name)
                }
                Some(acl_set::Row::Token(token)) => self.on_token(token),
                _ => Ok(()),
            },
            Command::AclBootstrap(bootstrap) => {
                bootstrap.token.iter().try_for_each(|token| self.on_token(token))
            }
            Command::AclDelete(AclDelete {
                row: Some(acl_delete::Row::Token(accessor)),
                ..
            }) => {
                let expires_ns = self.expiries.remove(accessor);
                ensure(expires_ns.is_some_and(|at| at <= now_ns), || {
                    format!(
                        "token {accessor:?} was reaped at {now_ns} ns, but its expiry time is {expires_ns:?}"
                    )
                })
            }
            _ => Ok(()),
        }
    }

    fn on_token(&mut self, token: &AclTokenRow) -> CheckResult {
        if BUILTIN_TOKEN_SECRETS.contains(&token.secret.as_str()) {
            return self.on_builtin_created(&token.secret);
        }
        if token.expires_ns != 0 {
            self.expiries.insert(token.accessor.clone(), token.expires_ns);
        }
        Ok(())
    }

    fn on_builtin_created(&mut self, name: &str) -> CheckResult {
        ensure(self.created.insert(name.to_owned()), || {
            format!("built-in ACL policy or token {name:?} was created twice")
        })
    }

    /// Checks that the leader has finished its ACL tasks: `state` has all built-in policies and tokens, and no
    /// token with an expiry time is left.
    pub(crate) fn check_settled(&self, state: &State) -> CheckResult {
        let has_builtins = BUILTIN_POLICY_IDS.iter().all(|id| state.acl_policy(id).is_some())
            && BUILTIN_TOKEN_SECRETS
                .iter()
                .all(|secret| state.acl_token_by_secret(secret).is_some());
        ensure(has_builtins, || {
            format!(
                "a built-in ACL policy or token is missing; created so far: {:?}",
                self.created
            )
        })?;
        let left = state.acl_tokens().filter(|token| token.expires_ns != 0).count();
        ensure(left == 0, || format!("{left} ACL tokens have not been reaped"))
    }
}

#[cfg(test)]
mod tests {
    use lictor_proto::v1::{AclPolicyRow, AclSet};
    use lictor_proto::{LogIndex, Term};
    use lictor_state::Effects;

    use super::*;

    fn create(row: acl_set::Row) -> Command {
        let row = Some(row);
        Command::AclSet(Box::new(AclSet {
            row,
            is_new: true,
            token_ttl_ns: 0,
        }))
    }

    fn token(id: u8, secret: &str, expires_ns: u64) -> Command {
        create(acl_set::Row::Token(AclTokenRow {
            accessor: vec![id; 16].into(),
            secret: secret.to_owned(),
            expires_ns,
            ..AclTokenRow::default()
        }))
    }

    fn reap(id: u8) -> Command {
        let row = Some(acl_delete::Row::Token(vec![id; 16].into()));
        Command::AclDelete(AclDelete {
            row,
            keeps_replicated_acls: false,
        })
    }

    fn builtins() -> Vec<Command> {
        let [management, read_only] = BUILTIN_POLICY_IDS.map(|id| {
            create(acl_set::Row::Policy(AclPolicyRow {
                id: id.to_vec().into(),
                name: format!("policy-{}", id[15]),
                ..AclPolicyRow::default()
            }))
        });
        vec![
            management,
            read_only,
            token(1, ANONYMOUS_SECRET, 0),
            token(2, INITIAL_MANAGEMENT, 0),
        ]
    }

    /// Checks a history whose commands are all applied at 100 ns.
    fn check(history: &[Command]) -> CheckResult {
        let (mut checker, mut state) = (AclChecker::default(), State::default());
        for (index, command) in (1..).zip(history) {
            checker.on_command(command, 100)?;
            state.apply(LogIndex(index), Term(1), command, &mut Effects::default());
        }
        checker.check_settled(&state)
    }

    #[test]
    fn valid_history_is_accepted() {
        let history = [builtins(), vec![token(3, "a", 100), token(4, "b", 0), reap(3)]];

        assert_eq!(check(&history.concat()), Ok(()));
    }

    #[test]
    fn missing_builtin_is_a_violation() {
        for missing in 0..builtins().len() {
            let mut history = builtins();
            history.remove(missing);

            assert!(check(&history).unwrap_err().0.contains("is missing"));
        }
    }

    #[test]
    fn duplicate_builtins_and_early_or_missed_reaping_are_violations() {
        for (commands, expected) in [
            (vec![builtins().remove(0)], "created twice"),
            (vec![token(3, INITIAL_MANAGEMENT, 0)], "created twice"),
            (vec![token(3, "a", 101), reap(3)], "was reaped at"),
            (vec![token(3, "a", 0), reap(3)], "was reaped at"),
            (vec![token(3, "a", 50)], "have not been reaped"),
        ] {
            let violation = check(&[builtins(), commands].concat()).unwrap_err();

            assert!(violation.0.contains(expected), "{violation:?}");
        }
    }
}
