//! Process metrics read from `/proc`, under the names that Prometheus client libraries use.

use lictor_telemetry::{MetricKind, MetricsEncoder};

/// Linux's `USER_HZ`, the fixed unit of times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

/// Resource usage of this process. A value that cannot be read is 0.
#[derive(Debug, Default)]
pub(crate) struct ProcessStats {
    pub(crate) resident_bytes: u64,
    virtual_bytes: u64,
    threads: u64,
    open_files: u64,
    open_files_max: u64,
    cpu_seconds: f64,
    started: f64,
}

impl ProcessStats {
    /// Reads the current values from `/proc`. Performs blocking file I/O.
    pub(crate) fn read() -> Self {
        let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let status = read("/proc/self/status");
        let threads = status.lines().find_map(|line| line.strip_prefix("Threads:"));
        let limits = read("/proc/self/limits");
        let files = limits
            .lines()
            .find_map(|line| line.strip_prefix("Max open files"));
        let (cpu_seconds, since_boot) = parse_times(&read("/proc/self/stat"));
        let boot = read("/proc/stat");
        let boot = boot.lines().find_map(|line| line.strip_prefix("btime "));
        let boot: f64 = boot.and_then(|boot| boot.trim().parse().ok()).unwrap_or_default();
        Self {
            resident_bytes: parse_kib(&status, "VmRSS") * 1024,
            virtual_bytes: parse_kib(&status, "VmSize") * 1024,
            threads: threads
                .and_then(|count| count.trim().parse().ok())
                .unwrap_or_default(),
            open_files: std::fs::read_dir("/proc/self/fd").map_or(0, |files| files.count() as u64),
            open_files_max: files
                .and_then(|line| line.split_whitespace().next()?.parse().ok())
                .unwrap_or_default(),
            cpu_seconds,
            started: boot + since_boot,
        }
    }

    /// Adds the `process_*` metrics.
    pub(crate) fn add_to(&self, encoder: &mut MetricsEncoder) {
        let help = "Total user and system CPU time of the process, in seconds.";
        let cpu = encoder.family(MetricKind::Counter, "process_cpu_seconds_total", help);
        cpu.number(&[], self.cpu_seconds);
        encoder.gauge(
            "process_resident_memory_bytes",
            "Resident memory size of the process, in bytes.",
            self.resident_bytes,
        );
        encoder.gauge(
            "process_virtual_memory_bytes",
            "Virtual memory size of the process, in bytes.",
            self.virtual_bytes,
        );
        encoder.gauge(
            "process_open_fds",
            "Number of open file descriptors.",
            self.open_files,
        );
        encoder.gauge(
            "process_max_fds",
            "Maximum number of open file descriptors.",
            self.open_files_max,
        );
        encoder.gauge(
            "process_threads",
            "Number of OS threads in the process.",
            self.threads,
        );
        let help = "Start time of the process, in seconds since the Unix epoch.";
        let started = encoder.family(MetricKind::Gauge, "process_start_time_seconds", help);
        started.number(&[], self.started);
    }
}

/// Parses `/proc/self/stat`. Returns the CPU time and the process start time relative to system boot, both in
/// seconds.
fn parse_times(stat: &str) -> (f64, f64) {
    // The command name may contain any character, but it ends at the last parenthesis.
    let fields = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    let fields: Vec<&str> = fields.split_whitespace().collect();
    let ticks = |at: usize| {
        fields
            .get(at)
            .and_then(|field| field.parse::<f64>().ok())
            .unwrap_or_default()
    };
    (
        (ticks(11) + ticks(12)) / TICKS_PER_SECOND,
        ticks(19) / TICKS_PER_SECOND,
    )
}

/// Returns the value in KiB of a line of `/proc`, such as `MemTotal:  16384 kB`, or 0 if the line is missing.
pub fn parse_kib(text: &str, name: &str) -> u64 {
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse().ok());
    kib.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_parsed_after_any_command_name() {
        let stat = "7 (a) b) S 1 7 7 0 -1 0 0 0 0 0 150 50 0 0 20 0 4 0 1234 0 0";

        assert_eq!(parse_times(stat), (2.0, 12.34));
        assert_eq!(parse_times(""), (0.0, 0.0));
    }

    #[test]
    fn reads_memory_threads_and_open_files() {
        let process = ProcessStats::read();

        assert!(process.resident_bytes > 1 << 20 && process.virtual_bytes >= process.resident_bytes);
        assert!(process.threads >= 1 && process.open_files >= 3 && process.open_files_max >= 3);
        assert!(process.started > 1e9);
    }
}
