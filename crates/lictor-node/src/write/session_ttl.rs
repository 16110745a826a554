//! Validates session TTLs. The minimum TTL comes from the leader's configuration and is replicated to all
//! servers.

use std::time::Duration;

use lictor_core::ProposeError;
use lictor_proto::go_compat;
use lictor_proto::limits::SESSION_TTL_MAX;
use lictor_proto::v1::SessionRow;

/// Rejects, with Consul's error text, a TTL that is neither 0 nor between `min_ttl` and 24 hours.
pub(crate) fn check(row: &SessionRow, min_ttl: Duration) -> Result<(), ProposeError> {
    if row.ttl.is_empty() {
        return Ok(());
    }
    let nanos = |duration: Duration| i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX);
    let ttl = go_compat::parse_duration(&row.ttl)
        .map_err(|why| ProposeError::Refused(format!("Session TTL '{}' invalid: {why}", row.ttl)))?;
    if ttl == 0 || (nanos(min_ttl)..=nanos(SESSION_TTL_MAX)).contains(&ttl) {
        return Ok(());
    }
    Err(ProposeError::Refused(format!(
        "Invalid Session TTL '{ttl}', must be between [{}={}]",
        go_compat::format_duration(nanos(min_ttl)),
        go_compat::format_duration(nanos(SESSION_TTL_MAX)),
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_ttl(ttl: &str) -> Result<(), String> {
        let row = SessionRow {
            ttl: ttl.to_owned(),
            ..SessionRow::default()
        };
        check(&row, Duration::from_secs(10)).map_err(|error| error.to_string())
    }

    #[test]
    fn ttl_must_be_zero_or_between_minimum_and_one_day() {
        for ttl in ["", "0", "0s", "10s", "24h", "1m30s"] {
            assert_eq!(check_ttl(ttl), Ok(()), "{ttl}");
        }
        let range = |ttl: &str| {
            Err(format!(
                "Invalid Session TTL '{ttl}', must be between [10s=24h0m0s]"
            ))
        };
        assert_eq!(check_ttl("9s"), range("9000000000"));
        assert_eq!(check_ttl("-10s"), range("-10000000000"));
        assert_eq!(check_ttl("25h"), range("90000000000000"));
    }
}
