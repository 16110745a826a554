//! The `?export` extension: returns all keys under a prefix in the format of `lictor kv export`, which
//! `?import` accepts.

use std::sync::Arc;

use lictor_state::{KvRow, State};

use crate::request::acl::RequestAuthorizer;
use crate::response::json_list_encoder::{self, ListWriter};
use crate::response::reply::Reply;

/// Renders the keys under `prefix` as a JSON array, formatted like the output of `lictor kv export`.
pub(super) fn reply(state: &Arc<State>, prefix: &[u8], reader: &RequestAuthorizer) -> Reply {
    let end: &[u8] = if reader.can_read_any_under(state, prefix) {
        b"\n]\n"
    } else {
        b"]\n"
    };
    let (state, prefix, filter) = (Arc::clone(state), prefix.to_vec(), reader.key_filter());
    let walk = async move |mut out: ListWriter| {
        for row in state.kv_list_visible(&prefix, &prefix, filter.mask()) {
            out.entry_with_value(Some(row), |text, value| push(text, row, value))
                .await;
        }
        out
    };
    json_list_encoder::embedded_json_array("[", end, walk).verbatim()
}

fn push(out: &mut Vec<u8>, row: &KvRow, value: &[u8]) {
    let key = serde_json::Value::from(String::from_utf8_lossy(row.key()));
    out.extend_from_slice(
        format!(
            "\n\t{{\n\t\t\"key\": {key},\n\t\t\"flags\": {},\n\t\t\"value\": \"",
            row.flags()
        )
        .as_bytes(),
    );
    base64_simd::STANDARD.encode_append(value, out);
    out.extend_from_slice(b"\"\n\t}");
}
