use std::collections::BTreeMap;
use std::sync::Arc;

use lictor_outbound::HttpRequest;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::*;
use crate::service_definition::OUTPUT_MAX_BYTES;

async fn run(definition: &CheckDefinition) -> CheckResult {
    super::run(definition, OUTPUT_MAX_BYTES, None).await
}

fn target(address: impl Into<String>) -> CheckTarget {
    CheckTarget {
        address: address.into(),
        ..CheckTarget::default()
    }
}

/// Serves one canned response per connection. The task returns the requests that it received.
async fn server(responses: Vec<String>) -> (String, tokio::task::JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let base = format!("http://{}", listener.local_addr().unwrap());
    let task = tokio::spawn(async move {
        let mut requests = Vec::new();
        for response in responses {
            let (mut stream, _) = listener.accept().await.unwrap();
            requests.push(read_request(&mut stream).await);
            stream.write_all(response.as_bytes()).await.unwrap();
            stream.shutdown().await.unwrap();
        }
        requests
    });
    (base, task)
}

async fn read_request(stream: &mut tokio::net::TcpStream) -> String {
    let mut request = Vec::new();
    let mut buffer = [0; 4096];
    loop {
        let read = stream.read(&mut buffer).await.unwrap();
        request.extend_from_slice(&buffer[..read]);
        let text = String::from_utf8_lossy(&request);
        if let Some((head, body)) = text.split_once("\r\n\r\n") {
            let length = head
                .lines()
                .find_map(|line| line.strip_prefix("content-length: "));
            if read == 0 || body.len() >= length.map_or(0, |length| length.parse().unwrap()) {
                return text.into_owned();
            }
        }
    }
}

fn raw_response(status: &str, body: &str) -> String {
    format!(
        "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

fn get(url: String) -> CheckDefinition {
    http_check(HttpRequest {
        url,
        ..HttpRequest::default()
    })
}

fn http_check(request: HttpRequest) -> CheckDefinition {
    CheckDefinition {
        kind: CheckKind::Http(request),
        ..CheckDefinition::default()
    }
}

#[tokio::test]
async fn http_status_determines_check_status() {
    for (status, health) in [
        ("200 OK", Health::Passing),
        ("204 No Content", Health::Passing),
        ("429 Too Many Requests", Health::Warning),
        ("404 Not Found", Health::Critical),
        ("503 Service Unavailable", Health::Critical),
    ] {
        let (base, _) = server(vec![raw_response(status, "")]).await;

        let result = run(&get(base.clone())).await;

        assert_eq!(
            result,
            CheckResult::new(health, format!("HTTP GET {base}: {status} Output: "))
        );
    }
}

#[tokio::test]
async fn only_tail_of_long_body_is_kept() {
    let (base, _) = server(vec![raw_response(
        "200 OK",
        &format!("{}end", "x".repeat(10_000)),
    )])
    .await;

    let result = run(&get(base)).await;

    let output = result.output.split_once("Output: ").unwrap().1;
    assert_eq!(output.len(), 4096);
    assert!(output.ends_with("xend"));
}

#[tokio::test]
async fn method_headers_and_body_are_sent_as_defined() {
    let (base, requests) = server(vec![raw_response("200 OK", "fine")]).await;
    let header = BTreeMap::from([("X-Own".to_owned(), vec!["1".to_owned(), "2".to_owned()])]);
    let request = HttpRequest {
        url: format!("{base}/h?q=1"),
        method: "POST".into(),
        header,
        body: "ping".into(),
        ..<_>::default()
    };

    let result = run(&http_check(request)).await;

    assert_eq!(
        result.output,
        format!("HTTP POST {base}/h?q=1: 200 OK Output: fine")
    );
    let requests = requests.await.unwrap().remove(0);
    assert!(requests.starts_with("POST /h?q=1 HTTP/1.1\r\n"), "{requests}");
    assert!(
        requests.contains("x-own: 1\r\nx-own: 2\r\n") && requests.ends_with("\r\n\r\nping"),
        "{requests}"
    );
}

#[tokio::test]
async fn redirects_are_followed_unless_disabled() {
    let redirect = "HTTP/1.1 302 Found\r\nLocation: /there\r\nContent-Length: 0\r\n\r\n".to_owned();
    let (base, requests) = server(vec![redirect.clone(), raw_response("200 OK", ""), redirect]).await;

    assert_eq!(run(&get(format!("{base}/here"))).await.health, Health::Passing);
    let stay = HttpRequest {
        url: base,
        disable_redirects: true,
        ..HttpRequest::default()
    };
    assert_eq!(run(&http_check(stay)).await.health, Health::Critical);

    assert!(requests.await.unwrap()[1].starts_with("GET /there "));
}

#[tokio::test]
async fn redirect_loop_stops_at_limit() {
    let redirect = "HTTP/1.1 302 Found\r\nLocation: /again\r\nContent-Length: 0\r\n\r\n".to_owned();
    let (base, _) = server(vec![redirect; 20]).await;

    let result = run(&get(base.clone())).await;

    assert_eq!(
        result,
        CheckResult::new(
            Health::Critical,
            format!("Get {base:?}: stopped after 10 redirects")
        )
    );
}

#[tokio::test]
async fn response_timeout_is_critical() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut definition = get(format!("http://{}", listener.local_addr().unwrap()));
    definition.timeout = 50_000_000;

    let result = run(&definition).await;

    assert_eq!(result.health, Health::Critical);
    assert!(result.output.contains("deadline exceeded"), "{}", result.output);
}

/// Reserves a port that refuses connections. A closed listener could stay open in a child that another test is starting.
fn refusing_port() -> (tokio::net::TcpSocket, std::net::SocketAddr) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

#[tokio::test]
async fn connection_refused_is_critical() {
    let (_socket, address) = refusing_port();
    let tcp = CheckDefinition {
        kind: CheckKind::Tcp(target(address.to_string())),
        ..CheckDefinition::default()
    };

    let refused = format!("dial tcp {address}: connect: connection refused");
    assert_eq!(run(&tcp).await, CheckResult::new(Health::Critical, &refused));
    let url = format!("http://{address}/");
    assert_eq!(
        run(&get(url.clone())).await,
        CheckResult::new(Health::Critical, format!("Get {url:?}: {refused}"))
    );
}

#[tokio::test]
async fn tcp_check_passes_on_connect() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let tcp = CheckDefinition {
        kind: CheckKind::Tcp(target(address.clone())),
        ..CheckDefinition::default()
    };

    assert_eq!(
        run(&tcp).await,
        CheckResult::new(Health::Passing, format!("TCP connect {address}: Success"))
    );
}

#[tokio::test]
async fn invalid_urls_are_critical() {
    for url in [
        "",
        "ftp://127.0.0.1/",
        "http://",
        "/path",
        "http://[",
        "http://127.0.0.1:99999/",
    ] {
        assert_eq!(run(&get(url.to_owned())).await.health, Health::Critical, "{url}");
    }
}

#[tokio::test]
async fn certificates_are_verified_unless_skipped() {
    let certificate = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(certificate.signing_key.serialize_der());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.cert.der().clone()], key.into())
        .unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}/", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok(mut stream) = acceptor.accept(stream).await {
                let _ = stream.read(&mut [0; 1024]).await;
                stream
                    .write_all(raw_response("200 OK", "").as_bytes())
                    .await
                    .unwrap();
            }
        }
    });
    let request = HttpRequest {
        url,
        tls_server_name: "localhost".into(),
        ..HttpRequest::default()
    };

    let refused = run(&http_check(request.clone())).await;
    let accepted = run(&http_check(HttpRequest {
        tls_skip_verify: true,
        ..request
    }))
    .await;

    assert_eq!(refused.health, Health::Critical);
    assert!(refused.output.contains("tls: "), "{}", refused.output);
    assert_eq!(accepted.health, Health::Passing, "{}", accepted.output);
}

#[tokio::test]
async fn invalid_method_is_critical() {
    for (method, verb) in [("\u{e9}t\u{e9}", "\u{e9}t\u{e9}"), ("G T", "G t")] {
        let check = http_check(HttpRequest {
            url: "http://127.0.0.1:1/".to_owned(),
            method: method.to_owned(),
            ..HttpRequest::default()
        });

        let result = run(&check).await;

        assert_eq!(result.health, Health::Critical);
        assert_eq!(
            result.output,
            format!("{verb} \"http://127.0.0.1:1/\": net/http: invalid method")
        );
    }
}

async fn script(args: &[&str], timeout: Duration, max_bytes: usize) -> CheckResult {
    let definition = CheckDefinition {
        kind: CheckKind::Script(args.iter().map(|arg| (*arg).to_owned()).collect()),
        timeout: timeout.as_nanos().try_into().unwrap(),
        ..CheckDefinition::default()
    };
    super::run(&definition, max_bytes, None).await
}

async fn shell(script_text: &str) -> CheckResult {
    script(&["sh", "-c", script_text], Duration::from_secs(60), 4096).await
}

/// The expected statuses and outputs were recorded from Consul.
#[tokio::test]
async fn script_exit_code_determines_check_status() {
    for (text, health, output) in [
        ("echo out; echo err 1>&2; exit 0", Health::Passing, "out\nerr\n"),
        ("echo warn; exit 1", Health::Warning, "warn\n"),
        ("echo crit; exit 7", Health::Critical, "crit\n"),
        ("echo a; kill -9 $$", Health::Critical, "a\n"),
        ("cat", Health::Passing, ""),
    ] {
        assert_eq!(shell(text).await, CheckResult::new(health, output), "{text}");
    }
    for (program, output) in [
        (
            "/nonexistent",
            "fork/exec /nonexistent: no such file or directory",
        ),
        (
            "non-existent",
            "exec: \"non-existent\": executable file not found in $PATH",
        ),
        ("/", "fork/exec /: permission denied"),
    ] {
        let result = script(&[program], Duration::from_secs(60), 10).await;
        assert_eq!(result, CheckResult::new(Health::Critical, output));
    }
}

#[tokio::test]
async fn tail_of_long_script_output_is_kept() {
    let text = "head -c 9000 /dev/zero | tr '\\0' x; printf END";

    let result = script(&["sh", "-c", text], Duration::from_secs(60), 20).await;

    let expected = format!("Captured 20 of 9003 bytes\n...\n{}END", "x".repeat(17));
    assert_eq!(result, CheckResult::new(Health::Passing, expected));
}

#[tokio::test]
async fn timed_out_script_is_killed_with_its_children() {
    let dir = tempfile::tempdir().unwrap();
    let fifo = dir.path().join("held");
    let made = std::process::Command::new("mkfifo").arg(&fifo).status().unwrap();
    assert!(made.success());
    // The shell's child process holds the FIFO open until it is killed.
    let text = format!("exec 3<>{0}; (sleep 600) & echo begun; wait", fifo.display());

    let result = script(&["sh", "-c", &text], Duration::from_secs(3), 4096).await;

    let expected = "Timed out (3s) running check\n\nbegun\n";
    assert_eq!(result, CheckResult::new(Health::Critical, expected));
    // A non-blocking, write-only open of a FIFO fails once no reader is left.
    let opened = || {
        use std::os::unix::fs::OpenOptionsExt as _;
        let nonblocking = rustix::fs::OFlags::NONBLOCK.bits().try_into().unwrap();
        std::fs::OpenOptions::new()
            .write(true)
            .custom_flags(nonblocking)
            .open(&fifo)
    };
    while opened().is_ok() {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn udp_check_passes_on_timeout_and_fails_on_refusal() {
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap().to_string();
    let check = CheckDefinition {
        kind: CheckKind::Udp(address.clone()),
        timeout: 20_000_000,
        ..CheckDefinition::default()
    };

    let silent = run(&check).await;
    // A connected socket refuses other senders. A closed one could stay open in a child that another test is starting.
    socket.connect("127.0.0.1:1").await.unwrap();
    let default_timeout = CheckDefinition { timeout: 0, ..check };
    let refused = run(&default_timeout).await;

    assert_eq!(
        silent,
        CheckResult::new(Health::Passing, format!("UDP connect {address}: Success"))
    );
    assert_eq!(
        refused,
        CheckResult::new(
            Health::Critical,
            format!("read udp {address}: read: connection refused")
        )
    );
}

/// Starts a gRPC server that responds to every call with the given `grpc-status` and message.
async fn health_server(
    status: &'static str,
    message: &'static [u8],
) -> (String, tokio::task::JoinHandle<Vec<u8>>) {
    use http_body_util::{BodyExt as _, StreamBody};
    use hyper::body::Frame;
    use hyper_util::rt::{TokioExecutor, TokioIo};

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let task = tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let (sender, mut requests) = tokio::sync::mpsc::channel(1);
        let service = hyper::service::service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
            let sender = sender.clone();
            async move {
                assert_eq!(request.uri().path(), "/grpc.health.v1.Health/Check");
                assert_eq!(request.headers()["content-type"], "application/grpc");
                let body = request.into_body().collect().await.unwrap().to_bytes();
                sender.send(body.to_vec()).await.unwrap();
                let mut trailers = hyper::HeaderMap::new();
                trailers.insert("grpc-status", hyper::header::HeaderValue::from_static(status));
                trailers.insert(
                    "grpc-message",
                    hyper::header::HeaderValue::from_static("unknown service"),
                );
                let frames = [
                    Ok::<_, std::convert::Infallible>(Frame::data(bytes::Bytes::from_static(message))),
                    Ok(Frame::trailers(trailers)),
                ];
                Ok::<_, std::convert::Infallible>(hyper::Response::new(StreamBody::new(frames_of(frames))))
            }
        });
        // The client disconnects after receiving the response, so errors are ignored.
        let _ = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
            .serve_connection(TokioIo::new(stream), service)
            .await;
        requests.try_recv().unwrap_or_default()
    });
    (address, task)
}

fn frames_of<T>(items: impl IntoIterator<Item = T>) -> impl futures_util::Stream<Item = T> {
    let mut items = items.into_iter().collect::<std::collections::VecDeque<_>>();
    futures_util::stream::poll_fn(move |_| std::task::Poll::Ready(items.pop_front()))
}

#[tokio::test]
async fn grpc_check_queries_health_service() {
    let grpc = |address: String| CheckDefinition {
        kind: CheckKind::Grpc(target(address)),
        ..CheckDefinition::default()
    };
    for (status, message, service, requests, health, text) in [
        (
            "0",
            &b"\0\0\0\0\x02\x08\x01"[..],
            "",
            &b"\0\0\0\0\0"[..],
            Health::Passing,
            "gRPC check ADDRESS: success",
        ),
        (
            "0",
            b"\0\0\0\0\x02\x08\x02",
            "/web",
            b"\0\0\0\0\x05\x0a\x03web",
            Health::Critical,
            "gRPC ADDRESS/web serving status: NOT_SERVING",
        ),
        (
            "0",
            b"\0\0\0\0\0",
            "",
            b"\0\0\0\0\0",
            Health::Critical,
            "gRPC ADDRESS serving status: UNKNOWN",
        ),
        (
            "5",
            b"",
            "/x",
            b"\0\0\0\0\x03\x0a\x01x",
            Health::Critical,
            "rpc error: code = NotFound desc = unknown service",
        ),
        (
            "0",
            b"\0\0\0\0\x02\xff",
            "",
            b"\0\0\0\0\0",
            Health::Critical,
            "rpc error: code = Internal desc = response is not a valid health check response",
        ),
    ] {
        let (address, server) = health_server(status, message).await;

        let result = run(&grpc(format!("{address}{service}"))).await;

        assert_eq!(
            result,
            CheckResult::new(health, text.replace("ADDRESS", &address))
        );
        assert_eq!(server.await.unwrap(), requests);
    }

    let (_socket, closed) = refusing_port();
    let result = run(&grpc(closed.to_string())).await;
    assert_eq!(
        result.output,
        format!(
            "rpc error: code = Unavailable desc = connection error: desc = \"transport: Error while dialing: dial tcp \
             {closed}: connect: connection refused\""
        )
    );
}

#[tokio::test]
async fn h2ping_passes_only_against_http2_server() {
    let h2ping = |address: String| CheckDefinition {
        kind: CheckKind::H2ping(target(address)),
        ..CheckDefinition::default()
    };
    let (address, server) = health_server("0", b"").await;

    let result = run(&h2ping(address)).await;

    assert_eq!(
        result,
        CheckResult::new(Health::Passing, "HTTP2 ping was successful")
    );
    server.await.unwrap();
    let (base, _server) = self::server(vec!["HTTP/1.1 400 Bad Request\r\n\r\n".to_owned()]).await;
    let result = run(&h2ping(base.replace("http://", ""))).await;
    assert_eq!(result.health, Health::Critical);
    assert!(
        result.output.starts_with("HTTP2 ping failed: "),
        "{}",
        result.output
    );
}
