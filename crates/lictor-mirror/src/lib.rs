//! Copies a running Consul cluster (the source) into another cluster (the target), replicates changes, and
//! cuts clients over to the target. This crate implements `lictor mirror`, and its messages name that
//! command's flags.
//!
//! ```text
//! source ──sorted keys──> Comparison <──sorted keys── target
//!                            └──differences──> TxnWriter ──transactions──> target
//! ```
//!
//! The comparison is stateless, so the next comparison repairs any interrupted step. The mirror stores its
//! state in a key on the target for safety checks: the source's index must never go backwards, and a target
//! that has been cut over must not be overwritten.
//!
//! After the initial copy, a blocking query waits for changes under the source prefix. With many keys, the
//! mirror descends only into prefixes whose index has increased. With `-listen`, the mirror also proxies
//! client requests (`proxy`), tracks their writes (`write_tracker`), and pauses them during the cutover.
//!
//! Start reading at [`run`].

mod access_control;
mod console;
mod error;
mod metrics;
mod mirror;
mod non_kv_resources;
mod options;
mod proxy;
mod remote_store;
mod txn_writer;
mod write_tracker;

pub use console::{Console, Shutdown};
pub use error::{MirrorError, StepError};
pub use mirror::run;
pub use options::{MirrorDataKind, MirrorOptions, Mode, Outcome};
pub use remote_store::STATE_PREFIX;
