//! Parses durations in Go's syntax, which Consul's files and flags use: `10s`, `1h30m`, `1.5h`.

use std::time::Duration;

use lictor_proto::go_compat;

/// A string is not a valid duration. The message includes the string and examples of valid ones.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", invalid_duration_message(.0))]
pub struct ParseDurationError(String);

/// Parses a duration. Negative durations are rejected, because no setting allows them.
pub fn parse_duration(text: &str) -> Result<Duration, ParseDurationError> {
    go_compat::parse_duration(text)
        .ok()
        .and_then(|nanos| u64::try_from(nanos).ok())
        .map(Duration::from_nanos)
        .ok_or_else(|| ParseDurationError(text.to_owned()))
}

/// Returns the error message for an invalid duration.
pub(crate) fn invalid_duration_message(text: &str) -> String {
    format!("{text:?} is not a valid duration (examples: 10s, 1m30s, 1.5h)")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn go_durations_are_parsed() {
        for (text, ms) in [
            ("10s", 10_000),
            ("1m30s", 90_000),
            ("1.5h", 5_400_000),
            ("250ms", 250),
            ("0", 0),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
    }

    #[test]
    fn invalid_durations_are_rejected() {
        for text in [
            "",
            "10",
            "s",
            "10x",
            "-1s",
            "1..5s",
            "1e400h",
            "99999999999999999999h",
        ] {
            let error = parse_duration(text).expect_err(text).to_string();
            assert!(error.contains("is not a valid duration"), "{error}");
        }
    }
}
