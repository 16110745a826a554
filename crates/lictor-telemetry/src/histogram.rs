//! Lock-free histograms with fixed bucket bounds.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Upper bounds of the buckets of [`DurationHistogram`], in nanoseconds: from 10 microseconds to 10 seconds.
const BOUNDS_NS: [u64; 19] = [
    10_000,
    25_000,
    50_000,
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    5_000_000,
    10_000_000,
    25_000_000,
    50_000_000,
    100_000_000,
    250_000_000,
    500_000_000,
    1_000_000_000,
    2_500_000_000,
    5_000_000_000,
    10_000_000_000,
];
/// [`BOUNDS_NS`] in seconds, the unit used for export.
const BOUNDS_S: [f64; 19] = [
    0.00001, 0.000_025, 0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25,
    0.5, 1.0, 2.5, 5.0, 10.0,
];
/// Upper bounds of the buckets of [`SizeHistogram`].
const BOUNDS_SIZES: [u64; 14] = [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096, 8192];
/// [`BOUNDS_SIZES`] as floats, for export.
const BOUNDS_SIZES_F64: [f64; 14] = [
    1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0, 2048.0, 4096.0, 8192.0,
];

/// A histogram of durations, with buckets from 10 microseconds to 10 seconds.
#[derive(Debug, Default)]
pub struct DurationHistogram(Buckets<20>);

/// A histogram of sizes or counts, with power-of-two buckets from 1 to 8192.
#[derive(Debug, Default)]
pub struct SizeHistogram(Buckets<15>);

/// The bucket counts and the sum of all values. `N` is the number of bounds plus one overflow bucket.
#[derive(Debug)]
struct Buckets<const N: usize> {
    counts: [AtomicU64; N],
    sum: AtomicU64,
}

impl<const N: usize> Default for Buckets<N> {
    fn default() -> Self {
        Self {
            counts: [const { AtomicU64::new(0) }; N],
            sum: AtomicU64::new(0),
        }
    }
}

impl<const N: usize> Buckets<N> {
    fn observe(&self, bounds: &[u64], value: u64) {
        let bucket = bounds.partition_point(|bound| *bound < value).min(N - 1);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum.fetch_add(value, Ordering::Relaxed);
    }

    #[expect(
        clippy::cast_precision_loss,
        reason = "rounding a sum above 2^53 is acceptable"
    )]
    fn snapshot(&self, bounds: &'static [f64], unit: f64) -> HistogramSnapshot {
        HistogramSnapshot {
            bounds,
            counts: self
                .counts
                .iter()
                .map(|count| count.load(Ordering::Relaxed))
                .collect(),
            sum: self.sum.load(Ordering::Relaxed) as f64 / unit,
        }
    }
}

impl DurationHistogram {
    /// Records one duration.
    pub fn observe(&self, duration: Duration) {
        self.0
            .observe(&BOUNDS_NS, u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
    }

    /// Returns a snapshot of the histogram, in seconds.
    pub fn snapshot(&self) -> HistogramSnapshot {
        self.0.snapshot(&BOUNDS_S, 1e9)
    }
}

impl SizeHistogram {
    /// Records one size.
    pub fn observe(&self, size: usize) {
        self.0.observe(&BOUNDS_SIZES, size as u64);
    }

    /// Returns a snapshot of the histogram.
    pub fn snapshot(&self) -> HistogramSnapshot {
        self.0.snapshot(&BOUNDS_SIZES_F64, 1.0)
    }
}

/// A point-in-time copy of a histogram.
#[derive(Debug, Clone, PartialEq)]
pub struct HistogramSnapshot {
    /// Upper bounds of all buckets except the overflow bucket.
    pub(crate) bounds: &'static [f64],
    /// Number of values in each bucket, not cumulative.
    pub(crate) counts: Vec<u64>,
    /// The sum of all values.
    pub(crate) sum: f64,
}

impl HistogramSnapshot {
    /// Returns the number of recorded values.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Adds the values of `other`, which must have the same bucket bounds.
    pub fn merge(&mut self, other: &Self) {
        for (count, other_count) in self.counts.iter_mut().zip(&other.counts) {
            *count += other_count;
        }
        self.sum += other.sum;
    }

    /// Returns each upper bound with the number of values at or below it. The last bound is infinity.
    pub(crate) fn cumulative(&self) -> impl Iterator<Item = (f64, u64)> + '_ {
        let bounds = self.bounds.iter().copied().chain([f64::INFINITY]);
        bounds.zip(self.counts.iter().scan(0, |total, count| {
            *total += count;
            Some(*total)
        }))
    }

    /// Returns a bucket's lower and upper bound. For the overflow bucket, both are its lower bound.
    fn range(&self, bucket: usize) -> (f64, f64) {
        let low = match bucket {
            0 => 0.0,
            _ => self.bounds[bucket - 1],
        };
        (low, self.bounds.get(bucket).copied().unwrap_or(low))
    }

    /// Estimates the minimum and maximum from the bounds of the first and last non-empty buckets.
    pub(crate) fn extent(&self) -> (f64, f64) {
        let filled = |count: &u64| *count > 0;
        let first = self.counts.iter().position(filled);
        let last = self.counts.iter().rposition(filled);
        match (first, last) {
            (Some(first), Some(last)) => (self.range(first).0, self.range(last).1),
            _ => (0.0, 0.0),
        }
    }

    /// Estimates the standard deviation, assuming that every value is at the midpoint of its bucket.
    #[expect(clippy::cast_precision_loss, reason = "the result is only an estimate")]
    pub(crate) fn deviation(&self) -> f64 {
        let count = self.count();
        if count == 0 {
            return 0.0;
        }
        let mean = self.sum / count as f64;
        let squares = self.counts.iter().enumerate().map(|(bucket, count)| {
            let (low, high) = self.range(bucket);
            *count as f64 * (f64::midpoint(low, high) - mean).powi(2)
        });
        (squares.sum::<f64>() / count as f64).sqrt()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_bounds_are_inclusive() {
        let durations = DurationHistogram::default();
        for duration in [
            Duration::ZERO,
            Duration::from_micros(10),
            Duration::from_nanos(10_001),
            Duration::from_secs(10),
            Duration::from_secs(11),
        ] {
            durations.observe(duration);
        }

        let snapshot = durations.snapshot();

        assert_eq!((snapshot.counts[0], snapshot.counts[1]), (2, 1));
        assert_eq!((snapshot.counts[18], snapshot.counts[19]), (1, 1));
        assert_eq!(snapshot.count(), 5);
        assert!((snapshot.sum - 21.000_020_001).abs() < 1e-9);
        assert_eq!(snapshot.cumulative().last(), Some((f64::INFINITY, 5)));
    }

    #[test]
    fn exported_bounds_equal_internal_bounds() {
        for (ns, seconds) in BOUNDS_NS.iter().zip(BOUNDS_S) {
            assert_eq!(Duration::from_nanos(*ns), Duration::from_secs_f64(seconds));
        }
        for (size, exported) in BOUNDS_SIZES.iter().zip(BOUNDS_SIZES_F64) {
            assert_eq!(size.to_string(), exported.to_string());
        }
    }

    #[test]
    fn merge_adds_counts_and_sums() {
        let (a, b) = (SizeHistogram::default(), SizeHistogram::default());
        a.observe(1);
        b.observe(9000);
        b.observe(3);

        let mut both = a.snapshot();
        both.merge(&b.snapshot());

        assert_eq!(both.count(), 3);
        assert!((both.sum - 9004.0).abs() < f64::EPSILON);
        assert_eq!(both.extent(), (0.0, 8192.0));
        assert!(both.deviation() > 0.0);
    }
}
