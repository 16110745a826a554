//! Tests with a leader that applies each command at once.

use lictor_state::Effects;

use super::*;

const SECRET: &str = "root";

struct Leader {
    tasks: AclTasks,
    state: State,
    term: Term,
    now: Duration,
}

impl Leader {
    fn new(initial_management: &str) -> Self {
        let mut tasks = AclTasks::default();
        tasks.enable(AclConfig {
            initial_management: initial_management.to_owned(),
            is_secondary: false,
        });
        tasks.restart();
        Self {
            tasks,
            state: State::default(),
            term: Term(1),
            now: Duration::ZERO,
        }
    }

    fn apply(&mut self, command: &Command) -> LogIndex {
        let index = LogIndex(self.state.applied().0.0 + 1);
        self.state
            .apply(index, self.term, command, &mut Effects::default());
        index
    }

    fn create(&mut self, row: acl_set::Row) {
        let row = Some(row);
        self.apply(&Command::AclSet(Box::new(AclSet {
            row,
            is_new: true,
            token_ttl_ns: 0,
        })));
    }

    /// Advances the time, runs all checks that are due, and returns the number of commands proposed.
    fn advance(&mut self, ms: u64) -> usize {
        self.now += Duration::from_millis(ms);
        let (epoch, mut proposed) = (LeadershipEpoch::default(), 0);
        while let Some(check) = self
            .tasks
            .start_check(epoch, self.term, self.state.applied().0, self.now)
        {
            let inputs = AclCheckInputs {
                now_ns: u64::try_from(self.now.as_nanos()).unwrap(),
                accessor_id: [7; 16],
            };
            let Event::AclsChecked(_, due) = check.run(&self.state, inputs) else {
                panic!("a check should return AclsChecked");
            };
            let command = self.tasks.finish_check(due.as_deref(), self.term, self.now);
            if let (Some(command), Some(due)) = (command, due) {
                let index = self.apply(&command);
                self.tasks.record_proposed(&due, index);
                proposed += 1;
                assert!(proposed < 100, "the leader proposes commands without pause");
            }
        }
        proposed
    }
}

#[test]
fn builtins_are_created_once_and_initial_token_bootstraps_acls() {
    let mut leader = Leader::new(SECRET);

    assert_eq!([leader.advance(5), leader.advance(1000)], [4, 0]);

    let state = &leader.state;
    let names = [MANAGEMENT_POLICY_ID, READ_ONLY_POLICY_ID].map(|id| &state.acl_policy(&id).unwrap().name);
    assert_eq!(names, ["global-management", "builtin/global-read-only"]);
    assert_eq!(
        state.acl_token(&ANONYMOUS_ACCESSOR_ID).unwrap().secret,
        "anonymous"
    );
    let token = state.acl_token_by_secret(SECRET).unwrap();
    assert_eq!((&token.accessor[..], token.created_ns), (&[7; 16][..], 5_000_000));
    assert_eq!(token.policies, [&MANAGEMENT_POLICY_ID[..]]);
    assert_eq!(state.acl_bootstrap_index(), token.create_index);
}

#[test]
fn acls_are_not_bootstrapped_without_an_initial_token() {
    let mut leader = Leader::new("");

    assert_eq!((leader.advance(0), leader.state.acl_bootstrap_index()), (3, 0));
}

#[test]
fn deleted_initial_token_is_recreated_only_in_a_later_term() {
    let mut leader = Leader::new(SECRET);
    leader.advance(0);
    let row = Some(acl_delete::Row::Token(vec![7; 16].into()));
    leader.apply(&Command::AclDelete(AclDelete {
        row,
        keeps_replicated_acls: false,
    }));

    assert_eq!(leader.advance(1000), 0);
    leader.tasks.restart();
    assert_eq!(leader.advance(0), 0);

    leader.term = Term(2);
    leader.tasks.restart();
    assert_eq!(leader.advance(0), 1);
    assert!(leader.state.acl_token_by_secret(SECRET).is_some());
}

#[test]
fn failing_command_is_retried_once_per_interval() {
    let mut leader = Leader::new(SECRET);
    leader.create(acl_set::Row::Policy(AclPolicyRow {
        id: vec![9; 16].into(),
        name: "global-management".to_owned(),
        ..AclPolicyRow::default()
    }));

    assert_eq!([0, 999, 1].map(|ms| leader.advance(ms)), [1, 0, 1]);
}

#[test]
fn only_expired_tokens_are_reaped() {
    let mut leader = Leader::new("");
    leader.advance(0);
    for (id, expires_ms) in [(1, 0), (2, 500), (3, 1000), (4, 1001)] {
        leader.create(acl_set::Row::Token(AclTokenRow {
            accessor: vec![id; 16].into(),
            secret: id.to_string(),
            expires_ns: expires_ms * 1_000_000,
            ..AclTokenRow::default()
        }));
    }

    assert_eq!(leader.advance(1000), 2);

    let exists = [1, 2, 3, 4].map(|id| leader.state.acl_token(&[id; 16]).is_some());
    assert_eq!(exists, [true, false, false, true]);
}

#[test]
fn debug_output_omits_the_secret() {
    assert!(!format!("{:?}", Leader::new(SECRET).tasks).contains(SECRET));
}

#[test]
fn secondary_creates_nothing_and_reaps_only_local_tokens() {
    let mut leader = Leader::new(SECRET);
    leader.tasks.enable(AclConfig {
        initial_management: SECRET.to_owned(),
        is_secondary: true,
    });
    for (number, local) in [(1, false), (2, true)] {
        leader.create(acl_set::Row::Token(AclTokenRow {
            accessor: vec![number; 16].into(),
            secret: number.to_string(),
            expires_ns: u64::from(number) * 1_500_000_000,
            local,
            ..AclTokenRow::default()
        }));
    }

    assert_eq!([0, 2000, 2000].map(|ms| leader.advance(ms)), [0, 0, 1]);

    let secrets: Vec<_> = leader.state.acl_tokens().map(|token| &*token.secret).collect();
    assert_eq!((secrets, leader.state.acl_policies().count()), (vec!["1"], 0));
}
