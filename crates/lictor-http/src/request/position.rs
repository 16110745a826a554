//! Positions: the points from which a client resumes a watch.
//!
//! An index identifies a state only within one *history*. A new history begins when a cluster is created or recovered,
//! and when a snapshot is restored. A [`Position`] names both, so a server can tell whether the client's cached data is
//! an earlier version of its own. A client that may not read everything sees a history of its own, which also ends when
//! more or fewer rows become readable.

use std::fmt;
use std::num::NonZeroU64;

use hyper::header::HeaderName;
use lictor_node::NodeReader;
use lictor_state::State;

/// Response header with the position of the state from which the response was rendered.
pub(crate) const X_POSITION: HeaderName = HeaderName::from_static("x-lictor-position");
/// Response header with the `?after` value for the next page, or with its `?index` in a list of changes. Absent on
/// the last page.
pub(crate) const X_NEXT: HeaderName = HeaderName::from_static("x-lictor-next");

/// Identifies a history. All servers of a cluster compute the same value, also after a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct History(NonZeroU64);

/// One state of one history. Clients treat its text form as opaque.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) history: History,
    /// The client-visible index of the last applied log entry.
    pub(crate) index: u64,
}

/// The state that a client has already seen, as far as its request reveals it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Cursor {
    /// `None` if the client sent a bare index.
    pub(crate) history: Option<History>,
    /// 0 if the client has seen nothing, so that its read does not block.
    pub(crate) index: u64,
}

impl Position {
    /// Returns the position of a state that `node` has published, for a client with this `visibility_digest`.
    pub(crate) fn of(node: &NodeReader, state: &State, visibility_digest: u64) -> Self {
        // Cluster IDs are random, so the sums of two clusters are practically never equal.
        let (high, low) = node.cluster_id().as_u64_pair();
        let history = (high ^ low).wrapping_add(state.restored_at()) ^ visibility_digest;
        Self {
            history: History(NonZeroU64::new(history).unwrap_or(NonZeroU64::MAX)),
            index: state.consul_index(state.applied().0).0.max(1),
        }
    }

    /// Parses the text form. Returns `None` for any text that [`fmt::Display`] does not produce.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        let (history, index) = text.split_once('-')?;
        let position = Self {
            history: History(NonZeroU64::new(u64::from_str_radix(history, 16).ok()?)?),
            index: index.parse::<NonZeroU64>().ok()?.get(),
        };
        (position.to_string() == text).then_some(position)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{}", self.history.0, self.index)
    }
}

impl From<Position> for Cursor {
    fn from(position: Position) -> Self {
        Self {
            history: Some(position.history),
            index: position.index,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_canonical_text_is_a_position() {
        let text = "00000000000000ab-12";
        assert_eq!(Position::parse(text.as_bytes()).unwrap().to_string(), text);

        for text in [
            "",
            "12",
            "ab-12",
            "00000000000000ab-",
            "00000000000000ab-0",
            "00000000000000ab-+1",
            "0000000000000000-12",
            "00000000000000ab-99999999999999999999",
        ] {
            assert_eq!(Position::parse(text.as_bytes()), None, "{text}");
        }
    }
}
