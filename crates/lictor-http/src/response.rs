//! HTTP responses: handler replies, API errors, and bodies that are streamed at the client's pace.

pub(crate) mod body;
pub(crate) mod compress;
pub(crate) mod error;
pub(crate) mod list;
pub(crate) mod reply;
pub(crate) mod writer_pool;
