//! Durations and sizes in the flags that Consul does not have.

use std::time::Duration;

use bytesize::ByteSize;
use lictor_proto::go_compat;

/// Parses a Go duration that may start with a number of days, such as `90s`, `7d` or `1d12h`. A day has 24 hours.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let go_duration = |text: &str| lictor_config::parse_duration(text).ok();
    let duration = match text.split_once('d') {
        None => go_duration(text),
        Some((days, rest)) => {
            let is_number = days.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
            let days = go_duration(&format!("{days}h")).filter(|_| is_number);
            let rest = go_duration(if rest.is_empty() { "0" } else { rest });
            days.zip(rest).map(|(days, rest)| days * 24 + rest)
        }
    };
    duration
        .filter(|duration| i64::try_from(duration.as_nanos()).is_ok())
        .ok_or_else(|| format!("{text:?} is not a valid duration (examples: 90s, 1h30m, 7d)"))
}

/// Formats a duration as the HTTP API expects it, such as `168h0m0s`.
pub(crate) fn format_duration(duration: Duration) -> String {
    go_compat::format_duration(duration.as_nanos().try_into().unwrap_or(i64::MAX))
}

/// Parses a number of bytes with an optional unit, such as `4096`, `1GiB` or `500MB`.
pub(crate) fn parse_size(text: &str) -> Result<ByteSize, &'static str> {
    text.parse()
        .or(Err("expected a size such as 4096, 64MiB or 1GiB"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_may_start_with_days() {
        for (text, secs) in [
            ("0", 0),
            ("90s", 90),
            ("7d", 604_800),
            ("1d12h", 129_600),
            ("0.5d", 43_200),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs(secs)), "{text}");
        }
        for text in [
            "", "d", "7", "-1d", "1d-1h", "1h1d", "1d1d", "7days", "1w", "200000d",
        ] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_may_have_a_unit() {
        for (text, bytes) in [
            ("4096", 4096),
            ("1GiB", 1 << 30),
            ("1.5MiB", 3 << 19),
            ("2kB", 2000),
        ] {
            assert_eq!(parse_size(text), Ok(ByteSize(bytes)), "{text}");
        }
        for text in ["", "GiB", "-1", "1 apple"] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }
}
