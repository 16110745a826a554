//! Limits and defaults shared by all crates. The corresponding Consul setting is named where one exists.

use std::ops::RangeInclusive;
use std::time::Duration;

/// Maximum size of a KV value, in bytes (Consul: `kv_max_value_size`).
pub const KV_VALUE_MAX_BYTES: usize = 512 * 1024;
/// Maximum number of operations in a transaction, as in Consul's `/v1/txn` endpoint.
pub const TXN_OPS_MAX: usize = 128;
/// Maximum size of a transaction's request body, in bytes (Consul: `txn_max_req_len`).
pub const TXN_BODY_MAX_BYTES: usize = 512 * 1024;
/// Maximum number of rows in a transaction's results. The state machine enforces this limit, so it must be
/// the same on all servers, or their states would diverge.
pub const TXN_RESULT_ROWS_MAX: usize = 256 * 1024;
/// Maximum total size of the keys and values in a transaction's results, in bytes. This is well above 128
/// reads of the largest value. Like [`TXN_RESULT_ROWS_MAX`], it must be the same on all servers.
pub const TXN_RESULT_BYTES_MAX: usize = 512 * 1024 * 1024;
/// Maximum size of an encoded command, in bytes.
pub const ENTRY_MAX_BYTES: usize = 4 * 1024 * 1024;
/// Upper bound for the configurable size limits, so that one setting cannot let requests exhaust memory. It also ensures
/// that a KV value fits in a Raft log entry.
pub const SIZE_SETTING_MAX_BYTES: usize = ENTRY_MAX_BYTES / 2;
/// Maximum number of bytes that one command may copy from some rows into others, such as a service's tags
/// into each of its checks. Without a limit, this cost would be the product of two sizes that the client
/// chooses. The state machine enforces it too, so it must be the same on all servers.
pub const COPIED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum number of locks of invalidated sessions that one Raft log entry releases, and of tombstones and
/// deletion marks that it changes. `Cleanup` entries handle the rest, so that other writes are applied in between.
/// It must be the same on all servers.
pub const CLEANUP_ROWS_MAX: usize = 4096;
/// A row counts against [`CLEANUP_ROWS_MAX`] once, and once more for each multiple of this many bytes in its
/// key and value, because releasing a lock copies them.
pub const CLEANUP_ROW_BYTES: usize = 4096;
/// Default minimum TTL of a session (Consul: `session_ttl_min`).
pub const SESSION_TTL_MIN: Duration = Duration::from_secs(10);
/// Maximum TTL of a session.
pub const SESSION_TTL_MAX: Duration = Duration::from_secs(86_400);
/// Minimum TTL of a key.
pub const KV_TTL_MIN: Duration = Duration::from_secs(1);
/// Maximum TTL of a key.
pub const KV_TTL_MAX: Duration = Duration::from_secs(366 * 86_400);
/// A session expires after this many TTLs without a renewal, as in Consul.
pub const SESSION_TTL_MULTIPLIER: u32 = 2;
/// Maximum effective lock-delay. A longer value is accepted and returned to clients, but is capped when it
/// takes effect.
pub const LOCK_DELAY_MAX: Duration = Duration::from_secs(60);
/// Lock-delay of a session that does not specify one.
pub const LOCK_DELAY_DEFAULT: Duration = Duration::from_secs(15);
/// Default time for which the tombstone of a deleted key is retained before it may be reaped (`tombstone_ttl`).
pub const TOMBSTONE_TTL: Duration = Duration::from_secs(15 * 60);
/// Coarsest granularity of tombstone garbage collection. Tombstones that expire within the same interval are reaped by
/// one Raft log entry.
pub const TOMBSTONE_BUCKET: Duration = Duration::from_secs(30);
/// Timeout of a blocking query that has no `wait` parameter.
pub const WAIT_DEFAULT: Duration = Duration::from_secs(300);
/// Maximum `wait` of a blocking query.
pub const WAIT_MAX: Duration = Duration::from_secs(600);
/// How long an unused fair lock (etcd-style FIFO lock with a TTL) is remembered after its queue becomes
/// empty.
pub const FAIR_LOCK_NAME_TTL: Duration = Duration::from_secs(24 * 60 * 60);
/// Granularity of the garbage collection of unused fair locks (etcd-style FIFO locks). Locks that expire
/// within the same interval are removed by one Raft log entry.
pub const FAIR_LOCK_NAME_BUCKET: Duration = Duration::from_secs(60 * 60);
/// How long a waiter without a TTL stays in the queue of a fair lock (etcd-style FIFO lock) after a server
/// last reported that its API client is still waiting.
pub const FAIR_LOCK_WAITER_TTL: Duration = Duration::from_secs(60);
/// How long a waiter stays in the queue for a KV lock after a server last reported that its API client is
/// still waiting.
pub const LOCK_WAITER_TTL: Duration = Duration::from_secs(10);
/// Maximum number of retention rules. Like the other limits on rules, it must be the same on all servers.
pub const RETENTION_RULES_MAX: usize = 256;
/// Maximum length of the prefix of a retention rule, in bytes.
pub const RETENTION_PREFIX_MAX_BYTES: usize = 1024;
/// The allowed `MaxAge` of a retention rule, in milliseconds: 1 second to 366 days.
pub const RETENTION_AGE_MS: RangeInclusive<u64> = 1000..=366 * 86_400_000;
/// The allowed `MaxBytes` of a retention rule.
pub const RETENTION_BYTES: RangeInclusive<u64> = 1 << 10..=64 << 30;
/// The `MaxBytes` of a retention rule that does not specify it.
pub const RETENTION_DEFAULT_BYTES: u64 = 64 << 20;
/// The number of bytes that each change counts against `MaxBytes`, in addition to its key and the replaced value.
pub const HISTORY_ROW_BYTES: u64 = 160;
/// Maximum number of keys whose recursive deletion one command records in the history. It exceeds the number that
/// fits in [`RETENTION_DEFAULT_BYTES`].
pub const HISTORY_DELETED_KEYS_MAX: usize = 500_000;

/// Returns the time by which a blocking query may exceed its `wait`. Consul's clients allow for this much.
pub fn wait_jitter_max(wait: Duration) -> Duration {
    wait / 16
}
