//! Request bodies. A large one can be streamed, so that it is never held in memory.

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::{fmt, io};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};

/// Number of bytes of a streamed body that are read at a time.
const CHUNK_BYTES: usize = 128 * 1024;

type ReadAt = Arc<dyn Fn(&mut [u8], u64) -> io::Result<()> + Send + Sync>;

/// The body of an HTTP request. Anything that converts into [`Bytes`] converts into it.
#[derive(Clone)]
pub struct RequestBody(Source);

#[derive(Clone)]
enum Source {
    Buffered(Bytes),
    /// The range holds the offsets that have yet to be sent.
    Streamed(Range<u64>, ReadAt),
}

impl Default for RequestBody {
    fn default() -> Self {
        Bytes::new().into()
    }
}

impl<B: Into<Bytes>> From<B> for RequestBody {
    fn from(body: B) -> Self {
        Self(Source::Buffered(body.into()))
    }
}

impl fmt::Debug for RequestBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RequestBody({} bytes)", self.remaining_bytes())
    }
}

impl RequestBody {
    /// Returns a body that is read while it is sent. `read_at` must fill its buffer from an offset within `range`.
    pub fn streamed(
        range: Range<u64>,
        read_at: impl Fn(&mut [u8], u64) -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        Self(Source::Streamed(range, Arc::new(read_at)))
    }

    fn remaining_bytes(&self) -> u64 {
        match &self.0 {
            Source::Buffered(bytes) => bytes.len() as u64,
            Source::Streamed(range, _) => range.end.saturating_sub(range.start),
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let remaining_bytes = self.remaining_bytes();
        if remaining_bytes == 0 {
            return Poll::Ready(None);
        }
        let chunk = match &mut self.0 {
            Source::Buffered(bytes) => Ok(std::mem::take(bytes)),
            Source::Streamed(range, read_at) => {
                let len = usize::try_from(remaining_bytes).unwrap_or(CHUNK_BYTES);
                let mut chunk = vec![0; len.min(CHUNK_BYTES)];
                read_at(&mut chunk, range.start).map(|()| {
                    range.start += chunk.len() as u64;
                    chunk.into()
                })
            }
        };
        Poll::Ready(Some(chunk.map(Frame::data)))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining_bytes() == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining_bytes())
    }
}
