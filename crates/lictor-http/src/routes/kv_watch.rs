//! Handler for `GET /v1/kv-watch`, a Lictor extension that watches several keys and prefixes in one blocking
//! query.

use std::borrow::Cow;
use std::sync::Arc;

use lictor_node::Topic;
use lictor_state::{KeySelector, State};

use super::kv::changes_since_index;
use crate::request::acl::ReadScope;
use crate::request::acl::{Access, RequestAuthorizer, Resource};
use crate::request::context::RequestContext;
use crate::request::kv_extensions::KvExtensions;
use crate::response::error::ApiError;
use crate::response::reply::Reply;
use crate::routes::blocking_query::Sharing;
use crate::routes::blocking_query::{self, View, ViewKind};

/// Maximum number of keys and prefixes in one query.
const SPANS_MAX: usize = 64;

/// Handles `GET /v1/kv-watch`. `?key` and `?prefix` may be repeated; `?position`, `?index`, `?wait`,
/// `?changed` and `?novalue` work as for a KV list.
pub(crate) async fn get(ctx: RequestContext) -> Result<Reply, ApiError> {
    let options = ctx.read_options()?;
    let extras = KvExtensions::parse(ctx.query())?.unwrap_or_default();
    if extras.history.is_some() {
        return Err(ApiError::bad_request(
            "Conflicting parameters: ?at, ?history, ?deleted and ?each apply only to /v1/kv\n",
        ));
    }
    ctx.reject_params(&["limit", "after", "match", "reverse", "count", "export"])?;
    let targets = parse_targets(&ctx)?;
    let spans = disjoint(&targets);
    for span in &spans {
        let resource = match span {
            KeySelector::Key(key) => Resource::Key(key),
            KeySelector::Prefix(prefix) => Resource::KeyPrefix(prefix),
        };
        ctx.authorize(resource, Access::Read)?;
    }
    let topics = spans.iter().map(|span| match *span {
        KeySelector::Key(key) => Topic::Key(key),
        KeySelector::Prefix(prefix) => Topic::Prefix(prefix),
    });
    let topics: Vec<_> = topics.collect();
    let view = WatchView {
        spans: &spans,
        kind: if extras.is_changed {
            ViewKind::Changes
        } else {
            ViewKind::Rows
        },
        with_value: !extras.no_value,
        reader: ctx.authz().clone(),
    };
    blocking_query::read(&ctx, options, &topics, &view).await
}

/// A key or prefix to watch. The flag is true for a key.
type WatchTarget<'a> = (bool, Cow<'a, [u8]>);

fn parse_targets(ctx: &RequestContext) -> Result<Vec<WatchTarget<'_>>, ApiError> {
    let query = ctx.query();
    let keys = query.all("key").map(|key| (true, key));
    let targets: Vec<_> = keys
        .chain(query.all("prefix").map(|prefix| (false, prefix)))
        .take(SPANS_MAX + 1)
        .collect();
    if targets.is_empty() {
        return Err(ApiError::bad_request(
            "Missing key or prefix to watch: specify at least one ?key or ?prefix parameter\n",
        ));
    }
    if targets.len() > SPANS_MAX {
        let text = format!("Too many keys and prefixes: the limit is {SPANS_MAX} in one watch request\n");
        return Err(ApiError::bad_request(text).at_limit("keys and prefixes in one watch"));
    }
    if targets.iter().any(|(is_key, name)| *is_key && name.is_empty()) {
        return Err(ApiError::bad_request("Missing key name\n"));
    }
    Ok(targets)
}

/// Sorts the watched keys and prefixes, and drops duplicates and those that another watched prefix already
/// covers.
fn disjoint<'a>(targets: &'a [WatchTarget<'_>]) -> Vec<KeySelector<'a>> {
    let mut sorted: Vec<_> = targets.iter().map(|(is_key, name)| (&**name, *is_key)).collect();
    // A prefix sorts before every key that it covers.
    sorted.sort_unstable();
    let mut spans: Vec<KeySelector<'a>> = Vec::with_capacity(sorted.len());
    let mut covered_by: Option<&[u8]> = None;
    for (name, is_key) in sorted {
        if covered_by.is_some_and(|prefix| name.starts_with(prefix))
            || spans.last() == Some(&KeySelector::Key(name)) && is_key
        {
            continue;
        }
        spans.push(if is_key {
            KeySelector::Key(name)
        } else {
            covered_by = Some(name);
            KeySelector::Prefix(name)
        });
    }
    spans
}

struct WatchView<'a> {
    spans: &'a [KeySelector<'a>],
    kind: ViewKind,
    with_value: bool,
    reader: RequestAuthorizer,
}

impl View for WatchView<'_> {
    /// Returns the index of the last change to the watched keys and prefixes. Changes to other keys, or to
    /// keys that the token cannot read, do not advance it.
    fn index(&self, state: &State) -> u64 {
        let filter = self.reader.key_filter();
        let changed = self
            .spans
            .iter()
            .map(|span| state.kv_visible_change_index(*span, filter.mask()).0);
        changed.max().unwrap_or_default().max(1)
    }

    fn visibility_digest(&self, reader: &RequestAuthorizer) -> u64 {
        reader.visibility_digest(Some(self.spans))
    }

    fn kind(&self) -> ViewKind {
        self.kind
    }

    fn sharing(&self, state: &State, _: bool) -> Option<Sharing<'_>> {
        let changed = self.spans.iter().map(|span| state.kv_change_index(*span).0);
        Some(Sharing::new(ReadScope::Keys(b""), changed.max()?))
    }

    fn render(&self, state: &Arc<State>) -> Reply {
        self.render_since(state, 0)
    }

    fn render_since(&self, state: &Arc<State>, since: u64) -> Reply {
        if self.kind == ViewKind::Changes {
            changes_since_index::reply(state, self.spans, since, self.with_value, &self.reader)
        } else {
            changes_since_index::rows(state, self.spans, self.with_value, &self.reader)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_targets_are_merged() {
        let targets = |list: &[(bool, &'static str)]| -> Vec<WatchTarget<'static>> {
            list.iter()
                .map(|(is_key, name)| (*is_key, Cow::Borrowed(name.as_bytes())))
                .collect()
        };

        let list = targets(&[
            (true, "b/1"),
            (false, "b/"),
            (true, "a"),
            (true, "a"),
            (false, "b/c/"),
            (true, "b"),
        ]);
        assert_eq!(
            disjoint(&list),
            [
                KeySelector::Key(b"a"),
                KeySelector::Key(b"b"),
                KeySelector::Prefix(b"b/")
            ]
        );
        let list = targets(&[(true, "a"), (false, "")]);
        assert_eq!(disjoint(&list), [KeySelector::Prefix(b"")]);
    }
}
