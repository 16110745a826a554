//! Sends protobuf messages over a bulk stream, each after its length in four bytes.

use std::io;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use lictor_peer::{BulkReader, BulkWriter};
use prost::Message;
use tokio::time::Instant;

use crate::transport::stream_timeout::with_idle_timeout;

/// Messages are sent in chunks of this size. The reader's timeout restarts only after a whole chunk, so with large chunks a
/// slow link would look like a dead one.
const CHUNK_BYTES: usize = 32 * 1024;
const LENGTH_BYTES: usize = size_of::<u32>();

/// The receiving half of a stream.
pub(super) struct MessageReader {
    reader: BulkReader,
    buffer: BytesMut,
    message_max_bytes: usize,
    /// The time at which the last chunk arrived.
    heard_at: Instant,
}

impl MessageReader {
    pub(super) fn new(reader: BulkReader, message_max_bytes: usize) -> Self {
        Self {
            reader,
            buffer: BytesMut::new(),
            message_max_bytes,
            heard_at: Instant::now(),
        }
    }

    /// Returns the next message. Fails at the end of the stream, and if nothing has arrived for `silence_max`. Cancel safe.
    pub(super) async fn next<M: Message + Default>(
        &mut self,
        silence_max: Option<Duration>,
    ) -> io::Result<M> {
        loop {
            if let Some(len) = self
                .buffer
                .first_chunk()
                .map(|len| u32::from_le_bytes(*len) as usize)
            {
                if len > self.message_max_bytes {
                    return Err(io::Error::other(format!("a message of {len} bytes is too large")));
                }
                if self.buffer.len() >= LENGTH_BYTES + len {
                    self.buffer.advance(LENGTH_BYTES);
                    // Decode from a slice, which copies each ID. IDs that were decoded from `Bytes` would keep the whole
                    // message in memory.
                    return Ok(M::decode(&self.buffer.split_to(len)[..])?);
                }
            }
            let chunk = match silence_max {
                Some(max) => tokio::time::timeout_at(self.heard_at + max, self.reader.read()).await?,
                None => self.reader.read().await,
            };
            (self.buffer).extend_from_slice(&chunk?.ok_or(io::ErrorKind::UnexpectedEof)?);
            self.heard_at = Instant::now();
        }
    }
}

pub(super) async fn send(writer: &mut BulkWriter, message: &impl Message) -> io::Result<()> {
    let len = u32::try_from(message.encoded_len()).map_err(io::Error::other)?;
    let mut encoded = len.to_le_bytes().to_vec();
    message.encode(&mut encoded)?;
    for chunk in encoded.chunks(CHUNK_BYTES) {
        with_idle_timeout(writer.write(chunk)).await?;
    }
    Ok(())
}
