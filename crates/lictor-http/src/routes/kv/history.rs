//! Renders the reads that need a retention rule: `?at`, `?history`, `?deleted` and `?changed&each`.

use std::sync::Arc;

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{HeaderName, HeaderValue};
use lictor_proto::go_compat;
use lictor_state::{HistoryChange, KeyMask, KeySelector, KvHistory, KvRow, KvVersion, State};

use super::changes_since_index::{self, X_FULL, push_delete};
use super::{KvView, ReadMode, write_diagnostics};
use crate::request::kv_extensions::{HistoryRead, KvExtensions};
use crate::request::position::X_NEXT;
use crate::response::json_list_encoder::{self, ListWriter};
use crate::response::reply::Reply;
use crate::wire::kv_json::push_row;

/// Response header with the oldest index at which the requested keys can be read.
const X_FLOOR: HeaderName = HeaderName::from_static("x-lictor-floor");

impl KvView<'_> {
    /// Returns the history that covers the requested key or prefix, unless the token may not see its rule.
    pub(super) fn visible_history<'s>(&self, state: &'s State) -> Option<KvHistory<'s>> {
        let is_hidden = |prefix| self.reader.key_filter().mask().hides_all(prefix);
        state
            .kv_history(self.key)
            .filter(|history| !is_hidden(history.rule().prefix()))
    }

    /// Returns the lowest index that a response to `?each` reports, or 0 for another read. The index advances with
    /// the whole rule, so that the cursor of a quiet prefix does not fall below the floor.
    pub(super) fn each_cursor(&self, state: &State) -> u64 {
        let is_each = self.history_read() == Some(HistoryRead::Each);
        match is_each.then(|| self.visible_history(state)).flatten() {
            None => 0,
            // The newest index would reveal writes to the keys that the token cannot read.
            Some(history) if self.reader.key_filter().mask().hides_any(history.rule().prefix()) => {
                history.rule().floor()
            }
            Some(history) => history.newest_index(),
        }
    }

    pub(super) fn render_history(
        &self,
        state: &Arc<State>,
        extensions: &KvExtensions<'_>,
        read: HistoryRead,
        since: u64,
    ) -> Reply {
        let Some(history) = self.visible_history(state) else {
            let key = go_compat::quote(self.key);
            let text = format!(
                "No retention rule covers {key}; to retain its future versions, add one with `lictor kv retention set` \
                 or PUT /v1/kv-retention/PREFIX\n"
            );
            return Reply::text(StatusCode::BAD_REQUEST, text);
        };
        let (floor, applied) = (history.rule().floor(), state.consul_index(state.applied().0).0);
        let reply = match read {
            HistoryRead::At(index) if index < floor => {
                let text =
                    format!("Index {index} is no longer retained: the oldest available index is {floor}\n");
                Reply::text(StatusCode::GONE, text)
            }
            HistoryRead::At(index) if index > applied => {
                let text = format!("Invalid at \"{index}\": the index has not been reached yet\n");
                Reply::text(StatusCode::BAD_REQUEST, text)
            }
            HistoryRead::At(_) => self.render_at(state, extensions),
            HistoryRead::Versions { before } => self.render_versions(state, extensions, history, before),
            HistoryRead::Deleted => self.render_with_extensions(state, extensions, 0),
            HistoryRead::Each => self.render_each(state, extensions, history, since),
        };
        reply.with_header(X_FLOOR, HeaderValue::from(floor))
    }

    fn render_at(&self, state: &Arc<State>, extensions: &KvExtensions<'_>) -> Reply {
        if matches!(self.mode, ReadMode::Single { .. }) {
            return self.render_with_extensions(state, extensions, 0);
        }
        // Without other extensions, an empty list has the status that the same request had at that index.
        let is_root_keys = self.key.is_empty() && matches!(self.mode, ReadMode::Keys { .. });
        if extensions.changes_list() || is_root_keys || self.list().has_rows(state) {
            return self.render_with_extensions(state, extensions, 0);
        }
        Reply::empty(StatusCode::NOT_FOUND)
    }

    fn render_versions(
        &self,
        state: &Arc<State>,
        extensions: &KvExtensions<'_>,
        history: KvHistory<'_>,
        before: u64,
    ) -> Reply {
        if history.versions(self.key, u64::MAX).next().is_none() {
            return Reply::empty(StatusCode::NOT_FOUND);
        }
        let next = extensions.limit.and_then(|limit| {
            let mut rest = history.versions(self.key, before).skip(limit - 1);
            rest.next().zip(rest.next()).map(|(last, _)| last.index())
        });
        let (state, key, reader) = (
            Arc::clone(state),
            Bytes::copy_from_slice(self.key),
            self.reader.clone(),
        );
        let (limit, with_value) = (extensions.limit.unwrap_or(usize::MAX), !extensions.no_value);
        let reply = json_list_encoder::json_array(async move |mut out: ListWriter| {
            let Some(history) = state.kv_history(&key) else {
                return out;
            };
            for version in history.versions(&key, before).take(limit) {
                write_version(&mut out, version, with_value, |text, row| {
                    write_diagnostics::push_author(text, row, &state, &reader);
                })
                .await;
            }
            out
        });
        with_next(reply, next)
    }

    fn render_each(
        &self,
        state: &Arc<State>,
        extensions: &KvExtensions<'_>,
        history: KvHistory<'_>,
        since: u64,
    ) -> Reply {
        let (filter, with_value) = (self.reader.key_filter(), !extensions.no_value);
        let (selector, floor) = (KeySelector::Prefix(self.key), history.rule().floor());
        // A cursor below the floor has missed nothing if the selected keys have not changed since.
        let is_complete = since >= floor || state.kv_visible_change_index(selector, filter.mask()).0 <= since;
        if !is_complete
            || !(state.restored_at().max(1)..=state.consul_index(state.applied().0).0).contains(&since)
        {
            let all = changes_since_index::rows(state, &[selector], with_value, &self.reader);
            return all.with_header(X_FULL, HeaderValue::from_static("true"));
        }
        let since = since.max(floor);
        if history.has_hidden_changes(self.key, since, filter.mask()) {
            self.reader.report_hidden_rows();
        }
        // A page ends with the transaction in which it reaches the limit.
        let page_end = extensions.limit.and_then(|limit| {
            let changes = history.changes_after(since);
            let mut rest = changes
                .filter(|change| is_selected(*change, self.key, filter.mask()))
                .skip(limit - 1);
            let end = rest.next()?.index;
            rest.any(|change| change.index > end).then_some(end)
        });
        let (state, prefix) = (Arc::clone(state), Bytes::copy_from_slice(self.key));
        let reply = json_list_encoder::json_array(async move |mut out: ListWriter| {
            let Some(history) = state.kv_history(&prefix) else {
                return out;
            };
            for change in history.changes_after(since) {
                if page_end.is_some_and(|end| change.index > end) {
                    break;
                }
                if is_selected(change, &prefix, filter.mask()) {
                    let version = history.version(change.key, change.index);
                    write_version(&mut out, version, with_value, |_, _| {}).await;
                } else {
                    out.skip_row().await;
                }
            }
            out
        });
        with_next(reply, page_end)
    }
}

fn is_selected(change: HistoryChange<'_>, prefix: &[u8], mask: KeyMask<'_>) -> bool {
    change.key.starts_with(prefix) && !mask.hides(change.key)
}

/// Appends a version to a list. `extend` may add fields to the entry of a row.
async fn write_version(
    out: &mut ListWriter,
    version: KvVersion<'_>,
    with_value: bool,
    extend: impl FnOnce(&mut Vec<u8>, &KvRow),
) {
    match version {
        KvVersion::Written(row) => {
            let push = |text: &mut Vec<u8>, value: &[u8]| {
                push_row(text, row, value);
                extend(text, row);
            };
            out.entry_with_value(with_value.then_some(row), push).await;
        }
        KvVersion::Deleted { key, index } => out.entry(|text| push_delete(text, "Key", key, index)).await,
    }
}

fn with_next(reply: Reply, next: Option<u64>) -> Reply {
    match next {
        Some(index) => reply.with_header(X_NEXT, HeaderValue::from(index)),
        None => reply,
    }
}
