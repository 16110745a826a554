//! Benchmarks the state machine with one million keys. Run it with `cargo bench -p lictor-state [-- KEYS]`.

#![expect(
    clippy::expect_used,
    reason = "the benchmark only loads data that it generated"
)]
#![expect(clippy::print_stdout, reason = "the benchmark prints its results")]
#![expect(clippy::cast_precision_loss, reason = "the results are only displayed")]

use std::hint::black_box;
use std::ops::ControlFlow;

use bytes::Bytes;
use lictor_proto::v1::{KvDeleteTree, KvSet, KvTxnOp, KvVerb, Txn, TxnOp, txn_op};
use lictor_proto::{Command, LogIndex, Term};
use lictor_state::snapshot::{self, SnapshotLoader};
use lictor_state::{Effects, Loader, State};

const VALUE: [u8; 100] = [b'v'; 100];
const ROUNDS: u64 = 300_000;

fn main() {
    let keys = std::env::args()
        .find_map(|arg| arg.parse().ok())
        .unwrap_or(1_000_000);
    println!("{keys} keys of 12 bytes, values of 100 bytes\n");
    let start_kib = resident_kib();

    let mut log_index = 0;
    let mut effects = Effects::default();
    let mut state = State::default();
    time("set, sequential keys, no snapshots", keys, || {
        for number in 0..keys {
            state.apply(next(&mut log_index), Term(1), &set(number), &mut effects);
            effects.clear();
        }
    });
    println!(
        "{:48} {:9} MiB",
        "resident memory after loading",
        (resident_kib() - start_kib) / 1024
    );

    bench_reads(&state, keys);
    bench_writes(&mut state, keys, &mut log_index);
    bench_load(&state, keys);
    bench_snapshots(&state, keys);
    bench_key_listing(log_index);

    let mut shared = state.clone();
    let tree = Command::KvDeleteTree(KvDeleteTree {
        prefix: Bytes::new(),
        no_history: false,
    });
    time("delete all keys recursively, snapshot held", keys, || {
        shared.apply(next(&mut log_index), Term(1), &tree, &mut effects);
    });
    drop(shared);
    time("drop the last reference to the state", keys, || drop(state));
}

fn bench_reads(state: &State, keys: u64) {
    time("get, random keys", ROUNDS, || {
        for round in 0..ROUNDS {
            black_box(
                state
                    .kv_get(&key(scatter(round, keys)))
                    .map(lictor_state::KvRow::modify_index),
            );
        }
    });
    time("list index of a prefix of 100 keys", ROUNDS, || {
        for round in 0..ROUNDS {
            black_box(state.kv_list_index(&key(scatter(round, keys))[..10]));
        }
    });
    time("iterate over all keys", keys, || {
        black_box(state.kv_list(b"").map(|row| row.value().len()).sum::<usize>());
    });
    time("clone", ROUNDS, || {
        for _ in 0..ROUNDS {
            black_box(state.clone());
        }
    });
}

fn bench_writes(state: &mut State, keys: u64, log_index: &mut u64) {
    let mut effects = Effects::default();
    for batch in [1, 8, 64] {
        let mut published = state.clone();
        let name = format!("overwrite, random keys, snapshot every {batch}");
        time(&name, ROUNDS, || {
            for round in 0..ROUNDS {
                state.apply(
                    next(log_index),
                    Term(1),
                    &set_flags(scatter(round, keys), batch),
                    &mut effects,
                );
                if round % batch == 0 {
                    effects.clear();
                    published = state.clone();
                }
            }
        });
        drop(published);
    }
    let mut published = state.clone();
    time("insert, random new keys, snapshot every 1", ROUNDS, || {
        for round in 0..ROUNDS {
            let mut command = set(scatter(round, keys));
            if let Command::KvSet(set) = &mut command {
                set.key = [&set.key[..], b"+"].concat().into();
            }
            state.apply(next(log_index), Term(1), &command, &mut effects);
            effects.clear();
            published = state.clone();
        }
    });
    drop(published);
    let mut published = state.clone();
    time("transaction of 64 sets, per key", ROUNDS, || {
        for round in 0..ROUNDS / 64 {
            state.apply(
                next(log_index),
                Term(1),
                &txn((0..64).map(|n| scatter(round * 64 + n, keys))),
                &mut effects,
            );
            effects.clear();
            published = state.clone();
        }
    });
    drop(published);
}

fn bench_load(state: &State, keys: u64) {
    let rows: Vec<_> = state
        .dump()
        .map(|row| (row.table(), row.key_bytes(), row.value_bytes()))
        .collect();
    let meta = state.meta();
    time("load, per row", keys, || {
        let mut loader = Loader::new(&meta);
        for (table, key, value) in &rows {
            loader
                .push_bytes(*table, key, value)
                .expect("dumped rows should load");
        }
        black_box(loader.finish());
    });
}

fn bench_snapshots(state: &State, keys: u64) {
    let mut stream = Vec::new();
    time("write a snapshot, per row", keys, || {
        snapshot::write(state, &state.meta(), &mut stream).expect("writing to a Vec cannot fail");
    });
    time("read a snapshot, per row", keys, || {
        let received = SnapshotLoader::new(u64::MAX).read(&mut &stream[..]);
        black_box(received.expect("a freshly written snapshot should load"));
    });
    println!("{:48} {:9} MiB", "snapshot size", stream.len() >> 20);
}

fn bench_key_listing(mut log_index: u64) {
    let mut state = State::default();
    let mut effects = Effects::default();
    for number in 0..100_000u64 {
        let key = format!("dir{:04}/{number:06}", number % 1000).into();
        let command = Command::KvSet(KvSet {
            key,
            value: Bytes::from_static(&VALUE),
            ..KvSet::default()
        });
        state.apply(next(&mut log_index), Term(1), &command, &mut effects);
        effects.clear();
    }
    time("list keys, 1,000 prefixes of 100 keys, per list", 100, || {
        for _ in 0..100 {
            let mut names = 0;
            state.kv_keys(b"", b"/", b"", &mut |_| {
                names += 1;
                ControlFlow::Continue(())
            });
            assert_eq!(names, 1000);
        }
    });
}

fn key(number: u64) -> Vec<u8> {
    format!("key/{number:08}").into_bytes()
}

fn set(number: u64) -> Command {
    set_flags(number, 0)
}

fn set_flags(number: u64, flags: u64) -> Command {
    Command::KvSet(KvSet {
        key: key(number).into(),
        value: Bytes::from_static(&VALUE),
        flags,
        ..KvSet::default()
    })
}

fn txn(numbers: impl Iterator<Item = u64>) -> Command {
    let ops = numbers.map(|number| {
        let (verb, flags) = (KvVerb::Set.into(), 7);
        let op = KvTxnOp {
            verb,
            flags,
            key: key(number).into(),
            value: Bytes::from_static(&VALUE),
            ..KvTxnOp::default()
        };
        TxnOp {
            op: Some(txn_op::Op::Kv(op)),
        }
    });
    Command::Txn(Txn {
        ops: ops.collect(),
        checked_at: 0,
        author: None,
        hidden_keys: Vec::new(),
        no_history: false,
    })
}

/// Maps `round` to a pseudo-random number below `keys`.
fn scatter(round: u64, keys: u64) -> u64 {
    (round.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 17) % keys
}

fn next(log_index: &mut u64) -> LogIndex {
    *log_index += 1;
    LogIndex(*log_index)
}

fn time(label: &str, count: u64, work: impl FnOnce()) {
    let start = cpu_ns();
    work();
    let elapsed_ns = cpu_ns() - start;
    println!(
        "{label:48} {:9.0} ns  ({:.3} s total)",
        elapsed_ns as f64 / count as f64,
        elapsed_ns as f64 / 1e9
    );
}

/// Returns the CPU time used so far, so that other load on the machine does not affect the results.
fn cpu_ns() -> u64 {
    let stat = std::fs::read_to_string("/proc/self/schedstat").unwrap_or_default();
    stat.split(' ').next().and_then(|ns| ns.parse().ok()).unwrap_or(0)
}

fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.and_then(|line| line.trim().split(' ').next()?.parse().ok())
        .unwrap_or(0)
}
