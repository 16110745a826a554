//! Tests that send requests over real sockets to an in-memory node, and that check the memory footprint of
//! blocking queries.

mod blocking_queries;
mod config_options;
mod cors;
mod documented_endpoints;
mod http_transport;
mod invalid_requests;
mod kv_extensions;
mod kv_write_diagnostics;
mod lock_endpoints;
mod lock_queue_limits;
mod openapi;
mod operator_endpoints;
mod raft_kv_demo_acl;
mod raw_http_client;
mod resource_limits;
mod route_policies;
mod snapshots;
mod streamed_lists;
mod values_on_disk;
mod web_ui;

use std::mem::size_of;

use lictor_agent::{Agent, Config};
use lictor_node::{Identity, Node};
use tokio::net::TcpListener;

use self::raw_http_client::Connection;
use crate::request::context::RequestContext;
use crate::routes::{kv, session};
use crate::server::request_dispatch::ResponseFuture;
use crate::{Api, Handle, Limits, Listener, Options};

/// A test server listening on an ephemeral port.
struct TestServer {
    node: Node,
    address: std::net::SocketAddr,
    handle: Handle,
}

impl TestServer {
    async fn start() -> Self {
        Self::with_limits(Limits::default()).await
    }

    async fn with_limits(limits: Limits) -> Self {
        Self::with(limits, Options::default()).await
    }

    async fn with(limits: Limits, options: Options) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (node, agent) = agent().await;
        let api = Api {
            node: node.clone(),
            agent,
            options,
            audit: None,
        };
        let handle = crate::serve(vec![Listener::Plain(listener)], api, limits).unwrap();
        Self {
            node,
            address,
            handle,
        }
    }

    async fn connect(&self) -> Connection {
        Connection::open(self.address).await
    }
}

/// Returns limits under which the lists that exceed one buffer are streamed, instead of cached.
fn streaming_limits() -> Limits {
    Limits {
        cached_list_max_bytes: 256 * 1024,
        ..Limits::default()
    }
}

fn serve((node, agent): (Node, Agent), listener: Listener, limits: Limits) -> Handle {
    let api = Api {
        node,
        agent,
        options: Options::default(),
        audit: None,
    };
    crate::serve(vec![listener], api, limits).unwrap()
}

/// Starts a single-node leader with a registered agent, so that sessions can be created.
async fn agent() -> (Node, Agent) {
    let identity = Identity {
        node: "n1".to_owned(),
        node_id: "11111111-2222-4333-8444-555555555555".to_owned(),
        datacenter: "dc1".to_owned(),
        address: "127.0.0.1".to_owned(),
        server_port: 8300,
        http_address: String::new(),
    };
    let node = Node::in_memory(identity).unwrap();
    let agent = Agent::start(node.clone(), Config::default()).unwrap();
    agent.register_self().await.unwrap();
    (node, agent)
}

/// Polls until `condition` holds. For conditions that have no notification to wait on.
async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    for _ in 0..20_000 {
        if condition() {
            return;
        }
        tokio::time::sleep(std::time::Duration::from_micros(500)).await;
    }
    panic!("timed out waiting until {description}");
}

fn size_of_future<F>(_: fn(RequestContext) -> F) -> usize {
    size_of::<F>()
}

/// Bounds the memory of an idle blocking query, which holds one boxed handler future in addition to hyper's
/// buffers.
#[test]
fn blocking_query_future_is_at_most_one_kilobyte() {
    let sizes = [
        size_of_future(kv::get),
        size_of_future(session::info),
        size_of_future(session::list),
        size_of_future(session::list_by_node),
    ];

    assert!(sizes.iter().all(|size| *size <= 1024), "{sizes:?}");
    assert!(
        size_of::<ResponseFuture>() <= 256,
        "{}",
        size_of::<ResponseFuture>()
    );
    let connection = lictor_http_transport::connection_task_bytes::<crate::server::Server>();
    assert!(connection <= 1280, "{connection}");
}
