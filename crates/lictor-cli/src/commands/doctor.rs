//! Implements `doctor`, which checks a running cluster or a set of configuration files for insecure settings,
//! expiring credentials and availability risks. Findings are printed in order of severity.

mod cluster;
mod files;

use std::time::{SystemTime, UNIX_EPOCH};

use serde::Serialize;

use super::{Exit, Ui, json};
use crate::args::Output;
use crate::args::init::DoctorArgs;

/// Exit code when there is at least one critical finding or warning.
const FOUND: u8 = 1;
/// Certificates and tokens that expire within this many days are reported.
const SOON_DAYS: i64 = 30;

/// Severity of a finding. The most severe variant sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Severity {
    /// Unauthorized access is possible, or the cluster does not work correctly.
    Critical,
    /// A failure is likely soon, or an attacker with partial access could gain more.
    Warning,
    /// Informational. Does not affect the exit code.
    Note,
}

/// A problem that `doctor` found. The text describes the problem and its remedy.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Finding {
    severity: Severity,
    text: String,
}

/// Findings in the order in which the checks ran.
#[derive(Debug, Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn add(&mut self, severity: Severity, text: impl Into<String>) {
        let text = text.into();
        self.0.push(Finding { severity, text });
    }

    /// Adds a finding if a DER-encoded certificate is unparsable, has expired or expires soon. `now` is Unix
    /// time in seconds.
    fn certificate(&mut self, name: &str, certificate: &[u8], now: i64) {
        let renew = "Renew it with `lictor tls cert create` and reload the agent";
        let Some(end) = lictor_peer::certs::expires_at(certificate) else {
            self.add(Severity::Critical, format!("{name} cannot be parsed. {renew}."));
            return;
        };
        let days = (end - now) / (24 * 60 * 60);
        if end <= now {
            self.add(Severity::Critical, format!("{name} has expired. {renew}."));
        } else if days < SOON_DAYS {
            self.add(
                Severity::Warning,
                format!("{name} expires in {days} days. {renew}."),
            );
        }
    }
}

pub(crate) async fn run(args: DoctorArgs, ui: &mut Ui<'_>) -> Exit {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let Findings(mut found) = if args.places.is_empty() {
        cluster::look(ui.client(&args.client)?, now).await?
    } else {
        files::look(args.places, ui.definitions, now)
    };
    found.sort_by_key(|finding| finding.severity);
    if args.format == Output::Json {
        json(ui, &found)?;
    } else {
        for Finding { severity, text } in &found {
            let word = format!("{severity:?}").to_uppercase();
            ui.line(format_args!("{word:8}  {text}"))?;
        }
        if found.is_empty() {
            ui.line("No problems found.")?;
        }
    }
    let is_well = found.iter().all(|finding| finding.severity == Severity::Note);
    Ok(if is_well { 0 } else { FOUND })
}

#[cfg(test)]
mod tests;
