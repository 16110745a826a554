//! Limits on the resources that clients can use.

use std::time::Duration;

/// Limits on the resources that clients can use.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Maximum connections per client IP address (Consul's `http_max_conns_per_client`). 0 means unlimited.
    pub connections_per_client: u32,
    /// Maximum total connections. 0 means that only the open file limit restricts them.
    pub connections_max: u32,
    /// Size of a list above which each response encodes and streams its own copy, instead of sharing one.
    pub cached_list_max_bytes: usize,
    /// Maximum number of large responses that are streamed concurrently. Further requests for one get 429.
    pub streamed_responses_max: usize,
    /// Maximum bytes of streamed responses buffered for slow clients. Above it, new streamed responses
    /// get 429.
    pub unsent_max_bytes: usize,
    /// Time allowed from the first to the last byte of the request headers. Does not apply to idle
    /// connections.
    pub header_timeout: Duration,
    /// Time allowed for a request body, in addition to one second per 500 bytes received. A slower request
    /// gets 408.
    pub body_grace: Duration,
    /// How long a client may read nothing of a pending response before its connection is closed.
    pub write_timeout: Duration,
    /// Maximum size of the request line and headers, in bytes. A larger request gets 431.
    pub header_max_bytes: usize,
    /// Timeout of the TLS handshake.
    pub handshake_timeout: Duration,
    /// How long in-flight requests may take to finish during a graceful shutdown.
    pub drain_timeout: Duration,
    /// Maximum size of a KV value, in bytes (Consul's `kv_max_value_size`).
    pub kv_value_max_bytes: usize,
    /// Maximum size of a transaction request body, in bytes (Consul's `txn_max_req_len`).
    pub txn_body_max_bytes: usize,
    /// Maximum number of operations in a transaction.
    pub txn_ops_max: usize,
    /// Default `?wait` of a blocking query (Consul's `default_query_time`).
    pub wait_default: Duration,
    /// Maximum `?wait` of a blocking query (Consul's `max_query_time`).
    pub wait_max: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections_per_client: 200,
            connections_max: 0,
            cached_list_max_bytes: 32 * 1024 * 1024,
            streamed_responses_max: 4096,
            unsent_max_bytes: 256 * 1024 * 1024,
            header_timeout: Duration::from_secs(10),
            body_grace: Duration::from_secs(30),
            write_timeout: Duration::from_secs(60),
            header_max_bytes: 64 * 1024,
            handshake_timeout: Duration::from_secs(10),
            drain_timeout: Duration::from_secs(5),
            kv_value_max_bytes: lictor_proto::limits::KV_VALUE_MAX_BYTES,
            txn_body_max_bytes: lictor_proto::limits::TXN_BODY_MAX_BYTES,
            txn_ops_max: lictor_proto::limits::TXN_OPS_MAX,
            wait_default: lictor_proto::limits::WAIT_DEFAULT,
            wait_max: lictor_proto::limits::WAIT_MAX,
        }
    }
}

impl Limits {
    pub(crate) fn for_transport(&self) -> lictor_http_transport::Limits {
        lictor_http_transport::Limits {
            connections_per_client: self.connections_per_client,
            connections_max: self.connections_max,
            header_timeout: self.header_timeout,
            write_timeout: self.write_timeout,
            header_max_bytes: self.header_max_bytes,
            handshake_timeout: self.handshake_timeout,
        }
    }

    /// Returns how long a client may take to read one chunk of a streamed response. A client that reads
    /// nothing at all hits the connection's shorter write timeout first.
    pub(crate) fn chunk_timeout(&self) -> Duration {
        10 * self.write_timeout
    }
}
