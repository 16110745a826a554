use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Barrier};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_state::{Dirty, WatchScope};
use proptest::prelude::*;

use super::{INLINE_WAITERS_MAX, Registry, Topic, Waiter};

const TEST_TIMEOUT: Duration = Duration::from_secs(20);

fn registry() -> Registry {
    Registry::new(100_000).unwrap()
}

fn key(key: &str) -> Dirty {
    Dirty::Key(Bytes::copy_from_slice(key.as_bytes()))
}

fn tree(prefix: &str) -> Dirty {
    Dirty::Tree(Bytes::copy_from_slice(prefix.as_bytes()))
}

fn is_woken(waiter: &mut Waiter) -> bool {
    waiter.poll_changed(&mut Context::from_waker(Waker::noop())) == Poll::Ready(())
}

/// Spins until `condition` holds, because the watch thread offers no completion signal.
fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TEST_TIMEOUT;
    while !condition() {
        assert!(
            Instant::now() < deadline,
            "timeout after {TEST_TIMEOUT:?} while waiting until {description}"
        );
        std::thread::yield_now();
    }
}

fn nothing_is_registered(registry: &Registry) -> bool {
    registry.waiters() == 0 && registry.shared.tables.iter().all(|table| table.lock().is_empty())
}

/// A waker that counts its wake-ups.
#[derive(Default)]
struct WakeCounter(AtomicUsize);

impl Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn only_the_oldest_waiter_of_a_released_lock_goes_ahead() {
    let (registry, now) = (registry(), Instant::now());
    let register = |key: &str| registry.register(&[Topic::Key(key.as_bytes())]).unwrap();
    let (other, gone, oldest) = (register("other"), register("lock"), register("lock"));
    drop(gone);
    // This waiter reuses the list position that `gone` has freed, so the list's order is not the order of age.
    let younger = register("lock");
    let until = Some(now + Duration::from_micros(4900));

    assert_eq!(registry.yield_to_oldest(&younger, 7, now), until);
    assert_eq!(
        [&oldest, &other].map(|waiter| registry.yield_to_oldest(waiter, 7, now)),
        [None; 2]
    );

    drop((oldest, younger));
    let late = register("lock");
    assert_eq!(
        registry.yield_to_oldest(&late, 7, now + Duration::from_millis(3)),
        until
    );
    assert_eq!(
        registry.yield_to_oldest(&late, 9, now + Duration::from_millis(3)),
        None
    );
    assert_eq!(
        registry.yield_to_oldest(&late, 7, now + Duration::from_millis(5)),
        None
    );
}

#[test]
fn waiter_that_yields_is_woken_when_the_head_start_ends() {
    let registry = registry();
    let [_oldest, mut younger] = [(); 2].map(|()| registry.register(&[Topic::Key(b"lock")]).unwrap());

    let until = registry.yield_to_oldest(&younger, 7, Instant::now()).unwrap();

    wait_until("the waiter is woken", || is_woken(&mut younger));
    assert!(Instant::now() >= until);
}

#[test]
fn head_starts_are_bounded() {
    let (registry, now) = (registry(), Instant::now());
    let [_oldest, younger] = [(); 2].map(|()| registry.register(&[Topic::Key(b"lock")]).unwrap());

    let delayed = (0..1000).filter(|index| registry.yield_to_oldest(&younger, *index, now).is_some());

    assert_eq!(delayed.count(), 128);
    assert!(
        registry
            .yield_to_oldest(&younger, 1000, now + Duration::from_secs(1))
            .is_some()
    );
}

#[test]
fn key_change_wakes_only_waiters_on_that_key() {
    let registry = registry();
    let mut matching = registry.register(&[Topic::Key(b"a/b")]).unwrap();
    let mut others = [b"a/".as_slice(), b"a/a", b"a/bb", b"a/c", b""]
        .map(|other| registry.register(&[Topic::Key(other)]).unwrap());

    registry.wake(&[key("a/b")]);

    assert!(is_woken(&mut matching));
    assert!(others.iter_mut().all(|other| !is_woken(other)));
}

#[test]
fn key_change_wakes_waiters_on_its_prefixes() {
    let registry = registry();
    let mut above =
        [b"".as_slice(), b"a", b"a/", b"a/b"].map(|p| registry.register(&[Topic::Prefix(p)]).unwrap());
    let mut beside = [b"a/a".as_slice(), b"a/b/", b"a/bb", b"b", b"a!"]
        .map(|p| registry.register(&[Topic::Prefix(p)]).unwrap());

    registry.wake(&[key("a/b")]);

    assert!(above.iter_mut().all(is_woken));
    assert!(beside.iter_mut().all(|other| !is_woken(other)));
}

#[test]
fn recursive_delete_wakes_descendants_and_ancestor_prefixes() {
    let registry = registry();
    let topics = [
        (Topic::Key(b"a/"), true),
        (Topic::Key(b"a/b/c"), true),
        (Topic::Prefix(b"a/b/"), true),
        (Topic::Prefix(b"a/"), true),
        (Topic::Prefix(b"a"), true),
        (Topic::Prefix(b""), true),
        (Topic::Key(b"a"), false),
        (Topic::Key(b"b"), false),
        (Topic::Prefix(b"b/"), false),
        (Topic::Row(WatchScope::Node, b"a/b"), false),
    ];
    let mut waiters = topics.map(|(topic, _)| registry.register(&[topic]).unwrap());

    registry.wake(&[tree("a/")]);

    for (waiter, (topic, woken)) in waiters.iter_mut().zip(topics) {
        assert_eq!(is_woken(waiter), woken, "{topic:?}");
    }
}

#[test]
fn row_change_wakes_only_waiters_on_that_kind_of_row() {
    let registry = registry();
    let mut node = registry.register(&[Topic::Row(WatchScope::Node, b"n")]).unwrap();
    let mut sessions = registry
        .register(&[Topic::Row(WatchScope::SessionsOfNode, b"n")])
        .unwrap();
    let mut table = registry.register(&[Topic::Row(WatchScope::Nodes, b"")]).unwrap();
    let mut kv = registry
        .register(&[Topic::Key(b"n"), Topic::Prefix(b"n")])
        .unwrap();

    registry.wake(&[
        Dirty::Row(WatchScope::Node, "n".into()),
        Dirty::Row(WatchScope::Nodes, Bytes::new()),
    ]);

    assert!(is_woken(&mut node) && is_woken(&mut table));
    assert!(!is_woken(&mut sessions) && !is_woken(&mut kv));
}

#[test]
fn restore_wakes_all_waiters() {
    let registry = registry();
    let topics = [
        Topic::Key(b""),
        Topic::Key(b"a"),
        Topic::Prefix(b"b"),
        Topic::Row(WatchScope::Checks, b""),
    ];
    let mut waiters: Vec<_> = (0..200)
        .map(|at| registry.register(&topics[at % 4..=at % 4]).unwrap())
        .collect();

    registry.wake(&[Dirty::All]);

    wait_until("all waiters are woken", || registry.woken_total() == 200);
    assert!(waiters.iter_mut().all(is_woken));
}

#[test]
fn waiter_with_several_topics_wakes_for_any() {
    let registry = registry();
    let mut waiter = registry
        .register(&[Topic::Key(b"a"), Topic::Key(b"b"), Topic::Prefix(b"c")])
        .unwrap();

    for change in ["a", "b", "c/d"] {
        registry.wake(&[key(change)]);
        assert!(is_woken(&mut waiter), "{change}");
        assert!(!is_woken(&mut waiter), "{change}");
    }
}

#[test]
fn change_before_the_wait_completes_it_immediately() {
    let registry = registry();
    let mut waiter = registry.register(&[Topic::Key(b"a")]).unwrap();

    registry.wake(&[key("a")]);

    assert!(is_woken(&mut waiter));
}

#[test]
fn changes_before_the_waiter_runs_are_coalesced() {
    let registry = registry();
    let count = Arc::<WakeCounter>::default();
    let waker = Waker::from(Arc::clone(&count));
    let mut waiter = registry
        .register(&[Topic::Key(b"a"), Topic::Prefix(b"")])
        .unwrap();
    assert_eq!(
        waiter.poll_changed(&mut Context::from_waker(&waker)),
        Poll::Pending
    );

    registry.wake(&[key("a"), key("a")]);
    registry.wake(&[key("a"), tree("")]);

    assert_eq!(count.0.load(Ordering::SeqCst), 1);
    assert_eq!(registry.woken_total(), 1);
    assert!(is_woken(&mut waiter));
    assert!(!is_woken(&mut waiter));
}

#[test]
fn cancelled_wait_does_not_lose_the_signal() {
    let registry = registry();
    let mut waiter = registry.register(&[Topic::Key(b"a")]).unwrap();
    {
        let mut cancelled = Box::pin(waiter.changed());
        assert!(
            cancelled
                .as_mut()
                .poll(&mut Context::from_waker(Waker::noop()))
                .is_pending()
        );
        registry.wake(&[key("a")]);
    }

    assert!(is_woken(&mut waiter));
}

#[test]
fn only_the_latest_waker_is_woken() {
    let registry = registry();
    let (first, last) = (Arc::<WakeCounter>::default(), Arc::<WakeCounter>::default());
    let mut waiter = registry.register(&[Topic::Key(b"a")]).unwrap();
    for count in [&first, &last] {
        let waker = Waker::from(Arc::clone(count));
        assert_eq!(
            waiter.poll_changed(&mut Context::from_waker(&waker)),
            Poll::Pending
        );
    }

    registry.wake(&[key("a")]);

    assert_eq!(
        (first.0.load(Ordering::SeqCst), last.0.load(Ordering::SeqCst)),
        (0, 1)
    );
}

#[test]
fn dropped_waiters_are_removed_from_all_tables() {
    let registry = registry();
    let mut waiters: Vec<_> = (0..100)
        .map(|at: usize| {
            let own = at.to_string();
            registry
                .register(&[
                    Topic::Key(b"same"),
                    Topic::Key(own.as_bytes()),
                    Topic::Prefix(b"same"),
                ])
                .unwrap()
        })
        .collect();
    waiters.swap_remove(0);
    waiters.push(registry.register(&[Topic::Key(b"same")]).unwrap());

    drop(waiters);

    assert!(nothing_is_registered(&registry));
}

#[test]
fn waiter_limit_is_enforced_and_drop_frees_capacity() {
    let registry = Registry::new(2).unwrap();
    let first = registry.register(&[Topic::Key(b"a")]).unwrap();
    let _second = registry.register(&[Topic::Key(b"a")]).unwrap();
    assert!(registry.register(&[Topic::Key(b"b")]).is_err());

    drop(first);

    assert!(registry.register(&[Topic::Key(b"b")]).is_ok());
}

#[test]
fn few_waiters_are_woken_inline() {
    let registry = registry();
    let mut waiters: Vec<_> = (0..INLINE_WAITERS_MAX)
        .map(|_| registry.register(&[Topic::Key(b"a")]).unwrap())
        .collect();

    registry.wake(&[key("a")]);

    assert!(waiters.iter_mut().all(is_woken));
}

#[test]
fn many_waiters_are_woken_by_the_watch_thread() {
    let registry = registry();
    let count = Arc::<WakeCounter>::default();
    let waker = Waker::from(Arc::clone(&count));
    let mut waiters: Vec<_> = (0..10_000)
        .map(|_| registry.register(&[Topic::Key(b"a")]).unwrap())
        .collect();
    waiters.extend((0..10_000).map(|at: u32| registry.register(&[Topic::Key(&at.to_be_bytes())]).unwrap()));
    for waiter in &mut waiters {
        assert_eq!(
            waiter.poll_changed(&mut Context::from_waker(&waker)),
            Poll::Pending
        );
    }

    registry.wake(&[key("a")]);
    wait_until("all waiters on the changed key are woken", || {
        count.0.load(Ordering::SeqCst) == 10_000
    });

    assert!(waiters[..10_000].iter_mut().all(is_woken));
    assert!(waiters[10_000..].iter_mut().all(|other| !is_woken(other)));
    registry.wake(&[tree("\0")]);
    wait_until("all waiters below the deleted prefix are woken", || {
        registry.woken_total() == 20_000
    });
    assert!(waiters[10_000..].iter_mut().all(is_woken));
}

#[test]
fn registry_without_a_thread_wakes_all_waiters_before_it_returns() {
    let registry = Registry::without_thread(1000);
    let mut waiters: Vec<_> = (0..1000)
        .map(|_| registry.register(&[Topic::Key(b"a")]).unwrap())
        .collect();

    registry.wake(&[key("a")]);

    assert!(waiters.iter_mut().all(is_woken));
}

#[test]
fn spans_beyond_the_queue_limit_are_still_woken() {
    let registry = registry();
    let keys: Vec<_> = (0..20_000).map(|at| format!("k{at}")).collect();
    let mut waiters: Vec<_> = keys
        .iter()
        .map(|key| registry.register(&[Topic::Key(key.as_bytes())]).unwrap())
        .collect();

    registry.wake(&keys.iter().map(|text| key(text)).collect::<Vec<_>>());

    wait_until("all waiters are woken", || registry.woken_total() == 20_000);
    assert!(waiters.iter_mut().all(is_woken));
}

#[test]
fn long_key_matches_despite_worst_case_prefixes() {
    // Build the worst case for the prefix search: each watched prefix differs from the key one byte later
    // than the previous one, so none can be skipped.
    let registry = registry();
    let long = vec![b'm'; 2_000];
    let prefixes: Vec<Vec<u8>> = (0..long.len())
        .map(|len| long[..len].iter().copied().chain([b'a']).collect())
        .collect();
    let mut hostile: Vec<_> = prefixes
        .iter()
        .map(|p| registry.register(&[Topic::Prefix(p)]).unwrap())
        .collect();
    let mut matching = registry.register(&[Topic::Prefix(b"m")]).unwrap();

    registry.wake(&[Dirty::Key(long.into())]);

    assert!(is_woken(&mut matching));
    assert!(hostile.iter_mut().all(|other| !is_woken(other)));
}

/// A writer and several readers run in lockstep, and each reader waits until it sees the latest write. Each
/// of the thousands of rounds is a chance to lose a wake-up.
#[test]
fn no_change_between_read_and_wait_is_lost() {
    const READERS: usize = 4;
    const ROUNDS: usize = 3_000;
    // Register extra waiters on the prefix, so that there are too many to wake inline and the watch thread
    // wakes the readers.
    let registry = Arc::new(registry());
    let _idle_waiters: Vec<_> = (0..40)
        .map(|_| registry.register(&[Topic::Prefix(b"k/")]).unwrap())
        .collect();
    let published = Arc::new(AtomicUsize::new(0));
    let start = Arc::new(Barrier::new(READERS + 1));
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_time()
        .build()
        .unwrap();

    // Count failures instead of asserting, because a panicking reader would leave the others blocked at the
    // barrier.
    let read = async |reader: usize, round: usize, registry: &Registry, published: &AtomicUsize| {
        let topic = if (reader + round).is_multiple_of(2) {
            Topic::Key(b"k/x")
        } else {
            Topic::Prefix(b"k/")
        };
        let mut waiter = registry.register(&[topic]).unwrap();
        while published.load(Ordering::Relaxed) < round {
            if tokio::time::timeout(TEST_TIMEOUT, waiter.changed())
                .await
                .is_err()
            {
                return 1;
            }
        }
        0
    };
    let lost: usize = std::thread::scope(|scope| {
        let readers: Vec<_> = (0..READERS)
            .map(|reader| {
                let (registry, published, start, runtime) = (&registry, &published, &start, &runtime);
                scope.spawn(move || {
                    let mut lost = 0;
                    for round in 1..=ROUNDS {
                        start.wait();
                        // One lost wake-up fails the test. Later rounds only keep the barrier in step with
                        // the other threads.
                        if lost == 0 {
                            lost += runtime.block_on(read(reader, round, registry, published));
                        }
                    }
                    lost
                })
            })
            .collect();
        for round in 1..=ROUNDS {
            start.wait();
            published.store(round, Ordering::Relaxed);
            registry.wake(&[key("k/x")]);
        }
        readers.into_iter().map(|reader| reader.join().unwrap()).sum()
    });

    assert_eq!(lost, 0, "wake-ups were lost");
}

#[test]
fn idle_waiter_uses_little_memory() {
    // Estimate the memory of one blocking query: its reference-counted change flag and 40-byte key, its
    // B-tree entry (two words each for the key and the waiter list), and the `Waiter` itself.
    let slot = 16 + size_of::<super::Slot>();
    let key = 16 + 40;
    let entry = (16 + 16) * 3 / 2;

    assert!(slot + key + entry + size_of::<Waiter>() <= 224);
}

fn short_keys() -> impl Strategy<Value = String> {
    "[ab]{0,4}"
}

proptest! {
    #[test]
    fn wake_ups_match_the_reference_model(
        keys in prop::collection::vec(short_keys(), 0..20),
        prefixes in prop::collection::vec(short_keys(), 0..20),
        dropped in prop::collection::vec(any::<prop::sample::Index>(), 0..10),
        change in short_keys(),
        recursive: bool,
    ) {
        let registry = registry();
        let matches_key = |k: &str| if recursive { k.starts_with(&change) } else { k == change };
        let matches_prefix = |p: &str| change.starts_with(p) || (recursive && p.starts_with(&change));
        let on_key = |k: &String| (registry.register(&[Topic::Key(k.as_bytes())]).unwrap(), matches_key(k));
        let on_prefix =
            |p: &String| (registry.register(&[Topic::Prefix(p.as_bytes())]).unwrap(), matches_prefix(p));
        let mut waiters: Vec<_> = keys.iter().map(on_key).chain(prefixes.iter().map(on_prefix)).collect();
        for index in dropped {
            if !waiters.is_empty() {
                waiters.swap_remove(index.index(waiters.len()));
            }
        }
        let expected = waiters.iter().filter(|(_, woken)| *woken).count();

        registry.wake(&[if recursive { tree(&change) } else { key(&change) }]);

        wait_until("the expected number of waiters is woken", || registry.woken_total() >= expected as u64);
        prop_assert_eq!(registry.woken_total(), expected as u64);
        for (waiter, woken) in &mut waiters {
            prop_assert_eq!(is_woken(waiter), *woken);
        }
        drop(waiters);
        prop_assert!(nothing_is_registered(&registry));
    }
}
