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
const PIECE_BYTES: usize = 128 * 1024;

/// The body of an HTTP request.
#[derive(Debug, Clone)]
pub(crate) enum Sent {
    /// A body held in memory.
    Whole(Bytes),
    /// A byte range of a file, read while it is sent.
    File {
        file: Arc<File>,
        at: u64,
        end: u64,
        bar: ProgressBar,
    },
}

impl Default for Sent {
    fn default() -> Self {
        Self::Whole(Bytes::new())
    }
}

impl<B: Into<Bytes>> From<B> for Sent {
    fn from(body: B) -> Self {
        Self::Whole(body.into())
    }
}

impl Sent {
    /// Returns a body that streams the whole file and reports its progress to `bar`.
    pub(crate) fn file(file: File, bar: ProgressBar) -> io::Result<Self> {
        let len_bytes = file.metadata()?.len();
        Ok(Self::part(&Arc::new(file), 0..len_bytes, bar))
    }

    /// Returns a body that streams a byte range of a file. The range must be within the file.
    pub(crate) fn part(file: &Arc<File>, span: Range<u64>, bar: ProgressBar) -> Self {
        Self::File {
            file: Arc::clone(file),
            at: span.start,
            end: span.end,
            bar,
        }
    }

    fn left_bytes(&self) -> u64 {
        match self {
            Self::Whole(bytes) => bytes.len() as u64,
            Self::File { at, end, .. } => end.saturating_sub(*at),
        }
    }
}

impl Body for Sent {
    type Data = Bytes;
    type Error = io::Error;

    /// Reads the next chunk with `block_in_place`, so that other tasks, such as session renewal, keep running
    /// if the disk stalls.
    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let left_bytes = self.left_bytes();
        if left_bytes == 0 {
            return Poll::Ready(None);
        }
        let piece = match &mut *self {
            Self::Whole(bytes) => Ok(std::mem::take(bytes)),
            Self::File { file, at, bar, .. } => {
                let wanted = usize::try_from(left_bytes)
                    .unwrap_or(PIECE_BYTES)
                    .min(PIECE_BYTES);
                let mut piece = vec![0; wanted];
                let read = tokio::task::block_in_place(|| file.read_exact_at(&mut piece, *at));
                read.map(|()| {
                    *at += piece.len() as u64;
                    bar.set_position(*at);
                    piece.into()
                })
            }
        };
        Poll::Ready(Some(piece.map(Frame::data)))
    }

    fn is_end_stream(&self) -> bool {
        self.left_bytes() == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left_bytes())
    }
}
