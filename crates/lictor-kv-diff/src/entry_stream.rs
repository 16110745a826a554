//! Parses the response to a `?recurse` read while it arrives.

use bytes::{Buf as _, Bytes};
use lictor_client::{ClientError, KvEntry, ResponseStream};
use lictor_proto::{JsonArraySplitter, JsonSplitError};

/// Maximum size of one entry in JSON. It is generous, because the limit on values is configurable.
pub const ENTRY_MAX_BYTES: usize = 64 << 20;

/// The entries of one response, of which only one is held in memory.
#[derive(Debug)]
pub struct EntryStream {
    /// `None` once the body has ended.
    response: Option<ResponseStream>,
    objects: JsonArraySplitter,
    chunk: Bytes,
}

/// One element of an [`EntryStream`].
#[derive(Debug)]
pub struct StreamedEntry {
    /// The entry as the server has sent it.
    pub entry: KvEntry,
    /// Whether the key is not valid UTF-8. JSON has lost its real bytes, so it cannot be written, and it may be out of order.
    pub is_key_lossy: bool,
}

/// The reason why an [`EntryStream`] is incomplete.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The connection has failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The body is truncated, or is not an array of objects.
    #[error(transparent)]
    Array(#[from] JsonSplitError),
    /// An object is not an entry.
    #[error(transparent)]
    Entry(#[from] serde_json::Error),
}

impl EntryStream {
    /// Wraps a response of [`lictor_client::Client::stream_keys`]. One with status 404 has no entries.
    pub fn new(response: ResponseStream) -> Self {
        Self {
            response: response.status.is_success().then_some(response),
            objects: JsonArraySplitter::new(ENTRY_MAX_BYTES),
            chunk: Bytes::new(),
        }
    }

    /// Returns the next entry, or `None` at the end of a complete list.
    ///
    /// # Errors
    ///
    /// Fails if the response is malformed or cut off.
    pub async fn next(&mut self) -> Result<Option<StreamedEntry>, StreamError> {
        while let Some(response) = &mut self.response {
            let mut rest = &self.chunk[..];
            let object = self.objects.next(&mut rest)?;
            self.chunk.advance(self.chunk.len() - rest.len());
            if let Some(object) = object {
                let entry: KvEntry = serde_json::from_slice(&object)?;
                // The server writes invalid bytes as the escape `\ufffd`, but writes a real U+FFFD unescaped.
                let is_key_lossy = entry.key.contains(char::REPLACEMENT_CHARACTER)
                    && String::from_utf8_lossy(&object).contains("\\ufffd");
                return Ok(Some(StreamedEntry { entry, is_key_lossy }));
            }
            if let Some(chunk) = response.next().await? {
                self.chunk = chunk;
            } else {
                self.objects.finish()?;
                self.response = None;
            }
        }
        Ok(None)
    }
}
