//! Handler for `GET /v1/kv-usage/:prefix`, which sums up the keys under each prefix without reading their values.

use std::sync::Arc;

use lictor_node::Topic;
use lictor_proto::go_compat;
use lictor_state::State;

use crate::request::acl::{Access, Resource};
use crate::request::context::RequestContext;
use crate::request::kv_extensions::invalid_param;
use crate::request::route::KV_READ_PARAMS;
use crate::response::error::ApiError;
use crate::response::json_list_encoder::{self, ListWriter};
use crate::response::reply::Reply;
use crate::routes::blocking_query::{self, FnView};
use crate::wire::json;

/// Maximum `?depth`. It limits how often the response repeats a part of one key.
const DEPTH_MAX: u64 = 16;

/// The keys under one prefix.
#[derive(Debug, Default)]
struct Usage<'a> {
    prefix: &'a [u8],
    keys: u64,
    /// The total length of their names and values.
    bytes: u64,
}

/// Lists each prefix that ends with a slash, down to `?depth` levels (default 1) below the requested one. A prefix
/// follows those under it, so the last entry is the requested prefix with the totals. A prefix without keys has no
/// entry.
pub(crate) async fn get(ctx: RequestContext) -> Result<Reply, ApiError> {
    let options = ctx.read_options()?;
    ctx.reject_params(&KV_READ_PARAMS)?;
    let depth = match ctx.query().get("depth") {
        None => 1,
        Some(text) => (go_compat::parse_uint(&text).ok())
            .filter(|depth| *depth <= DEPTH_MAX)
            .and_then(|depth| usize::try_from(depth).ok())
            .ok_or_else(|| invalid_param("depth", &text, "expected a number from 0 to 16"))?,
    };
    let prefix = ctx.param();
    ctx.authorize(Resource::KeyPrefix(prefix), Access::Read)?;
    let view = FnView {
        index: |state: &State| state.kv_list_index(prefix).0,
        render: |state: &Arc<State>| {
            let filter = ctx.authz().filter_keys_under(state, prefix);
            let (state, prefix) = (Arc::clone(state), prefix.to_vec());
            json_list_encoder::json_array(async move |mut out: ListWriter| {
                // The prefixes of the previous key, from the shortest to the longest.
                let mut open = vec![Usage::new(&prefix)];
                for row in state.kv_list_visible(&prefix, &prefix, filter.mask()) {
                    let key = row.key();
                    while let Some(usage) = open.pop_if(|usage| !key.starts_with(usage.prefix)) {
                        out.row(true, |text| usage.push(text)).await;
                    }
                    let longer = prefixes_below(key, prefix.len(), depth).skip(open.len() - 1);
                    open.extend(longer.map(Usage::new));
                    for usage in &mut open {
                        usage.keys += 1;
                        usage.bytes += (key.len() + row.value().len()) as u64;
                    }
                    out.row(false, |_| {}).await;
                }
                while let Some(usage) = open.pop() {
                    out.row(usage.keys > 0, |text| usage.push(text)).await;
                }
                out
            })
        },
    };
    blocking_query::read(&ctx, options, &[Topic::Prefix(prefix)], &view).await
}

/// Returns the first `depth` prefixes of `key` that end with a slash and are longer than `start` bytes. A slash
/// directly at `start` ends none, so that `app` has the same levels as `app/`.
fn prefixes_below(key: &[u8], start: usize, depth: usize) -> impl Iterator<Item = &[u8]> {
    let slashes = (start + 1..key.len()).filter(|at| key[*at] == b'/');
    slashes.take(depth).map(|at| &key[..=at])
}

impl<'a> Usage<'a> {
    fn new(prefix: &'a [u8]) -> Self {
        Self {
            prefix,
            ..Self::default()
        }
    }

    fn push(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(b"{\"Prefix\":");
        json::push_str(out, self.prefix);
        out.extend_from_slice(b",\"Keys\":");
        json::push_u64(out, self.keys);
        out.extend_from_slice(b",\"Bytes\":");
        json::push_u64(out, self.bytes);
        out.push(b'}');
    }
}
