//! Tests for replicating the global ACL objects of one state into another.

use bytes::Bytes;
use lictor_proto::v1::{
    AclAuthMethodRow, AclChanges, AclDelete, AclPolicyRow, AclReplicate, AclRoleRow, AclSet, AclSource,
    AclTokenRow, acl_delete, acl_set,
};
use lictor_proto::{Command, LogIndex, Term};
use lictor_state::{AclLosses, AclReplica, Effects, Loader, Outcome, State};
use proptest::prelude::*;

/// A batch of this size has about two objects.
const BATCH_BYTES: usize = 40;

fn apply(state: &mut State, command: &Command) -> bool {
    let at = LogIndex(state.applied().0.0 + 1);
    matches!(
        state.apply(at, Term(1), command, &mut Effects::default()),
        Outcome::Bool(true)
    )
}

fn id(number: u8) -> Bytes {
    // The last byte selects the digest's bucket, so several IDs share each bucket.
    [[number + 1; 15].as_slice(), &[number % 3]].concat().into()
}

/// Creates or updates an object.
fn put(state: &mut State, row: &acl_set::Row) -> bool {
    [true, false].into_iter().any(|is_new| {
        let set = AclSet {
            row: Some(row.clone()),
            is_new,
            token_ttl_ns: 0,
        };
        apply(state, &Command::AclSet(Box::new(set)))
    })
}

fn delete(state: &mut State, row: acl_delete::Row) -> bool {
    apply(
        state,
        &Command::AclDelete(AclDelete {
            row: Some(row),
            keeps_replicated_acls: false,
        }),
    )
}

fn token_row(number: u8, secret: &str, local: bool) -> AclTokenRow {
    AclTokenRow {
        accessor: id(number),
        secret: secret.to_owned(),
        local,
        ..AclTokenRow::default()
    }
}

fn token(number: u8, secret: &str, local: bool) -> acl_set::Row {
    acl_set::Row::Token(token_row(number, secret, local))
}

fn policy(number: u8, name: &str) -> acl_set::Row {
    acl_set::Row::Policy(AclPolicyRow {
        id: id(number),
        name: name.to_owned(),
        ..AclPolicyRow::default()
    })
}

fn role(number: u8, name: &str) -> acl_set::Row {
    acl_set::Row::Role(AclRoleRow {
        id: id(number),
        name: name.to_owned(),
        ..AclRoleRow::default()
    })
}

/// Describes the global objects without using [`AclReplica`].
fn globals(state: &State) -> Vec<(Bytes, String)> {
    let tokens = state.acl_tokens().filter(|row| !row.local);
    (tokens.map(|row| (row.accessor.clone(), format!("token {}", row.secret))))
        .chain(
            state
                .acl_policies()
                .map(|row| (row.id.clone(), format!("policy {}", row.name))),
        )
        .chain(
            state
                .acl_roles()
                .map(|row| (row.id.clone(), format!("role {}", row.name))),
        )
        .collect()
}

fn is_modified(state: &State) -> bool {
    reloaded(state)
        .acl_source()
        .is_some_and(|source| source.is_modified)
}

fn secrets(state: &State) -> Vec<&str> {
    state.acl_tokens().map(|row| &*row.secret).collect()
}

fn batch(state: &State, batch: u32, changes: AclChanges, is_last: bool) -> Command {
    Command::AclReplicate(Box::new(AclReplicate {
        changes: Some(changes),
        batch,
        source: is_last.then(AclSource::default),
        restored_index: state.restored_at(),
    }))
}

fn commands(replica: &mut AclReplica, state: &State) -> Vec<Command> {
    let batches = (0..).zip(replica.changes_for(state).0.into_batches(BATCH_BYTES));
    let command = |(number, (changes, is_last))| batch(state, number, changes, is_last);
    batches.map(command).collect()
}

/// Compares two states as a new stream does. Returns the sender's replica and the receiver's.
fn connect(primary: &State, secondary: &State) -> (AclReplica, AclReplica) {
    let (mut sent, mut received) = (AclReplica::default(), AclReplica::default());
    sent.advance(primary);
    received.advance(secondary);
    let (buckets, objects) = sent.differing_buckets(&received.bucket_digests());
    received.clear_buckets(&buckets);
    (objects.into_batches(BATCH_BYTES)).for_each(|(changes, _)| received.apply(changes));
    (sent, received)
}

fn replicate(primary: &State, secondary: &mut State) {
    for command in commands(&mut connect(primary, secondary).1, secondary) {
        assert!(apply(secondary, &command));
    }
}

fn with(rows: &[acl_set::Row]) -> State {
    let mut state = State::default();
    for row in rows {
        assert!(put(&mut state, row));
    }
    state
}

fn reloaded(state: &State) -> State {
    let mut loader = Loader::new(&state.meta());
    state.dump().for_each(|row| assert_eq!(loader.push(row), Ok(())));
    loader.finish()
}

proptest! {
    /// Names and secrets come from a small set, so that one object often takes over the name or secret of another.
    #[test]
    fn secondary_moves_from_one_state_of_the_primary_to_another(
        rounds in prop::collection::vec((prop::collection::vec((0..7_u8, 0..12_u8, 0..8_u8), 0..30), 0..4_u8), 1..8),
    ) {
        let (mut primary, mut secondary) = (State::default(), with(&[token(99, "own", true)]));
        let (mut sent, mut received) = connect(&primary, &secondary);
        for (writes, fault) in rounds {
            for (kind, number, name) in writes {
                let name = name.to_string();
                match kind {
                    0 => put(&mut primary, &token(number, &name, false)),
                    1 => put(&mut primary, &token(number, &name, true)),
                    2 => put(&mut primary, &policy(number, &name)),
                    3 => put(&mut primary, &role(number, &name)),
                    4 => delete(&mut primary, acl_delete::Row::Token(id(number))),
                    5 => delete(&mut primary, acl_delete::Row::Policy(id(number))),
                    _ => delete(&mut primary, acl_delete::Row::Role(id(number))),
                };
            }
            if fault == 0 {
                (sent, received) = connect(&primary, &secondary);
            }
            (sent.advance(&primary).into_batches(BATCH_BYTES)).for_each(|(changes, _)| received.apply(changes));
            prop_assert_eq!(received.digest(), sent.digest());

            let (before, mut commands) = (globals(&secondary), commands(&mut received, &secondary));
            let last = commands.pop().unwrap();
            for command in &commands {
                prop_assert!(apply(&mut secondary, command));
                prop_assert_eq!(&globals(&secondary), &before);
            }
            match fault {
                // The leader fails before its last batch.
                1 => continue,
                2 => secondary = reloaded(&secondary),
                _ => {}
            }
            prop_assert!(apply(&mut secondary, &last));
            prop_assert_eq!(globals(&secondary), globals(&primary));
            prop_assert!(secondary.acl_token_by_secret("own").is_some() && !secondary.has_staged_acl_changes());
            prop_assert_eq!(secondary.verify(), Ok(()));
        }
    }
}

#[test]
fn equal_objects_with_other_indexes_are_not_sent_again() {
    let rows = [token(1, "a", false), policy(2, "p"), role(3, "r")];
    let primary = with(&[&[token(9, "local", true)], &rows[..]].concat());

    let (sent, _) = connect(&primary, &primary);
    let (buckets, objects) = sent.differing_buckets(&connect(&with(&rows), &primary).0.bucket_digests());

    assert!(buckets.is_empty() && objects.is_empty());
}

#[test]
fn missing_batch_changes_the_digest() {
    let primary = with(&[1, 2, 3, 4, 5, 6].map(|number| token(number, &number.to_string(), false)));
    let (mut sent, mut received) = (AclReplica::default(), AclReplica::default());

    for (changes, _) in sent.advance(&primary).into_batches(BATCH_BYTES).skip(1) {
        received.apply(changes);
    }

    assert_ne!(received.digest(), sent.digest());
}

#[test]
fn global_token_never_replaces_a_local_one() {
    let primary = with(&[
        token(1, "a", false),
        token(2, "taken", false),
        token(3, "c", false),
    ]);
    let mut secondary = with(&[token(1, "mine", true), token(9, "taken", true)]);

    replicate(&primary, &mut secondary);

    assert_eq!(secrets(&secondary), ["mine", "c", "taken"]);
    let (_, mut received) = connect(&primary, &secondary);
    assert_eq!(received.changes_for(&secondary).1, Some((id(1), id(1))));
    delete(&mut secondary, acl_delete::Row::Token(id(1)));
    assert_eq!(received.changes_for(&secondary).1, Some((id(2), id(9))));
}

#[test]
fn invalid_or_misplaced_batch_changes_nothing() {
    let mut state = with(&[token(1, "local", true), token(2, "global", false)]);
    let changes = |tokens: &[AclTokenRow]| AclChanges {
        tokens: tokens.to_vec(),
        deleted_tokens: vec![id(2)],
        ..AclChanges::default()
    };
    let restored = state.restored(state.clone(), LogIndex(9), Term(1));
    let short_id = AclTokenRow {
        accessor: "short".into(),
        ..token_row(3, "a", false)
    };

    for command in [
        batch(&state, 1, changes(&[]), true),
        batch(&restored, 0, changes(&[]), true),
        batch(&state, 0, changes(&[short_id]), true),
        batch(&state, 0, changes(&[token_row(1, "a", false)]), true),
        batch(&state, 0, changes(&[token_row(3, "local", false)]), true),
        batch(&state, 0, changes(&[token_row(3, "a", true)]), true),
        batch(
            &state,
            0,
            changes(&[3, 4].map(|number| token_row(number, "a", false))),
            true,
        ),
    ] {
        assert!(!apply(&mut state, &command), "{command:?}");
        assert_eq!(
            (secrets(&state), state.acl_source()),
            (vec!["local", "global"], None)
        );
    }
}

#[test]
fn own_global_write_marks_the_replicated_acls_as_modified() {
    let primary = with(&[token(1, "a", false)]);
    let mut secondary = State::default();
    replicate(&primary, &mut secondary);
    assert_ne!(secondary.acl_bootstrap_index(), 0);

    put(&mut secondary, &token(2, "local", true));
    delete(&mut secondary, acl_delete::Row::Token(id(2)));
    assert!(!is_modified(&secondary));
    put(&mut secondary, &policy(3, "own"));

    assert!(is_modified(&secondary));
    let losses = connect(&primary, &secondary).1.changes_for(&secondary).0.losses();
    let expected = AclLosses {
        policies: 1,
        ..AclLosses::default()
    };
    assert_eq!(losses, expected);
}

#[test]
fn own_global_deletion_marks_the_replicated_acls_as_modified_until_the_next_replication() {
    let primary = with(&[token(1, "a", false), policy(1, "p"), role(1, "r")]);
    let mut secondary = State::default();

    for row in [
        acl_delete::Row::Token,
        acl_delete::Row::Policy,
        acl_delete::Row::Role,
    ] {
        replicate(&primary, &mut secondary);
        delete(&mut secondary, row(id(2)));
        assert!(!is_modified(&secondary));
        delete(&mut secondary, row(id(1)));
        assert!(is_modified(&secondary));
    }
}

#[test]
fn deleted_auth_method_keeps_global_tokens_only_in_a_secondary() {
    let method = acl_set::Row::AuthMethod(AclAuthMethodRow {
        name: "k8s".to_owned(),
        ..AclAuthMethodRow::default()
    });
    let login = |number, secret, local| {
        acl_set::Row::Token(AclTokenRow {
            auth_method: "k8s".to_owned(),
            ..token_row(number, secret, local)
        })
    };
    let mut secondary = with(&[method.clone(), login(1, "local", true)]);
    replicate(&with(&[method, login(2, "global", false)]), &mut secondary);

    for (keeps_replicated_acls, kept) in [(true, &["global"][..]), (false, &[])] {
        let (mut state, row) = (
            secondary.clone(),
            Some(acl_delete::Row::AuthMethod("k8s".to_owned())),
        );
        apply(
            &mut state,
            &Command::AclDelete(AclDelete {
                row,
                keeps_replicated_acls,
            }),
        );

        assert_eq!(
            (&*secrets(&state), is_modified(&state)),
            (kept, !keeps_replicated_acls)
        );
    }
}

#[test]
fn restore_of_a_secondary_replaces_only_its_local_tokens() {
    let snapshot = with(&[
        token(1, "revoked", false),
        token(2, "old", true),
        token(3, "kept", true),
    ]);
    let mut secondary = with(&[token(4, "new", true)]);
    replicate(&with(&[token(5, "kept", false), policy(6, "p")]), &mut secondary);

    let plain = secondary.restored(snapshot, LogIndex(50), Term(1));
    let restored = plain.clone().with_replicated_acls_of(&secondary);

    assert_eq!(
        (secrets(&plain), plain.acl_source()),
        (vec!["revoked", "old", "kept"], None)
    );
    assert_eq!(secrets(&restored), ["old", "kept"]);
    assert_eq!(globals(&restored), globals(&secondary));
    assert!(restored.acl_source().is_some() && restored.validate_for_restore().is_ok());
}
