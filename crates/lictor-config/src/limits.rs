//! Resolves the `limits` block, and the limits and timeouts outside it.

use std::time::Duration;

use lictor_proto::limits;
use lictor_proto::settings::{RateLimitMode, RequestLimits};

use crate::merged_config::MergedConfig;
use crate::resolve_settings::{Result, VALUE_MAX_BYTES, invalid};
use crate::runtime_config::Limits;

/// Upper bound for `limits.txn_max_ops`. All operations of a transaction are applied in one step, so a larger
/// transaction would delay other writes for too long.
const TXN_OPS_MAX: usize = 8192;

pub(crate) fn resolve(merged: &MergedConfig) -> Result<Limits> {
    let or = |value: Duration, default| if value.is_zero() { default } else { value };
    let session_ttl_min = or(merged.duration("session_ttl_min")?, limits::SESSION_TTL_MIN);
    if session_ttl_min > limits::SESSION_TTL_MAX {
        return invalid("session_ttl_min: must not exceed the maximum session TTL of 24h");
    }
    // In Consul, an `https_handshake_timeout` of 0 disables the timeout. Lictor bounds every wait, so it uses
    // 60 seconds instead.
    let https_handshake_timeout = or(
        merged.duration("limits.https_handshake_timeout")?,
        Duration::from_secs(60),
    );
    let bytes = |name| merged.number(name, (1, VALUE_MAX_BYTES));
    let kv_max_value_size = bytes("limits.kv_max_value_size")?;
    let conns = merged.int("limits.http_max_conns_per_client").unwrap_or_default();
    Ok(Limits {
        // As in Consul, zero or a negative value means no limit.
        http_max_conns_per_client: usize::try_from(conns).unwrap_or(0),
        request_limits: RequestLimits {
            mode: request_mode(merged)?,
            read_rate: merged.rate("limits.request_limits.read_rate"),
            write_rate: merged.rate("limits.request_limits.write_rate"),
            rpc_rate: merged.rate("limits.rpc_rate").filter(|rate| *rate > 0.0),
            rpc_max_burst: match merged.int("limits.rpc_max_burst") {
                Some(burst @ 1..) => u32::try_from(burst).unwrap_or(u32::MAX),
                _ => 1000,
            },
        },
        https_handshake_timeout,
        kv_max_value_size,
        txn_max_ops: merged.number("limits.txn_max_ops", (1, TXN_OPS_MAX))?,
        txn_max_req_len: match merged.int("limits.txn_max_req_len") {
            None => limits::TXN_BODY_MAX_BYTES.max(kv_max_value_size),
            Some(_) => bytes("limits.txn_max_req_len")?,
        },
        leave_drain_time: merged.duration("performance.leave_drain_time")?,
        max_header_bytes: match merged.int("http_config.max_header_bytes") {
            None | Some(..=0) => None,
            Some(_) => Some(merged.number("http_config.max_header_bytes", (1024, 1 << 20))?),
        },
        state_quota_bytes: merged
            .int("limits.state_quota_bytes")
            .map(|bytes| u64::try_from(bytes).unwrap_or(0)),
        value_quota_bytes: merged
            .int("limits.value_quota_bytes")
            .and_then(|bytes| u64::try_from(bytes).ok())
            .filter(|bytes| *bytes > 0),
        session_ttl_min,
        tombstone_ttl: or(merged.duration("tombstone_ttl")?, limits::TOMBSTONE_TTL),
        default_query_time: merged.duration("default_query_time")?,
        max_query_time: merged.duration("max_query_time")?,
        check_output_max_size: bytes("check_output_max_size")?,
        check_update_interval: merged.duration("check_update_interval")?,
    })
}

fn request_mode(merged: &MergedConfig) -> Result<RateLimitMode> {
    const NAME: &str = "limits.request_limits.mode";
    match merged.text(NAME).unwrap_or_default() {
        "disabled" => Ok(RateLimitMode::Disabled),
        "permissive" => Ok(RateLimitMode::Permissive),
        "enforcing" => Ok(RateLimitMode::Enforcing),
        other => invalid(format!(
            "{NAME}: {other:?} is not one of disabled, permissive, enforcing"
        )),
    }
}
