//! Tests of responses whose values are on a disk that can be slow or fail.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper_util::rt::{TokioExecutor, TokioIo};
use lictor_state::{CachePolicy, MemValueStore, ValueError, ValueStore, ValueStub};
use parking_lot::{Condvar, Mutex};

use super::http_transport::{tls, tls_stream};
use super::raw_http_client::{Connection, RawResponse};
use super::{TestServer, streaming_limits, wait_until};
use crate::response::body::Body;
use crate::{HttpsConfig, Limits, Listener, Options};

const READ_ERROR: &str = "failed to read a value from disk: injected fault";
const EVENTS: [(&str, &str); 1] = [("Accept", "text/event-stream")];
const GZIP: [(&str, &str); 1] = [("Accept-Encoding", "gzip")];

/// A value store without a cache, which records its reads and can delay or fail them.
#[derive(Debug)]
struct Disk {
    values: MemValueStore,
    /// The policy of each read that has started.
    reads: Mutex<Vec<CachePolicy>>,
    /// The number of further reads that succeed.
    good_reads: AtomicUsize,
    is_stalled: Mutex<bool>,
    resumed: Condvar,
}

impl Disk {
    fn set_stalled(&self, is_stalled: bool) {
        *self.is_stalled.lock() = is_stalled;
        self.resumed.notify_all();
    }

    fn fail_after(&self, reads: usize) {
        self.good_reads.store(reads, Ordering::SeqCst);
    }

    fn read_count(&self) -> usize {
        self.reads.lock().len()
    }
}

impl ValueStore for Disk {
    fn value_min_bytes(&self) -> usize {
        self.values.value_min_bytes()
    }

    fn put(&self, value: &[u8], sha256: &[u8; 32]) -> Result<u64, ValueError> {
        self.values.put(value, sha256)
    }

    fn repair(&self, stub: &ValueStub, value: &[u8]) -> Result<bool, ValueError> {
        self.values.repair(stub, value)
    }

    fn get_cached(&self, _stub: &ValueStub) -> Option<Bytes> {
        None
    }

    fn get(&self, stub: &ValueStub, cache: CachePolicy) -> Result<Bytes, ValueError> {
        self.reads.lock().push(cache);
        self.resumed
            .wait_while(&mut self.is_stalled.lock(), |is_stalled| *is_stalled);
        let left = self.good_reads.load(Ordering::SeqCst);
        if left == 0 {
            return Err(ValueError::Read("injected fault".to_owned()));
        }
        self.fail_after(left - 1);
        self.values.get(stub, cache)
    }

    fn release(&self, stub: ValueStub) {
        self.values.release(stub);
    }

    fn take_released(&self) -> Vec<ValueStub> {
        self.values.take_released()
    }

    fn delete(&self, stubs: &[ValueStub]) -> Result<(), ValueError> {
        self.values.delete(stubs)
    }

    fn flush(&self) -> Result<(), ValueError> {
        self.values.flush()
    }
}

struct Fixture {
    server: TestServer,
    client: Connection,
    disk: Arc<Disk>,
}

impl Fixture {
    /// Starts a server with three keys under `few/`, which fit in one buffer, and eight under `many/`, which do not.
    /// The values are still in memory.
    async fn with_limits(limits: Limits) -> Self {
        let options = Options {
            raft_kv_demo: true,
            ..Options::default()
        };
        let server = TestServer::with(limits, options).await;
        let mut client = server.connect().await;
        client.put("/v1/kv/few/a?flags=7", &text(0, 5000)).await;
        client.put("/v1/kv/few/b", "small").await;
        client.put("/v1/kv/few/c", &text(1, 6000)).await;
        for at in 0..8 {
            client.put(&format!("/v1/kv/many/{at}"), &text(at, 300_000)).await;
        }
        let disk = Arc::new(Disk {
            values: MemValueStore::new(1),
            reads: Mutex::default(),
            good_reads: AtomicUsize::new(usize::MAX),
            is_stalled: Mutex::default(),
            resumed: Condvar::new(),
        });
        Self { server, client, disk }
    }

    async fn on_disk() -> Self {
        let fixture = Self::with_limits(streaming_limits()).await;
        fixture.move_values_to_disk();
        fixture
    }

    /// Does the work of the checkpoint thread, which has no value store in an in-memory node.
    fn move_values_to_disk(&self) {
        let store = Arc::clone(&self.disk) as Arc<dyn ValueStore>;
        for value in self.server.node.view().large_values() {
            value.move_to(&store).unwrap();
        }
    }

    /// Starts `count` blocking queries on `target`, and waits until all are registered.
    async fn watch(&mut self, target: &str, count: usize) -> Vec<Connection> {
        let index = self.client.get(target).await.index();
        let mut watchers = Vec::new();
        for _ in 0..count {
            let mut watcher = self.server.connect().await;
            watcher
                .send_request("GET", &format!("{target}&index={index}"), "")
                .await;
            watchers.push(watcher);
        }
        wait_until("the queries block", || {
            self.server.node.watches().waiters() > count
        })
        .await;
        watchers
    }
}

/// Returns `len` bytes that depend on `seed`.
fn text(seed: usize, len: usize) -> String {
    let mut text = String::new();
    while text.len() < len {
        write!(text, "{} ", text.len() * 31 + seed).unwrap();
    }
    text.truncate(len);
    text
}

fn txn(verb: &str, key: &str) -> String {
    format!(r#"[{{"KV":{{"Verb":"{verb}","Key":"{key}"}}}}]"#)
}

/// Returns the method, target and body of each kind of read whose response has one buffer.
fn buffered_reads() -> Vec<(&'static str, &'static str, String)> {
    let targets = [
        "/v1/kv/few/a",
        "/v1/kv/few/a?raw",
        "/v1/kv/few/a?pretty",
        "/v1/kv/few/a?explain",
        "/v1/kv/few/a?raw&explain",
        "/v1/kv/few/a?index=1",
        "/v1/kv/many/0",
        "/v1/kv/few/?recurse",
        "/v1/kv/few/?recurse&index=1",
        "/v1/kv/few/?recurse&explain&reverse",
        "/v1/kv/few/?recurse&limit=1",
        "/v1/kv/few/?recurse&match=**c",
        "/v1/kv/few/?recurse&changed",
        "/v1/kv/few/?recurse&changed&index=2",
        "/v1/kv-watch?key=few/a&prefix=few/c",
        "/v1/kv-watch?prefix=few/&changed&index=2",
    ];
    let gets = targets.into_iter().map(|target| ("GET", target, String::new()));
    let txns = [txn("get", "few/a"), txn("get-tree", "few/")].map(|body| ("PUT", "/v1/txn", body));
    gets.chain(txns).collect()
}

/// Returns the method, target and body of each kind of read whose response is streamed.
fn streamed_reads() -> Vec<(&'static str, &'static str, String)> {
    vec![
        ("GET", "/v1/kv/many/?recurse", String::new()),
        ("GET", "/v1/kv/many/?recurse&changed&index=2", String::new()),
        ("GET", "/v1/kv-watch?prefix=many/", String::new()),
        ("PUT", "/v1/txn", txn("get-tree", "many/")),
    ]
}

/// Returns the responses to all kinds of reads, without the headers that depend on the time.
async fn read_everything(client: &mut Connection) -> Vec<(String, Vec<u8>)> {
    let demo = ("GET", "/key?key=few/a", String::new());
    let mut responses = Vec::new();
    for (method, target, body) in [buffered_reads(), streamed_reads(), vec![demo]].concat() {
        for headers in [&[][..], &GZIP] {
            // An unknown parameter keeps the list from being found in the cache.
            let separator = if target.contains('?') { '&' } else { '?' };
            let unique = format!("{target}{separator}serial={}", uuid::Uuid::new_v4());
            let RawResponse { status, head, body } =
                client.request_with(method, &unique, headers, &body).await;
            assert_eq!(status, 200, "{target}");
            let is_stable = |line: &&str| !line.starts_with("Date") && !line.contains("Position");
            let head: Vec<_> = head.lines().filter(is_stable).collect();
            responses.push((format!("{target} {head:?}"), body));
        }
    }
    responses
}

#[tokio::test]
async fn responses_do_not_depend_on_where_the_values_are() {
    for limits in [Limits::default(), streaming_limits()] {
        let mut fixture = Fixture::with_limits(limits).await;
        let from_memory = read_everything(&mut fixture.client).await;

        fixture.move_values_to_disk();
        let from_disk = read_everything(&mut fixture.client).await;

        assert!(fixture.disk.read_count() >= from_disk.len());
        for (expected, actual) in from_memory.iter().zip(&from_disk) {
            assert_eq!(expected.0, actual.0);
            assert!(expected.1 == actual.1, "{}", expected.0);
        }
    }
}

#[tokio::test]
async fn only_single_keys_fill_the_cache() {
    let mut fixture = Fixture::on_disk().await;

    for target in [
        "/v1/kv/few/a",
        "/v1/kv/few/a?recurse",
        "/v1/kv/few/a?recurse&limit=1",
    ] {
        fixture.client.get(target).await;
    }

    let expected = [CachePolicy::Fill, CachePolicy::Bypass, CachePolicy::Bypass];
    assert_eq!(*fixture.disk.reads.lock(), expected);
}

#[tokio::test]
async fn unreadable_value_gives_500_with_the_cause() {
    let mut fixture = Fixture::on_disk().await;
    fixture.disk.fail_after(0);

    for (method, target, body) in [buffered_reads(), streamed_reads()].concat() {
        for headers in [&[][..], &GZIP, &EVENTS] {
            let response = fixture.client.request_with(method, target, headers, &body).await;
            assert_eq!((response.status, response.text()), (500, READ_ERROR), "{target}");
        }
    }
    let demo = fixture.client.get("/key?key=few/a").await;
    assert_eq!(
        (demo.status, demo.header("X-Lictor-Reason")),
        (500, Some(READ_ERROR))
    );
    fixture.disk.fail_after(1);
    assert_eq!(fixture.client.get("/v1/kv/few/?recurse").await.status, 500);
    fixture.disk.fail_after(usize::MAX);
    read_everything(&mut fixture.client).await;
}

#[tokio::test]
async fn streamed_list_is_aborted_at_an_unreadable_value() {
    let fixture = Fixture::on_disk().await;

    for (method, target, body) in streamed_reads() {
        for headers in [&[][..], &GZIP] {
            fixture.disk.fail_after(4);
            let mut client = fixture.server.connect().await;
            client.send_request_with(method, target, headers, &body).await;

            let received = client.read_until_closed().await;

            assert!(!received.ends_with(b"\r\n0\r\n\r\n"), "{target}");
            assert_eq!(fixture.disk.good_reads.load(Ordering::SeqCst), 0);
        }
    }
}

#[tokio::test]
async fn http2_stream_is_reset_at_an_unreadable_value() {
    let fixture = Fixture::on_disk().await;
    let (tls, node) = (tls(), fixture.server.node.clone());
    let agent = lictor_agent::Agent::start(node.clone(), lictor_agent::Config::default()).unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let https = tokio::sync::watch::channel(HttpsConfig::without_client_auth(tls.server)).1;
    let _handle = super::serve((node, agent), Listener::Tls(listener, https), streaming_limits());
    let io = TokioIo::new(tls_stream(address, tls.roots, b"h2").await);
    let (mut client, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), io)
        .await
        .unwrap();
    tokio::spawn(connection);
    let mut get_list = async || {
        let request = hyper::Request::get("https://localhost/v1/kv/many/?recurse").body(Body::default());
        client
            .send_request(request.unwrap())
            .await?
            .into_body()
            .collect()
            .await
    };

    fixture.disk.fail_after(4);
    assert!(get_list().await.is_err());
    fixture.disk.fail_after(usize::MAX);
    assert!(get_list().await.is_ok());
}

#[tokio::test]
async fn event_that_fails_midway_becomes_an_error_at_the_previous_position() {
    let mut fixture = Fixture::on_disk().await;
    fixture.disk.fail_after(4);
    let target = "/v1/kv/many/?recurse&changed&index=2";

    let response = fixture.client.request_with("GET", target, &EVENTS, "").await;

    assert!(response.text().ends_with("}\nid: 2\nevent: error\n\n"));
    assert_eq!(response.text().matches("\n\n").count(), 1);
}

#[tokio::test]
async fn stream_ends_with_an_error_event_if_a_later_read_fails() {
    let mut fixture = Fixture::on_disk().await;
    let mut stream = fixture.server.connect().await;
    stream
        .send_request_with("GET", "/v1/kv/few/?recurse", &EVENTS, "")
        .await;
    stream.head().await;
    assert!(stream.chunk().await.ends_with(b"}]\n\n"));

    fixture.disk.fail_after(0);
    fixture.client.put("/v1/kv/few/b", "changed").await;

    assert_eq!(stream.chunk().await, b"event: error\ndata: null\n\n");
    assert_eq!(stream.chunk().await, b"");
}

#[tokio::test]
async fn applied_transaction_says_so_if_its_results_cannot_be_sent() {
    let limits = Limits {
        streamed_responses_max: 0,
        ..Limits::default()
    };
    let mut fixture = Fixture::with_limits(limits).await;
    fixture.move_values_to_disk();

    for (prefix, good_reads, cause) in [
        ("few/", 0, READ_ERROR),
        ("many/", 4, READ_ERROR),
        ("many/", usize::MAX, "too many large responses"),
    ] {
        fixture.disk.fail_after(good_reads);
        let key = format!("written/{good_reads}");
        let ops = format!(
            r#"[{{"KV":{{"Verb":"set","Key":"{key}"}}}},{{"KV":{{"Verb":"get-tree","Key":"{prefix}"}}}}]"#
        );

        let response = fixture.client.put("/v1/txn", &ops).await;

        assert_eq!(response.status, 500);
        let text = response.text();
        assert!(
            text.starts_with("transaction was applied") && text.contains(cause),
            "{text}"
        );
        assert_eq!(fixture.client.get(&format!("/v1/kv/{key}")).await.status, 200);
    }
}

#[tokio::test]
async fn stalled_disk_delays_only_the_requests_that_need_it() {
    let mut fixture = Fixture::on_disk().await;
    for at in 0..100 {
        fixture
            .client
            .put(&format!("/v1/kv/large/{at}"), &text(at, 5000))
            .await;
        fixture
            .client
            .put(&format!("/v1/kv/small/{at}"), &text(at, 4000))
            .await;
    }
    fixture.move_values_to_disk();
    fixture.disk.set_stalled(true);
    let mut waiting = Vec::new();
    for at in 0..100 {
        let mut client = fixture.server.connect().await;
        let query = ["", "?recurse", "?recurse&match=**"][at % 3];
        client
            .send_request("GET", &format!("/v1/kv/large/{at}{query}"), "")
            .await;
        waiting.push(client);
    }
    wait_until("all threads wait for the disk", || {
        fixture.disk.read_count() >= 32
    })
    .await;

    let client = &mut fixture.client;
    let session = client.put("/v1/session/create", r#"{"TTL":"60s"}"#).await;
    let session = serde_json::from_slice::<serde_json::Value>(&session.body).unwrap();
    let session = session["ID"].as_str().unwrap();
    for (method, target, body) in [
        ("GET", "/v1/kv/?keys", ""),
        ("GET", "/v1/kv/?recurse&novalue", ""),
        ("GET", "/v1/kv/?recurse&count", ""),
        ("GET", "/v1/kv/few/a?novalue&explain", ""),
        ("GET", "/v1/kv/few/b", ""),
        ("GET", "/v1/kv/small/?recurse", ""),
        ("PUT", &format!("/v1/kv/few/a?acquire={session}"), &text(0, 5000)),
        ("GET", "/v1/locks", ""),
        ("PUT", "/v1/kv/few/c?cas=1", ""),
        ("PUT", &format!("/v1/session/renew/{session}"), ""),
        ("PUT", "/v1/txn", &txn("set", "many/0")),
    ] {
        assert_eq!(client.request(method, target, body).await.status, 200, "{target}");
    }

    assert_eq!(fixture.disk.read_count(), 32);
    fixture.disk.set_stalled(false);
    for client in &mut waiting {
        assert_eq!(client.read_response().await.status, 200);
    }
}

#[tokio::test]
async fn watchers_share_reads_and_all_see_a_failure() {
    const WATCHERS: usize = 80;
    let mut fixture = Fixture::on_disk().await;
    let mut watchers = fixture.watch("/v1/kv/few/?recurse", WATCHERS).await;
    fixture.disk.reads.lock().clear();

    fixture.client.put("/v1/kv/few/b", "changed").await;

    for watcher in &mut watchers {
        assert!(watcher.read_response().await.body.len() > 11_000);
    }
    assert_eq!(fixture.disk.read_count(), 2);

    let mut watchers = fixture.watch("/v1/kv/few/?recurse", WATCHERS).await;
    fixture.disk.fail_after(0);
    fixture.client.put("/v1/kv/few/b", "changed again").await;
    for watcher in &mut watchers {
        assert_eq!(watcher.read_response().await.text(), READ_ERROR);
    }
    fixture.disk.fail_after(usize::MAX);
    assert_eq!(
        fixture.client.get("/v1/kv/few/?recurse&index=2").await.status,
        200
    );
}

#[tokio::test]
async fn watchers_that_share_a_compressed_body_get_the_whole_value() {
    let mut fixture = Fixture::on_disk().await;
    let index = fixture.client.get("/v1/kv/many/0").await.index();
    let mut watchers = Vec::new();
    for _ in 0..20 {
        let mut watcher = fixture.server.connect().await;
        let target = format!("/v1/kv/many/0?raw&index={index}");
        watcher.send_request_with("GET", &target, &GZIP, "").await;
        watchers.push(watcher);
    }
    wait_until("the queries block", || {
        fixture.server.node.watches().waiters() > 20
    })
    .await;
    let value = text(9, 500_000);

    fixture.client.put("/v1/kv/many/0", &value).await;

    for watcher in &mut watchers {
        let body = watcher.read_response().await.body;
        assert!(std::io::read_to_string(flate2::read::GzDecoder::new(&body[..])).unwrap() == value);
    }
}

#[tokio::test]
async fn stalled_client_neither_reads_ahead_nor_keeps_deleted_values() {
    let limits = Limits {
        write_timeout: Duration::from_millis(500),
        ..streaming_limits()
    };
    let mut fixture = Fixture::with_limits(limits).await;
    // The list is larger than the buffers of a socket.
    let value = text(0, 500_000);
    for at in 0..100 {
        fixture.client.put(&format!("/v1/kv/many/x{at}"), &value).await;
    }
    fixture.move_values_to_disk();
    let mut stalled = Vec::new();
    for headers in [&[][..], &EVENTS] {
        let mut client = fixture.server.connect().await;
        client
            .send_request_with("GET", "/v1/kv/many/?recurse", headers, "")
            .await;
        client.head().await;
        stalled.push(client);
    }

    fixture.client.request("DELETE", "/v1/kv/many/?recurse", "").await;

    let released = Mutex::new(Vec::new());
    wait_until("the deleted values are released", || {
        let mut released = released.lock();
        released.extend(fixture.disk.take_released());
        released.len() == 108
    })
    .await;
    assert!(fixture.disk.read_count() < 108, "{}", fixture.disk.read_count());
}
