//! Compares the history of keys with a list of all past states, under random commands, trimming, restarts and
//! restores.
#![expect(clippy::unwrap_used, reason = "tests may panic")]

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use crate::common::{Harness, SimCheckpoint};
use bytes::Bytes;
use lictor_proto::v1::{self, KvVerb, SessionBehavior};
use lictor_proto::{Command, LogIndex, Term};
use lictor_state::snapshot::{self, SnapshotLoader};
use lictor_state::{
    CachePolicy, KeyMask, KeyScan, KvHistory, KvRow, KvVersion, Loader, MemValueStore, State, ValueLoader,
    ValueStore,
};
use proptest::prelude::*;
use proptest::sample::select;

const KEYS: &[&str] = &["a", "a\0", "a\0b", "a/", "a/1", "a/1/x", "a/2", "b/1", "b/2", "c"];
const PREFIXES: &[&str] = &["", "a", "a\0", "a/", "a/1", "b/", "c"];
static MASK: [Bytes; 3] = [
    Bytes::from_static(b"a/1"),
    Bytes::from_static(b"a/2"),
    Bytes::from_static(b"b/2"),
];
const MAX_AGE_MS: u64 = 4000;

#[derive(Debug, Clone)]
#[expect(clippy::large_enum_variant, reason = "most steps are commands")]
enum Step {
    Apply(Command),
    /// Destroys a session and creates it again.
    EndSession(u8),
    ExpireTtls,
    /// Lets this many milliseconds pass.
    Wait(u64),
    /// Starts counting the time until the next tick from zero, as a new leader does.
    Failover,
    LoadRows,
    LoadSnapshot,
    Restore,
}

fn session(number: u8) -> String {
    crate::common::session_id(number).to_string()
}

fn create_session(number: u8) -> Command {
    let behavior = [SessionBehavior::Release, SessionBehavior::Delete][usize::from(number)];
    crate::common::create(v1::SessionRow {
        behavior: behavior.into(),
        ..crate::common::session_row(number, "n")
    })
}

fn rule(prefix: &str, max_bytes: u64) -> Command {
    Command::KvRetentionSet(v1::KvRetentionSet {
        prefix: crate::common::bytes(prefix),
        max_age_ms: MAX_AGE_MS,
        max_bytes,
    })
}

fn value() -> impl Strategy<Value = String> {
    select(vec![
        String::new(),
        "x".into(),
        "yy".into(),
        "large".into(),
        "z".repeat(400),
    ])
}

fn txn() -> impl Strategy<Value = Command> {
    use KvVerb::{Cas, Delete, DeleteTree, Lock, Set, Unlock};
    let verb = select(vec![
        Set, Set, Set, Set, Delete, Delete, DeleteTree, Cas, Lock, Unlock,
    ]);
    let op = (verb, select(KEYS), value())
        .prop_map(|(verb, key, value)| crate::common::kv_op(verb, key, &value, 0, &session(0)));
    (prop::collection::vec(op, 1..7), any::<bool>()).prop_map(|(ops, no_history)| {
        Command::Txn(v1::Txn {
            ops,
            no_history,
            checked_at: u64::MAX,
            ..v1::Txn::default()
        })
    })
}

fn command() -> impl Strategy<Value = Command> {
    let (key, prefix) = (
        || select(KEYS),
        || select(PREFIXES).prop_map(crate::common::bytes),
    );
    prop_oneof![
        20 => (key(), value()).prop_map(|(key, value)| crate::common::set(key, &value)),
        2 => (key(), value()).prop_map(|(key, value)| crate::common::cas(key, &value, 0)),
        6 => key().prop_map(crate::common::delete),
        3 => (prefix(), any::<bool>())
            .prop_map(|(prefix, no_history)| Command::KvDeleteTree(v1::KvDeleteTree { prefix, no_history })),
        10 => txn(),
        4 => (key(), 0..2_u8, any::<u8>())
            .prop_map(|(key, id, request)| crate::common::enqueue(key, "held", &session(id), u64::MAX, request)),
        4 => (key(), 0..2_u8).prop_map(|(key, id)| crate::common::unlock(key, "free", &session(id))),
        2 => key().prop_map(|key| Command::KvSetTtl(v1::KvSetTtl {
            set: Some(v1::KvSet { key: key.into(), ..v1::KvSet::default() }),
            ttl_ms: 1000,
        })),
        1 => (key(), 0..300_u64).prop_map(|(key, index_above)| Command::Adopt(v1::Adopt {
            index_above,
            sessions: Vec::new(),
            locks: vec![v1::AdoptedLock { key: key.into(), session: session(0), lock_index: 7 }],
        })),
        2 => (select(PREFIXES), select(vec![1024, 3000, 1 << 20])).prop_map(|(prefix, bytes)| rule(prefix, bytes)),
        1 => prefix().prop_map(|prefix| Command::KvRetentionDelete(v1::KvRetentionDelete { prefix })),
        1 => prefix().prop_map(|prefix| Command::KvHistoryPurge(v1::KvHistoryPurge { prefix })),
        2 => Just(Command::Cleanup(v1::Cleanup {})),
        1 => Just(crate::common::reap(u64::MAX)),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        60 => command().prop_map(Step::Apply),
        3 => (0..2_u8).prop_map(Step::EndSession),
        2 => Just(Step::ExpireTtls),
        10 => (0..2000_u64).prop_map(Step::Wait),
        2 => Just(Step::Failover),
        2 => Just(Step::LoadRows),
        2 => Just(Step::LoadSnapshot),
        1 => Just(Step::Restore),
    ]
}

/// Returns all fields of a row, wherever its value is.
fn describe(row: &KvRow) -> String {
    format!("{:?}", row.with_inline_value(CachePolicy::Bypass).unwrap())
}

fn describe_version(version: KvVersion<'_>) -> (u64, Option<String>) {
    match version {
        KvVersion::Written(row) => (row.modify_index(), Some(describe(row))),
        KvVersion::Deleted { index, .. } => (index, None),
    }
}

/// The `ModifyIndex` and the description of each key.
type Keys = BTreeMap<Vec<u8>, (u64, String)>;

/// A change to a key: its index, the key, and the new row unless the key was deleted.
type Change = (u64, Vec<u8>, Option<String>);

struct World {
    harness: Harness,
    checkpoint: Option<SimCheckpoint>,
    store: Arc<dyn ValueStore>,
    /// The keys and the time after each index.
    states: BTreeMap<u64, (Keys, u64)>,
    now_ms: u64,
    ticked_at_ms: u64,
}

impl World {
    fn new(large_value_min_bytes: usize) -> Self {
        let mut world = Self {
            harness: Harness::default(),
            checkpoint: Some(SimCheckpoint::default()),
            store: Arc::new(MemValueStore::new(large_value_min_bytes)),
            states: BTreeMap::new(),
            now_ms: 0,
            ticked_at_ms: 0,
        };
        world
            .harness
            .state
            .set_large_value_min_bytes(large_value_min_bytes);
        let node = crate::common::register("n", None, Vec::new());
        for command in [
            node,
            create_session(0),
            create_session(1),
            crate::common::set("a/2", "old"),
            rule("a", 3000),
        ] {
            world.apply(&command);
        }
        world
    }

    fn index(&self) -> u64 {
        self.harness
            .state
            .consul_index(LogIndex(self.harness.last_index))
            .0
    }

    fn record_state(&mut self) {
        let rows = self.harness.state.kv_list(b"");
        let keys = rows.map(|row| (row.key().to_vec(), (row.modify_index(), describe(row))));
        self.states.insert(self.index(), (keys.collect(), self.now_ms));
    }

    fn apply(&mut self, command: &Command) {
        let before = self.harness.state.clone();
        self.harness.apply(command);
        for value in self.harness.state.large_values() {
            value.move_to(&self.store).unwrap();
        }
        if let Some(checkpoint) = &mut self.checkpoint {
            checkpoint.apply_writes(&self.harness.effects);
        }
        self.record_state();
        for rule in self.harness.state.retention_rules(b"") {
            let old = before.kv_history(rule.prefix()).map(KvHistory::rule);
            let Some(old) = old.filter(|old| old.floor() != rule.floor() && old.prefix() == rule.prefix())
            else {
                continue;
            };
            // The floor rises only on request, by age, or because the size limit demands it.
            let is_justified = match command {
                Command::KvHistoryPurge(purge) => purge.prefix == rule.prefix(),
                Command::KvHistoryTick(_) => self.now_ms - self.states[&rule.floor()].1 >= MAX_AGE_MS,
                Command::Cleanup(_) => old.bytes() > old.max_bytes(),
                // The check of a recursive delete also counts the writes that turn out to change nothing.
                Command::Txn(txn) if txn.no_history && rule.floor() == self.index() => true,
                _ => old.bytes() + self.last_change_bytes(&before, rule.prefix(), command) > old.max_bytes(),
            };
            assert!(
                is_justified && rule.floor() > old.floor(),
                "{command:?}: {old:?} {rule:?}"
            );
            let is_trimming = !matches!(command, Command::KvHistoryTick(_));
            assert!(!is_trimming || rule.bytes() <= rule.max_bytes(), "{rule:?}");
        }
    }

    /// Returns an upper bound on the bytes that the last command needed in the history of `prefix`.
    fn last_change_bytes(&self, before: &State, prefix: &[u8], command: &Command) -> u64 {
        let changes = self.changes(prefix, self.index() - 1).into_iter();
        let size =
            |key: &[u8]| 160 + (key.len() + before.kv_get(key).map_or(0, |row| row.value().len())) as u64;
        assert!(!matches!(command, Command::KvRetentionSet(_)));
        changes.map(|(_, key, _)| size(&key)).sum()
    }

    fn run(&mut self, step: &Step) {
        match step {
            Step::Apply(command) => self.apply(command),
            Step::EndSession(number) => {
                self.apply(&crate::common::destroy(&session(*number)));
                self.apply(&create_session(*number));
            }
            Step::ExpireTtls => {
                let ttls = self.harness.state.kv_ttls().map(|row| v1::KvTtlRef {
                    key: row.key.clone(),
                    set_index: row.set_index,
                });
                self.apply(&Command::KvExpire(v1::KvExpire { ttls: ttls.collect() }));
            }
            Step::Wait(ms) => self.wait(*ms),
            Step::Failover => self.ticked_at_ms = self.now_ms,
            Step::LoadRows => {
                let mut loader = Loader::new(&self.harness.state.meta());
                self.harness
                    .state
                    .dump()
                    .for_each(|row| loader.push(row).unwrap());
                self.replace(loader.finish());
            }
            Step::LoadSnapshot => self.replace(self.through_snapshot()),
            Step::Restore => {
                let snapshot = self.through_snapshot();
                snapshot.validate_for_restore().unwrap();
                self.harness.last_index += 1;
                self.harness.state =
                    self.harness
                        .state
                        .restored(snapshot, LogIndex(self.harness.last_index), Term(1));
                self.record_state();
                assert!(
                    self.harness
                        .state
                        .retention_rules(b"")
                        .all(|rule| rule.floor() == self.index())
                );
                self.checkpoint = None;
            }
        }
    }

    fn wait(&mut self, ms: u64) {
        self.now_ms += ms;
        let elapsed = Duration::from_millis(self.now_ms - self.ticked_at_ms);
        if let Some(tick) = self.harness.state.history_tick(elapsed) {
            self.ticked_at_ms = self.now_ms;
            self.apply(&tick);
        }
    }

    fn through_snapshot(&self) -> State {
        let (state, mut bytes) = (&self.harness.state, Vec::new());
        snapshot::write(state, &state.meta(), &mut bytes).unwrap();
        let loader =
            SnapshotLoader::new(u64::MAX).with_values(ValueLoader::writing_to(Arc::clone(&self.store)));
        loader.read(&mut &bytes[..]).unwrap().state
    }

    fn replace(&mut self, mut state: State) {
        let hash = |state: &State| state.state_hash(|| ControlFlow::Continue(()));
        assert_eq!(hash(&state), hash(&self.harness.state));
        state.set_large_value_min_bytes(self.store.value_min_bytes());
        self.harness.state = state;
    }

    fn keys_at(&self, index: u64) -> &Keys {
        &self.states.range(..=index).next_back().unwrap().1.0
    }

    /// Returns the differences between consecutive states after index `since`, under `prefix`.
    fn changes(&self, prefix: &[u8], since: u64) -> Vec<Change> {
        let (mut changes, mut before) = (Vec::new(), self.keys_at(since));
        for (index, (after, _)) in self.states.range(since + 1..) {
            let keys: BTreeSet<_> = before.keys().chain(after.keys()).collect();
            for key in keys.into_iter().filter(|key| key.starts_with(prefix)) {
                if before.get(key) != after.get(key) {
                    changes.push((*index, key.clone(), after.get(key).map(|(_, row)| row.clone())));
                }
            }
            before = after;
        }
        changes
    }

    fn check(&self) {
        let state = &self.harness.state;
        state.verify().unwrap();
        let large_bytes = state.dump().filter_map(|row| {
            let row = row.kv_row()?;
            row.large_value().map(|_| row.value().len() as u64)
        });
        assert_eq!(state.large_value_bytes(), large_bytes.sum::<u64>());
        if let Some(checkpoint) = &self.checkpoint {
            let keys = |rows: Vec<(&'static str, Bytes, Vec<u8>)>| {
                let rows = rows
                    .into_iter()
                    .map(|(table, key, value)| (table, key, (table == "kv_retention").then_some(value)));
                rows.collect::<Vec<_>>()
            };
            assert_eq!(keys(checkpoint.rows()), keys(crate::common::rows(state)));
        }
        for rule in state.retention_rules(b"") {
            let history = state.kv_history(rule.prefix()).unwrap();
            let changes = self.changes(rule.prefix(), rule.floor());
            self.check_versions(history, &changes);
            for (index, _) in self.states.range(rule.floor()..) {
                let rows = self
                    .keys_at(*index)
                    .iter()
                    .map(|(key, (_, row))| (&key[..], row.clone()));
                let expected: Vec<_> = rows.collect();
                check_lists(history, *index, &expected, |scan| {
                    history.list_at(scan, *index).map(describe).collect()
                });
            }
            let deleted = changes
                .iter()
                .map(|(_, key, _)| &key[..])
                .filter(|key| state.kv_get(key).is_none());
            let deleted: BTreeSet<_> = deleted.map(|key| (key, format!("{key:?}"))).collect();
            check_lists(history, self.index(), &Vec::from_iter(deleted), |scan| {
                history
                    .list_deleted(scan)
                    .map(|row| format!("{:?}", row.key()))
                    .collect()
            });
        }
    }

    fn check_versions(&self, history: KvHistory<'_>, changes: &[Change]) {
        let (prefix, floor) = (history.rule().prefix(), history.rule().floor());
        for since in [floor, floor.midpoint(self.index())] {
            let found = history.changes_after(since).map(|change| {
                let (index, row) = describe_version(history.version(change.key, change.index));
                (index, change.key.to_vec(), row)
            });
            let (expected, mask) = (self.changes(prefix, since), KeyMask(&MASK));
            assert_eq!(found.collect::<Vec<_>>(), expected);
            let has_hidden = expected.iter().any(|change| mask.hides(&change.1));
            assert_eq!(history.has_hidden_changes(prefix, since, mask), has_hidden);
        }
        for key in KEYS
            .iter()
            .map(|key| key.as_bytes())
            .filter(|key| key.starts_with(prefix))
        {
            let first = self
                .keys_at(floor)
                .get(key)
                .map(|(index, row)| (*index, Some(row.clone())));
            let later = changes.iter().filter(|change| change.1 == key);
            let mut expected: Vec<_> = first
                .into_iter()
                .chain(later.map(|change| (change.0, change.2.clone())))
                .collect();
            expected.reverse();
            let cursors = [u64::MAX]
                .into_iter()
                .chain(expected.iter().map(|(index, _)| *index));
            for (skipped, before) in cursors.enumerate() {
                let found: Vec<_> = history.versions(key, before).map(describe_version).collect();
                assert_eq!(found, expected[skipped..]);
            }
        }
    }
}

/// Checks `list` against the sorted `expected` rows, with a scan that `variant` selects and with a plain one.
fn check_lists<'a>(
    history: KvHistory<'a>,
    variant: u64,
    expected: &[(&[u8], String)],
    list: impl Fn(KeyScan<'a, '_>) -> Vec<String>,
) {
    let variant = usize::try_from(variant).unwrap();
    let plain = KeyScan {
        prefix: history.rule().prefix(),
        mask: KeyMask::default(),
        is_reverse: false,
        bound: None,
    };
    let prefix = PREFIXES[variant % PREFIXES.len()].as_bytes();
    let varied = KeyScan {
        prefix: if prefix.starts_with(plain.prefix) {
            prefix
        } else {
            plain.prefix
        },
        mask: KeyMask(if variant % 3 == 0 { &[] } else { &MASK }),
        is_reverse: variant % 2 == 0,
        bound: KEYS.get(variant % 13).map(|key| key.as_bytes()),
    };
    for scan in [plain, varied] {
        let selected = expected.iter().filter(|(key, _)| {
            let is_in_range = scan.bound.is_none_or(|bound| (*key < bound) == scan.is_reverse);
            key.starts_with(scan.prefix) && !scan.mask.hides(key) && is_in_range
        });
        let mut selected: Vec<_> = selected.map(|(_, row)| row.clone()).collect();
        if scan.is_reverse {
            selected.reverse();
        }
        assert_eq!(list(scan), selected, "{scan:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn history_equals_the_list_of_all_states(
        steps in prop::collection::vec(step(), 1..100),
        large_value_min_bytes in select(vec![2, 4096]),
    ) {
        let mut world = World::new(large_value_min_bytes);
        for steps in steps.chunks(5) {
            for step in steps {
                world.run(step);
            }
            world.check();
        }

        // All history expires on an idle cluster, even if the leader keeps changing.
        for _ in 0..12 {
            world.run(&Step::Failover);
            world.run(&Step::Wait(MAX_AGE_MS / 8));
        }
        world.apply(&Command::Cleanup(v1::Cleanup {}));
        world.check();
        let state = &world.harness.state;
        prop_assert!(state.dump().all(|row| row.table().name() != "kv_history"));
        prop_assert!(!state.needs_cleanup() && state.history_tick(Duration::from_secs(3600)).is_none());
    }
}
