//! Renders KV lists: all keys under a prefix, with optional pagination, glob matching, reverse order, omitted
//! values or a count.

use std::sync::Arc;

use hyper::header::HeaderValue;
use lictor_state::{KeyMask, KeyScan, KvRow, State};

use super::{changes_since_index, write_diagnostics};
use crate::request::acl::{KeyFilter, RequestAuthorizer};
use crate::request::key_glob::Glob;
use crate::request::position::X_NEXT;
use crate::response::json_list_encoder::{self, ListWriter};
use crate::response::reply::Reply;
use crate::wire::json;
use crate::wire::kv_json::push_row;

/// Maximum number of keys that one page tests against `?match`. At this limit the page ends early and sets
/// [`X_NEXT`].
const MATCH_SCAN_MAX: usize = 100_000;

/// The rows from which a list selects.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    #[default]
    Current,
    /// The rows as they were right after this index.
    At(u64),
    /// The last row of each deleted key that has retained versions.
    Deleted,
}

/// The range, filters and output options of a KV list.
#[derive(Default)]
pub(super) struct KvList {
    pub(super) source: Source,
    pub(super) prefix: Vec<u8>,
    /// The separator of a `?keys` query, or `None` if whole KV entries are listed. Each key is truncated
    /// after the first separator that follows the prefix; an empty separator truncates nothing.
    pub(super) separator: Option<Vec<u8>>,
    /// The list starts after this key.
    pub(super) after: Option<Vec<u8>>,
    pub(super) limit: Option<usize>,
    pub(super) matching: Option<Glob>,
    pub(super) is_reverse: bool,
    pub(super) no_value: bool,
    pub(super) is_explained: bool,
    pub(super) reader: RequestAuthorizer,
}

impl KvList {
    /// Renders one page, and sets [`X_NEXT`] if more entries may follow.
    pub(super) fn page(self, state: &Arc<State>) -> Reply {
        let filter = self.filter(state);
        if self.limit.is_none() && self.matching.is_none() {
            return self.reply(state, usize::MAX, filter);
        }
        let (count, next) = self.measure_page(state, filter.mask());
        let next = next.and_then(|name| HeaderValue::try_from(super::query_escape(name)).ok());
        let reply = self.reply(state, count, filter);
        match next {
            Some(next) => reply.with_header(X_NEXT, next),
            None => reply,
        }
    }

    /// Renders the number of entries, for `?count`.
    pub(super) fn count(&self, state: &State) -> Reply {
        let filter = self.filter(state);
        let (count, next) = self.measure_page(state, filter.mask());
        let reply = Reply::json_bytes(format!("{{\"Count\":{count}}}"));
        match next.and_then(|name| HeaderValue::try_from(super::query_escape(name)).ok()) {
            Some(next) => reply.with_header(X_NEXT, next),
            None => reply,
        }
    }

    /// Renders the first `count` entries.
    fn reply(self, state: &Arc<State>, count: usize, filter: KeyFilter) -> Reply {
        let state = Arc::clone(state);
        json_list_encoder::json_array(async move |mut out: ListWriter| {
            let mut remaining = count;
            for (row, name) in self.entries(&state, filter.mask()) {
                if remaining == 0 {
                    break;
                }
                if !self.matches(name) {
                    out.skip_row().await;
                    continue;
                }
                remaining -= 1;
                if self.separator.is_some() {
                    out.entry(|text| json::push_str(text, name)).await;
                } else {
                    let with_value = !self.no_value && self.source != Source::Deleted;
                    out.entry_with_value(with_value.then_some(row), |text, value| {
                        self.push(text, row, value, &state);
                    })
                    .await;
                }
            }
            out
        })
    }

    /// Returns the number of entries on the page and, if more may follow, the last key examined.
    fn measure_page<'a>(&'a self, state: &'a State, mask: KeyMask<'a>) -> (usize, Option<&'a [u8]>) {
        let (mut count, mut matched) = (0, 0);
        let mut last = None;
        for (_, name) in self.entries(state, mask) {
            if self.limit == Some(count) || matched == MATCH_SCAN_MAX {
                return (count, last);
            }
            last = Some(name);
            matched += usize::from(self.matching.is_some());
            count += usize::from(self.matches(name));
        }
        (count, None)
    }

    fn matches(&self, name: &[u8]) -> bool {
        self.matching.as_ref().is_none_or(|glob| glob.is_match(name))
    }

    fn push(&self, out: &mut Vec<u8>, row: &KvRow, value: &[u8], state: &State) {
        if self.source == Source::Deleted {
            let history = state.kv_history(row.key());
            let index = history.and_then(|history| history.last_change_index(row.key()));
            return changes_since_index::push_delete(out, "Key", row.key(), index.unwrap_or_default());
        }
        push_row(out, row, value);
        match self.source {
            _ if !self.is_explained => {}
            Source::Current => write_diagnostics::push_details(out, row, state, &self.reader),
            _ => write_diagnostics::push_author(out, row, state, &self.reader),
        }
    }

    /// Returns the reader's filter, and marks the response as filtered if it hides a row of the source.
    fn filter(&self, state: &State) -> KeyFilter {
        if self.source == Source::Current {
            return self.reader.filter_keys_under(state, &self.prefix);
        }
        let filter = self.reader.key_filter();
        if filter.mask().hides_any(&self.prefix) {
            let readable = filter.mask().inverted(&self.prefix);
            if self.rows(state, None, KeyMask(&readable)).next().is_some() {
                self.reader.report_hidden_rows();
            }
        }
        filter
    }

    /// Returns whether the source has any row under the prefix that the reader may read.
    pub(super) fn has_rows(&self, state: &State) -> bool {
        let filter = self.filter(state);
        self.rows(state, None, filter.mask()).next().is_some()
    }

    /// Returns the rows in list order. An ascending list starts at `bound`, and a descending one just before it.
    fn rows<'a>(&'a self, state: &'a State, bound: Option<&[u8]>, mask: KeyMask<'a>) -> Rows<'a> {
        let (prefix, is_reverse) = (&self.prefix[..], self.is_reverse);
        let scan = KeyScan {
            prefix,
            mask,
            is_reverse,
            bound,
        };
        let rows = match self.source {
            Source::Current if is_reverse => return state.kv_list_visible_rev(prefix, bound, mask),
            Source::Current => {
                return state.kv_list_visible(prefix, bound.unwrap_or(prefix).max(prefix), mask);
            }
            Source::At(index) => state
                .kv_history(prefix)
                .map(|history| history.list_at(scan, index)),
            Source::Deleted => state.kv_history(prefix).map(|history| history.list_deleted(scan)),
        };
        rows.unwrap_or_else(|| Box::new(std::iter::empty()))
    }

    /// Iterates over the KV entries with their listed names: the key, truncated at the `?keys` separator if
    /// there is one. Yields each name once. The keys that `mask` hides contribute no name.
    fn entries<'a>(&'a self, state: &'a State, mask: KeyMask<'a>) -> ListIter<'a> {
        let after = self.after.as_deref().map(|after| self.truncate_key(after));
        let rows = match after {
            None => self.rows(state, None, mask),
            Some((name, is_truncated)) if is_truncated || self.is_reverse => {
                self.rows_after(state, name, mask)
            }
            Some((key, _)) => self.rows(state, Some(&[key, b"\0"].concat()), mask),
        };
        ListIter {
            list: self,
            state,
            mask,
            rows,
        }
    }

    /// Returns the KV entries that follow, in list order, all keys under `name`, a key prefix that ends with
    /// the separator.
    fn rows_after<'a>(&'a self, state: &'a State, name: &[u8], mask: KeyMask<'a>) -> Rows<'a> {
        if self.is_reverse {
            return self.rows(state, Some(name), mask);
        }
        match lictor_state::prefix_end(name) {
            Some(end) => self.rows(state, Some(&end), mask),
            None => Box::new(std::iter::empty()),
        }
    }

    /// Returns the name under which `key` is listed, and whether it was truncated at the separator.
    fn truncate_key<'k>(&self, key: &'k [u8]) -> (&'k [u8], bool) {
        let Some(separator) = self
            .separator
            .as_deref()
            .filter(|separator| !separator.is_empty())
        else {
            return (key, false);
        };
        let rest = key.strip_prefix(&self.prefix[..]).unwrap_or_default();
        match memchr::memmem::find(rest, separator) {
            Some(at) => (&key[..self.prefix.len() + at + separator.len()], true),
            None => (key, false),
        }
    }
}

type Rows<'a> = Box<dyn Iterator<Item = &'a KvRow> + Send + 'a>;

struct ListIter<'a> {
    list: &'a KvList,
    state: &'a State,
    mask: KeyMask<'a>,
    rows: Rows<'a>,
}

impl<'a> Iterator for ListIter<'a> {
    type Item = (&'a KvRow, &'a [u8]);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let row = self.rows.next()?;
        let (name, is_truncated) = self.list.truncate_key(row.key());
        if is_truncated {
            self.rows = self.list.rows_after(self.state, name, self.mask);
        }
        Some((row, name))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use lictor_proto::{Command, LogIndex, Term, v1};
    use lictor_state::Effects;

    use super::*;
    use crate::request::kv_extensions::KvExtensions;
    use crate::request::query_string::Query;

    const KEYS: [&str; 8] = ["a", "d/", "d/1", "d/2/x", "d/2/y", "d/3", "e/1", "e/2"];

    fn list(prefix: &str, separator: Option<&str>, query: &str) -> KvList {
        let extras = KvExtensions::parse(Query::new(query.as_bytes()))
            .unwrap()
            .unwrap_or_default();
        let separator = separator.map(|separator| separator.as_bytes().to_vec());
        super::super::list(
            prefix.as_bytes(),
            separator,
            Some(&*extras),
            RequestAuthorizer::default(),
        )
    }

    fn state() -> Arc<State> {
        let mut state = State::default();
        for (key, at) in KEYS.iter().zip(2..) {
            let command = Command::KvSet(v1::KvSet {
                key: Bytes::copy_from_slice(key.as_bytes()),
                value: Bytes::from_static(b"v"),
                ..v1::KvSet::default()
            });
            state.apply(LogIndex(at), Term(1), &command, &mut Effects::default());
        }
        Arc::new(state)
    }

    /// Returns the keys of a page and the cursor for the next page.
    fn page(prefix: &str, separator: Option<&str>, query: &str) -> (Vec<String>, Option<String>) {
        let state = state();
        let reply = list(prefix, separator, query).page(&state);
        let next = reply
            .extra_header(&X_NEXT)
            .map(|next| next.to_str().unwrap().to_owned());
        let body: serde_json::Value = serde_json::from_str(&reply.body_text()).unwrap();
        let name = |entry: &serde_json::Value| match entry {
            serde_json::Value::String(name) => name.clone(),
            row => row["Key"].as_str().unwrap().to_owned(),
        };
        let names = body.as_array().unwrap().iter().map(name).collect();
        (names, next)
    }

    #[test]
    fn pages_concatenate_to_full_list_in_both_directions() {
        for separator in [None, Some(""), Some("/")] {
            for prefix in ["", "d/", "d/2", "none"] {
                let (all_keys, _) = page(prefix, separator, "limit=1000");
                let (mut back, _) = page(prefix, separator, "reverse");
                back.reverse();
                assert_eq!(back, all_keys, "{separator:?} {prefix}");
                for direction in ["", "&reverse"] {
                    for limit in 1..=all_keys.len() {
                        let mut joined = Vec::new();
                        let mut after = String::new();
                        loop {
                            let (names, next) =
                                page(prefix, separator, &format!("limit={limit}{direction}{after}"));
                            joined.extend(names);
                            let Some(next) = next else { break };
                            after = format!("&after={next}");
                        }
                        if !direction.is_empty() {
                            joined.reverse();
                        }
                        assert_eq!(joined, all_keys, "{separator:?} {prefix} {direction} {limit}");
                    }
                }
            }
        }
    }

    #[test]
    fn cursor_may_be_a_missing_key() {
        assert_eq!(page("d/", None, "after=d/2&limit=1").0, ["d/2/x"]);
        assert_eq!(page("d/", None, "after=a&limit=1").0, ["d/"]);
        assert_eq!(page("d/", None, "after=z").0, [""; 0]);
        assert_eq!(page("d/", None, "after=z&reverse&limit=1").0, ["d/3"]);
        assert_eq!(
            page("d/", Some("/"), "after=d/2/x").0,
            ["d/3"],
            "a cursor inside a truncated prefix should skip that whole prefix"
        );
    }

    #[test]
    fn glob_matches_listed_names() {
        assert_eq!(page("", None, "match=d/*").0, ["d/", "d/1", "d/3"]);
        assert_eq!(page("", Some("/"), "match=?/").0, ["d/", "e/"]);
        assert_eq!(page("", None, "match=**1&reverse").0, ["e/1", "d/1"]);
    }

    #[test]
    fn novalue_omits_values_and_count_counts_entries() {
        let bare = list("a", None, "novalue").page(&state()).body_text();
        let count = list("d/", None, "count").count(&state()).body_text();
        let folded = list("d/", Some("/"), "count").count(&state()).body_text();

        assert!(bare.contains("\"Value\":null"), "{bare}");
        assert_eq!(
            (count.as_str(), folded.as_str()),
            (r#"{"Count":5}"#, r#"{"Count":4}"#)
        );
    }
}
