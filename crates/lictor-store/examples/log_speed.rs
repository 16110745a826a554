//! Benchmarks the Raft log against a plain file, measuring syncs per second and bytes written to disk.
//!
//! Run it with `cargo run --release -p lictor-store --example log_speed -- DIRECTORY [SECONDS]`. The
//! directory must be on the disk to be measured.
#![allow(clippy::print_stdout, reason = "the benchmark prints its results")]

use std::error::Error;
use std::fs::{self, File, OpenOptions};
use std::io::{Seek as _, SeekFrom, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_proto::{LogIndex, RaftId, ReadyNo, Term};
use lictor_raft::{EntryKind, HardState, LogEntry, LogPosition, LogStore as _, LogTask, LogWriter as _};
use lictor_store::log::{LogOptions, RocksLog};

/// The size of an entry that writes a 100-byte value, including the key and the other fields of the command.
const ENTRY_BYTES: usize = 140;
/// The number of unsynced entries to write so that RocksDB starts recycling WAL files.
const WARM_UP: u64 = 500_000;
/// The number of entries between Raft log compactions. A real server compacts its log periodically, after it
/// has flushed its state to disk.
const COMPACT_EVERY: u64 = 50_000;

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let directory = arguments.next().ok_or("usage: log_speed DIRECTORY [SECONDS]")?;
    let seconds = arguments.next().map_or(Ok(5), |text| text.parse())?;
    let directory = Path::new(&directory).join("log_speed");
    fs::create_dir_all(&directory)?;
    println!(
        "{:<31} {:>10} {:>12} {:>16}",
        "", "syncs/s", "records/s", "disk bytes/rec."
    );
    for batch in [1, 16, 64] {
        let duration = Duration::from_secs(seconds);
        measure(
            "bare fdatasync, zeroed file",
            batch,
            duration,
            plain_file(&directory)?,
        )?;
        measure("Raft log, new files", batch, duration, raft_log(&directory, 0)?)?;
        measure(
            "Raft log, recycled files",
            batch,
            duration,
            raft_log(&directory, WARM_UP)?,
        )?;
    }
    fs::remove_dir_all(&directory)?;
    Ok(())
}

type Append = Box<dyn FnMut(u64) -> Result<(), Box<dyn Error>>>;

fn measure(name: &str, batch: u64, duration: Duration, mut append: Append) -> Result<(), Box<dyn Error>> {
    for _ in 0..200 {
        append(batch)?;
    }
    let (written, start) = (disk_bytes()?, Instant::now());
    let mut syncs = 0u32;
    while start.elapsed() < duration {
        append(batch)?;
        syncs += 1;
    }
    let per_second = f64::from(syncs) / start.elapsed().as_secs_f64();
    let records = u64::from(syncs) * batch;
    let bytes_per_record = (disk_bytes()? - written) / records;
    let batch_size = u32::try_from(batch)?;
    println!(
        "{name:<27} x{batch:<3} {per_second:>9.0} {:>12.0} {bytes_per_record:>16}",
        per_second * f64::from(batch_size)
    );
    Ok(())
}

/// Returns the total number of bytes that this process has caused to be written to disk.
fn disk_bytes() -> Result<u64, Box<dyn Error>> {
    let io = fs::read_to_string("/proc/self/io")?;
    let line = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    Ok(line.ok_or("/proc/self/io has no write_bytes field")?.parse()?)
}

/// Returns the baseline: appends to a preallocated file, which is the minimum cost of any log.
fn plain_file(directory: &Path) -> Result<Append, Box<dyn Error>> {
    const SIZE: u64 = 64 << 20;
    let path = directory.join("bare");
    let mut zeroed = File::create(&path)?;
    // Write in small chunks. Otherwise the page cache uses large folios and writes each back in full.
    for _ in 0..SIZE / 4096 {
        zeroed.write_all(&[0; 4096])?;
    }
    zeroed.sync_all()?;
    let mut file = OpenOptions::new().write(true).open(&path)?;
    Ok(Box::new(move |batch| {
        let record = vec![7; ENTRY_BYTES * usize::try_from(batch)?];
        if file.stream_position()? + record.len() as u64 > SIZE {
            file.seek(SeekFrom::Start(0))?;
        }
        file.write_all(&record)?;
        Ok(file.sync_data()?)
    }))
}

fn raft_log(directory: &Path, warm_up: u64) -> Result<Append, Box<dyn Error>> {
    let path = directory.join("rocks");
    if path.exists() {
        fs::remove_dir_all(&path)?;
    }
    let (_, _, mut writer) = RocksLog::open(&path, LogOptions::default(), LogIndex(0))?.split();
    let mut last = 0;
    let mut append = move |batch, must_sync| -> Result<(), Box<dyn Error>> {
        let entries = (last + 1..=last + batch).map(entry).collect();
        let hard_state = HardState {
            term: Term(5),
            vote: RaftId(u64::MAX / 3),
            commit: LogIndex(last),
        };
        let (ready_no, messages) = (ReadyNo(last), Vec::new());
        writer.append(&[LogTask {
            ready_no,
            entries,
            hard_state: Some(hard_state),
            must_sync,
            messages,
        }])?;
        if last / COMPACT_EVERY < (last + batch) / COMPACT_EVERY {
            writer.compact(LogPosition::new(last, 5))?;
        }
        last += batch;
        Ok(())
    };
    for _ in 0..warm_up / 100 {
        append(100, false)?;
    }
    if warm_up > 0 {
        // Give RocksDB time to finish the background work caused by the warm-up.
        std::thread::sleep(Duration::from_secs(2));
    }
    Ok(Box::new(move |batch| append(batch, true)))
}

fn entry(index: u64) -> LogEntry {
    LogEntry {
        index: LogIndex(index),
        term: Term(5),
        kind: EntryKind::Normal,
        data: noise(index),
    }
}

/// Returns incompressible pseudo-random bytes.
fn noise(seed: u64) -> Bytes {
    let mut word = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut bytes = Vec::with_capacity(ENTRY_BYTES + 8);
    while bytes.len() < ENTRY_BYTES {
        word ^= word << 13;
        word ^= word >> 7;
        word ^= word << 17;
        bytes.extend_from_slice(&word.to_le_bytes());
    }
    bytes.truncate(ENTRY_BYTES);
    Bytes::from(bytes)
}
