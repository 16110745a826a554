//! Implements `debug`, which captures diagnostic data over a period of time into a directory or an archive.
//!
//! ```text
//! agent.json, host.json, members.json, raft.json   captured once, at the start
//! metrics.json                                     one line per interval
//! metrics-N.prom                                   metrics in Prometheus text format, one file per interval
//! consul.log                                       the agent's log stream at TRACE level
//! index.json                                       capture settings, targets, and targets that failed
//! ```

mod bundle;

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use lictor_client::{ApiRequest, Client, ClientError};
use lictor_proto::go_compat;
use serde::Deserialize;
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::signals::ShutdownSignals;
use super::{CommandError, CommandResult, Ui, query_failed};
use crate::args::agent_admin::DebugArgs;
use bundle::Bundle;

const DURATION_MIN: Duration = Duration::from_secs(10);
const INTERVAL_MIN: Duration = Duration::from_secs(5);

/// The kinds of data that `-capture` can select, each with its API path if a single request fetches it.
const TARGETS: [(&str, Option<&str>); 6] = [
    ("metrics", None),
    ("logs", None),
    ("host", Some("agent/host")),
    ("agent", Some("agent/self")),
    ("members", Some("agent/members")),
    ("raft", Some("operator/raft/configuration")),
];
/// The `-capture` value with which Consul collects Go runtime profiles. Accepted for compatibility and
/// ignored.
const PPROF: &str = "pprof";

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AgentSelf {
    config: AgentSelfConfig,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AgentSelfConfig {
    version: String,
}

pub(crate) async fn run(args: DebugArgs, ui: &mut Ui<'_>) -> CommandResult {
    let targets = validate_args(&args).map_err(|reason| CommandError(format!("==> {reason}")))?;
    let client = ui.single_client(&args.client).await?;
    let agent_info: AgentSelf = client
        .fetch(ApiRequest::get("agent/self"))
        .await
        .map_err(query_failed)?;
    let archive = args.archive.unwrap_or(true);
    let dir = args.output.unwrap_or_else(default_output_dir);
    let mut signals = ShutdownSignals::new()?;
    let mut bundle = Bundle::create(dir, archive).map_err(bundle_failure)?;
    let format_duration =
        |duration: Duration| go_compat::format_duration(duration.as_nanos().try_into().unwrap_or(i64::MAX));
    let (interval, duration) = (format_duration(args.interval), format_duration(args.duration));
    ui.flush_line(format_args!(
        "==> Starting debugger and capturing static information...\n     \
         Agent Version: '{}'\n          Interval: '{interval}'\n          Duration: '{duration}'\n            \
         Output: '{}'\n           Capture: '{}'",
        agent_info.config.version,
        bundle.output_path().display(),
        targets.join(", ")
    ))?;
    capture_static(&client, &targets, &mut bundle, ui).await?;
    let has_dynamic_targets = targets.contains(&"metrics") || targets.contains(&"logs");
    if has_dynamic_targets {
        let capture = DynamicCapture {
            metrics: targets.contains(&"metrics"),
            logs: targets.contains(&"logs"),
            interval: args.interval,
            duration: args.duration,
        };
        capture.run(&client, &mut bundle, &mut signals, ui).await?;
    }
    let index = json!({
        "Version": 1,
        "AgentVersion": agent_info.config.version,
        "Interval": interval,
        "Duration": duration,
        "Targets": targets,
        "Missing": bundle.missing(),
    });
    bundle
        .write("index.json", &pretty(&index))
        .map_err(bundle_failure)?;
    let saved = bundle.finish().map_err(bundle_failure)?;
    ui.line(format_args!("    Saved debug archive: {}", saved.display()))?;
    Ok(())
}

/// Validates the flags and returns the kinds of data that `-capture` selects.
fn validate_args(args: &DebugArgs) -> Result<Vec<&'static str>, String> {
    if !args.rest.is_empty() {
        return Err("debug: Too many arguments provided, expected 0".to_owned());
    }
    let invalid = |reason: String| Err(format!("Capture validation failed: {reason}"));
    if args.duration < DURATION_MIN {
        return invalid(format!(
            "duration must be longer than {}s",
            DURATION_MIN.as_secs()
        ));
    }
    if args.interval < INTERVAL_MIN {
        return invalid(format!(
            "interval must be longer than {}s",
            INTERVAL_MIN.as_secs()
        ));
    }
    if args.duration < args.interval {
        return invalid("duration must be longer than interval".to_owned());
    }
    let all = TARGETS.iter().map(|(name, _)| *name);
    if let Some(unknown) = args
        .capture
        .iter()
        .find(|requested| *requested != PPROF && !all.clone().any(|name| name == **requested))
    {
        return invalid(format!("target not found: {unknown}"));
    }
    let is_selected =
        |name: &&str| args.capture.is_empty() || args.capture.iter().any(|wanted| wanted == name);
    Ok(all.filter(is_selected).collect())
}

fn default_output_dir() -> PathBuf {
    let now = OffsetDateTime::from(SystemTime::now()).truncate_to_second();
    // Some file systems and tools do not accept colons in file names.
    let now = now.format(&Rfc3339).unwrap_or_default().replace(':', "-");
    PathBuf::from(format!("lictor-debug-{now}"))
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "passed to `map_err`, which provides the error by value"
)]
fn bundle_failure(error: bundle::BundleError) -> CommandError {
    CommandError(format!("==> {error}"))
}

fn pretty(value: &Value) -> Vec<u8> {
    format!("{value:#}\n").into_bytes()
}

async fn capture_static(
    client: &Client,
    targets: &[&str],
    bundle: &mut Bundle,
    ui: &mut Ui<'_>,
) -> CommandResult {
    for (name, path) in TARGETS {
        let Some(path) = path.filter(|_| targets.contains(&name)) else {
            continue;
        };
        match client.fetch::<Value>(ApiRequest::get(path)).await {
            Ok(value) => bundle
                .write(&format!("{name}.json"), &pretty(&value))
                .map_err(bundle_failure)?,
            Err(error) => report_capture_failure(name, &error, bundle, ui)?,
        }
    }
    Ok(())
}

/// Prints a warning and records in the debug bundle that `name` could not be captured, so that the rest of
/// the capture can continue.
fn report_capture_failure(
    name: &str,
    error: &ClientError,
    bundle: &mut Bundle,
    ui: &mut Ui<'_>,
) -> CommandResult {
    ui.warn(format_args!("==> Failed to capture {name}: {error}"))?;
    bundle.record_missing(name, error.to_string());
    Ok(())
}

/// Settings for capturing the data that changes over time: metrics and logs.
struct DynamicCapture {
    metrics: bool,
    logs: bool,
    interval: Duration,
    duration: Duration,
}

impl DynamicCapture {
    /// Captures until the duration elapses or the process receives a shutdown signal.
    async fn run(
        &self,
        client: &Client,
        bundle: &mut Bundle,
        signals: &mut ShutdownSignals,
        ui: &mut Ui<'_>,
    ) -> CommandResult {
        let started = Instant::now();
        let mut ticks = interval_at(started, self.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let end = tokio::time::sleep_until(started + self.duration);
        tokio::pin!(end);
        let mut log = None;
        if self.logs {
            let request = ApiRequest::get("agent/monitor").with("loglevel", "TRACE");
            match client.clone().stream(request).await {
                Ok(stream) => log = Some(stream),
                Err(error) => report_capture_failure("logs", &error, bundle, ui)?,
            }
        }
        let mut sample = 0;
        loop {
            let chunk = async {
                match &mut log {
                    Some(log) => log.next().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                chunk = chunk => match chunk {
                    Ok(Some(chunk)) => bundle.append("consul.log", &chunk).map_err(bundle_failure)?,
                    Ok(None) => log = None,
                    Err(error) => {
                        report_capture_failure("logs", &error, bundle, ui)?;
                        log = None;
                    }
                },
                _ = ticks.tick() => {
                    if self.metrics {
                        capture_metrics(client, bundle, sample, ui).await?;
                    }
                    sample += 1;
                }
                () = &mut end => return Ok(()),
                () = signals.next() => {
                    ui.flush_line("==> Capture interrupted; saving the data collected so far")?;
                    return Ok(());
                }
            }
        }
    }
}

async fn capture_metrics(
    client: &Client,
    bundle: &mut Bundle,
    sample: u64,
    ui: &mut Ui<'_>,
) -> CommandResult {
    match client.fetch::<Value>(ApiRequest::get("agent/metrics")).await {
        Ok(metrics) => {
            let line = format!("{metrics}\n");
            bundle
                .append("metrics.json", line.as_bytes())
                .map_err(bundle_failure)?;
            capture_prometheus_metrics(client, bundle, sample, ui).await?;
            let now = OffsetDateTime::from(SystemTime::now());
            let now = now.format(&Rfc3339).unwrap_or_default();
            ui.flush_line(format_args!("==> Capture successful {now} ({sample})"))?;
            Ok(())
        }
        Err(error) => report_capture_failure("metrics", &error, bundle, ui),
    }
}

/// Captures the metrics in Prometheus text format, which has more histogram detail than the JSON format.
async fn capture_prometheus_metrics(
    client: &Client,
    bundle: &mut Bundle,
    sample: u64,
    ui: &mut Ui<'_>,
) -> CommandResult {
    let request = ApiRequest::get("agent/metrics").with("format", "prometheus");
    let response = match client.send(request).await {
        Ok(response) => response.require_found(),
        Err(error) => Err(error),
    };
    match response {
        Ok(response) => bundle
            .write(&format!("metrics-{sample}.prom"), &response.body)
            .map_err(bundle_failure),
        Err(error) => report_capture_failure("Prometheus metrics", &error, bundle, ui),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::run;

    #[test]
    fn static_targets_are_captured_immediately() {
        let dir = tempfile::tempdir().expect("failed to create temporary directory");
        let output = dir.path().join("d");
        let output_path = output.display();
        let line =
            format!("lictor debug -capture=members -capture=raft -archive=false -output={output_path}");
        let agent_info = r#"{"Config":{"Version":"1.20.6"}}"#;
        let result = run(&line, "", &[(200, agent_info), (200, "[]"), (501, "not here")]);

        assert_eq!(
            result.requests,
            [
                "GET /v1/agent/self",
                "GET /v1/agent/members",
                "GET /v1/operator/raft/configuration"
            ]
        );
        assert!(
            result
                .out
                .contains("    Interval: '30s'\n          Duration: '5m0s'\n"),
            "{}",
            result.out
        );
        assert!(result.err.contains("Failed to capture raft"), "{}", result.err);
        let read = |name: &str| std::fs::read_to_string(output.join(name)).expect(name);
        assert_eq!(read("members.json"), "[]\n");
        let index: Value =
            serde_json::from_str(&read("index.json")).expect("index.json should be valid JSON");
        assert_eq!(index["Targets"], json!(["members", "raft"]));
        assert!(
            index["Missing"]["raft"]
                .as_str()
                .is_some_and(|reason| reason.contains("not here"))
        );
    }

    #[test]
    fn archive_replaces_the_bundle_directory() {
        let dir = tempfile::tempdir().expect("failed to create temporary directory");
        let output = dir.path().join("d");
        let line = format!("lictor debug -capture=members -output={}", output.display());
        let agent_info = r#"{"Config":{"Version":"1.20.6"}}"#;
        let result = run(&line, "", &[(200, agent_info), (200, "[]")]);

        assert_eq!(result.failure, None);
        let file = std::fs::File::open(dir.path().join("d.tar.gz")).expect("the archive should exist");
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(file));
        let names: Vec<_> = archive
            .entries()
            .expect("failed to list archive entries")
            .map(|entry| {
                entry
                    .expect("failed to read archive entry")
                    .path()
                    .expect("the archive entry should have a valid path")
                    .display()
                    .to_string()
            })
            .collect();
        assert!(names.contains(&"d/members.json".to_owned()), "{names:?}");
        assert!(names.contains(&"d/index.json".to_owned()), "{names:?}");
        assert!(!output.exists());
    }

    #[test]
    fn invalid_flags_are_rejected() {
        for (flags, expected) in [
            ("-duration=1s", "duration must be longer than 10s"),
            ("-duration=10s -interval=1s", "interval must be longer than 5s"),
            ("-capture=zz", "target not found: zz"),
        ] {
            let result = run(&format!("lictor debug {flags}"), "", &[]);
            assert_eq!(
                result.failure,
                Some(format!("==> Capture validation failed: {expected}"))
            );
        }
        let result = run("lictor debug x", "", &[]);
        assert_eq!(
            result.failure.as_deref(),
            Some("==> debug: Too many arguments provided, expected 0")
        );
    }

    #[test]
    fn existing_output_is_not_overwritten() {
        let dir = tempfile::tempdir().expect("failed to create temporary directory");
        let line = format!("lictor debug -capture=members -output={}", dir.path().display());
        let result = run(&line, "", &[(200, r#"{"Config":{"Version":"1.20.6"}}"#)]);

        assert!(
            result
                .failure
                .expect("the command should fail")
                .contains("exists")
        );
    }
}
