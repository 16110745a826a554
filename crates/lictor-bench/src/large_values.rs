//! Measures memory, read cost, restart time and disk use with gigabytes of 16 KiB values.
//!
//! Each server is loaded once. The products are measured one at a time, because some hold the data in memory and
//! do long background work.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::bench::Bench;
use crate::child_process::is_interrupted;
use crate::client_scripts::Rng;
use crate::disk_use::allocated_bytes;
use crate::metrics::{Metric, Sample, count_to_f64};
use crate::scenario_runner::{PAUSE, SETTLE_TIME};
use crate::server_process::{Binary, Product, Server, ServerMode};
use crate::value_client::{self, KEYS, LARGE_VALUE_BYTES, Operation};

/// Number of keys that the cached reads choose from: 4 MiB of values.
const HOT_KEYS: usize = 256;
/// After the restart, one key in this many is verified.
const RESTART_VERIFY_STRIDE: usize = 64;
/// Number of times each value is overwritten, which is also its last version.
const OVERWRITES: usize = 2;
/// Maximum time to wait for the size of the data directory to become stable.
const REST_DEADLINE: Duration = Duration::from_secs(100);
const REST_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A size is stable while it changes by at most this fraction. An idle server still appends to its logs.
const STABLE_TOLERANCE: f64 = 0.01;

/// Settings of the `values` scenarios.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ValueOptions {
    /// Total size in MiB of the 16 KiB values of the values-* scenarios
    #[arg(long, default_value_t = 2048, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) values_mib: u16,
    /// Seconds for which the size of a data directory must be stable before values-disk records it
    #[arg(long, default_value_t = 30)]
    stable_seconds: u64,
}

impl ValueOptions {
    fn live_bytes(self) -> usize {
        usize::from(self.values_mib) << 20
    }

    fn keys(self) -> usize {
        self.live_bytes() / LARGE_VALUE_BYTES
    }
}

impl Bench {
    pub(crate) fn run_values_phase(&mut self, binary: &Binary) -> Result<()> {
        let keys = self.values.keys();
        let mut server = Server::start(binary, ServerMode::Durable, &self.dir)?;
        let loaded = run(&server, Operation::Write(0), 0..keys)?;
        self.record("values-load", binary.product, loaded);
        std::thread::sleep(SETTLE_TIME);
        let mut sample = run(&server, Operation::Read(0), 0..keys)?;
        sample.set(Metric::Memory, server.resident_bytes()?);
        sample.set(Metric::AnonymousMemory, server.anonymous_bytes()?);
        self.record("values-memory", binary.product, sample);
        for (id, keys) in [
            ("values-get-cached", HOT_KEYS.min(keys)),
            ("values-get-uncached", keys),
        ] {
            if self.is_id_selected(id) {
                self.measure_reads(id, &server, keys)?;
            }
        }
        if self.is_id_selected("values-restart") {
            self.record("values-restart", binary.product, restart(&mut server, keys)?);
        }
        if self.is_id_selected("values-disk") && binary.product == Product::Lictor {
            self.measure_disk_at_rest(&server)?;
        }
        Ok(())
    }

    /// Reads keys that are chosen uniformly from the first `keys`.
    fn measure_reads(&mut self, id: &'static str, server: &Server, keys: usize) -> Result<()> {
        let window = self.load_options.window.unwrap_or_default();
        for round in 0..self.rounds {
            std::thread::sleep(PAUSE);
            // This warm-up brings the hot keys into the cache.
            run(server, Operation::Read(0), 0..HOT_KEYS.min(keys))?;
            let (mut rng, mut started) = (Rng::new(round), None);
            let random = std::iter::from_fn(move || {
                (started.get_or_insert_with(Instant::now).elapsed() < window).then(|| rng.below(keys))
            });
            let sample = run(server, Operation::Read(0), random)?;
            self.record(id, server.product(), sample);
        }
        Ok(())
    }

    fn measure_disk_at_rest(&mut self, server: &Server) -> Result<()> {
        let (keys, name) = (self.values.keys(), server.product().name());
        for version in 1..=OVERWRITES {
            let sample = run(server, Operation::Write(version), 0..keys)?;
            self.record("values-disk-writes", server.product(), sample);
        }
        let (dir, live_bytes) = (server.dir().join("data"), count_to_f64(self.values.live_bytes()));
        let measure =
            || -> Result<f64> { Ok(count_to_f64(usize::try_from(allocated_bytes(&dir))?) / live_bytes) };
        let (initial, started) = (measure()?, Instant::now());
        let mut plateau = Plateau::new(initial);
        while plateau.observe(measure()?, started.elapsed()).as_secs() < self.values.stable_seconds {
            ensure!(!is_interrupted(), "the benchmark was interrupted");
            if started.elapsed() >= REST_DEADLINE {
                self.note(format!(
                    "values-disk: the size was not stable on {name} at the deadline"
                ));
                break;
            }
            std::thread::sleep(REST_POLL_INTERVAL);
        }
        self.record(
            "values-disk",
            server.product(),
            Sample::of(Metric::DiskPerByte, measure()?),
        );
        self.note(format!(
            "values-disk: {name} used {initial:.2} bytes per live byte after the last write; the size last changed {} s later",
            plateau.since.as_secs()
        ));
        run(server, Operation::Read(OVERWRITES), 0..keys)?;
        Ok(())
    }
}

fn run(server: &Server, operation: Operation, keys: impl Iterator<Item = usize> + 'static) -> Result<Sample> {
    value_client::run(server, operation, keys)
        .with_context(|| format!("failed to access the large values on {}", server.product().name()))
}

/// Kills the server with SIGKILL, restarts it, and measures the time until it serves a consistent read of the
/// last key.
fn restart(server: &mut Server, keys: usize) -> Result<Sample> {
    let elapsed = server.crash_and_read(&KEYS.name(keys - 1))?;
    run(
        server,
        Operation::Read(0),
        (0..keys).rev().step_by(RESTART_VERIFY_STRIDE),
    )?;
    Ok(Sample::of(Metric::Time, elapsed.as_secs_f64()))
}

/// The size around which a data directory has stayed, and the time at which it reached that size.
struct Plateau {
    size: f64,
    since: Duration,
}

impl Plateau {
    fn new(size: f64) -> Self {
        Self {
            size,
            since: Duration::ZERO,
        }
    }

    /// Records the size at time `now`, and returns for how long the size has been stable.
    fn observe(&mut self, size: f64, now: Duration) -> Duration {
        if (size - self.size).abs() > self.size * STABLE_TOLERANCE {
            *self = Self { size, since: now };
        }
        now.saturating_sub(self.since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_shrinking_is_not_stable() {
        let mut plateau = Plateau::new(1000.0);
        let mut observe = |size, seconds| plateau.observe(size, Duration::from_secs(seconds)).as_secs();

        assert_eq!(observe(994.0, 10), 10);
        assert_eq!(observe(988.0, 20), 0);
        assert_eq!(observe(989.0, 50), 30);
    }
}
