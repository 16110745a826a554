//! Handler for `GET /v1/fair-locks`, which lists the holders and waiters of all fair locks (the etcd-style
//! FIFO locks of `/mod/v2`).

use std::sync::Arc;

use lictor_node::Topic;
use lictor_proto::v1::FairLockEntryRow;
use lictor_state::{State, WatchScope};

use crate::request::acl::ReadScope;
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::json_list_encoder::{self, ListWriter};
use crate::response::reply::Reply;
use crate::routes::blocking_query::Sharing;
use crate::routes::blocking_query::{self, FnView};
use crate::routes::locks::selector;
use crate::wire::json;

/// Handles `GET /v1/fair-locks`. Entries are ordered by lock name and queue position; the first entry of each
/// lock is its holder. `?prefix` selects the locks whose names start with it.
pub(crate) async fn list(ctx: RequestContext) -> Result<Reply, ApiError> {
    let options = ctx.read_options()?;
    let view = FnView {
        index: |state: &State| state.scope_index(WatchScope::FairLocks).0,
        render: |state: &Arc<State>| {
            let (state, is_listed) = (Arc::clone(state), selector(&ctx));
            json_list_encoder::json_array(async move |mut out: ListWriter| {
                for row in state.fair_lock_entries() {
                    out.row(is_listed(&row.name), |text| push(text, row, &state))
                        .await;
                }
                out
            })
        },
    };
    let view = view.shared(|state| Sharing::within_state(ReadScope::Keys(b""), state));
    blocking_query::read(&ctx, options, &[Topic::Row(WatchScope::FairLocks, b"")], &view).await
}

fn push(out: &mut Vec<u8>, row: &FairLockEntryRow, state: &State) {
    out.extend_from_slice(b"{\"Name\":");
    json::push_str(out, &row.name);
    out.extend_from_slice(b",\"Index\":");
    json::push_u64(out, row.index);
    out.extend_from_slice(b",\"Value\":");
    match &row.value {
        Some(value) => json::push_str(out, value),
        None => out.extend_from_slice(b"null"),
    }
    out.extend_from_slice(b",\"TTL\":");
    json::push_u64(out, row.ttl_ms / 1000);
    let holds: &[u8] = if row.granted_index > 0 { b"true" } else { b"false" };
    out.extend_from_slice(b",\"Holds\":");
    out.extend_from_slice(holds);
    if row.granted_index > 0 {
        out.extend_from_slice(b",\"FencingToken\":");
        json::push_u64(out, state.fencing_token(row.granted_index));
    }
    out.push(b'}');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_is_encoded_with_index_and_holder_flag() {
        let row = FairLockEntryRow {
            name: "a\"b".into(),
            index: 7,
            ttl_ms: 60_000,
            granted_index: 7,
            ..FairLockEntryRow::default()
        };
        let next = FairLockEntryRow {
            index: 9,
            value: Some("v".into()),
            granted_index: 0,
            ..row.clone()
        };

        let mut encoded = Vec::new();
        push(&mut encoded, &row, &State::default());
        push(&mut encoded, &next, &State::default());

        assert_eq!(
            String::from_utf8(encoded).unwrap(),
            concat!(
                r#"{"Name":"a\"b","Index":7,"Value":null,"TTL":60,"Holds":true,"FencingToken":7}"#,
                r#"{"Name":"a\"b","Index":9,"Value":"v","TTL":60,"Holds":false}"#
            )
        );
    }
}
