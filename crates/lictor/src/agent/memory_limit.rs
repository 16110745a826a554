//! Finds the memory that this process may use, and derives the default state quota and cache size from it.

use std::path::Path;

use lictor_config::RuntimeConfig;

/// Memory for everything except the state: queues, caches, RocksDB's memtables and connections.
const OVERHEAD_BYTES: u64 = 256 << 20;

/// Returns the state quota in bytes, or `None` if it is disabled or the memory limit is unknown.
pub(super) fn state_quota(config: &RuntimeConfig) -> Option<u64> {
    match config.limits.state_quota_bytes {
        Some(0) => None,
        Some(bytes) => Some(bytes),
        None => memory_limit(&|path| std::fs::read_to_string(path).ok()).map(default_quota),
    }
}

/// Returns the capacity of the cache for large values in bytes.
#[cfg(feature = "durable")]
pub(super) fn value_cache_bytes(config: &RuntimeConfig) -> usize {
    const DEFAULT_MAX_BYTES: usize = 256 << 20;
    let memory_bytes = memory_limit(&|path| std::fs::read_to_string(path).ok());
    let memory_bytes = memory_bytes
        .and_then(|bytes| usize::try_from(bytes).ok())
        .unwrap_or(usize::MAX);
    match config.storage.value_cache_bytes {
        // RocksDB aborts the process if it cannot map the table of a cache that is far too large.
        Some(bytes) => bytes.min(memory_bytes),
        None => DEFAULT_MAX_BYTES.min(memory_bytes / 8),
    }
}

/// Leaves space for two copies of the state, which a restore or a Raft snapshot needs. A small limit still
/// gets a usable quota, because a small state causes less overhead.
fn default_quota(memory_bytes: u64) -> u64 {
    (memory_bytes.saturating_sub(OVERHEAD_BYTES) / 2).max(memory_bytes / 8)
}

/// Returns the lowest of the machine's memory and the limits of this process's cgroup and its ancestors.
/// `read` returns the contents of a file.
fn memory_limit(read: &dyn Fn(&Path) -> Option<String>) -> Option<u64> {
    let meminfo = read(Path::new("/proc/meminfo")).unwrap_or_default();
    let total_kib = meminfo.lines().find_map(|line| {
        let kib = line.strip_prefix("MemTotal:")?.strip_suffix("kB")?;
        kib.trim().parse::<u64>().ok()
    });
    let mut limits = Vec::from_iter(total_kib.map(|kib| kib * 1024));
    // Each line is `hierarchy:controllers:path`. The line for cgroup v2 lists no controllers.
    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let Some((controllers, path)) = line.split_once(':').and_then(|(_, rest)| rest.split_once(":/"))
        else {
            continue;
        };
        let (mount, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        // A container may have its own cgroup mounted as the root, so that only the last ancestor exists. A
        // cgroup without a limit has `max` or a huge number in the file.
        let files = Path::new(path)
            .ancestors()
            .map(|dir| Path::new(mount).join(dir).join(file));
        limits.extend(files.filter_map(|file| read(&file)?.trim().parse::<u64>().ok()));
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMINFO: (&str, &str) = ("/proc/meminfo", "MemTotal:        8000 kB\nMemFree:  1 kB\n");

    fn limit_with(files: &[(&str, &str)]) -> Option<u64> {
        memory_limit(&|path| {
            let found = files.iter().find(|(name, _)| Path::new(name) == path);
            found.map(|(_, text)| (*text).to_owned())
        })
    }

    #[test]
    fn limit_of_an_ancestor_cgroup_applies() {
        let files = [
            MEMINFO,
            ("/proc/self/cgroup", "0::/system.slice/lictor.service\n"),
            ("/sys/fs/cgroup/system.slice/lictor.service/memory.max", "max\n"),
            ("/sys/fs/cgroup/system.slice/memory.max", "4096\n"),
        ];

        assert_eq!(limit_with(&files), Some(4096));
    }

    #[test]
    fn cgroup_v1_limit_is_found_at_the_root_of_a_container() {
        let files = [
            MEMINFO,
            (
                "/proc/self/cgroup",
                "5:cpu,cpuacct:/docker/1\n4:memory:/docker/1\n0::/\n",
            ),
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "8192\n"),
        ];

        assert_eq!(limit_with(&files), Some(8192));
    }

    #[test]
    fn memory_of_the_machine_applies_without_a_lower_cgroup_limit() {
        let files = [
            MEMINFO,
            ("/proc/self/cgroup", "4:memory:/\n"),
            (
                "/sys/fs/cgroup/memory/memory.limit_in_bytes",
                "9223372036854771712\n",
            ),
        ];

        assert_eq!(limit_with(&files), Some(8000 * 1024));
        assert_eq!(limit_with(&[]), None);
    }

    #[test]
    fn default_quota_matches_the_manual() {
        let quotas_mib = [256, 512, 1024, 4096].map(|mib: u64| default_quota(mib << 20) >> 20);

        assert_eq!(quotas_mib, [32, 128, 384, 1920]);
    }
}
