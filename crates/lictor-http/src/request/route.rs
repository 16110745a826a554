//! [`Route`], the declaration of an endpoint, and [`Policy`], the rules that apply to it outside its handler.
//!
//! Dispatch, forwarding, logging and the limits read these declarations. They never compare paths.

use std::future::Future;
use std::pin::Pin;

use super::context::{RequestContext, Verb};
use super::enterprise_params::EnterpriseCheck;
use super::query_string::Query;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

/// The future that a handler returns. Each is boxed separately, so a waiting request uses only as much memory
/// as its own handler needs.
pub(crate) type HandlerFuture = Pin<Box<dyn Future<Output = Result<Reply, ApiError>> + Send>>;

/// An endpoint: its path, methods, handler and policy.
#[derive(Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "each is an independent property")]
pub(crate) struct Route {
    /// The URL path. A trailing slash matches the whole subtree.
    pub(crate) path: &'static str,
    /// The supported methods, in the order of the `Allow` header.
    pub(crate) verbs: &'static [Verb],
    pub(crate) run: fn(RequestContext) -> HandlerFuture,
    pub(crate) policy: Policy,
    /// The route's index in the per-route metrics.
    pub(crate) number: u16,
    /// Whether the endpoint omits the results that the token may not read, instead of denying the request.
    pub(crate) is_filtered: bool,
    /// Whether every method changes the state, including GET.
    pub(crate) always_writes: bool,
    /// Whether a request may wait although it has no parameter of a blocking query.
    pub(crate) may_wait: bool,
    /// Whether a read returns a single row, unless it has one of [`LIST_PARAMS`].
    pub(crate) reads_one_row: bool,
    /// The members of [`WRITE_PARAMS`] that this route supports, each with a method.
    pub(crate) write_params: &'static [(Verb, &'static str)],
    pub(crate) repeat: Repeat,
    /// For a write that can delete its own target or token: the method, and the response to a success. If the response
    /// to such a write is lost, the retry fails because the target or token is gone. If the first attempt is known to
    /// have succeeded, the server sends this response instead of the error.
    pub(crate) removal_reply: Option<(Verb, fn() -> Reply)>,
    pub(crate) max_stale: MaxStale,
    /// Whether `translate_wan_addrs` applies to the results of a read.
    pub(crate) has_addresses: bool,
    /// If reads support `?cached`, the text with which their path must end. It is usually empty.
    pub(crate) cached_suffix: Option<&'static str>,
    pub(crate) enterprise: EnterpriseCheck,
    pub(crate) body: BodyKind,
    /// The name of Consul's metric for the latency of this route's writes, or empty.
    pub(crate) write_summary: &'static str,
}

/// The decisions that every route must make. There is no default.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Policy {
    pub(crate) runs_on: RunsOn,
    pub(crate) datacenter: Datacenter,
    pub(crate) leader: Leader,
    pub(crate) keys: Keys,
    pub(crate) audit: Audited,
    pub(crate) redaction: Redaction,
    pub(crate) rate: Rate,
}

/// The agent that executes a request. A server refuses a [`RunsOn::Local`] route on a client agent's tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RunsOn {
    /// The agent that the API client contacted.
    Local,
    /// A server. A client agent forwards the request.
    Server,
    /// A server, or a client agent that has no upstream server.
    ServerOrLocal,
    /// A server, and the request or its response contains cluster keys. It is forwarded only between agents that
    /// may exchange them. `allow_write_http_from` also restricts its reads, because a key gives full access.
    KeyHolder,
}

/// Determines which datacenter executes a route's requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Datacenter {
    /// The datacenter of the agent that the API client has contacted. `?dc` is ignored, and other datacenters cannot
    /// use the route.
    Own,
    /// The datacenter that `?dc` names.
    Named,
    /// The datacenter that `Datacenter` in the JSON body names, or else the one that `?dc` names.
    InBody,
    /// Like `Own`, but the handler also sends the request to the other datacenters, which do not send it on.
    All,
}

/// The leader's part in authorizing a request on a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leader {
    /// The route works without a leader. The token is resolved from the local state.
    Optional,
    /// The server catches up with the leader before it resolves the token, unless the request is a stale read.
    Required,
    /// Like `Required`, and the request also waits for a new leader to create the built-in policies.
    Initialized,
    /// The leader authorizes the request, which must not wait for this server's apply stage.
    Authorizes,
}

/// The KV keys that a request can read or change, including their history. `block_endpoints` uses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keys {
    /// No key.
    Zero,
    /// The key in the path, or with one of [`LIST_PARAMS`], all keys with that prefix.
    InPath,
    /// All keys whose prefix is in the path.
    UnderPath,
    /// Any key. A transaction, for example, names its keys in the body, which a client agent does not parse.
    Any,
}

/// The requests that the audit log records even if they succeed and `reads` is off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audited {
    /// Those with the method PUT, POST or DELETE.
    Writes,
    /// All, because a read can return token secrets or cluster keys, or has an effect.
    All,
}

/// The parts of a request that logs omit. Users sometimes pass a token's secret ID in place of another ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Redaction {
    /// Only the token in the query.
    Plain,
    /// The agent's log omits the path parameter, the query and the error.
    AclId,
    /// Like `AclId`, and the audit log also omits a path parameter that is not an accessor ID.
    TokenId,
}

/// The rate limits that apply to a route.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Rate {
    Exempt,
    /// Only `limits.rpc_rate`.
    RpcOnly,
    /// A GET is a read, and any other request is a write.
    ByMethod,
    /// Like `ByMethod`, except for the requests that the function selects. Those may renew or release a lock, and
    /// the handler applies the limits, with [`RequestContext::admit_unless_held`] or [`RequestContext::admit`].
    ExceptLocks(fn(Verb, Query<'_>) -> bool),
}

/// A client agent's action when it has forwarded a write and the response is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// The agent reports an unknown outcome.
    Never,
    /// The agent retries the write with the same idempotency key, so that it is applied once. The handler's only effect
    /// must be one command, and it must take the IDs that it generates from
    /// [`RequestWrite::generate_id`](lictor_node::RequestWrite::generate_id).
    Once,
    /// The agent retries the request, which does no harm if it takes effect several times.
    Freely,
}

/// The effect of `?max_stale` on a route's reads, as in Consul.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MaxStale {
    /// `?max_stale` allows a stale read, but its duration is ignored.
    Unbounded,
    /// If the server's data is older than `?max_stale`, the read uses the default consistency mode instead.
    Bounded,
    /// Like `Bounded`, and `discovery_max_stale` is the default of the parameter.
    Discovery,
}

/// The way in which Consul reads a route's body, which determines its error for a truncated one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyKind {
    Json,
    Raw,
    Snapshot,
    Transaction,
    AutopilotConfig,
}

/// The parameters with which a KV request addresses all keys that have a prefix.
pub(crate) const LIST_PARAMS: [&str; 3] = ["recurse", "keys", "deleted"];

/// Lictor's parameters that change the effect of a write. A route that does not support one must reject it. If it were
/// ignored, a key that was meant to expire would be permanent, or a client that meant to wait for a lock would not wait.
pub(crate) const WRITE_PARAMS: [&str; 3] = ["ttl", "queue", "purge"];
/// Lictor's parameters that select the keys or versions of a read. If a write ignored one, `DELETE ?recurse&match=*.tmp`
/// would delete all keys under its prefix.
pub(crate) const KV_READ_PARAMS: [&str; 12] = [
    "limit", "after", "match", "reverse", "count", "export", "at", "history", "deleted", "each", "changed",
    "novalue",
];

impl Route {
    /// Resolves the request's token, then runs the handler.
    pub(crate) async fn handle(&self, mut ctx: RequestContext) -> Result<Reply, ApiError> {
        ctx.sync_for_acl().await?;
        // List endpoints that filter their results by ACL check the token only for each result. Reject an
        // unknown token here, because an empty list would never check it.
        if self.is_filtered {
            ctx.authz()
                .check_token()
                .map_err(ApiError::with_failed_read_headers)?;
        }
        (self.run)(ctx).await
    }

    /// Returns the value of the `Allow` header.
    pub(crate) fn allow(&self) -> String {
        let mut allow = String::from("OPTIONS");
        for verb in self.verbs {
            allow.push(',');
            allow.push_str(verb.name());
        }
        allow
    }

    /// Rejects a write with a parameter that the route would ignore: an unsupported one of [`WRITE_PARAMS`], or, on a
    /// route that can write keys, one of [`KV_READ_PARAMS`].
    ///
    /// # Errors
    ///
    /// Returns 400 with the name of the parameter.
    pub(crate) fn check_write_params(&self, verb: Verb, query: Query<'_>) -> Result<(), ApiError> {
        if !self.writes(verb) {
            return Ok(());
        }
        let unsupported = query.pairs().find(|(name, _)| {
            let is_named = |candidate: &&str| candidate.as_bytes() == &**name;
            (WRITE_PARAMS.iter().any(is_named)
                || self.policy.keys != Keys::Zero && KV_READ_PARAMS.iter().any(is_named))
                && !self
                    .write_params
                    .iter()
                    .any(|(method, name)| *method == verb && is_named(name))
        });
        unsupported.map_or(Ok(()), |(name, _)| {
            Err(self.unsupported(verb, &String::from_utf8_lossy(&name)))
        })
    }

    /// Returns the 400 error for a parameter that this route does not support, and must not silently ignore.
    pub(crate) fn unsupported(&self, verb: Verb, name: &str) -> ApiError {
        let (verb, path) = (verb.name(), self.path);
        ApiError::bad_request(format!(
            "Unsupported parameter: {verb} {path} does not support ?{name}\n"
        ))
    }

    /// Returns whether a read asks for `?cached`, and the route supports that. `path` may omit the route's prefix.
    pub(crate) fn is_cached(&self, path: &[u8], query: Query<'_>) -> bool {
        self.cached_suffix
            .is_some_and(|suffix| query.has("cached") && path.ends_with(suffix.as_bytes()))
    }

    /// Returns whether a request with this method may change the state.
    pub(crate) fn writes(&self, verb: Verb) -> bool {
        verb != Verb::Get || self.always_writes
    }
}

impl Rate {
    /// Returns whether the handler applies the limits to a request, because only the state tells if it is exempt.
    pub(crate) fn is_left_to_handler(self, verb: Verb, query: Query<'_>) -> bool {
        matches!(self, Self::ExceptLocks(is_for_lock) if is_for_lock(verb, query))
    }
}

impl Keys {
    /// Returns whether a request with this path parameter and query can reach a key that starts with `prefix`.
    pub(crate) fn reach(self, prefix: &[u8], param: &[u8], query: Query<'_>) -> bool {
        let is_list = || self == Self::UnderPath || LIST_PARAMS.iter().any(|name| query.has(name));
        match self {
            Self::Zero => false,
            Self::Any => true,
            // Such a delete may purge a retention rule, which can cover more keys than the delete.
            Self::InPath if query.has("nohistory") => true,
            Self::InPath | Self::UnderPath => {
                param.starts_with(prefix) || prefix.starts_with(param) && is_list()
            }
        }
    }
}
