//! `doctor` checks of the values that a server keeps on disk, based on its metrics.

use super::Findings;
use super::Severity::{Note, Warning};

/// Garbage is reported if it exceeds both the live values and this size. A server normally frees it much earlier.
const GARBAGE_WARNING_BYTES: u64 = 256 << 20;
/// A hit rate below this percentage is reported if the cache is full.
const HIT_RATE_WARNING_PERCENT: u64 = 50;
/// The number of reads from which the hit rate is meaningful.
const READS_MIN: u64 = 10_000;

/// Checks the server that `server` names. `metrics` is in Prometheus's text format.
pub(super) fn run_checks(server: &str, metrics: &str, findings: &mut Findings) {
    let metric = |name: &str| {
        let value = |line: &str| {
            line.strip_prefix("lictor_values_")?
                .strip_prefix(name)?
                .trim()
                .parse()
                .ok()
        };
        metrics.lines().find_map(value).unwrap_or(0_u64)
    };
    let (live, garbage, errors) = (
        metric("live_bytes"),
        metric("garbage_bytes"),
        metric("read_errors_total"),
    );
    if errors > 0 {
        let text = format!(
            "Server {server} has failed to read {errors} values from disk since it started. Check its log, its disk \
             and its open file limit."
        );
        findings.add(Warning, text);
    }
    if garbage > live.max(GARBAGE_WARNING_BYTES) {
        let text = format!(
            "Server {server} has not yet freed {} of deleted values. If this persists, check its log and free some \
             disk space, which it needs to rewrite its files.",
            mib(garbage)
        );
        findings.add(Warning, text);
    }
    let hits = metric("cache_hits_total");
    let reads = hits.saturating_add(metric("cache_misses_total"));
    let percent = hits.saturating_mul(100).checked_div(reads);
    let (cached, capacity) = (metric("cache_bytes"), metric("cache_capacity_bytes"));
    if let Some(percent @ ..HIT_RATE_WARNING_PERCENT) = percent
        && reads >= READS_MIN
        && cached >= capacity / 4 * 3
    {
        let text = format!(
            "The value cache of server {server} is full and serves only {percent}% of the reads. Raise \
             storage.value_cache_bytes, which is {}.",
            mib(capacity)
        );
        findings.add(Warning, text);
    }
    if live > 0 || garbage > 0 {
        let rate = percent.map(|percent| format!(" Its cache hit rate is {percent}%."));
        let text = format!(
            "Server {server} has {} of large values and {} of garbage on disk.{}",
            mib(live),
            mib(garbage),
            rate.unwrap_or_default()
        );
        findings.add(Note, text);
    }
}

fn mib(bytes: u64) -> String {
    let tenths = bytes.saturating_mul(10) >> 20;
    format!("{}.{} MiB", tenths / 10, tenths % 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(metrics: &[(&str, u64)]) -> Vec<String> {
        let lines = metrics
            .iter()
            .map(|(name, value)| format!("lictor_values_{name} {value}"));
        let mut findings = Findings::default();
        run_checks("s", &lines.collect::<Vec<_>>().join("\n"), &mut findings);
        let lines = findings
            .0
            .iter()
            .map(|it| format!("{:?} {}", it.severity, it.text));
        lines.collect()
    }

    #[test]
    fn healthy_store_is_only_described() {
        assert_eq!(check(&[("live_bytes", 0)]), [""; 0]);
        let metrics = [
            ("live_bytes", 3 << 19),
            ("cache_hits_total", 1),
            ("cache_misses_total", 3),
        ];
        assert_eq!(
            check(&metrics),
            [
                "Note Server s has 1.5 MiB of large values and 0.0 MiB of garbage on disk. Its cache hit rate is 25%."
            ]
        );
    }

    #[test]
    fn errors_garbage_and_a_full_cache_that_misses_are_reported() {
        assert!(check(&[("read_errors_total", 2)])[0].starts_with("Warning"));
        assert!(check(&[("garbage_bytes", 1 << 30)])[0].starts_with("Warning"));
        assert_eq!(
            check(&[("garbage_bytes", 1 << 30), ("live_bytes", 4 << 30)]).len(),
            1
        );
        let missing = |cached| {
            [
                ("cache_misses_total", READS_MIN),
                ("cache_capacity_bytes", 100),
                ("cache_bytes", cached),
            ]
        };
        assert!(check(&missing(99))[0].contains("Raise storage.value_cache_bytes"));
        assert_eq!(check(&missing(10)), [""; 0]);
    }
}
