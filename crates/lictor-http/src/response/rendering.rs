//! [`Rendering`], a complete response body that many responses share. Its compressed form and its deltas are computed
//! once, when the first response needs them.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _, Shared};
use hyper::header::{HeaderName, HeaderValue};
use parking_lot::Mutex;
use uuid::Uuid;

use super::compress::{ChunkEncoder, GZIP_INLINE_MAX_BYTES, GZIP_MIN_BYTES};
use super::delta;
use super::encoder_thread_pool::WriterPool;
use super::json_list_encoder::CHUNK_BYTES;
use super::quota::{CallerId, Quota};
use super::reply::{BodyFormat, Indent};

/// In a client agent's request, the rendering that the agent has, or the nil ID. In the response, it marks the body as a
/// delta from that rendering.
pub(crate) const X_BASE: HeaderName = HeaderName::from_static("x-lictor-base");
/// In a response to a request with [`X_BASE`], the ID of the rendering and, after a space, its length in bytes.
pub(crate) const X_RENDERING: HeaderName = HeaderName::from_static("x-lictor-rendering");

/// Maximum number of deltas that a rendering keeps.
const DELTAS_MAX: usize = 16;

type Derived = Shared<BoxFuture<'static, Option<Bytes>>>;

/// A response body, already indented if the request asked for that.
pub(crate) struct Rendering {
    /// Identifies these bytes across servers and restarts.
    pub(crate) id: Uuid,
    pub(crate) text: Bytes,
    /// Counts the bytes of all forms until the last response that uses them has been sent.
    memory: Quota,
    caller: Option<CallerId>,
    gzip: Mutex<Option<Derived>>,
    /// By the ID of their base, oldest first.
    deltas: Mutex<Vec<(Uuid, Derived)>>,
}

impl fmt::Debug for Rendering {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Rendering").field(&self.id).finish()
    }
}

impl Rendering {
    /// Creates a rendering, whose memory counts against the share of `caller` in `memory`.
    pub(crate) fn new(id: Uuid, text: Bytes, memory: &Quota, caller: Option<CallerId>) -> Arc<Self> {
        Arc::new(Self {
            id,
            text: memory.track(caller, text),
            memory: memory.clone(),
            caller,
            gzip: Mutex::default(),
            deltas: Mutex::default(),
        })
    }

    /// Returns the memory that a cache must expect for this rendering with its other forms.
    pub(crate) fn size_bytes(&self) -> usize {
        2 * self.text.len()
    }

    /// Returns the value of [`X_RENDERING`].
    pub(crate) fn label(&self) -> Option<HeaderValue> {
        HeaderValue::try_from(format!("{} {}", self.id.simple(), self.text.len())).ok()
    }

    /// Parses a value of [`X_RENDERING`] into an ID and a length.
    pub(crate) fn parse_label(label: &HeaderValue) -> Option<(Uuid, usize)> {
        let (id, len) = label.to_str().ok()?.split_once(' ')?;
        Some((Uuid::try_parse(id).ok()?, len.parse().ok()?))
    }

    /// Supplies the compressed form, which a client agent has received from its server.
    pub(crate) fn set_gzip(&self, compressed: Bytes) {
        let compressed = self.memory.track(self.caller, compressed);
        *self.gzip.lock() = Some(std::future::ready(Some(compressed)).boxed().shared());
    }

    /// Returns the body for a client, and whether it is compressed.
    pub(crate) async fn body(&self, accepts_gzip: bool, pool: &WriterPool) -> (Bytes, bool) {
        if !accepts_gzip || self.text.len() < GZIP_MIN_BYTES {
            return (self.text.clone(), false);
        }
        let start = || self.derive(pool, compress(self.text.clone()));
        let compressed = self.gzip.lock().get_or_insert_with(start).clone();
        match compressed.await {
            Some(compressed) => (compressed, true),
            None => (self.text.clone(), false),
        }
    }

    /// Returns the delta from `base`, or `None` if it would not be much smaller than the body.
    pub(crate) async fn delta_from(&self, base: &Self, pool: &WriterPool) -> Option<Bytes> {
        let delta = {
            let mut deltas = self.deltas.lock();
            if let Some((_, delta)) = deltas.iter().find(|(id, _)| *id == base.id) {
                delta.clone()
            } else {
                let (from, to) = (base.text.clone(), self.text.clone());
                let encode =
                    async move { delta::encode(&from, &to).filter(|delta| delta.len() < to.len() / 2) };
                let delta = self.derive(pool, encode);
                if deltas.len() == DELTAS_MAX {
                    drop(deltas.remove(0));
                }
                deltas.push((base.id, delta.clone()));
                delta
            }
        };
        delta.await
    }

    /// Runs `work` once for all who await the result. Large bodies go to the writer pool, where the work continues even
    /// if the request that started it is cancelled.
    fn derive(
        &self,
        pool: &WriterPool,
        work: impl Future<Output = Option<Vec<u8>>> + Send + 'static,
    ) -> Derived {
        let (memory, caller) = (self.memory.clone(), self.caller);
        let work = async move {
            let mut bytes = work.await?;
            bytes.shrink_to_fit();
            Some(memory.track(caller, bytes.into()))
        };
        if self.text.len() <= GZIP_INLINE_MAX_BYTES {
            return work.boxed().shared();
        }
        pool.spawn(work).map(Option::flatten).boxed().shared()
    }
}

async fn compress(text: Bytes) -> Option<Vec<u8>> {
    let mut encoder = ChunkEncoder::new(BodyFormat {
        indent: Indent::None,
        gzip: true,
    });
    let (mut chunks, mut compressed) = (text.chunks(CHUNK_BYTES).peekable(), Vec::new());
    while let Some(chunk) = chunks.next() {
        let is_last = chunks.peek().is_none();
        compressed.extend(encoder.encode(chunk.to_vec(), is_last));
        if !is_last {
            tokio::task::yield_now().await;
        }
    }
    Some(compressed)
}
