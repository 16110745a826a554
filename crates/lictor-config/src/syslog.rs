//! Resolves the syslog settings.

use crate::merged_config::MergedConfig;
use crate::resolve_settings::{Result, invalid};

/// The facility names, indexed by their numbers in RFC 5424. Numbers 12 to 15 have no name.
#[rustfmt::skip]
const FACILITIES: [&str; 24] = [
    "KERN", "USER", "MAIL", "DAEMON", "AUTH", "SYSLOG", "LPR", "NEWS", "UUCP", "CRON", "AUTHPRIV", "FTP", "", "", "", "",
    "LOCAL0", "LOCAL1", "LOCAL2", "LOCAL3", "LOCAL4", "LOCAL5", "LOCAL6", "LOCAL7",
];

/// Returns the number of the configured facility, or `None` if syslog is disabled.
pub(crate) fn facility(merged: &MergedConfig) -> Result<Option<u8>> {
    let (true, Some(name)) = (merged.is_enabled("enable_syslog"), merged.text("syslog_facility")) else {
        return Ok(None);
    };
    match (0..)
        .zip(FACILITIES)
        .find(|(_, known)| known.eq_ignore_ascii_case(name))
    {
        Some((number, _)) => Ok(Some(number)),
        None => invalid(format!(
            "syslog_facility: {name:?} is not a syslog facility such as DAEMON, USER or LOCAL0 to LOCAL7"
        )),
    }
}
