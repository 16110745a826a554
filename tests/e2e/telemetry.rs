//! Consul's `telemetry` settings, its metric formats, certificate expiry, statsd servers and SIGUSR1.

use std::io::{BufRead as _, BufReader};
use std::net::{TcpListener, UdpSocket};
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use anyhow::{Context, Result};
use lictor_tests::{Server, ServerOptions, free_port, skip, wait_until};
use rustix::process::Signal;

const TIMEOUT: Duration = Duration::from_secs(60);
const PROMETHEUS: &str = "/v1/agent/metrics?format=prometheus";
const LICTOR_ONLY: &str = "Consul 1.14 garbles the names of gauges that include the host name";

fn start(telemetry: &str) -> Result<Server> {
    Server::start_with(ServerOptions {
        hcl: format!("telemetry {{\n{telemetry}\n}}"),
        ..ServerOptions::default()
    })
}

fn hostname() -> Result<String> {
    Ok(std::fs::read_to_string("/proc/sys/kernel/hostname")?
        .trim()
        .to_owned())
}

fn has_json_metric(server: &Server, list: &str, name: &str) -> Result<bool> {
    let metrics = server.get("/v1/agent/metrics")?.json()?;
    let list = metrics[list].as_array().context("the list is missing")?;
    Ok(list.iter().any(|metric| metric["Name"] == name))
}

/// Writes a key and reads from `receive` until, for each `(start, end)`, a line has arrived that has both.
fn await_lines(
    server: &Server,
    expected: &[(&str, &str)],
    mut receive: impl FnMut() -> Result<String>,
) -> Result<()> {
    server.put("/v1/kv/a", "v")?;
    let (mut missing, started) = (expected.to_vec(), std::time::Instant::now());
    while !missing.is_empty() {
        anyhow::ensure!(started.elapsed() < TIMEOUT, "no line matches {missing:?}");
        let text = receive().with_context(|| format!("no line matches {missing:?}"))?;
        assert!(text.len() <= 1400 && text.ends_with('\n'), "{text}");
        missing.retain(|(start, end)| {
            !text
                .lines()
                .any(|line| line.starts_with(start) && line.ends_with(end))
        });
    }
    Ok(())
}

fn datagram(receive: impl FnOnce(&mut [u8]) -> std::io::Result<usize>) -> Result<String> {
    let mut buffer = [0; 2048];
    let len = receive(&mut buffer)?;
    Ok(String::from_utf8(buffer[..len].to_vec())?)
}

fn udp_server() -> Result<UdpSocket> {
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    Ok(socket)
}

#[test]
fn quantiles_and_json_cover_only_recent_requests() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul's intervals differ");
    }
    let server = start("")?;
    server.put("/v1/kv/a", "v")?;
    // A stall can let the request leave the window before the scrape, so repeat it.
    let page = wait_until("a quantile of the recent writes", TIMEOUT, || {
        server.put("/v1/kv/a", "v")?;
        let page = server.get(PROMETHEUS)?;
        Ok((page.metric::<f64>("consul_kvs_apply{quantile=\"0.5\"}")? > 0.0).then_some(page))
    })?;
    let (sum, count) = (
        page.metric::<f64>("consul_kvs_apply_sum")?,
        page.metric::<f64>("consul_kvs_apply_count")?,
    );
    let seconds =
        page.metric::<f64>("lictor_http_request_duration_seconds_sum{method=\"PUT\",route=\"/v1/kv/\"}")?;
    assert!((sum / seconds - 1000.0).abs() < 1.0, "{sum} ms, {seconds} s");
    assert!(page.metric::<f64>("consul_kvs_apply{quantile=\"0.99\"}")? <= sum * 1.25);

    let page = wait_until("the writes to leave the window", TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(500));
        let page = server.get(PROMETHEUS)?;
        Ok(page
            .metric::<f64>("consul_kvs_apply{quantile=\"0.9\"}")?
            .is_nan()
            .then_some(page))
    })?;

    assert!((page.metric::<f64>("consul_kvs_apply_count")? - count).abs() < 0.5);
    assert!(!has_json_metric(&server, "Samples", "consul.kvs.apply")?);
    let gauge = format!("consul.{}.autopilot.healthy", hostname()?);
    assert!(has_json_metric(&server, "Gauges", &gauge)?);
    Ok(())
}

/// `TestAPI_AgentMetrics` of Consul's Go client expects this name from an agent without `telemetry` settings.
#[test]
fn gauges_have_the_host_name_by_default_except_in_the_prometheus_format() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul 1.14 adds the host name only if metrics have a destination");
    }
    let server = start("")?;

    let gauge = format!("consul.{}.runtime.alloc_bytes", hostname()?);
    assert!(has_json_metric(&server, "Gauges", &gauge)?);
    let page = server.get(PROMETHEUS)?;
    assert!(page.metric::<f64>("consul_runtime_alloc_bytes")? > 0.0);
    let page = page.text();
    assert_eq!(page.matches("_runtime_alloc_bytes gauge").count(), 1, "{page}");
    Ok(())
}

#[test]
fn accept_header_selects_the_prometheus_format() -> Result<()> {
    let server = start("prometheus_retention_time = \"1m\"")?;
    for (accept, is_prometheus) in [
        (
            "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,*/*;q=0.1",
            true,
        ),
        ("text/plain; version=0.4.0", true),
        ("*/*", false),
    ] {
        let response = server
            .client()
            .request("GET", "/v1/agent/metrics", &[("Accept", accept)], b"")?;
        assert_eq!(response.text().starts_with("# HELP"), is_prometheus, "{accept}");
    }
    Ok(())
}

#[test]
fn prefix_host_name_and_filter_apply_and_are_reloaded() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip(LICTOR_ONLY);
    }
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("telemetry.hcl");
    let configure = |rest: &str| {
        std::fs::write(
            &file,
            format!("telemetry {{ metrics_prefix = \"kv\" prometheus_retention_time = \"1m\" {rest} }}"),
        )
    };
    configure(r#"prefix_filter = ["-kv.rpc", "+kv.rpc.query", "kv.raft"] disable_compat_1.9 = true"#)?;
    let server = Server::start_with(ServerOptions {
        args: vec!["-config-file".to_owned(), file.display().to_string()],
        ..ServerOptions::default()
    })?;
    let host = hostname()?;

    let page = server.get(PROMETHEUS)?;
    let with_host = format!("kv_{}_server_isLeader", host.replace(['.', '-'], "_"));
    for series in [
        &with_host,
        "kv_server_isLeader",
        "kv_rpc_query",
        "kv_raft_apply",
        "lictor_disk_size_bytes",
    ] {
        assert!(page.metric::<f64>(series)? > 0.0, "{series}");
    }
    let page = page.text();
    assert!(
        !page.contains("\nconsul_") && !page.contains("kv_rpc_request"),
        "{page}"
    );
    assert!(has_json_metric(
        &server,
        "Gauges",
        &format!("kv.{host}.server.isLeader")
    )?);
    let agent = server.get("/v1/agent/self")?.json()?;
    assert_eq!(agent["DebugConfig"]["Telemetry"]["MetricsPrefix"], "kv");
    assert_eq!(
        agent["DebugConfig"]["Telemetry"]["PrometheusOpts"]["Expiration"],
        "1m0s"
    );
    assert!(
        server.log().contains("must start with + or -"),
        "{}",
        server.log_tail()
    );

    configure(r#"disable_hostname = true filter_default = false prefix_filter = ["+kv.server"]"#)?;
    assert_eq!(server.put("/v1/agent/reload", "")?.status, 200);

    let page = server.get(PROMETHEUS)?.text();
    let lines = page
        .lines()
        .filter(|line| !line.starts_with('#') && !line.starts_with("process_"));
    assert_eq!(lines.collect::<Vec<_>>(), ["kv_server_isLeader 1"]);
    Ok(())
}

#[test]
fn certificate_expiry_is_exported_and_follows_a_reload() -> Result<()> {
    const YEAR_2040: f64 = 2_208_988_800.0;
    const YEAR_2050: f64 = 2_524_608_000.0;
    if lictor_tests::is_consul()? {
        return skip("Consul updates the expiry only once an hour");
    }
    let dir = tempfile::tempdir()?;
    let (cert_file, key_file) = (dir.path().join("cert.pem"), dir.path().join("key.pem"));
    let key = rcgen::KeyPair::generate()?;
    std::fs::write(&key_file, key.serialize_pem())?;
    let issue_until = |year| -> Result<()> {
        let mut params = rcgen::CertificateParams::new(["localhost".to_owned()])?;
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        Ok(std::fs::write(&cert_file, params.self_signed(&key)?.pem())?)
    };
    issue_until(2040)?;
    let server = Server::start_with(ServerOptions {
        hcl: format!(
            "ports {{ https = {} }} tls {{ https {{ cert_file = \"{}\" key_file = \"{}\" }} }}",
            free_port()?,
            cert_file.display(),
            key_file.display()
        ),
        ..ServerOptions::default()
    })?;
    let assert_expiry = |expected: f64| -> Result<()> {
        let page = server.get(PROMETHEUS)?;
        let now = std::time::UNIX_EPOCH.elapsed()?.as_secs_f64();
        for series in [
            "consul_agent_tls_cert_expiry",
            "lictor_tls_certificate_expiry_seconds{certificate=\"https\"}",
        ] {
            let expiry = now + page.metric::<f64>(series)?;
            assert!((expiry - expected).abs() < 3600.0, "{series}: {expiry}");
        }
        Ok(())
    };
    assert_expiry(YEAR_2040)?;

    issue_until(2050)?;
    assert_eq!(server.put("/v1/agent/reload", "")?.status, 200);

    assert_expiry(YEAR_2050)
}

#[test]
fn statsd_statsite_and_dogstatsd_receive_metrics() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip(LICTOR_ONLY);
    }
    let (statsd, dogstatsd, statsite) = (udp_server()?, udp_server()?, TcpListener::bind("127.0.0.1:0")?);
    let server = start(&format!(
        "statsd_address = \"localhost:{}\" statsite_address = \"{}\" dogstatsd_addr = \"{}\" dogstatsd_tags = [\"env:a\"]",
        statsd.local_addr()?.port(),
        statsite.local_addr()?,
        dogstatsd.local_addr()?
    ))?;
    let gauge = format!("consul.{}.members.servers.dc1:1|", hostname()?);
    let plain = [
        (gauge.as_str(), "|g"),
        ("consul.raft.apply:", "|c"),
        ("consul.api.http.PUT.v1_kv_:", "|ms"),
    ];
    let tagged = [
        ("consul.members.servers:1|", "|g|#env:a,datacenter:dc1"),
        ("consul.raft.apply:", "|c|#env:a"),
        ("consul.api.http:", "|ms|#env:a,method:PUT,path:v1_kv_"),
    ];

    await_lines(&server, &plain, || datagram(|buffer| statsd.recv(buffer)))?;
    await_lines(&server, &tagged, || datagram(|buffer| dogstatsd.recv(buffer)))?;
    statsite.set_nonblocking(true)?;
    let (stream, _) = wait_until("a connection to statsite", TIMEOUT, || Ok(statsite.accept().ok()))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut lines = BufReader::new(stream).lines();
    await_lines(&server, &plain, || {
        Ok(lines.next().context("the connection was closed")?? + "\n")
    })
}

#[test]
fn unreachable_servers_are_logged_and_retried() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul logs other messages");
    }
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("dogstatsd.socket");
    let server = start(&format!(
        "statsd_address = \"no-port\" statsite_address = \"127.0.0.1:{}\" dogstatsd_addr = \"unix://{}\"",
        free_port()?,
        path.display()
    ))?;
    let warnings = || server.log().matches("failed to send metrics").count();
    wait_until("a warning for each server", TIMEOUT, || {
        Ok((warnings() >= 3).then_some(()))
    })?;

    let socket = UnixDatagram::bind(&path)?;
    socket.set_read_timeout(Some(TIMEOUT))?;

    await_lines(&server, &[("consul.kvs.apply:", "|ms")], || {
        datagram(|buffer| socket.recv(buffer))
    })?;
    assert_eq!(warnings(), 3, "{}", server.log_tail());
    Ok(())
}

#[test]
fn sigusr1_dumps_the_metrics_and_the_agent_keeps_running() -> Result<()> {
    let server = start("disable_hostname = true")?;

    wait_until("the metrics to be written to stderr", TIMEOUT, || {
        server.put("/v1/kv/a", "v")?;
        server.signal(Signal::USR1)?;
        let log = server.log();
        let expected = [
            " +0000 UTC][G] 'consul.server.isLeader': 1.000\n",
            "][C] 'consul.raft.apply': Count: ",
            "][S] 'consul.kvs.apply': Count: ",
        ];
        Ok(expected.iter().all(|part| log.contains(part)).then_some(()))
    })?;

    assert_eq!(server.get("/v1/kv/a")?.status, 200);
    Ok(())
}
