//! The blocking query workload. Each query waits for a change from the result of the previous one.

use bytes::Bytes;

use super::ClientContext;
use crate::invariants::{CheckResult, ensure};
use crate::request::{Query, Reply, Request, ResultVersion};

/// The keys and prefixes that blocking queries watch: single keys first, followed by prefixes of different
/// lengths.
const WATCHED: [&str; 6] = ["reg/0", "count/5", "lock/0", "reg/", "lock/", ""];
/// Number of entries at the start of [`WATCHED`] that are single keys.
const KEYS: usize = 3;

/// A client that sends blocking queries.
#[derive(Debug, Default)]
pub(crate) struct WatchClient {
    known: [ResultVersion; WATCHED.len()],
    pending: Option<usize>,
}

impl WatchClient {
    pub(super) fn next_request(&mut self, context: &mut ClientContext<'_>) -> Request {
        let target = context.random.below(WATCHED.len() as u64);
        let target = usize::try_from(target).unwrap_or(0);
        self.pending = Some(target);
        let name = Bytes::from_static(WATCHED[target].as_bytes());
        let query = if target < KEYS {
            Query::Key(name)
        } else {
            Query::Prefix(name)
        };
        Request::Watch(query, self.known[target].clone())
    }

    pub(super) fn on_reply(&mut self, reply: &Reply) -> CheckResult {
        let Some(target) = self.pending.take() else {
            return Ok(());
        };
        if let Reply::Changed(rows, version) = reply {
            let returned = rows.iter().map(|row| (row.key.clone(), row.modify_index));
            ensure(returned.eq(version.iter().cloned()), || {
                format!(
                    "blocking query for {:?} returned rows that do not match the keys and modify \
                     indexes that it reported",
                    WATCHED[target]
                )
            })?;
            self.known[target].clone_from(version);
        }
        Ok(())
    }
}
