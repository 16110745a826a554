//! HTTP responses: handler replies, API errors, and bodies that are streamed at the client's pace.

pub(crate) mod body;
pub(crate) mod compress;
pub(crate) mod delta;
pub(crate) mod encoder_thread_pool;
pub(crate) mod error;
pub(crate) mod eviction;
pub(crate) mod json_list_encoder;
pub(crate) mod quota;
pub(crate) mod rendering;
pub(crate) mod reply;
pub(crate) mod value_reader;
