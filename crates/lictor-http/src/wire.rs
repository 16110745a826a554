//! Wire formats: Go-compatible JSON encoding, and the API representations of rows.

pub(crate) mod agent_json;
pub(crate) mod audit_log_json;
pub(crate) mod catalog_decode;
pub(crate) mod catalog_json;
mod check_definition;
pub(crate) mod json;
pub(crate) mod kv_json;
