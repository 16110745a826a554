//! Compares the state machine with the reference model on large states: deep trees, large range deletions,
//! and sessions with hundreds of locks.

use lictor_proto::Command;
use lictor_proto::v1::{self, KvVerb};
use lictor_state::snapshot::{self, SnapshotLoader};
use lictor_state::{Loader, Outcome};
use proptest::prelude::*;

use super::strategies::{registration, session};
use super::{Model, SimCheckpoint, assert_same_rows};
use crate::common::*;

/// The number of sessions that acquire locks.
const SESSIONS: u8 = 2;

/// Returns the commands that register a node and create the sessions.
fn setup_commands() -> Vec<Command> {
    let sessions = (0..SESSIONS).map(|number| create(session_row(number, "n0")));
    std::iter::once(register("n0", None, vec![]))
        .chain(sessions)
        .collect()
}

/// Generates one of a few key prefixes, some of which are nested.
fn group() -> impl Strategy<Value = String> {
    (0u8..6).prop_map(|group| format!("{}/", "gg/h".get(..usize::from(group)).unwrap_or("z")))
}

/// Generates commands that write or delete many rows at once.
fn bulk() -> impl Strategy<Value = Command> {
    let verb = prop_oneof![6 => Just(KvVerb::Set), 2 => Just(KvVerb::Lock), 1 => Just(KvVerb::Delete)];
    prop_oneof![
        12 => (verb, group(), 0u16..500, 1u16..300, 0..SESSIONS).prop_map(|(verb, group, from, count, session)| {
            let session = session_id(session).to_string();
            let op = |number| kv_op(verb, &format!("{group}{number:03}"), "v", 0, &session);
            Command::Txn(v1::Txn { ops: (from..from + count).map(op).collect(), checked_at: u64::MAX, ..v1::Txn::default() })
        }),
        2 => group().prop_map(|prefix| delete_tree(&prefix)),
        2 => (group(), 0u16..90).prop_map(|(group, number)| delete_tree(&format!("{group}{number:02}"))),
        1 => (group(), 0u16..9).prop_map(|(group, number)| delete_tree(&format!("{group}{number}"))),
        2 => session(),
        1 => (0..SESSIONS).prop_map(|number| destroy(&session_id(number).to_string())),
        1 => (0u64..60).prop_map(reap),
        1 => registration(),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 30, ..ProptestConfig::default() })]

    #[test]
    fn large_state_matches_the_reference_model(commands in proptest::collection::vec(bulk(), 1..50)) {
        let mut commands = commands;
        commands.splice(..0, setup_commands());
        let (mut harness, mut model) = (Harness::default(), Model::default());
        let mut checkpoint = SimCheckpoint::default();
        for command in &commands {
            let result = match harness.apply_and_clean_up(command) {
                Outcome::Bool(result) => Some(result),
                Outcome::Txn(outcome) => Some(outcome.errors.is_empty()),
                outcome => {
                    prop_assert!(matches!(outcome, Outcome::Failed(_)), "{:?}", outcome);
                    None
                }
            };
            prop_assert_eq!(result, model.apply(command), "{:?}", command);
            assert_same_rows(&harness.state, &model)?;
            for prefix in ["", "g", "g/", "gg/", "gg//1", "z/", "z/42"] {
                prop_assert_eq!(harness.list_index(prefix), model.list_index(prefix.as_bytes()), "{:?}", prefix);
            }
            checkpoint.apply_writes(&harness.effects);
            prop_assert_eq!(harness.state.verify(), Ok(()), "derived indexes are inconsistent after {:?}", command);
        }
        prop_assert_eq!(checkpoint.rows(), rows(&harness.state), "the row writes do not reproduce the state");

        // A state machine reloaded from rows or from a snapshot must be equal, and must behave the same under
        // further commands.
        let mut loader = Loader::new(&harness.state.meta());
        for row in harness.state.dump() {
            loader.push_bytes(row.table(), &row.key_bytes(), &row.value_bytes()).unwrap();
        }
        let mut stream = Vec::new();
        snapshot::write(&harness.state, &harness.state.meta(), &mut stream).unwrap();
        let mut receiver = SnapshotLoader::new(u64::MAX);
        receiver.push(&stream).unwrap();
        for state in [loader.finish(), receiver.finish().unwrap().state] {
            prop_assert_eq!(rows(&state), rows(&harness.state));
            let (mut reloaded, mut model) = (Harness { state, last_index: harness.last_index, ..Harness::default() }, model.clone());
            for command in &commands {
                reloaded.apply_and_clean_up(command);
                model.apply(command);
                assert_same_rows(&reloaded.state, &model)?;
                prop_assert_eq!(reloaded.state.verify(), Ok(()), "derived indexes are inconsistent after {:?}", command);
            }
        }
    }
}
