//! `doctor`: what is open, expired, readable by others or about to run out, worst first. Of a running cluster, or of
//! configuration files before they are used.

mod cluster;
mod files;

use std::time::{SystemTime, UNIX_EPOCH};

use serde::Serialize;

use super::{Exit, Ui, json};
use crate::args::Output;
use crate::args::init::DoctorArgs;

/// The exit code when something is to be done.
const FOUND: u8 = 1;
/// What ends within this time is told of.
const SOON_DAYS: i64 = 30;

/// How bad it is, the worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Severity {
    /// Strangers can get in, or it does not work.
    Critical,
    /// It will not work soon, or help strangers who got halfway.
    Warning,
    /// Good to know; the exit code is 0.
    Note,
}

/// One sentence on what is wrong, and one on what to do.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Finding {
    severity: Severity,
    text: String,
}

/// What was found, in the order in which it was looked for.
#[derive(Debug, Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn add(&mut self, severity: Severity, text: impl Into<String>) {
        let text = text.into();
        self.0.push(Finding { severity, text });
    }

    /// Tells of a certificate (DER) that has ended or soon will.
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
