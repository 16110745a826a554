//! Request bodies. Files are streamed, so a whole file is never held in memory.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use indicatif::ProgressBar;

/// Number of bytes read from a file at a time.
const CHUNK_BYTES: usize = 128 * 1024;

/// The body of an HTTP request.
#[derive(Debug, Clone)]
pub enum RequestBody {
    /// A body held in memory.
    Buffered(Bytes),
    /// A byte range of a file, read while it is sent.
    File {
        /// The file to read.
        file: Arc<File>,
        /// The position of the next byte to send.
        offset: u64,
        /// The position after the last byte to send.
        end: u64,
        /// The progress bar, which is advanced as the file is sent.
        bar: ProgressBar,
    },
}

impl Default for RequestBody {
    fn default() -> Self {
        Self::Buffered(Bytes::new())
    }
}

impl<B: Into<Bytes>> From<B> for RequestBody {
    fn from(body: B) -> Self {
        Self::Buffered(body.into())
    }
}

impl RequestBody {
    /// Returns a body that streams the whole file and reports its progress to `bar`.
    ///
    /// # Errors
    ///
    /// Returns the I/O error if the length of the file cannot be read.
    pub fn file(file: File, bar: ProgressBar) -> io::Result<Self> {
        let len_bytes = file.metadata()?.len();
        Ok(Self::part(&Arc::new(file), 0..len_bytes, bar))
    }

    /// Returns a body that streams a byte range of a file. The range must be within the file.
    pub(crate) fn part(file: &Arc<File>, span: Range<u64>, bar: ProgressBar) -> Self {
        Self::File {
            file: Arc::clone(file),
            offset: span.start,
            end: span.end,
            bar,
        }
    }

    fn remaining_bytes(&self) -> u64 {
        match self {
            Self::Buffered(bytes) => bytes.len() as u64,
            Self::File { offset, end, .. } => end.saturating_sub(*offset),
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    /// Reads the next chunk with `block_in_place`, so that other tasks, such as session renewal, keep running
    /// if the disk stalls.
    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let remaining_bytes = self.remaining_bytes();
        if remaining_bytes == 0 {
            return Poll::Ready(None);
        }
        let chunk = match &mut *self {
            Self::Buffered(bytes) => Ok(std::mem::take(bytes)),
            Self::File {
                file, offset, bar, ..
            } => {
                let len = usize::try_from(remaining_bytes)
                    .unwrap_or(CHUNK_BYTES)
                    .min(CHUNK_BYTES);
                let mut chunk = vec![0; len];
                let read = tokio::task::block_in_place(|| file.read_exact_at(&mut chunk, *offset));
                read.map(|()| {
                    *offset += chunk.len() as u64;
                    bar.set_position(*offset);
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
