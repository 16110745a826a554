//! Checks the indexes and change lists of watched keys and prefixes while tombstones are reaped.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use lictor_proto::v1::{self, KvVerb};
use lictor_proto::{Command, ConsulIndex};
use lictor_state::{KeySelector, State};
use proptest::prelude::*;

use super::replayed;
use crate::common::*;

type Keys = BTreeMap<Vec<u8>, u64>;

/// All names of one to three characters. Many share only a part of a path segment.
static NAMES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let extend = |names: &[String]| -> Vec<String> {
        let longer = |name: &String| ['/', 'a', 'b'].map(|last| format!("{name}{last}"));
        names.iter().flat_map(longer).collect()
    };
    let one = extend(&[String::new()]);
    let two = extend(&one);
    let three = extend(&two);
    [one, two, three].concat()
});

/// A state with so many deletion marks between live keys that all further marks are as wide as possible.
static MANY_MARKS: LazyLock<State> = LazyLock::new(|| {
    let mut harness = Harness::default();
    harness.apply(&bulk(KvVerb::Set, "z/", 0..2200, "a"));
    harness.apply(&bulk(KvVerb::Set, "z/", 0..2200, "b"));
    harness.apply(&bulk(KvVerb::Delete, "z/", 0..2200, "b"));
    harness.apply_and_clean_up(&reap(u64::MAX));
    harness.state
});

fn bulk(verb: KvVerb, prefix: &str, numbers: std::ops::Range<u16>, suffix: &str) -> Command {
    let op = |number| kv_op(verb, &format!("{prefix}{number:04}{suffix}"), "", 0, "");
    Command::Txn(v1::Txn {
        ops: numbers.map(op).collect(),
        ..v1::Txn::default()
    })
}

#[expect(clippy::large_enum_variant, reason = "most steps are writes")]
#[derive(Debug, Clone)]
enum Step {
    Write(Command),
    /// Reaps the tombstones that are at least this many entries old.
    Reap(u64),
    Poll,
}

fn step() -> impl Strategy<Value = Step> {
    let name = || proptest::sample::select(NAMES.clone());
    let short_name = || proptest::sample::select(NAMES[..3].to_vec());
    prop_oneof![
        8 => (name(), 0u8..2).prop_map(|(key, value)| Step::Write(set(&key, &value.to_string()))),
        12 => name().prop_map(|key| Step::Write(delete(&key))),
        2 => name().prop_map(|prefix| Step::Write(delete_tree(&prefix))),
        1 => short_name().prop_map(|prefix| Step::Write(bulk(KvVerb::Set, &prefix, 0..24, ""))),
        2 => short_name().prop_map(|prefix| Step::Write(bulk(KvVerb::Delete, &prefix, 0..24, ""))),
        4 => (0u64..6).prop_map(Step::Reap),
        1 => Just(Step::Poll),
    ]
}

/// A client that caches the selected keys, and what the test has observed about those keys.
struct Watcher {
    selector: KeySelector<'static>,
    cached: Keys,
    polled_at: u64,
    current: Keys,
    /// The change index, and the index of a list or of a single key.
    indexes: [u64; 2],
    /// Whether a selected key has been deleted, or none has existed, at some time since the last poll.
    may_need_all_rows: bool,
}

impl Watcher {
    fn new(selector: KeySelector<'static>, harness: &Harness) -> Self {
        let (current, indexes) = read(&harness.state, selector);
        Self {
            selector,
            cached: current.clone(),
            polled_at: indexes[0].max(1),
            may_need_all_rows: current.is_empty(),
            current,
            indexes,
        }
    }

    fn observe(&mut self, state: &State, step: &Step) -> Result<(), TestCaseError> {
        let (selector, (keys, indexes)) = (self.selector, read(state, self.selector));
        for (before, now) in self.indexes.into_iter().zip(indexes) {
            prop_assert!(now >= before, "the index of {:?} decreased", selector);
            prop_assert!(
                now > before || keys == self.current,
                "{:?} changed, but not its index",
                selector
            );
            if matches!(step, Step::Reap(_)) && !keys.is_empty() {
                prop_assert_eq!(now, before, "reaping changed the index of {:?}", selector);
            }
        }
        self.may_need_all_rows |= self.current.keys().any(|key| !keys.contains_key(key));
        match state.kv_changes(&[selector], ConsulIndex(self.polled_at)) {
            Some(changes) => {
                prop_assert_eq!(&replayed(self.cached.clone(), &changes), &keys, "{:?}", selector);
            }
            None => prop_assert!(
                self.may_need_all_rows,
                "the changes to {:?} are unknown",
                selector
            ),
        }
        let next_poll = state.kv_changes(&[selector], ConsulIndex(indexes[0].max(1)));
        prop_assert!(
            next_poll.is_some_and(|changes| changes.is_empty()),
            "{:?}",
            selector
        );
        (self.current, self.indexes) = (keys, indexes);
        Ok(())
    }
}

fn read(state: &State, selector: KeySelector<'_>) -> (Keys, [u64; 2]) {
    let (rows, index): (Vec<_>, _) = match selector {
        KeySelector::Key(key) => match state.kv_get(key) {
            Some(row) => (vec![row], row.modify_index()),
            None => (Vec::new(), state.kv_table_index().0),
        },
        KeySelector::Prefix(prefix) => (state.kv_list(prefix).collect(), state.kv_list_index(prefix).0),
    };
    let keys = rows.iter().map(|row| (row.key().to_vec(), row.modify_index()));
    (keys.collect(), [state.kv_change_index(selector).0, index])
}

fn watch_all(harness: &Harness) -> Vec<Watcher> {
    let names = NAMES.iter().map(String::as_bytes);
    let selectors = names.flat_map(|name| [KeySelector::Key(name), KeySelector::Prefix(name)]);
    selectors
        .map(|selector| Watcher::new(selector, harness))
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]

    #[test]
    fn reaping_hides_no_change_and_disturbs_no_unrelated_watcher(
        steps in proptest::collection::vec(step(), 1..120),
        initial_keys in proptest::sample::subsequence(NAMES.clone(), 0..NAMES.len()),
        has_many_marks in any::<bool>(),
    ) {
        let mut harness = Harness::default();
        if has_many_marks {
            harness.state = MANY_MARKS.clone();
        }
        harness.last_index = 10;
        harness.set("y", "");
        for key in &initial_keys {
            harness.set(key, "");
        }
        let mut watchers = watch_all(&harness);
        for step in &steps {
            match step {
                Step::Write(command) => drop(harness.apply(command)),
                Step::Reap(age) => drop(harness.apply_and_clean_up(&reap(harness.last_index - age))),
                Step::Poll => watchers = watch_all(&harness),
            }
            for watcher in &mut watchers {
                watcher.observe(&harness.state, step)?;
            }
        }
    }
}
