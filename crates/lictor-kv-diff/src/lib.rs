//! Compares two sorted lists of keys, and groups the writes that make them equal into transactions. `lictor kv sync`,
//! `lictor kv rollback` and `lictor mirror` differ in where their lists come from, and in how they send the transactions.
//!
//! ```text
//! wanted keys ──> Comparison <── current keys
//!                     └──Difference──> TxnBatch ──> /v1/txn
//! ```

mod comparison;
mod entry_stream;
mod txn_batch;

pub use comparison::{Comparison, Difference, Listing, UnsortedError};
pub use entry_stream::{ENTRY_MAX_BYTES, EntryStream, StreamError, StreamedEntry};
pub use txn_batch::{TxnBatch, is_url_safe};
