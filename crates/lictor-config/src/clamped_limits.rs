//! Adjusts limits that Consul accepts but that are outside the range that Lictor supports. Such a value is
//! usually a precaution that no request reaches, so it must not prevent the agent from starting.

use std::time::Duration;

use serde_json::{Map, Value};

use crate::merged_config::MergedConfig;
use crate::resolve_settings::{Result, VALUE_MAX_BYTES};

/// The keys with the smallest and largest positive value that Lictor supports.
const RANGES: [(&str, usize, usize); 4] = [
    ("check_output_max_size", 1, VALUE_MAX_BYTES),
    ("http_config.max_header_bytes", 1024, 1 << 20),
    ("limits.kv_max_value_size", 1, VALUE_MAX_BYTES),
    ("limits.txn_max_req_len", 1, VALUE_MAX_BYTES),
];

/// Replaces each unsupported limit in `merged` with the nearest supported one, and adds a warning for it.
pub(crate) fn clamp(merged: &mut Map<String, Value>, warnings: &mut Vec<String>) {
    for (name, min, max) in RANGES {
        let slot = match name.split_once('.') {
            Some((block, key)) => merged.get_mut(block).and_then(|block| block.get_mut(key)),
            None => merged.get_mut(name),
        };
        let Some(slot) = slot else { continue };
        let Some(value @ 1..) = slot.as_u64() else {
            continue;
        };
        let supported = value.clamp(min as u64, max as u64);
        if supported != value {
            warnings.push(format!(
                "{name}: {value} is outside the supported range; using {supported}"
            ));
            *slot = supported.into();
        }
    }
    // As in Consul, a negative number of attempts means no limit.
    if merged
        .get("retry_max")
        .and_then(Value::as_i64)
        .is_some_and(i64::is_negative)
    {
        merged.remove("retry_max");
    }
}

/// Returns `performance.rpc_hold_timeout`. It has a minimum, because it also bounds a follower's request for the read index.
pub(crate) fn rpc_hold_timeout(merged: &MergedConfig, warnings: &mut Vec<String>) -> Result<Duration> {
    const KEY: &str = "performance.rpc_hold_timeout";
    const MIN: Duration = Duration::from_secs(1);
    let timeout = merged.duration(KEY)?;
    if timeout < MIN {
        warnings.push(format!(
            "{KEY}: {timeout:?} is outside the supported range; using {MIN:?}"
        ));
    }
    Ok(timeout.max(MIN))
}
