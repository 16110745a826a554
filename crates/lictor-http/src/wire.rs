//! Wire formats: Go-compatible JSON encoding and decoding, the API representations of rows, and HTTP/1
//! request framing.

pub(crate) mod agent;
pub(crate) mod audit;
pub(crate) mod catalog;
pub(crate) mod catalog_decode;
pub(crate) mod decode;
pub(crate) mod framing;
pub(crate) mod json;
pub(crate) mod kv;
