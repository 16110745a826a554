//! JSON encoding of KV entries in Consul's format.

use lictor_state::{KvFields, KvRow};

use super::json;

/// Upper bound on the JSON size of a KV entry without its key, value and session: the field names,
/// punctuation and four numbers of up to 20 digits.
const ROW_FIXED_BYTES: usize = 200;

/// Returns an upper bound on the number of bytes that [`push_row`] writes.
pub(crate) fn row_len_bound(row: &KvRow) -> usize {
    let session = row
        .session()
        .map_or(0, |id| json::str_len_bound(id.as_bytes()) + 16);
    ROW_FIXED_BYTES + json::str_len_bound(row.key()) + row.value().len().div_ceil(3) * 4 + session
}

/// Appends a KV entry with the contents `value`, in Consul's field order. `Session` is present only while the key
/// is locked, and an empty value is `null`.
pub(crate) fn push_row(out: &mut Vec<u8>, row: &KvRow, value: &[u8]) {
    let KvFields {
        key,
        value: _,
        flags,
        session,
        acquire_index: _,
        create_index,
        modify_index,
        lock_index,
        author: _,
    } = row.fields();
    // Reserve once, so that a large value is not copied again for the fields that follow it.
    out.reserve(ROW_FIXED_BYTES + key.len() + value.len().div_ceil(3) * 4);
    out.extend_from_slice(b"{\"LockIndex\":");
    json::push_u64(out, lock_index);
    out.extend_from_slice(b",\"Key\":");
    json::push_str(out, key);
    out.extend_from_slice(b",\"Flags\":");
    json::push_u64(out, flags);
    if value.is_empty() {
        out.extend_from_slice(b",\"Value\":null");
    } else {
        out.extend_from_slice(b",\"Value\":\"");
        base64_simd::STANDARD.encode_append(value, out);
        out.push(b'"');
    }
    if let Some(session) = session.filter(|id| !id.is_empty()) {
        out.extend_from_slice(b",\"Session\":");
        json::push_str(out, session.as_bytes());
    }
    out.extend_from_slice(b",\"CreateIndex\":");
    json::push_u64(out, create_index);
    out.extend_from_slice(b",\"ModifyIndex\":");
    json::push_u64(out, modify_index);
    out.push(b'}');
}
