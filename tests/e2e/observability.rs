//! Metrics in Prometheus and JSON format, the slow operation log and trace logging. Also checks that the
//! documentation and the Grafana dashboard refer only to metrics that exist.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Server, ServerOptions, skip, wait_until};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);
const PROMETHEUS: &str = "/v1/agent/metrics?format=prometheus";

/// A parsed and validated response in the Prometheus text format.
#[derive(Debug, Default)]
struct Metrics {
    /// Type and help text of each metric family.
    families: BTreeMap<String, (String, String)>,
    /// Value of each series, keyed by its name and labels as printed.
    series: BTreeMap<String, f64>,
}

impl Metrics {
    fn scrape(server: &Server) -> Result<Self> {
        let response = server.get(PROMETHEUS)?;
        ensure!(
            response.header("Content-Type") == Some("text/plain; version=0.0.4; charset=utf-8"),
            "{:?}",
            response.header("Content-Type")
        );
        Self::parse(&response.text())
    }

    fn parse(text: &str) -> Result<Self> {
        let mut scraped = Self::default();
        let mut helps = BTreeMap::new();
        let mut current = String::new();
        for line in text.lines() {
            if let Some(rest) = line.strip_prefix("# HELP ") {
                let (name, help) = rest.split_once(' ').context("a HELP line has no text")?;
                ensure!(
                    helps.insert(name, help).is_none(),
                    "duplicate HELP line for {name}"
                );
            } else if let Some(rest) = line.strip_prefix("# TYPE ") {
                let (name, kind) = rest.split_once(' ').context("a TYPE line has no metric type")?;
                ensure!(
                    ["counter", "gauge", "histogram", "summary"].contains(&kind),
                    "{line}"
                );
                let help = helps
                    .get(name)
                    .with_context(|| format!("no HELP line before {line}"))?;
                let described = (kind.to_owned(), (*help).to_owned());
                ensure!(
                    scraped.families.insert(name.to_owned(), described).is_none(),
                    "duplicate TYPE line: {line}"
                );
                name.clone_into(&mut current);
            } else {
                let (series, value) = line
                    .rsplit_once(' ')
                    .with_context(|| format!("malformed sample line: {line:?}"))?;
                let (name, _) = series.split_once('{').unwrap_or((series, ""));
                ensure!(
                    scraped.family_of(name).is_some_and(|family| family == current),
                    "sample {line} does not belong to the current metric {current}"
                );
                let value = value.parse().with_context(|| line.to_owned())?;
                ensure!(
                    scraped.series.insert(series.to_owned(), value).is_none(),
                    "duplicate series: {series}"
                );
            }
        }
        scraped.check_histograms()?;
        Ok(scraped)
    }

    /// Returns the metric family that a series belongs to.
    fn family_of<'a>(&self, series: &'a str) -> Option<&'a str> {
        if self.families.contains_key(series) {
            return Some(series);
        }
        let parts: &[(&str, &[&str])] = &[
            ("histogram", &["_bucket", "_sum", "_count"]),
            ("summary", &["_sum", "_count"]),
        ];
        parts.iter().find_map(|(kind, suffixes)| {
            let names = suffixes.iter().filter_map(|suffix| series.strip_suffix(suffix));
            names.into_iter().find(|name| {
                self.families
                    .get(*name)
                    .is_some_and(|(family_kind, _)| family_kind == kind)
            })
        })
    }

    /// Checks that each histogram's buckets are cumulative, and that the `+Inf` bucket equals the count.
    fn check_histograms(&self) -> Result<()> {
        let mut buckets: BTreeMap<String, Vec<(f64, f64)>> = BTreeMap::new();
        for (series, count) in &self.series {
            let Some((name, labels)) = series.split_once("_bucket{") else {
                continue;
            };
            let (others, bound) = labels
                .rsplit_once("le=\"")
                .context("a histogram bucket has no le label")?;
            let bound = bound.trim_end_matches("\"}");
            let bound = bound.parse().with_context(|| series.clone())?;
            let others = others.trim_end_matches(',');
            let histogram = if others.is_empty() {
                name.to_owned()
            } else {
                format!("{name}{{{others}}}")
            };
            buckets.entry(histogram).or_default().push((bound, *count));
        }
        ensure!(!buckets.is_empty(), "the metrics contain no histogram");
        for (histogram, mut buckets) in buckets {
            buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
            ensure!(
                buckets.is_sorted_by(|a, b| a.1 <= b.1),
                "{histogram}: {buckets:?}"
            );
            let (bound, all) = buckets.pop().context("a histogram has no buckets")?;
            let (name, labels) = histogram
                .split_once('{')
                .map_or((histogram.as_str(), String::new()), |(name, labels)| {
                    (name, format!("{{{labels}"))
                });
            let count = self.series.get(&format!("{name}_count{labels}"));
            ensure!(
                bound.is_infinite() && count == Some(&all),
                "histogram {histogram} has the count {count:?}, but its last bucket has {all}"
            );
            ensure!(
                self.series.contains_key(&format!("{name}_sum{labels}")),
                "histogram {histogram} has no _sum series"
            );
        }
        Ok(())
    }

    /// Returns the value of a series, or 0 if it is absent.
    fn value(&self, series: &str) -> f64 {
        self.series.get(series).copied().unwrap_or_default()
    }
}

fn request_series(method: &str, route: &str, status: &str) -> String {
    format!("lictor_http_requests_total{{method=\"{method}\",route=\"{route}\",status=\"{status}\"}}")
}

/// Reports a skip and returns `true` if the binary under test is Consul, which has other metric names.
fn skip_on_consul() -> Result<bool> {
    let is_consul = lictor_tests::is_consul()?;
    if is_consul {
        skip("this test is specific to Lictor's metrics and logs")?;
    }
    Ok(is_consul)
}

#[test]
fn requests_are_counted_by_route_and_status() -> Result<()> {
    if skip_on_consul()? {
        return Ok(());
    }
    let server = Server::start()?;
    let before = Metrics::scrape(&server)?;

    for key in ["a", "b", "c"] {
        assert!(server.put(&format!("/v1/kv/{key}"), "v")?.is_true());
    }
    for _ in 0..20 {
        assert_eq!(server.get("/v1/kv/a")?.status, 200);
    }
    for _ in 0..2 {
        assert_eq!(server.get("/v1/kv/none?raw")?.status, 404);
    }
    assert_eq!(server.client().request("POST", "/v1/kv/a", &[], b"")?.status, 405);
    assert_eq!(server.put("/v1/session/create", "{")?.status, 400);
    assert_eq!(server.get("/v1/no-such-path")?.status, 404);

    let after = Metrics::scrape(&server)?;
    let delta = |series: &str| after.value(series) - before.value(series);
    for (series, count) in [
        (request_series("PUT", "/v1/kv/", "2xx"), 3.0),
        (request_series("GET", "/v1/kv/", "2xx"), 20.0),
        (request_series("GET", "/v1/kv/", "4xx"), 2.0),
        (request_series("POST", "/v1/kv/", "4xx"), 1.0),
        (request_series("PUT", "/v1/session/create", "4xx"), 1.0),
        (request_series("GET", "other", "4xx"), 1.0),
        (request_series("GET", "/v1/agent/metrics", "2xx"), 1.0),
    ] {
        assert!(
            (delta(&series) - count).abs() < 0.5,
            "{series}: {}",
            delta(&series)
        );
    }
    for (series, count) in [
        (
            "lictor_http_request_duration_seconds_count{method=\"GET\",route=\"/v1/kv/\"}",
            22.0,
        ),
        (
            "lictor_http_request_duration_seconds_count{method=\"PUT\",route=\"/v1/kv/\"}",
            3.0,
        ),
        ("consul_kvs_apply_count", 3.0),
        ("lictor_apply_commands_total{kind=\"kv_set\"}", 3.0),
        ("lictor_sessions_created_total", 0.0),
    ] {
        assert!((delta(series) - count).abs() < 0.5, "{series}: {}", delta(series));
    }
    for series in [
        "consul_raft_apply",
        "lictor_raft_log_sync_duration_seconds_count",
        "lictor_apply_duration_seconds_count",
        "consul_raft_wal_log_entry_bytes_written",
        "lictor_http_received_bytes_total",
        "lictor_http_sent_bytes_total",
    ] {
        assert!(delta(series) > 0.0, "{series}");
    }
    assert!(after.value("process_resident_memory_bytes") > 1e6);
    assert!(after.value("lictor_queue_capacity{queue=\"proposals\"}") > 0.0);
    Ok(())
}

#[test]
fn sessions_and_watches_are_counted() -> Result<()> {
    if skip_on_consul()? {
        return Ok(());
    }
    let server = Server::start()?;
    server.put("/v1/kv/w", "1")?;
    let before = Metrics::scrape(&server)?;

    let session = server.create_session("{\"TTL\": \"10s\"}")?;
    server.put(&format!("/v1/session/renew/{session}"), "")?;
    let active = Metrics::scrape(&server)?.value("consul_session_ttl_active");
    server.put(&format!("/v1/session/destroy/{session}"), "")?;
    let index = server.get("/v1/kv/w")?.index()?;
    let watch = server.spawn_get(format!("/v1/kv/w?index={index}&wait=60s"));
    server.await_waiting_requests(1)?;
    server.put("/v1/kv/w", "2")?;
    assert_eq!(
        watch.join().expect("the watcher thread should not panic")?.status,
        200
    );

    let after = Metrics::scrape(&server)?;
    assert!((active - 1.0).abs() < 0.5);
    for series in [
        "lictor_sessions_created_total",
        "lictor_sessions_renewed_total",
        "lictor_sessions_ended_total",
        "lictor_watches_woken_total",
        "lictor_watches_registered_total",
    ] {
        let delta = after.value(series) - before.value(series);
        assert!((delta - 1.0).abs() < 0.5, "{series}: {delta}");
    }
    Ok(())
}

#[test]
fn rejected_connections_are_counted() -> Result<()> {
    if skip_on_consul()? {
        return Ok(());
    }
    let server = Server::start_with(ServerOptions {
        hcl: "limits { http_max_conns_per_client = 3 }".to_owned(),
        ..ServerOptions::default()
    })?;
    let (mut held, mut rejected) = (Vec::new(), 0_u32);
    for _ in 0..6 {
        let mut client = server.client();
        // A rejected client may see the connection close before it reads the response.
        let is_accepted = client
            .get("/v1/status/leader")
            .is_ok_and(|response| response.status == 200);
        if is_accepted {
            held.push(client);
        } else {
            rejected += 1;
        }
    }
    assert!(
        rejected > 0,
        "all {} connections were accepted despite the limit",
        held.len()
    );
    drop(held);

    // The connection slots are freed once the server notices the disconnects.
    let scraped = wait_until("a new connection to be accepted", TIMEOUT, || {
        let scraped = Metrics::scrape(&server).ok();
        rejected += u32::from(scraped.is_none());
        Ok(scraped)
    })?;
    let counted = scraped.value("lictor_http_connections_refused_total");
    assert!(
        (counted - f64::from(rejected)).abs() < 0.5,
        "the metric counts {counted} rejected connections, but the test saw {rejected}"
    );
    Ok(())
}

#[test]
fn json_metrics_match_consul_schema() -> Result<()> {
    let server = Server::start()?;
    // The response covers the last complete 10 s interval, so the sample can appear with a delay.
    let metrics = wait_until("the consul.kvs.apply sample to appear", TIMEOUT, || {
        server.put("/v1/kv/a", "v")?;
        let metrics = server.get("/v1/agent/metrics")?.json()?;
        let samples = metrics["Samples"].as_array().cloned().unwrap_or_default();
        let is_present = samples.iter().any(|sample| sample["Name"] == "consul.kvs.apply");
        Ok(is_present.then_some(metrics))
    })?;

    for list in ["Gauges", "Points", "Counters", "Samples"] {
        assert!(metrics[list].is_array(), "{list}");
    }
    assert!(
        metrics["Timestamp"]
            .as_str()
            .is_some_and(|text| text.ends_with("+0000 UTC"))
    );
    let gauge = &metrics["Gauges"][0];
    assert!(gauge["Name"].is_string() && gauge["Value"].is_number() && gauge["Labels"].is_object());
    for list in ["Counters", "Samples"] {
        let one = &metrics[list][0];
        for key in ["Count", "Rate", "Sum", "Min", "Max", "Mean", "Stddev"] {
            assert!(one[key].is_number(), "{list}: {one}");
        }
        assert!(one["Name"].is_string() && one["Labels"].is_object(), "{one}");
        for one in metrics[list].as_array().into_iter().flatten() {
            assert!(
                one["Count"].is_u64(),
                "Count must be an integer, because clients parse it as one: {one}"
            );
        }
    }
    Ok(())
}

#[test]
fn slow_operations_are_logged_with_rate_limit() -> Result<()> {
    if skip_on_consul()? {
        return Ok(());
    }
    let server = Server::start_with(ServerOptions {
        hcl: "slow_operation_threshold = \"1us\"".to_owned(),
        ..ServerOptions::default()
    })?;

    // The slow request log is rate-limited, so keep writing until a line appears.
    wait_until("the request to be logged as slow", TIMEOUT, || {
        server.put("/v1/kv/slow/%22key", "v")?;
        Ok(server.log().contains("slow/").then_some(()))
    })?;
    for number in 0..200 {
        server.put(&format!("/v1/kv/storm/{number}"), "v")?;
    }

    let slow = |needle: &str| {
        let log = server.log();
        log.lines()
            .filter(|line| line.contains(needle))
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let requests = slow("slow HTTP request");
    let logged = requests.iter().find(|line| line.contains("slow/"));
    let logged = logged.with_context(|| format!("{requests:?}"))?;
    // The quote in the key is escaped twice, so match the parts around it separately.
    for part in [
        "WARN",
        "PUT",
        "/v1/kv/",
        "slow/",
        "key",
        "200",
        "duration_ms",
        "log_sync=",
        "apply=",
    ] {
        assert!(logged.contains(part), "{part}: {logged}");
    }
    // The slow operation log is limited to 10 lines per kind in 10 s. Allow up to 100, because a slow machine
    // may need several intervals.
    assert!((1..=100).contains(&requests.len()), "{}", requests.len());
    assert!(!slow("slow fsync of the Raft log").is_empty());
    assert!(!slow("slow apply of committed Raft entries").is_empty());
    let scraped = Metrics::scrape(&server)?;
    let counted = |operation: &str| {
        scraped.value(&format!(
            "lictor_slow_operations_total{{operation=\"{operation}\"}}"
        ))
    };
    assert!(counted("request") >= 201.0, "{}", counted("request"));
    assert!(counted("log_sync") >= 1.0 && counted("apply") >= 1.0);
    Ok(())
}

#[test]
fn blocking_query_wait_does_not_count_as_slow() -> Result<()> {
    if skip_on_consul()? {
        return Ok(());
    }
    let server = Server::start_with(ServerOptions {
        hcl: "slow_operation_threshold = \"3s\"".to_owned(),
        ..ServerOptions::default()
    })?;
    server.put("/v1/kv/patient", "v")?;
    let index = server.get("/v1/kv/patient")?.index()?;

    assert_eq!(
        server
            .get(&format!("/v1/kv/patient?index={index}&wait=3500ms"))?
            .status,
        200
    );

    assert!(
        !server.log().contains("slow HTTP request"),
        "{}",
        server.log_tail()
    );
    let scraped = Metrics::scrape(&server)?;
    let spent = scraped.value("lictor_http_request_duration_seconds_sum{method=\"GET\",route=\"/v1/kv/\"}");
    assert!(spent < 3.0, "{spent}");
    Ok(())
}

#[test]
fn trace_log_shows_each_stage_of_a_write() -> Result<()> {
    if skip_on_consul()? {
        return Ok(());
    }
    let server = Server::start_with(ServerOptions {
        args: vec!["-log-level=trace".to_owned(), "-log-json".to_owned()],
        ..ServerOptions::default()
    })?;

    server.put("/v1/kv/traced", "v")?;

    let lines: Vec<Value> = server
        .log()
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect();
    let response_line = lines
        .iter()
        .find(|line| line["@message"] == "request completed" && line["key"] == "traced");
    let response_line = response_line.context("the trace log has no line for the response")?;
    assert_eq!(response_line["method"], "PUT");
    assert_eq!(response_line["route"], "/v1/kv/");
    let spent = response_line["spent"].as_str().unwrap_or_default();
    assert!(spent.contains("log_sync=") && spent.contains("apply="), "{spent}");
    let index = response_line["index"]
        .as_u64()
        .context("the index is missing or not a number")?;
    for message in [
        "appending entries to the Raft log",
        "appended and synced Raft log entries",
        "applied entries and published the state",
    ] {
        let found = lines.iter().any(|line| {
            let (first, last) = (line["first"].as_u64(), line["last"].as_u64());
            line["@message"] == message && first <= Some(index) && Some(index) <= last
        });
        assert!(found, "{message} {index}");
    }
    Ok(())
}

/// Reads a file from `docs/`.
fn document(name: &str) -> Result<String> {
    let path = lictor_tests::repository_path("docs").join(name);
    std::fs::read_to_string(&path).with_context(|| path.display().to_string())
}

/// Starts a server, and returns its metrics. Those of DNS are added just after the server accepts its first connections.
fn scrape_new_server() -> Result<Metrics> {
    let server = Server::start()?;
    wait_until("the metrics of DNS to be exported", TIMEOUT, || {
        let scraped = Metrics::scrape(&server)?;
        Ok(scraped
            .family_of("lictor_dns_refused_total")
            .is_some()
            .then_some(scraped))
    })
}

#[test]
fn documentation_lists_every_metric() -> Result<()> {
    if skip_on_consul()? {
        return Ok(());
    }
    let scraped = scrape_new_server()?;
    let rows = scraped.families.iter();
    let rows: Vec<_> = rows
        .map(|(name, (kind, help))| format!("| `{name}` | {kind} | {help} |"))
        .collect();

    let document = document("operations/monitoring.md")?;
    let listed: Vec<_> = document.lines().filter(|line| line.starts_with("| `")).collect();

    assert_eq!(
        listed,
        rows,
        "the table in docs/operations/monitoring.md should be:\n{}",
        rows.join("\n")
    );
    Ok(())
}

#[test]
fn dashboard_and_alerts_use_only_existing_metrics() -> Result<()> {
    if skip_on_consul()? {
        return Ok(());
    }
    let scraped = scrape_new_server()?;
    let dashboard: Value = serde_json::from_str(&document("operations/grafana.json")?)?;
    let mut queries = BTreeSet::new();
    expressions(&dashboard, &mut queries);
    ensure!(
        queries.len() > 20,
        "found too few dashboard expressions: {}",
        queries.len()
    );
    queries.insert(document("operations/alerts.yaml")?);

    for expression in &queries {
        let tokens = expression.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == ':'));
        let names = tokens.filter(|token| {
            ["lictor_", "consul_", "process_"]
                .iter()
                .any(|prefix| token.starts_with(prefix))
        });
        let names: Vec<_> = names.collect();
        assert!(!names.is_empty(), "{expression}");
        for name in names {
            assert!(
                scraped.family_of(name).is_some(),
                "unknown metric {name} in the expression {expression}"
            );
        }
    }
    Ok(())
}

#[test]
fn manual_gives_a_runbook_for_every_alert() -> Result<()> {
    let (rules, manual) = (
        document("operations/alerts.yaml")?,
        document("operations/monitoring.md")?,
    );
    let alerts = |text: &str| -> BTreeSet<String> {
        let words = text.split(|c: char| !c.is_ascii_alphabetic());
        words
            .filter(|word| word.starts_with("Lictor") && *word != "Lictor")
            .map(str::to_owned)
            .collect()
    };
    assert_eq!(alerts(&manual), alerts(&rules));
    Ok(())
}

#[test]
#[ignore = "needs promtool on PATH"]
fn alerts_fire_in_the_scenarios_of_promtool() -> Result<()> {
    let mut promtool = std::process::Command::new("promtool");
    let output = match promtool
        .args(["test", "rules", "alert-scenarios.yaml"])
        .current_dir(lictor_tests::repository_path("tests"))
        .output()
    {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return skip("needs promtool on PATH"),
        output => output?,
    };
    let report = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&report));
    Ok(())
}

/// Collects all query expressions of a Grafana dashboard.
fn expressions(value: &Value, found: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                match value {
                    Value::String(text) if name == "expr" => {
                        found.insert(text.clone());
                    }
                    value => expressions(value, found),
                }
            }
        }
        Value::Array(values) => values.iter().for_each(|value| expressions(value, found)),
        _ => {}
    }
}

#[test]
fn parser_rejects_invalid_prometheus_text() {
    let valid = "# HELP a A.\n# TYPE a histogram\na_bucket{le=\"1\"} 1\na_bucket{le=\"+Inf\"} 2\na_sum 3\na_count 2\n";
    Metrics::parse(valid).expect("the unmodified sample is valid");
    for (from, to) in [
        ("a_count 2", "a_count 3"),
        ("le=\"1\"} 1", "le=\"1\"} 3"),
        ("# TYPE a histogram\n", ""),
        ("a_sum 3\n", "a_sum 3\na_sum 3\n"),
        ("a_sum 3\n", ""),
        ("a_sum 3", "b_sum 3"),
    ] {
        assert!(
            Metrics::parse(&valid.replace(from, to)).is_err(),
            "replacing {from} with {to:?} should make the sample invalid"
        );
    }
}
