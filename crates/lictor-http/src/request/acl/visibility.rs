//! The part of the state that a token may see, and the identity under which it uses shared limits.
//!
//! A handler removes the rows that the token may not read before it selects by any other criterion. Otherwise an
//! error, a page boundary or the header that reports filtering would reveal the content of those rows. The
//! exceptions are Consul's `?tag`, `?node-meta` and health state, which select the rows that this header reports.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use lictor_acl::{Access as Level, Resource as Kind};
use lictor_agent::{AliasAuthorizer, AliasPermissions, AliasTarget};
use lictor_auth::ResolvedToken;
use lictor_proto::builtin_acl::ANONYMOUS_SECRET;
use lictor_proto::{ConsulIndex, Sha256};
use lictor_state::{KeyMask, KeySelector, State};

use super::{Access, Acl, Permission, RequestAuthorizer, Resource};
use crate::response::error::ApiError;
use crate::response::quota::CallerId;

/// The resources by whose permissions a response is filtered.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ReadScope<'a> {
    /// The keys under this prefix.
    Keys(&'a [u8]),
    /// Nodes and services.
    Catalog,
    Sessions,
}

/// The part of a [`ReadScope`] that a token may read. Tokens with equal values get the same rows, whatever their
/// identities and their other permissions.
#[derive(Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Visibility {
    /// For each kind of resource in the scope, the boundaries of the hidden names. `None` if no name is hidden.
    hidden: [Option<Arc<[Bytes]>>; 2],
    /// Some responses do not reveal to an anonymous caller that rows are hidden.
    is_anonymous: bool,
}

impl Visibility {
    /// Returns an estimate of the memory that the value occupies.
    pub(crate) fn size_bytes(&self) -> usize {
        let names = self.hidden.iter().flatten().flat_map(|names| names.iter());
        names.map(|name| size_of::<Bytes>() + name.len()).sum()
    }
}

/// The keys that a request's token may read, as of the creation of the filter.
pub(crate) enum KeyFilter {
    /// ACLs are disabled.
    Unrestricted,
    Token(Arc<ResolvedToken>),
    /// The token could not be resolved, so no key is readable.
    Invalid,
}

impl KeyFilter {
    /// Returns the keys that the token may not read.
    pub(crate) fn mask(&self) -> KeyMask<'_> {
        static EVERY_KEY: [Bytes; 1] = [Bytes::new()];
        match self {
            Self::Unrestricted => KeyMask::default(),
            Self::Token(resolved) => resolved.hidden_keys(),
            Self::Invalid => KeyMask(&EVERY_KEY),
        }
    }
}

impl RequestAuthorizer {
    /// Returns the part of `scope` that the token may read, or `None` if the token does not exist.
    pub(crate) fn visibility(&self, scope: ReadScope<'_>) -> Option<Visibility> {
        let Some(inner) = &self.0 else {
            return Some(Visibility::default());
        };
        let resolved = inner.resolve().ok()?;
        let names = |kind| Some(Arc::clone(resolved.hidden_names(kind)));
        let hidden = match scope {
            ReadScope::Keys(prefix) => [
                Some(
                    resolved
                        .hidden_keys()
                        .within([KeySelector::Prefix(prefix)])
                        .into(),
                ),
                None,
            ],
            ReadScope::Catalog => [names(Kind::Node), names(Kind::Service)],
            ReadScope::Sessions => [names(Kind::Session), None],
        };
        let hidden = hidden.map(|names| names.filter(|names| !names.is_empty()));
        Some(Visibility {
            is_anonymous: self.is_anonymous() && hidden.iter().any(Option::is_some),
            hidden,
        })
    }

    /// Returns a hash of the names that are hidden from the token, so that a watch can notice when its permissions
    /// change. With `spans`, it covers only those keys, and otherwise all resources that lists are filtered by. The
    /// hash is 0 if nothing is hidden, and is the same on every server.
    pub(crate) fn visibility_digest(&self, spans: Option<&[KeySelector<'_>]>) -> u64 {
        let Some(Ok(resolved)) = self.0.as_ref().map(|inner| inner.resolve()) else {
            return 0;
        };
        let hidden: Vec<Arc<[Bytes]>> = match spans {
            Some(spans) => vec![resolved.hidden_keys().within(spans.iter().copied()).into()],
            None => [Kind::Key, Kind::Node, Kind::Service, Kind::Session, Kind::Query]
                .map(|kind| Arc::clone(resolved.hidden_names(kind)))
                .into(),
        };
        if hidden.iter().all(|names| names.is_empty()) {
            return 0;
        }
        let mut digest = Sha256::default();
        for names in hidden {
            digest.update((names.len() as u64).to_le_bytes());
            for name in names.iter() {
                digest.update((name.len() as u64).to_le_bytes());
                digest.update(name);
            }
        }
        digest
            .finalize()
            .first_chunk()
            .copied()
            .map_or(0, u64::from_le_bytes)
    }

    /// Returns the index of the last change to the token, its roles or its policies since it was created, or 0.
    pub(crate) fn rules_changed_at(&self) -> u64 {
        let resolved = self.0.as_ref().and_then(|inner| inner.resolve().ok());
        resolved.map_or(0, |resolved| resolved.rules_changed_at())
    }

    /// Returns the filter for the keys that the token may read.
    pub(crate) fn key_filter(&self) -> KeyFilter {
        let Some(inner) = &self.0 else {
            return KeyFilter::Unrestricted;
        };
        inner.resolve().map_or(KeyFilter::Invalid, KeyFilter::Token)
    }

    /// Like [`Self::key_filter`], but also marks the response as filtered if a key under `prefix` is hidden. That
    /// must be known up front, because a streamed list sends its headers before its rows.
    pub(crate) fn filter_keys_under(&self, state: &State, prefix: &[u8]) -> KeyFilter {
        let filter = self.key_filter();
        if let Some(inner) = &self.0
            && state.kv_has_hidden(prefix, filter.mask())
        {
            inner.has_filtered.store(true, Ordering::Relaxed);
        }
        filter
    }

    /// Marks the response as filtered.
    pub(crate) fn report_hidden_rows(&self) {
        if let Some(inner) = &self.0 {
            inner.has_filtered.store(true, Ordering::Relaxed);
        }
    }

    /// Marks the response as filtered if a hidden key under `prefix` has changed after the index `since`.
    pub(crate) fn report_hidden_changes(&self, state: &State, prefix: &[u8], since: ConsulIndex) {
        if let Some(inner) = &self.0
            && state.kv_has_hidden_changes(prefix, since, self.key_filter().mask())
        {
            inner.has_filtered.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether the token may read a key under `prefix`, and marks the response like
    /// [`Self::filter_keys_under`].
    pub(crate) fn can_read_any_under(&self, state: &State, prefix: &[u8]) -> bool {
        let filter = self.filter_keys_under(state, prefix);
        state
            .kv_list_visible(prefix, prefix, filter.mask())
            .next()
            .is_some()
    }

    /// Like [`Self::can_read`], but never marks the response as filtered.
    pub(crate) fn can_see(&self, resource: Resource<'_>) -> bool {
        self.allows(resource.kind(), Level::Read, resource.name())
            .unwrap_or(false)
    }

    /// Like [`Self::can_read`], for a resource that is given by its kind and name.
    pub(crate) fn can_read_named(&self, kind: Kind, name: &str) -> bool {
        let is_readable = self.allows(kind, Level::Read, name.as_bytes()).unwrap_or(false);
        if !is_readable {
            self.report_hidden_rows();
        }
        is_readable
    }

    /// Returns whether the token may read every possible resource of this kind.
    pub(crate) fn can_see_all(&self, kind: Kind) -> bool {
        self.0.as_ref().is_none_or(|inner| {
            let resolved = inner.resolve();
            resolved.is_ok_and(|resolved| {
                resolved.authorizer().allows_prefix(kind, Level::Read, b"") == Some(true)
            })
        })
    }

    /// Checks that the token may read `resource`, whose name comes from a stored row instead of the request.
    ///
    /// # Errors
    ///
    /// Returns 403 without that name if the permission is missing, or if the token does not exist.
    pub(crate) fn authorize_stored(&self, resource: Resource<'_>) -> Result<(), ApiError> {
        let Some(inner) = &self.0 else { return Ok(()) };
        let resolved = inner.resolve().map_err(|error| ApiError::from(&error))?;
        let unnamed = Permission {
            kind: resource.kind(),
            access: Access::Read,
            name: Cow::Borrowed(&[]),
            is_prefix: false,
        };
        self.authorize(resource, Access::Read)
            .map_err(|_| unnamed.denied(&resolved, Level::Read))
    }

    /// Returns whether the request uses the anonymous token, by default or by its well-known secret.
    pub(crate) fn is_anonymous(&self) -> bool {
        ["", ANONYMOUS_SECRET].contains(&self.secret())
    }

    /// Returns the identity under which the request uses shared limits. Without ACLs, callers have none.
    pub(crate) fn caller_id(&self) -> Option<CallerId> {
        let resolved = self.0.as_ref()?.resolve();
        Some(resolved.map_or_else(|_| CallerId::of(b""), |resolved| caller_id(&resolved)))
    }
}

pub(super) fn caller_id(resolved: &ResolvedToken) -> CallerId {
    CallerId::of(resolved.token().map_or(&[][..], |token| &token.accessor[..]))
}

impl Acl {
    /// Returns the callback with which the agent limits an alias check to the permissions of its token.
    pub(crate) fn alias_authorizer(&self) -> AliasAuthorizer {
        let acl = self.clone();
        Box::new(move |secret| {
            let reader = RequestAuthorizer::new(&acl, || Some(secret.to_owned()));
            Box::pin(async move {
                reader.prefetch().await;
                reader.check_token().map_err(ApiError::into_text)?;
                let permissions: AliasPermissions = Box::new(move |target| {
                    reader.can_see(match target {
                        AliasTarget::Node(name) => Resource::Node(name),
                        AliasTarget::Service(name) => Resource::Service(name),
                    })
                });
                Ok::<_, String>(permissions)
            })
        })
    }
}
