//! Consul's `QueryMeta`, which some endpoints include in the response body as well as in headers.

use lictor_node::ReadMeta;
use serde::Serialize;

use crate::request::read_options::ReadOptions;

/// The metadata of a read, with fields in Consul's order.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct QueryMeta {
    index: u64,
    last_contact: u64,
    known_leader: bool,
    consistency_level: &'static str,
    not_modified: bool,
    backend: u8,
    #[serde(rename = "ResultsFilteredByACLs")]
    results_filtered: bool,
}

impl QueryMeta {
    /// Builds the metadata for a read at `index`, including this server's last contact with the leader.
    pub(super) fn new(index: u64, options: ReadOptions, read: ReadMeta) -> Self {
        Self {
            index,
            last_contact: read.last_contact_ms,
            known_leader: read.known_leader,
            consistency_level: options.effective_consistency(),
            not_modified: false,
            backend: 0,
            results_filtered: false,
        }
    }

    /// Sets whether the response reports that ACLs have hidden results.
    pub(super) fn with_results_filtered(self, results_filtered: bool) -> Self {
        Self {
            results_filtered,
            ..self
        }
    }
}
