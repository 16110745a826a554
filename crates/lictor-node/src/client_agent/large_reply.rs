//! Responses to client agents whose size API clients control: a node's catalog rows, and a token's policies.
//!
//! A large response is sent over a stream, where it is not bound by the RPC size limit and does not delay
//! heartbeats. The server encodes it as a sequence of partial messages, so it never holds a second copy.
//! Protobuf decodes their concatenation as one message.

use std::io;

use bytes::BytesMut;
use lictor_peer::{BULK_CHUNK_MAX_BYTES, BulkStream, Peers};
use lictor_proto::RaftId;
use prost::Message;

use crate::transport::stream_timeout::with_idle_timeout;

/// Maximum size of the rows or policies in an RPC response.
const INLINE_MAX_BYTES: usize = 1024 * 1024;

/// Returns whether rows with these encoded sizes fit in an RPC response. Stops at the first row that does not.
pub(super) fn fits_inline(mut sizes: impl Iterator<Item = usize>) -> bool {
    sizes.try_fold(INLINE_MAX_BYTES, usize::checked_sub).is_some()
}

/// Sends the message that results from merging `parts`.
pub(super) async fn send<M: Message>(mut stream: BulkStream, parts: impl Iterator<Item = M>) {
    let sent = async {
        let mut chunk = Vec::new();
        for part in parts {
            part.encode(&mut chunk)?;
            if chunk.len() >= BULK_CHUNK_MAX_BYTES {
                with_idle_timeout(stream.writer.write(&chunk)).await?;
                chunk.clear();
            }
        }
        with_idle_timeout(stream.writer.write(&chunk)).await?;
        with_idle_timeout(stream.writer.finish()).await
    };
    if let Err(error) = sent.await {
        tracing::debug!(%error, "failed to stream a response to a client agent");
    }
}

/// Opens a stream of this kind to `server`, and returns the message that it sends.
pub(super) async fn fetch<M: Message + Default>(
    peers: &Peers,
    server: RaftId,
    kind: u16,
    header: &[u8],
) -> io::Result<M> {
    let mut stream = peers
        .open_bulk_stream(server, kind, header)
        .await
        .map_err(io::Error::other)?;
    let mut encoded = BytesMut::new();
    while let Some(chunk) = with_idle_timeout(stream.reader.read()).await? {
        encoded.extend_from_slice(&chunk);
    }
    Ok(M::decode(encoded.freeze())?)
}
