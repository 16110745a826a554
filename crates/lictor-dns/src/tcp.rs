//! Serves DNS over TCP (RFC 7766). The queries of one connection are handled concurrently.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};

use crate::handler::Handler;
use crate::request::{Client, QUERY_MAX_BYTES, Transport};

/// Maximum number of connections of one listener. A further one replaces the oldest, so that idle connections
/// cannot lock other clients out.
const CONNECTIONS_MAX: usize = 256;
/// Maximum number of a connection's queries that are handled at once. Further ones wait in the socket.
const PIPELINED_MAX: usize = 16;
/// How long a connection may take to send its next query, or to accept a response. Consul uses the same time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(8);
/// Delay after a failed `accept`, for example for lack of file descriptors.
const ACCEPT_ERROR_PAUSE: Duration = Duration::from_millis(50);

/// Accepts and serves connections. Dropping the future closes all of them.
pub(crate) async fn serve(listener: TcpListener, handler: Arc<Handler>) {
    let (mut tasks, mut oldest_first) = (JoinSet::new(), VecDeque::<AbortHandle>::new());
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = tasks.join_next() => continue,
        };
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept DNS connection; will retry");
                tokio::time::sleep(ACCEPT_ERROR_PAUSE).await;
                continue;
            }
        };
        oldest_first.retain(|task| !task.is_finished());
        if oldest_first.len() >= CONNECTIONS_MAX
            && let Some(oldest) = oldest_first.pop_front()
        {
            oldest.abort();
            handler.metrics.refused.record(peer.ip(), "TCP connections");
        }
        let handler = Arc::clone(&handler);
        let client = Client {
            address: peer.ip(),
            transport: Transport::Tcp,
        };
        oldest_first.push_back(tasks.spawn(async move {
            if let Err(error) = serve_connection(stream, client, &handler).await {
                tracing::debug!(%error, %peer, "closed DNS connection");
            }
        }));
    }
}

async fn serve_connection(mut stream: TcpStream, client: Client, handler: &Handler) -> io::Result<()> {
    lictor_net::configure(&stream, lictor_net::Keepalive::ACCEPTED)?;
    let (mut received, mut chunk) = (Vec::new(), vec![0; 1024]);
    let mut pending = FuturesUnordered::new();
    let (mut is_open, mut idle_until) = (true, Instant::now() + IDLE_TIMEOUT);
    loop {
        while pending.len() < PIPELINED_MAX
            && let Some(query) = take_query(&mut received)?
        {
            pending.push(async move { handler.respond(&query, client).await });
        }
        if !is_open && pending.is_empty() {
            return Ok(());
        }
        tokio::select! {
            biased;
            Some(response) = pending.next() => {
                let Some(response) = response else { return Ok(()) };
                timeout(IDLE_TIMEOUT, stream.write_all(&frame(&response))).await??;
                idle_until = Instant::now() + IDLE_TIMEOUT;
            }
            () = sleep_until(idle_until), if pending.is_empty() => return Ok(()),
            len_bytes = stream.read(&mut chunk), if is_open && pending.len() < PIPELINED_MAX => match len_bytes? {
                0 => is_open = false,
                len_bytes => received.extend_from_slice(&chunk[..len_bytes]),
            },
        }
    }
}

/// Removes the first query from `received`, or returns `None` if it is incomplete.
fn take_query(received: &mut Vec<u8>) -> io::Result<Option<Vec<u8>>> {
    let Some((prefix, rest)) = received.split_first_chunk() else {
        return Ok(None);
    };
    let len_bytes = usize::from(u16::from_be_bytes(*prefix));
    if len_bytes > QUERY_MAX_BYTES {
        return Err(io::Error::other("the query is too large"));
    }
    let query = rest.get(..len_bytes).map(<[u8]>::to_vec);
    if query.is_some() {
        received.drain(..2 + len_bytes);
    }
    Ok(query)
}

/// Prefixes a message, which has at most 65,535 bytes, with its length.
pub(crate) fn frame(message: &[u8]) -> Vec<u8> {
    let len_bytes = u16::try_from(message.len()).unwrap_or(u16::MAX);
    [&len_bytes.to_be_bytes(), message].concat()
}
