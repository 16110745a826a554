//! Measures the peak disk use of a cluster whose state stays small while a large value is rewritten.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};

use crate::bench::Bench;
use crate::client_scripts::Rng;
use crate::cluster::Cluster;
use crate::http_client::{BlockingConnection, request};
use crate::metrics::{Metric, Sample, count_to_f64};
use crate::server_process::Binary;

const WRITES: usize = 20_000;
const VALUE_BYTES: usize = 100_000;
/// Number of failed writes that are tolerated. A busy disk can cause a leader change.
const FAILURES_MAX: usize = 100;
/// Interval between samples. It is short enough to catch the temporary files of a compaction.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

impl Bench {
    pub(crate) fn run_disk_phase(&mut self, binary: &Binary) -> Result<()> {
        let cluster = Cluster::start(binary, &self.dir)?;
        let servers = cluster.servers().iter();
        let dirs: Vec<PathBuf> = servers.map(|server| server.dir().join("data")).collect();
        let is_done = AtomicBool::new(false);
        let (sample, peak) = std::thread::scope(|scope| {
            let sampler = scope.spawn(|| {
                let mut peak = 0;
                while !is_done.load(Ordering::Relaxed) {
                    peak = dirs.iter().map(|dir| allocated_bytes(dir)).fold(peak, u64::max);
                    std::thread::sleep(SAMPLE_INTERVAL);
                }
                peak
            });
            let sample = rewrite(&cluster);
            is_done.store(true, Ordering::Relaxed);
            (sample, sampler.join())
        });
        let peak = peak.map_err(|_| anyhow!("disk sampling thread panicked"))?;
        let mut sample = sample?;
        sample.set(Metric::Disk, count_to_f64(usize::try_from(peak)?));
        self.record("disk-rewrite", binary.product, sample);
        Ok(())
    }
}

/// Rewrites one key with random values, one write at a time.
fn rewrite(cluster: &Cluster) -> Result<Sample> {
    let mut connection = BlockingConnection::open(cluster.servers()[cluster.leader()?].http())?;
    let (mut rng, mut value) = (Rng::new(0), vec![0; VALUE_BYTES]);
    let (started, mut written, mut failed) = (Instant::now(), 0, 0);
    while written < WRITES {
        rng.fill(&mut value);
        let response = connection.round_trip(&request("PUT", "/v1/kv/bench/rewritten", &value))?;
        if response.status == 200 {
            written += 1;
        } else {
            failed += 1;
            ensure!(
                failed <= FAILURES_MAX,
                "failed to rewrite the key: {}",
                response.excerpt()
            );
        }
    }
    let mut sample = Sample::of(
        Metric::Rate,
        count_to_f64(WRITES) / started.elapsed().as_secs_f64(),
    );
    sample.set(Metric::Failed, count_to_f64(failed));
    Ok(sample)
}

/// Returns the space allocated to the files under `dir`. Files that are deleted during the scan are skipped.
pub(crate) fn allocated_bytes(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => allocated_bytes(&entry.path()),
        Ok(metadata) => metadata.blocks() * BLOCK_BYTES,
        Err(_) => 0,
    };
    entries.map(size).sum()
}
