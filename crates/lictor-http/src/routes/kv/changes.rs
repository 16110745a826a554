//! Renders the KV changes since an index, including deletes, as a list that a client can replay in order.

use std::sync::Arc;

use hyper::header::{HeaderName, HeaderValue};
use lictor_proto::ConsulIndex;
use lictor_state::{KeySelector, KvChange, KvRow, State};

use crate::request::acl::{RequestAuthorizer, Resource};
use crate::response::list::{self, ListWriter};
use crate::response::reply::Reply;
use crate::wire::json;
use crate::wire::kv::{push_row_with, row_len_bound};

/// Marks a response that contains all current keys because the change history no longer reaches back to the
/// client's index. The client must discard its local copy.
pub(crate) const X_FULL: HeaderName = HeaderName::from_static("x-lictor-full");

/// If the client is more than this many indexes behind, the response is built on a writer thread, because
/// sorting the changes takes time.
const INLINE_LAG_MAX: u64 = 1000;

/// An owned [`Span`], which a streamed response can keep.
enum OwnedSpan {
    Key(Vec<u8>),
    Prefix(Vec<u8>),
}

impl OwnedSpan {
    fn span(&self) -> KeySelector<'_> {
        match self {
            Self::Key(key) => KeySelector::Key(key),
            Self::Prefix(prefix) => KeySelector::Prefix(prefix),
        }
    }
}

fn to_owned_spans(spans: &[KeySelector<'_>]) -> Vec<OwnedSpan> {
    let owned = spans.iter().map(|span| match span {
        KeySelector::Key(key) => OwnedSpan::Key(key.to_vec()),
        KeySelector::Prefix(prefix) => OwnedSpan::Prefix(prefix.to_vec()),
    });
    owned.collect()
}

fn push_row(out: &mut Vec<u8>, row: &KvRow, with_value: bool) {
    out.reserve(row_len_bound(row));
    push_row_with(out, row, with_value);
}

fn push_change(out: &mut Vec<u8>, change: &KvChange, with_value: bool) {
    match change {
        KvChange::Written(row) => push_row(out, row, with_value),
        KvChange::Deleted { key, index } => push_delete(out, "Key", key, *index),
        KvChange::TreeDeleted { prefix, index } => push_delete(out, "Prefix", prefix, *index),
    }
}

fn push_delete(out: &mut Vec<u8>, field: &str, name: &[u8], index: u64) {
    out.extend_from_slice(format!("{{\"{field}\":").as_bytes());
    json::push_str(out, name);
    out.extend_from_slice(b",\"Deleted\":true,\"ModifyIndex\":");
    json::push_u64(out, index);
    out.push(b'}');
}

/// Renders all rows in `spans`, in the order of the spans. The spans must not overlap.
pub(crate) fn rows(
    state: &Arc<State>,
    spans: &[KeySelector<'_>],
    with_value: bool,
    reader: &RequestAuthorizer,
) -> Reply {
    let (state, reader, spans) = (Arc::clone(state), reader.clone(), to_owned_spans(spans));
    list::json_array(async move |mut out: ListWriter| {
        for span in &spans {
            let rows: Box<dyn Iterator<Item = &KvRow> + Send> = match span.span() {
                KeySelector::Key(key) => Box::new(state.kv_get(key).into_iter()),
                KeySelector::Prefix(prefix) => state.kv_list(prefix),
            };
            for row in rows {
                let is_readable = reader.can_read(Resource::Key(row.key()));
                out.row(is_readable, |text| push_row(text, row, with_value)).await;
            }
        }
        out
    })
}

/// Renders the changes to `spans` after index `since`. If that history is no longer available, renders all
/// rows and sets [`X_FULL`].
pub(crate) fn reply(
    state: &Arc<State>,
    spans: &[KeySelector<'_>],
    since: u64,
    with_value: bool,
    reader: &RequestAuthorizer,
) -> Reply {
    let since = ConsulIndex(since);
    // With no spans, this only tests whether the history reaches back to `since`.
    if state.kv_changes(&[], since).is_none() {
        let all = rows(state, spans, with_value, reader);
        return all.with_header(X_FULL, HeaderValue::from_static("true"));
    }
    let is_far_behind = state.consul_index(state.applied().0).0 - since.0 > INLINE_LAG_MAX;
    let (state, reader, spans) = (Arc::clone(state), reader.clone(), to_owned_spans(spans));
    list::json_array(async move |mut out: ListWriter| {
        if is_far_behind {
            out.yield_now().await;
        }
        let spans: Vec<_> = spans.iter().map(OwnedSpan::span).collect();
        for change in state.kv_changes(&spans, since).unwrap_or_default() {
            let is_readable = reader.can_read(match &change {
                KvChange::Written(row) => Resource::Key(row.key()),
                KvChange::Deleted { key, .. } => Resource::Key(key),
                KvChange::TreeDeleted { prefix, .. } => Resource::KeyPrefix(prefix),
            });
            out.row(is_readable, |text| push_change(text, &change, with_value))
                .await;
        }
        out
    })
}
