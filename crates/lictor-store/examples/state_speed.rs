//! Benchmarks the checkpoint store. Run it with `cargo run --release -p lictor-store --example state_speed
//! [DIR]`.
//!
//! The benchmark writes one million keys with 100-byte values in batches of 64, as the checkpoint thread
//! does. It then loads them in a child process, whose resident memory corresponds to that of a freshly
//! started server.

use std::env;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command as Process;
use std::time::{Duration, Instant};

use lictor_core::{CheckpointStore, WriteSet};
use lictor_proto::v1::KvSet;
use lictor_proto::{Command, LogIndex, Term};
use lictor_state::{Effects, State};
use lictor_store::StateStore;

const KEYS: u64 = 1_000_000;
const BATCH_KEYS: u64 = 64;
const VALUE_BYTES: usize = 100;
/// The number of batches between flushes, matching the checkpoint thread.
const FLUSH_BATCHES: u64 = 100_000 / BATCH_KEYS;

type Fallible = Result<(), Box<dyn Error>>;

fn main() -> Fallible {
    let args: Vec<_> = env::args().collect();
    if let [_, verb, dir] = &args[..]
        && verb == "open"
    {
        return open(Path::new(dir));
    }
    let scratch = tempfile::tempdir()?;
    let root = args
        .get(1)
        .map_or_else(|| scratch.path().to_owned(), PathBuf::from);
    let dir = root.join("state-speed");
    load(&dir)?;
    let opened = Process::new(env::current_exe()?).arg("open").arg(&dir).status()?;
    std::fs::remove_dir_all(&dir)?;
    if opened.success() {
        Ok(())
    } else {
        Err("the child process failed to open the checkpoint".into())
    }
}

fn load(dir: &Path) -> Fallible {
    let start = Instant::now();
    let (mut store, opened) = StateStore::open(dir)?;
    report(&format!("created in {:.1?}", start.elapsed()));
    let mut state = opened.state;
    let (mut write_time, mut flush_time) = (Duration::ZERO, Duration::ZERO);
    let cpu_before = cpu_time()?;
    for batch in 0..KEYS / BATCH_KEYS {
        let set = apply(&mut state, batch * BATCH_KEYS..(batch + 1) * BATCH_KEYS);
        let start = Instant::now();
        store.write(&set)?;
        write_time += start.elapsed();
        if batch % FLUSH_BATCHES == 0 {
            let start = Instant::now();
            store.flush()?;
            flush_time += start.elapsed();
        }
    }
    let start = Instant::now();
    store.flush()?;
    drop(store);
    flush_time += start.elapsed();
    let cpu = cpu_time()?.saturating_sub(cpu_before);
    let per_key = |time: Duration| time.as_nanos() / u128::from(KEYS);
    report(&format!(
        "per key: write {} ns, flush {} ns, CPU time including apply and compaction {} ns",
        per_key(write_time),
        per_key(flush_time),
        per_key(cpu)
    ));
    report(&format!("on disk {} MB", dir_size_bytes(dir)? / 1_000_000));
    Ok(())
}

fn apply(state: &mut State, keys: std::ops::Range<u64>) -> WriteSet {
    let mut effects = Effects::default();
    for number in keys {
        // Scatter the keys across the table, as with many writers, and use incompressible values.
        let scattered = number.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let mut random = scattered | 1;
        let value: Vec<u8> = (0..VALUE_BYTES)
            .map(|_| {
                random ^= random << 13;
                random ^= random >> 7;
                random ^= random << 17;
                random.to_le_bytes()[0]
            })
            .collect();
        let command = Command::KvSet(KvSet {
            key: format!("service/{scattered:016x}/config").into(),
            value: value.into(),
            ..KvSet::default()
        });
        state.apply(LogIndex(state.applied().0.0 + 1), Term(1), &command, &mut effects);
    }
    WriteSet {
        meta: state.meta(),
        members: None,
        writes: effects.writes,
    }
}

fn open(dir: &Path) -> Fallible {
    let (empty, start, cpu_before) = (resident_bytes()?, Instant::now(), cpu_time()?);
    let (store, opened) = StateStore::open(dir)?;
    let (elapsed, cpu) = (start.elapsed(), cpu_time()?.saturating_sub(cpu_before));
    let resident = (resident_bytes()? - empty) / 1_000_000;
    report(&format!(
        "opened {} keys in {elapsed:.2?}, {cpu:.2?} CPU, {resident} MB resident",
        opened.state.kv_len()
    ));
    drop(store);
    Ok(())
}

/// Returns the CPU time of all threads, with a resolution of 10 ms.
fn cpu_time() -> Result<Duration, Box<dyn Error>> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let (_, fields) = stat.rsplit_once(')').ok_or("failed to parse /proc/self/stat")?;
    let ticks: u64 = fields
        .split_whitespace()
        .skip(11)
        .take(2)
        .map(str::parse::<u64>)
        .sum::<Result<_, _>>()?;
    Ok(Duration::from_millis(10 * ticks))
}

fn resident_bytes() -> Result<u64, Box<dyn Error>> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .ok_or("/proc/self/status has no VmRSS field")?;
    Ok(1024 * line.trim().trim_end_matches(" kB").parse::<u64>()?)
}

fn dir_size_bytes(dir: &Path) -> std::io::Result<u64> {
    std::fs::read_dir(dir)?
        .map(|entry| Ok(entry?.metadata()?.len()))
        .sum()
}

#[expect(clippy::print_stdout, reason = "the benchmark prints its results")]
fn report(line: &str) {
    println!("{line}");
}
