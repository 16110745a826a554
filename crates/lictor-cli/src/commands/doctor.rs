//! Implements `doctor`, which checks a running cluster or a set of configuration files for insecure settings,
//! expiring credentials and availability risks. Findings are printed in order of severity.

mod cluster_checks;
mod config_file_checks;
mod datacenter_checks;
mod member_checks;
mod repair_checks;
mod value_checks;

use std::time::{SystemTime, UNIX_EPOCH};

use lictor_peer::Weakness;
use serde::Serialize;

use super::{ExitCodeResult, Ui, other_datacenter, print_json};
use crate::args::OutputFormat;
use crate::args::init::DoctorArgs;

/// Exit code when there is at least one critical finding or warning.
const EXIT_PROBLEMS_FOUND: u8 = 1;
/// Certificates and tokens that expire within this many days are reported.
const EXPIRY_WARNING_DAYS: i64 = 30;
/// Maximum number of members that one finding names.
const NAMES_MAX: usize = 5;
const RENEWAL_REMEDY: &str = "Renew it with `lictor tls cert create` and reload the agent";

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

impl Severity {
    fn of(weakness: Weakness) -> Self {
        match weakness {
            Weakness::Anyone => Self::Critical,
            // A cluster key alone is a supported way to secure a cluster.
            Weakness::KeyHolders => Self::Note,
            _ => Self::Warning,
        }
    }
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
    fn check_certificate(&mut self, name: &str, certificate: &[u8], now: i64) {
        let problem = match lictor_peer::certs::expires_at(certificate) {
            Some(expires_at) => expiry_problem(expires_at, now),
            None => Some((Severity::Critical, "cannot be parsed".to_owned())),
        };
        if let Some((severity, problem)) = problem {
            self.add(severity, format!("{name} {problem}. {RENEWAL_REMEDY}."));
        }
    }
}

/// Joins the names of members for a finding, and counts those beyond [`NAMES_MAX`].
fn list_names(names: &[&str]) -> String {
    let listed = names[..names.len().min(NAMES_MAX)].join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

/// Describes a certificate that has expired or expires soon. Times are Unix time in seconds.
fn expiry_problem(expires_at: i64, now: i64) -> Option<(Severity, String)> {
    let days = expires_at.saturating_sub(now) / (24 * 60 * 60);
    if expires_at <= now {
        return Some((Severity::Critical, "has expired".to_owned()));
    }
    (days < EXPIRY_WARNING_DAYS).then(|| (Severity::Warning, format!("expires in {days} days")))
}

pub(crate) async fn run(args: DoctorArgs, ui: &mut Ui<'_>) -> ExitCodeResult {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let Findings(mut findings) = if args.paths.is_empty() {
        let client = ui.client(&args.client)?;
        let remote = other_datacenter(&client, &args.client).await?;
        cluster_checks::run_checks(client, remote, now).await?
    } else {
        config_file_checks::run_checks(args.paths, ui.definitions, now)
    };
    findings.sort_by_key(|finding| finding.severity);
    if args.format == OutputFormat::Json {
        print_json(ui, &findings)?;
    } else {
        for Finding { severity, text } in &findings {
            let label = format!("{severity:?}").to_uppercase();
            ui.line(format_args!("{label:8}  {text}"))?;
        }
        if findings.is_empty() {
            ui.line("No problems found.")?;
        }
    }
    let is_healthy = findings.iter().all(|finding| finding.severity == Severity::Note);
    Ok(if is_healthy { 0 } else { EXIT_PROBLEMS_FOUND })
}

#[cfg(test)]
mod tests;
