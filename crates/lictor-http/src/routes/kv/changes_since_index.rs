//! Renders the KV changes since an index, including deletes, as a list that a client can replay in order.

use std::sync::Arc;

use hyper::header::{HeaderName, HeaderValue};
use lictor_proto::ConsulIndex;
use lictor_state::{KeySelector, KvChange, KvRow, State};

use crate::request::acl::{RequestAuthorizer, Resource};
use crate::response::json_list_encoder::{self, ListWriter};
use crate::response::reply::Reply;
use crate::wire::json;
use crate::wire::kv_json::push_row;

/// Response header that marks a list of all current keys, sent instead of a list of changes because the
/// change history no longer reaches back to the client's cursor. The client must discard its cached keys.
pub(crate) const X_FULL: HeaderName = HeaderName::from_static("x-lictor-full");

/// Largest gap between the client's `?index` and the current index for which the list of changes is built on
/// the HTTP thread. Beyond it, a background thread builds the response, because sorting many changes takes
/// time.
const INLINE_LAG_MAX: u64 = 1000;

/// An owned version of [`KeySelector`] (a key or a key prefix), which a streamed response can keep after the
/// handler returns.
enum OwnedKeySelector {
    Key(Vec<u8>),
    Prefix(Vec<u8>),
}

impl OwnedKeySelector {
    fn span(&self) -> KeySelector<'_> {
        match self {
            Self::Key(key) => KeySelector::Key(key),
            Self::Prefix(prefix) => KeySelector::Prefix(prefix),
        }
    }
}

fn to_owned_spans(spans: &[KeySelector<'_>]) -> Vec<OwnedKeySelector> {
    let owned = spans.iter().map(|span| match span {
        KeySelector::Key(key) => OwnedKeySelector::Key(key.to_vec()),
        KeySelector::Prefix(prefix) => OwnedKeySelector::Prefix(prefix.to_vec()),
    });
    owned.collect()
}

/// Appends a KV entry to a list, with `null` for its value unless `with_value` is set.
async fn write_row(out: &mut ListWriter, row: &KvRow, with_value: bool) {
    out.entry_with_value(with_value.then_some(row), |text, value| {
        push_row(text, row, value);
    })
    .await;
}

/// Appends a change to a list.
async fn write_change(out: &mut ListWriter, change: &KvChange, with_value: bool) {
    match change {
        KvChange::Written(row) => write_row(out, row, with_value).await,
        KvChange::Deleted { key, index } => out.entry(|text| push_delete(text, "Key", key, *index)).await,
        KvChange::TreeDeleted { prefix, index } => {
            out.entry(|text| push_delete(text, "Prefix", prefix, *index))
                .await;
        }
    }
}

pub(super) fn push_delete(out: &mut Vec<u8>, field: &str, name: &[u8], index: u64) {
    out.extend_from_slice(format!("{{\"{field}\":").as_bytes());
    json::push_str(out, name);
    out.extend_from_slice(b",\"Deleted\":true,\"ModifyIndex\":");
    json::push_u64(out, index);
    out.push(b'}');
}

/// Renders all KV entries that the keys and prefixes in `spans` select, in the order of `spans`, which must
/// not overlap.
pub(crate) fn rows(
    state: &Arc<State>,
    spans: &[KeySelector<'_>],
    with_value: bool,
    reader: &RequestAuthorizer,
) -> Reply {
    for span in spans {
        if let KeySelector::Prefix(prefix) = span {
            reader.filter_keys_under(state, prefix);
        }
    }
    let (state, filter, spans) = (Arc::clone(state), reader.key_filter(), to_owned_spans(spans));
    json_list_encoder::json_array(async move |mut out: ListWriter| {
        let mask = filter.mask();
        for span in &spans {
            let rows: Box<dyn Iterator<Item = &KvRow> + Send> = match span.span() {
                KeySelector::Key(key) => Box::new(state.kv_get(key).filter(|_| !mask.hides(key)).into_iter()),
                KeySelector::Prefix(prefix) => state.kv_list_visible(prefix, prefix, mask),
            };
            for row in rows {
                write_row(&mut out, row, with_value).await;
            }
        }
        out
    })
}

/// Renders the changes after index `since` to the keys and prefixes in `spans`. If that history is no longer
/// available, renders all selected KV entries and sets [`X_FULL`].
pub(crate) fn reply(
    state: &Arc<State>,
    spans: &[KeySelector<'_>],
    since: u64,
    with_value: bool,
    reader: &RequestAuthorizer,
) -> Reply {
    let since = ConsulIndex(since);
    if !state.kv_visible_changes_are_known(spans, since, reader.key_filter().mask()) {
        let all = rows(state, spans, with_value, reader);
        return all.with_header(X_FULL, HeaderValue::from_static("true"));
    }
    // A streamed list sends its headers before it has examined all changes.
    for span in spans {
        if let KeySelector::Prefix(prefix) = span {
            reader.report_hidden_changes(state, prefix, since);
        }
    }
    let is_far_behind = state.consul_index(state.applied().0).0 - since.0 > INLINE_LAG_MAX;
    let (state, reader, spans) = (Arc::clone(state), reader.clone(), to_owned_spans(spans));
    json_list_encoder::json_array(async move |mut out: ListWriter| {
        if is_far_behind {
            out.yield_now().await;
        }
        let spans: Vec<_> = spans.iter().map(OwnedKeySelector::span).collect();
        for change in state.kv_retained_changes(&spans, since) {
            let is_readable = reader.can_read(match &change {
                KvChange::Written(row) => Resource::Key(row.key()),
                KvChange::Deleted { key, .. } => Resource::Key(key),
                KvChange::TreeDeleted { prefix, .. } => Resource::KeyPrefix(prefix),
            });
            if is_readable {
                write_change(&mut out, &change, with_value).await;
            } else {
                out.skip_row().await;
            }
        }
        out
    })
}
