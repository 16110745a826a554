//! Lock-free histograms with fixed bucket bounds.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The bucket bounds that a [`DurationHistogram`] exports, in nanoseconds. They are a subset of [`BOUNDS_NS`].
const EXPORTED_BOUNDS_NS: [u64; 19] = [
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
/// Upper bounds of the buckets of [`DurationHistogram`], in nanoseconds: from 10 microseconds to 10 seconds.
/// Neighbours differ by at most 25 %, which bounds the error of a quantile.
const BOUNDS_NS: [u64; 79] = {
    const DECADE_PERCENT: [u64; 13] = [100, 125, 150, 175, 200, 250, 300, 350, 400, 500, 600, 700, 800];
    let (mut bounds, mut at, mut one_percent_ns) = ([0; 79], 0, 100);
    while at < bounds.len() {
        bounds[at] = DECADE_PERCENT[at % DECADE_PERCENT.len()] * one_percent_ns;
        at += 1;
        if at % DECADE_PERCENT.len() == 0 {
            one_percent_ns *= 10;
        }
    }
    bounds
};
/// Upper bounds of the buckets of [`SizeHistogram`].
const BOUNDS_SIZES: [u64; 14] = [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096, 8192];

/// A histogram of durations, with buckets from 10 microseconds to 10 seconds.
#[derive(Debug, Default)]
pub struct DurationHistogram(Buckets<80>);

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

    fn snapshot(
        &self,
        bounds: &'static [u64],
        exported_bounds: &'static [u64],
        unit: f64,
    ) -> HistogramSnapshot {
        HistogramSnapshot {
            bounds,
            exported_bounds,
            unit,
            counts: self
                .counts
                .iter()
                .map(|count| count.load(Ordering::Relaxed))
                .collect(),
            sum: self.sum.load(Ordering::Relaxed),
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
        self.0.snapshot(&BOUNDS_NS, &EXPORTED_BOUNDS_NS, 1e9)
    }
}

impl SizeHistogram {
    /// Records one size.
    pub fn observe(&self, size: usize) {
        self.0.observe(&BOUNDS_SIZES, size as u64);
    }

    /// Returns a snapshot of the histogram.
    pub fn snapshot(&self) -> HistogramSnapshot {
        self.0.snapshot(&BOUNDS_SIZES, &BOUNDS_SIZES, 1.0)
    }
}

/// A point-in-time copy of a histogram.
#[derive(Debug, Clone, PartialEq)]
pub struct HistogramSnapshot {
    /// Upper bounds of all buckets except the overflow bucket.
    bounds: &'static [u64],
    exported_bounds: &'static [u64],
    /// The number of recorded units per exported unit.
    unit: f64,
    /// Number of values in each bucket, not cumulative.
    counts: Vec<u64>,
    /// The sum of all values.
    sum: u64,
}

#[expect(
    clippy::cast_precision_loss,
    reason = "rounding a number above 2^53 is acceptable"
)]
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
        self.sum = self.sum.wrapping_add(other.sum);
    }

    /// Removes the values of an `earlier` snapshot of the same histogram.
    pub(crate) fn subtract(&mut self, earlier: &Self) {
        for (count, earlier_count) in self.counts.iter_mut().zip(&earlier.counts) {
            *count = count.saturating_sub(*earlier_count);
        }
        self.sum = self.sum.saturating_sub(earlier.sum);
    }

    /// Changes the unit of a snapshot of durations to milliseconds.
    pub(crate) fn in_milliseconds(self) -> Self {
        Self { unit: 1e6, ..self }
    }

    pub(crate) fn sum(&self) -> f64 {
        self.sum as f64 / self.unit
    }

    pub(crate) fn mean(&self) -> f64 {
        self.sum() / self.count().max(1) as f64
    }

    /// Returns each exported bound with the number of values at or below it. The last bound is infinity.
    pub(crate) fn cumulative(&self) -> impl Iterator<Item = (f64, u64)> + '_ {
        let finite = self.exported_bounds.iter().map(|exported| {
            let buckets = self.bounds.partition_point(|bound| bound <= exported);
            (*exported as f64 / self.unit, self.counts[..buckets].iter().sum())
        });
        finite.chain([(f64::INFINITY, self.count())])
    }

    /// Returns a bucket's lower and upper bound. For the overflow bucket, both are its lower bound.
    fn range(&self, bucket: usize) -> (f64, f64) {
        let low = bucket.checked_sub(1).map_or(0, |below| self.bounds[below]);
        let high = self.bounds.get(bucket).copied().unwrap_or(low);
        (low as f64 / self.unit, high as f64 / self.unit)
    }

    /// Estimates the quantile `fraction`, from 0 to 1, by interpolating within its bucket. Returns NaN if there
    /// are no values.
    pub(crate) fn quantile(&self, fraction: f64) -> f64 {
        let mut rank = fraction * self.count() as f64;
        for (bucket, count) in self.counts.iter().enumerate() {
            let count = *count as f64;
            if count > 0.0 && rank <= count {
                let (low, high) = self.range(bucket);
                return low + (high - low) * rank / count;
            }
            rank -= count;
        }
        f64::NAN
    }

    /// Returns `len` values that have the distribution and the mean of the recorded ones, which must not be empty.
    pub(crate) fn representatives(&self, len: u64) -> Vec<f64> {
        let values = (0..len).map(|at| self.quantile((at as f64 + 0.5) / len as f64));
        let values: Vec<_> = values.collect();
        let scale = self.mean() * len as f64 / values.iter().sum::<f64>();
        values.into_iter().map(|value| value * scale).collect()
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
    pub(crate) fn deviation(&self) -> f64 {
        let count = self.count();
        if count == 0 {
            return 0.0;
        }
        let mean = self.mean();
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
        assert_eq!((snapshot.counts[78], snapshot.counts[79]), (1, 1));
        assert_eq!(snapshot.count(), 5);
        assert!((snapshot.sum() - 21.000_020_001).abs() < 1e-9);
        assert_eq!(snapshot.cumulative().last(), Some((f64::INFINITY, 5)));
    }

    #[test]
    fn exported_bounds_are_bucket_bounds() {
        assert!(BOUNDS_NS.is_sorted());
        assert!(EXPORTED_BOUNDS_NS.iter().all(|bound| BOUNDS_NS.contains(bound)));
    }

    #[test]
    fn quantiles_are_within_a_quarter_of_the_value() {
        for micros in (11..10_000_000).step_by(997) {
            let (durations, value) = (DurationHistogram::default(), Duration::from_micros(micros));
            durations.observe(value);
            for fraction in [0.5, 0.99] {
                let ratio = durations.snapshot().quantile(fraction) / value.as_secs_f64();
                assert!((0.75..=1.25).contains(&ratio), "{value:?}: {ratio}");
            }
        }
        assert!(DurationHistogram::default().snapshot().quantile(0.5).is_nan());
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
        assert!((both.sum() - 9004.0).abs() < f64::EPSILON);
        assert_eq!(both.extent(), (0.0, 8192.0));
        assert!(both.deviation() > 0.0);
    }
}
