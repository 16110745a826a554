//! Tests for the ACL tables.

use bytes::Bytes;
use lictor_proto::v1::{
    AclAuthMethodRow, AclBootstrap, AclDelete, AclPolicyRow, AclSet, AclTokenRow, acl_delete, acl_set,
};
use lictor_proto::{Command, LogIndex, Term};
use lictor_state::{Effects, Outcome, State, snapshot};

fn apply(state: &mut State, command: &Command) -> Result<bool, String> {
    let at = LogIndex(state.applied().0.0 + 1);
    match state.apply(at, Term(1), command, &mut Effects::default()) {
        Outcome::Bool(done) => Ok(done),
        Outcome::Failed(error) => Err(error.to_string()),
        other => panic!("{other:?}"),
    }
}

fn set(state: &mut State, row: acl_set::Row, is_new: bool) -> Result<bool, String> {
    apply(
        state,
        &Command::AclSet(Box::new(AclSet {
            row: Some(row),
            is_new,
            token_ttl_ns: 0,
        })),
    )
}

fn policy(id: u8, name: &str) -> acl_set::Row {
    acl_set::Row::Policy(AclPolicyRow {
        id: vec![id; 16].into(),
        name: name.to_owned(),
        ..AclPolicyRow::default()
    })
}

fn token(id: u8, secret: &str, policies: &[u8]) -> AclTokenRow {
    AclTokenRow {
        accessor: vec![id; 16].into(),
        secret: secret.to_owned(),
        policies: policies.iter().map(|id| vec![*id; 16].into()).collect(),
        ..AclTokenRow::default()
    }
}

#[test]
fn policy_names_and_token_secrets_are_unique() {
    let mut state = State::default();
    assert_eq!(set(&mut state, policy(1, "one"), true), Ok(true));
    assert_eq!(
        set(&mut state, acl_set::Row::Token(token(1, "s", &[1])), true),
        Ok(true)
    );

    assert!(set(&mut state, policy(2, "ONE"), true).is_err());
    assert!(
        set(&mut state, policy(2, "two"), false).is_err(),
        "updating a policy that does not exist should fail"
    );
    assert!(set(&mut state, acl_set::Row::Token(token(2, "s", &[])), true).is_err());
    assert!(set(&mut state, acl_set::Row::Token(token(2, "t", &[9])), true).is_err());
    assert_eq!(
        set(&mut state, acl_set::Row::Token(token(1, "other", &[])), false),
        Ok(true)
    );

    assert!(
        state.acl_token_by_secret("s").is_none(),
        "the old secret should no longer resolve"
    );
    assert_eq!(
        state.acl_token_by_secret("other").map(|row| row.create_index),
        Some(2)
    );
    assert_eq!(state.verify(), Ok(()));
}

#[test]
fn second_bootstrap_requires_the_reset_index() {
    let mut state = State::default();
    let bootstrap = |id, reset_index| {
        let token = Some(token(id, &id.to_string(), &[]));
        Command::AclBootstrap(Box::new(AclBootstrap { token, reset_index }))
    };

    assert_eq!(apply(&mut state, &bootstrap(1, 0)), Ok(true));
    let rejected = apply(&mut state, &bootstrap(2, 0));
    assert_eq!(
        rejected,
        Err("ACL bootstrap no longer allowed (reset index: 1)".to_owned())
    );
    assert_eq!(apply(&mut state, &bootstrap(2, 1)), Ok(true));
    assert_eq!(state.acl_bootstrap_index(), 3);
}

#[test]
fn token_in_a_snapshot_is_found_by_its_secret() {
    let stream = |state: &State| {
        let mut stream = Vec::new();
        snapshot::write(state, &state.meta(), &mut stream).unwrap();
        stream
    };
    let mut state = State::default();
    set(&mut state, policy(1, "one"), true).unwrap();
    set(&mut state, acl_set::Row::Token(token(1, "s", &[1])), true).unwrap();

    let written = stream(&state);
    let received = snapshot::SnapshotLoader::new(1 << 20)
        .read(&mut &written[..])
        .unwrap();

    assert!(received.state.acl_token_by_secret("s").is_some());
    let row = Some(acl_delete::Row::Token(Bytes::from(vec![1; 16])));
    assert_eq!(
        apply(
            &mut state,
            &Command::AclDelete(AclDelete {
                row,
                keeps_replicated_acls: false
            })
        ),
        Ok(true)
    );
    assert!(state.acl_token_by_secret("s").is_none());
}

#[test]
fn tokens_do_not_outlive_their_auth_method() {
    let mut state = State::default();
    let method = AclAuthMethodRow {
        name: "sso".to_owned(),
        ..AclAuthMethodRow::default()
    };
    let login = |id, secret| {
        acl_set::Row::Token(AclTokenRow {
            auth_method: "sso".to_owned(),
            ..token(id, secret, &[])
        })
    };
    set(&mut state, acl_set::Row::AuthMethod(method), true).unwrap();
    set(&mut state, login(1, "s"), true).unwrap();

    let row = Some(acl_delete::Row::AuthMethod("SSO".to_owned()));
    apply(
        &mut state,
        &Command::AclDelete(AclDelete {
            row,
            keeps_replicated_acls: false,
        }),
    )
    .unwrap();

    assert!(state.acl_token_by_secret("s").is_none());
    assert!(
        set(&mut state, login(2, "t"), true).is_err(),
        "a login in flight should fail once its auth method is deleted"
    );
}
